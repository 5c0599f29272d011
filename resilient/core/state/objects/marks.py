"""Shows whether an object has changed, without a copy of its content.

A `Mark` is exact. One walk finds all containers, arrays and tensors of the object. A later
comparison then needs no walk: it compares the identities of all elements, and a checksum of each
array. So it sees a change at any depth, and a write through `.data` or through a view of NumPy.

A *glance* reads only a sample. It shows early most of what a mark would show later.
"""

import math
import random
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import chain, compress, repeat
from operator import attrgetter, is_not
from types import MethodType
from typing import Any

import numpy
import torch
from numpy.lib.stride_tricks import as_strided
from torch import Tensor, nn

from resilient.core.state.encoding import is_pinned, wait_if_pinned
from resilient.core.state.fingerprint import checksums_of, hash_of
from resilient.core.state.objects.walk import (
    ATOMS,
    CODE,
    CONTAINERS,
    GENERATORS,
    IS_CODE,
    OPAQUE,
    UNREADABLE,
    Classifier,
    attributes_of,
    elements_of,
    has_slots,
    is_constant,
    is_readable,
    variables_of,
    walk,
)
from resilient.core.torch_private.tensors import local_tensor, module_dicts, version_of

MAX_COMPARED = 4096
"""The size up to which all elements of a container or an array are in a glance."""

NUM_SAMPLED = 64
"""The number of elements in a glance at a larger container or array, or at a tensor."""

NUM_OPENED = 8
"""The number of objects that are looked into, if a container has more than `NUM_SAMPLED`."""

MAX_COST = 1 << 30
"""The cost beyond which a mark gives up, because a recovery would wait for it. A cost is the number
of bytes whose checksum takes about as long."""

_ELEMENT_COST, _OBJECT_COST, _ARRAY_COST = 1 << 7, 1 << 12, 1 << 16

GLANCE_COST = _ARRAY_COST
"""Below this cost, the comparison of a mark is faster than a glance."""

_form_of = attrgetter("dtype", "shape")


