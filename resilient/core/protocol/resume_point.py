"""The choice among the copies of the state, and the resume point that follows from it.

After an interruption, every rank and every node reports which copies of the state it has. A fault
may have interrupted a checkpoint, so that only some of its shards exist. So the step is computed
from the reported copies, and never assumed.

`choose_copies` has the only rule: **take the newest version that is whole, and go no farther for it
than necessary.** A version is *whole* if each shard of one sharding has a copy of exactly this
version. The leader calls the function to find the resume point and the last checkpoint. The ranks
call it again to find who gives which shard, because donors have moved some copies since.

A job that returns to an older version makes the later versions a second time, perhaps with other
bits. So the callers first leave out the copies that the job has given up. The leader asks
`JobState.is_continued`, and a rank asks `ResumePoint.is_in`.

The copies come as groups of ranks, with labels that stand for runs of shards. So a choice takes
time for each group, and not for each shard.
"""

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from operator import attrgetter, sub
from typing import NamedTuple, TypeAlias

from msgspec.structs import replace

from resilient.core.protocol.model import (
    DISTANCES,
    Copies,
    Group,
    ResumeKind,
    ResumePoint,
    StateCopy,
    Version,
)
from resilient.core.protocol.ranks import Ranks, Span, from_ranks, from_spans, full, iterate, spans

# ---------------------------------------------------------------- groups of ranks

_kind_of = attrgetter("step", "source", "generation", "num_shards", "sharding_id", "num_sections")
"""Returns the fields in which the labels of one run are equal."""


def alone(rank: int, copies: Copies) -> Group:
    """Return the group that has only this rank."""
    return (rank, rank), copies


def in_runs(copies: Iterable[StateCopy]) -> Copies:
    """Return the labels of one holder, with a single label for each run of consecutive shards."""
    by_kind: dict[object, dict[int, StateCopy]] = {}
    for label in copies:
        by_kind.setdefault(_kind_of(label), {})[label.shard] = label
    return tuple(
        replace(by_shard[first], length=last - first + 1)
        for by_shard in by_kind.values()
        for first, last in spans(from_ranks(by_shard))
    )


def groups_of(copies_by_rank: Iterable[tuple[int, Copies]]) -> list[Group]:
    """Return few groups that describe the copies of these ranks.

    A rank joins the group of the preceding rank if their labels differ at most in the shards. For
    each label, the *stride* from the shard of one rank to that of the next must be the same in the
    whole group. It is 0 for replicas, and 1 if each rank has the next shard.

    Args:
        copies_by_rank: in the order of the ranks. A label may stand for a run of shards, whose
            stride must be 0.
    """
    groups: list[tuple[int, int, Copies, list[int]]] = []  # each with the strides of its shards
    last_kinds, last_shards = list[object](), list[int]()
    for rank, copies in copies_by_rank:
        kinds: list[object] = [(_kind_of(label), label.length) for label in copies]
        shards = [label.shard for label in copies]
        strides = list(map(sub, shards, last_shards))
        first, last, labels, usual = groups[-1] if groups else (0, -2, (), [])
        if first < last:
            is_regular = strides == usual
        else:
            pairs = zip(strides, copies, strict=False)
            is_regular = all(not stride or stride == label.length == 1 for stride, label in pairs)
        if rank == last + 1 and kinds == last_kinds and is_regular:
            groups[-1] = first, rank, labels, strides
        elif copies:
            groups.append((rank, rank, copies, [0] * len(copies)))
        last_kinds, last_shards = kinds, shards
    return [
        ((first, last), _spread(labels, strides, last - first + 1))
        for first, last, labels, strides in groups
    ]


def _spread(copies: Copies, strides: Sequence[int], num_ranks: int) -> Copies:
    pairs = zip(copies, strides, strict=True)
    return tuple(replace(one, length=num_ranks, is_spread=True) if up else one for one, up in pairs)


def _part(group: Group, first: int, last: int) -> Group:
    """Return the group of these ranks, which must be among those of the given one."""
    (begin, _), copies = group
    part = {"length": last - first + 1, "is_spread": first < last}
    return (first, last), tuple(
        replace(label, shard=label.shard + first - begin, **part) if label.is_spread else label
        for label in copies
    )


def _last_rank(group: Group) -> int:
    return group[0][1]


def copies_of(groups: Sequence[Group], ranks: Span) -> Copies:
    """Return the copies that these ranks have together. The groups must be ascending, and must not
    overlap."""
    (first, last), found = ranks, list[StateCopy]()
    for index in range(bisect_left(groups, first, key=_last_rank), len(groups)):
        (begin, end), copies = groups[index]
        if begin > last:
            break
        low, high = max(first, begin), min(last, end)
        found += [
            replace(one, shard=one.shard + low - begin, length=high - low + 1, is_spread=False)
            if one.is_spread
            else one
            for one in copies
        ]
    return tuple(found)


