"""A checksum that shows whether a map-style data set has the same samples as before a fault.

A set-up can give the loader other data of the same length, for example by a split with a seed from
the clock, or by the order of `os.listdir`. The checksum loads no sample, because that may be slow,
draw random numbers, or open files before the data workers are forked. It reads the *columns* of the
data set instead: the lists and arrays that have one entry for each sample, such as the indices of a
`Subset`, the names of files, or labels.

A wrong alarm would end a job. So the checksum leaves out what may rightly differ between machines:
the directory of a file, and all but the sign and the exponent of a floating-point number.
"""

from __future__ import annotations

import math
import weakref
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import PurePath
from typing import Any

import numpy
import torch
from torch import Tensor
from torch.utils.data import Dataset

from resilient.state.marks import attributes_of
from resilient.state.values import is_plain_object

NUM_ROWS = 64
"""The number of evenly spaced entries that are read from each column."""

_NUM_ITEMS = 8  # the number of items that are read from a container in an entry
_MAX_PARTS = 64  # the number of items of a container that are searched for columns
_MAX_DEPTH = 3

_first: dict[int, int] = {}
"""The first checksum of each living data set, by its id. A data set that outlives a fault may have
filled or shuffled its columns since."""


def checksum_of_samples(dataset: Any, samplers: Iterable[Any] = ()) -> int:
    """Return the checksum of the columns of a data set, and of the indices that samplers hold."""
    indices = [getattr(its, "indices", its) for its in samplers]
    return _crc([_of_dataset(dataset), [_rows(its) for its in indices if _is_column(its)]])


def _of_dataset(dataset: Any, outer: tuple[int, ...] = ()) -> int:
    """Return the checksum of a data set. `outer` has the ids of the data sets around it."""
    if id(dataset) in _first or id(dataset) in outer:
        return _first.get(id(dataset), 0)
    length = -1
    with suppress(Exception):  # an inner data set need not have a length
        length = len(dataset)
    if _is_column(dataset):
        checksum = _crc(_rows(dataset))
    else:
        checksum = _crc(sorted(_columns(dataset, length, (*outer, id(dataset)), _MAX_DEPTH)))
    with suppress(TypeError):  # a list has no weak references
        weakref.finalize(dataset, _first.pop, id(dataset), None).atexit = False
        _first[id(dataset)] = checksum
    return checksum


def _columns(value: Any, length: int, outer: tuple[int, ...], depth: int) -> Iterator[int]:
    """Yield a checksum for each column of this length in a value, and for each inner data set."""
    for part in _parts(value) if depth else ():
        if _is_column(part) and len(part) == length:
            yield _crc(_rows(part))
        elif isinstance(part, Dataset) or _is_table(part):
            yield _of_dataset(part, outer)
        else:
            yield from _columns(part, length, outer, depth - 1)


def _parts(value: Any) -> list[Any]:
    if type(value) in (list, tuple):
        return list(value[:_MAX_PARTS])
    named = value if type(value) is dict else attributes_of(value) if is_plain_object(value) else {}
    return [its for name, its in islice(named.items(), _MAX_PARTS) if "cache" not in str(name)]


def _is_column(value: Any) -> bool:
    if type(value) in (Tensor, numpy.ndarray):
        is_dense = getattr(value, "layout", torch.strided) is torch.strided
        return is_dense and not getattr(value, "is_nested", False) and value.ndim > 0
    return type(value) in (list, tuple, range) or _is_table(value)


def _is_table(value: Any) -> bool:
    """Return whether this is a table of `datasets` or of pandas, or a column of the latter."""
    kind = type(value)
    return kind.__module__.startswith("datasets.arrow_dataset") or hasattr(kind, "iloc")


def _rows(column: Any) -> list[Any]:
    """Return the stable parts of some entries of a column."""
    places = list(range(0, len(column), 1 + len(column) // NUM_ROWS))
    if not places or not _is_table(column):
        return [_stable(column[place]) for place in places]
    if hasattr(column, "iloc"):
        return list(map(_stable, column.iloc[places].to_numpy().tolist()))
    return list(map(_stable, column.with_format("arrow")[places].to_pylist()))  # nothing is decoded


def _stable(value: Any, depth: int = _MAX_DEPTH) -> Any:
    """Return the parts of an entry that are equal on every machine, as plain values."""
    if type(value) is Tensor and (value.dim() == 0 or _is_column(value)) and not value.is_meta:
        flat = value.detach().flatten()
        value = flat[:: 1 + len(flat) // _NUM_ITEMS].tolist()
    elif isinstance(value, (numpy.ndarray, numpy.generic)):
        value = numpy.asarray(value).flat[:: 1 + value.size // _NUM_ITEMS].tolist()
    if isinstance(value, (str, PurePath)):
        return str(value).rpartition("/")[2].partition("?")[0]  # a URL may end with a signature
    if isinstance(value, float):
        return value > 0, math.frexp(value)[1]
    if isinstance(value, (dict, list, tuple)) and depth:
        items = dict.values(value) if isinstance(value, dict) else value
        return [_stable(item, depth - 1) for item in islice(items, _NUM_ITEMS)]
    return int(value) if isinstance(value, int) else None


def _crc(plain: Any) -> int:
    return zlib.crc32(ascii(plain).encode())
