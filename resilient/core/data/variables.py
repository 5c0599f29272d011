"""The values in the parts of a data pipeline, such as the epoch of a sampler.

A *part* is the loader, or an object in it that can be iterated, indexed or called. The *variables*
are the attributes of the parts, and the variables of their closures.

`Variables` has the small ones of a kept loader. They only shorten the way to a position, and the
checksums of the batches decide whether this way was right.

`Writes` has what the script has changed in any protected loader. **A variable that a read has
changed belongs to the data,** as a cache or an open file does. It is not restored,
unless it is a generator. **The other changes come back together or not at all,** because a number
may describe a large array beside it. Small values are copied. A large value has only a hash, so the
code that runs again after a fault must make it again. Any other change of a large value is refused.
"""

import argparse
import dataclasses
import enum
import functools
import queue
import random
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from itertools import chain
from operator import is_
from types import CellType, FunctionType, GeneratorType, MethodType, SimpleNamespace
from typing import Any

import numpy
from torch import Tensor, nn, strided

from resilient.core.data.contents import Hasher, is_part
from resilient.core.data.libraries import properties_of
from resilient.core.imports import is_script_module
from resilient.core.state.objects.plain import Fields
from resilient.core.state.objects.values import Converter, dump, fill, is_generator, load
from resilient.core.state.objects.walk import is_of_runtime
from resilient.core.state.objects.writing import DELETED, set_variable
from resilient.core.torch_private.tensors import version_of
from resilient.errors import ConfigError

Values = dict[str, bytes]
"""Encoded variables, by their paths."""

_SCALARS = frozenset({type(None), bool, int, float, str, numpy.float64, numpy.int64})
_MAX_DEPTH, _MAX_PARTS, _MAX_ITEMS = 6, 64, 256
_MAX_WEIGHT_BYTES = {Tensor: 1 << 20, numpy.ndarray: 32 << 10}  # each read compares an array
_CONTENT = "cell_contents"


