"""`resilient save` prints a complete checkpoint of the present step, or says why there is none."""

from pathlib import Path

import pytest
import torch

from resilient.core.state.disk.checkpoint_catalog import folder_at, steps_in
from resilient_run.commands import tools
from tests.ext.storage.jobs import saved_script
from tests.jobs.launcher.harness import Run as Agent
from tests.jobs.recovery.harness import Run, at_gate, open_gate
from tests.jobs.recovery.nodes import Nodes
from tests.support.forms import slow
from tests.support.waiting import wait_until

SCRIPT = Path(saved_script.__file__)


def save(launcher, agent: Agent) -> Agent:
    """Run the command, and return it when it has ended."""
    command = launcher.call("resilient_run.commands.tools:main", ["save", str(agent.logs)])
    command.wait()
    return command


def assert_is_right(checkpoint: str, tmp_path: Path) -> int:
    """Compare a checkpoint with plain torch, and return its step."""
    step, exported = folder_at(checkpoint).step, tmp_path / "model.pt"
    assert tools.main(["checkpoints", "--verify", checkpoint]) == 0
    assert tools.main(["export", checkpoint, str(exported)]) == 0
    assert torch.equal(torch.load(exported)["weight"], saved_script.weight_after(step))
    exported.unlink()
    return step


def assert_saves(launcher, agent: Agent, after: int) -> int:
    command = save(launcher, agent)
    assert command.status == 0, command.stderr + agent.stderr
    step = assert_is_right(command.stdout.removesuffix("\n"), launcher.base)
    assert step > after
    return step


def wait_for_steps(out: Path, seen) -> int:
    """Wait until the job is well beyond its present step, and return that step."""

    def newest() -> int:
        return max((int(path.name[6:]) for path in out.glob("after-*")), default=0)

    step = newest()
    wait_until(lambda: newest() > step + 10, "the job trains", seen)
    return step


@pytest.mark.parametrize(
    "form", ["s3 fsdp", slow("disk ddp"), slow("disk fsdp --checkpoint-every=0")]
)
def test_a_save_needs_no_pause_and_outlasts_faults(request, launch, launcher, tmp_path, form):
    place, layout, *options = form.split()
    s3 = request.getfixturevalue("s3") if place == "s3" else None
    directory = s3.url if s3 else tmp_path / "my checkpoints"
    job = launch(
        f"--checkpoint-dir={directory}", "--checkpoint-keep=9", *options, script=SCRIPT,
        arguments=("--fsdp",) * (layout == "fsdp"), num_ranks=2, env=s3 and s3.environment,
    )  # fmt: skip
    wait_for_steps(job.out, job.output)
    steps = [assert_saves(launcher, job.process, wait_for_steps(job.out, job.output))]
    assert len(job.process.effects("PublishPlan")) == 1 and steps_in(directory) == steps
    for rank in (1, 0):
        (job.out / f"kill-{rank}").symlink_to("now")
        steps.append(assert_saves(launcher, job.process, wait_for_steps(job.out, job.output)))
    (job.out / "hurry").touch()
    run = job.wait()
    assert run.code == 0 and run.generations == 3, run.text()
    assert assert_is_right(f"{directory}/step-{steps_in(directory)[0]:08d}", tmp_path) >= steps[-1]


@pytest.mark.slow
def test_any_node_takes_the_command(launcher, etcd, tmp_path):
    """One node has rank 0, one has rank 1, and one stands by."""
    options = "--nnodes=2:2", f"--checkpoint-dir={tmp_path / 'checkpoints'}"
    job = Nodes(launcher, etcd.endpoint, tmp_path / "out", "--fsdp", script=SCRIPT, options=options)
    agents = [job.start() for _ in range(3)]
    wait_for_steps(job.out, job.seen)
    wait_until(
        lambda: all(agent.ask_status()["phase"] != "forming" for agent in agents),
        "all nodes have the plan",
        job.seen,
    )
    for agent in agents:
        assert_saves(launcher, agent, wait_for_steps(job.out, job.seen))
    assert set(job.finish()) == {0} and Run.of_agents(agents, job.out).generations == 1, job.seen()


@pytest.mark.slow
def test_a_write_that_fails_ends_the_command_and_not_the_job(launch, launcher, tmp_path):
    directory = tmp_path / "checkpoints"
    job = launch(f"--checkpoint-dir={directory}", script=SCRIPT, num_ranks=1)
    wait_for_steps(job.out, job.output)
    directory.rename(tmp_path / "away")
    directory.touch()
    command = save(launcher, job.process)
    assert command.status == 1 and "could not be written" in command.stderr, job.output()
    assert not command.stdout and "was not written" in job.output()
    directory.unlink()
    (tmp_path / "away").rename(directory)
    assert_saves(launcher, job.process, wait_for_steps(job.out, job.output))
    (job.out / "hurry").touch()
    assert job.wait().code == 0


@pytest.mark.slow
def test_a_job_without_a_directory_says_so(launch, launcher):
    job = at_gate(launch, num_ranks=1)
    command = save(launcher, job.process)
    assert command.status == 1 and "--checkpoint-dir" in command.stderr and not command.stdout
    assert open_gate(job).code == 0


@pytest.mark.slow
def test_an_unmodified_script_cannot_save(launcher, tmp_path):
    script = launcher.script("import signal; print('runs', flush=True); signal.pause()")
    agent = launcher(f"--checkpoint-dir={tmp_path / 'checkpoints'}", script)
    agent.wait_line("runs")
    command = save(launcher, agent)
    assert command.status == 1 and "@resilient.train" in command.stderr and not command.stdout
    agent.signal(15)
    agent.wait()
