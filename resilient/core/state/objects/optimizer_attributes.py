"""Keeps what an optimizer has outside of its `state`: counters, scales, master weights, helpers.

The `state_dict()` of an optimizer could tell this, but it may convert or gather all of the state.
So the job does not use it, and follows one rule instead. **Each tensor in an attribute is state,
and so is each other value that has changed since `job.protect`.** A value that has not changed may
be the number of the rank, so it stays as the set-up has made it.

The objects that the set-up has made are *anchors*; see values.py. A saved value refers to an anchor
by its path, and a restore writes into it. So other names for it stay valid, and so do its views.
What cannot be saved is *left out*. scope.py restores its parts, if the set-up has made it.
"""

import logging
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from functools import cached_property
from operator import setitem
from typing import Any, NamedTuple

import numpy
import torch
import torch.distributed as dist
from torch import Tensor, UntypedStorage
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from resilient.core.builtin_types import DICTS, FROZEN
from resilient.core.state.encoding import Node, Put, check_tensor, encode, pack
from resilient.core.state.objects.optimizer_values import (
    TAG,
    ContainerWatch,
    GetTensor,
    KnownNames,
    TensorPlace,
    ValueBuilder,
    ValueReader,
    placement_of,
    plain_parts,
    unpacked,
)
from resilient.core.state.objects.values import (
    fill,
    is_generator,
    is_plain_object,
    read_generator,
    write_generator,
)
from resilient.core.state.objects.walk import (
    ATOMS,
    CONTAINERS,
    COPIED,
    IS_CODE,
    PROTECTED,
    UNREADABLE,
    Ruling,
    attributes_of,
    belongs_to,
    is_constant,
    is_value,
    walk,
)
from resilient.core.state.objects.writing import DELETED, set_elements, set_variable
from resilient.core.state.snapshot import Tensors, local_of, same_bits
from resilient.core.torch_private.tensors import (
    OPTIMIZER_BOOKKEEPING,
    has_own_dispatch,
    is_dtensor,
    is_traceable_wrapper_subclass,
    local_tensor,
    plain_storage,
)
from resilient.errors import ConfigError

MAX_PARTS = 100_000
"""An object with more parts is data, and no helper of the optimizer."""

_HANDLES = (logging.Logger, torch.Stream, dist.ProcessGroup, dist.DeviceMesh)
_DELETED = (TAG, "deleted")
_WHOLE = ""  # the only key of an anchor that has no keys of its own, such as a list


def _items_of(value: Any) -> Mapping[Any, Any]:
    """Return the items of a container or the attributes of an object, without torch's own."""
    if isinstance(value, DICTS):
        return value
    if isinstance(value, CONTAINERS):
        return dict(enumerate(value))
    items = attributes_of(value).items()
    if not isinstance(value, Optimizer):
        return dict(items)
    kind = type(value)  # schedulers and frameworks wrap methods, such as `step`
    return {
        name: item
        for name, item in items
        if name not in OPTIMIZER_BOOKKEEPING and not callable(getattr(kind, name, None))
    }


def _is_container(value: Any) -> bool:
    return isinstance(value, (dict, list, set, deque)) or type(value) in FROZEN


def _is_dense(tensor: Tensor) -> bool:
    if has_own_dispatch(local := local_tensor(tensor)) and not is_traceable_wrapper_subclass(local):
        return False  # its other attributes may have state, too
    parts = plain_parts(tensor, "").values()
    with suppress(ConfigError):
        for part in parts:
            check_tensor(part, "")
        return not any(has_own_dispatch(local_tensor(part)) for part in parts)
    return False


def _is_stateless(value: Any) -> bool:
    return is_constant(value) or isinstance(value, _HANDLES)


def _has_attributes(value: Any) -> bool:
    is_closed = _is_stateless(value) or belongs_to(type(value), ["resilient"])
    return isinstance(value, Optimizer) or (is_plain_object(value) and not is_closed)