class Variables:
    """Reads and writes the variables of the parts that a loader has now, and of their settings.

    Attributes:
        parts: by their paths.
        has_iterator: one of them is or has an iterator, which may go on from epoch to epoch.
        first: the values that the setup has left, which are the same in each call.

    Args:
        first: an earlier value of this attribute, because a restore may have changed a part.
    """

    def __init__(self, loader: Any, first: Values | None = None) -> None:
        self.parts = parts_in(loader)
        values = [value for part in self.parts.values() for value in attributes_in(part).values()]
        self.has_iterator = any(issubclass(type(value), Iterator) for value in [loader, *values])
        # A thread that is at work already may change any variable at any time.
        self.is_busy = any(isinstance(value, (threading.Thread, queue.Queue)) for value in values)
        self._owners = {} if self.is_busy else self.parts | _settings_in(self.parts)
        self.first = self._encoded() if first is None else first
        self._marked: list[Any] = []  # no new value may get the id of one of these

    def marks(self) -> dict[str, Any]:
        """Return for each small variable a cheap value that shows its changes."""
        found, generators, marked = {}, {}, []
        for path, part in self._owners.items():
            for name, value in _with_properties(part).items():
                if type(value) in _SCALARS:
                    found[f"{path}.{name}"] = value
                elif is_generator(value):  # many transforms may share one
                    generators[id(value)] = f"{path}.{name}", value
                elif _is_small(path, value):
                    found[f"{path}.{name}"] = value if type(value) is tuple else _mark_of(value)
                    marked.append(value)
        self._marked = marked
        return found | {key: encoded(value) for key, value in generators.values()}

    def value_of(self, key: str) -> bytes:
        """Return a key of `marks` in its encoded form, or b"" if it has none."""
        path, _, name = key.rpartition(".")
        with suppress(ConfigError, RuntimeError):
            return encoded(_with_properties(self._owners[path])[name])
        return b""

    @contextmanager
    def keeping(self, protected: Collection[int]) -> Iterator[None]:
        """Undo the changes of this block in the protected settings."""
        settings = (item for item in self._owners.items() if item[0] not in self.parts)
        paths = {path for path, one in settings if id(one) in protected}
        before = self._encoded() if paths else {}
        yield
        for key, data in before.items() - (self._encoded() if paths else {}).items():
            if key.rpartition(".")[0] in paths:
                self.assign(key, data)

    def generators(self) -> Values:
        return self._encoded(is_generator)

    def _encoded(self, is_wanted: Callable[[Any], bool] | None = None) -> Values:
        found = {}
        for path, part in self._owners.items():
            for name, value in _with_properties(part).items():
                if is_wanted(value) if is_wanted else _is_small(path, value):
                    with suppress(ConfigError, RuntimeError):
                        found[f"{path}.{name}"] = encoded(value)
        return found

    def read(self) -> Values:
        """Return the variables that differ from their first values."""
        return {key: data for key, data in self._encoded().items() if self.first.get(key) != data}

    def first_generators(self) -> Values:
        """Return the first states of the generators, which the set-up may leave to chance."""
        owners = self._owners.items()
        found = {f"{path}.{k}": v for path, part in owners for k, v in attributes_in(part).items()}
        keys = {id(value): key for key, value in found.items() if is_generator(value)}
        return {key: self.first[key] for key in keys.values() if key in self.first}

    def begin_with(self, generators: Values) -> None:
        """Make a result of `first_generators` a part of the first values."""
        self.write(generators)
        self.first = self._encoded()

    def write(self, values: Values) -> None:
        """Return to a result of `read`, from this or another process."""
        now = self._encoded()
        wanted = {key: data for key, data in self.first.items() if key in now} | values
        for key, data in wanted.items():
            if now.get(key) != data:
                self.assign(key, data)

    def assign(self, key: str, data: bytes) -> None:
        """Set one variable, if its part exists."""
        path, _, name = key.rpartition(".")
        if (part := self._owners.get(path)) is None:
            return
        value = fill(attributes_in(part).get(name), Converter().from_plain(load(data), key))
        if type(part) is CellType or name in properties_of(part):
            setattr(part, name, value)
            return
        if name == "epoch" and hasattr(type(part), "set_epoch"):
            part.set_epoch(value)  # it may also compute a large order
        vars(part)[name] = value


def encoded(value: Any) -> bytes:
    """Return a value in the form that `Variables.assign` takes."""
    return dump(Converter().to_plain(value, "a variable"), "a variable")


def parts_in(loader: Any, ignored: Collection[int] = ()) -> dict[str, Any]:
    """Return the parts of a loader and the cells of their closures, with the outer ones first."""
    found: dict[str, Any] = {}
    seen, level = set(ignored), [("", loader)]
    for _ in range(_MAX_DEPTH):
        deeper = []
        for path, value in level:
            if id(value) in seen or len(found) == _MAX_PARTS:
                continue
            seen.add(id(value))
            if type(value) is CellType or is_part(value):
                found[path] = value
            deeper += [(f"{path}.{name}", inner) for name, inner in _inner(value).items()]
        level = deeper
    return found


def _settings_in(parts: dict[str, Any]) -> dict[str, Any]:
    """Return the namespaces and dataclasses that the parts hold, such as a `resilient.State`."""
    found: dict[int, tuple[str, Any]] = {}
    for path, part in parts.items():
        for name, value in attributes_in(part).items():
            kind = type(value)
            is_own = dataclasses.is_dataclass(kind) and is_script_module(kind.__module__)
            is_namespace = issubclass(kind, (SimpleNamespace, argparse.Namespace))
            if (is_namespace or (is_own and kind.__dictoffset__)) and not is_part(value):
                found.setdefault(id(value), (f"{path}.{name}", value))
    return dict(found.values())


def _inner(value: Any) -> dict[Any, Any]:
    """Return the objects in which further parts may be, by name."""
    kind = type(value)
    if kind in (list, tuple, dict):
        return {} if len(value) > _MAX_PARTS else value if kind is dict else dict(enumerate(value))
    if kind is FunctionType:
        return dict(zip(value.__code__.co_freevars, value.__closure__ or (), strict=True))
    if kind is GeneratorType:
        return dict(value.gi_frame.f_locals) if value.gi_frame else {}
    if kind is functools.partial:
        return {"func": value.func, **dict(enumerate(value.args)), **value.keywords}
    if kind is MethodType:
        return {"self": value.__self__}
    return attributes_in(value) if kind is CellType or is_part(value) else {}


