"""Reads all of a value that is only watched, such as a data set, and returns a checksum of it.

A `Mark` cannot serve here. It keeps each part alive, but the script may free its data. It also
visits each part in Python, which takes too long for a million samples. A *scan* takes the same
parts from walk.py, but handles many parts of one class together.

A scan also reads native objects, as far as they show their state: as a buffer, as the position of
an iterator or a file, or through the methods with which `copy` copies them.
"""

import contextvars
import ctypes
import functools
import gc
import io
import logging
import marshal
import operator
import queue
import threading
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Executor
from contextlib import suppress
from itertools import chain, compress, count, islice, repeat
from pathlib import Path
from types import (
    BuiltinFunctionType,
    FunctionType,
    GeneratorType,
    MappingProxyType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any

import numpy
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from resilient.core.builtin_types import DICTS
from resilient.core.state.fingerprint import checksum, digest_of, hash_of
from resilient.core.state.objects.marks import without_repeats
from resilient.core.state.objects.values import read_generator
from resilient.core.state.objects.walk import (
    ATOMS,
    CONTAINERS,
    GENERATORS,
    attributes_of,
    base_of,
    belongs_to,
    elements_of,
    has_slots,
    is_constant,
    is_of_runtime,
    is_readable,
    variables_of,
)

_ELEMENT_COST, _OBJECT_COST, _ARRAY_COST, _WAIT_COST = 1 << 6, 1 << 10, 1 << 12, 1 << 18
_NUM_AT_ONCE, _PIECE_BYTES, _SMALL_BYTES = 1 << 9, 1 << 26, 1 << 18
_SIMPLE = ATOMS | {list, tuple, dict}
_TRANSPARENT = (object, *CONTAINERS, OrderedDict, defaultdict, SimpleNamespace)
_OF_THREADS = (threading.Thread, threading.Condition, queue.Queue, Executor)


def is_opaque(kind: type) -> bool:
    """Return whether the objects of a class have state outside of their attributes and elements."""
    if kind in _TRANSPARENT or issubclass(kind, tuple):
        return False
    bases = [vars(base) for base in kind.__mro__ if base not in _TRANSPARENT]
    is_native = any(type(names.get("__new__")) is BuiltinFunctionType for names in bases)
    has_attributes = kind.__dictoffset__ or any("__slots__" in names for names in bases)
    # Most classes of files have no `__new__` of their own.
    return is_native or not has_attributes or issubclass(kind, (io.IOBase, *_OF_THREADS))


def is_handled_elsewhere(kind: type) -> bool:
    """Return whether another part of the runtime looks after the objects of a class."""
    return issubclass(kind, (Optimizer, logging.Logger)) or is_of_runtime(kind)


class ValueScan:
    """A pass over a value.

    Attributes:
        checksum: None if the value cannot be read, or would cost more than `max_cost`.
        met: the code and the modules in the value. The scan does not enter them.
        cost: the number of bytes whose checksum takes about as long as the scan has taken.
        num_bytes: the size of the arrays and tensors.
    """

    def __init__(self, value: Any, max_cost: int) -> None:
        self.met: list[Any] = []
        self.cost = self.num_bytes = self._sum = 0
        self.checksum: int | None = None
        self._max_cost, self._counter = max_cost, 0
        self._numbers: dict[int, int] = {}  # by id, so that a part with two paths is read once
        self._alive: list[Any] = []  # no later part may get the id of a temporary one
        self._todo: deque[Iterator[Any]] = deque([iter([value])])
        with suppress(Exception):  # an odd object must not end a script that torch would run
            while self._todo:
                parts = self._todo.popleft()
                while some := list(islice(parts, _NUM_AT_ONCE)):
                    self._read(some)
            self.checksum = self._sum
        del self._numbers, self._alive, self._todo

    def _charge(self, cost: int) -> None:
        if self.cost + cost > self._max_cost:
            raise OverflowError
        self.cost += cost

    def _note(self, atoms: Any) -> None:
        # Later versions of the format depend on reference counts.
        self._sum = digest_of(marshal.dumps((self._sum, atoms), 2))

    def _read(self, parts: list[Any]) -> None:
        self._charge(_ELEMENT_COST * len(parts))
        if (num_inner := _count_if_simple(parts)) is not None:
            self._charge(_ELEMENT_COST * num_inner)
            self._note(parts)
            return
        are_atoms = bytes(map(ATOMS.__contains__, map(type, parts)))
        others = list(compress(parts, map(operator.not_, are_atoms)))
        numbers = list(map(self._numbers.setdefault, map(id, others), count(self._counter)))
        new = list(compress(others, map(operator.eq, numbers, count(self._counter))))
        self._counter += len(others)
        self._alive += new
        self._charge(_OBJECT_COST * len(new))
        self._note((are_atoms, list(compress(parts, are_atoms)), numbers))
        for kind in dict.fromkeys(map(type, new)):
            are_alike = bytes(map(operator.is_, map(type, new), repeat(kind)))
            self._note((kind.__qualname__, are_alike))
            self._todo.append(iter(self._open(kind, list(compress(new, are_alike)))))

    def _open(self, kind: type, alike: list[Any]) -> Iterable[Any]:
        """Return the parts of these objects of one class."""
        # The arrays of Arrow cannot change, and may be files of any size.
        is_arrow = belongs_to(kind, ("pyarrow",))
        if is_arrow or issubclass(kind, (type, ModuleType, FunctionType, nn.Module)):
            self.met += alike
            return ()
        if is_handled_elsewhere(kind) or issubclass(kind, _OF_THREADS):
            return ()
        if is_constant(alike[0]):
            return map(numpy.generic.tobytes if issubclass(kind, numpy.generic) else repr, alike)
        if issubclass(kind, (Tensor, numpy.ndarray)):
            self._charge(_ARRAY_COST * len(alike))
            read = self._read_tensor if issubclass(kind, Tensor) else self._read_array
            return () if self._read_small(kind, alike) else chain.from_iterable(map(read, alike))
        if kind in (MethodType, functools.partial):
            return map(variables_of, alike)
        if is_opaque(kind):
            return map(_shown_state, alike)
        if belongs_to(kind, ("pandas",)):  # mere reading fills its caches
            return map(_state_of_pandas, alike)
        return self._open_plain(kind, alike)

    def _open_plain(self, kind: type, alike: list[Any]) -> Iterable[Any]:
        parts: list[Iterable[Any]] = []
        if base := base_of(kind):
            parts += map(base.__len__, alike), chain.from_iterable(map(base.__iter__, alike))
        if issubclass(kind, DICTS):
            parts.append(chain.from_iterable(map(base.values, alike)))
        if kind not in CONTAINERS:
            own = map(object.__getattribute__, alike, repeat("__dict__"))
            # Python hides the values of an object's own dict from `gc.get_referents`.
            parts.append(map(attributes_of, alike) if has_slots(kind) else map(dict.copy, own))
            self._todo.append(iter([kind]))
        return chain(*parts)

    def _read_small(self, kind: type, arrays: list[Any]) -> bool:
        """Read many small arrays or tensors without a loop in Python, or return False."""

        def each(name: str) -> list[Any]:
            return list(map(operator.attrgetter(name), arrays))

        if kind not in (Tensor, numpy.ndarray) or len(arrays) < _NUM_AT_ONCE // 16:
            return False
        try:
            sizes, dtypes = each("nbytes"), each("dtype")
            contents: Iterable[bytes] = map(numpy.ndarray.tobytes, arrays)
            is_plain = not any(getattr(one, "hasobject", False) for one in set(dtypes))
            if kind is Tensor:
                addresses = list(map(operator.methodcaller("const_data_ptr"), arrays))
                has_memory = min(addresses) > 16 * max(map(Tensor.storage_offset, arrays))
                is_plain = has_memory and all([*each("is_cpu"), *map(Tensor.is_contiguous, arrays)])
                contents = map(ctypes.string_at, addresses, sizes)
            shapes = list(map(tuple, each("shape")))
        except RuntimeError:  # a tensor is not dense
            return False
        if not is_plain or max(sizes) > _SMALL_BYTES:
            return False
        self.num_bytes += sum(sizes)
        self._charge(sum(sizes))
        self._note((shapes, list(map(hash, dtypes)), hash_of(b"".join(contents))))
        return True

    def _read_array(self, array: numpy.ndarray) -> Iterable[Any]:
        array = numpy.asarray(array)
        self._note((array.shape, array.dtype.str))
        if array.dtype.hasobject:
            return elements_of(array) or array.reshape(-1).tolist()
        array = without_repeats(array.T if array.flags.f_contiguous else array)
        if self._takes(array.nbytes, lambda: array.ctypes.data):
            for piece in map(numpy.ascontiguousarray, _pieces_of(array)):
                self._note(hash_of(piece.reshape(-1).view(numpy.uint8)))
        return ()

    def _read_tensor(self, tensor: Tensor) -> Iterable[Any]:
        """Read a tensor. Its device does not count, because a second move changes nothing."""
        if type(tensor) not in (Tensor, nn.Parameter) or not is_readable(tensor):
            return _parts_of_odd(tensor)
        self._note((*tensor.shape, str(tensor.dtype)))
        self._charge(0 if tensor.is_cpu else _WAIT_COST)
        data = without_repeats(tensor)
        if self._takes(data.nbytes, lambda: data.const_data_ptr() if data.is_cpu else 0):
            for piece in _pieces_of(data):
                is_large = piece.nbytes > _SMALL_BYTES
                self._note(
                    checksum(piece.detach()) if is_large else hash_of(piece.cpu().contiguous())
                )
        return ()

    def _takes(self, num_bytes: int, address: Any) -> bool:
        """Return whether to read some memory. A new process would find the same in a file."""
        if num_bytes > _SMALL_BYTES and self._is_in_file(address()):
            return False
        self.num_bytes += num_bytes
        self._charge(num_bytes)
        return bool(num_bytes)

    def _is_in_file(self, address: int) -> bool:
        """Return whether a mapping has the content of its file. A private one has until a write."""
        found = next((line for span, line in self._files if address in span), b"")
        if not found or found.split()[1].endswith(b"s"):
            return bool(found)
        sizes = self._sizes_of_mappings.partition(found)[2].partition(b"VmFlags")[0].split()
        return all(sizes[sizes.index(name) + 1] == b"0" for name in (b"Anonymous:", b"Swap:"))

    @functools.cached_property
    def _files(self) -> list[tuple[range, bytes]]:
        """The addresses and the description of each mapping of a file."""
        return [
            (range(*(int(bound, 16) for bound in line.split()[0].split(b"-"))), line)
            for line in Path("/proc/self/maps").read_bytes().splitlines()
            if b" /" in line and b"(deleted)" not in line
        ]

    @functools.cached_property
    def _sizes_of_mappings(self) -> bytes:
        return Path("/proc/self/smaps").read_bytes()


def _count_if_simple(parts: list[Any]) -> int | None:
    """Return the number of parts below these if `marshal` can take all at once, or else None.

    It would write a shared part many times, so only small trees of built-in classes qualify.
    """
    num_inner = 0
    for _ in range(4):
        if (kinds := set(map(type, parts))) <= ATOMS:
            return num_inner
        if not kinds <= _SIMPLE or sum(map(operator.length_hint, parts)) > _NUM_AT_ONCE << 10:
            return None
        num_inner += len(parts := gc.get_referents(*parts))
    return None


def _pieces_of(array: Any) -> Iterable[Any]:
    """Divide an array or a tensor, because a checksum may need a contiguous copy."""
    if array.nbytes <= _PIECE_BYTES or not array.ndim:
        return [array]
    if num_rows := len(array) * _PIECE_BYTES // array.nbytes // 8 * 8:
        return (array[row : row + num_rows] for row in range(0, len(array), num_rows))
    return chain.from_iterable(map(_pieces_of, array))


def _parts_of_odd(tensor: Tensor) -> Iterable[Any]:
    """Return the ordinary tensors and the attributes of which another tensor consists."""
    if nn.parameter.is_lazy(tensor) or tensor.is_meta:
        return ()
    if tensor.is_nested:
        return tensor.unbind()
    if tensor.is_quantized:
        return [tensor.dequantize()]
    if tensor.layout is not torch.strided:
        sparse = tensor.detach().to_sparse_coo().coalesce()
        return sparse.indices(), sparse.values()
    if hasattr(tensor, "__tensor_flatten__"):
        return [getattr(tensor, name) for name in tensor.__tensor_flatten__()[0]]
    if type(tensor) in (Tensor, nn.Parameter):
        return ()
    # A class with `__torch_dispatch__` may return another of its objects, and so on without end.
    plain = tensor.as_subclass(Tensor)
    return [plain if type(plain) is Tensor else None, attributes_of(tensor)]


def _shown_state(value: Any) -> Any:
    """Return as much of the state of a native object as it shows."""
    kind = type(value)
    with suppress(Exception):
        return numpy.asarray(memoryview(value))
    with suppress(Exception):
        if issubclass(kind, GENERATORS):
            return read_generator(value)
        if issubclass(kind, io.IOBase):  # a file that is written is no state
            return None if value.writable() else _position_of(value)
        if hasattr(kind, "__next__"):
            line = value.gi_frame and value.gi_frame.f_lasti if kind is GeneratorType else None
            left = repr(value) if kind is count else operator.length_hint(value)
            return left, line, gc.get_referents(value)
        if kind is MappingProxyType:
            return gc.get_referents(value)
        if kind is contextvars.ContextVar:
            return value.get(None)
        if issubclass(kind, threading.local):
            return vars(value)
        if belongs_to(kind, ("pandas",)) and hasattr(kind, "_ndarray"):
            return value._ndarray, value.dtype
        if kind.__reduce__ is not object.__reduce__:
            return value.__reduce__()[1:3]
        return value.__getstate__()
    return attributes_of(value)


def _state_of_pandas(value: Any) -> dict[str, Any]:
    items = attributes_of(value).items()
    return {name: part for name, part in items if not name.endswith(("_cache", "_references"))}


def _position_of(file: Any) -> int:
    try:
        return int(file.tell())
    except OSError:  # as in a loop over the lines of a text
        return -1
