"""Converts the values of protected objects to bytes, and back to objects.

**A restored value has the identity that it would have without the fault.** The script may have
other names for a list or a tensor that it changes in place, so such an object must be filled. But
if the script has put another object in its place, the first one may be a constant or a view of the
data, and must stay as it is. So the objects are noted at the points at which a restore happens,
which are called *anchors*. A saved value says whether it is still the object of an anchor.

A saved state never runs code. It can only create enums, objects of the script's classes, and
objects from the packages of the classes that were passed to `job.protect`, unless these belong to
Python, torch or a framework, and torch's distributions. Their constructors are not called. It can
refer to a function of the script, and to an operator of torch.
"""

import datetime
import math
import random
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from copy import copy
from enum import Enum
from operator import length_hint
from pathlib import Path, PurePath
from types import BuiltinFunctionType, FunctionType, MethodType, SimpleNamespace
from typing import Any

import numpy
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from resilient.core.builtin_types import DICTS, FROZEN_DICTS
from resilient.core.imports import is_script_module
from resilient.core.state.encoding import (
    Node,
    decode,
    encode,
    nodes_of_tensors,
    pack,
    tensor_of_node,
    unpack,
)
from resilient.core.state.objects.aliases import NO_ALIASES, Aliases, key_of_alias
from resilient.core.state.objects.views import Place, Views
from resilient.core.state.objects.walk import (
    ATOMS,
    CONTAINERS,
    GENERATORS,
    MAX_OPENED,
    OPAQUE,
    attributes_of,
    is_constant,
)
from resilient.core.state.snapshot import on_device
from resilient.core.torch_private.tensors import is_dtensor
from resilient.errors import ConfigError

MAX_DEPTH = 64
"""The levels of containers and objects in one value. Each takes up to eight frames of Python."""

USUAL_DEPTH = 20
"""A value with more levels is measured before it is converted."""

MAX_DEEP_PARTS = 100_000
"""The containers and objects in such a value. A part is copied for each path that leads to it, so
each level of shared parts can double their number."""

MAX_VISITS = 4
"""An anchor enters an object only under so many paths, because a graph has countless ones."""

ELEMENT_SIZE, CONTAINER_SIZE, MIN_ARRAY_SIZE = 1 << 6, 1 << 8, 1 << 12
"""The sizes in `charged_size`. Python encodes each part by itself, and copies each tensor."""

SET_UP = "protect"
"""The anchor with the objects that the setup has made."""

_KIND = "\0kind"  # the key that tags a dict which stands for an object
_TIMES: dict[str, Any] = {k.__name__: k for k in (datetime.datetime, datetime.date, datetime.time)}
_BUILTIN_FACTORIES = (None, int, float, list, dict, set, str)


class _Deep(Exception):
    """A value has more levels than its conversion was allowed to enter."""