def attributes_in(part: Any) -> dict[str, Any]:
    """Return the variables of a part, by name."""
    if type(part) is not CellType:
        return dict(vars(part))  # a thread may add an attribute
    with suppress(ValueError):  # the variable has no value yet
        return {_CONTENT: part.cell_contents}
    return {}


def _with_properties(part: Any) -> dict[str, Any]:
    return attributes_in(part) | {name: getattr(part, name) for name in properties_of(part)}


def _is_small(path: str, value: Any) -> bool:
    """Return whether a value is copied. A sampler may have a weight for each sample."""
    kind = type(value)
    if kind in (list, tuple, dict):
        items = chain(value, value.values()) if kind is dict else value
        return len(value) <= _MAX_ITEMS and _SCALARS.issuperset(map(type, items))
    if kind is Tensor and (value.layout is not strided or not value.is_cpu or value.requires_grad):
        return False
    if kind in (Tensor, numpy.ndarray):
        is_weights = path.endswith("sampler") and value.nbytes <= _MAX_WEIGHT_BYTES[kind]
        return bool(is_weights or value.nbytes <= _MAX_ITEMS * value.itemsize)
    return kind in _SCALARS or is_generator(value)


# ---------------------------------------------------------------- changes

REMAKE = (
    "Make it anew before the batches of each epoch, or pass each large value to job.protect() and "
    "change it in place."
)

_ABSENT = object()
_MUTABLE = list, dict, set, Tensor, numpy.ndarray
_OF_EACH_MODULE = frozenset(vars(nn.Module())) - {"training", "_modules", "_buffers"}
_COMPARED_AFTER = frozenset(16**power for power in range(8))  # batches in this call


class VariableWatch:
    """Finds the variables that were assigned, or that are small and have other content.

    Attributes:
        marks: for each variable, a cheap value that shows these changes.

    Args:
        ignored: the ids of the objects that are restored in another way.
    """

    def __init__(self, pipeline: Any, ignored: Collection[int] = ()) -> None:
        found = parts_in(pipeline, ignored).items()
        self.parts = {path: part for path, part in found if not is_of_runtime(type(part))}
        self._ignored = ignored
        self._cells = [part for part in self.parts.values() if type(part) is CellType]
        self._objects = [part for part in self.parts.values() if type(part) is not CellType]
        self._of_python: dict[str, tuple[Any, bytes]] = {}  # a state is slow to encode
        self._read_marks()

    def _read_values(self) -> list[Any]:
        holders: list[Any] = [*map(vars, self._objects), *map(attributes_in, self._cells)]
        return list(chain.from_iterable(map(dict.values, holders)))

    def _read_marks(self) -> None:
        self._values = self._read_values()
        found = {
            f"{path}.{name}": value
            for path, part in self.parts.items()
            for name, value in attributes_in(part).items()
            if name not in _OF_EACH_MODULE and id(value) not in self._ignored
        }
        self.marks = {key: _mark_of(value) for key, value in found.items()}
        self._generators = {key: value for key, value in found.items() if is_generator(value)}
        keys = [key for key, value in found.items() if issubclass(type(value), _MUTABLE)]
        self._mutable, self._contents = (
            [found[key] for key in keys],
            [self.marks[key] for key in keys],
        )

    def take_changed(self) -> set[str]:
        """Return the variables that have changed since the last call."""
        values, before = self._read_values(), self.marks
        are_same = len(values) == len(self._values) and all(map(is_, values, self._values))
        if are_same and self._contents == list(map(_mark_of, self._mutable)):
            return set()
        self._read_marks()
        return {key for key, _ in before.items() ^ self.marks.items()}

    def place_of(self, key: str) -> tuple[Any, str]:
        path, _, name = key.rpartition(".")
        return self.parts.get(path), name

    def get(self, key: str) -> Any:
        part, name = self.place_of(key)
        return _ABSENT if part is None else attributes_in(part).get(name, _ABSENT)

    def put(self, key: str, value: Any) -> None:
        part, name = self.place_of(key)
        if part is not None:
            set_variable(part, name, DELETED if value is _ABSENT else value)

    def generators(self) -> Values:
        """Return the states of the generators. Many transforms may share one of them."""
        found = self._generators
        keys = {id(generator): key for key, generator in found.items()}
        states = {number: self._encode(key) for number, key in keys.items()}
        return {key: states[id(generator)] for key, generator in found.items()}

    def _encode(self, key: str) -> bytes:
        if type(generator := self._generators[key]) is not random.Random:
            return encoded(generator)
        if self._of_python.get(key, (None,))[0] != (state := generator.getstate()):
            self._of_python[key] = state, encoded(generator)
        return self._of_python[key][1]

    def fill_generators(self, states: Values) -> None:
        for key, data in states.items():
            fill(self.get(key), _decoded(data))


