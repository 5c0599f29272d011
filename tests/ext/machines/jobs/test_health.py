"""Checks of a node while a real job runs on it: nothing is lost by what follows from them."""

import json
import os
import signal
from pathlib import Path

import pytest

from resilient_run.commands.tools import main
from resilient_run.ext.machines.health import machine_file
from tests.jobs.launcher.harness import Launcher, is_alive
from tests.jobs.recovery.cluster.test_replaced_nodes import SCRIPT, HeldNodes
from tests.jobs.recovery.harness import EXACT, Run, assert_few_steps_repeated, assert_same_state
from tests.jobs.recovery.nodes import Nodes, assert_same_training, microbatches_of
from tests.support.forms import slow
from tests.support.step_gate import StepGate
from tests.support.waiting import WAIT_S, wait_until

CHECK = """
import json, pathlib
from resilient_run.health.checks import Check
from resilient_run.health.checks import HealthVerdict

def look():
    told = json.loads(pathlib.Path({path!r}).read_text())
    with open({path!r} + ".looks", "a") as looks:
        looks.write(".")
    return [Check("lab.probe", "told", HealthVerdict(verdict), "says the test", slot)
            for verdict, slot in told]
"""


class Probe:
    """What an own check of the nodes says from now on."""

    def __init__(self, launcher: Launcher, name: str) -> None:
        self.path = launcher.base / f"{name}.json"
        (launcher.base / f"{name}.py").write_text(CHECK.format(path=str(self.path)))
        self.options = (f"--health-check={name}:look", "--health-interval=0.5")
        self.say()

    def say(self, *checks: tuple[str, int | None]) -> None:
        fresh = self.path.with_suffix(".new")
        fresh.write_text(json.dumps(list(checks)))
        os.replace(fresh, self.path)

    @property
    def num_looks(self) -> int:
        return len(Path(f"{self.path}.looks").read_text())


@pytest.fixture
def probe(launcher: Launcher) -> Probe:
    return Probe(launcher, "probe_a")


def start(launcher: Launcher, probe: Probe, out: Path, *options: str, num_ranks: int = 2):
    """Return a job that waits before its first step, and the gate at which it waits."""
    out.mkdir()
    gate = StepGate(out, lambda: len(microbatches_of(out)), last_closed=19)
    ranks = f"--nproc-per-node={num_ranks}"
    return launcher("--standalone", ranks, *probe.options, *options, EXACT, "--out", out), gate


def test_a_node_that_is_not_fit_begins_nothing(launcher, probe, tmp_path):
    probe.say(("exclude", None))
    job, gate = start(launcher, probe, tmp_path / "out")
    gate.open()
    assert job.wait() == 69
    assert "not train: lab.probe: told: says the test" in job.stderr, job.stderr
    assert not list((tmp_path / "out").iterdir())


@pytest.mark.slow
def test_a_check_that_cannot_run_begins_nothing(launcher, probe, tmp_path):
    job, gate = start(launcher, probe, tmp_path / "out", "--health-check=probe_a:misspelt")
    gate.open()
    assert job.wait() == 2 and "Traceback" not in job.stderr, job.stderr
    assert "probe_a:misspelt cannot run: AttributeError" in job.stderr
    assert not list((tmp_path / "out").iterdir())


@pytest.mark.slow
def test_a_warning_is_said_once_and_reported(launcher, probe, tmp_path, capsys):
    probe.say(("warn", None))
    job, gate = start(launcher, probe, tmp_path / "out", num_ranks=1)
    gate.allow(1)
    wait_until(lambda: microbatches_of(tmp_path / "out"), "it trains", lambda: job.stderr)
    wait_until(lambda: probe.num_looks >= 4, "further checks", lambda: job.stderr)
    gate.open()
    assert job.wait() == 0, job.stderr
    assert job.stderr.count("warn: lab.probe: told: says the test\n") == 1, job.stderr
    assert "(lab.probe)" not in job.stderr, "the report at the end does not repeat it"
    noted = [record["event"]["name"] for record in job.events("HealthNoted")]
    assert noted.count("lab.probe") == 1  # what else there is, is this machine's
    assert main(["report", str(job.logs)]) == 0
    assert "(lab.probe): told: says the test" in capsys.readouterr().out


