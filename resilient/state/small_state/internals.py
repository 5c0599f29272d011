"""Keeps or names what a script writes into the objects of a framework during the training.

Some of these objects have no bookkeeping of the framework, such as a configuration or a data
module. Their small values are restored like the attributes of a callback.

All other objects change in each step, and no comparison shows who has changed them. So their
classes get a `__setattr__` that notes the assignments of the script. **Each assigned attribute has
its value again after a restore or its first step, or one line names it.** The package of the caller
only chooses this line.
"""

from __future__ import annotations

import functools
import json
import sys
import traceback
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from types import FrameType
from typing import Any
from weakref import WeakValueDictionary, ref

from torch import Tensor, nn
from torch.compiler import is_dynamo_compiling
from torch.utils.data import DataLoader, Dataset

from resilient.patches import patch
from resilient.state.objects.attributes import Attributes
from resilient.state.objects.marks import is_same
from resilient.state.objects.values import is_plain_object
from resilient.state.objects.walk import (
    CODE,
    COPIED,
    FRAMEWORKS,
    PROTECTED,
    Ruling,
    attributes_of,
    belongs_to,
    is_constant,
    is_value,
    walk,
)

ASSIGNED = "a restore does not reach this part of the framework"

_PACKAGES = tuple(name for name in FRAMEWORKS if name != "torch.distributed")
_MAX_BYTES = 4096  # a larger value is data
_NOT_SMALL = "it is no small value in host memory"

_Key = tuple[str, str]  # the path of an owner, and the name of its attribute


class Internals(Attributes):
    """The objects of a framework to which a script may write during the training.

    Args:
        frameworks: the packages of the framework.
        watched: objects by name. A line names each assignment of the script that a restore loses.
            This includes the objects of the framework in their attributes, at any depth.
        restored: further such objects, whose small values return. The framework must keep no
            bookkeeping in them.
        skipped: the names of attributes that the adapter looks after.
    """

    def __init__(
        self,
        frameworks: Collection[str],
        watched: Mapping[str, Any],
        restored: Mapping[str, Any] | None = None,
        skipped: Collection[str] = (),
    ) -> None:
        owners = {name: owner for name, owner in (restored or {}).items() if owner is not None}
        super().__init__(owners, frameworks)
        self.packages, self.skipped = frameworks, skipped
        # The checks of the script would take the objects in an attribute for protected ones.
        self.roots = {**owners, **watched}.items
        self._written: set[_Key] = set()

    @staticmethod
    def watch(name: str, owner: Any) -> None:
        """Watch an object of `FRAMEWORKS` that `job.protect` does not get, such as an
        `Accelerator`. It replaces an older object with this name."""
        _unprotected[name] = owner

    def _find_options(self) -> dict[str, Any]:
        """Return the plain objects that have only small values, such as a curriculum."""
        return {
            f"{path}.{name}": part
            for path, owner in self.owners.items()
            for name, part in attributes_of(owner).items()
            if is_plain_object(part) and self._classifier.classify(part) == COPIED
            if not _is_collection(part) and all(map(_is_small, attributes_of(part).values()))
        }

    def _follow_owners(self) -> None:
        super()._follow_owners()
        self._data_ids = {
            (path, name): id(attributes_of(self.owners[path])[name])
            for path, names in self._ignored.items()
            for name in names
        }

    def _ignored_in(self, owner: Any) -> frozenset[str]:
        return frozenset(k for k, value in attributes_of(owner).items() if not _is_small(value))

    def _obstacle(self, key: _Key, value: Any) -> str:
        is_tried = value is self._first.get(key) or _is_small(value)
        return super()._obstacle(key, value) if is_tried else _NOT_SMALL

    def _has_limit(self, key: _Key, value: Any) -> bool:
        return True

    def _flags_in(self, values: Mapping[_Key, Any], incomplete: set[str]) -> list[_Key]:
        replaced = {k[0] for k, first in self._data_ids.items() if id(self._value_of(k)) != first}
        return super()._flags_in(values, incomplete | replaced)

    def _leave_out(self, key: _Key, reason: str) -> None:
        self._left_out[key] = reason
        is_assigned = self._value_of(key) is not self._first.get(key) and key not in self._written
        if not is_assigned or key[0] in self._options:  # else `Assignments` has seen it
            self._news[self.path_of(key)] = reason

    def looks_after(self, path: str, name: str) -> bool:
        return super().looks_after(path, name) and (path, name) not in self._left_out

    def objects(self) -> dict[str, Any]:
        return {path: value for path, value in super().objects().items() if _is_small(value)}

    def write(self, values: dict[str, Any]) -> None:
        self._written.update(self._attributes_in(values))
        # A hook such as `val_dataloader` may run before `job.protect` in the first call, and after
        # it in this one. The record then lacks what the hook sets, which must stay.
        early = {} if self._has_committed else self._restored_values()
        super().write(values | self._fields_of({k: early[k] for k in early.keys() - self._written}))


