"""The members of the next generation: the slots of the last plan, filled with living workers.

These are pure functions over the state of the coordinator. Until the members are final, a rank here
is a rank of the last plan. A worker that stays keeps its rank.
"""

import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from resilient.core.protocol.model import (
    Group,
    Member,
    Phase,
    Plan,
    Slot,
    StateCopy,
    Status,
    Worker,
)
from resilient.core.protocol.racks import assign
from resilient.core.protocol.ranks import Ranks, count, from_ranks, full, iterate
from resilient.core.protocol.resume_point import (
    Choice,
    alone,
    choose_copies,
    copies_of,
    newest_step,
    only_ranks,
)
from resilient_run.core.decisions.members.standby import (
    Standby,
    best_ready,
    idle_nodes,
    idle_workers,
    num_nodes_left,
    slots_of,
    standby_nodes,
    usable_nodes,
)
from resilient_run.core.decisions.roster import WorkerState
from resilient_run.core.decisions.state import JobState


@dataclass(frozen=True)
class Membership:
    """The members of the next generation, as far as they are known now. Ranks are those of the last
    plan.

    Attributes:
        filled: ranks whose slot has a ready worker: the same one as before, or a substitute.
        substitutes: for each rank whose worker is dead, the worker that takes its place.
        waiting: ranks whose slot has no ready worker yet.
        to_start: slots of waiting ranks for which no worker has been started yet, ascending.
        dropped: ranks whose slot is not in the next generation.
        moves: new rank -> last rank, for the ranks that fill a gap when the world shrinks. Empty
            while the job waits for any rank.
        slots: for each rank, the slot on a node that joins. Such slots take the ranks of dropped
            slots first, and then ranks beyond those of the last plan. Their ready workers are among
            the substitutes.
        num_nodes: number of nodes that have a rank.
        coming: standby nodes that could join, but are not ready yet.
        idle: slots that had no place in the last mesh, on nodes that keep a rank, with their ready
            workers.
        source_nodes: nodes without which the newest step would be lost. The set is empty if the
            surviving ranks or the disk have this step.
        late_sources: the source nodes that have no ready worker yet.
    """

    filled: Ranks = field(repr=False)
    substitutes: Mapping[int, Worker]
    waiting: Ranks = field(repr=False)
    to_start: tuple[Slot, ...]
    dropped: Ranks = field(repr=False)
    moves: Mapping[int, int]
    slots: Mapping[int, Slot] = field(default_factory=dict)
    num_nodes: int = 1
    coming: tuple[Standby, ...] = ()
    idle: Mapping[Slot, Worker] = field(default_factory=dict)
    source_nodes: frozenset[str] = frozenset()
    late_sources: frozenset[str] = frozenset()

    def slot_of(self, rank: int, last: Plan) -> Slot:
        """Return the slot of this rank."""
        return self.slots.get(rank) or last.members[rank].slot

    @property
    def world_size(self) -> int:
        """The world size of the next generation, if all workers come that it waits for, and if they
        all have a place in the mesh."""
        return count(self.filled) + count(self.waiting) + len(self.idle)


