"""A replaced node changes no bit, because the next node has the small state of its ranks."""

import os
import re
import signal
from pathlib import Path

import pytest

from resilient_run.commands import tools
from tests.jobs.launcher.harness import Run as Agent
from tests.jobs.recovery.harness import Run, assert_same_state, event_of, read_journal
from tests.jobs.recovery.nodes import Nodes
from tests.support.forms import slow
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).with_name("replaced_script.py")


class HeldNodes(Nodes):
    """Two nodes that train with replaced_script.py, and standby nodes."""

    def start(self) -> Agent:
        self.environment["NODE"] = str(len(self.agents))
        return super().start()

    def start_standby(self, leader: Agent) -> None:
        def num_joined() -> int:
            events = map(event_of, read_journal(leader.directory))
            # A new node may get the name of a lost one.
            return len({its["incarnation"] for its in events if its["type"] == "NodeJoined"})

        before = num_joined()
        self.start()
        wait_until(lambda: num_joined() > before, "the standby node joins", self.seen)

    def wait_held(self, generation: int, num_nodes: int = 2) -> list[tuple[Agent, int]]:
        """Return the agent and the pid of each rank, when all wait in this generation."""
        paths = [
            self.out / f"held-{generation}-{rank}" for rank in range(num_nodes * self.num_slots)
        ]
        wait_until(lambda: all(map(Path.exists, paths)), "the ranks wait", self.seen)
        numbers = [map(int, path.read_text().split()) for path in paths]
        return [(self.agents[node], pid) for node, pid in numbers]


@pytest.mark.parametrize("layout", ["ddp", slow("fsdp"), slow("mesh")])
def test_nodes_are_replaced(launcher, etcd, unbroken, tmp_path, layout):
    """A rank crashes twice, so the nodes exchange their ranks. Then the leader is lost, and the
    node that replaces it hands its ranks over. At last, all ranks die, and the job returns to a
    memory checkpoint that is older than one of its nodes."""
    num_slots, argument = 1 + (layout == "mesh"), f"--layout={layout}"
    options = "--nnodes=2:2", "--memory-checkpoint-every=2", "--hang-timeout=off", "--spares=0"
    job = HeldNodes(
        launcher, etcd.endpoint, tmp_path / "out", argument, "--hold", "5", "5", "6", "10", "12",
        script=SCRIPT, options=options, num_slots=num_slots,
    )  # fmt: skip
    first, second = job.start(), job.start()
    node, _ = job.wait_held(0)[1]
    for generation in range(2):
        job.wait_held(generation)
        (job.out / f"crash-{generation}-1").touch()
    assert job.wait_held(2)[1][0] is not node, job.seen()
    if "this node leads" not in first.stderr:
        first, second = second, first
    job.kill(first)
    wait_until(lambda: "this node leads" in second.stderr, "the failover", job.seen)
    third = job.start()
    job.wait_held(3)
    job.start_standby(leader=second)
    os.kill(third.pid, signal.SIGTERM)
    ranks = job.wait_held(4)
    assert third.wait() == 75, job.seen()
    for _, pid in ranks:
        os.kill(pid, signal.SIGSTOP)  # no rank may report its state before it dies
    for _, pid in ranks:
        os.kill(pid, signal.SIGKILL)
    run = Run.of_agents([second, job.agents[-1]], job.out)
    assert run.code == 0 and "no node has the state" not in run.stderr, job.seen()
    assert 10 <= run.plans()[-1].resume_point.step <= 12, job.seen()  # within the interval
    assert_same_state(run, unbroken(argument, script=SCRIPT, num_ranks=2 * num_slots))


@pytest.mark.parametrize("layout", [slow("ddp"), slow("fsdp")])
def test_nodes_are_replaced_between_two_checkpoints(launcher, etcd, unbroken, tmp_path, layout):
    """A lost node repeats the steps since the copy. A node that is asked to leave repeats none."""
    arguments = f"--layout={layout}", "--steps=120"
    options = "--nnodes=2:2", "--memory-checkpoint-every=10", "--spares=0"
    job = HeldNodes(
        launcher, etcd.endpoint, tmp_path / "out", *arguments, "--hold", "27", "47",
        script=SCRIPT, options=(*options, "--hang-timeout=off"),
    )  # fmt: skip
    first, second = job.start(), job.start()
    job.wait_held(0)
    if "this node leads" not in first.stderr:
        first, second = second, first
    job.kill(second)
    third = job.start()
    job.wait_held(1)
    job.start_standby(leader=first)
    os.kill(third.pid, signal.SIGTERM)
    assert third.wait() == 75, job.seen()
    run = Run.of_agents([first, job.agents[-1]], job.out)
    assert run.code == 0, job.seen()
    _, lost, handed_over = (plan.resume_point.step for plan in run.plans())
    assert 10 <= lost < 27 and handed_over >= 47, job.seen()
    assert_same_state(run, unbroken(*arguments, script=SCRIPT, num_ranks=2))


