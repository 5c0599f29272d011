"""The resume point: the step from which a generation continues, and the ranks that have its state.

After an interruption, every surviving rank reports which copies of the state it has. It is normal
that some ranks are one step ahead of others: a collective that was aborted may have completed on
one rank and not on another. So the step is computed from the reported copies, and never assumed.

If the state is sharded, a step can be used only if it is *whole*: every shard of it exists, and all
shards belong to the same sharding metadata.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from resilient.core.model import BEGINNING, Group, ResumeKind, ResumePoint, StateCopy
from resilient.core.ranks import Ranks, bit, from_ranks, spans, union
from resilient.core.reshard import FEW


class Whole(NamedTuple):
    """A step of which every shard can be had.

    Attributes:
        source_ranks: for each shard, the ranks that have it at this step.
        sharding_id: the sharding metadata; see StateCopy.
    """

    step: int
    source_ranks: Mapping[int, Ranks]
    num_shards: int
    sharding_id: int = 0


def newest_resume_point(
    held: Iterable[Group], *, committed_step: int, persisted_step: int | None
) -> ResumePoint | None:
    """Return the newest step from which the job can continue, and the ranks that have its state.

    Args:
        held: groups of ranks of the next generation that have the same copies. A rank without a
            copy is in no group.
        committed_step: the newest step that any rank is known to have committed. This rank may be
            dead.
        persisted_step: the step of the newest complete checkpoint on disk, or None.

    Returns:
        None if steps were committed and no copy of any of them is left.
    Invariant: the step is the newest whole one. If memory and disk have the same step, the state
    comes from memory.
    """
    held = list(held)
    newest = newest_whole(held)
    if newest is not None and (persisted_step is None or newest.step >= persisted_step):
        return ResumePoint(
            ResumeKind.MEMORY,
            newest.step,
            spans(union(newest.source_ranks.values())),
            sharding_id=newest.sharding_id,
        )
    if persisted_step is not None:
        lost, num_shards = lost_shards(held)
        return ResumePoint(ResumeKind.DISK, persisted_step, (), spans(from_ranks(lost)), num_shards)
    is_young = any(its.source == BEGINNING for _, state_copies in held for its in state_copies)
    if committed_step == 0 or is_young:
        return ResumePoint(ResumeKind.INITIAL, 0)
    return None


def newest_whole(held: Iterable[Group]) -> Whole | None:
    """Return the newest step of which every shard is available."""
    there = _by_step(held)
    whole = [key for key, shards in there.items() if len(shards) == key.num_shards]
    if not whole:
        return None
    key = max(whole, key=_age)
    return Whole(key.step, there[key], key.num_shards, key.sharding_id)


def is_newer_with(held: list[Group], in_memory: Iterable[tuple[StateCopy, ...]]) -> bool:
    """Return whether the newest whole step is newer with these memory checkpoints than without.

    At the same step, the state of the workers is better: it includes all sections after the step.
    """
    more = [(bit(0), what) for what in in_memory if what]
    together = newest_whole(held + more) if more else None
    if together is None:
        return False
    alone = newest_whole(held)
    return alone is None or alone.step < together.step


def lost_shards(held: Iterable[Group]) -> tuple[tuple[int, ...], int]:
    """Return the shards that no rank has any more, and the number of shards.

    These are the shards of the newest step of which there is a copy. A shard is lost if no rank has
    it at any step. If there is no such shard, the result has the shards that are missing at this
    step.
    """
    there = _by_step(held)
    if not there:
        return (), 1
    key = max(there, key=_age)
    found = there[key].keys()
    anywhere = set(found)
    for other, shards in there.items():
        if (other.sharding_id, other.num_shards) == (key.sharding_id, key.num_shards):
            anywhere.update(shards)
    every = range(key.num_shards)
    lost = [shard for shard in every if shard not in anywhere]
    return tuple(lost or [shard for shard in every if shard not in found]), key.num_shards


def lost_text(lost: Sequence[int], num_shards: int, where: str = "") -> str:
    """Return a text like "shard 1 of 3 is lost".

    Args:
        where: a text that is inserted after the number of shards.
    """
    numbers = ", ".join(map(str, lost))
    many = len(lost) > 1
    noun, verb = ("shards", "are") if many else ("shard", "is")
    return f"{noun} {numbers} of {num_shards}{where} {verb} lost"


class _StepKey(NamedTuple):
    """Properties that shards must have in common to belong to the same whole step."""

    sharding_id: int
    num_shards: int
    step: int


def _age(key: _StepKey) -> tuple[int, int, int]:
    """Return a key that sorts steps by age. Of two copies of the same step, the one with fewer
    shards is preferred."""
    return key.step, -key.num_shards, -key.sharding_id


_ByStep = dict[_StepKey, dict[int, Ranks]]


def _by_step(held: Iterable[Group]) -> _ByStep:
    """Return the ranks that have each shard of each step.

    Without a mesh, a memory checkpoint counts only if no worker has the same step. It may lack a
    section that the state of the worker includes. The ranks of a mesh take care of this themselves.
    """
    there: _ByStep = {}
    in_memory: _ByStep = {}
    for ranks, state_copies in held:
        for state_copy in state_copies:
            if not 0 <= state_copy.shard < state_copy.num_shards:
                continue
            if state_copy.source == BEGINNING:
                continue
            key = _StepKey(state_copy.sharding_id, state_copy.num_shards, state_copy.step)
            is_second = state_copy.source == "memory" and not state_copy.sharding_id
            shards = (in_memory if is_second else there).setdefault(key, {})
            shards[state_copy.shard] = shards.get(state_copy.shard, 0) | ranks
    return in_memory | there


# ---------------------------------------------------------------- who gives it to whom


class Offer(NamedTuple):
    """A part of the resume point that a rank can give, as it tells the other ranks.

    Attributes:
        generation: the generation that has restored or committed the part.
        num_sections: the number of sections after the step that the part includes, or 0 if this is
            not known.
        is_own: the process has trained with the part.
        is_in_memory: the part is in a memory checkpoint, and not in the process.
    """

    shard: int
    num_shards: int
    generation: int
    num_sections: int = 0
    is_own: bool = False
    is_in_memory: bool = False


def choose_offers(offers: Sequence[Iterable[Offer]]) -> dict[int, dict[int, Offer]]:
    """Return for each shard the ranks that give it, with their offers.

    If the processes together have every shard that the memory checkpoints have, no checkpoint is
    read. Otherwise the ranks read all shards that the checkpoints have. They must not mix both
    kinds, because their own parts may include a section that has run after the checkpoint.

    If the step was repeated, only the copies from the newest generation are valid. Of parts that
    differ in their sections, those with the fewest are used, because all ranks have ended these.

    Args:
        offers: those of each rank.
    """
    in_processes: dict[int, int] = {}
    in_memory: dict[int, int] = {}
    for its in (offer for of_rank in offers for offer in of_rank):
        newest = in_memory if its.is_in_memory else in_processes
        newest[its.shard] = max(newest.get(its.shard, its.generation), its.generation)
    valid = {s: its for s, its in in_memory.items() if its >= in_processes.get(s, its)}
    if all(in_processes.get(shard) == generation for shard, generation in valid.items()):
        valid = {}
    chosen: dict[int, dict[int, Offer]] = {}
    for rank, of_rank in enumerate(offers):
        for its in sorted(of_rank, key=lambda its: its.is_own):
            is_newest = its.generation == valid.get(its.shard, in_processes.get(its.shard))
            if its.is_in_memory == (its.shard in valid) and (is_newest or its.is_own):
                chosen.setdefault(its.shard, {})[rank] = its
    for shard, by_rank in chosen.items():
        fewest = min(its.num_sections for its in by_rank.values())
        chosen[shard] = {rank: its for rank, its in by_rank.items() if its.num_sections == fewest}
    return chosen


def inherit(had: Sequence[int], num_shards: int) -> list[int]:
    """Return the old shard with which each rank continues, if no tensor is cut.

    On as many ranks as shards, each rank gets the shard with its number. Otherwise a process keeps
    the shard that it had. The other ranks take the shards that are left, and then any shard.

    Args:
        had: the shard that each process had, or -1.
    """
    if len(had) == num_shards:
        return list(range(num_shards))
    free = iter(sorted(set(range(num_shards)).difference(had)))
    return [its if its >= 0 else next(free, rank % num_shards) for rank, its in enumerate(had)]


class Route(NamedTuple):
    """The ranks that send a shard, and those that receive it. Both are ascending."""

    senders: Sequence[int]
    receivers: Sequence[int]


def rounds_of(
    holders: Mapping[int, Sequence[int]], wanted: Sequence[int], nodes: Sequence[int]
) -> list[dict[int, Route]]:
    """Return the routes on which each rank gets its shard, for one round after the other.

    A round serves at most as many ranks as have the shard, and these ranks send in the next round.
    So the state of one rank reaches n ranks in log2(n) rounds, as in a broadcast.

    The senders are the holders on the nodes of the receivers. If a receiver has none there, some of
    all holders send, too. They are few, because each one needs a connection.

    Args:
        holders: the ranks that have each shard.
        wanted, nodes: the shard and the node of each rank.
    """
    have = {shard: set(ranks) for shard, ranks in holders.items()}
    lacking: dict[int, list[int]] = {}
    for rank, shard in enumerate(wanted):
        if rank not in have[shard]:
            lacking.setdefault(shard, []).append(rank)
    rounds = []
    while lacking:
        routes = {}
        for shard, ranks in sorted(lacking.items()):
            sources = sorted(have[shard])
            receivers, lacking[shard] = ranks[: len(sources)], ranks[len(sources) :]
            wanting = {nodes[rank] for rank in receivers}
            senders = {rank for rank in sources if nodes[rank] in wanting}
            if wanting - {nodes[rank] for rank in senders}:
                senders.update(sources[:: max(1, len(sources) // max(FEW, len(receivers)))])
            routes[shard] = Route(sorted(senders), receivers)
            have[shard].update(receivers)
        rounds.append(routes)
        lacking = {shard: ranks for shard, ranks in lacking.items() if ranks}
    return rounds