def _is_helper(value: Any, optimizer: Optimizer, foreign: Collection[int]) -> bool:
    """Return whether an object is a part of the optimizer, because it consists of values.

    A trainer refers back to the optimizer, and a writer of logs has a file or a thread.
    """
    if isinstance(value, (Optimizer, LRScheduler)):
        return True

    def classify(part: Any) -> Ruling:
        if id(part) in foreign or _is_stateless(part):
            return PROTECTED
        if _is_container(part) or _has_attributes(part) or isinstance(part, Tensor):
            return COPIED
        return IS_CODE if callable(part) else COPIED if is_value(part) else UNREADABLE

    return _has_attributes(value) and all(
        part is not optimizer and ruling != UNREADABLE and count <= MAX_PARTS
        for count, (_, part, ruling) in enumerate(walk("", value, classify))
    )


def _write_item(anchor: Any, key: Any, value: Any) -> None:
    """Give an anchor a value of `_content_of`. `_DELETED` removes the key."""
    if isinstance(anchor, dict):
        anchor.pop(key, None) if value is _DELETED else anchor.__setitem__(key, value)
    elif isinstance(anchor, (list, deque, set)):
        set_elements(anchor, value)
    elif isinstance(anchor, numpy.ndarray):
        anchor[...] = value
    elif is_generator(anchor):
        write_generator(
            anchor, torch.tensor(value, device="cpu") if type(value) is numpy.ndarray else value
        )
    else:
        set_variable(anchor, key, DELETED if value is _DELETED else value)


def _content_of(anchor: Any) -> Mapping[Any, Any]:
    """Return the values of an anchor that are saved one by one, by key."""
    if isinstance(anchor, (list, deque)):
        return {_WHOLE: list(anchor)}
    if isinstance(anchor, set):
        return {_WHOLE: set(anchor)}
    if isinstance(anchor, numpy.ndarray):
        return {_WHOLE: anchor.copy()}
    if not is_generator(anchor):
        return _items_of(anchor)
    _, state = read_generator(anchor)
    return {_WHOLE: state.numpy() if isinstance(state, Tensor) else state}


def mutables_in(value: Any, path: str, known: KnownNames) -> Iterator[tuple[str, Any, Any, Any]]:
    """Yield the containers, arrays and objects inside a value of the state, the deepest ones first.

    Each comes after its path, and before its parent and its key there.
    """
    for index, (key, part) in enumerate(list(_items_of(value).items())):
        if type(part) in ATOMS or isinstance(part, Tensor):
            continue
        below = f"{path}.{known.label_of(key, index)[0]}"
        if is_open := _is_container(part) or _has_attributes(part):
            yield from mutables_in(part, below, known)
        if (is_open and not isinstance(part, FROZEN)) or type(part) is numpy.ndarray:
            yield below, part, value, key


def put_back(state: dict[Any, Any], path: str, known: KnownNames, made: Mapping[str, Any]) -> None:
    """Move the content of a restored state into the objects of the set-up, which are by path."""
    for below, new, parent, key in mutables_in(state, path, known):
        is_filled = below in made and fill(made[below], new) is not new
        if is_filled and not isinstance(parent, FROZEN):
            is_indexed = isinstance(parent, (dict, list, deque))
            (setitem if is_indexed else object.__setattr__)(parent, key, made[below])


class _Item(NamedTuple):
    """A value of an anchor, with results of `ValueReader.plain` as its key and its value."""

    anchor: str
    key: Any
    value: Any