class _Draft:
    """A membership that is not final yet. Its attributes have the names of those of Membership."""

    def __init__(self, state: JobState, give_up_waiting: bool, replaces: bool, without: Ranks = 0):
        assert state.plan is not None
        plan, roster = state.plan, state.roster
        self.state, self.last = state, plan
        self.barred = excluded_ranks(state.excluded, plan) & ~roster.lost
        self.barred |= leaving_ranks(state)
        self.dropped = roster.lost | self.barred | without
        well = roster.alive & ~roster.killed & ~self.dropped
        self.filled = well & roster.waiting
        self.waiting = well & ~self.filled
        self.substitutes: dict[int, Worker] = {}
        self.slots: dict[int, Slot] = {}
        self.to_start: list[Slot] = []
        self._taken: set[Worker] = set()
        holes = full(plan.world_size) & ~self.dropped & ~well
        if replaces:
            self._fill([(rank, plan.members[rank].slot) for rank in iterate(holes)])
        else:
            self.dropped |= holes
        if give_up_waiting:
            self.dropped, self.waiting, self.to_start = self.dropped | self.waiting, 0, []
        gone = {plan.members[rank].slot.node for rank in iterate(without)}
        self.idle = {slot: w for slot, w in idle_workers(state).items() if slot.node not in gone}
        self._taken.update(self.idle.values())
        self.num_nodes = self._num_nodes(self.dropped)

    def _num_nodes(self, dropped: Ranks) -> int:
        """Return how many nodes have a rank or an idle slot if these ranks are dropped."""
        number = num_nodes_left(self.state, dropped)
        idle = {slot.node for slot in self.idle}
        return number + sum(not from_ranks(self.last.ranks_on(n)) & ~dropped for n in idle)

    def _fill(self, slots: Sequence[tuple[int, Slot]]) -> None:
        """Fill these gaps with workers of the same node: with one that is ready, or else one that
        is starting, or else a new one."""
        found = _unranked_on(self.state, {slot.node for _, slot in slots})
        unranked = {worker: known for worker, known in found.items() if worker not in self._taken}
        late = []
        for rank, slot in slots:
            substitute = _take(unranked, slot, ready=True)
            if substitute is not None:
                self.substitutes[rank] = substitute
                continue
            late.append(rank)
            if _take(unranked, slot, ready=False) is None:
                self.to_start.append(slot)
        self.filled |= from_ranks(self.substitutes)
        self.waiting |= from_ranks(late)
        self._taken |= found.keys() - unranked.keys()

    def used_slots(self) -> set[Slot]:
        """Return the slots that have a worker, or for whose worker the job waits."""
        ranks, last = iterate(self.filled | self.waiting), self.last.members
        return {self.slots.get(rank) or last[rank].slot for rank in ranks}.union(self.idle)

    def nodes(self) -> set[str]:
        return {slot.node for slot in self.used_slots()}

    def staying_nodes(self) -> Iterator[str]:
        """Yield the nodes of the last plan that keep a rank or an idle slot."""
        with_ranks = (node for node, _ in self.last.by_node(self.filled | self.waiting))
        yield from {*with_ranks, *(slot.node for slot in self.idle)}

    def _free_ranks(self) -> Iterator[int]:
        """Return the ranks of dropped slots, and then ranks beyond those of the last plan."""
        if self.state.keeps_size and self.state.parallel is None:
            return iterate(self.dropped)  # a new node may have more slots than the lost one
        first = max(self.last.world_size, (self.filled | self.waiting).bit_length())
        return itertools.chain(iterate(self.dropped), itertools.count(first))

    def _with_ranks(self, slots: Sequence[Slot]) -> list[tuple[int, Slot]]:
        """Return these new slots with their ranks. If possible, a rank stays in its rack."""
        state, last = self.state, self.last
        if not state.racks or not slots:
            return list(zip(self._free_ranks(), slots, strict=False))
        ranks = itertools.islice(self._free_ranks(), max(len(slots), count(self.dropped)))
        had = {r: state.racks.get(last.members[r].slot.node, "") for r in iterate(self.dropped)}
        free = {rank: had.get(rank) for rank in ranks}
        found = assign(free, state.racks_of(slot.node for slot in slots))
        return [(rank, slots[index]) for rank, index in sorted(found.items())]

    def add_slots(self, nodes: Sequence[str], *, waits: bool) -> None:
        """Give ranks to the unused slots of these nodes.

        Args:
            waits: also add the slots that have no ready worker.
        """
        used = self.used_slots()
        slots = [slot for node in nodes for slot in slots_of(self.state, node) if slot not in used]
        if not waits:
            found = _unranked_on(self.state, set(nodes))
            free = {worker: known for worker, known in found.items() if worker not in self._taken}
            slots = [slot for slot in slots if _take(free, slot, ready=True)]
        places = self._with_ranks(slots)
        self.slots.update(places)
        self._fill(places)
        self.dropped &= ~from_ranks(self.slots)
        self.num_nodes = len(self.nodes())

    def add_returned(self, nodes: frozenset[str]) -> None:
        """Give ranks to the ready workers on those of these nodes where a worker without a rank
        has a copy."""
        with_copies = {w.node for w, known in self.state.unranked.items() if known.state_copies}
        if returned := sorted(nodes & with_copies):
            self.add_slots(returned, waits=False)

    def add_left_out(self, num_coming: int, *, waits: bool) -> None:
        """Reuse the slots that an earlier plan has left out, for example because their workers were
        late.

        Args:
            num_coming: the number of standby nodes for which room must be left.
        """
        nodes = self.nodes()
        others = sorted((self.last.nodes - nodes) & set(usable_nodes(self.state)))
        others = others[: max(self.state.config.max_nodes - len(nodes) - num_coming, 0)]
        self.add_slots([*sorted(nodes & self.last.nodes), *others], waits=waits)

    def is_few(self, nodes: Sequence[Standby] = ()) -> bool:
        """Return whether there are fewer ranks or nodes than the minimum, even with these nodes."""
        size = count(self.filled | self.waiting) + len(self.idle)
        size += sum(len(node.ready) for node in nodes)
        num_nodes = self.num_nodes + len(nodes)
        return size < self.state.min_world_size or num_nodes < self.state.config.min_nodes

    def come_in(self, nodes: Sequence[Standby]) -> None:
        """Give ranks to the workers of these standby nodes."""
        workers = dict(place for node in nodes for place in node.ready)
        for rank, slot in self._with_ranks(list(workers)):
            self.slots[rank], self.substitutes[rank] = slot, workers[slot]
        self.filled |= from_ranks(self.substitutes)
        self.dropped &= ~self.filled
        self.num_nodes += len(nodes)


