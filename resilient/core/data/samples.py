"""A checksum that shows whether a map-style data set has the same samples as before a fault.

A set-up can give the loader other data of the same length, for example by a split with a seed from
the clock, or by the order of `os.listdir`. The checksum loads no sample, because that may be slow,
draw random numbers, or open files before the data workers are forked. It reads the *columns* of the
data set instead: the lists and arrays that have one entry for each sample, such as the indices of a
`Subset`, the names of files, or labels.

A wrong alarm would end a job. So the checksum leaves out what may rightly differ between machines:
the directory that all files have in common, flags, and all but the sign and the exponent of a
floating-point number. It reads only some entries. The *whole* checksum reads all of them, within
the limits of a `Hasher`, and leaves out only the directory and the flags.
"""

import math
import weakref
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import filterfalse, islice, zip_longest
from pathlib import PurePath
from typing import Any

import numpy
import torch
from torch import Tensor
from torch.utils.data import Dataset

from resilient.core.data.contents import Hasher
from resilient.core.state.objects.values import is_plain_object
from resilient.core.state.objects.walk import attributes_of

NUM_ROWS = 64
"""The number of evenly spaced entries that are read from each column."""

_NUM_ITEMS = 8  # the number of items that are read from a container in an entry
_MAX_PARTS = 64  # the number of items of a container that are searched for columns
_MAX_DEPTH = 3
_MAX_TABLE_BYTES = 4 << 20  # Python converts each entry of a table of `datasets`


@dataclass
class _Known:
    """A data set that may outlive a fault. The training may fill or shuffle its columns.

    Attributes:
        first: the checksum of its own columns that the loaders report.
        before_set_up: their real checksum when the current call of the train function began.
    """

    dataset: weakref.ref[Any]
    first: int
    before_set_up: int


_known: dict[tuple[int, bool], _Known] = {}
"""The key is the id of the data set, and whether the checksums are whole."""


def begin_generation() -> None:
    """Let the changes of the training so far count for nothing, but those of the next set-up."""
    for (_, is_whole), known in list(_known.items()):
        if (dataset := known.dataset()) is not None:
            known.before_set_up = _look_into(dataset, Hasher() if is_whole else None)[0]


def checksum_of_samples(
    dataset: Any, samplers: Iterable[Any] = (), *, is_whole: bool = False
) -> int:
    """Return the checksum of the columns of a data set, and of the indices that samplers hold."""
    indices = [getattr(sampler, "indices", sampler) for sampler in samplers]
    hasher, columns = Hasher() if is_whole else None, filter(_is_column, indices)
    return _crc([_of_dataset(dataset, hasher), [_of_column(column, hasher) for column in columns]])


def _of_dataset(dataset: Any, hasher: Hasher | None, outer: tuple[int, ...] = ()) -> int:
    """Return the checksum of a data set. `outer` has the ids of the data sets around it."""
    own, inner = _look_into(dataset, hasher)
    key, outer = (id(dataset), hasher is not None), (*outer, id(dataset))
    if key in _known and _known[key].before_set_up == own:
        own = _known[key].first
    else:
        with suppress(TypeError):  # a list has no weak references
            _known[key] = _Known(weakref.ref(dataset, lambda _: _known.pop(key, None)), own, own)
    return _crc([own, *(_of_dataset(one, hasher, outer) for one in inner if id(one) not in outer)])


def _look_into(dataset: Any, hasher: Hasher | None) -> tuple[int, list[Any]]:
    """Return the checksum of the columns of a data set, and the data sets in it."""
    if _is_column(dataset):
        return _of_column(dataset, hasher), []
    length = -1
    with suppress(Exception):  # an inner data set need not have a length
        length = len(dataset)
    columns, inner, parts = [], [], _parts(dataset)
    for _ in range(_MAX_DEPTH):
        deeper = []
        for part in parts:
            if _is_column(part) and (len(part) == length or _has_more_indices(part, length)):
                columns.append(_of_column(part, hasher))
            elif isinstance(part, Dataset) or _is_table(part):
                inner.append(part)
            else:
                deeper += _parts(part)
        parts = deeper
    return _crc(columns), inner


def _has_more_indices(column: Any, length: int) -> bool:
    """Return whether this may be an order of all data, of which the data set uses a part."""
    if not 0 < length < len(column) or _is_table(column) or getattr(column, "ndim", 1) != 1:
        return False
    return "int" in str(column.dtype) if hasattr(column, "dtype") else type(column[0]) is int


