"""Placement of peer checkpoints: which rank keeps the copy of which shard, and how often.

If only one rank has a shard, the shard is lost when this rank dies. So each such shard, and no
other, is copied to the host memory of a rank on another node. The one idea: copies go around the
ring of nodes, to the next node that has room. So a shard is lost only if a node and its neighbour
fail at the same time. If the copies of a node were on all other nodes, the loss of any two nodes
would lose a shard.

A set of copies is useful only if all of its copies are of the same step. So each rank keeps two
sets: the last complete one, and the one that is being written. A fault may interrupt the writing.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import accumulate
from math import ceil, isfinite
from typing import NamedTuple


class PeerCopy(NamedTuple):
    """The copy of one shard. Rank `source` sends it, and rank `target` keeps it in host memory."""

    shard: int
    source: int
    target: int
    num_bytes: int


# ---------------------------------------------------------------- where they go


def place(
    source_ranks: Mapping[int, Collection[int]],
    nodes: Sequence[str],
    *,
    num_bytes: Mapping[int, int] | int = 1,
) -> tuple[PeerCopy, ...]:
    """Return the copies that are needed, in the order of their shards.

    A shard whose sources are on several nodes needs no copy. If all sources are on one node, the
    copy goes to another node. If there is only one node, the copy of a shard with a single source
    goes to another rank. A single rank has nowhere to put a copy.

    Args:
        source_ranks: for each shard, the ranks that hold it.
        nodes: for each rank, its node.
        num_bytes: the size of each shard, or one size for all shards.

    Raises:
        ValueError: a shard has no source, a source that is not a rank, or no size.
    Invariant: if there are two nodes, every shard survives the loss of any node. If there are two
        ranks, every shard survives the loss of any rank.
    Balance: let *share* be the lowest possible maximum load if shards could be divided. It is the
        largest of (all bytes / ranks) and, for each node, (its bytes / ranks on other nodes). Then
        no rank keeps more than share and one shard. If all shards have the same size, the maximum
        load is as low as possible.
    """
    homes, ring, first_of, after_of = _ring(nodes)
    needed: list[tuple[int, int, int]] = []  # position of the source in the ring, shard, bytes
    sent = [0] * len(nodes)
    position = {rank: index for index, rank in enumerate(ring)}
    for shard in sorted(source_ranks):
        ranks = (
            sorted(set(source_ranks[shard]))
            if len(source_ranks[shard]) != 1
            else [*source_ranks[shard]]
        )
        if not ranks or not 0 <= ranks[0] <= ranks[-1] < len(nodes):
            raise ValueError(f"shard {shard} is held by {ranks} in a world of {len(nodes)} ranks")
        if len(ranks) > 1 and any(homes[rank] != homes[ranks[0]] for rank in ranks):
            continue
        size = num_bytes if isinstance(num_bytes, int) else num_bytes.get(shard, -1)
        if size < 0:
            raise ValueError(f"shard {shard} has no size: {size}")
        source = min(ranks, key=lambda rank: (sent[rank], rank)) if len(ranks) > 1 else ranks[0]
        sent[source] += size
        needed.append((position[source], shard, size))
    if len(nodes) == 1 or not needed:
        return ()
    needed.sort()
    assigner = _Assigner([homes[rank] for rank in ring], first_of, after_of, needed)
    assigner.assign()
    return tuple(
        sorted(
            PeerCopy(shard, ring[at], ring[assigner.target[shard]], size)
            for at, shard, size in needed
        )
    )


def _ring(nodes: Sequence[str]) -> tuple[list[int], list[int], list[int], list[int]]:
    """Return the home of each rank, the ring, and where each home begins and ends in the ring.

    A home is what a copy has to leave: a node, or a rank if there is only one node.
    """
    numbers = {node: number for number, node in enumerate(dict.fromkeys(nodes))}
    homes = [numbers[node] for node in nodes] if len(numbers) > 1 else list(range(len(nodes)))
    ring = sorted(range(len(nodes)), key=lambda rank: (homes[rank], rank))
    counts = [0] * (max(homes, default=-1) + 1)
    for home in homes:
        counts[home] += 1
    after_of = list(accumulate(counts))
    return homes, ring, [after - num for after, num in zip(after_of, counts, strict=True)], after_of


class _Assigner:
    """Assigns copies to positions in the ring. The positions are numbered from 0.

    Attributes:
        target: for each shard, the position that keeps its copy.
    """

    def __init__(
        self,
        homes: Sequence[int],
        first_of: Sequence[int],
        after_of: Sequence[int],
        needed: Sequence[tuple[int, int, int]],
    ) -> None:
        self._homes, self._first_of, self._after_of = homes, first_of, after_of
        # An empty shard counts as one byte, so that empty shards are also spread over the ranks.
        self._needed = [(at, shard, max(size, 1)) for at, shard, size in needed]
        self._load = [0] * len(homes)
        self.target: dict[int, int] = {}

    def assign(self) -> None:
        """Assign all copies of a source to one target if they fit there, or else one by one."""
        level = self._level()
        largest = max(size for *_, size in self._needed)
        # A load may exceed the level by less than one shard, but the first pass avoids this.
        for limit in (level, level + largest - 1):
            bundles: dict[int, list[tuple[int, int, int]]] = {}
            for one in self._needed:
                if one[1] not in self.target:
                    bundles.setdefault(one[0], []).append(one)
            sizes = {source: sum(size for *_, size in some) for source, some in bundles.items()}
            fitting = [some for source, some in bundles.items() if sizes[source] <= limit]
            self._fill(fitting, limit, max((s for s in sizes.values() if s <= limit), default=0))
        singles = [[one] for one in self._needed if one[1] not in self.target]
        singles = self._fill(singles, level, largest)
        stuck = self._fill(singles, level, 1)
        if stuck:
            self._exchange([one for (one,) in stuck], level)

    def _level(self) -> int:
        """Return the lowest possible maximum load, in whole bytes, if shards could be divided.

        Two conditions are enough: there is room for all copies, and the copies of each home have
        room on the other homes. The copies of two homes together may go anywhere (Hall's condition
        has no other cases).
        """
        num = len(self._load)
        own = [0] * len(self._first_of)
        for at, _, size in self._needed:
            own[self._homes[at]] += size
        level = -(-sum(own) // num)
        for size, first, after in zip(own, self._first_of, self._after_of, strict=True):
            level = max(level, -(-size // (num - (after - first))))
        return level

    def _fill(
        self, bundles: Sequence[list[tuple[int, int, int]]], limit: int, margin: int
    ) -> list[list[tuple[int, int, int]]]:
        """Put each bundle on the next position after its home that has room.

        Args:
            limit: the highest load that is allowed.
            margin: the room that a position must have to be used, in bytes.

        Returns:
            The bundles for which only positions at home were left.
        """
        if not bundles:
            return []
        load = self._load
        num = len(load)
        after = [at if load[at] + margin <= limit else at + 1 for at in range(num)] + [num]

        def first_open(at: int) -> int:
            while after[at] != at:
                after[at] = after[after[at]]
                at = after[at]
            return at

        left = []
        for bundle in bundles:
            home = self._homes[bundle[0][0]]
            there = first_open(self._after_of[home])
            if there == num:
                there = first_open(0)
                if there >= self._first_of[home]:
                    left.append(bundle)
                    continue
            for _, shard, size in bundle:
                self.target[shard] = there
                load[there] += size
            if load[there] + margin > limit:
                after[there] = there + 1
        return left

    def _exchange(self, rest: Sequence[tuple[int, int, int]], level: int) -> None:
        """Place copies for which there is room only at home.

        Copies of other homes move there, and leave their places to these copies. Such copies always
        exist: otherwise all other positions would be full of copies from this home, but the level
        is chosen so that these copies have room there.
        """
        by_home: dict[int, list[tuple[int, int, int]]] = {}
        for one in rest:
            by_home.setdefault(self._homes[one[0]], []).append(one)
        assigned: dict[int, dict[int, tuple[int, int, int]]] = {}  # position -> shard -> what
        for one in self._needed:
            if one[1] in self.target:
                assigned.setdefault(self.target[one[1]], {})[one[1]] = one
        for home, waiting in by_home.items():
            waiting.reverse()
            first, after = self._first_of[home], self._after_of[home]
            to = first
            for there in (*range(after, len(self._load)), *range(first)):
                here = assigned.setdefault(there, {})
                guests = [one for one in here.values() if self._homes[one[0]] != home]
                while waiting:
                    if self._load[there] < level:
                        one = waiting.pop()
                        here[one[1]] = one
                        self._put(one, there)
                        continue
                    while to < after and self._load[to] >= level:
                        to += 1
                    if not guests or to == after:
                        break
                    guest = guests.pop()
                    del here[guest[1]]
                    assigned.setdefault(to, {})[guest[1]] = guest
                    self._load[there] -= guest[2]
                    self._put(guest, to)
            assert not waiting, "the level has room for all"

    def _put(self, one: tuple[int, int, int], there: int) -> None:
        self.target[one[1]] = there
        self._load[there] += one[2]


# ---------------------------------------------------------------- how often

_SLACK = 1.1  # an interval that is too short becomes this much longer than needed
_MUCH = 2  # an interval becomes shorter only if it is more than this many times what is needed


def interval(
    copy_s: float,
    step_s: float,
    share: float = 0.01,
    *,
    last: int | None = None,
    bounds: tuple[int, int] = (1, 1000),
) -> int:
    """Return after how many steps to copy again, so that copies take at most this share of the
    time.

    Args:
        copy_s: the time that one set of copies adds to the steps, in seconds.
        step_s: the time of a step without copies.
        last: the interval until now. It is kept if it is long enough, and at most twice as long as
            needed. If it is too short, it becomes a tenth longer than needed. So noise in the times
            does not change the interval all the time.
        bounds: the lowest and the highest result. The upper bound limits how many steps may have to
            be repeated after a fault, so it is more important than the share.

    Returns:
        Without `last`, the smallest n with copy_s <= share * n * step_s.

    Raises:
        ValueError: a time is not a positive number, the share is not in (0, 1], or the bounds are
            not in order.
    """
    if not (isfinite(copy_s) and isfinite(step_s) and copy_s >= 0 and step_s > 0):
        raise ValueError(f"a copy of {copy_s} s and steps of {step_s} s")
    if not 0 < share <= 1:
        raise ValueError(f"share must be greater than 0 and at most 1, not {share}")
    if not 1 <= bounds[0] <= bounds[1]:
        raise ValueError(f"bounds must be ordered, from 1 on: {bounds}")
    exact = copy_s / step_s / share
    # The division may round up. Without this correction, an exact 2 could become 3.
    needed = max(ceil(min(exact, 1e15) * (1 - 1e-12)), 1)
    if last is not None and needed > last:
        needed = ceil(needed * _SLACK)
    elif last is not None and last <= needed * _MUCH:
        needed = last
    return min(max(needed, bounds[0]), bounds[1])