def without_ranks(groups: Sequence[Group], ranks: Ranks) -> list[Group]:
    """Return the groups without these ranks. They must be ascending, and must not overlap."""
    found = list(groups)
    for first, last in spans(ranks) if found else ():
        begin = end = bisect_left(found, first, key=_last_rank)
        while end < len(found) and found[end][0][0] <= last:
            end += 1
        rest = []
        if begin < end and (lowest := found[begin][0][0]) < first:
            rest.append(_part(found[begin], lowest, first - 1))
        if begin < end and (highest := found[end - 1][0][1]) > last:
            rest.append(_part(found[end - 1], last + 1, highest))
        found[begin:end] = rest
    return found


def with_groups(groups: Sequence[Group], new: Iterable[Group]) -> list[Group]:
    """Return the groups with further ones, all ascending. Equal neighbours become one group."""
    found = list(groups)
    for (first, last), copies in new:
        begin = end = bisect_left(found, first, key=_last_rank)
        if not any(label.is_spread for label in copies):
            if begin and (found[begin - 1][0][1], found[begin - 1][1]) == (first - 1, copies):
                begin -= 1
                first = found[begin][0][0]
            if end < len(found) and (found[end][0][0], found[end][1]) == (last + 1, copies):
                last = found[end][0][1]
                end += 1
        found[begin:end] = [((first, last), copies)]
    return found


def only_ranks(groups: Sequence[Group], ranks: Ranks) -> list[Group]:
    """Return the groups with only these ranks. They must be ascending, and must not overlap."""
    return without_ranks(groups, full(_last_rank(groups[-1]) + 1) & ~ranks) if groups else []


def renumbered(groups: Iterable[Group], new_ranks: Sequence[int | None]) -> list[Group]:
    """Return the groups with the new number of each rank. Ranks without one are left out."""
    found = []
    for group in groups:
        (first, last), _ = group
        for old in range(first, last + 1):
            new = new_ranks[old]
            if new is None or old == last or new_ranks[old + 1] != new + 1:
                if new is not None:
                    found.append(((new - old + first, new), _part(group, first, old)[1]))
                first = old + 1
    return found


# ---------------------------------------------------------------- the choice

_Labels: TypeAlias = list[tuple[Span, StateCopy]]
"""Labels, each with the ranks of its group."""


@dataclass(frozen=True)
class Choice:
    """A whole version, and the copies from which it can be had.

    Attributes:
        sharding_id: see `StateCopy`.
        distance: that of the farthest place that is needed; see DISTANCES.
        labels: all copies of the version up to this distance.
    """

    version: Version
    num_shards: int
    sharding_id: int
    distance: int
    labels: _Labels

    @property
    def step(self) -> int:
        return self.version.step

    @property
    def sources(self) -> Ranks:
        """The ranks that have any of the shards."""
        return from_spans(ranks for ranks, _ in self.labels)

    def holders(self, unless_up_to: int = -1) -> Mapping[int, Sequence[int]]:
        """Return the ranks that have each shard. Both the shards and the ranks are ascending.

        Args:
            unless_up_to: a shard is left out if a rank up to this one has it.
        """
        groups = ((ranks, (label,)) for ranks, label in self.labels)
        low = (label for group in groups for label in copies_of([group], (0, unless_up_to)))
        return {
            shard: sorted({rank for ranks, _ in self._having(shard) for rank in ranks})
            for shard in iterate(full(self.num_shards) & ~_shards_in(low))
        }

    def copy_of(self, shard: int, rank: int) -> StateCopy:
        """Return the copy that one of the `holders` of a shard gives."""
        labels = (label for ranks, label in self._having(shard) if rank in ranks)
        return max(labels, key=_preference).of_shard(shard)

    def givers(self, shard: int) -> dict[int, StateCopy]:
        """Return the ranks that give a shard in a restore, ascending, with their copies."""
        if len(copies := self._having(shard)) == 1:
            return dict.fromkeys(copies[0][0], copies[0][1].of_shard(shard))
        copies.sort(key=lambda pair: _preference(pair[1]))
        found: dict[int, StateCopy] = {}
        for ranks, label in copies:
            if label.distance == copies[-1][1].distance:
                found |= dict.fromkeys(ranks, label.of_shard(shard))
        return dict(sorted(found.items()))

    def _having(self, shard: int) -> list[tuple[range, StateCopy]]:
        """Return the holders of a shard, with the labels of their groups."""
        found = []
        for (first, last), label in self._by_shard[shard]:
            own = first + shard - label.shard
            found.append(
                (range(own, own + 1) if label.is_spread else range(first, last + 1), label)
            )
        return found

    @cached_property
    def _by_shard(self) -> list[Sequence[tuple[Span, StateCopy]]]:
        found: list[Sequence[tuple[Span, StateCopy]]] = [()] * self.num_shards
        for pair in self.labels:
            before = None
            for shard in pair[1].shards:
                if found[shard] is not before:  # the shards of a run share one entry
                    before, after = found[shard], (*found[shard], pair)
                found[shard] = after
        return found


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
    newest: list[tuple[int, _Key]] = []
    there = _by_version(held)
    for key in sorted(there, reverse=True):
        if newest and key.version < newest[0][1].version:
            break
        if (distance := _reach(key, there[key])) is not None:
            newest.append((distance, key))
    if not newest:
        return None
    distance, key = min(newest)
    return Choice(*key, distance, [pair for pair in there[key] if pair[1].distance <= distance])