def _parts(value: Any) -> list[Any]:
    if type(value) in (list, tuple):
        return list(value[:_MAX_PARTS])
    named = value if type(value) is dict else attributes_of(value) if is_plain_object(value) else {}
    if len(named) > _MAX_PARTS and named is value:  # it holds data, in an order that may vary
        return []
    names = sorted(name for name in named if type(name) is str and "cache" not in name)
    return [named[name] for name in names]


def _is_column(value: Any) -> bool:
    if type(value) in (Tensor, numpy.ndarray):
        is_dense = getattr(value, "layout", torch.strided) is torch.strided
        return is_dense and not getattr(value, "is_nested", False) and value.ndim > 0
    return type(value) in (list, tuple, range) or _is_table(value)


def _is_table(value: Any) -> bool:
    """Return whether this is a table of `datasets` or of pandas, or one of their columns."""
    kind = type(value)
    return kind.__module__ == "datasets.arrow_dataset" or hasattr(kind, "iloc")


def _of_column(column: Any, hasher: Hasher | None) -> int:
    """Return the checksum of a column, or 0 if its library does not give its entries."""
    try:
        rows = [list(_stable(row)) for row in _rows(column)]
        if hasher is not None:
            return _of_whole(column, rows, hasher) if any(rows) else 0
        # A path has no common directory with another string that has the same place in its entry.
        paths = zip_longest(*(filter(_is_path, row) for row in rows))
        others = zip_longest(*(filterfalse(_is_path, row) for row in rows))
        return _crc(list(map(_without_root, [*paths, *others])))
    except Exception:
        return 0


def _of_whole(column: Any, rows: list[list[Any]], hasher: Hasher) -> int:
    root = _common_start([text for row in rows for text in row if _is_path(text)])
    if hasattr(column, "cache_files"):
        if column.data.nbytes > _MAX_TABLE_BYTES:
            return 0
        column = column.with_format("arrow")[:].to_pydict()
    return zlib.crc32(hasher.hash_of(column, root[: root.rfind("/") + 1]))


def _is_path(value: Any) -> bool:
    return type(value) is str and "/" in value


def _rows(column: Any) -> list[Any]:
    """Return some entries of a column."""
    stride = 1 + len(column) // NUM_ROWS
    if type(column) is Tensor and not column.is_meta:  # what `_stable` would read, all at once
        rows = column.detach()[::stride].unsqueeze(1).flatten(1)
        return list(rows[:, :: 1 + rows.shape[1] // _NUM_ITEMS].tolist())
    places = list(range(0, len(column), stride))
    if not places or not _is_table(column):
        return [column[place] for place in places]
    if hasattr(column, "iloc"):
        return list(column.iloc[places].to_numpy().tolist())
    if hasattr(column, "column_name"):
        column = column.source.select_columns(column.column_name)
    return list(column.with_format("arrow")[places].to_pylist())  # nothing is decoded


def _stable(value: Any, depth: int = _MAX_DEPTH) -> Iterator[Any]:
    """Yield the strings and the rounded numbers in an entry."""
    if type(value) is Tensor and (value.dim() == 0 or _is_column(value)) and not value.is_meta:
        flat = value.detach().flatten()
        value = flat[:: 1 + len(flat) // _NUM_ITEMS].tolist()
    elif isinstance(value, (numpy.ndarray, numpy.generic)):
        value = numpy.asarray(value).flat[:: 1 + value.size // _NUM_ITEMS].tolist()
    if isinstance(value, (str, PurePath)):
        yield str(value).partition("?")[0]  # a URL may end with a signature
    elif isinstance(value, float):
        yield value > 0, math.frexp(value)[1]
    elif isinstance(value, int) and not isinstance(value, bool):
        yield int(value)
    elif isinstance(value, (dict, list, tuple)) and depth:
        for item in islice(dict.values(value) if isinstance(value, dict) else value, _NUM_ITEMS):
            if type(item) is float:  # most items are, and each recovery reads thousands
                yield item > 0, math.frexp(item)[1]
            else:
                yield from _stable(item, depth - 1)


def _common_start(texts: Sequence[str]) -> str:
    first, last = min(texts, default=""), max(texts, default="")
    return next((first[:n] for n, letter in enumerate(first) if letter != last[n]), first)


def _without_root(values: Sequence[Any]) -> list[Any]:
    """Return the values without the directory that all strings among them begin with."""
    texts = [value for value in values if type(value) is str]
    start = _common_start(texts).rfind("/") + 1  # not all of them are paths
    return [value[start:] if type(value) is str else value for value in values]


def _crc(plain: Any) -> int:
    return zlib.crc32(ascii(plain).encode())