class Converter:
    """Converts objects to values that `encoding.pack` accepts, and back.

    The *path* of a value is its place, such as "stats.meters.loss".

    Attributes:
        learns: the classes that `to_plain` and `set_anchor` meet may be created later, even if they
            belong to a library or to a function. This is set while the objects are being protected.
        packages: their classes may be created like those of the script, wherever they are.
        name_of, object_named: convert between the objects that each call of the train function
            has, and their names. A saved value has only the name of such an object.
        link_of: returns such a name for an object whose content is saved as well. It returns as a
            copy if `object_named` gives None.
        seen, made: the first path of each object that `to_plain` has met, by its id, and the object
            that `from_plain` has returned for each path. With these, an object that has several
            paths returns as one. None: it returns as several copies.
        views: knows the tensors and arrays that share their memory.

    Args:
        is_foreign: returns whether an object is restored in another way, as a parameter is.
        copied: the paths below which an alias is kept with its content, unless it is a key.
    """

    def __init__(
        self,
        is_foreign: Callable[[Any], bool] = lambda value: False,
        aliases: Aliases = NO_ALIASES,
        copied: Iterable[str] = (),
    ) -> None:
        self._aliases, self._copied = aliases, tuple(f"{path}." for path in copied)
        self.learns = True
        self.packages: set[str] = set()
        self.is_foreign = is_foreign
        self.name_of: Callable[[Any], str | None] = lambda value: None
        self.link_of: Callable[[Any], str | None] = lambda value: None
        self.seen: dict[int, tuple[str, Any]] | None = None
        self.made: dict[str, Any] | None = None
        self.views = Views()
        self.object_named: Callable[[str], Any] = lambda name: None
        self._known: dict[str, type] = {"types:SimpleNamespace": SimpleNamespace}
        self._anchors: dict[str, dict[str, Any]] = {}  # the objects by path, for each anchor

    def set_anchor(self, anchor: str, values: Iterable[tuple[str, Any]]) -> None:
        """Note the objects that are at these paths and below them now."""
        found = self._anchors[anchor] = {}

        def note(path: str, value: Any, depth: int) -> None:
            if type(value) in ATOMS or depth > MAX_DEPTH or len(found) > limit:
                return
            found[path] = value
            num_visits[id(value)] += 1
            if num_visits[id(value)] > MAX_VISITS:
                return
            if self.learns and (is_plain_object(value) or isinstance(value, (Enum, tuple))):
                self._name_of(type(value), path)
            if isinstance(value, (list, tuple, deque)) and len(value) > MAX_OPENED:
                return
            if not self.is_foreign(value) and len(parts := self._parts_of(value)) <= MAX_OPENED:
                for key, part in parts.items():
                    note(f"{path}.{key}", part, depth + 1)

        for path, value in values:  # a data set must not use up the limit of the values after it
            limit, num_visits = len(found) + 10 * MAX_OPENED, Counter[int]()
            note(path, value, 0)

    def allow(self, kind: type) -> None:
        """Let a saved value create objects of a class."""
        self._known[f"{kind.__module__}:{kind.__qualname__}"] = kind

    def arrays(self) -> Iterator[tuple[str, Any, bool]]:
        """Yield the tensors and arrays of all anchors; see `Views.bases`."""
        for anchor, found in self._anchors.items():
            for path, value in found.items():
                if isinstance(value, (Tensor, numpy.ndarray)) and not self.is_foreign(value):
                    yield f"{path} at {anchor}", value, anchor == SET_UP

    def anchored(self) -> list[tuple[str, Any]]:
        """Return the objects of all anchors, each after its path."""
        return [item for found in self._anchors.values() for item in found.items()]

    def _parts_of(self, value: Any) -> dict[Any, Any]:
        parts = parts_of(value)
        return self._aliases.name_keys(parts) if isinstance(value, DICTS) else parts

    def to_plain(self, value: Any, path: str) -> Any:
        """Return the value with a tagged dict in place of each object. Tensors are not copied.

        Raises:
            ConfigError: a new process could not create one of the objects, or they lie too deep.
        """
        if type(value) in ATOMS:
            return value
        try:
            return self._plain(value, path, USUAL_DEPTH)
        except _Deep:
            pass  # only such a value is worth a measurement
        check_shape(value, path, lambda value: {} if self.is_foreign(value) else parts_of(value))
        try:
            return self._plain(value, path, MAX_DEPTH)
        except _Deep:  # the cycle leads through an object that is restored in another way
            raise ConfigError(f"{path} contains itself: protect its parts instead") from None

    def _plain(self, value: Any, path: str, depth: int) -> Any:
        """Return `to_plain` for a part, which may have `depth` further levels."""
        if type(value) in ATOMS:
            return value
        if depth < 0:
            raise _Deep
        if (name := self.name_of(value)) is not None:
            return {_KIND: "named", "name": name}
        plain = self._plain_object(value, path, depth)
        if (name := self.link_of(value)) is not None:
            return {_KIND: "linked", "name": name, "value": plain}
        if self.seen is None or is_constant(value) or isinstance(value, tuple):
            return plain
        first, _ = self.seen.setdefault(id(value), (path, value))
        return plain if first == path else {_KIND: "same", "path": first, "value": plain}

    def _plain_object(self, value: Any, path: str, depth: int) -> Any:
        anchor = next(
            (name for name, element in self._anchors.items() if element.get(path) is value), None
        )
        # A restore can come before the script has reached a later anchor.
        is_from_set_up = anchor == next(iter(self._anchors), "")
        alias = None if is_from_set_up else self._aliases.name_of(value)
        if alias and not f"{path}.".startswith(self._copied):
            return {_KIND: "alias", "name": alias}
        if anchor is not None and self.is_foreign(value):
            return {_KIND: "anchored", "anchor": anchor}
        if type(value) in (Tensor, numpy.ndarray):
            content = value if anchor == SET_UP else self._plain_array(value)
        else:
            content = self._content(value, path, depth, is_anchored=anchor is not None)
        return {_KIND: "anchored", "anchor": anchor, "value": content} if anchor else content

    def _plain_array(self, array: Any) -> Any:
        """Return a new tensor or array, with what its content does not show."""
        plain = array
        if (place := self.views.places.get(id(array))) is not None:
            plain = {_KIND: "view", "place": tuple(place), "value": array}
        if type(array) is Tensor and array.requires_grad and array.is_leaf:
            return {_KIND: "trained", "grad": array.grad, "value": plain}
        return plain

    def _content(self, value: Any, path: str, depth: int, *, is_anchored: bool) -> Any:
        kind = type(value)
        is_new_scheduler = isinstance(value, LRScheduler) and not is_anchored
        if isinstance(value, (nn.Module, Optimizer)) or is_new_scheduler:
            raise ConfigError(
                f"{path} is a {kind.__name__} inside another object: create it before "
                "job.protect(), pass it under a name of its own, and leave it in its place"
            )
        if is_generator(value):
            return {_KIND: "generator", "value": read_generator(value)}
        if isinstance(value, PurePath):
            return {_KIND: "path", "value": str(value)}
        if kind in _TIMES.values():
            return {_KIND: kind.__name__, "value": value.isoformat()}
        if kind is datetime.timedelta:
            return {_KIND: "timedelta", "value": (value.days, value.seconds, value.microseconds)}
        if kind is range:
            return {_KIND: "range", "value": (value.start, value.stop, value.step)}
        if kind is MethodType and self._is_method_of_script(value):
            owner = self._plain(value.__self__, f"{path}.0", depth - 1)
            return {_KIND: "method", "value": (owner, value.__name__)}
        if kind in (FunctionType, BuiltinFunctionType):
            name = f"{value.__module__}:{value.__name__}"
            return {_KIND: "function", "name": name} if _function_named(name) is value else value
        if isinstance(value, Enum):
            return {_KIND: self._name_of(kind, path), "value": value.name}
        if kind in (list, tuple, deque) and ATOMS.issuperset(map(type, value)):
            return value
        parts = self._parts_of(value)
        if not ATOMS.issuperset(map(type, parts.values())):
            parts = {k: self._plain(value, f"{path}.{k}", depth - 1) for k, value in parts.items()}
        if kind is deque:
            return deque(parts.values(), value.maxlen)
        if kind in (list, tuple):
            return kind(parts.values())
        if kind in (*DICTS, OrderedDict, Counter):
            return kind(parts)
        if kind is defaultdict:
            return self._plain_defaultdict(value, parts, path, is_anchored=is_anchored)
        if is_plain_object(value) or (isinstance(value, tuple) and hasattr(kind, "_fields")):
            return {_KIND: self._name_of(kind, path), "value": parts}
        return value  # `pack` accepts it or names it

    def _is_method_of_script(self, method: MethodType) -> bool:
        """Return whether the object of a method has a name, and `_method_of` finds it there."""
        has_name = self.name_of(method.__self__) is not None
        return has_name and _method_of(method.__self__, getattr(method, "__name__", "")) == method

    def _plain_defaultdict(self, value: Any, parts: Any, path: str, *, is_anchored: bool) -> Any:
        """Return the converted items of a defaultdict in a form that also restores its factory."""
        factory = value.default_factory
        if factory in _BUILTIN_FACTORIES:
            return defaultdict(factory, parts)
        if isinstance(factory, type):
            return {_KIND: "defaultdict", "factory": self._name_of(factory, path), "value": parts}
        # An anchored object keeps its factory. `pack` names any other one.
        return parts if is_anchored else value

    def from_plain(self, value: Any, path: str) -> Any:
        """Return the objects for a result of `to_plain`. Dicts in the argument are changed.

        Raises:
            ConfigError: the value names a class that must not be created.
        """
        made = self._from_plain(value, path)
        if self.made is not None and type(made) not in ATOMS:
            self.made[path] = made
        return made

    def _from_plain(self, value: Any, path: str) -> Any:
        if type(value) in (list, tuple, deque):
            if ATOMS.issuperset(map(type, value)):
                return copy(value)
            items = [self.from_plain(item, f"{path}.{index}") for index, item in enumerate(value)]
            return deque(items, value.maxlen) if type(value) is deque else type(value)(items)
        if type(value) in FROZEN_DICTS:
            return type(value)(self.from_plain(dict(value), path))
        if not isinstance(value, dict):
            return value
        if _KIND not in value:
            parts = {
                self._aliases.find(key): self.from_plain(item, f"{path}.{key}")
                for key, item in value.items()
            }
            return fill(value, parts)
        return self._from_tagged(value, path)

    def _from_tagged(self, value: dict[str, Any], path: str) -> Any:
        name, saved = value[_KIND], self.from_plain(value.get("value"), path)
        if name == "anchored":
            there = self._anchors.get(value["anchor"], {}).get(path)
            return fill(there, saved) if "value" in value else there
        if name == "view":
            return self.views.restore(Place(*value["place"]), saved)
        if name == "trained":
            trained = saved.detach().requires_grad_()
            trained.grad = value["grad"]
            return trained
        if name == "alias":
            return self._aliases.find(value["name"])
        if name == "linked":
            return saved if (linked := self.object_named(value["name"])) is None else linked
        if name == "same":
            return (self.made or {}).get(value["path"], saved)
        if name == "named":
            return self.object_named(value["name"])
        if name == "function":
            if (function := _function_named(value["name"])) is None:
                raise ConfigError(
                    f"{path} was the function {value['name']}, which the script lacks"
                )
            return function
        if name == "method":
            return _method_of(*saved)
        if name in _TIMES:
            return _TIMES[name].fromisoformat(saved)
        if name in ("timedelta", "range"):
            return (range if name == "range" else datetime.timedelta)(*saved)
        if name == "generator":
            return _make_generator(*saved)
        if name == "path":
            return Path(saved)
        kind: Any = self._find(value["factory"] if name == "defaultdict" else name)
        if kind is None:
            raise ConfigError(f"the saved state has an object of {name}, which the script lacks")
        if name == "defaultdict":
            return defaultdict(kind, saved)
        if issubclass(kind, Enum):
            return kind[saved]
        if issubclass(kind, tuple):
            return tuple.__new__(kind, saved.values())
        made = (SimpleNamespace if issubclass(kind, SimpleNamespace) else object).__new__(kind)
        for attribute, item in saved.items():
            object.__setattr__(made, attribute, item)
        return made

    def _name_of(self, kind: type, path: str) -> str:
        name = f"{kind.__module__}:{kind.__qualname__}"
        if self.learns:
            self.allow(kind)
        if self._find(name) is None:
            raise ConfigError(
                f"{path} is a {kind.__name__}, which a new process could not create: create such "
                "an object before job.protect(), or keep only its numbers and tensors"
            )
        return name

    def _find(self, name: str) -> type | None:
        """Return the class with this name, if a saved state may create objects of it."""
        module, _, qualified = name.partition(":")
        if name in self._known or module not in sys.modules:
            return self._known.get(name)
        found: Any = sys.modules[module]
        for part in qualified.split("."):
            found = getattr(found, "__dict__", {}).get(part)
        if not isinstance(found, type) or found.__module__ != module:
            return None
        is_of_script = is_script_module(module) or module.partition(".")[0] in self.packages
        is_value = issubclass(found, Enum) or module.startswith("torch.distributions.")
        return found if is_of_script or is_value else None


