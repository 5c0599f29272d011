"""Takes the values of an optimizer apart into plain values and tensors, and builds them again.

No tensor is copied. A value that `encoding.pack` does not know becomes a tuple that begins with
`TAG`:

* A protected parameter, or its `id`, becomes its name.
* A tensor that consists of other tensors, such as a moment with 8 bits, becomes these tensors.
* A sparse tensor becomes its indices and its values.
* A view of another tensor of the optimizer becomes its place in that tensor.
* An object of the optimizer's own package becomes its attributes. So does a tensor of this package
  that has no memory of its own.

A saved state names classes, but imports nothing, and calls no constructor that the script does not
call itself: a tensor is built by `__tensor_unflatten__`, and an object only gets its attributes.
"""

import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Mapping
from functools import cached_property
from itertools import chain, islice
from operator import is_
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy
import torch
from torch import Tensor, UntypedStorage

from resilient.core.builtin_types import DICTS, FROZEN
from resilient.core.state.encoding import Node, unpack
from resilient.core.state.objects.values import is_plain_object
from resilient.core.state.objects.walk import ATOMS, attributes_of
from resilient.core.state.snapshot import on_device
from resilient.core.torch_private.tensors import (
    has_own_dispatch,
    is_dtensor,
    is_traceable_wrapper_subclass,
    is_wrapper,
    local_tensor,
    new_wrapper,
    plain_storage,
    sparse_parts,
    with_local_tensor,
)
from resilient.errors import ConfigError

TAG = "\0optimizer value"

MAX_DEPTH = 20
"""Values that are nested more deeply are taken for a cycle."""

_MAPPINGS = frozenset({*DICTS, OrderedDict, Counter, defaultdict})
_SEQUENCES = frozenset({list, tuple, set, frozenset, deque})

GetTensor = Callable[[str, str, str], Tensor]
"""A function that returns a saved tensor, given the name of its parameter or "", and the arguments
of `encoding.Get`."""


class KnownNames(NamedTuple):
    """The things to which the values of an optimizer may refer by name.

    Attributes:
        parameters: all protected parameters, by name.
        names: their names, by id.
        packages: those that define the class of the optimizer and its bases, except torch.
    """

    parameters: Mapping[str, Tensor]
    names: Mapping[int, str]
    packages: frozenset[str]

    def class_named(self, module: str, name: str) -> type | None:
        """Return a class of which a saved state may create objects, or None."""
        if (module, name) == ("types", "SimpleNamespace"):
            return SimpleNamespace
        found: Any = sys.modules.get(module)
        for part in name.split("."):
            found = getattr(found, "__dict__", {}).get(part)
        if not isinstance(found, type) or found.__module__ != module:
            return None
        return found if module.partition(".")[0] in self.packages or _is_enum(found) else None

    def label_of(self, key: Any, index: int) -> tuple[str, str]:
        """Return the text of a key in a path, and the parameter that the key stands for, or ""."""
        if name := self.names.get(key if type(key) is int else id(key)):
            return name, name
        return str(key if type(key) in ATOMS else index), ""


def _is_enum(kind: type) -> bool:
    """Return whether the objects of a class are constants with names, in Python or in C++."""
    return hasattr(kind, "__members__")


def packages_of(kind: type) -> frozenset[str]:
    """Return `KnownNames.packages` for the class of an optimizer."""
    packages = frozenset(base.__module__.partition(".")[0] for base in kind.__mro__)
    return packages - {"torch", *sys.stdlib_module_names} | packages & {"__main__"}


class ContainerWatch:
    """Shows exactly whether some containers still have the same objects, without a loop in Python.

    Attributes:
        is_blind: a value can change without getting other objects, as an array can.
    """

    def __init__(self) -> None:
        self.is_blind = False
        self._views: list[Collection[Any]] = []
        self._seen: tuple[list[int], list[Any]] | None = None

    def add(self, container: Any) -> None:
        """Also watch a container, or the attributes of an object."""
        if isinstance(container, dict):
            self._views += dict.keys(container), dict.values(container)
        elif isinstance(container, (list, set, deque)):
            self._views.append(container)
        elif not isinstance(container, FROZEN):
            self.is_blind |= hasattr(container, "__slots__")
            self.add(getattr(container, "__dict__", ()))

    def begin(self) -> None:
        """Take the current objects as those to compare with."""
        self._seen = list(map(len, self._views)), list(chain.from_iterable(self._views))

    def has_changed(self) -> bool:
        """Return whether a container has other objects than at `begin`, or `begin` is missing."""
        if self._seen is None or self._seen[0] != list(map(len, self._views)):
            return True
        return not all(map(is_, self._seen[1], chain.from_iterable(self._views)))