@pytest.mark.slow
def test_a_slot_that_is_not_fit_gets_no_rank_until_it_is_clean(
    launcher, probe, exact_unbroken, tmp_path
):
    out = tmp_path / "out"
    job, gate = start(launcher, probe, out, "--min-world-size=2", num_ranks=3)
    gate.allow(2)
    wait_until(lambda: 1 in microbatches_of(out), "it trains", lambda: job.stderr)
    probe.say(("exclude", 1))
    wait_until(lambda: job.events("HealthCheckFailed"), "it is told", lambda: job.stderr)
    gate.wait_until(
        lambda: len(job.effects("PublishPlan")) > 1, "a new generation", lambda: job.stderr, WAIT_S
    )
    probe.say()
    wait_until(lambda: job.events("HealthRestored"), "it is clean", lambda: job.stderr)
    gate.open()
    run = Run.of_agents([job], out)
    assert run.code == 0, run.text()
    assert {member.slot.local_rank for member in run.plans()[1].members} == {0, 2}
    assert_same_training(run, exact_unbroken())


@pytest.mark.parametrize(
    ("layout", "ranks_die"),
    [("ddp", False), slow("fsdp", False), slow("ddp", True), slow("fsdp", True)],
)
def test_a_standby_node_gets_the_state_that_only_excluded_slots_have(
    launcher, probe, etcd, unbroken, tmp_path, layout, ranks_die
):
    """If the ranks die, a reader finds the memory checkpoint."""
    argument = f"--layout={layout}"
    options = "--nnodes=1:1", "--memory-checkpoint-every=2", "--hang-timeout=off", "--spares=0"
    job = HeldNodes(
        launcher, etcd.endpoint, tmp_path / "out", argument, "--hold", "11",
        script=SCRIPT, options=(*options, *probe.options), num_slots=2,
    )  # fmt: skip
    first = job.start()
    ranks = job.wait_held(0, num_nodes=1)
    probe.say(("exclude", 0), ("exclude", 1))
    wait_until(lambda: "ranks can continue" in first.stderr, "the job waits", job.seen)
    for _, pid in ranks * ranks_die:
        os.kill(pid, signal.SIGKILL)
    job.options = options
    job.start()
    run = Run.of_agents(job.agents, job.out)
    assert run.code == 0, job.seen()
    before, after = run.plans()
    assert {donor.node for donor, _ in after.donors} == set(before.nodes) != set(after.nodes)
    assert after.resume_point.step > 0, job.seen()
    if ranks_die and layout == "ddp":
        assert after.resume_point.step < 11, job.seen()
    else:
        assert_few_steps_repeated(run, 11)
    assert_same_state(run, unbroken(argument, script=SCRIPT, num_ranks=2))


def test_a_check_that_fails_on_all_nodes_blames_no_machine(launcher, probe, etcd, tmp_path):
    """Afterwards it fails only on one node, which then leaves."""
    other, machines = Probe(launcher, "probe_b"), tmp_path / "machines.txt"
    options = "--spares=0", f"--machine-file={machines}", "--node-test-timeout=0"
    job = Nodes(
        launcher, etcd.endpoint, tmp_path / "out", max_nodes=2, num_slots=1, is_gated=True
    )  # fmt: skip
    agents = []
    for name, its in (("a", probe), ("b", other)):
        job.options, job.environment = (*options, *its.options), {"RESILIENT_MACHINE": name}
        agents.append(job.start())
    job.wait_steps(2)

    def wait_rounds() -> None:
        goals = {its: its.num_looks + 4 for its in (probe, other)}
        wait_until(lambda: all(its.num_looks >= n for its, n in goals.items()), "rounds", job.seen)

    probe.say(("exclude", None))
    other.say(("exclude", None))
    wait_rounds()
    assert all("on all nodes" in agent.stderr for agent in agents), job.seen()
    assert not any("leaves" in agent.stderr for agent in agents), job.seen()
    assert machine_file.listed(str(machines)) == []
    probe.say()
    other.say()
    wait_rounds()
    other.say(("exclude", None))
    wait_until(lambda: machine_file.listed(str(machines)) == ["b"], "it is listed", job.seen)


STUBBORN = """
import os, signal, time
signal.signal(signal.SIGTERM, lambda *_: print("asked", flush=True))
print("begun", flush=True)
while not os.path.exists("go"):
    time.sleep(0.01)
print("ended well", flush=True)
"""


