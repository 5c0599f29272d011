"""Says how far each kind of fault would set a running job back, given its copies of the state.

The nodes report their copies at slightly different times, so their steps need not match. But the
ranks keep a step until the next one is whole. So the job can continue from the oldest step among
the newest copies of its shards.
"""

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

from msgspec import Struct

from resilient.core.protocol import disk_interval
from resilient.core.protocol.model import Plan, SourceName, StateCopy
from resilient.core.protocol.setbacks import CopyInterval
from resilient.core.protocol.storage import CheckpointOptions
from resilient_run.report.text.words import counted, short_time


class NodeCopies(Struct, frozen=True):
    """The copies of the state that one node has.

    Attributes:
        labels: of its ranks and of its memory checkpoints.
        disk_step, bucket_step: the newest step that it knows to be there, or 0.
        interval: see `NodeMemory.interval`.
        shortage: the line that names the things without memory and their cost, or "".
        disk_options: its options for the checkpoints on disk. None: it has no directory.
        disk_cost_s: the time that its last checkpoint on disk took, or 0.
    """

    generation: int
    labels: list[StateCopy]
    disk_step: int = 0
    bucket_step: int = 0
    interval: CopyInterval | None = None
    shortage: str = ""
    disk_options: CheckpointOptions | None = None
    disk_cost_s: float = 0.0


@runtime_checkable
class CopyKeeper(Protocol):
    """A service of the agent that knows further copies of the state."""

    def add_to_copies(self, copies: NodeCopies) -> NodeCopies:
        """Return the copies on this node, with those that this service knows."""


class JobCopies(Struct, frozen=True):
    """The copies of the whole job.

    Attributes:
        copies: the newest step in each place that has all shards.
        setbacks: a text for each kind of fault, which says how many steps its worst case loses.
        silent: the nodes that have not answered. If there are any, nothing else is known.
        interval: a text with the interval that the ranks have chosen, and its cost; or "".
        shortage: the line of the first node that lacks memory, with the number of others, or "".
        disk_interval: a text that says when the job writes checkpoints to disk, or "".
    """

    copies: dict[str, int] = {}
    setbacks: dict[str, str] = {}
    silent: list[str] = []
    interval: str = ""
    shortage: str = ""
    disk_interval: str = ""


class _Held(NamedTuple):
    node: str
    label: StateCopy


_Victim = Callable[[_Held], Hashable]
"""Returns the node or the rack with which a copy is lost. None: the copy survives the fault."""


def job_copies(plan: Plan, answers: Mapping[str, NodeCopies | None]) -> JobCopies:
    """Return what follows from the answers of the nodes of a generation."""
    known = {
        node: answer
        for node, answer in answers.items()
        if answer and answer.generation == plan.generation
    }
    if silent := [node for node in plan.nodes if node not in known]:
        return JobCopies(silent=silent)
    live, memory = _in(known, "live"), _in(known, "memory")
    stored = {
        "disk": max(answer.disk_step for answer in known.values()) or -1,
        "bucket": max(answer.bucket_step for answer in known.values()) or -1,
    }
    is_sharded = any(held_copy.label.num_shards > 1 for held_copy in memory)
    steps = {"memory": _step_left(memory)}
    steps["peer"] = _step_left(memory, lambda held_copy: held_copy.node) if is_sharded else -1
    copies = {place: step for place, step in (steps | stored).items() if step >= 0}
    if len(live) < plan.world_size or _step_left(live) < 0:  # the job starts, or recovers
        return JobCopies(copies)
    first = known[plan.runs[0].node]
    return JobCopies(
        copies,
        _setbacks(plan, max(held_copy.label.step for held_copy in live), memory, stored),
        interval=_interval_text(first.interval),
        shortage=_shortage_text(known),
        disk_interval=_disk_text(plan, first),
    )


def _shortage_text(nodes: Mapping[str, NodeCopies]) -> str:
    short = sorted(node for node, answer in nodes.items() if answer.shortage)
    if not short:
        return ""
    more = f" and {len(short) - 1} more" if short[1:] else ""
    return f"node {short[0]}{more}: {nodes[short[0]].shortage}"