class _Key(NamedTuple):
    """The properties that shards must have in common to make one state."""

    version: Version
    num_shards: int
    sharding_id: int


def _by_version(held: Iterable[Group]) -> dict[_Key, _Labels]:
    """Return the copies that belong together."""
    found: dict[tuple[int, int, int, int], _Labels] = {}  # plain tuples are much faster to make
    for ranks, state_copies in held:
        for label in state_copies:
            if 0 <= label.shard < label.shard + label.length <= label.num_shards:
                key = label.step, label.num_sections, label.num_shards, label.sharding_id
                found.setdefault(key, []).append((ranks, label))
    return {_Key(Version(*key[:2]), *key[2:]): labels for key, labels in found.items()}


def _shards_in(labels: Iterable[StateCopy]) -> Ranks:
    """Return the set of the shards for which these labels stand."""
    return from_spans({(label.shard, label.shard + label.length - 1) for label in labels})


def _reach(key: _Key, labels: _Labels) -> int | None:
    """Return the smallest distance within which each shard has a copy. None: it is not whole."""
    if sum(label.length for _, label in labels) < key.num_shards:
        return None
    for distance in sorted({label.distance for _, label in labels}):
        near = (label for _, label in labels if DISTANCES[label.source] <= distance)
        if _shards_in(near) == full(key.num_shards):
            return distance
    return None


def newest_step(held: Iterable[Group]) -> int:
    """Return the step of the newest whole version, or -1."""
    choice = choose_copies(held)
    return -1 if choice is None else choice.step


def newest_resume_point(
    held: Iterable[Group], *, committed_step: int, durable_step: int | None
) -> ResumePoint | None:
    """Return the newest step from which the job can continue, and the ranks that have its state.

    Args:
        held: the copies that the ranks of the next generation have.
        committed_step: the newest step that any rank is known to have committed. This rank may be
            dead.
        durable_step: the step of the newest complete checkpoint on disk, or None.

    Returns:
        None if steps were committed and no copy of any of them is left.
    Invariant: the step is the newest whole one. If memory and disk have the same step, the state
    comes from memory.
    """
    held = list(held)
    newest = choose_copies(held)
    if newest is not None and (durable_step is None or newest.step >= durable_step):
        return ResumePoint(
            ResumeKind.MEMORY,
            newest.step,
            spans(newest.sources),
            sharding_id=newest.sharding_id,
            num_sections=newest.version.num_sections,
        )
    if durable_step is not None:
        lost, num_shards = lost_shards(held)
        return ResumePoint(
            ResumeKind.DURABLE, durable_step, (), spans(from_ranks(lost)), num_shards
        )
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
    key = max(there, key=lambda other: (other.version, -other.num_shards, -other.sharding_id))
    alike = (other for other in there if other[1:] == key[1:])
    anywhere = _shards_in(label for other in alike for _, label in there[other])
    found, every = _shards_in(label for _, label in there[key]), full(key.num_shards)
    return tuple(iterate(every & ~anywhere or every & ~found)), key.num_shards


def lost_text(lost: Sequence[int], num_shards: int, where: str = "") -> str:
    """Return a text like "shard 1 of 3 is lost".

    Args:
        where: a text that is inserted after the number of shards.
    """
    numbers = ", ".join(map(str, lost))
    many = len(lost) > 1
    noun, verb = ("shards", "are") if many else ("shard", "is")
    return f"{noun} {numbers} of {num_shards}{where} {verb} lost"