def _method_of(owner: Any, name: str) -> MethodType | None:
    """Return a method that the script has defined, or None."""
    function = getattr(type(owner), name, None)
    is_own = type(function) is FunctionType and is_script_module(function.__module__)
    return MethodType(function, owner) if function and is_own else None


def _function_named(name: str) -> Any:
    """Return a global function of the script or an operator of torch, or None."""
    module, _, attribute = name.partition(":")
    found = getattr(sys.modules.get(module), "__dict__", {}).get(attribute)
    if module in ("torch._C._nn", "torch.nn.functional"):
        found = vars(nn.functional).get(attribute)
    elif not (
        is_script_module(module) or (module == "torch" and type(found) is BuiltinFunctionType)
    ):
        return None
    return found if type(found) in (FunctionType, BuiltinFunctionType) else None


def fill(there: Any, value: Any) -> Any:
    """Give `there` the content of `value`, and return it. Return `value` if it does not fit."""
    if isinstance(there, dict) and isinstance(value, dict):
        there.clear()
        for key, item in value.items():  # `update` of a Counter would count the items
            there[key] = item
    elif isinstance(there, Tensor) and isinstance(value, Tensor) and there.shape == value.shape:
        there.data.copy_(value)
        if value.requires_grad and there.is_leaf:
            there.requires_grad_().grad = value.grad
    elif type(there) is not type(value):
        return value
    elif isinstance(there, numpy.ndarray) and there.shape == value.shape:
        if there.flags.writeable:
            there[...] = value
    elif isinstance(there, (list, deque, set)):
        there.clear()
        (there.update if isinstance(there, set) else there.extend)(value)
    elif is_generator(there):
        write_generator(there, read_generator(value)[1])
    elif is_plain_object(there):
        for name in attributes_of(there).keys() - attributes_of(value).keys():
            object.__delattr__(there, name)
        for name, item in attributes_of(value).items():
            object.__setattr__(there, name, item)
    else:
        return value
    return there