def _interval_text(interval: CopyInterval | None) -> str:
    if interval is None or not interval.between_s:
        return ""
    copy, step = short_time(interval.copy_s), short_time(interval.step_s)
    every = f"every {interval.num_steps} steps" if interval.num_steps > 1 else "in each step"
    return f"a memory checkpoint {every}: it costs {copy}, and a step takes {step}"


def _disk_text(plan: Plan, node: NodeCopies) -> str:
    """Return the interval by which rank 0 decides, which runs on this node."""
    if (options := node.disk_options) is None:
        return ""
    if not options.is_regular:
        return "a checkpoint on disk only at a stop and at the end (--checkpoint-every)"
    if options.every_s is not None:
        every = counted(options.every, "step") if options.every else short_time(options.every_s)
        return f"a checkpoint on disk every {every} (--checkpoint-every)"
    cost_s, faults, size = node.disk_cost_s, plan.resume_point.faults, plan.world_size
    between_s = disk_interval.time_between_faults_s(faults, size, node.disk_step, node.interval)
    every = short_time(disk_interval.disk_interval_s(cost_s, size, between_s))
    why = f"the last one took {short_time(cost_s)}" if cost_s else "its cost is not known yet"
    return f"a checkpoint on disk every {every}: {why}"


def _in(nodes: Mapping[str, NodeCopies], source: SourceName) -> list[_Held]:
    """Return the copies that the nodes have in one place."""
    pairs = ((node, label) for node, answer in nodes.items() for label in answer.labels)
    return [_Held(node, label) for node, label in pairs if label.source == source]


def _setbacks(plan: Plan, step: int, memory: list[_Held], stored: dict[str, int]) -> dict[str, str]:
    setbacks = {
        fault: _setback(step, {place: _step_left(memory, victim), **stored})
        for fault, place, victim in _faults(plan)
    }
    setbacks["all nodes are lost"] = _setback(step, stored)
    if max(stored.values()) >= 0:
        setbacks["the disk is lost, too"] = _setback(step, {"bucket": stored["bucket"]})
    return setbacks


def _faults(plan: Plan) -> Iterator[tuple[str, str, _Victim]]:
    """Yield the faults that leave some memory, each with the name of the checkpoints there."""
    if plan.world_size > 1:
        yield "a rank dies", "memory", lambda held_copy: None
    yield "all ranks die", "memory", lambda held_copy: None
    if plan.num_nodes > 1:
        yield "a node is lost", "peer", lambda held_copy: held_copy.node
    if plan.racks:
        yield "a rack is lost", "peer", lambda held_copy: plan.rack_of[held_copy.node]


def _step_left(held: Sequence[_Held], victim: _Victim = lambda held_copy: None) -> int:
    """Return the newest step of which all shards are left after the worst fault, or -1."""
    shardings: dict[tuple[int, int], dict[int, dict[Hashable, int]]] = {}
    for held_copy in sorted(held, key=lambda held_copy: -held_copy.label.step):
        shards = shardings.setdefault((held_copy.label.sharding_id, held_copy.label.num_shards), {})
        shards.setdefault(held_copy.label.shard, {}).setdefault(
            victim(held_copy), held_copy.label.step
        )

    def left(by_victim: dict[Hashable, int]) -> int:
        steps = [*by_victim.values(), -1]  # the worst fault takes the newest copy of the shard
        return max(steps[1], by_victim.get(None, -1))

    whole = (shards for (_, size), shards in shardings.items() if len(shards) == size)
    return max((min(map(left, shards.values())) for shards in whole), default=-1)


def _setback(step: int, left: Mapping[str, int]) -> str:
    """Return the text for the newest of these places. The fastest one to read comes first."""
    place = max(left, key=left.__getitem__)
    if left[place] < 0:
        return "all steps are lost"
    return f"{counted(max(step - left[place], 0), 'step')} back ({place})"
