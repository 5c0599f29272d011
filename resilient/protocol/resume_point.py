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

from resilient.protocol.model import Group, ResumeKind, ResumePoint, StateCopy
from resilient.protocol.ranks import Ranks, bit, from_ranks, spans, union


class Whole(NamedTuple):
    """A step of which every shard can be had.

    Attributes:
        source_ranks: for each shard, the ranks that have it at this step.
        sharding_id: the sharding metadata; see StateCopy.
        num_sections: the most sections after the step that one of its copies includes.
    """

    step: int
    source_ranks: Mapping[int, Ranks]
    num_shards: int
    sharding_id: int = 0
    num_sections: int = 0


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
            num_sections=newest.num_sections,
        )
    if persisted_step is not None:
        lost, num_shards = lost_shards(held)
        return ResumePoint(ResumeKind.DISK, persisted_step, (), spans(from_ranks(lost)), num_shards)
    if committed_step == 0:
        return ResumePoint(ResumeKind.INITIAL, 0)
    return None


def newest_whole(held: Iterable[Group]) -> Whole | None:
    """Return the newest step of which every shard is available."""
    held = list(held)
    there = _by_step(held)
    whole = [key for key, shards in there.items() if len(shards) == key.num_shards]
    if not whole:
        return None
    key = max(whole, key=_age)
    sections = (its.num_sections for _, what in held for its in what if _key_of(its) == key)
    return Whole(key.step, there[key], key.num_shards, key.sharding_id, max(sections))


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


def _key_of(state_copy: StateCopy) -> _StepKey:
    return _StepKey(state_copy.sharding_id, state_copy.num_shards, state_copy.step)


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
            key = _key_of(state_copy)
            is_second = state_copy.source == "memory" and not state_copy.sharding_id
            shards = (in_memory if is_second else there).setdefault(key, {})
            shards[state_copy.shard] = shards.get(state_copy.shard, 0) | ranks
    return in_memory | there