class OptimizerAttributes:
    """The attributes of one optimizer, in one call of the train function.

    Attributes:
        anchors: by path. An object may have several paths.
        paths: the path with which a saved value refers to each anchor, by id.
        filled: the ids of the anchors whose content is saved. The others are only referred to.
        left_out: the other anchors that may have state, by path.
        protected: the objects that have names of their own, by id.

    Args:
        roots: the optimizer and a dict with the tensors of its groups, by path.
        foreign: the objects that are restored in another way, by id. Other objects may get the
            ids of those that are None here.
    """

    def __init__(
        self, roots: dict[str, Any], known: KnownNames, foreign: Mapping[int, Any]
    ) -> None:
        self._roots = roots
        self.protected = {key: value for key, value in foreign.items() if value is not None}
        self.optimizer = next(iter(roots.values()))
        self.anchors: dict[str, Any] = {}
        self.paths: dict[int, str] = {}
        self.filled: set[int] = set()
        self.left_out: dict[str, Any] = {}
        # A restored value stays saved, because a new process may begin with another one.
        self._restored: set[tuple[int, Any]] = set()
        self._find_anchors(known, foreign)
        self._first = {
            anchor: {key: (value, _bytes_of(value)) for key, (_, value) in items.items()}
            for anchor, items in self._walk(_AttributeReader(self, known, {})).items.items()
        }

    def _find_anchors(self, known: KnownNames, foreign: Collection[int]) -> None:
        todo = deque(self._roots.items())
        while todo:
            path, value = todo.popleft()
            if type(value) in ATOMS or id(value) in known.names:
                continue
            if type(value) not in FROZEN and not self._add(path, value, foreign):
                continue
            for index, (key, part) in enumerate(self.items_in(value, _items_of).items()):
                below = f"{path}.{known.label_of(key, index)[0]}"
                todo += (below, part), (f"{below}.key", key)

    def _add(self, path: str, value: Any, foreign: Collection[int]) -> bool:
        """Note an anchor, and return whether its parts are to be noted, too."""
        while path in self.anchors:
            path += "'"
        self.anchors[path] = value
        if self.paths.setdefault(id(value), path) != path:
            return False
        if id(value) in foreign and value is not self.optimizer:
            return False
        is_array = type(value) is numpy.ndarray and not value.dtype.hasobject
        if is_array or is_generator(value) or (isinstance(value, Tensor) and _is_dense(value)):
            self.filled.add(id(value))
            return False
        if _is_container(value) or _is_helper(value, self.optimizer, foreign):
            self.filled.add(id(value))
            return True
        if not _is_stateless(value):
            self.left_out[path] = value
        return False

    def items_in(self, value: Any, read: Callable[[Any], Mapping[Any, Any]]) -> Mapping[Any, Any]:
        """Return `read(value)`, without what `ProtectedOptimizer` keeps itself."""
        if value is not self.optimizer:
            return read(value)
        return {k: item for k, item in read(value).items() if k not in ("state", "param_groups")}

    def _walk(self, reader: _AttributeReader) -> _AttributeReader:
        for path, root in self._roots.items():
            reader.plain(root, path)
        while reader.todo:
            reader.read_anchor(*reader.todo.popleft())
        return reader

    def _changes(self, reader: _AttributeReader) -> dict[str, _Item]:
        """Return the values that the set-up does not make, by path. Leave out what has failed."""
        changes: dict[str, _Item] = {}
        for anchor, items in reader.items.items():
            first, own, failed = self._first.get(anchor, {}), self.paths[anchor], reader.failed
            gone = first.keys() - items.keys() - failed.get(anchor, {}).keys()
            deleted = {key: (f"{own}.{key}", _DELETED) for key in sorted(gone, key=repr)}
            for key, (path, value) in (items | deleted).items():
                is_same = key in first and first[key][1] == _bytes_of(value)
                if is_same and (anchor, key) not in self._restored:
                    continue
                # A flag may say that the optimizer has already created what is left out.
                if type(value) is bool and anchor in failed:
                    failed[anchor][key] = path
                    continue
                while path in changes:
                    path += "'"
                changes[path] = _Item(own, key, value)
        return changes

    def read(
        self, known: KnownNames, bases: Mapping[UntypedStorage, Tensor], keep: Callable[[Any], Put]
    ) -> tuple[dict[str, Node], ContainerWatch]:
        """Return `OptimizerMetadata.attributes`, and a watch that shows when it is out of date.

        Args:
            keep: returns the `Put` for the `places` of a reader.
        """
        reader = self._walk(_AttributeReader(self, known, bases))
        items, put = reader.tensors | self._changes(reader), keep(reader.places)
        # An anchor that the optimizer has dropped would keep its tensors alive.
        if dropped := self.paths.keys() - reader.reached:
            self._forget(dropped)
        reader.watch.begin()
        return {path: pack(tuple(item), path, put) for path, item in items.items()}, reader.watch

    def _forget(self, ids: set[int]) -> None:
        self.anchors = {path: value for path, value in self.anchors.items() if id(value) not in ids}
        self.paths = {key: path for key, path in self.paths.items() if key not in ids}
        self.filled -= ids

    def write(
        self, saved: Mapping[str, Node], known: KnownNames, get: GetTensor, values: Tensors
    ) -> ValueBuilder:
        """Restore a result of `read`. Return the builder, which knows the tensors by now.

        Args:
            values: the tensors to copy into the anchors, by key. A caller may fill them later.
        """

        def get_new(parameter: str, key: str, device: str) -> Tensor:
            # A helper may outlive the call, with tensors that the set-up of a new process lacks.
            if id(tensor := get(parameter, key, device)) in self.paths:
                self._forget({id(tensor)})
            return tensor

        builder, items = _AttributeBuilder(self, known, get_new), {}
        for path, node in saved.items():
            item = _Item(*unpacked(node))
            if item.anchor not in self.anchors:  # the set-up makes it otherwise than before
                continue
            if isinstance(anchor := builder.anchor_at(item.anchor), Tensor):
                self._write_tensor(anchor, item, values, builder)
            else:
                items[id(anchor), item.key] = path, item
        self._restored = set(items)
        # Code that runs again after a restore may have changed more; see training/replay.py.
        for path, item in self._changes(self._walk(_AttributeReader(self, known, {}))).items():
            anchor = id(self.anchors[item.anchor])
            first, _ = self._first.get(anchor, {}).get(item.key, (_DELETED, b""))
            items.setdefault((anchor, item.key), (path, item._replace(value=first)))
        for _, (own, key, value) in items.values():
            with suppress(_NoAnchor):
                _write_item(self.anchors[own], builder.build(key), builder.build(value))
        return builder

    def _write_tensor(
        self, anchor: Tensor, item: _Item, values: Tensors, builder: ValueBuilder
    ) -> None:
        tensor, key = plain_parts(anchor, "").get(item.key), item.value.key
        if tensor is None:
            return
        if key in values and local_tensor(values[key]) is not local_tensor(tensor):
            target, source = local_of(tensor), local_of(values[key])
            if (target.shape, target.dtype) != (source.shape, source.dtype):
                return
            if 0 not in target.stride() or not same_bits(target, source):  # it may be expanded
                target.copy_(source)
        builder.tensors[key] = tensor


