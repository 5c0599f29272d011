"""Which step is left after a stop, and after the death of the zygote.

Equal bits at the end would hide a loss, so these tests compare the steps.
"""

import json
import os
import re
import signal
from pathlib import Path

import pytest

from resilient.core.state.disk.checkpoint_files import INDEX
from tests.jobs.recovery.harness import Launch, Run, assert_few_steps_repeated, assert_same_state

pytestmark = pytest.mark.cpu_only
SCRIPT = Path(__file__).with_name("zero_script.py")
FAILING_IMPORTS = """
import os, pathlib, sys
if "run_again" in str(sys.orig_argv):
    for path in pathlib.Path(__file__).parent.glob("failure-*"):
        path.unlink()
        os._exit(1)
"""


@pytest.fixture
def start(launch, tmp_path):
    """Return a function that starts the script with the checkpoint directory of this test."""

    def start(arguments: str, *options: str, env: dict[str, str] | None = None) -> Launch:
        disk = f"--checkpoint-dir={tmp_path / 'disk'}", "--checkpoint-every=1000"
        options = (*disk, "--memory-checkpoint-every=10", *options)
        job = launch(
            *options, script=SCRIPT, arguments=tuple(arguments.split()), num_ranks=2, env=env
        )
        (job.out / "agent").symlink_to(str(job.process.pid))
        return job

    return start


def step_on_disk(run: Run) -> int:
    return max(int(path.name.removeprefix("step-")) for path in run.out.parent.glob("disk/step-*"))


def assert_stops(start, place: str, step: int) -> None:
    """Check that the disk has each step for which a rank has called its optimizer."""
    run = start(f"--stop={place} --step={step}", "--shutdown-timeout=3600", "--spares=0").wait()
    num_made = max(int(path.name.removeprefix("made-")) for path in run.out.glob("made-*"))
    assert run.code == 75 and step_on_disk(run) == num_made >= step, run.text()
    assert "lost, because" not in run.stderr and "will be repeated" not in run.stderr, run.text()


def test_shards_that_hear_of_a_stop_at_different_places_lose_no_step(start):
    assert_stops(start, "unheard", 4)


def test_a_stop_by_the_script_waits_for_the_vote_of_each_shard(start):
    assert_stops(start, "script", 4)


@pytest.mark.slow
def test_a_stop_at_each_place_of_a_step_loses_nothing(start, unbroken):
    """A stop ends with the next checkpoint, at the latest. So each start reaches its place."""
    places = "batch", "backward", "optimizer", "after-step", "epoch", "section"
    for place, step in zip(places, (4, 8, 13, 19, 30, 34), strict=True):
        assert_stops(start, place, step)
    assert_same_state(start("").wait(), unbroken(script=SCRIPT, num_ranks=2))


@pytest.mark.slow
def test_a_stop_whose_time_runs_out_writes_the_memory_checkpoint_and_says_so(start):
    run = start("--stop=stuck --step=18", "--shutdown-timeout=12").wait()
    assert run.code == 75 and 10 <= (step := step_on_disk(run)) <= 18, run.text()
    assert f"step {step} is on disk" in run.stderr, run.text()
    assert step == 18 or re.search(f"; {18 - step} steps? will be repeated", run.stderr), run.text()


STUCK_AFTER_SHRINKING = """
import time, torch, resilient

@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(torch.ones(600, 2), 2)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(1):
        for x in loader:
            model(x).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            while job.world_size == 2:
                print("stuck", flush=True)
                time.sleep(0.1)
                job.log()  # this raises an exception after an abort

main()
"""


@pytest.mark.slow
def test_a_stop_in_the_first_step_of_fewer_ranks_writes_their_state(launch, launcher, tmp_path):
    """The records of the new ranks do not belong to a copy that the old ranks have made."""
    options = f"--checkpoint-dir={tmp_path / 'disk'}", "--shutdown-timeout=12", "--replace=no"
    script = launcher.script(STUCK_AFTER_SHRINKING)
    job = launch(*options, "--inject=kill:rank=1,step=5", script=script, num_ranks=3)
    job.wait_until(lambda: "stuck" in job.output(), "the first step of two ranks")
    job.signal(signal.SIGTERM)
    run = job.wait()
    (index,) = tmp_path.glob(f"disk/step-*/{INDEX}")
    assert (run.code, json.loads(index.read_text())["world_size"]) == (75, 2), run.text()


@pytest.mark.slow
def test_the_zygote_dies_in_a_step_and_in_the_last_write(start, unbroken, tmp_path):
    """The first three new zygotes meet an outage."""
    (site := tmp_path / "site").mkdir()
    (site / "sitecustomize.py").write_text(FAILING_IMPORTS)
    for number in range(3):
        (site / f"failure-{number}").touch()
    env = {"PYTHONPATH": os.pathsep.join(map(str, (site, SCRIPT.parents[4])))}
    job = start("--kill-parent=17 --stop=batch --step=25", "--shutdown-timeout=3600", env=env)
    run = job.wait()
    assert not list(site.glob("failure-*")), run.text()
    assert run.code == 75 and run.stderr.count("A new one") == 2, run.text()
    assert_few_steps_repeated(run, 17, at_most=10)
    assert step_on_disk(run) >= 25, run.text()
    job.assert_nothing_left()
    assert_same_state(start("").wait(), unbroken(script=SCRIPT, num_ranks=2))