class TensorPlace(NamedTuple):
    """The first place at which a `ValueReader` has met a tensor.

    Attributes:
        parameter: the name of the parameter to which the tensor belongs, or "".
        is_inner: the tensor is a part of another one, so its shape says nothing about its elements.
    """

    path: str
    parameter: str
    is_inner: bool


class ValueReader:
    """A pass over the values of an optimizer.

    Attributes:
        places: of the tensors in the results, by id.
        watch: has all containers that were read.

    Args:
        bases: the result of `shared_storages`.
    """

    def __init__(self, known: KnownNames, bases: Mapping[UntypedStorage, Tensor]) -> None:
        self.known, self._bases = known, bases
        self.places: dict[int, TensorPlace] = {}
        self.watch = ContainerWatch()
        self._objects: dict[int, str] = {}  # their paths, by id

    def plain(self, value: Any, path: str, parameter: str = "", depth: int = 0) -> Any:
        """Return a value in a form for `encoding.pack`, which refuses what is still unknown.

        Raises:
            ConfigError: the value could not be built again.
        """
        kind, names = type(value), self.known.names
        if kind in ATOMS:
            return (TAG, "id", names[value]) if kind is int and value in names else value
        if id(value) in names:
            return TAG, "parameter", names[id(value)]
        if depth > MAX_DEPTH:
            raise ConfigError(
                f"{path} contains itself, or lies more than {MAX_DEPTH} levels deep, which is the "
                "limit in an optimizer"
            )
        if isinstance(value, Tensor):
            return self.plain_tensor(value, TensorPlace(path, parameter, False), depth)
        if kind in _MAPPINGS or kind in _SEQUENCES:
            self.watch.add(value)
            try:
                return self._plain_container(value, path, parameter, depth + 1)
            except TypeError:
                raise ConfigError(f"{path} has an object as a key: use a string") from None
        self.watch.is_blind |= kind is numpy.ndarray
        return self._plain_object(value, path, parameter, depth + 1)

    def _plain_container(self, value: Any, path: str, parameter: str, depth: int) -> Any:
        if not isinstance(value, DICTS):
            numbered = enumerate(value)
            items = [self.plain(item, f"{path}.{i}", parameter, depth) for i, item in numbered]
            return _container_like(value, items)
        pairs = []
        for index, (key, item) in enumerate(value.items()):
            label, owner = key, ""
            if type(key) is not str:
                label, owner = self.known.label_of(key, index)
                key = self.plain(key, f"{path}.{label}.key", parameter, depth)
            pairs.append((key, self.plain(item, f"{path}.{label}", owner or parameter, depth)))
        return _container_like(value, pairs)

    def _plain_object(self, value: Any, path: str, parameter: str, depth: int) -> Any:
        kind = type(value)
        name = kind.__module__, kind.__qualname__
        if self.known.class_named(*name) is not kind:
            return value
        if _is_enum(kind):
            return (TAG, "member", *name, value.name) if value.name in kind.__members__ else value
        if not is_plain_object(value):
            return value
        if (first := self._objects.setdefault(id(value), path)) != path:
            raise ConfigError(f"{path} is also at {first}: keep this object in one place")
        self.watch.add(value)
        attributes = self._plain_container(attributes_of(value), path, parameter, depth)
        return TAG, "object", *name, attributes

    def plain_tensor(self, tensor: Tensor, place: TensorPlace, depth: int = 0) -> Any:
        """Return `plain` for a tensor that is no protected parameter."""
        kind = type(local := local_tensor(tensor))
        is_own = is_wrapper(local) and self.known.class_named(kind.__module__, kind.__qualname__)
        if is_own or is_traceable_wrapper_subclass(local):
            return self._take_apart(tensor, place, depth + 1)
        if tensor.is_sparse and not is_dtensor(tensor):
            return self._take_sparse_apart(tensor, place)
        if has_own_dispatch(local):
            raise ConfigError(
                f"{place.path} is a {type(local).__name__}, which does not list the tensors inside "
                "it: give this class __tensor_flatten__(), or use another optimizer"
            )
        if self._bases and (base := self.base_of(tensor)) is not None:
            whole = self.plain(base, f"{place.path}.base", place.parameter, depth + 1)
            form = tensor.dtype, tensor.storage_offset(), tensor.shape, tensor.stride()
            return TAG, "view", whole, *form
        self.places.setdefault(id(tensor), place)
        return tensor

    def base_of(self, tensor: Tensor) -> Tensor | None:
        """Return the other tensor of the optimizer of which this one is a view, or None."""
        storage = plain_storage(tensor)
        base = None if storage is None else self._bases.get(storage)
        return None if base is tensor else base

    def _take_sparse_apart(self, tensor: Tensor, place: TensorPlace) -> Any:
        self.watch.is_blind = True  # an operation in place gives the tensor other parts
        parts = sparse_parts(tensor)
        for name, part in zip(("indices", "values"), parts, strict=True):
            self.places[id(part)] = TensorPlace(f"{place.path}.{name}", place.parameter, True)
        return TAG, "sparse", *parts, tensor.shape, tensor.is_coalesced()

    def _take_apart(self, tensor: Tensor, place: TensorPlace, depth: int) -> Any:
        local, (path, parameter, _) = local_tensor(tensor), place
        param = self.known.parameters.get(parameter)
        is_like = param is not None and placement_of(tensor) == placement_of(param)
        if is_dtensor(tensor) and not is_like:
            raise ConfigError(
                f"{path} is a DTensor of a {type(local).__name__} with another shape or placement "
                "than its parameter: use another optimizer, or DistributedDataParallel"
            )
        self.watch.add(local)
        inner, context = _flattened(local)
        num_before = len(self.places)
        inner = self._plain_container(inner, path, parameter, depth)
        context = self.plain(context, f"{path}.context", parameter, depth)
        for key in list(islice(reversed(self.places), len(self.places) - num_before)):
            self.places[key] = self.places[key]._replace(is_inner=True)
        kind = type(local).__module__, type(local).__qualname__
        form = local.shape, local.stride()
        return TAG, "tensor", kind, inner, context, form, parameter if is_like else ""

    @cached_property
    def parameters_by_placement(self) -> dict[tuple[Any, ...], str]:
        """The name of the first parameter with each result of `placement_of`."""
        parameters = reversed(list(self.known.parameters.items()))
        return {placement_of(param): name for name, param in parameters}


