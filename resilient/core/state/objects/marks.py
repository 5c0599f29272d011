"""Shows whether an object has changed, without a copy of its content.

One walk finds all containers, arrays and tensors of the object. A later comparison then needs no
walk: it compares the identities of all elements, and a checksum of each array. So it sees a change
at any depth, and a write through `.data` or through a view of NumPy.

**The cost must not grow with a dataset.** So of a very large array or container, only the size and
evenly spaced parts are compared, and torch's count of the writes to a tensor.
"""

import math
import random
from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import chain, compress, repeat
from operator import is_not
from types import MethodType
from typing import Any

import numpy
import torch
from numpy.lib.stride_tricks import as_strided
from torch import Tensor

from resilient.core.state.encoding import is_pinned, wait_if_pinned
from resilient.core.state.fingerprint import checksums_of, hash_of
from resilient.core.state.objects.walk import (
    ATOMS,
    CODE,
    CONTAINERS,
    GENERATORS,
    IS_CODE,
    NUM_SAMPLED,
    OPAQUE,
    UNREADABLE,
    Classifier,
    attributes_of,
    elements_of,
    has_slots,
    is_constant,
    is_readable,
    length_of,
    some_elements,
    variables_of,
    walk,
)
from resilient.core.torch_private.tensors import local_tensor, version_of

MAX_BYTES, MAX_ITEMS = 32 << 20, 1 << 16
"""The sizes up to which all of an array, and all elements of a container, are compared."""

MAX_COST = 1 << 28
"""The cost at which the walk of a mark ends. A cost is the number of bytes whose checksum takes
about as long."""

_ELEMENT_COST, _OBJECT_COST, _ARRAY_COST = 1 << 7, 1 << 12, 1 << 16
_BLOCK = 512  # so many neighboring elements are read together


class Mark:
    """The content of an object at one time.

    Attributes:
        cost: that of a comparison; see `MAX_COST`.
        code: the functions and classes at which the walk has ended, and the classes of the parts,
            each after a path, by id.
        has_native: the walk has met objects whose content cannot be read.
    """

    def __init__(self, value: Any, classifier: Classifier, path: str = "") -> None:
        self.cost, self.has_native = 0, False
        self.code: dict[int, tuple[str, Any]] = {}
        self._views: list[Any] = []  # each shows the current elements of a container
        self._plain: list[Any] = []  # objects that have the rest in their `__dict__`
        self._others: list[Any] = []  # objects that only a loop in Python can read
        self._arrays: list[Any] = []  # and tensors and generators
        for place, part, ruling in walk(path, value, classifier.classify, samples=True):
            self.has_native |= ruling == UNREADABLE
            if ruling == IS_CODE:
                self.code[id(part)] = place, part
            elif ruling.is_entered and not is_constant(part):
                self._add(part)
                self.code[id(type(part))] = place, type(part)
            if self.cost > MAX_COST:
                break
        self._elements, self._contents = self._read_elements(), fingerprints(self._arrays)

    @classmethod
    def of_all(cls, marks: Iterable[Mark]) -> Mark:
        """Return one mark for several that have not changed, without another walk."""
        joint = cls(None, Classifier())
        for mark in marks:
            joint._views += mark._views
            joint._plain += mark._plain
            joint._others += mark._others
            joint._arrays += mark._arrays  # they share one wait for the device
            joint._contents += mark._contents
        joint._elements = joint._read_elements()
        return joint

    @classmethod
    def of_holders(cls, holders: Iterable[Any]) -> Mark:
        """Return a mark of the elements and attributes of some objects, without their content."""
        mark = cls(None, Classifier())
        for holder in holders:
            mark._add_holder(holder)
        mark._elements = mark._read_elements()
        return mark

    def _add(self, part: Any) -> None:
        if not is_array(part):
            self._add_holder(part)
            self.cost += _OBJECT_COST + _ELEMENT_COST * min(length_of(part), MAX_ITEMS)
        elif not is_file_or_constant(part):
            self._arrays.append(part)
            self.cost += _ARRAY_COST + min(size_of(part), MAX_BYTES)

    def _add_holder(self, holder: Any) -> None:
        """Add a container, or an object with attributes."""
        kind = type(holder)
        base = next((base for base in CONTAINERS if issubclass(kind, base)), None)
        if base and base.__len__(holder) > MAX_ITEMS:
            self._others.append(holder)
            return
        if base is dict:
            order = OrderedDict if issubclass(kind, OrderedDict) else dict
            self._views += order.keys(holder), dict.values(holder)
        if kind in (list, set, deque):
            self._views.append(holder)
        elif kind not in CONTAINERS:
            is_plain = base in (None, dict) and has_only_a_dict(holder)
            (self._plain if is_plain else self._others).append(holder)

    def _read_elements(self) -> list[Any]:
        dicts = list(map(object.__getattribute__, self._plain, repeat("__dict__")))
        views = [*self._views, *dicts, *map(dict.values, dicts)]
        for other in self._others:
            attributes = variables_of(other)
            views += attributes, attributes.values(), some_elements(other, MAX_ITEMS)
        return [*map(len, views), *map(length_of, self._others), *chain.from_iterable(views)]

    def has_changed(self) -> bool:
        """Return whether the object has changed since then. This waits for the device."""
        if not are_same(self._elements, self._read_elements()):
            return True
        return self._contents != fingerprints(self._arrays)


