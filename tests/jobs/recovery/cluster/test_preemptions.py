"""A node with a notice leaves alone, even from a job of a fixed size, and no step is lost."""

import signal

import pytest

from tests.jobs.recovery.cluster.test_replaced_nodes import SCRIPT, HeldNodes
from tests.jobs.recovery.harness import Run, assert_same_state
from tests.support.forms import slow
from tests.support.waiting import wait_until

OPTIONS = "--hang-timeout=off", "--spares=0", "--shutdown-timeout=300"


@pytest.mark.parametrize("layout", ["fsdp", slow("ddp")])
def test_the_leader_and_its_neighbour_leave(launcher, etcd, unbroken, tmp_path, layout):
    """One gets SIGTERM and the other a notice. Without a checkpoint directory, the third node must
    keep their shards and their generators until the replacements come."""
    argument, notice = f"--layout={layout}", f"--notice=cat {tmp_path}/notice-$NODE"
    job = HeldNodes(
        launcher, etcd.endpoint, tmp_path / "out", argument, "--hold", "6",
        script=SCRIPT, options=("--nnodes=3:3", *OPTIONS, notice),
    )  # fmt: skip
    job.start(), job.start(), job.start()
    job.wait_held(0, 3)
    stays, neighbour, leader = sorted(job.agents, key=lambda its: its.ask_status()["leads"])
    (tmp_path / "notice").write_text("302\n")  # it is due in two seconds, and never changes
    (tmp_path / "notice").rename(tmp_path / f"notice-{job.agents.index(neighbour)}")
    wait_until(lambda: "is preempted" in neighbour.stderr, "the notice", job.seen)
    leader.signal(signal.SIGTERM)
    assert (leader.wait(), neighbour.wait()) == (75, 75), job.seen()
    run = Run.of_agents([stays, job.start(), job.start()], job.out)
    assert run.code == 0 and "is lost" not in run.stderr, job.seen()
    assert all(plan.resume_point.step >= 6 for plan in run.plans()), job.seen()
    assert_same_state(run, unbroken(argument, script=SCRIPT, num_ranks=3))


@pytest.mark.slow
def test_a_size_that_lacks_host_memory_costs_no_slot(launcher, etcd, unbroken, tmp_path):
    """Linux would kill the only rank that is left. The job waits with its memory checkpoint."""
    options = "--nnodes=1:2", *OPTIONS, "--memory-checkpoint-every=2"
    job = HeldNodes(
        launcher, etcd.endpoint, tmp_path / "out", "--layout=ddp", "--too-small=1", "--hold", "6",
        script=SCRIPT, options=options,
    )  # fmt: skip
    job.start(), job.start()
    job.wait_held(0)
    leaves, leader = sorted(job.agents, key=lambda its: its.ask_status()["leads"])
    leaves.signal(signal.SIGTERM)
    wait_until(lambda: "avoids a world size of 1" in leader.stderr, "the verdict", job.seen)
    run = Run.of_agents([leader, job.start()], job.out)
    assert run.code == 0 and not run.effects("ExcludeSlot"), job.seen()
    assert run.world_size == 2 and run.plans()[-1].resume_point.step >= 4, job.seen()
    assert_same_state(run, unbroken("--layout=ddp", script=SCRIPT, num_ranks=2))


@pytest.mark.slow
def test_a_stop_after_a_failed_size_saves_every_rank(launcher, etcd, unbroken, tmp_path):
    """The survivor has had rank 1, and has tried rank 0."""
    directory = tmp_path / "checkpoints"
    options = "--nnodes=1:2", *OPTIONS, f"--checkpoint-dir={directory}"
    job = HeldNodes(
        launcher, etcd.endpoint, tmp_path / "out", "--layout=ddp", "--other-data=1", "--hold", "8",
        script=SCRIPT, options=options,
    )  # fmt: skip
    job.start(), job.start()
    (lost, _), (survivor, _) = job.wait_held(0)
    job.kill(lost)
    wait_until(lambda: "avoids a world size of 1" in survivor.stderr, "the verdict", job.seen)
    survivor.signal(signal.SIGTERM)
    assert survivor.wait() == 75, job.seen()
    job.arguments = job.arguments[:-2]
    run = Run.of_agents([job.start(), job.start()], job.out)
    assert run.code == 0 and run.plans()[-1].resume_point.step == 8, job.seen()
    assert_same_state(run, unbroken("--layout=ddp", script=SCRIPT, num_ranks=2))


@pytest.mark.slow
def test_each_notice_leads_to_a_checkpoint(launcher, etcd, tmp_path):
    """After that of the leader, the job shrinks. After the second one, it has to wait."""
    directory = tmp_path / "checkpoints"
    job = HeldNodes(
        launcher, etcd.endpoint, tmp_path / "out", "--layout=ddp", "--hold", "3", "7",
        script=SCRIPT, options=("--nnodes=2:3", *OPTIONS, f"--checkpoint-dir={directory}"),
    )  # fmt: skip
    job.start(), job.start(), job.start()
    job.wait_held(0, 3)
    last, second, first = sorted(job.agents, key=lambda its: its.ask_status()["leads"])
    for generation, agent in enumerate((first, second)):
        job.wait_held(generation, 3 - generation)
        agent.signal(signal.SIGTERM)
        assert agent.wait() == 75, job.seen()
        steps = "[78]" if generation else "[345]"
        pattern = f"step-0000000{steps}*/index.json"
        wait_until(lambda pattern=pattern: any(directory.glob(pattern)), "a checkpoint", job.seen)
    assert last.status is None, job.seen()
    last.signal(signal.SIGTERM)
    assert last.wait() == 75, job.seen()