class SavedTensor(NamedTuple):
    """Stands for a tensor in a value that was unpacked, but not built yet."""

    key: str
    device: str


def unpacked(node: Node) -> Any:
    """Return the result of `ValueReader.plain` that a node has, without asking for its tensors."""
    get: Any = SavedTensor
    return unpack(node, get)


class ValueBuilder:
    """Builds the values of an optimizer from results of `unpacked`.

    Attributes:
        tensors: those that the values have got so far, by key. A tensor may be in several places.
    """

    def __init__(self, known: KnownNames, get: GetTensor) -> None:
        self.known, self._get = known, get
        self.tensors: dict[str, Tensor] = {}

    def build(self, plain: Any, parameter: str = "") -> Any:
        """Return a value that belongs to this parameter, or to none.

        Raises:
            ConfigError: this process lacks a class or a parameter, or has another mesh.
        """
        kind = type(plain)
        if kind is SavedTensor:
            if plain.key not in self.tensors:
                self.tensors[plain.key] = self._get(parameter, *plain)
            return self.tensors[plain.key]
        if kind is tuple and plain and type(plain[0]) is str and plain[0] == TAG:
            return self.build_tagged(plain[1], plain[2:], parameter)
        if kind in _MAPPINGS:
            pairs = [self.build(pair, parameter) for pair in map(list, plain.items())]
            return _container_like(plain, pairs)
        if kind in _SEQUENCES:
            return _container_like(plain, [self.build(item, parameter) for item in plain])
        return plain

    def build_tagged(self, tag: str, parts: tuple[Any, ...], parameter: str) -> Any:
        """Return the value for a tuple that begins with `TAG`."""
        if tag in ("parameter", "id"):
            param = _found(self.known.parameters.get(parts[0]), parts[0])
            return param if tag == "parameter" else id(param)
        if tag == "view":
            base, dtype, offset, shape, strides = self.build(parts, parameter)
            view = torch.empty(0, dtype=dtype, device=base.device)
            return view.set_(base.untyped_storage(), offset, shape, strides)
        if tag == "sparse":
            indices, values, shape, is_coalesced = self.build(parts, parameter)
            return torch.sparse_coo_tensor(
                indices, values, shape, check_invariants=True, is_coalesced=is_coalesced
            )
        if tag == "tensor":
            return self._put_together(parameter, *self.build(parts, parameter))
        module, name, content = parts
        kind = _found(self.known.class_named(module, name), f"the class {module}.{name}")
        if _is_enum(kind):
            return kind.__members__[content]
        value = SimpleNamespace() if kind is SimpleNamespace else object.__new__(kind)
        for attribute, part in self.build(content, parameter).items():
            object.__setattr__(value, attribute, part)
        return value

    def _put_together(self, parameter: str, *parts: Any) -> Tensor:
        name, inner, context, (shape, strides), like = parts
        kind = _found(
            _tensor_class(name) or self.known.class_named(*name), f"the class {'.'.join(name)}"
        )
        param = self.known.parameters.get(parameter or like) if like else None
        if param is not None and local_tensor(param).shape != shape:
            raise ConfigError(
                f"the optimizer state of {parameter or like} is a {kind.__name__}, which cannot be "
                "resharded: continue on the same mesh"
            )
        if hasattr(kind, "__tensor_unflatten__"):
            local: Tensor = kind.__tensor_unflatten__(inner, context, shape, strides)
        else:
            dtype, device_type = context
            device = on_device(torch.empty(0, device="cpu"), device_type).device
            local = new_wrapper(kind, shape, strides, dtype, device)
            for attribute, part in inner.items():
                object.__setattr__(local, attribute, part)
        if param is None or not is_dtensor(param):
            return local
        sharded: Tensor = with_local_tensor(
            torch.empty_like(param, dtype=local.dtype, device="meta"), local
        )
        return sharded