class Mark:
    """The content of an object at one time.

    Attributes:
        cost: that of a comparison; see `MAX_COST`.
        num_bytes: the part of the cost that is the content of arrays and tensors.
        is_too_large: the mark has given up, and shows no change.
        unread: the code and the native objects at which the walk has ended, and the classes of the
            parts, each after a path, by id.
        has_native: there are such native objects.
        tensors: each tensor after its path.
    """

    def __init__(self, value: Any, classifier: Classifier, path: str = "") -> None:
        self.cost = self.num_bytes = 0
        self.is_too_large = self.has_native = False
        self.unread: dict[int, tuple[str, Any]] = {}
        self.tensors: list[tuple[str, Tensor]] = []
        self._views: list[Any] = []  # each shows the current elements of a container
        self._plain: list[Any] = []  # objects that have the rest in their `__dict__`
        self._others: list[Any] = []  # objects that only a loop in Python can read
        self._on_host: list[Any] = []  # arrays, tensors and generators
        self._on_device: list[Tensor] = []
        for place, part, ruling in walk(path, value, classifier.classify):
            if ruling in (UNREADABLE, IS_CODE):
                self.unread[id(part)] = place, part
                self.has_native |= ruling == UNREADABLE
            elif ruling.is_entered and not is_constant(part):
                self._add(place, part)
                self.unread[id(type(part))] = place, type(part)
            if self.cost > MAX_COST:
                self.is_too_large, self.unread, self.tensors, self._plain = True, {}, [], []
                self._views, self._others, self._on_host, self._on_device = [], [], [], []
                break
        self._elements, self._contents = self._read_elements(), self._read_contents()
        self._device_sums = _checksums(self._on_device)

    @classmethod
    def of_all(cls, marks: Iterable[Mark]) -> Mark:
        """Return one mark for the current content of several objects, without another walk."""
        joint = cls(None, Classifier())
        for mark in marks:
            joint.tensors += mark.tensors
            joint._views += mark._views
            joint._plain += mark._plain
            joint._others += mark._others
            joint._on_device += mark._on_device  # they share one wait
        joint._elements, joint._device_sums = joint._read_elements(), _checksums(joint._on_device)
        joint._contents = joint._read_contents()
        return joint

    def _add(self, path: str, part: Any) -> None:
        kind = type(part)
        if issubclass(kind, Tensor):
            self.tensors.append((path, part))
            local = local_tensor(part)
            (self._on_host if local.is_cpu else self._on_device).append(part)
            self._charge_array(without_repeats(local).nbytes)
        elif issubclass(kind, numpy.ndarray) and part.dtype == object:
            self._others.append(part)
            self.cost += _OBJECT_COST * part.size
        elif issubclass(kind, (numpy.ndarray, bytearray, *GENERATORS)):
            if not _is_read_only(part):
                self._on_host.append(part)
                size = len(part) if kind is bytearray else 0
                size += without_repeats(part).nbytes if issubclass(kind, numpy.ndarray) else 0
                self._charge_array(size)
        else:
            self._add_holder(part)

    def _charge_array(self, num_bytes: int) -> None:
        self.cost += _ARRAY_COST + num_bytes
        self.num_bytes += num_bytes

    def _add_holder(self, holder: Any) -> None:
        """Add a container, or an object with attributes."""
        kind = type(holder)
        base = next((base for base in CONTAINERS if issubclass(kind, base)), None)
        self.cost += _ELEMENT_COST * (base.__len__(holder) if base else 0)
        if self.cost > MAX_COST:
            return
        parts = [*elements_of(holder), *variables_of(holder).values()]
        num_atoms = sum(map(ATOMS.__contains__, map(type, parts)))
        self.cost += _OBJECT_COST * (len(parts) - num_atoms) + _ELEMENT_COST
        if base is dict:
            order = OrderedDict if issubclass(kind, OrderedDict) else dict
            self._views += order.keys(holder), dict.values(holder)
        if kind in (list, set, deque):
            self._views.append(holder)
        elif kind not in CONTAINERS:
            is_plain = base in (None, dict) and _has_only_a_dict(holder)
            (self._plain if is_plain else self._others).append(holder)

    @property
    def has_arrays(self) -> bool:
        """Whether it has arrays, tensors or generators on the host. `of_all` leaves these out."""
        return bool(self._on_host)

    def _read_elements(self) -> list[Any]:
        dicts = list(map(object.__getattribute__, self._plain, repeat("__dict__")))
        views = [*self._views, *dicts, *map(dict.values, dicts)]
        for other in self._others:
            attributes = variables_of(other)
            views += attributes, attributes.values(), elements_of(other)
        return [*map(len, views), *chain.from_iterable(views)]

    def _read_contents(self) -> list[Any]:
        wait_if_pinned(self._on_host)
        return [*map(_content_of, self._on_host), *map(_form_of, self._on_device)]

    def has_changed(self) -> bool:
        """Return whether the object has changed since then. This waits for the device."""
        if not _are_same(self._elements, self._read_elements()):
            return True
        if self._contents != self._read_contents():
            return True
        return bool(self._on_device) and self._device_sums != _checksums(self._on_device)


def _has_only_a_dict(holder: Any) -> bool:
    """Return whether `variables_of` returns the `__dict__` of an object."""
    with suppress(AttributeError):
        is_usual = not issubclass(type(holder), CODE) and not has_slots(type(holder))
        return is_usual and type(object.__getattribute__(holder, "__dict__")) is dict
    return False


def is_same(first: Any, now: Any) -> bool:
    """Return whether two objects are the same one, or are equal and cannot change."""
    if first is now or type(first) is not type(now):
        return first is now
    if isinstance(first, tuple):
        return _are_same(first, now)
    return (is_constant(first) or isinstance(first, MethodType)) and bool(first == now)


def _are_same(first: Sequence[Any], now: Sequence[Any]) -> bool:
    if len(first) != len(now):
        return False
    places = compress(range(len(now)), map(is_not, first, now))
    return all(is_same(first[place], now[place]) for place in places)


def _is_read_only(array: Any) -> bool:
    """Return whether no view can write to an array, as with a file that is mapped for reading."""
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


def _content_of(value: Any) -> Any:
    """Return a checksum of an array or of a tensor in host memory, or the state of a generator."""
    if isinstance(value, Tensor):
        return value.dtype, value.shape, _checksums([value])
    if isinstance(value, numpy.ndarray):
        data = numpy.ascontiguousarray(without_repeats(value)).reshape(-1)
        is_plain = not data.dtype.hasobject and data.size
        return value.dtype, value.shape, hash_of(data.view("u1").data if is_plain else b"")
    if isinstance(value, numpy.random.Generator):
        return repr(value.bit_generator.state)
    if isinstance(value, numpy.random.RandomState):
        return repr(value.get_state(legacy=False))
    if isinstance(value, random.Random):
        return random.Random.getstate(value)
    return hash_of(value.get_state().numpy().data if isinstance(value, torch.Generator) else value)