def has_only_a_dict(holder: Any) -> bool:
    """Return whether `variables_of` returns the `__dict__` of an object."""
    with suppress(AttributeError):
        is_usual = not issubclass(type(holder), (*CODE, numpy.ndarray)) and not has_slots(
            type(holder)
        )
        return is_usual and type(object.__getattribute__(holder, "__dict__")) is dict
    return False


def is_same(first: Any, now: Any) -> bool:
    """Return whether two objects are the same one, or are equal and cannot change."""
    if first is now or type(first) is not type(now):
        return first is now
    if isinstance(first, tuple):
        return are_same(first, now)
    return (is_constant(first) or isinstance(first, MethodType)) and bool(first == now)


def are_same(first: Sequence[Any], now: Sequence[Any]) -> bool:
    """Return whether `is_same` holds for all elements of two sequences."""
    if len(first) != len(now):
        return False
    places = compress(range(len(now)), map(is_not, first, now))
    return all(is_same(first[place], now[place]) for place in places)


def is_array(value: Any) -> bool:
    """Return whether `fingerprints` reads the content of an object."""
    if issubclass(kind := type(value), numpy.ndarray):
        return bool(value.dtype != object)
    return issubclass(kind, (Tensor, bytearray, *GENERATORS))


def size_of(array: Any) -> int:
    """Return the bytes of an object for which `is_array` holds."""
    if issubclass(kind := type(array), (Tensor, numpy.ndarray)):
        return int(without_repeats(local_tensor(array)).nbytes)
    return len(array) if kind is bytearray else 0


def is_file_or_constant(array: Any) -> bool:
    """Return whether an array is a mapped file, or no view can write to it."""
    if issubclass(type(array), numpy.memmap):
        return array.mode in ("r", "r+", "w+")
    if not issubclass(type(array), numpy.ndarray):
        return False
    while isinstance(array, numpy.ndarray):
        if array.flags.writeable:
            return False
        if array.base is None:
            return True
        array = array.base
    try:
        with memoryview(array) as memory:
            return memory.readonly
    except TypeError, ValueError:
        return False