def choose_members(
    state: JobState, *, give_up_waiting: bool = False, adds_sources: bool = True
) -> Membership:
    """Fill the slots of the last plan with living workers.

    A worker that is alive keeps its slot. It also keeps its rank, unless the world becomes smaller
    than this rank. The slot and the rank of a dead worker go to a ready spare on the same node, or
    else to a worker that is starting. Standby nodes that are ready join up to the maximum number of
    nodes, and replace lost nodes first, if possible those of their own rack. If the world shrinks,
    the highest ranks fill the gaps.

    Args:
        give_up_waiting: drop the slots that have no ready worker, because the time to wait for them
            is over.
        adds_sources: give ranks to the nodes with the newest step, even if other nodes lose their
            ranks for this.
    """
    config = state.config
    chosen, replaces = _last_slots(state, give_up_waiting)
    waits = replaces and not give_up_waiting
    sources, late_sources = _source_nodes(state, waits=waits) if adds_sources else _NO_SOURCES
    absent = sorted(sources - chosen.nodes()) if sources else []
    excess = chosen.num_nodes + len(absent) - config.max_nodes
    if excess > 0 and (absent or state.sizes.max_nodes):
        # Nodes with older copies make room for those with the newest step. If the script has failed
        # on so many nodes, those with the highest ranks go, which are the new ones.
        others = chosen.nodes() - sources
        out = (sorted(others) if absent else [n for n in chosen.last.nodes if n in others])[
            -excess:
        ]
        without = from_ranks(rank for node in out for rank in chosen.last.ranks_on(node))
        chosen = _Draft(state, give_up_waiting, replaces, without)
    room = max(config.max_nodes - chosen.num_nodes - len(absent), 0)
    staying = itertools.chain(chosen.staying_nodes(), absent)
    ready, late = _joining_nodes(state, staying, room, sources, replaces)
    if absent:
        chosen.add_slots(absent, waits=waits or (bool(late_sources) and not give_up_waiting))
    if sources:
        # A worker that has lost its rank may have the state, on a node that has other workers too.
        chosen.add_returned(sources)
    chosen.come_in(ready)
    if chosen.is_few() and replaces:
        chosen.add_left_out(len(late), waits=waits)
    return Membership(
        chosen.filled,
        chosen.substitutes,
        chosen.waiting,
        tuple(sorted(chosen.to_start)),
        chosen.dropped,
        {} if chosen.waiting else _dense(chosen.filled),
        chosen.slots,
        chosen.num_nodes,
        tuple(late),
        chosen.idle,
        sources,
        late_sources,
    )


def _last_slots(state: JobState, give_up_waiting: bool) -> tuple[_Draft, bool]:
    """Return the membership with only the slots of the last plan, and whether dead ranks are
    replaced."""
    replaces = state.config.replace or state.phase is Phase.FORMING or state.is_provisional
    chosen = _Draft(state, give_up_waiting, replaces)
    if chosen.is_few() and not replaces and state.may_grow:
        # There are too few ranks or nodes, so dead ranks are replaced although the options say
        # otherwise.
        replaces = True
        chosen = _Draft(state, give_up_waiting, replaces)
    if chosen.is_few() and replaces and (leaving := _ranks_to_move(state, chosen.barred)):
        chosen = _Draft(state, give_up_waiting, replaces, leaving)
    return chosen, replaces