_unprotected: WeakValueDictionary[str, Any] = WeakValueDictionary()  # see `Internals.watch`

_listeners: dict[int, Callable[[str, str], None]] = {}
"""The function that gets an attribute and the assigning module, by the id of a watched object."""


class Assignments:
    """The assignments of the script to all `Internals` in one call of the train function.

    Args:
        kept: all attributes that are restored.
        libraries: further packages that are not the script.
    """

    def __init__(self, kept: list[Attributes], libraries: Iterable[str]) -> None:
        given = [attributes for attributes in kept if isinstance(attributes, Internals)]
        self._packages = (*_PACKAGES, *(name for one in given for name in one.packages))
        self._libraries = {*libraries, *self._packages, "rich"}  # it draws progress bars
        self._skipped = {name for one in given for name in one.skipped}
        roots = [root for one in given for root in one.roots()]
        self._owners = self._find_owners([*roots, *_unprotected.items()])
        paths = {id(owner): path for path, owner in self._owners.items()}
        self._keepers = {
            paths[id(owner)]: functools.partial(attributes.looks_after, path)
            for attributes in kept
            for path, owner in attributes.owners.items()
            if id(owner) in paths
        }
        self._first_ids = {
            (path, name): id(value)
            for path, owner in self._owners.items()
            for name, value in attributes_of(owner).items()
        }
        self._replaced: dict[_Key, Callable[[], Any]] = {}  # before the first assignment
        self._expected: dict[_Key, int] = {}  # the digests that the restore has not brought back
        for path, owner in self._owners.items():
            _listeners[id(owner)] = functools.partial(self._note, path)
            _watch_class(self._base_of(owner))

    def _base_of(self, value: Any) -> Any:
        """Return the nearest class of an object that belongs to a framework, or None."""
        return next((k for k in type(value).__mro__ if belongs_to(k, self._packages)), None)

    def _find_owners(self, roots: list[tuple[str, Any]]) -> dict[str, Any]:
        """Return the objects of the frameworks by their shortest paths."""
        found: dict[int, tuple[str, Any]] = {}
        for path, owner in roots:  # the list grows meanwhile
            if id(owner) not in found and self._base_of(owner):
                found[id(owner)] = path, owner
                roots += [
                    (f"{path}.{name}", part)
                    for name, part in attributes_of(owner).items()
                    if name not in self._skipped and not issubclass(type(part), (nn.Module, type))
                    if not is_constant(part) and not _is_collection(part)
                ]
        return dict(found.values())

    def close(self) -> None:
        for owner in self._owners.values():
            _listeners.pop(id(owner), None)

    def _note(self, path: str, name: str, module: str) -> None:
        is_of_script = module.partition(".")[0] not in self._libraries
        if is_of_script and (path, name) not in self._replaced and name not in self._skipped:
            self._replaced[path, name] = _loose(self._value_of((path, name)))

    def _value_of(self, key: _Key) -> Any:
        with suppress(Exception):  # a property may raise anything
            return getattr(self._owners[key[0]], key[1])
        return None

    def read(self) -> tuple[tuple[str, str, int], ...]:
        """Return the owner, the name and the digest of each assigned value that a record lacks."""
        found = {}
        for (path, name), first in self._replaced.copy().items():
            if path not in self._keepers or not self._keepers[path](name):
                value = self._value_of((path, name))
                if not is_same(first(), value):
                    found[path, name] = _digest_of(value)
        return tuple((*key, digest) for key, digest in (found | self._expected).items())

    def expect(self, assigned: Iterable[tuple[str, str, int]]) -> None:
        """Take the result of `read` from a record that has just been restored."""
        self._expected = {(path, name): digest for path, name, digest in assigned}
        self._drop_returned()

    def take_lost(self) -> list[str]:
        """Return the paths that neither the restore nor the step after it has brought back."""
        self._drop_returned()
        lost, self._expected = self._expected, {}
        return list(map(".".join, lost))

    def _drop_returned(self) -> None:
        for key, digest in list(self._expected.items()):
            value = self._value_of(key)
            is_new = key in self._replaced or id(value) != self._first_ids.get(key)
            if (is_new or _is_small(value)) and _digest_of(value) == digest:
                del self._expected[key]