def without_repeats(array: Any) -> Any:
    """Return a view of an array or a tensor that has each element of its memory at most once.

    A checksum needs contiguous memory. For the result of `expand` or `unfold`, such a copy could be
    thousands of times as large as the memory that the script has.
    """
    if isinstance(array, Tensor):
        if array.layout is not torch.strided or array.is_contiguous():
            return array
        strides = array.stride()
    else:
        array = numpy.asarray(array)
        if array.flags.c_contiguous or any(n < 0 or n % array.itemsize for n in array.strides):
            return array
        strides = tuple(stride // array.itemsize for stride in array.strides)
    shape = [size if stride else 1 for size, stride in zip(array.shape, strides, strict=True)]
    span = 1 + sum((size - 1) * stride for size, stride in zip(shape, strides, strict=True))
    if span < math.prod(shape):  # the rows overlap
        shape, strides = [span], (1,)
    if math.prod(shape) == math.prod(array.shape):
        return array
    if isinstance(array, Tensor):
        return array.detach().as_strided(shape, strides)
    return as_strided(array, shape, [stride * array.itemsize for stride in strides])


def fingerprints(arrays: Sequence[Any], max_bytes: int = MAX_BYTES) -> list[Any]:
    """Return for each array, tensor or generator a value that changes with its content.

    Args:
        max_bytes: at most so much of each is read.
    """
    wait_if_pinned(arrays)
    found: list[Any] = [None] * len(arrays)
    parts = {}
    for index, array in enumerate(arrays):
        if not isinstance(array, Tensor):
            found[index] = _content_of(array, max_bytes)
        elif is_readable(array):
            whole = without_repeats(local_tensor(array).detach())
            part = _spread(whole, max_bytes).resolve_conj().resolve_neg()
            version = _version_of(array) if part.nbytes < whole.nbytes else 0
            found[index] = array.dtype, array.shape, version
            # Only a parameter moves to another device, whose checksum must be the same.
            if type(array) is Tensor and array.is_cpu and array.numel():
                found[index] += (hash_of(part.contiguous()),)
            else:
                parts[str(index)] = part
    for key, number in checksums_of(parts).items():
        found[int(key)] += (number,)
    return found


def _spread(array: Any, max_bytes: int) -> Any:
    """Return a view of evenly spaced parts of an array or a tensor, with about so many bytes."""
    if (stride := -(-array.nbytes // max_bytes)) <= 1:
        return array
    if not (array.is_contiguous() if isinstance(array, Tensor) else array.flags.c_contiguous):
        return array[::stride]
    flat, width = array.reshape(-1), _BLOCK * stride
    return flat[: len(flat) // width * width].reshape(-1, width)[:, :_BLOCK]


def _content_of(value: Any, max_bytes: int) -> Any:
    """Return a checksum of an array, or the state of a generator."""
    if isinstance(value, numpy.ndarray):
        data = numpy.ascontiguousarray(_spread(without_repeats(value), max_bytes)).reshape(-1)
        is_plain = not data.dtype.hasobject and data.size
        return value.dtype, value.shape, hash_of(data.view("u1").data if is_plain else b"")
    if isinstance(value, numpy.random.Generator):
        return repr(value.bit_generator.state)
    if isinstance(value, numpy.random.RandomState):
        return repr(value.get_state(legacy=False))
    if isinstance(value, random.Random):
        return random.Random.getstate(value)
    return hash_of(value.get_state().numpy().data if isinstance(value, torch.Generator) else value)


def _version_of(tensor: Tensor) -> int:
    return 0 if tensor.is_inference() else version_of(tensor)


def items_of(value: Any) -> Any:
    """Return the elements or the attributes of a value as a sequence."""
    is_container = issubclass(type(value), CONTAINERS)
    return elements_of(value) if is_container else list(attributes_of(value).values())


def has_pinned(value: Any, depth: int = 3) -> bool:
    """Return whether a value or one of its nearer parts is in pinned memory."""
    if issubclass(type(value), (Tensor, numpy.ndarray)):
        return is_pinned(value)
    is_open = depth and type(value) not in ATOMS and not issubclass(type(value), OPAQUE)
    parts = items_of(value)[:NUM_SAMPLED] if is_open else ()
    return any(has_pinned(part, depth - 1) for part in parts)