def _joining_nodes(
    state: JobState, staying: Iterable[str], room: int, sources: frozenset[str], replaces: bool
) -> tuple[list[Standby], list[Standby]]:
    """Return the standby nodes that join now, and those that could join when they are ready.

    Args:
        staying: see `best_ready`.
        room: the number of nodes that may join.
        sources: nodes that get their ranks in another way.
    """
    assert state.plan is not None
    standby = [one for one in standby_nodes(state) if one.node not in sources] if room else []
    if not replaces:
        # The options forbid new nodes. But nodes that had no place in the last mesh belong to the
        # job already, so they may get ranks.
        idle = idle_nodes(state.plan)
        standby = [one for one in standby if one.node in idle]
    ready = best_ready(state, standby, staying, room)
    return ready, [one for one in standby if not one.ready][: room - len(ready)]


def _ranks_to_move(state: JobState, barred: Ranks) -> Ranks:
    """Return the ranks of the nodes that have an excluded slot, if standby nodes can replace these
    nodes and the other nodes have the newest step.

    Args:
        barred: the ranks whose slot is excluded.
    """
    plan = state.plan
    assert plan is not None
    nodes = {plan.members[rank].slot.node for rank in iterate(barred)}
    if not nodes or len(nodes) > sum(not one.num_excluded for one in standby_nodes(state)):
        return 0
    ranks = from_ranks([rank for node in nodes for rank in plan.ranks_on(node)])
    stay = state.roster.waiting & ~state.roster.killed & ~ranks
    return ranks if max(_newest_step(state, stay), 0) >= state.committed_step else 0


def _newest_step(state: JobState, ranks: Ranks) -> int:
    """Return the newest whole step that these ranks have together, or -1."""
    return newest_step(only_ranks(state.roster.state_copies, ranks))


_NO_SOURCES: tuple[frozenset[str], frozenset[str]] = (frozenset(), frozenset())


def _source_nodes(state: JobState, *, waits: bool) -> tuple[frozenset[str], frozenset[str]]:
    """Return the attributes `source_nodes` and `late_sources` of Membership.

    Args:
        waits: if False, a node without a ready worker counts only if the job would end without it.
    """
    plan, roster = state.plan, state.roster
    assert plan is not None
    stay = roster.waiting & ~roster.killed & ~excluded_ranks(state.excluded, plan)
    known_step = max(_newest_step(state, stay), state.durable_step or -1)
    if known_step >= state.committed_step or not plan.first_world_size:
        return _NO_SOURCES
    elsewhere = (known.state_copies for known in state.unranked.values())
    if not any(state.in_memory.values()) and not any(elsewhere):
        return _NO_SOURCES
    ready = _held_on_ready_nodes(state, stay)
    nodes = sorted(usable_nodes(state), key=lambda n: (n not in plan.nodes, n not in ready, n))
    # The functions for the resume point ask which ranks have a copy. Here each node acts as a rank.
    held = [alone(i, tuple(ready.get(node, ()))) for i, node in enumerate(nodes)]
    memory = [alone(i, state.memory_of(node)) for i, node in enumerate(nodes)]
    readable = [group for group, node in zip(memory, nodes, strict=True) if node in ready]
    if not waits and (known_step >= 0 or choose_copies(held + readable) or not state.may_grow):
        memory = readable
    newest = choose_copies(held + memory)
    if newest is None or newest.step <= known_step:
        return _NO_SOURCES
    sources = frozenset(nodes[i] for i in _fewest_holders(newest))
    if len(sources) > state.config.max_nodes:
        return _NO_SOURCES
    return sources, sources.difference(ready)


def _held_on_ready_nodes(state: JobState, stay: Ranks) -> dict[str, list[StateCopy]]:
    """Return the nodes with a ready worker, each with the copies that these workers have."""
    assert state.plan is not None
    ready: dict[str, list[StateCopy]] = {}
    for node, ranks in state.plan.by_node(stay):
        ready.setdefault(node, []).extend(copies_of(state.roster.state_copies, ranks))
    for worker, known in state.unranked.items():
        if known.status is Status.READY and not known.killed and known.slot not in state.excluded:
            ready.setdefault(worker.node, []).extend(known.state_copies)
    return ready


def _fewest_holders(whole: Choice) -> set[int]:
    """Return a small set of holders that has every shard. Rare shards are covered first."""
    needed: set[int] = set()
    for holders in sorted(whole.holders().values(), key=len):
        if needed.isdisjoint(holders):
            needed.add(holders[0])
    return needed


