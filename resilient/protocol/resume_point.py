"""The choice among the copies of the state, and the resume point that follows from it.

After an interruption, every surviving rank reports which copies of the state it has. It is normal
that some ranks are one step ahead of others: a collective that was aborted may have completed on
one rank and not on another. So the step is computed from the reported copies, and never assumed.

`choose_copies` has the only rule: **take the newest version that is whole, and go no farther for it
than necessary.** A version is *whole* if each shard of one sharding has a copy of exactly this
version. The leader calls the function to find the resume point and the last checkpoint. The ranks
call it again to find who gives which shard, because donors have moved some copies since.

A job that returns to an older version makes the later versions a second time, perhaps with other
bits. So the callers first leave out the copies that the job has given up. The leader asks
`JobState.is_continued`, and a rank asks `ResumePoint.is_in`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, TypeAlias

from resilient.protocol.model import Group, ResumeKind, ResumePoint, StateCopy, Version
from resilient.protocol.ranks import Ranks, from_ranks, has, iterate, spans, union

_Shards: TypeAlias = dict[int, list[tuple[Ranks, StateCopy]]]
"""The copies of each shard, with the ranks that have them."""


class Choice(NamedTuple):
    """A whole version, and the copies from which it can be had.

    Attributes:
        sharding_id: see `StateCopy`.
        distance: that of the farthest place that is needed; see DISTANCES.
        copies: all copies of the version up to this distance.
    """

    version: Version
    sharding_id: int
    distance: int
    copies: _Shards

    @property
    def step(self) -> int:
        return self.version.step

    def holders(self) -> Mapping[int, Ranks]:
        """Return the ranks that have each shard."""
        return {shard: union(ranks for ranks, _ in its) for shard, its in self.copies.items()}

    def copy_of(self, shard: int, rank: int) -> StateCopy:
        """Return the copy that one of the `holders` of a shard gives."""
        return max((its for ranks, its in self.copies[shard] if has(ranks, rank)), key=_preference)

    def givers(self, shard: int) -> dict[int, StateCopy]:
        """Return the ranks that give a shard in a restore, ascending, with their copies."""
        copies = sorted(self.copies[shard], key=lambda pair: _preference(pair[1]))
        best = [(ranks, its) for ranks, its in copies if its.distance == copies[-1][1].distance]
        return dict(sorted({rank: its for ranks, its in best for rank in iterate(ranks)}.items()))


def _preference(state_copy: StateCopy) -> tuple[int, bool, int]:
    """Return a key that is larger for the better one of two copies of a shard in a `Choice`.

    A checkpoint that must be read for one shard gives all shards that it has. A script can write to
    its tensors outside of steps and sections, and such a write must not reach only some shards.
    Otherwise a process keeps the tensors that it has.
    """
    return state_copy.distance, state_copy.is_live, state_copy.generation


def choose_copies(held: Iterable[Group]) -> Choice | None:
    """Return the newest whole version with its nearest copies, or None if no version is whole.

    If the version is equally near in several shardings, the one with the fewest shards is taken.
    The result does not depend on the order of the copies.
    """
    whole = {key: shards for key, shards in _by_version(held).items() if _is_whole(key, shards)}
    if not whole:
        return None
    newest = max(key.version for key in whole)
    distance, key = min((_reach(its), key) for key, its in whole.items() if key.version == newest)
    near = {
        shard: [pair for pair in copies if pair[1].distance <= distance]
        for shard, copies in sorted(whole[key].items())
    }
    return Choice(newest, key.sharding_id, distance, near)


class _Key(NamedTuple):
    """The properties that shards must have in common to make one state."""

    version: Version
    num_shards: int
    sharding_id: int


def _by_version(held: Iterable[Group]) -> dict[_Key, _Shards]:
    """Return the copies that belong together."""
    found: dict[tuple[int, int, int, int], _Shards] = {}  # plain tuples are much faster to make
    for ranks, state_copies in held:
        for its in state_copies:
            if 0 <= its.shard < its.num_shards:
                key = its.step, its.num_sections, its.num_shards, its.sharding_id
                found.setdefault(key, {}).setdefault(its.shard, []).append((ranks, its))
    return {_Key(Version(*key[:2]), *key[2:]): shards for key, shards in found.items()}


def _is_whole(key: _Key, shards: _Shards) -> bool:
    # A section that is only prepared may have failed on another rank. Any other copy of its version
    # shows that all ranks have voted for the section.
    sources = (its.source for copies in shards.values() for _, its in copies)
    return len(shards) == key.num_shards and any(source != "prepared" for source in sources)


def _reach(shards: _Shards) -> int:
    """Return the smallest distance within which each shard has a copy."""
    return max(min(its.distance for _, its in copies) for copies in shards.values())


def newest_step(held: Iterable[Group]) -> int:
    """Return the step of the newest whole version, or -1."""
    choice = choose_copies(held)
    return -1 if choice is None else choice.step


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
    newest = choose_copies(held)
    if newest is not None and (persisted_step is None or newest.step >= persisted_step):
        return ResumePoint(
            ResumeKind.MEMORY,
            newest.step,
            spans(union(newest.holders().values())),
            sharding_id=newest.sharding_id,
            num_sections=newest.version.num_sections,
        )
    if persisted_step is not None:
        lost, num_shards = lost_shards(held)
        return ResumePoint(ResumeKind.DISK, persisted_step, (), spans(from_ranks(lost)), num_shards)
    if committed_step == 0:
        return ResumePoint(ResumeKind.INITIAL, 0)
    return None


def lost_shards(held: Iterable[Group]) -> tuple[tuple[int, ...], int]:
    """Return the shards that no rank has any more, and the number of shards.

    These are the shards of the newest version of which there is a copy. A shard is lost if no rank
    has it in any version. If there is no such shard, the result has the shards that this version
    lacks.
    """
    there = _by_version(held)
    if not there:
        return (), 1
    key = max(there, key=lambda its: (its.version, -its.num_shards, -its.sharding_id))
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
