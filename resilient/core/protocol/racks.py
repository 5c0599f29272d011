"""Decides which racks get the free places of a job.

A rack may be one NVLink domain, so a step is slower if a group of ranks spans two racks. But the
copies of a rack are only safe from its loss if it has at most half of the nodes (`Plan.ring`). So
the rules are, in this order:

1. A place goes to the rack that had it.
2. No rack gets more than half of the places, unless it has more than half of all candidates.
3. The other places are filled so that the groups stay within their racks.

The functions know candidates and places only by their indices and the names of their racks. With a
single rack, they keep the order of the candidates.
"""

from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence


def turns(racks: Iterable[str], taken: Iterable[str] = ()) -> list[int]:
    """Return for each of `racks` how often it has come before, there and in `taken`. Candidates
    that are sorted by these numbers fill the racks evenly."""
    counts, found = Counter(taken), []
    for rack in racks:
        found.append(counts[rack])
        counts[rack] += 1
    return found


def evenly(racks: Sequence[str], number: int) -> list[int]:
    """Return the indices of the candidates, beginning with the best `number` for unknown groups.

    If possible, as many racks as possible get equal shares, and the smaller racks get nothing.
    """
    largest = Counter(racks).most_common()
    fewest = 1 if largest and 2 * largest[0][1] > len(racks) else 2
    fitting = (
        count
        for count in range(len(largest), fewest - 1, -1)
        if number % count == 0 and largest[count - 1][1] * count >= number
    )
    used, turn = dict(largest[: next(fitting, None)]), turns(racks)
    return sorted(range(len(racks)), key=lambda index: (racks[index] not in used, turn[index]))


def assign(
    free: Mapping[int, str | None],
    racks: Sequence[str],
    taken: Sequence[str] = (),
    group_sizes: Sequence[int] = (),
) -> dict[int, int]:
    """Return the index of the candidate for each free place, as far as there are candidates.

    Args:
        free: the numbers of the free places, ascending, each with the rack that had it, or None.
        racks: the rack of each candidate. Within a rack, the first ones are preferred.
        taken: the racks of the places that are not free.
        group_sizes: so many consecutive places form a group. Each size divides the larger ones.
    """
    waiting: dict[str | None, deque[int]] = {}
    for index, rack in enumerate(racks):
        waiting.setdefault(rack, deque()).append(index)
    found = {place: waiting[rack].popleft() for place, rack in free.items() if waiting.get(rack)}
    rest = [index for of_rack in waiting.values() for index in of_rack]
    places = [place for place in free if place not in found]
    placed = [*taken, *(racks[index] for index in found.values())]
    in_order = _in_groups(_up_to_half(rest, racks, placed, len(places)), racks, group_sizes)
    return found | dict(zip(_whole_groups_first(places, group_sizes), in_order, strict=False))


def _up_to_half(
    indices: list[int], racks: Sequence[str], placed: list[str], num_free: int
) -> list[int]:
    """Return the candidates without those that would give their rack more than half of all places,
    as far as the others can fill the free ones."""
    offered = [racks[index] for index in indices]
    counts, half = Counter(placed + offered), (len(placed) + num_free) // 2
    most, within, beyond = counts.total() // 2, list[int](), list[int]()
    for index, turn in zip(indices, turns(offered, placed), strict=True):
        (within if turn < half or counts[racks[index]] > most else beyond).append(index)
    return within + beyond[: max(num_free - len(within), 0)]


def _in_groups(indices: list[int], racks: Sequence[str], sizes: Sequence[int]) -> list[int]:
    """Return the candidates rack by rack: first as many of the largest groups as each rack can
    fill, then smaller groups of what is left, and so on."""
    by_rack: dict[str, list[int]] = {}
    for index in indices:
        by_rack.setdefault(racks[index], []).append(index)
    found: list[int] = []
    for size in sorted({*sizes, 1}, reverse=True):
        for left in by_rack.values():
            end = len(left) // size * size
            found += left[:end]
            del left[:end]
    return found


def _whole_groups_first(places: list[int], sizes: Sequence[int]) -> list[int]:
    """Return the free places, beginning with those of the largest groups that are entirely free."""
    for size in sorted(sizes):
        num_free = Counter(place // size for place in places)
        places = sorted(places, key=lambda place: num_free[place // size] < size)
    return places