def check_shape(value: Any, path: str, parts_of: Callable[[Any], Mapping[Any, Any]]) -> None:
    """Raise ConfigError if a value contains itself, or has too many levels or parts.

    This enters each part once, and needs no recursion.
    """
    measured: dict[int, tuple[int, int, Any]] = {}  # levels, parts, and the object, by its id
    entered: set[int] = set()
    stack: list[tuple[Any, Any, list[Any], Iterator[tuple[Any, Any]]]] = []

    def enter(key: Any, part: Any) -> None:
        inner = {name: value for name, value in parts_of(part).items() if type(value) not in ATOMS}
        entered.add(id(part))
        stack.append((key, part, [*inner.values()], iter(inner.items())))

    enter(path, value)
    while stack:
        _, whole, inner, rest = stack[-1]
        key, part = next(
            ((key, value) for key, value in rest if id(value) not in measured), (None, None)
        )
        if part is None:
            below = [measured[id(value)] for value in inner]
            num_levels = 1 + max((value[0] for value in below), default=0)
            measured[id(whole)] = (
                num_levels,
                min(1 + sum(value[1] for value in below), 2**63),
                whole,
            )
            stack.pop()
        elif id(part) in entered:
            place = ".".join([*(str(value[0]) for value in stack[:USUAL_DEPTH]), str(key)])
            raise ConfigError(f"{place} contains itself: protect its parts instead")
        else:
            enter(key, part)
    num_levels, num_parts, _ = measured[id(value)]
    if num_levels > MAX_DEPTH:
        raise ConfigError(
            f"{path} has {num_levels:,} levels, and the limit for a protected value is "
            f"{MAX_DEPTH}: keep a flat list in its place"
        )
    if num_parts > MAX_DEEP_PARTS:
        raise ConfigError(
            f"{path} has {num_levels} levels with {num_parts:,} parts, because a shared part "
            f"counts at each of its places. The limit for a value of more than {USUAL_DEPTH} "
            f"levels is {MAX_DEEP_PARTS:,}: keep each part in one place"
        )