def _checksums(tensors: list[Tensor]) -> dict[str, int]:
    return checksums_of(
        {
            str(index): without_repeats(local_tensor(tensor).detach()).resolve_conj().resolve_neg()
            for index, tensor in enumerate(tensors)
            if is_readable(tensor)
        }
    )


def _version_of(tensor: Tensor) -> int:
    return 0 if tensor.is_inference() else version_of(tensor)


# ---------------------------------------------------------------- glances


def glance_at(
    value: Any, is_open: Callable[[Any], bool] = lambda value: True, depth: int = 4
) -> Any:
    """Return something that usually compares unequal after the value has changed.

    A glance is cheap for a value of any size, because it reads only a sample. So it can show that a
    value has changed, but never that it has not.

    Args:
        is_open: returns whether to look into an object. If not, only its identity counts.
    """
    kind = type(value)
    if kind in ATOMS:
        return value if value == value else "nan"
    if not depth or not is_open(value) or issubclass(kind, OPAQUE):
        return id(value)
    if issubclass(kind, Tensor):
        return _glance_at_tensor(value)
    if issubclass(kind, numpy.ndarray):
        return id(value), _sample_of(numpy.asarray(value))
    if issubclass(kind, GENERATORS):
        return _content_of(value)
    items = items_of(value)
    if not items and not issubclass(kind, (dict, list, tuple, set, deque)):
        return id(value)
    length = len(items)
    some = tuple(items if length <= MAX_COMPARED else items[:: length // NUM_SAMPLED])
    if ATOMS.issuperset(map(type, some)):
        return length, some
    if length <= NUM_SAMPLED:
        return [glance_at(item, is_open, depth - 1) for item in some]
    opened = some[:: len(some) // NUM_OPENED]
    return length, list(map(id, some)), [glance_at(item, is_open, depth - 1) for item in opened]


def _glance_at_tensor(tensor: Tensor) -> tuple[Any, ...]:
    """Return the identity and the version of a tensor, and some elements if they are at hand."""
    version = _version_of(tensor)
    is_dense = type(tensor) is Tensor and is_readable(tensor) and tensor.is_contiguous()
    if not (is_dense and tensor.is_cpu):
        return id(tensor), version
    sample = tensor.detach().view(-1)[:: max(1, tensor.numel() // NUM_SAMPLED)]
    return id(tensor), version, repr(sample.tolist())


def items_of(value: Any) -> Any:
    """Return the elements or the attributes of a value as a sequence."""
    is_container = issubclass(type(value), CONTAINERS)
    return elements_of(value) if is_container else list(attributes_of(value).values())


def ids_in(values: Sequence[Any], depth: int = 4) -> set[int]:
    """Return the identities of the objects that can change, and of those that they contain."""
    by_id = {id(value): value for value in values if type(value) not in ATOMS}
    ids, parts = set(by_id), []
    for value in by_id.values():
        if issubclass(type(value), nn.Module):
            ids.update(map(id, module_parts(value)))
        elif depth:
            parts += items_of(value)[:MAX_COMPARED]
    return ids | ids_in(parts, depth - 1) if depth else ids


def module_parts(module: nn.Module) -> list[Any]:
    """Return the parameters and the submodules of a module, at all levels."""
    params, submodules = module_dicts(module)
    children = [child for child in submodules.values() if child is not None]
    below = [part for child in children for part in module_parts(child)]
    return [*params.values(), *children, *below]


def has_pinned(value: Any, depth: int = 3) -> bool:
    """Return whether a value or one of its nearer parts is in pinned memory."""
    if issubclass(type(value), (Tensor, numpy.ndarray)):
        return is_pinned(value)
    is_open = depth and type(value) not in ATOMS and not issubclass(type(value), OPAQUE)
    parts = items_of(value)[:NUM_SAMPLED] if is_open else ()
    return any(has_pinned(part, depth - 1) for part in parts)


def _sample_of(array: numpy.ndarray) -> bytes:
    stride = 1 if array.size <= MAX_COMPARED else array.size // NUM_SAMPLED
    return array.flat[::stride].tobytes()