def _bytes_of(plain: Any) -> bytes:
    """Return bytes that are equal for equal results of `ValueReader.plain`."""
    return encode(pack(plain, "", lambda _, tensor: str(id(tensor))))


class _AttributeReader(ValueReader):
    """Refers to the anchors by their paths, and reads the content of each one once.

    Attributes:
        reached: the ids of the anchors that were met.
        todo: the anchors that were met but not read, each with its parameter.
        items: for the id of each anchor, the path and the value at each key.
        failed: for the id of an anchor, the path at each key whose value cannot be saved.
        tensors: the content of the anchors that are tensors, by path.
    """

    def __init__(
        self, owner: OptimizerAttributes, known: KnownNames, bases: Mapping[UntypedStorage, Tensor]
    ) -> None:
        super().__init__(known, bases)
        self._owner = owner
        self.reached: set[int] = set()
        self.todo: deque[tuple[Any, str]] = deque()
        self.items: dict[int, dict[Any, tuple[str, Any]]] = {}
        self.failed: dict[int, dict[Any, str]] = {}
        self.tensors: dict[str, _Item] = {}

    def plain(self, value: Any, path: str, parameter: str = "", depth: int = 0) -> Any:
        if type(value) in ATOMS or id(value) in self.known.names:
            return super().plain(value, path)
        if (own := self._owner.paths.get(id(value))) is not None:
            if id(value) in self._owner.filled and id(value) not in self.reached:
                self.todo.append((value, parameter))
            self.reached.add(id(value))
            return TAG, "anchor", own
        if id(value) in self._owner.protected:
            raise ConfigError(f"{path} would become a copy")
        if isinstance(value, Tensor):
            parameter = self._parameter_of(value, parameter)
            if self._is_of_parameter(value) or (is_dtensor(value) and not parameter):
                raise ConfigError(f"{path} could not be built again")
        elif isinstance(value, (dict, list)) and id(value) in self._restored_elsewhere:
            raise ConfigError(f"{path} would become a copy")
        return super().plain(value, path, parameter, depth)

    def read_anchor(self, anchor: Any, parameter: str) -> None:
        own = self._owner.paths[id(anchor)]
        if isinstance(anchor, Tensor):
            self._read_tensor(anchor, own, self._parameter_of(anchor, parameter))
            return
        self.watch.add(anchor)
        self.watch.is_blind |= is_generator(anchor) or isinstance(anchor, numpy.ndarray)
        items = self.items[id(anchor)] = {}
        for index, (key, value) in enumerate(self._owner.items_in(anchor, _content_of).items()):
            label, owner = self.known.label_of(key, index)
            path, plain_key = f"{own}.{label}".removesuffix("."), label
            try:
                plain_key = self.plain(key, f"{path}.key")
                plain = self.plain(value, path, owner or parameter)
                _bytes_of((plain_key, plain))  # this refuses unknown types
                items[plain_key] = path, plain
            except ConfigError, TypeError:
                is_hashable = type(key) in ATOMS or isinstance(key, Tensor)
                self.failed.setdefault(id(anchor), {})[plain_key if is_hashable else label] = path

    def _read_tensor(self, anchor: Tensor, own: str, parameter: str) -> None:
        if self._is_of_parameter(anchor) or self.base_of(anchor) is not None:
            return  # a restore writes to its memory anyway
        for key, part in plain_parts(anchor, "").items():
            self.places.setdefault(id(part), TensorPlace(own + key, parameter, part is not anchor))
            self.tensors[own + key] = _Item(own, key, part)

    def _parameter_of(self, tensor: Tensor, parameter: str) -> str:
        """Return the parameter of a tensor. A DTensor gets one that is divided like it, or none."""
        if not is_dtensor(tensor):
            return parameter
        if parameter and placement_of(self.known.parameters[parameter]) == placement_of(tensor):
            return parameter
        return self.parameters_by_placement.get(placement_of(tensor), "")

    def _is_of_parameter(self, tensor: Tensor) -> bool:
        """Return whether a tensor has the memory of a parameter or of a gradient."""
        storage = plain_storage(local_tensor(tensor))
        return storage is not None and storage in self._storages_of_parameters

    @cached_property
    def _storages_of_parameters(self) -> set[UntypedStorage | None]:
        params = self.known.parameters.values()
        tensors = (*params, *(param.grad for param in params if param.is_leaf))
        return {plain_storage(local_tensor(tensor)) for tensor in tensors}

    @cached_property
    def _restored_elsewhere(self) -> set[int]:
        groups, state = self._owner.optimizer.param_groups, self._owner.optimizer.state
        params = (group["params"] for group in groups)
        return set(map(id, (groups, *groups, *params, state, *state.values())))