def content_of(plain: Any, tensor_at: Callable[[str], Any]) -> Any:
    """Return a result of `Converter.to_plain` without its tags, and so without any classes.

    An object becomes a dict of its attributes, and a reference to another protected object None.

    Args:
        tensor_at: returns the parameter or the buffer with this key, for an alias.
    """
    while isinstance(plain, dict) and _KIND in plain:
        if plain[_KIND] == "alias":
            return tensor_at(key_of_alias(plain["name"]))
        plain = plain.get("value")
    if isinstance(plain, dict):
        return {key: content_of(value, tensor_at) for key, value in plain.items()}
    if isinstance(plain, (list, tuple, deque)):
        items = [content_of(value, tensor_at) for value in plain]
        return tuple(items) if isinstance(plain, tuple) else items
    return plain


def dump(value: Any, path: str, max_bytes: float = math.inf) -> bytes:
    """Return a plain value as bytes, with the content of its tensors. This waits for the device.

    Returns:
        b"" if its tensors and arrays have more than `max_bytes`, or if one of them is a DTensor.
    """
    is_small = max_bytes == math.inf or num_bytes_in(value) <= max_bytes
    packed = pack_small(value, path) if is_small else None
    return encode([packed[0], nodes_of_tensors(packed[1])]) if packed else b""


