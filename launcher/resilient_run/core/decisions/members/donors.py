"""The copies of the state that are outside of the next generation, and the workers that give them.

**An exclusion takes ranks away, but no state.** A copy counts wherever it is: in an excluded slot,
on a barred node, on a node that leaves, or on a standby node. If no member has it, its worker
becomes a *donor*, which sends it to a rank before the generation begins. A donor trains no step.
If only the memory of a node has a copy, the job starts a *reader* there, which is a worker that
gets no rank.

Such hardware is often broken, so the job must not depend on it. After two failed hand-overs, it
continues from an older step if it has one.
"""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from resilient.core.protocol.model import (
    Copies,
    Group,
    Member,
    ResumeKind,
    ResumePoint,
    Slot,
    Status,
    Worker,
)
from resilient.core.protocol.ranks import bit, from_ranks, from_spans, full, iterate, spans
from resilient.core.protocol.resume_point import alone, choose_copies, newest_resume_point
from resilient_run.core.decisions.members.membership import (
    Membership,
    held_by,
    memory_checkpoints_for,
)
from resilient_run.core.decisions.state import JobState

MAX_FAILED_HAND_OVERS = 2

Offer = tuple[Worker, Copies]
Donors = tuple[tuple[Worker, int], ...]


class Outside(NamedTuple):
    """The copies that no member of the next generation has, or can read.

    Attributes:
        own: waiting workers with their own copies. Those in excluded slots come last.
        read: one waiting worker of each node without a member, with the memory of its node.
        unread: the memory of the nodes that need a reader.
    """

    own: list[Offer]
    read: list[Offer]
    unread: dict[str, Copies]

    @property
    def offers(self) -> list[Offer]:
        """Each of the workers, with all that it can give."""
        found = dict(self.own)
        for worker, copies in self.read:
            found[worker] = found.get(worker, ()) + copies
        return list(found.items())


def as_groups(offers: Sequence[tuple[object, Copies]], first: int = 0) -> list[Group]:
    """Return these copies as if their holders had the ranks from `first` on."""
    return [alone(rank, copies) for rank, (_, copies) in enumerate(offers, first)]


def outside_of(state: JobState, chosen: Membership) -> Outside:
    """Return the copies that donors could give to these members."""
    nodes = _giving_nodes(state)
    failed = state.records.where(lambda r: r.num_failed_hand_overs >= MAX_FAILED_HAND_OVERS)
    if failed:
        rest = _on_nodes(state, chosen, nodes - failed)
        held = held_by(state, chosen) + memory_checkpoints_for(state, chosen)
        held += as_groups([*rest.offers, *rest.unread.items()])
        if state.durable_step is not None or choose_copies(held):
            return rest
    return _on_nodes(state, chosen, nodes)


def _giving_nodes(state: JobState) -> set[str]:
    """Return all nodes, except those that may end now, and those whose links are broken."""
    exclusions = state.records.exclusions
    cut_off = {node for node, exclusion in exclusions.items() if not exclusion.may_give}
    return state.nodes.keys() - state.records.released - cut_off


def _on_nodes(state: JobState, chosen: Membership, nodes: set[str]) -> Outside:
    plan, roster = state.plan, state.roster
    assert plan is not None
    stay = chosen.filled & ~from_ranks(chosen.substitutes)
    workers = {*state.workers_of(roster.waiting & ~stay), *state.unranked}
    waiting = []
    for worker in workers.difference(chosen.substitutes.values(), chosen.idle.values()):
        known = state.worker(worker) if worker.node in nodes else None
        if known and not known.killed and known.status in (Status.READY, Status.FINISHED):
            waiting.append((known.slot in state.excluded, worker, known.state_copies))
    waiting.sort()
    found = Outside([(worker, copies) for _, worker, copies in waiting if copies], [], {})
    readers = {worker.node: worker for _, worker, _ in reversed(waiting)}
    for node in sorted(_without_members(state, chosen, nodes)):
        if not (copies := state.memory_of(node)):
            continue
        if node in readers:
            found.read.append((readers[node], copies))
        elif slot_for_reader(state, node) is not None:
            found.unread[node] = copies
    return found


def _without_members(state: JobState, chosen: Membership, nodes: set[str]) -> set[str]:
    """Return those of the nodes on which the next generation has no worker, and waits for none."""
    plan = state.plan
    assert plan is not None
    moved = (chosen.dropped | from_ranks(chosen.slots)) & full(plan.world_size)
    touched = {plan.members[rank].slot.node for rank in iterate(moved)}
    left = {node for node in touched if not from_ranks(plan.ranks_on(node)) & ~moved}
    new = [slot for rank, slot in chosen.slots.items() if not chosen.dropped & bit(rank)]
    return nodes - (plan.nodes - left) - {slot.node for slot in (*new, *chosen.idle)}


def slot_for_reader(state: JobState, node: str) -> Slot | None:
    """Return the best slot for a worker that only reads the memory of this node.

    Such a worker takes no device, so an excluded slot will do. The slot gets as many deaths again
    as it needs for an exclusion. After that, the result is None.
    """
    limit = 2 * state.config.max_deaths_per_slot
    every = (Slot(node, local_rank) for local_rank in range(state.nodes[node]))
    slots = (slot for slot in every if state.deaths.get(slot, 0) < limit)
    return min(slots, key=lambda slot: slot in state.excluded, default=None)


def starting_on(state: JobState, node: str) -> list[Worker]:
    """Return the workers without a rank that will soon be able to read the memory of this node."""
    on_node = ((worker, known) for worker, known in state.unranked.items() if worker.node == node)
    return sorted(w for w, known in on_node if known.status is Status.STARTING and not known.killed)


def resume_point_with_donors(
    members: Sequence[Member],
    held: list[Group],
    offers: Sequence[Offer],
    *,
    committed_step: int,
    durable_step: int | None,
) -> tuple[ResumePoint | None, Donors]:
    """Return the newest step that the members and the other workers have together, and the donors.

    The ranks with the state include those that receive a part of it from a donor.

    Args:
        held: the copies of the members, by their new ranks.
    """
    size = len(members)
    everyone = [*held, *as_groups(offers, size)]
    resume_point = newest_resume_point(
        everyone, committed_step=committed_step, durable_step=durable_step
    )
    whole = choose_copies(everyone)
    if resume_point is None or resume_point.kind is not ResumeKind.MEMORY or whole is None:
        return resume_point, ()
    inside = full(size)
    donors: list[tuple[Worker, int]] = []
    given: set[int] = set()
    lacking = whole.holders(unless_up_to=size - 1)
    on_node: dict[str, list[int]] = {}
    for member in members if lacking else ():
        on_node.setdefault(member.slot.node, []).append(member.rank)
    for holders in lacking.values():
        if given.isdisjoint(holders):
            given.add(holders[0])
            worker = offers[holders[0] - size][0]
            takers = on_node.get(worker.node) or range(size)  # those of the same node are nearest
            donors.append((worker, takers[len(donors) % len(takers)]))
    sources = from_spans(resume_point.sources) & inside | from_ranks(rank for _, rank in donors)
    return replace(resume_point, sources=spans(sources)), tuple(donors)