class _NoAnchor(Exception):
    """A saved value refers to an object that the set-up has not made this time."""


class _AttributeBuilder(ValueBuilder):
    def __init__(self, owner: OptimizerAttributes, known: KnownNames, get: GetTensor) -> None:
        super().__init__(known, get)
        self._owner = owner

    def anchor_at(self, path: str) -> Any:
        """Return an anchor. It keeps this path, which is one that a new process knows."""
        if path not in self._owner.anchors:
            raise _NoAnchor
        self._owner.paths[id(anchor := self._owner.anchors[path])] = path
        return anchor

    def build_tagged(self, tag: str, parts: tuple[Any, ...], parameter: str) -> Any:
        if tag == "deleted":
            return _DELETED
        if tag == "anchor":
            return self.anchor_at(parts[0])
        return super().build_tagged(tag, parts, parameter)


def driven_by(optimizer: Optimizer) -> dict[str, Optimizer]:
    """Return the optimizers inside this one that train some of its parameters, by path."""
    own = {id(param) for group in optimizer.param_groups for param in group["params"]}
    found, seen = {}, {id(optimizer), id(optimizer.param_groups), id(vars(optimizer).get("state"))}
    todo: deque[tuple[str, Any]] = deque([("", optimizer)])
    while todo:
        path, value = todo.popleft()
        for index, (key, part) in enumerate(_items_of(value).items()):
            if type(part) in ATOMS or id(part) in seen:
                continue
            seen.add(id(part))
            below = f"{path}.{key if type(key) is str else index}"
            groups = getattr(part, "param_groups", ()) if isinstance(part, Optimizer) else ()
            if any(id(param) in own for group in groups for param in group["params"]):
                found[below] = part
            elif _is_container(part) or _is_helper(part, optimizer, ()):
                todo.append((below, part))
    return found