def pack_small(value: Any, path: str) -> tuple[Node, list[Tensor]] | None:
    """Return the node and the tensors that `dump` encodes, or None if one is a DTensor."""
    tensors: list[Tensor] = []

    def put(key: str, tensor: Tensor) -> str:
        tensors.append(tensor)
        return str(len(tensors) - 1)

    node = pack(value, path, put)
    return None if any(map(is_dtensor, tensors)) else (node, tensors)


def load(data: bytes) -> Any:
    """Return the plain value for a result of `dump`."""
    node, tensors = decode(data)
    return unpack(node, lambda key, kind: on_device(tensor_of_node(tensors[int(key)]), kind))


def num_bytes_in(value: Any, depth: int = 2 * USUAL_DEPTH) -> int:
    """Return the size of the tensors and arrays in a container."""
    if isinstance(value, (Tensor, numpy.ndarray)):
        return int(value.nbytes)
    if isinstance(value, dict):
        value = dict.values(value)
    elif type(value) in FROZEN_DICTS:
        value = value.values()
    elif not isinstance(value, (list, tuple, deque)):
        return 0
    if not depth or ATOMS.issuperset(map(type, value)):
        return 0
    return sum(num_bytes_in(item, depth - 1) for item in value)


def is_large_result(plain: Any, max_bytes: int = 1 << 20) -> bool:
    """Return whether a converted value has many bytes in tensors of an autograd graph.

    Such a value belongs to its step. No copy could replace it in a further backward pass.
    """
    waiting, num_bytes = [plain], 0
    for value in waiting:
        if isinstance(value, Tensor):
            num_bytes += value.nbytes * (value.grad_fn is not None)
        elif type(value) in _SEQUENCES or type(value) in _MAPPINGS:
            parts = value.values() if type(value) in _MAPPINGS else value
            waiting += () if ATOMS.issuperset(map(type, parts)) else parts
        if num_bytes > max_bytes or len(waiting) > MAX_DEEP_PARTS:
            break
    return num_bytes > max_bytes


def charged_size(plain: Any) -> int:
    """Return the bytes with which a result of `Converter.to_plain` counts against a limit.

    Many small parts take far longer to encode than one tensor with their bytes, so they count more.
    """
    if isinstance(plain, (Tensor, numpy.ndarray)):
        return max(int(plain.nbytes), MIN_ARRAY_SIZE)
    if isinstance(plain, (str, bytes, bytearray)):
        return len(plain)
    if type(plain) is dict and _KIND in plain:
        return charged_size(plain.get("value"))
    if type(plain) not in (*CONTAINERS, OrderedDict, Counter, defaultdict):
        return 0
    parts = [*plain, *plain.values()] if isinstance(plain, DICTS) else plain
    has_only_numbers = {int, float, bool}.issuperset(map(type, parts))
    inner = 0 if has_only_numbers else sum(map(charged_size, parts))
    return CONTAINER_SIZE + ELEMENT_SIZE * len(plain) + inner


def is_plain_object(value: Any) -> bool:
    """Return whether the attributes of an object are all of its state."""
    kind = type(value)
    is_of_python = kind.__new__ is object.__new__ or issubclass(kind, SimpleNamespace)
    has_attributes = kind.__dictoffset__ != 0 or hasattr(kind, "__slots__")
    return is_of_python and has_attributes and not issubclass(kind, OPAQUE)


