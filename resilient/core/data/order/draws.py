"""Keeps the order of an epoch in four bytes for each sample.

A list of integers takes forty, which is 4 GB on each rank for a hundred million samples. Any other
index than a plain integer stays the object that its sampler has given.
"""

from array import array
from collections.abc import Iterable, Sequence
from itertools import accumulate, batched, chain
from operator import length_hint
from typing import Any

from torch.utils.data import BatchSampler

from resilient.errors import ConfigError

_CHUNK = 1 << 12  # items that are objects at the same time
_LIMIT = 1 << 31


class IndexBatches(Sequence[list[Any]]):
    """Batches whose indices lie in a row. Each batch is a new list.

    Args:
        borders: the position at which each batch begins, and that after the last one.
    """

    def __init__(self, indices: array[int], borders: Sequence[int]) -> None:
        self._indices, self._borders = indices, borders

    def __len__(self) -> int:
        return len(self._borders) - 1

    def __getitem__(self, number: Any) -> Any:
        number = range(len(self))[number]
        return self._indices[self._borders[number] : self._borders[number + 1]].tolist()

    def tobytes(self) -> bytes:
        """Return the bytes for a checksum, as an array does."""
        return self._indices.tobytes() + array("q", self._borders).tobytes()


def in_batches(indices: Sequence[Any], size: int, *, drop_last: bool) -> Sequence[Any]:
    """Return the batches that a `BatchSampler` would make of a result of `read_all`."""
    if not isinstance(indices, array):
        return list(BatchSampler(indices, size, drop_last))
    return IndexBatches(indices, range(0, len(indices) + (1 if drop_last else size), size))


def read_all(sampler: Iterable[Any]) -> Sequence[Any]:
    """Return the items of a sampler, which are indices or batches.

    Raises:
        ConfigError: it is so long that it stands for an endless one.
    """
    if (length := length_hint(sampler)) > _LIMIT:
        raise ConfigError(
            f"{type(sampler).__name__} has {length:,} items, and job.loader() reads a sampler to "
            f"its end, up to {_LIMIT:,} items. Give it the length of one epoch, or keep your own "
            "loader with job.loader(DataLoader(...), rebuild=False)"
        )
    indices, borders = array("i"), array("q", [0])
    found: Sequence[Any] = []
    for chunk in (chunks := batched(sampler, _CHUNK, strict=False)):
        if len(borders) == 1 and _are_small_integers(chunk):
            found = indices
            indices.extend(chunk)
        elif (
            found is not indices
            and set(map(type, chunk)) == {list}
            and _are_small_integers(flat := list(chain.from_iterable(chunk)))
        ):
            found = IndexBatches(indices, borders)
            borders.extend(accumulate(map(len, chunk), initial=borders.pop()))
            indices.extend(flat)
        else:
            return [*found, *chunk, *chain.from_iterable(chunks)]
    return found


def _are_small_integers(values: Sequence[Any]) -> bool:
    return set(map(type, values)) == {int} and min(values) >= -_LIMIT and max(values) < _LIMIT