def _mark_of(value: Any) -> Any:
    """Return a scalar or a generator itself, and a tuple for a value that needs a hash."""
    kind = type(value)
    if kind in _SCALARS or is_generator(value):
        return value
    if issubclass(kind, (list, dict, set)):
        if len(value) > _MAX_ITEMS:
            return id(value), len(value)
        items = tuple(dict.values(value) if isinstance(value, dict) else value)
        return id(value), items if _SCALARS.issuperset(map(type, items)) else tuple(map(id, items))
    if kind is Tensor and not value.is_inference():
        return id(value), version_of(value)
    is_compared = kind is numpy.ndarray and value.nbytes <= _MAX_WEIGHT_BYTES[kind]
    return id(value), value.tobytes() if is_compared else None


def _decoded(data: bytes) -> Any:
    return Converter().from_plain(load(data), "a variable")


class _How(bytes, enum.Enum):
    """The first byte of a change. The encoded value or its hash follows.

    Attributes:
        FILLED: the variable still has its first object, for which there may be other names.
        CREATED: a read has made this generator. A new read must do so again, because it may open
            a file at the same time.
        CACHE: a large value that looks like a cache or an open file. It is not refused.
    """

    FILLED, ASSIGNED, CREATED, LARGE, CACHE = b"f", b"a", b"g", b"l", b"c"


def _copied_in(changes: Values) -> Values:
    return {key: data for key, data in changes.items() if data[:1] not in (_How.LARGE, _How.CACHE)}