def _found(value: Any, name: str) -> Any:
    if value is None:
        raise ConfigError(
            f"the optimizer state to be restored needs {name}, which this process lacks: create "
            "or import it before job.protect()"
        )
    return value


def _tensor_class(name: tuple[str, str]) -> type | None:
    """Return the newest class of tensors with this module and name that can be built from parts."""
    classes: list[type] = [Tensor]
    for kind in classes:
        classes += type.__subclasses__(kind)
    named = {(kind.__module__, kind.__qualname__): kind for kind in classes}
    return named.get(name) if hasattr(named.get(name), "__tensor_unflatten__") else None


def _container_like(like: Any, items: list[Any]) -> Any:
    """Return a container of the same kind with these items, which are pairs for a mapping."""
    kind = type(like)
    if kind is defaultdict:
        return defaultdict(like.default_factory, items)
    if kind is deque:
        return deque(items, like.maxlen)
    return kind(dict(items) if kind is Counter else items)


def placement_of(tensor: Any) -> tuple[Any, ...]:
    """Return a value that is equal for tensors of which each rank has the same elements."""
    if not is_dtensor(tensor):
        return (tensor.shape,)
    axes = zip(tensor.placements, tensor.device_mesh.shape, strict=True)
    return tensor.shape, tensor.device_mesh, *(axis for axis, size in axes if size > 1)


def _flattened(tensor: Any) -> tuple[dict[str, Any], Any]:
    """Return the values of which a tensor consists by name, and what else a new one needs."""
    if not is_traceable_wrapper_subclass(tensor):
        return attributes_of(tensor), (tensor.dtype, tensor.device.type)
    names, context = tensor.__tensor_flatten__()
    return {name: getattr(tensor, name) for name in names}, context


def plain_parts(tensor: Tensor, path: str) -> dict[str, Tensor]:
    """Return the ordinary tensors of which a tensor consists, by path. Most are their only part."""
    local = local_tensor(tensor)
    if not (is_traceable_wrapper_subclass(local) or is_wrapper(local)):
        return {path: tensor}
    inner = (
        plain_parts(part, f"{path}.{name}")
        for name, part in _flattened(local)[0].items()
        if isinstance(part, Tensor)
    )
    return {key: part for parts in inner for key, part in parts.items()}


def shared_storages(tensors: Collection[Tensor]) -> dict[UntypedStorage, Tensor]:
    """Return for each storage that several of the tensors use the one that fills it, if any."""
    users: dict[UntypedStorage, list[Tensor]] = {}
    for tensor in tensors:
        if (storage := plain_storage(tensor)) is not None and storage.nbytes():
            users.setdefault(storage, []).append(tensor)
    return {
        storage: tensor
        for storage, sharing in users.items()
        if len(sharing) > 1
        for tensor in reversed(sharing)
        if tensor.nbytes == storage.nbytes() and tensor.is_contiguous()
    }
