"""A compact map from a number to several numbers."""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping
from itertools import groupby


class MultiMap(Mapping[int, list[int]]):
    """For each key, the values that were paired with it, in their order. The keys are ascending.

    Some maps have an entry for each rank. This one takes 8 bytes for a pair, and a dict of lists
    would take about 150. In exchange, each access is a binary search that makes a new list.
    """

    def __init__(self, pairs: Iterable[tuple[int, int]]) -> None:
        keys, values = array("i"), array("i")
        for key, value in pairs:
            keys.append(key)
            values.append(value)
        order = sorted(range(len(keys)), key=keys.__getitem__)
        self._keys = array("i", map(keys.__getitem__, order))
        self._values = array("i", map(values.__getitem__, order))

    def __getitem__(self, key: int) -> list[int]:
        begin, end = bisect_left(self._keys, key), bisect_right(self._keys, key)
        if begin == end:
            raise KeyError(key)
        return self._values[begin:end].tolist()

    def __iter__(self) -> Iterator[int]:
        return (key for key, _ in groupby(self._keys))

    def __len__(self) -> int:
        return len(set(self._keys))
