"""The members of the next mesh, and the copies of the state that they and the other workers have.

placement.py has the questions that come before this choice, which each job asks.
"""

import dataclasses
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import groupby

from resilient.core.protocol.mesh import choice
from resilient.core.protocol.mesh.layout import MeshLayout, Refusal
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.model import (
    Group,
    Member,
    Slot,
    StateCopy,
    Worker,
)
from resilient.core.protocol.ranks import from_ranks, iterate
from resilient.core.protocol.resume_point import alone, only_ranks, renumbered
from resilient_run.core.decisions.members.donors import outside_of
from resilient_run.core.decisions.members.membership import Membership
from resilient_run.core.decisions.members.placement import (
    allowed,
    in_memory_of,
    layout_of,
    ready_slots,
)
from resilient_run.core.decisions.state import JobState


@dataclass(frozen=True)
class PlacedMesh:
    """A mesh with its members.

    Attributes:
        members: in the order of their ranks.
        idle: slots that have no place, and whose worker waits or is still starting.
        held: the copies of the state that the members have, by their new ranks.
        others: the workers without a place, with the copies that they can give.
    """

    layout: MeshLayout
    members: tuple[Member, ...]
    idle: tuple[Slot, ...]
    held: list[Group]
    others: tuple[tuple[Worker, tuple[StateCopy, ...]], ...]


def lay_out(state: JobState, chosen: Membership) -> PlacedMesh | Refusal:
    """Choose the mesh for the workers that are ready. The job must not be waiting for any rank."""
    parallel = allowed(state)
    if not isinstance(parallel, Parallel):
        return parallel or Refusal("no mesh is asked for")
    assert state.plan is not None and not chosen.waiting
    workers = dict(ready_slots(state, chosen))
    last = layout_of(state.plan)
    layout = choice.choose(parallel, _by_node(workers), last, state.node_ranks, state.racks)
    if isinstance(layout, Refusal):
        return layout
    slots, size = (*layout.slots, *layout.idle), layout.world_size
    if order := state.reorder(slots, layout.tp):
        slots = tuple(slots[old] for old in order)
        layout = dataclasses.replace(layout, slots=slots[:size], idle=tuple(sorted(slots[size:])))
    members = [Member(rank, slot, workers[slot]) for rank, slot in enumerate(layout.slots)]
    held, others = _held_by(state, chosen, workers, layout)
    readers = {worker.node: worker for worker in sorted(workers.values())}
    in_memory = {node: in_memory_of(state, node) for node in readers}
    # Each worker can read the memory checkpoints of its node.
    with_ranks, first = set(), 0
    for node, on_node in groupby(slot.node for slot in layout.slots):
        end = first + len(list(on_node))
        held += [((first, end - 1), in_memory[node])] if in_memory[node] else []
        with_ranks.add(node)
        first = end
    giving = dict(others)
    for node, worker in readers.items():
        if node not in with_ranks and in_memory[node]:
            giving[worker] = giving.get(worker, ()) + in_memory[node]
    idle = _idle_slots(state, chosen, layout)
    offers = *sorted(giving.items()), *outside_of(state, chosen).offers
    return PlacedMesh(layout, tuple(members), idle, held, offers)


def _by_node(slots: Iterable[Slot]) -> dict[str, list[int]]:
    found: dict[str, list[int]] = {}
    for slot in slots:
        found.setdefault(slot.node, []).append(slot.local_rank)
    return found


def _idle_slots(state: JobState, chosen: Membership, layout: MeshLayout) -> tuple[Slot, ...]:
    """Return the idle slots of the plan.

    These are the slots that the mesh has no place for. Some slots have no ready worker now, but
    will have one: slots of the last plan whose worker is replaced, and slots on the same nodes
    whose worker is starting.
    """
    plan, config = state.plan, state.config
    assert plan is not None
    taken = {*layout.slots, *layout.idle}
    nodes = {slot.node for slot in taken}
    later = {
        known.slot
        for known in state.unranked.values()
        if known.slot is not None and not known.killed and known.slot.node in nodes
    }
    if config.replace or not plan.first_world_size:
        later.update(plan.idle)
        later.update(chosen.slot_of(rank, plan) for rank in iterate(chosen.dropped))
    staying = state.nodes.keys() - state.barred_nodes
    here = {slot for slot in later - taken if slot.node in staying}
    return tuple(sorted({*layout.idle, *(here - state.excluded)}))


def _held_by(
    state: JobState, chosen: Membership, workers: Mapping[Slot, Worker], layout: MeshLayout
) -> tuple[list[Group], list[tuple[Worker, tuple[StateCopy, ...]]]]:
    """Return the copies that the new ranks have, and those that the workers of idle slots have."""
    assert state.plan is not None
    new = {workers[slot]: rank for rank, slot in enumerate(layout.slots)}
    members, unranked = state.plan.members, state.unranked
    stay = chosen.filled & ~from_ranks(chosen.substitutes)
    new_ranks = [new.get(member.worker) for member in members]
    groups = renumbered(only_ranks(state.roster.state_copies, stay), new_ranks)
    unplaced = (old for old in iterate(stay) if new_ranks[old] is None)
    others = [(members[old].worker, state.roster.state_copies_of(old)) for old in unplaced]
    for worker in {*chosen.substitutes.values(), *chosen.idle.values()}:
        rank, what = new.get(worker), unranked[worker].state_copies
        if rank is None:
            others.append((worker, what))
        else:
            groups.append(alone(rank, what))
    others = sorted(one for one in others if one[1])
    return [group for group in groups if group[1]], others