@functools.cache
def _watch_class(kind: Any) -> None:
    """Tell `_listeners` of the assignments to the objects of a class."""
    own = vars(kind).get("__setattr__")

    def assign(owner: Any, name: str, value: Any) -> None:
        if not is_dynamo_compiling() and (listener := _listeners.get(id(owner))):
            frame = sys._getframe(1)
            while frame.f_code.co_name == "__setattr__" and frame.f_back:  # that of a subclass
                frame = frame.f_back
            if not _is_made_again(value, frame):
                listener(name, frame.f_globals.get("__name__") or "")
        if own is None:
            super(kind, owner).__setattr__(name, value)
        else:
            own(owner, name, value)

    with suppress(TypeError):  # a class of a C extension cannot be changed
        patch(kind, "__setattr__", lambda _: assign)


def _is_made_again(value: Any, frame: FrameType) -> bool:
    """Return whether a hook such as `val_dataloader` assigns data. After a fault, the framework
    calls this hook again before it needs the data."""
    names = (caller.f_code.co_name for caller, _ in traceback.walk_stack(frame))
    hooks = "val_dataloader", "test_dataloader", "get_eval_dataloader"
    return isinstance(value, (Dataset, DataLoader)) and any(name in hooks for name in names)


def _loose(value: Any) -> Callable[[], Any]:
    """Return a function that returns a value, or a new object if the script may have freed it."""
    if _is_small(value) or issubclass(type(value), (*CODE, nn.Parameter)):
        return lambda: value
    try:
        weak = ref(value)
    except TypeError:
        return object
    return lambda: object() if (found := weak()) is None else found


def _is_collection(value: Any) -> bool:
    """Return whether an object has elements, as a container, a data set or a sampler does."""
    return hasattr(type(value), "__iter__") or hasattr(type(value), "__getitem__")


def _is_small(value: Any) -> bool:
    """Return whether each step can read a value quickly, and without a wait for a device."""

    def classify(part: Any) -> Ruling:
        return PROTECTED if isinstance(part, Tensor) and not part.is_cpu else COPIED

    return is_value(value, _MAX_BYTES) and all(r == COPIED for *_, r in walk("", value, classify))


def _digest_of(value: Any) -> int:
    """Return a checksum of a small value, or of the name of another object or of its class."""

    def describe(part: Any) -> Any:
        if hasattr(type(part), "tolist") and _is_small(part):
            return part.tolist()
        name = getattr(part if callable(part) else None, "__qualname__", type(part).__name__)
        return repr(part) if is_constant(part) else str(name)

    with suppress(ValueError, RuntimeError):  # the value contains itself, or is a sparse tensor
        shown = value if _is_small(value) else describe(value)
        return zlib.crc32(json.dumps(shown, default=describe, skipkeys=True).encode())
    return 0
