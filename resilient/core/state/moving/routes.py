"""Decides which rank gives which shard of the resume point to which other rank.

All ranks compute this from the same labels, so they need no further message to agree.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import groupby, product
from operator import itemgetter
from typing import NamedTuple

from resilient.core.protocol.model import StateCopy
from resilient.core.protocol.resume_point import Choice, copies_of
from resilient.core.state.moving.reshard_plan import FEW


def inherit(had: Sequence[int], num_shards: int, origins: Mapping[int, int]) -> list[int]:
    """Return the old shard with which each rank continues, if no tensor is cut.

    On as many ranks as shards, each rank gets the shard with its number. Otherwise a process keeps
    the shard that it had. The other ranks take the shards that are left, and then any shard.

    Args:
        had: the shard that each process had, or -1.
        origins: the ranks that need a certain shard in any case; see owners.py.
    """
    if len(had) == num_shards:
        return list(range(num_shards))
    origins = {rank: shard for rank, shard in origins.items() if shard < num_shards}
    taken = set(origins.values())
    had = [origins.get(rank, -1 if shard in taken else shard) for rank, shard in enumerate(had)]
    free = iter(sorted(set(range(num_shards)).difference(had)))
    return [
        shard if shard >= 0 else next(free, rank % num_shards) for rank, shard in enumerate(had)
    ]


class Givers(Mapping[int, dict[int, StateCopy]]):
    """For each shard, the ranks that give it, ascending, with the labels of their copies.

    An entry is computed when it is needed, because a rank needs few of them.
    """

    def __init__(self, choice: Choice) -> None:
        self.choice = choice

    def __getitem__(self, shard: int) -> dict[int, StateCopy]:
        if not 0 <= shard < len(self):
            raise KeyError(shard)
        return self.choice.givers(shard)

    def __iter__(self) -> Iterator[int]:
        return iter(range(len(self)))

    def __len__(self) -> int:
        return self.choice.num_shards

    def of_rank(self, rank: int) -> dict[int, StateCopy]:
        """Return the labels of the copies that a rank gives, by shard, ascending."""
        groups = ((ranks, (label,)) for ranks, label in self.choice.labels)
        held = (label for group in groups for label in copies_of([group], (rank, rank)))
        givers = {shard: self[shard] for shard in sorted({s for one in held for s in one.shards})}
        return {shard: by_rank[rank] for shard, by_rank in givers.items() if rank in by_rank}

    def need_of(self, wanted: Sequence[Sequence[int]]) -> Need:
        """Return the need of ranks that want these shards; see `Need.wanted`.

        It leaves out the ranks that certainly give their shard themselves. After a fault these are
        nearly all, and `rounds_of` would compute the givers for each of them.
        """
        lacking = [list(shards) for shards in wanted]
        for (first, last), label in self.choice.labels:
            if label.distance < self.choice.distance:
                continue  # a farther copy may take its place
            held = label.shards
            for shards, rank in product(lacking, range(first, last + 1)):
                own = (label.shard + rank - first,) if label.is_spread else held
                if shards[rank] in own:
                    shards[rank] = -1
        return Need(self, lacking)


class Route(NamedTuple):
    """The ranks that send a shard, and those that receive it. Both are ascending."""

    senders: Sequence[int]
    receivers: Sequence[int]


class Need(NamedTuple):
    """The ranks that have each shard, and for each component the shard that each rank wants, or
    -1."""

    givers: Mapping[int, Collection[int]]
    wanted: Sequence[Sequence[int]]


def rounds_of(need: Need, nodes: Sequence[int]) -> list[dict[int, Route]]:
    """Return the routes on which each rank gets its shards, for one round after the other.

    A round serves at most as many ranks as have the shard, and these ranks send in the next round.
    So the state of one rank reaches n ranks in log2(n) rounds, as in a broadcast.

    The senders are the holders on the nodes of the receivers. If a receiver has none there, some of
    all holders send, too. They are few, because each one needs a connection.

    Args:
        nodes: the node of each rank.
    """
    lacking: dict[int, list[int]] = {}
    have: dict[int, set[int]] = {}
    for shard, ranks in _wanting(need.wanted):
        givers = need.givers[shard]
        if missing := set(ranks).difference(givers):
            lacking[shard], have[shard] = sorted(missing), set(givers)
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


def _wanting(wanted: Sequence[Sequence[int]]) -> Iterator[tuple[int, list[int]]]:
    """Yield each shard of `Need.wanted` with the ranks that want it."""
    pairs = (pair for shards in wanted for pair in enumerate(shards) if pair[1] >= 0)
    for shard, of_shard in groupby(sorted(pairs, key=itemgetter(1)), key=itemgetter(1)):
        yield shard, [rank for rank, _ in of_shard]
