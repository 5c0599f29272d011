"""The members of the next generation: the slots of the last plan, filled with living workers.

These are pure functions over the state of the coordinator. Until the members are final, a rank here
is a rank of the last plan. A worker that stays keeps its rank and its `Member` object. So a plan
for 80,000 ranks costs only as much as the ranks that have changed.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from resilient.core.model import (
    Group,
    Member,
    Phase,
    Plan,
    Slot,
    State,
    StateCopy,
    Status,
    Worker,
    WorkerState,
)
from resilient.core.ranks import Ranks, bit, count, from_ranks, full, has, iterate
from resilient.core.standby import Standby, idle_nodes, idle_workers, num_nodes_left, standby_nodes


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
            slots first, and then ranks beyond those of the last plan. Their workers are among the
            substitutes.
        num_nodes: number of nodes that have a rank.
        coming: standby nodes that could join, but are not ready yet.
        idle: slots that had no place in the last mesh, on nodes that keep a rank, with their ready
            workers.
        source_comes: the job waits for a node, because it has a newer step than all others.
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
    source_comes: bool = False

    @property
    def world_size(self) -> int:
        """The world size of the next generation, if all workers come that it waits for, and if they
        all have a place in the mesh."""
        return count(self.filled) + count(self.waiting) + len(self.idle)


class _Draft:
    """A membership that is not final yet. Its attributes have the names of those of Membership."""

    def __init__(self, state: State, *, give_up_waiting: bool, replaces: bool, without: Ranks):
        assert state.plan is not None
        plan, roster = state.plan, state.roster
        self.state, self.last = state, plan
        self.barred = _excluded_ranks(state.excluded, plan) & ~roster.lost
        self.dropped = roster.lost | self.barred | without
        well = roster.alive & ~roster.killed & ~self.dropped
        self.filled = well & roster.waiting
        self.waiting = well & ~self.filled
        self.substitutes: dict[int, Worker] = {}
        self.slots: dict[int, Slot] = {}
        self.to_start: list[Slot] = []
        holes = full(plan.world_size) & ~self.dropped & ~well
        if replaces:
            self._fill(holes)
        else:
            self.dropped |= holes
        if give_up_waiting:
            self.dropped, self.waiting, self.to_start = self.dropped | self.waiting, 0, []
        self.idle = idle_workers(state)
        self.num_nodes = self._num_nodes(self.dropped)

    def _num_nodes(self, dropped: Ranks) -> int:
        """Return how many nodes have a rank or an idle slot if these ranks are dropped."""
        number = num_nodes_left(self.state, dropped)
        idle = {slot.node for slot in self.idle}
        return number + sum(not from_ranks(self.last.ranks_on(n)) & ~dropped for n in idle)

    def _fill(self, holes: Ranks) -> None:
        """Fill these gaps with workers of the same node: with one that is ready, or else one that
        is starting, or else a new one."""
        slots = [(rank, self.last.members[rank].slot) for rank in iterate(holes)]
        unranked = _unranked_on(self.state, {slot.node for _, slot in slots})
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

    def is_few(self, nodes: Sequence[Standby] = ()) -> bool:
        """Return whether there are fewer ranks or nodes than the minimum, even with these nodes."""
        config = self.state.config
        size = count(self.filled | self.waiting) + len(self.idle)
        size += sum(len(node.ready) for node in nodes)
        num_nodes = self.num_nodes + len(nodes)
        return size < max(config.min_world_size, 1) or num_nodes < config.min_nodes

    def newest_held(self) -> int:
        """Return the newest step of which one of these ranks has a copy; -1 if none has any."""
        stay = self.filled & ~from_ranks(self.substitutes)
        held = [what for ranks, what in self.state.roster.state_copies if ranks & stay]
        others = (*self.substitutes.values(), *self.idle.values())
        held += [self.state.unranked[worker].state_copies for worker in others]
        return max((state_copy.step for what in held for state_copy in what), default=-1)

    def keep_last_source(self, nodes: Sequence[Standby]) -> None:
        """Let an excluded slot keep its rank if only its worker has a copy of the state. It is left
        out later, when the other ranks have received the state.

        Args:
            nodes: standby nodes that join.
        """
        if self.is_few(nodes):
            return
        waiting = self.barred & self.state.roster.waiting & ~self.state.roster.killed
        source_ranks = [
            held & waiting for held, _ in self.state.roster.state_copies if held & waiting
        ]
        first = min((held & -held for held in source_ranks), default=0)
        dropped = self.dropped & ~first
        num_nodes = self._num_nodes(dropped)
        if num_nodes + len(nodes) <= self.state.config.max_nodes:
            self.filled, self.dropped, self.num_nodes = self.filled | first, dropped, num_nodes

    def come_in(self, nodes: Sequence[Standby]) -> None:
        """Give the workers of these standby nodes the ranks of dropped slots, and then ranks beyond
        those of the last plan."""
        ranks = itertools.chain(iterate(self.dropped), itertools.count(self.last.world_size))
        places = (place for node in nodes for place in node.ready)
        for rank, (slot, worker) in zip(ranks, places, strict=False):
            self.slots[rank], self.substitutes[rank] = slot, worker
        self.filled |= from_ranks(self.slots)
        self.dropped &= ~self.filled
        self.num_nodes += len(nodes)


def choose_members(state: State, *, give_up_waiting: bool = False) -> Membership:
    """Fill the slots of the last plan with living workers.

    A worker that is alive keeps its slot. It also keeps its rank, unless the world becomes smaller
    than this rank. The slot and the rank of a dead worker go to a ready spare on the same node, or
    else to a worker that is starting. Standby nodes that are ready join up to the maximum number of
    nodes, and replace lost nodes first. If the world shrinks, the highest ranks fill the gaps.

    Args:
        give_up_waiting: drop the slots that have no ready worker, because the time to wait for them
            is over.
    """
    config = state.config

    def draft(replaces: bool, without: Ranks = 0) -> _Draft:
        return _Draft(state, give_up_waiting=give_up_waiting, replaces=replaces, without=without)

    replaces = config.replace or state.phase is Phase.FORMING
    chosen = draft(replaces)
    if chosen.is_few() and not replaces and state.may_grow:
        # There are too few ranks or nodes, so dead ranks are replaced although the options say
        # otherwise.
        replaces = True
        chosen = draft(replaces)
    # Finding the standby nodes takes time for every node, and this function runs for each of 80,000
    # workers that start. So look for them only if they could be used.
    has_room = chosen.num_nodes < config.max_nodes
    wanted = has_room or any(known.state_copies for known in state.unranked.values())
    standby = standby_nodes(state) if replaces and wanted else []
    if not replaces and chosen.last.idle:
        # The options forbid new nodes. But nodes that had no place in the last mesh belong to the
        # job already, so they may get ranks.
        idle = idle_nodes(chosen.last)
        standby = [one for one in standby_nodes(state) if one.node in idle]
    others = max(chosen.newest_held(), state.persisted_step or -1)
    is_best = bool(standby) and standby[0].held_step > others
    if is_best and give_up_waiting:
        # The wait for the other slots of this node is over, so use those that are ready.
        standby[0] = standby[0]._replace(ready=standby[0].some)
    if is_best and standby[0].ready and chosen.num_nodes >= config.max_nodes:
        # The node with the newest state must have a rank, or this state would be lost. A node with
        # an older copy makes room for it.
        members = chosen.last.members
        node = max(members[rank].slot.node for rank in iterate(chosen.filled | chosen.waiting))
        chosen = draft(replaces, from_ranks(chosen.last.ranks_on(node)))
    room = max(config.max_nodes - chosen.num_nodes, 0)
    ready = [one for one in standby if one.ready][:room]
    late = [one for one in standby if not one.ready][: room - len(ready)]
    if max([chosen.newest_held(), *(one.held_step for one in ready)]) < 0:
        chosen.keep_last_source(ready)
    chosen.come_in(ready)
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
        is_best and not standby[0].ready,
    )


def _excluded_ranks(excluded: frozenset[Slot], plan: Plan) -> Ranks:
    """Return the ranks of the plan whose slot is excluded."""
    nodes = {slot.node for slot in excluded}
    ranks = [rank for node in nodes for rank in plan.ranks_on(node)]
    return from_ranks([rank for rank in ranks if plan.members[rank].slot in excluded])


def _unranked_on(state: State, nodes: set[str]) -> dict[Worker, WorkerState]:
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


def members_of(state: State, chosen: Membership) -> tuple[Member, ...]:
    """Return the members of the next plan, when the job waits for no rank any more. Members that
    stay are the same objects as before."""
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


def whatever_the_rank(what: tuple[StateCopy, ...]) -> tuple[StateCopy, ...]:
    """Return the copies that a worker can use with any rank. Without sharding metadata, another
    rank has another shard, as far as can be known here."""
    return tuple(h for h in what if h.sharding_id or h.num_shards == 1)


def memory_checkpoints_for(state: State, chosen: Membership) -> list[Group]:
    """Return the checkpoints that the ranks of the next generation can read from the memory of
    their nodes.

    They are older than the state of any rank, so they are used only if no rank has a complete copy.
    """
    assert state.plan is not None
    if not any(state.in_memory.values()):
        return []
    new_rank = {old: new for new, old in chosen.moves.items()}
    groups = []
    for rank in iterate(chosen.filled | chosen.waiting):
        slot = chosen.slots[rank] if rank in chosen.slots else state.plan.members[rank].slot
        known = state.in_memory.get(slot.node, ())
        held = tuple(state_copy for state_copy in known if state.is_continued(state_copy))
        if held:
            groups.append((bit(new_rank.get(rank, rank)), held))
    return groups


def held_by(state: State, chosen: Membership) -> list[Group]:
    """Return the copies that the ranks of the next generation have. While the job waits for some
    ranks, the ranks are those of the last plan."""
    stay = chosen.filled & ~from_ranks(chosen.substitutes)
    groups = []
    for ranks, what in state.roster.state_copies:
        held = ranks & stay
        moved = from_ranks([new for new, old in chosen.moves.items() if has(held, old)])
        if not chosen.waiting:
            held &= full(chosen.world_size)
        groups += [(held, what), (moved, whatever_the_rank(what))]
    new_rank = {old: new for new, old in chosen.moves.items()}
    for rank, worker in chosen.substitutes.items():
        groups.append((bit(new_rank.get(rank, rank)), state.unranked[worker].state_copies))
    return [(ranks, what) for ranks, what in groups if ranks and what]
