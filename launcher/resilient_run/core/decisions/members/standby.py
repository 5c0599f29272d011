"""Standby nodes: nodes that have joined the job, but have no rank.

A standby node has a ready worker in each of its slots, so that it can take the place of a lost node
at once.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from resilient.core.protocol.model import Plan, Slot, Status, Worker
from resilient.core.protocol.racks import turns
from resilient.core.protocol.ranks import Ranks, from_ranks, iterate
from resilient_run.core.decisions.state import JobState


class Standby(NamedTuple):
    """A node without a rank.

    Attributes:
        ready: the slots that have a ready worker, in order, each with this worker. The tuple is
            empty while any slot of the node lacks a ready worker. The exception is a node that the
            last mesh has left idle, and that has kept its state.
        num_slots: the number of slots that are not excluded.
        held_step: the newest step of which one of its workers has a copy; -1 if none has any.
        num_excluded: the number of slots that are excluded.
    """

    node: str
    ready: tuple[tuple[Slot, Worker], ...]
    num_slots: int
    held_step: int
    num_excluded: int


def slots_of(state: JobState, node: str) -> Iterator[Slot]:
    """Return the slots of the node that may have a rank, ascending."""
    for local_rank in range(0 if node in state.barred_nodes else state.nodes[node]):
        slot = Slot(node, local_rank)
        if slot not in state.excluded:
            yield slot


def usable_nodes(state: JobState) -> Collection[str]:
    """Return the nodes that have at least one slot which may have a rank."""
    bad = {slot.node for slot in state.excluded} | state.barred_nodes
    bare = {node for node in bad & state.nodes.keys() if not any(slots_of(state, node))}
    return state.nodes.keys() - bare if bare else state.nodes.keys()


def standby_nodes(state: JobState) -> list[Standby]:
    """Return the nodes without a rank. Those without an excluded slot come first, then those with
    the newest state, and then those that a policy has found fit, or has not found unfit."""
    plan = state.plan
    if plan is None:
        return []
    wanted = state.nodes.keys() - plan.nodes
    if not wanted:
        return []
    ready: dict[Slot, Worker] = {}
    held: dict[str, int] = {}
    for worker, known in state.unranked.items():
        if worker.node in wanted and known.status is Status.READY and not known.killed:
            if known.slot is not None and (known.slot not in ready or known.state_copies):
                ready[known.slot] = worker
            steps = [state_copy.step for state_copy in known.state_copies]
            held[worker.node] = max([held.get(worker.node, -1), *steps])
    idle = idle_nodes(plan) if plan.idle else set()
    found = []
    for node in sorted(wanted):
        slots = list(slots_of(state, node))
        if slots:
            some = tuple((slot, ready[slot]) for slot in slots if slot in ready)
            whole = len(some) == len(slots) or (node in idle and node in held and held[node] >= 0)
            full = some if whole else ()
            num_excluded = state.nodes[node] - len(slots)
            found.append(Standby(node, full, len(slots), held.get(node, -1), num_excluded))
    fitness, order = state.fitness, (True, None, False)
    return sorted(
        found,
        key=lambda one: (one.num_excluded, -one.held_step, order.index(fitness.get(one.node))),
    )


def best_ready(
    state: JobState, standby: Iterable[Standby], staying: Iterable[str], room: int
) -> list[Standby]:
    """Return at most `room` of these standby nodes that are ready.

    Among equally healthy nodes, those come first whose rack has lost a node. Then the racks with
    the fewest nodes follow, because the copies of a rack with more than half of them are not safe.
    A newer state counts less, because a node without a rank can give it as a donor.

    Args:
        staying: the nodes that have ranks in the next plan anyway.
    """
    ready = [one for one in standby if one.ready]
    if state.racks and state.plan is not None and len(ready) > room:
        fitness, had = state.fitness, Counter(state.racks_of(state.plan.nodes))
        doubts = {one.node: (one.num_excluded, fitness.get(one.node) is False) for one in ready}
        nodes = sorted(doubts, key=doubts.__getitem__)
        racks = state.racks_of(nodes)
        in_turn = zip(nodes, racks, turns(racks, state.racks_of(staying)), strict=True)
        needs = {node: (turn >= had[rack], turn) for node, rack, turn in in_turn}
        ready.sort(key=lambda one: (doubts[one.node], needs[one.node]))
    return ready[:room]


def num_nodes_left(state: JobState, dropped: Ranks) -> int:
    """Return how many nodes of the plan keep a rank if these ranks are dropped."""
    plan = state.plan
    assert plan is not None
    touched = {plan.members[rank].slot.node for rank in iterate(dropped)}
    bare = [node for node in touched if not from_ranks(plan.ranks_on(node)) & ~dropped]
    return plan.num_nodes - len(bare)


def idle_nodes(plan: Plan) -> set[str]:
    """Return the nodes that have no place in the mesh of the plan."""
    return {slot.node for slot in plan.idle} - plan.nodes


def idle_workers(state: JobState) -> dict[Slot, Worker]:
    """Return the idle slots whose worker is ready, on nodes that have a rank, each with this
    worker."""
    plan = state.plan
    if plan is None or not plan.idle:
        return {}
    wanted = {slot for slot in plan.idle if slot.node in plan.nodes and slot.node in state.nodes}
    wanted = {slot for slot in wanted - state.excluded if slot.node not in state.barred_nodes}
    found: dict[Slot, Worker] = {}
    for worker, known in sorted(state.unranked.items()):
        if known.status is not Status.READY or known.killed or known.slot not in wanted:
            continue
        if known.slot not in found or known.state_copies:
            found[known.slot] = worker
    return found
