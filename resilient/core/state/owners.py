"""Says to whom the objects belong that only some ranks protect, such as a saver on rank 0.

**Such an object belongs to the number of its rank, and not to a process.** Its small values are in
the record of its rank (rank_state.py). Its modules and its large values are in a shard that only
this rank holds (moving/holders.py). On the same number of ranks, records and shards stay with their
numbers anyway.

On another number of ranks, a process usually keeps its record and its shard, so that little has to
move. The *owners* of such objects are the exception, and so is rank 0, because scripts often change
a value only there. They take the record and the shard that their number had.
"""

from collections.abc import Collection, Iterable
from typing import Any, TypeAlias

from resilient.core.state.encoding import decode, encode
from resilient.core.state.fingerprint import digest_of
from resilient.core.state.gather import distinct_words, gather_distinct
from resilient.core.state.parts import Part

Owners: TypeAlias = dict[str, tuple[int, ...]]
"""For each object that only some ranks protect, these ranks in ascending order."""


def find_owners(names: Iterable[str], group: Any) -> Owners:
    """Return the owners, given the names that this rank protects. Collective.

    Args:
        group: None: this rank is alone.
    """
    own = encode(sorted(names))
    if group is None or len(distinct_words([digest_of(own)], group)) == 1:
        return {}
    (by_rank,) = gather_distinct([own], group)
    variants = {data: set(decode(data)) for data in set(by_rank)}
    of_some = set.union(*variants.values()) - set.intersection(*variants.values())
    return {
        name: tuple(rank for rank, data in enumerate(by_rank) if name in variants[data])
        for name in sorted(of_some)
    }


def origins_of(old: Owners, new: Owners) -> dict[int, int]:
    """Return the ranks that continue with the state of a certain old rank, each with this rank.

    This is the rank with the same number. If that one had none of the objects, it is the first old
    owner. So an object of the last rank, for example, goes to the new last rank.
    """
    origins = {rank: rank for ranks in [(0,), *new.values()] for rank in ranks}
    names = sorted(old.keys() & new.keys())
    had_one = {rank for name in names for rank in old[name]}
    for name in names:
        origins |= dict.fromkeys(set(new[name]) - had_one, old[name][0])
    return origins


def object_of(key: str) -> str:
    """Return the name of the object to which a tensor or a field belongs."""
    return key.partition(".")[0]


def without(part: Part, names: Collection[str]) -> Part:
    """Return a part without these objects. The record in it stays as it is."""
    return part.select(lambda key: object_of(key) not in names)


def only(part: Part, names: Collection[str]) -> Part:
    """Return a part with nothing but these objects, and with the record."""
    return part.select(lambda key: object_of(key) in names)
