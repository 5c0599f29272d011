"""A fault sets the job back to the newest step of which all shards survive it."""

from collections.abc import Sequence

from msgspec.structs import replace

from resilient.core.protocol.model import Plan, RankRun, ResumeKind, ResumePoint, StateCopy
from resilient.core.protocol.setbacks import CopyInterval
from resilient.core.protocol.storage import CheckpointOptions
from resilient_run.report.copies import JobCopies, NodeCopies, job_copies

RUNS = tuple(RankRun(node, 0, 0, 1) for node in "abcd")
PLAN = Plan(0, RUNS, ("a", 1), ResumePoint(ResumeKind.INITIAL, 0), racks=(0, 0, 1, 1))


def nodes_with(shards: Sequence[int]) -> dict[str, NodeCopies]:
    """Return nodes at step 20 that have step 10 in memory, also on the next node."""
    nodes = {node: NodeCopies(0, []) for node in PLAN.nodes}
    for node, shard in zip(PLAN.nodes, shards, strict=True):
        live = StateCopy(20, "live", 0, shard, len(set(shards)))
        nodes[node].labels.append(live)
        for holder in (node, PLAN.next_node(node)):
            nodes[holder].labels.append(replace(live, step=10, source="memory"))
    return nodes


def test_each_fault_returns_to_the_newest_copy_that_it_spares() -> None:
    nodes = nodes_with([0, 0, 1, 1])
    nodes["c"] = replace(nodes["c"], disk_step=5)
    assert job_copies(PLAN, nodes).setbacks == {
        "a rank dies": "10 steps back (memory)",
        "all ranks die": "10 steps back (memory)",
        "a node is lost": "10 steps back (peer)",
        "a rack is lost": "10 steps back (peer)",
        "all nodes are lost": "15 steps back (disk)",
        "the disk is lost, too": "all steps are lost",
    }
    nodes["c"] = replace(nodes["c"], disk_step=15)
    assert job_copies(PLAN, nodes).setbacks["all ranks die"] == "5 steps back (disk)"


def test_a_step_counts_when_its_last_shard_has_arrived() -> None:
    nodes = nodes_with(range(4))
    for shard, node in enumerate(PLAN.nodes):
        nodes[node].labels.append(StateCopy(18, "memory", 0, shard, 4))
    for shard, node in enumerate(PLAN.nodes):
        assert job_copies(PLAN, nodes).copies == {"memory": 18, "peer": 10}
        nodes[PLAN.next_node(node)].labels.append(StateCopy(18, "memory", 0, shard, 4))
    assert job_copies(PLAN, nodes).copies == {"memory": 18, "peer": 18}


def test_nothing_is_claimed_without_the_answers_of_all_nodes() -> None:
    nodes = {**nodes_with(range(4)), "b": None, "d": NodeCopies(1, [])}
    assert job_copies(PLAN, nodes) == JobCopies(silent=["b", "d"])


def test_one_node_stands_for_all_that_lack_memory() -> None:
    nodes = nodes_with(range(4))
    assert job_copies(PLAN, nodes).shortage == ""
    nodes |= {node: replace(nodes[node], shortage="no memory for spares") for node in "bcd"}
    assert job_copies(PLAN, nodes).shortage == "node b and 2 more: no memory for spares"


def test_the_job_tells_its_interval_and_its_cost() -> None:
    nodes = nodes_with(range(4))
    nodes["a"] = replace(nodes["a"], interval=CopyInterval(20, 0.05, 2.5, 28440))
    assert job_copies(PLAN, nodes).interval == (
        "a memory checkpoint every 20 steps: it costs 0.05s, and a step takes 2.5s"
    )


def test_the_job_tells_when_it_writes_to_disk() -> None:
    def told(options: CheckpointOptions | None) -> str:
        nodes = nodes_with(range(4))
        nodes["a"] = replace(nodes["a"], disk_options=options, disk_cost_s=40.0)
        return job_copies(PLAN, nodes).disk_interval.removeprefix("a checkpoint on disk ")

    assert told(None) == ""
    assert told(CheckpointOptions("d", 0, every_s=None)) == "every 30m: the last one took 40s"
    assert told(CheckpointOptions("d", 0, every_s=600)) == "every 10m (--checkpoint-every)"
    assert told(CheckpointOptions("d", 50)) == "every 50 steps (--checkpoint-every)"
    assert told(CheckpointOptions("d", 0)).startswith("only at a stop and at the end")