def excluded_ranks(excluded: frozenset[Slot], plan: Plan) -> Ranks:
    """Return the ranks of the plan whose slot is excluded."""
    nodes = {slot.node for slot in excluded}
    ranks = [rank for node in nodes for rank in plan.ranks_on(node)]
    return from_ranks([rank for rank in ranks if plan.members[rank].slot in excluded])


def leaving_ranks(state: JobState) -> Ranks:
    """Return the ranks of the plan on the nodes that leave, or that a policy has barred."""
    plan = state.plan
    assert plan is not None
    return from_ranks([rank for node in state.barred_nodes for rank in plan.ranks_on(node)])


def _unranked_on(state: JobState, nodes: set[str]) -> dict[Worker, WorkerState]:
    """Return the living workers without a rank on these nodes, ascending."""
    if not nodes:
        return {}
    known = state.unranked.items()
    return dict(sorted((w, s) for w, s in known if w.node in nodes and not s.killed))


def _take(unranked: dict[Worker, WorkerState], slot: Slot, *, ready: bool) -> Worker | None:
    """Remove the best worker for the slot from `unranked` and return it: one that was started for
    this slot, or else a spare of the same node."""
    best = None
    for worker, known in unranked.items():
        if (known.status is Status.READY) is not ready or worker.node != slot.node:
            continue
        if known.slot == slot:
            best = worker
            break
        if best is None and known.slot is None:
            best = worker
    if best is not None:
        del unranked[best]
    return best


def _dense(filled: Ranks) -> dict[int, int]:
    """Return the moves that leave the ranks 0..n-1, as new rank -> old rank. A rank below n stays,
    and the highest ranks fill the gaps."""
    size = count(filled)
    holes = full(size) & ~filled
    beyond = [size + rank for rank in iterate(filled >> size)]
    return dict(zip(iterate(holes), reversed(beyond), strict=True))


def members_of(state: JobState, chosen: Membership) -> tuple[Member, ...]:
    """Return the members of the next plan, when the job waits for no rank any more."""
    assert state.plan is not None and not chosen.waiting
    last = state.plan.members
    size = chosen.world_size
    members = list(last[:size])
    members += last[:1] * (size - len(members))
    for new, old in (*((rank, rank) for rank in chosen.substitutes), *chosen.moves.items()):
        if new < size:
            slot = chosen.slots[old] if old in chosen.slots else last[old].slot
            worker = chosen.substitutes[old] if old in chosen.substitutes else last[old].worker
            members[new] = Member(new, slot, worker)
    return tuple(members)


def memory_checkpoints_for(state: JobState, chosen: Membership) -> list[Group]:
    """Return the checkpoints that the ranks of the next generation can read from the memory of
    their nodes."""
    assert state.plan is not None
    if not any(state.in_memory.values()):
        return []
    new_rank = {old: new for new, old in chosen.moves.items()}
    there = chosen.filled | chosen.waiting
    unchanged = there & ~from_ranks([*new_rank, *chosen.slots])
    readers = list(state.plan.by_node(unchanged))
    for rank in iterate(there & ~unchanged):
        new = new_rank.get(rank, rank)
        readers.append((chosen.slot_of(rank, state.plan).node, (new, new)))
    # The workers of idle slots can read memory checkpoints, too. They get their ranks only when the
    # next mesh is chosen, so they share a placeholder rank here.
    readers += [(slot.node, (chosen.world_size, chosen.world_size)) for slot in chosen.idle]
    return [(ranks, held) for node, ranks in readers if (held := state.memory_of(node))]


def held_by(state: JobState, chosen: Membership) -> list[Group]:
    """Return the copies that the ranks of the next generation have. While the job waits for some
    ranks, the ranks are those of the last plan."""
    roster, stay = state.roster, chosen.filled & ~from_ranks(chosen.substitutes)
    groups = only_ranks(roster.state_copies, stay & ~from_ranks(chosen.moves.values()))
    new_rank = {old: new for new, old in chosen.moves.items()}
    for rank in sorted({*new_rank, *chosen.substitutes}):
        worker = chosen.substitutes.get(rank)
        copies = state.unranked[worker].state_copies if worker else roster.state_copies_of(rank)
        groups += [alone(new_rank.get(rank, rank), copies)] if copies else []
    return groups
