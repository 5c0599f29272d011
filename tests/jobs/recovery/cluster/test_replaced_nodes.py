"""A replaced node changes no bit, because the next node has the small state of its ranks."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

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
            return len({its["node"] for its in events if its["type"] == "NodeJoined"})

        before = num_joined()
        self.start()
        wait_until(lambda: num_joined() > before, "the standby node joins", self.seen)

    def wait_held(self, generation: int) -> list[tuple[Agent, int]]:
        """Return the agent and the pid of each rank, when all wait in this generation."""
        paths = [self.out / f"held-{generation}-{rank}" for rank in range(2 * self.num_slots)]
        wait_until(lambda: all(map(Path.exists, paths)), "the ranks wait", self.seen)
        numbers = [map(int, path.read_text().split()) for path in paths]
        return [(self.agents[node], pid) for node, pid in numbers]


def num_peer_pages(agent: Agent) -> int:
    inodes = set()
    for path in Path(f"/proc/{agent.pid}/fd").iterdir():
        try:
            if "resilient-peer" in os.readlink(path):
                inodes.add(path.stat().st_ino)
        except FileNotFoundError:  # a connection has ended
            continue
    return len(inodes)


@pytest.mark.parametrize("layout", ["ddp", slow("fsdp"), slow("mesh")])
def test_nodes_are_replaced(launcher, etcd, unbroken, tmp_path, layout):
    """A rank crashes twice, so the nodes exchange their ranks. Then the leader is lost, and the
    node that replaces it hands its ranks over. At last, all ranks die, and the job returns to a
    memory checkpoint that is older than one of its nodes."""
    num_slots, argument = 1 + (layout == "mesh"), f"--layout={layout}"
    options = "--nnodes=2:2", "--memory-checkpoint-every=2", "--hang-timeout=off", "--spares=0"
    job = HeldNodes(
        launcher, etcd.endpoint, tmp_path / "out", argument, "--hold", "5", "5", "6", "11", "12",
        script=SCRIPT, options=(*options, "--arena=no"), num_slots=num_slots,
    )  # fmt: skip
    first, second = job.start(), job.start()
    node, _ = job.wait_held(0)[1]
    assert num_peer_pages(first) == num_peer_pages(second) == num_slots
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
    assert run.code == 0 and "is gone: no node has it" not in run.stderr, job.seen()
    # Shards get a new checkpoint at once after the hand-over.
    assert run.plans()[-1].resume_point.step in ((10,) if layout == "ddp" else (10, 11)), job.seen()
    assert_same_state(run, unbroken(argument, script=SCRIPT, num_ranks=2 * num_slots))


@pytest.mark.slow
def test_the_last_checkpoint_has_the_small_state_of_a_lost_node(
    launcher, launch, etcd, unbroken, tmp_path
):
    argument, directory = "--layout=ddp", f"--checkpoint-dir={tmp_path / 'checkpoints'}"
    job = HeldNodes(
        launcher, etcd.endpoint, tmp_path / "out", argument, "--hold", "6",
        script=SCRIPT, options=("--nnodes=2:2", "--hang-timeout=off", "--spares=0", directory),
    )  # fmt: skip
    job.start(), job.start()
    (stays, _), (lost, _) = job.wait_held(0)
    job.kill(lost)
    wait_until(lambda: "nodes can continue" in stays.stderr, "the job waits", job.seen)
    stays.signal(signal.SIGTERM)
    assert stays.wait() == 75, job.seen()
    run = launch(directory, script=SCRIPT, arguments=(argument,), num_ranks=2).wait()
    assert run.code == 0 and run.plans()[0].resume_point.step == 6, run.text()
    assert_same_state(run, unbroken(argument, script=SCRIPT, num_ranks=2))