def test_each_fault_costs_the_steps_that_the_status_has_named(launcher, etcd, tmp_path, capsys):
    """Four nodes have one shard each. The nodes of a rack have neighbouring ranks."""
    job = HeldNodes(
        launcher, etcd.endpoint, tmp_path / "out", "--layout=fsdp", "--hold", "3", "5", "6",
        script=SCRIPT, options=("--nnodes=2:4", "--hang-timeout=off", "--spares=0"),
    )  # fmt: skip
    for rack in "aabb":
        job.environment["PET_RACK"] = rack
        job.start()
    job.wait_held(0, 4)
    racks = job.agents[:2], job.agents[2:]
    lost, left = sorted(racks, key=lambda rack: any(its.ask_status()["leads"] for its in rack))

    def claims() -> dict[str, str]:
        assert tools.main(["status", str(lost[0].logs)]) == 0
        return dict(re.findall("  if (.*?): (.*)", capsys.readouterr().out))

    def have_copies_arrived() -> bool:
        copies = lost[0].ask_status("copies")["copies"]
        return copies.get("peer", -1) == copies.get("memory")

    def num_lost(claim: str) -> int:
        return 0 if claim.startswith("no step") else int(claim.split()[0])

    named = []
    for generation, (fault, num_ranks) in enumerate([("a rank dies", 1), ("all ranks die", 4)]):
        ranks = job.wait_held(generation, 4)
        named.append(num_lost(claims()[fault]))
        for signum in (signal.SIGSTOP, signal.SIGKILL):
            for _, pid in ranks[:num_ranks]:
                os.kill(pid, signum)
    job.wait_held(2, 4)
    wait_until(have_copies_arrived, "the copies", job.seen)
    last = claims()
    assert last["a node is lost"] == last["a rack is lost"] and "(peer)" in last["a rack is lost"]
    assert last["all nodes are lost"] == "all steps are lost"
    for agent in lost:
        agent.signal(signal.SIGSTOP)  # neither may take part in the recovery from the other's loss
    for agent in lost:
        job.kill(agent)
    run = Run.of_agents(left, job.out)
    assert run.code == 0 and "no node has the state" not in run.stderr, job.seen()
    steps = [plan.resume_point.step for plan in run.plans()]
    assert 0 <= 3 - steps[1] <= named[0] and 0 <= 5 - steps[2] <= named[1], job.seen()
    assert 6 - steps[-1] == num_lost(last["a rack is lost"])


def test_a_pipeline_stays_in_its_rack(launcher, etcd, unbroken, tmp_path):
    """The nodes alternate between two racks, and the other rack has the first standby node."""
    argument, racks = "--layout=mesh", "ababab"
    job = HeldNodes(
        launcher, etcd.endpoint, tmp_path / "out", argument, "--hold", "5", "9",
        script=SCRIPT, options=("--nnodes=4:4", "--hang-timeout=off", "--spares=0"),
    )  # fmt: skip

    def start() -> None:
        number = len(job.agents)
        job.environment |= {"PET_RACK": racks[number], "PET_NODE_RANK": str(number)}
        job.start()

    def nodes_of(generation: int) -> list[int]:
        return [job.agents.index(agent) for agent, _ in job.wait_held(generation, 4)]

    def num_ready() -> int:
        return sum(text.startswith("ready") for text in leader.ask_status()["standby"].values())

    for _ in range(4):
        start()
    assert nodes_of(0) == [0, 1, 2, 3], job.seen()  # the pipelines have the ranks 0, 2 and 1, 3
    (leader,) = (agent for agent in job.agents if agent.ask_status()["leads"])
    start()
    wait_until(lambda: len(leader.ask_status()["standby"]) == 1, "the first standby", job.seen)
    start()
    wait_until(lambda: num_ready() == 2, "the standby nodes are ready", job.seen)
    lost = 3 if leader is job.agents[1] else 1
    job.kill(job.agents[lost])
    assert nodes_of(1) == [5 if node == lost else node for node in range(4)], job.seen()
    (job.out / "crash-1-0").touch()
    run = Run.of_agents(job.alive, job.out)
    assert run.code == 0, job.seen()
    assert_same_state(run, unbroken(argument, script=SCRIPT, num_ranks=4))


@pytest.mark.slow
def test_two_neighbouring_nodes_are_lost_at_once(launcher, etcd, unbroken, tmp_path):
    """The generators of one rank were only on these nodes. The model has dropout."""
    argument = "--layout=ddp"
    job = HeldNodes(
        launcher, etcd.endpoint, tmp_path / "out", argument, "--hold", "6",
        script=SCRIPT, options=("--nnodes=3:3", "--hang-timeout=off", "--spares=0"),
    )  # fmt: skip
    job.start(), job.start(), job.start()
    job.wait_held(0, 3)
    lost = [agent for agent in job.agents if not agent.ask_status()["leads"]]
    for agent in lost:
        agent.signal(signal.SIGSTOP)  # neither may take part in the recovery from the other's loss
    for agent in lost:
        job.kill(agent)
    job.start(), job.start()
    run = Run.of_agents([agent for agent in job.agents if agent not in lost], job.out)
    assert run.code == 0 and "state of rank" in run.stderr, job.seen()
    assert_same_state(run, unbroken(argument, script=SCRIPT, num_ranks=3))


@pytest.mark.slow
def test_the_last_checkpoint_has_the_small_state_of_a_lost_node(
    launcher, launch, etcd, unbroken, tmp_path
):
    argument, directory = "--layout=ddp", f"--checkpoint-dir={tmp_path / 'checkpoints'}"
    job = HeldNodes(
        launcher, etcd.endpoint, tmp_path / "out", argument, "--hold", "8",
        script=SCRIPT, options=("--nnodes=2:2", "--hang-timeout=off", "--spares=0", directory),
    )  # fmt: skip
    job.start(), job.start()
    (stays, _), (lost, _) = job.wait_held(0)
    job.kill(lost)
    wait_until(lambda: "nodes can continue" in stays.stderr, "the job waits", job.seen)
    stays.signal(signal.SIGTERM)
    assert stays.wait() == 75, job.seen()
    run = launch(directory, script=SCRIPT, arguments=(argument,), num_ranks=2).wait()
    assert run.code == 0 and run.plans()[0].resume_point.step == 8, run.text()
    assert_same_state(run, unbroken(argument, script=SCRIPT, num_ranks=2))