class Writes(Fields):
    """The changes of the script in the pipeline of a loader. This is a protected object.

    Before `begin`, it watches nothing.

    Attributes:
        moments: earlier results of `copied` that the loader may need again, by a name.
        of_data: the variables that a read has changed.
        missing: the changes that the restore has not brought back, until the first step.
        is_busy: returns whether a thread may be reading, so that no change is that of the script.
        is_elsewhere: returns whether the loader itself restores this attribute of this part.
        is_restored: returns whether the job restores the content of an object in another way.
        draws_here: each read may draw from the generators, and so each record needs their states.
        is_stream: the data is read again after a fault, so its generators must not be restored.
        is_kept: its reader restores the small values.
        follows_reader: the reader has found the position. It may lack the end of the last step.
        shows_protected: the pipeline has a protected object, which any step may change.
        was_read_directly: the script has moved an iterator of the loader by itself.
    """

    def __init__(self) -> None:
        self.moments: dict[str, Values] = {}
        self.of_data: set[str] = set()
        self.missing: set[str] = set()
        self._known_missing: set[str] = set()  # those of them that certainly differ
        # Results of `_large_changes`: those that the code before the batches has made, and those at
        # the end of the last epoch. The latter is None from the first step of an epoch on.
        self._repeated: dict[str, Any] = {}
        self._left: dict[str, Any] | None = {}
        self.is_busy: Callable[[], bool] = bool
        self.is_elsewhere: Callable[[Any, str], bool] = lambda part, name: False
        self.is_restored: Callable[[Any], bool] = lambda value: False
        self.draws_here = self.is_stream = self.is_kept = self.follows_reader = False
        self._changes: Values = {}
        self.is_reading = self.was_read_directly = False
        self.begin("", None, {})

    def begin(self, name: str, pipeline: Any, protected: dict[int, Any]) -> None:
        """Take the present values as the first ones. protected: the other objects, by id."""
        self.name = name
        self.expect_first_batch()
        watch = self.watch = VariableWatch(pipeline, frozenset(protected))
        held = (value for part in watch.parts.values() for value in attributes_in(part).values())
        self.shows_protected = any(id(one) in protected and not is_generator(one) for one in held)
        self._names = dict.fromkeys(protected, "") | {id(v): k for k, v in watch.parts.items()}
        self._first_marks, self._first = watch.marks, dict[str, tuple[Any, bytes]]()
        for key in watch.marks:
            if data := _copy_of(key, value := watch.get(key)):
                self._first[key] = value, data
        self._hashes: Values = {}
        self._first_hashes = self._hashes = self._read_hashes()

    def expect_first_batch(self) -> None:
        """Read all values before and after the next batch, to find the caches that it fills."""
        self._num_batches, self._is_due = 0, True

    def _read_hashes(self) -> Values:
        hasher, hashes = Hasher(self._names), {}
        for key, mark in self.watch.marks.items():
            is_own = key not in self.of_data and not self.is_elsewhere(*self.watch.place_of(key))
            if type(mark) is tuple and is_own:
                is_too_large = self._hashes.get(key) == b"" and mark == self._first_marks.get(key)
                hashes[key] = b"" if is_too_large else hasher.hash_of(self.watch.get(key))
        return hashes

    # ------------------------------------------------------------ who has changed what

    @contextmanager
    def reading(self, *, is_batch: bool = True) -> Iterator[None]:
        """Let the changes in this block belong to the data."""
        if self.is_reading or not self.name:
            yield
            return
        if self._is_due or (is_batch and self._num_batches in _COMPARED_AFTER):
            self.compare()
        else:
            self._notice()
        self.is_reading = True
        try:
            yield
        finally:
            self.is_reading = False
            self.give_to_data(self.watch.take_changed())
            self._num_batches += is_batch
            self._is_due = False
            if is_batch and self._num_batches == 1:  # it shows the caches that are filled in place
                self.give_to_data(self._take_other_hashes() - self._changes.keys())

    def give_to_data(self, keys: Collection[str]) -> None:
        self.of_data.update(keys)
        for key in keys:
            if self._changes.get(key, b"")[:1] != _How.CREATED:
                self._changes.pop(key, None)

    def _notice(self) -> None:
        changed = self.watch.take_changed()
        if changed and (self.is_reading or self.is_busy()):
            self.give_to_data(changed)
            return
        for key in changed:
            self._note(key, b"")

    def _take_other_hashes(self) -> set[str]:
        before, self._hashes = self._hashes, self._read_hashes()
        return {
            key for key, now in self._hashes.items() if now and before.get(key) not in (now, b"")
        }

    def compare(self) -> None:
        """Find the changes within large values, too. This reads all of them."""
        self._notice()
        changed = self._take_other_hashes()
        if self.is_busy():
            self.give_to_data(changed)
        for key in changed | self._large:
            self._note(key, self._hashes.get(key, b""))
        self._notice_draws()

    def end_epoch(self) -> None:
        self.compare()
        self._is_due, self._left = True, self._large_changes()

    @property
    def _large(self) -> set[str]:
        return self._changes.keys() - _copied_in(self._changes).keys()

    def _notice_draws(self) -> None:
        for key, data in () if self.is_kept else self.watch.generators().items():
            self._note(key, b"", data)

    def _note(self, key: str, hashed: bytes, data: bytes = b"") -> None:
        """Bring the change of one variable up to date. data: its encoded value, if it is known."""
        value = self.watch.get(key)
        self._changes.pop(key, None)
        if self._is_with_loader(key, value):
            return
        if key in self.of_data:
            if is_generator(value) and not self.is_stream:
                self._changes[key] = _How.CREATED + (data or encoded(value))
            return
        first, first_data = self._first.get(key, (_ABSENT, b""))
        data = data or _copy_of(key, value)
        if data and data == first_data:
            return
        was_large = key in self._first_marks and not first_data and not self.is_kept
        if data and not was_large and not (self.is_stream and is_generator(value)):
            self._changes[key] = (_How.FILLED if value is first else _How.ASSIGNED) + data
        elif data or not (self._is_as_at_first(key) or self._is_restored_in_place(key, value)):
            self._changes[key] = _how_large(key, value, first) + (data or hashed)

    def _is_with_loader(self, key: str, value: Any) -> bool:
        """Return whether the loader restores this variable itself."""
        is_drawn = is_generator(value) and self.is_kept
        return is_drawn or self.is_elsewhere(*self.watch.place_of(key))

    def _is_restored_in_place(self, key: str, value: Any) -> bool:
        """Return whether a variable still has its first object, and the job restores that. It
        compares only a part of a large array."""
        first = self._first_marks.get(key)
        is_first = type(first) is tuple and first[0] == id(value)
        is_array = isinstance(value, (Tensor, numpy.ndarray))
        return is_first and not is_array and self.is_restored(value)

    def _is_as_at_first(self, key: str) -> bool:
        is_same = self.watch.marks.get(key) == self._first_marks.get(key)
        return is_same and self._hashes.get(key) == self._first_hashes.get(key)

    # ------------------------------------------------------------ earlier values

    def copied(self) -> Values:
        """Return the changes of the small values. Call this within `reading`."""
        if self.draws_here:
            self._notice_draws()
        return _copied_in(self._changes)

    def changed_since(self, moment: str) -> set[str]:
        """Return the small variables besides generators that have had other values then."""
        now, earlier = _copied_in(self._changes), self.moments.get(moment, {})
        return {key for key, _ in now.items() ^ earlier.items()} - self.generators_in(now)

    def generators_in(self, changes: Values) -> set[str]:
        created = {key for key, data in changes.items() if data[:1] == _How.CREATED}
        return created | {key for key in changes if is_generator(self.watch.get(key))}

    def numbers(self) -> dict[str, int]:
        """Return the variables that are whole numbers. Call this within `reading`."""
        self._notice()
        return {key: mark for key, mark in self.watch.marks.items() if type(mark) is int}

    def _shared(self) -> set[str]:
        """Return the changed variables that running data workers see, too."""
        return {key for key in self._changes if _is_shared(self.watch.get(key))}

    @contextmanager
    def as_at(self, earlier: Values) -> Iterator[None]:
        """Give the variables a result of `copied` in this block. Call this within `reading`."""
        watch, now = self.watch, self.copied()
        keys = {key for key, _ in now.items() ^ earlier.items()} | self.generators_in(now)
        keys = set() if self.missing else keys - self._large - self._shared()
        objects = {key: watch.get(key) for key in keys - self.generators_in(now | earlier)}
        for key in keys:
            self._put(key, earlier.get(key))
        try:
            yield
        finally:
            for key in keys:
                self._put(key, now.get(key))
            for key, value in objects.items():
                watch.put(key, value)
            if keys:
                self.give_to_data(watch.take_changed() - keys)
                self.of_data.update(key for key in keys if now.get(key, b"")[:1] == _How.CREATED)

    def _put(self, key: str, change: bytes | None) -> None:
        """Give a variable a small change, or else its first value."""
        first, data = self._first.get(key, (_ABSENT, b""))
        how, data = (change[:1], change[1:]) if change else (_How.FILLED, data)
        value, there = _decoded(data) if data else _ABSENT, self.watch.get(key)
        if how == _How.CREATED or (is_generator(there) and type(there) is type(value)):
            fill(there, value)
        elif key not in self.of_data:
            self.watch.put(key, fill(first, value) if how == _How.FILLED else value)

    # ------------------------------------------------------------ the small state

    def read(self) -> dict[str, Any]:
        self._notice()
        if self.draws_here or self.generators_in(self._changes):
            self._notice_draws()
        fields: dict[str, Any] = {key[1:]: data for key, data in self._changes.items()}
        fields |= {f"({name})": values for name, values in self.moments.items() if values}
        return fields | ({"()": {}} if self.missing else {})  # then no `write` is left out

    def write(self, values: dict[str, Any]) -> None:
        self.moments = {key[1:-1]: value for key, value in values.items() if type(value) is dict}
        wanted = {f".{key}": value for key, value in values.items() if type(value) is bytes}
        copied = _copied_in(wanted)
        if large := wanted.keys() - copied.keys() - self.of_data:
            self.compare()
        now = self._changes
        other = {key for key, data in wanted.items() if now.get(key) != data or len(data) == 1}
        # An older release has only the hash of some values that are small.
        hashed = {key: _How.LARGE + data for key, data in self._hashes.items() if data}
        other -= {key for key in large if wanted[key] == hashed.get(key)}
        self.missing = set()
        self._known_missing = {
            key for key in large & other if len(wanted[key]) > 1 or key not in now
        }
        if large & other:
            named = large & other if self.is_kept else other
            self.missing = {"" if wanted[key][:1] == _How.CACHE else key for key in named}
        elif not self.is_kept:
            self._write_copies(
                copied, (other & copied.keys()) | (_copied_in(now).keys() - wanted.keys())
            )
        elif self.follows_reader:
            self._write_copies(copied, other & copied.keys())

    def _write_copies(self, copied: Values, keys: set[str]) -> None:
        for key in keys:
            self._put(key, copied.get(key))
            self._changes.pop(key, None)
        self.watch.take_changed()
        self._changes |= {key: copied[key] for key in keys & copied.keys()}
        self.of_data.update(key for key, data in copied.items() if data[:1] == _How.CREATED)

    # ------------------------------------------------------------ what a recovery loses

    def _large_changes(self) -> dict[str, Any]:
        """Return the hash of each large value that the script has changed, or else its mark."""
        return {
            key: data[1:] or self.watch.marks.get(key)
            for key, data in self._changes.items()
            if data[:1] == _How.LARGE
        }

    def unrepeated(self, is_handled: Callable[[str], bool]) -> list[str]:
        """Return the large values whose change no recovery would repeat, because a step or the code
        after the batches has made it. Call this at the beginning of each step."""

        def names() -> list[str]:
            changes = self._large_changes().items()
            found = (self.listed([key]) for key, now in changes if self._repeated.get(key) != now)
            return sorted(name for name in found if not is_handled(name))

        if self._left is not None:
            if _How.LARGE in self._changes.values():  # it was changed after a peek
                self.compare()
            old, self._left = self._left.items() - self._repeated.items(), None
            self._repeated = dict(self._large_changes().items() - old)
        if not self._changes or not names():
            return []
        self.compare()  # a new object may have the old content
        return names()

    def lost(self) -> list[str]:
        """Return the names of the large values that the restore has certainly not brought back."""
        return [self.listed([key]) for key in sorted(self.missing & self._known_missing)]

    def forget_missing(self) -> None:
        """Go on without what the restore has not brought back, because a step begins."""
        for key in self.generators_in(self._changes):
            if not is_generator(self.watch.get(key)):
                del self._changes[key]
        self.missing = set()

    def listed(self, keys: Collection[str]) -> str:
        return ", ".join(self.name + key.removesuffix(f".{_CONTENT}") for key in sorted(keys)[:8])


def _copy_of(key: str, value: Any) -> bytes:
    """Return a small value in its encoded form, and b"" for any other one."""
    with suppress(ConfigError, RuntimeError):
        is_long = type(value) is str and len(value) > _MAX_ITEMS**2
        if _is_small(key.rpartition(".")[0], value) and not is_long:
            return encoded(value)
    return b""


def _how_large(key: str, value: Any, first: Any) -> _How:
    is_open = hasattr(type(value), "close") or isinstance(value, numpy.memmap)
    return _How.CACHE if "cache" in key or (is_open and first is None) else _How.LARGE


def _is_shared(value: Any) -> bool:
    if type(value) is Tensor:
        return value.is_shared()
    return type(value).__module__.startswith("multiprocessing")