def parts_of(value: Any) -> dict[Any, Any]:
    """Return the items of a container or the attributes of a plain object, in a new dict."""
    if isinstance(value, (list, tuple, deque)):
        return dict(enumerate(value))
    if type(value) in _MAPPINGS:
        return dict(value)
    return attributes_of(value) if is_plain_object(value) else {}


# ---------------------------------------------------------------- random number generators


def is_generator(value: Any) -> bool:
    """Return whether this is a random number generator of Python, numpy or torch."""
    return type(value) in GENERATORS


def read_generator(generator: Any) -> tuple[str, Any]:
    """Return the kind and the state of a generator."""
    if isinstance(generator, random.Random):
        return "python", generator.getstate()
    if isinstance(generator, numpy.random.Generator):
        return "numpy", generator.bit_generator.state
    if isinstance(generator, numpy.random.RandomState):
        return "legacy", generator.get_state(legacy=False)
    return generator.device.type, generator.get_state()


def write_generator(generator: Any, state: Any) -> None:
    """Give a generator a state of `read_generator`."""
    if isinstance(generator, random.Random):
        generator.setstate(state)
    elif isinstance(generator, numpy.random.Generator):
        generator.bit_generator.state = state
    else:
        generator.set_state(state)


def _make_generator(kind: str, state: Any) -> Any:
    generator: Any
    if kind in ("numpy", "legacy"):
        algorithms = {kind.__name__: kind for kind in numpy.random.BitGenerator.__subclasses__()}
        bits = algorithms[state["bit_generator"]]()
        generator = (numpy.random.Generator if kind == "numpy" else numpy.random.RandomState)(bits)
    else:
        generator = random.Random() if kind == "python" else torch.Generator(kind)
    write_generator(generator, state)
    return generator


# ---------------------------------------------------------------- the limit of a value

MAX_ENCODED_BYTES = 256 << 20
"""The strings, bytes and items of containers in one value. Unlike tensors, they are encoded at each
step, and the encoder does not survive a failed allocation."""

_ITEM_BYTES = 8
_SEQUENCES = frozenset({list, tuple, deque, set, frozenset})
_MAPPINGS = frozenset({*DICTS, OrderedDict, Counter, defaultdict})
_NUMBERS = ATOMS - {str, bytes}


def sizes_of(plain: Any) -> tuple[int, int, int]:
    """Return the sizes of a result of `Converter.to_plain`. This copies nothing.

    Returns:
        The bytes of its tensors and arrays, the length of its strings and bytes, and the number of
        items in its containers.
    """
    array_bytes = num_characters = num_items = 0
    waiting = [plain]
    for value in waiting:
        kind = type(value)
        if kind in ATOMS:
            num_characters += 0 if kind in _NUMBERS else len(value)
        elif kind in _SEQUENCES or kind in _MAPPINGS:
            if kind is defaultdict and not isinstance(value.default_factory, type | None):
                continue  # it was not converted, so it may have a cycle; `pack` refuses it
            parts = value.values() if kind in _MAPPINGS else value
            num_items += len(parts)
            if kind in _MAPPINGS:
                num_characters += sum(map(length_hint, value))
            if _NUMBERS.issuperset(map(type, parts)):
                continue
            if ATOMS.issuperset(map(type, parts)):
                num_characters += sum(map(length_hint, parts))
            else:
                waiting += parts
        elif isinstance(value, (Tensor, numpy.ndarray)):
            array_bytes += value.nbytes
    return array_bytes, num_characters, num_items


def why_too_large(plain: Any, path: str) -> str:
    """Return the refusal of a result of `Converter.to_plain`, or "" if it is within the limit."""
    _, num_characters, num_items = sizes_of(plain)
    num_bytes = num_characters + _ITEM_BYTES * num_items
    if num_bytes <= MAX_ENCODED_BYTES:
        return ""
    return (
        f"{path} has {num_bytes / 2**20:,.0f} MiB of strings, bytes and Python numbers, and the "
        f"limit for one protected value is {MAX_ENCODED_BYTES >> 20} MiB: keep this data in a "
        "tensor, or in a file"
    )
