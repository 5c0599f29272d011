"""Sets of ranks as integers: if rank r is in the set, bit r is 1.

A world of 80,000 ranks is an integer of 10 kB, and `&`, `|` and `~` take about a microsecond. So a
decision about all ranks but two is as fast as a decision about two ranks. Only effects and texts
that name each rank have to iterate over a set.
"""

import operator
from collections.abc import Iterable, Iterator
from functools import reduce
from itertools import chain
from typing import TypeAlias

Ranks: TypeAlias = int
"""A set of ranks. `a & b`, `a | b`, `a & ~b` are the set operations; 0 is the empty set."""

Span: TypeAlias = tuple[int, int]
"""Consecutive ranks as (first, last). Both ends are included."""

Spans: TypeAlias = tuple[Span, ...]
"""A set of ranks in a message: its unbroken runs, ascending."""

MAX_RANKS = 2**20
"""No message has a higher rank, so invalid data cannot take all memory."""

_FEW = 16  # for so few ranks, setting each bit is faster than writing all digits


def bit(rank: int) -> Ranks:
    """Return the set with only this rank."""
    return 1 << rank


def full(world_size: int) -> Ranks:
    """Return the set of the ranks 0..world_size-1."""
    return (1 << world_size) - 1


def union(sets: Iterable[Ranks]) -> Ranks:
    """Return the ranks that are in at least one of these sets."""
    return reduce(operator.or_, sets, 0)


def count(ranks: Ranks) -> int:
    return ranks.bit_count()


def has(ranks: Ranks, rank: int) -> bool:
    return bool(ranks >> rank & 1)


def from_ranks(ranks: Iterable[int]) -> Ranks:
    """Return the set of these ranks, which may be in any order."""
    listed = list(ranks)
    if len(listed) <= _FEW:
        found = 0
        for rank in listed:
            found |= 1 << rank
        return found
    digits = bytearray(b"0") * (max(listed) + 1)
    for rank in listed:
        digits[-1 - rank] = 49  # "1"
    return int(digits, 2)


def from_spans(spans: Iterable[Span]) -> Ranks:
    """Return the set of the ranks of these spans, which may overlap and be in any order."""
    listed = list(spans)
    if len(listed) <= _FEW:
        return union(full(last - first + 1) << first for first, last in listed)
    digits = bytearray(b"0") * (max(last for _, last in listed) + 1)
    for first, last in listed:
        digits[first : last + 1] = b"1" * (last - first + 1)
    return int(digits[::-1], 2)


def spans(ranks: Ranks) -> Spans:
    """Return the unbroken runs of the set, ascending. This is the inverse of `from_spans`."""
    lowest = max((ranks & -ranks).bit_length() - 1, 0)
    # The digit of the lowest rank comes first; str.find is a fast search in memory.
    digits = bin(ranks >> lowest)[:1:-1]
    found = []
    first = digits.find("1")
    while first >= 0:
        end = digits.find("0", first)
        if end < 0:
            end = len(digits)
        found.append((lowest + first, lowest + end - 1))
        first = digits.find("1", end)
    return tuple(found)


def check_spans(spans: Spans) -> None:
    """Raise ValueError if the spans are not ascending and disjoint, or have impossible ranks."""
    end = 0
    for first, last in spans:
        if not end <= first <= last < MAX_RANKS:
            raise ValueError("an impossible set of ranks")
        end = last + 1


def iterate(ranks: Ranks) -> Iterator[int]:
    """Iterate over the ranks of the set, ascending."""
    if ranks.bit_count() <= _FEW:
        return _each(ranks)
    return chain.from_iterable(range(first, last + 1) for first, last in spans(ranks))


def _each(ranks: Ranks) -> Iterator[int]:
    while ranks:
        lowest = ranks & -ranks
        yield lowest.bit_length() - 1
        ranks ^= lowest


def show(ranks: Ranks) -> str:
    """Return a text like "0-3,7", or "-" for the empty set. Python refuses to convert very large
    integers with str()."""
    shown = (str(a) if a == b else f"{a}-{b}" for a, b in spans(ranks))
    return ",".join(shown) or "-"


def describe(ranks: Ranks) -> str:
    """Return "rank 2", or "ranks 0, 1 and 3", or "ranks 0 to 6 and 8"."""
    names: list[str] = []
    for first, last in spans(ranks):
        names += [f"{first} to {last}"] if last > first + 1 else map(str, range(first, last + 1))
    *others, last_name = names
    text = f"{', '.join(others)} and {last_name}" if others else last_name
    return f"{'rank' if count(ranks) == 1 else 'ranks'} {text}"