@pytest.mark.slow
def test_a_signal_to_a_node_that_leaves_forces_nothing(launcher, probe):
    """It is the first one: to be killed at once a job has to be asked twice by somebody."""
    job = launcher(*probe.options, launcher.script(STUBBORN))
    job.wait_line("begun")
    probe.say(("exclude", None))
    job.wait_line("asked")
    job.signal(signal.SIGTERM)
    wait_until(lambda: len(job.events("DrainRequested")) == 2, "it is told", lambda: job.stderr)
    assert not any(record["event"]["force"] for record in job.events("DrainRequested"))
    (launcher.base / "go").touch()
    job.wait_line("ended well")
    job.wait()
    assert "check has failed" in job.stderr, job.stderr
    assert "as asked" not in job.stderr and "by SIGTERM" not in job.stderr, job.stderr


HANGS = """#!/bin/sh
[ -e hang ] || exit 0
sleep 1000000 &
echo $! $$ > new; mv new hanging
exec sleep 1000000
"""


def test_a_check_that_hangs_does_not_outlive_the_job(launcher):
    check = launcher.script(HANGS, "check.sh")
    check.chmod(0o755)
    job = launcher(f"--health-check={check}", "--health-interval=0.1", launcher.script(STUBBORN))
    job.wait_line("begun")
    (launcher.base / "hang").touch()
    hanging = launcher.base / "hanging"
    wait_until(hanging.exists, "it hangs", lambda: job.stderr)
    (launcher.base / "go").touch()
    assert job.wait() == 0, job.stderr
    pids = [int(pid) for pid in hanging.read_text().split()]
    wait_until(lambda: not any(map(is_alive, pids)), "it has been killed", lambda: pids)


@pytest.mark.slow
def test_a_node_that_is_not_fit_any_more_leaves_and_nothing_is_lost(
    launcher, etcd, unbroken, tmp_path
):
    probes = [Probe(launcher, f"probe_{name}") for name in "ab"]
    nodes = Nodes(
        launcher, etcd.endpoint, tmp_path / "out", "--steps=0", max_nodes=2, is_gated=True
    )
    for probe in probes:
        nodes.options = probe.options
        nodes.start()
    nodes.wait_world(2)
    nodes.wait_steps(5)
    probes[1].say(("exclude", None))
    leaving = nodes.agents[1]
    wait_until(lambda: "leaves: lab.probe: told: says the test" in leaving.stderr, "it leaves")
    nodes.train_until(lambda: leaving.status is not None, "it has left")
    assert nodes.finish() == [0, 75], nodes.seen()
    expected = unbroken(f"--steps={nodes.step + 1}", script=EXACT, num_ranks=1)
    assert_same_training(Run.of_agents(nodes.agents, nodes.out), expected)


@pytest.mark.slow
def test_a_node_that_is_not_fit_waits_beside_the_others_until_it_is_clean(
    launcher, etcd, unbroken, tmp_path
):
    probes = [Probe(launcher, f"probe_{name}") for name in "ab"]
    probes[1].say(("exclude", None))
    nodes = Nodes(
        launcher, etcd.endpoint, tmp_path / "out", "--steps=0", max_nodes=2, is_gated=True
    )
    for probe in probes:
        nodes.options = (*probe.options, "--rdzv-conf=last_call_timeout=0,grow_delay=0")
        nodes.start()
    nodes.wait_world(1)
    waiting = nodes.agents[1]
    wait_until(lambda: "and waits: lab.probe" in waiting.stderr, "it waits", nodes.seen)
    probes[1].say()
    nodes.wait_world(2)
    nodes.assert_ends_like(unbroken)


WITHOUT_OPTIMIZER = """
import resilient
from tests.support.waiting import must_leave, wait_at_gate

@resilient.train
def main(job):
    job.protect(state=resilient.State(value=0))
    if job.generation == 0:
        job.commit()
        print("committed")
        wait_at_gate(lambda: must_leave(job))
        if job.rank == 1:
            print("aborted:", job._call.context.client.is_aborted(0))
            job.commit()
        wait_at_gate(lambda: job._call.context.client.is_aborted(0))

main()
"""


@pytest.mark.slow
def test_an_unfit_rank_does_not_train_on_to_a_pause_after_its_commit(launcher, probe):
    launcher.script(WITHOUT_OPTIMIZER)
    options = "--nproc-per-node=2", "--min-world-size=1", "--shutdown-timeout=3600", *probe.options
    job = launcher("--standalone", *options, "script.py")
    wait_until(lambda: "committed" in job.stdout, "it trains", lambda: job.stderr)
    probe.say(("exclude", 1))
    assert job.wait() == 0 and "aborted: True" in job.stdout, job.stderr
