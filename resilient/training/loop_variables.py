"""Restores the local variables of the training loops after a fault.

Scripts carry numbers from step to step in local variables: a running loss, a counter, the best
accuracy. The train function is called again after a fault, so these variables would silently return
to their initial values. So they are protected like the objects that the script passes to
`job.protect`: they are read at each commit, and written back when the new call reaches the same
loop.

Numbers, strings and small tensors are kept, and short lists, tuples, dicts and sets of them. The
same holds for the attributes of an object whose class the script defines, such as an AverageMeter.
Such an object can also be in a list or a dict.
Booleans are not kept. They often say that something exists, and a new call has to create it again.
Iterators cannot be kept. If the loop depends on such a variable, a message names it after a fault.

Each variable belongs to a *scope*. This is the function with the loop, a generator function that
yields the batches to it, or the module of the function.

After a fault within an epoch, the code between `for epoch` and the loop over the batches runs
again. It gets the variables and the random numbers that it had the first time, see `_EpochStart`.
Otherwise a line such as `temperature *= 0.9` would take effect twice.

The code after an epoch may also use the last batch, or the output of the model for it. So larger
tensors are kept at the last step of an epoch, see `MAX_ELEMENTS_OF_BATCH`.

Variables that are too large to be copied at each step are kept by reference if they live longer
than one step. The weights of the best epoch are an example. See `LargeVariables`.

Every rank gets its own values back, even if its process was replaced. To make this possible, each
commit reads the small tensors from the device. But the tensors of the last batch and those of
`LargeVariables` come from another rank, and a message names them.

Most steps change the same few variables. For such steps, a `_Shortcut` copies only these variables.
"""

from __future__ import annotations

import contextlib
import ctypes
import dataclasses
import dis
import functools
import gc
import inspect
import io
import os
import random
import sys
import traceback
import weakref
import zlib
from argparse import Namespace
from collections import Counter, OrderedDict, UserDict, defaultdict, deque
from collections.abc import Collection, Iterator, Mapping
from enum import Enum, auto
from itertools import islice, starmap
from operator import getitem, is_
from types import CodeType, FrameType, FunctionType, SimpleNamespace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.distributions import Distribution
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from resilient.errors import ConfigError
from resilient.imports import is_library
from resilient.state.encoding import (
    ABSENT,
    Node,
    PrepackedDict,
    check_tensor,
    decode,
    encode,
    pack,
    unpack,
)
from resilient.torch_private.ddp import unwrap
from resilient.torch_private.tensors import tree_leaves, version_of
from resilient.training.epochs import EpochNumbers
from resilient.training.liveness import live_variables

MAX_ITEMS = 1000
"""The largest container that is kept, as the number of its elements at all levels. The containers
are copied at each step."""

MAX_ELEMENTS = 16
"""The largest tensor that is kept at each step, as the number of its elements. It is smaller than
the labels of most batches, so these are not kept."""

MAX_ELEMENTS_OF_BATCH = 2**24
"""The largest tensor that is kept at the last step of an epoch, as the number of its elements."""

MAX_LARGE = 100_000
"""The largest container in `LargeVariables`, as the number of its elements at all levels."""

MAX_COPY_BYTES = 64 << 20
"""A variable that the code after an epoch sets is copied if its tensors are smaller than this."""

MAX_MARKED = 200
"""The number of compared elements of a large container, if they are not numbers or strings."""

MAX_OBJECTS = 100
"""The largest container of objects whose attributes are kept, as the number of its elements at all
levels."""

MAX_CHARS = 1000
"""The length of the longest string that is kept."""

SETTINGS_EVERY = 100
"""The number of steps after which `_read_settings` runs again. It is too slow for each step."""

_REFS_OF_FRAME = 4
"""References to the variables of a frame in `_release`: those of the frame, of the caller, of the
argument, and of `getrefcount`."""

_NUMBERS = frozenset({int, float})
_UNCHANGEABLE = _NUMBERS | {str, type(None)}
_CONTAINERS = (list, tuple, dict, deque, set, frozenset)
_COPIED = (int, float, str, Enum, Tensor, *_CONTAINERS)
"""`_copy` can keep values of these types, and numbers of numpy."""
_OF_OBJECTS = frozenset({int, float, str, list, tuple, dict, set, OrderedDict, Counter, Tensor})
"""The types of the attributes that are kept for an object."""
_NUMPY_RANDOM = ("numpy.random._generator", "numpy.random.mtrand")
"""The modules with the random number generators of numpy."""
_HAVE_OBJECTS = (dict, OrderedDict, defaultdict, list, tuple)
"""The types of the containers whose objects are kept."""


class NotKept(Exception):
    """Raised if a value cannot be kept, because of its type or its size."""


class _Same(weakref.ref):  # type: ignore[type-arg]
    """A reference to a tensor. Two of them are equal if they refer to the same tensor, and this
    tensor still exists.

    The address alone is not enough: a later batch can get the memory of an earlier one.
    """

    __slots__ = ()
    __hash__ = None  # type: ignore[assignment]

    def __eq__(self, other: object) -> bool:
        mine = self()
        return mine is not None and isinstance(other, _Same) and mine is other()

    def __ne__(self, other: object) -> bool:  # weakref.ref would compare the elements
        return not self == other


class _Read(NamedTuple):
    """The variables of one scope at one moment, by name.

    Attributes:
        kept: copies of the values that can be kept. The key `name.attribute` is for an attribute of
            an object. An element of a container has a key, too, see `_path_to`.
        marks: the identity of the object in each variable. It shows whether the variable was set to
            another object.
        large: a fingerprint of each container and tensor that is too large to be copied. It shows
            most changes in place.
        not_kept: the value of each boolean, and the identity of each object that cannot be kept.
            For each iterator a new object, so that it counts as changed, because it may have
            advanced.
    """

    kept: dict[str, Any]
    marks: dict[str, int | _Same]
    large: dict[str, Any]
    not_kept: dict[str, object]

    def mark_of_large(self, name: str) -> tuple[Any, Any]:
        """Return a value that is different if the large variable was replaced or changed."""
        return self.marks.get(name), self.large.get(name)


class _Module(NamedTuple):
    """The scope of a module of the script.

    Attributes:
        variables: the global variables of the module.
        names: the names of those that a loop may change.
    """

    variables: dict[str, Any]
    names: frozenset[str]

    @classmethod
    def of(cls, frame: FrameType) -> _Module:
        variables = frame.f_globals
        names = set(globals_set_by(frame.f_code))
        for name, value in variables.items():
            if isinstance(value, FunctionType) and value.__globals__ is variables:
                names |= globals_set_by(value.__code__)
            elif not name.startswith("__") and _kind_of(type(value)) is not _Kind.NOT_KEPT:  # type: ignore[arg-type]
                names.add(name)
        return cls(variables, frozenset(names))


_Scope = FrameType | _Module


class _EpochStart(NamedTuple):
    """The inputs of the code before the batches of the current epoch.

    Attributes:
        variables: the changed variables, by function. They are encoded once for the whole epoch.
        generators: the state of the random number generators; b"" if the code draws nothing.
        step: the value of `job.step`.
        peeks: the call sites at which the code has read a batch without training on it.
    """

    variables: bytes = b""
    generators: bytes = b""
    step: int | None = None
    peeks: tuple[str, ...] = ()


class LargeVariables:
    """Large variables that live longer than one step, such as the weights of the best epoch.

    Most new objects are kept by reference, which costs no memory or time. Objects that the loop
    sometimes changes in place are copied. The inputs and the outputs of the model are not kept,
    because each step sets them before it reads them.
    """

    owns_state = True  # a change replaces the dictionary, see ProtectedObjects.read_metadata

    def __init__(self) -> None:
        self._values: dict[str, dict[str, Any]] = {}  # by function; see `owns_state`
        self._sums: dict[str, dict[str, tuple[Any, int | None, bool]]] = {}  # see `checksums`
        self._marks: dict[tuple[str, str], Any] = {}  # `mark_of_large` of each value in `_values`
        self._at_steps: dict[str, list[_Read]] = {}  # by function; the last two steps, newest first

    def look(
        self,
        function: str,
        scope: _Scope,
        now: _Read,
        first: _Read,
        *,
        after_epoch: bool,
        ends_loop: bool = False,
    ) -> None:
        """Keep the large variables of a function that live longer than one step.

        These are variables that the function has set and will read again, and variables that a step
        has not changed.

        Args:
            now, first: the variables of the function now, and when it began its first loop.
            after_epoch: whether the code after an epoch has run since the last step.
            ends_loop: the epoch has no batches left.
        """
        live = _live_variables(scope, ends_loop=ends_loop)
        known = self._values.get(function, {})
        steps = self._at_steps.setdefault(function, [])
        # If this call of the function has not set a variable yet, keep its restored value.
        values = {k: v for k, v in known.items() if _root(k) not in now.marks}
        for name in now.large:
            is_new = now.marks.get(name) != (steps[0] if steps else first).marks.get(name)
            if is_new and name not in live and name not in known and not after_epoch:
                continue  # the fast case, because each step sets the inputs of the model
            mark = now.mark_of_large(name)
            at_steps = [step.mark_of_large(name) for step in steps]
            if name in known and self._marks.get((function, name)) == mark:
                values[name] = known[name]
                continue
            if name not in known and mark == first.mark_of_large(name):
                continue
            is_same = mark in at_steps[:1]
            if name in live and is_new:
                is_kept = True
            elif after_epoch:
                is_kept = not is_same
            else:
                is_kept = is_same or (len(at_steps) == 2 and at_steps[0] == at_steps[1])
            if is_kept:
                # A reference is not enough if the loop may change the value in place.
                with contextlib.suppress(NotKept, ConfigError):
                    value = refer(_variable(scope, name))
                    is_cheap = (
                        after_epoch and sum(t.nbytes for t in _tensors_in(value)) < MAX_COPY_BYTES
                    )
                    values[name] = refer(value, copy=True) if is_cheap or not is_new else value
                    self._marks[function, name] = mark
        if not after_epoch:
            self._at_steps[function] = [now._replace(kept={}), *steps[:1]]
        if values.keys() != known.keys() or any(values[name] is not known[name] for name in known):
            self._values = {**self._values, function: values}

    def forget(self, function: str) -> None:
        """Drop the variables of a function that has ended, or is called again."""
        self._values = {name: its for name, its in self._values.items() if name != function}
        self._at_steps.pop(function, None)
        self._sums.pop(function, None)

    def put(self, function: str, name: str, value: Any) -> None:
        """Replace a restored value."""
        self._values = {**self._values, function: {**self._values[function], name: refer(value)}}

    def names(self, function: str) -> list[str]:
        return sorted(self._values.get(function, ()))

    def checksums(self, function: str, live: Collection[str] | None) -> dict[str, int | None]:
        """Return a checksum for each variable, which shows whether another rank has the same value.

        Reading a tensor waits for the GPU. So a variable that changes at each call has None instead
        of a checksum.

        Args:
            live: the variables that the function may read again. Only these variables get a
                checksum. None: all variables get one.
        """
        old, new = self._sums.get(function, {}), {}
        for name, value in self._values.get(function, {}).items():
            if live is None or _root(name) in live:
                known, number, had_changed = old.get(name, (None, None, False))
                has_changed = known is not value
                if has_changed and had_changed:
                    number = None
                elif has_changed or number is None:
                    number = _checksum(value) or -1
                new[name] = value, number, has_changed
        self._sums[function] = new
        return {name: new[name][1] if name in new else None for name in self.names(function)}

    def differing(self, checksums: dict[str, Any]) -> set[str]:
        """Return the variables that are missing, or whose checksum differs from the given one.

        Args:
            checksums: the result of the method `checksums` for each function.
        """
        found = set()
        for function, names in checksums.items():
            values = self._values.get(function, {})
            for name in names:
                number = names[name] if isinstance(names, dict) else None  # older checkpoints
                if name not in values or number not in (None, -1, _checksum(values[name])):
                    found.add(name)
        return found

    def tensors(self) -> dict[str, Tensor]:
        """Return the variables that are tensors, by name."""
        values = [item for its in self._values.values() for item in its.items()]
        return {name: value for name, value in values if isinstance(value, Tensor)}

    def values_for(self, function: str, *, copy: bool = False) -> dict[str, Any]:
        """Return the values of a function, in containers that the function may change."""
        return {name: refer(its, copy=copy) for name, its in self._values.get(function, {}).items()}

    def follow(self, function: str, now: _Read) -> None:
        """Note that the function has got the restored values.

        Args:
            now: the variables of the function after that.
        """
        for name in self.names(function):
            self._marks[function, name] = now.mark_of_large(name)

    def state_dict(self) -> dict[str, Any]:
        return self._values

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._values, self._marks, self._at_steps = state, {}, {}


class _Shortcut:
    """Computes the state of a step that has changed the same variables as the steps before it.

    Reading all variables takes about half a millisecond. The shortcut copies only the variables
    that the loop over the batches is known to change, and checks that all other variables are
    unchanged. It skips variables that each step assigns before reading them, such as the loss. So
    it does not synchronize with the GPU for these variables.

    Attributes:
        num_steps: the number of steps for which `take` has returned a state.
    """

    def __init__(self) -> None:
        self.num_steps = 0
        self._values: dict[str, dict[str, Any]] = {}
        self._rest: dict[str, Any] = {}  # the other items of the state
        self._packed_rest: Node = None
        self._skipped: set[tuple[str, str]] = set()  # functions and names
        # A *holder* is a dict or a list with variables, attributes or elements. The holder of a
        # frame is filled only during `take`.
        self._frames: list[tuple[FrameType, int, dict[str, Any]]] = []  # with `f_lasti`
        self._holders: list[Any] = []
        self._lengths: list[int] = []
        self._places: list[tuple[Any, Any]] = []  # holders and keys of the objects in `_same`
        self._same: list[Any] = []
        self._large: list[tuple[Any, Any]] = []  # objects and their marks
        self._small: list[tuple[Any, Any]] = []  # objects and their copies
        self._changing: list[tuple[str, str, Any, Any, type]] = []  # function, path, holder, key

    def add(
        self, function: str, scope: _Scope, now: _Read, before: _Read, state: dict[str, Any]
    ) -> None:
        """Add the variables of a scope. `before` has their values from before the batches."""
        changing = set(state["in_batches"][function])
        paths = {path for found in now for path in found}
        owners = {path.rsplit(".", n + 1)[0] for path in paths for n in range(path.count("."))}

        if isinstance(scope, _Module):
            own, names = scope.variables, scope.variables.keys() & scope.names
        else:
            own = _variables_of(scope)
            self._frames.append((scope, scope.f_lasti, own))
            for name in own.keys() - live_variables(scope):
                is_new = now.marks[name] != before.marks.get(name)
                is_not_kept = name in now.not_kept and name not in owners
                if is_not_kept or (is_new and type(own[name]) not in _UNCHANGEABLE):
                    self._skipped.add((function, name))
            names = {name for name in own if (function, name) not in self._skipped}
        holders: list[tuple[Any, dict[str, Any]]] = [(own, {name: name for name in names})]
        for holder, keys in holders:  # the list grows meanwhile
            self._holders.append(holder)
            self._lengths.append(len(holder))
            for path, key in keys.items():
                value = holder[key]
                if path in changing and path in now.kept:
                    self._changing.append((function, path, holder, key, type(value)))
                    continue
                self._places.append((holder, key))
                self._same.append(value)
                if path in now.large:
                    self._large.append((value, _mark_of(value)))
                elif path in now.kept and type(value) not in _UNCHANGEABLE:
                    self._small.append((value, now.kept[path]))
                kind = _kind_of(type(value))  # type: ignore[arg-type]
                if path in owners and type(value) in _HAVE_OBJECTS:
                    items = value if isinstance(value, dict) else range(len(value))
                    holders.append((value, {f"{path}.{_path_to(item)}": item for item in items}))
                elif path in owners:
                    parts = {f"{path}.{name}": name for name in vars(value)}
                    if kind is _Kind.METRIC:  # its other attributes are caches
                        parts = {k: v for k, v in parts.items() if k in paths or k in owners}
                    holders.append((vars(value), parts))
                elif kind is _Kind.OF_SCRIPT:  # it may get its first attribute later
                    holders.append((vars(value), {}))
        if isinstance(scope, FrameType):
            own.clear()

    def begin_at(self, state: dict[str, Any]) -> None:
        """Take the values of all unchanged variables from this state."""
        values = {
            function: {k: v for k, v in its.items() if (function, _root(k)) not in self._skipped}
            for function, its in state["values"].items()
        }
        names = {f: [k for k in its if k in values[f]] for f, its in state["in_batches"].items()}
        self._values, self._rest = values, {**state, "in_batches": names}
        del self._rest["values"]
        self._packed_rest = pack(self._rest, "", lambda path, tensor: path)

    def take(self) -> dict[str, Any] | None:
        """Return the current state, or None if the step has changed something else."""
        try:
            for frame, position, own in self._frames:
                if frame.f_lasti != position:  # other variables are live there
                    return None
                own.update(_variables_of(frame))
            if list(map(len, self._holders)) != self._lengths:
                return None
            if not all(map(is_, starmap(getitem, self._places), self._same)):
                return None
            for value, mark in self._large:
                if _mark_of(value) != mark:
                    return None
            for value, copied in self._small:
                if not is_equal(_copy(value), copied):
                    return None
            values = {function: its.copy() for function, its in self._values.items()}
            for function, path, holder, key, kind in self._changing:
                value = holder[key]
                if type(value) is not kind:
                    return None
                values[function][path] = value if kind in _NUMBERS else _copy_item(value)
        except Exception:  # `_read` knows what to do with a value that cannot be copied
            return None
        finally:
            for _, _, own in self._frames:
                own.clear()  # it would keep the last batch alive
        self.num_steps += 1
        return PrepackedDict({"values": values}, self._rest, self._packed_rest)


class LoopVariables:
    """The loop variables of one call of the train function.

    The state has the values by function and name. It contains only variables that the loops have
    changed.

    Attributes:
        large: the variables that are too large to be copied at each step.
        behind: names of the variables that lack the changes of the restored step, because only
            other ranks have completed this step.
        of_lost_process: names of the large variables that were lost with the previous process of
            this rank.
        missing_after_epoch: names of the variables that would not exist if a fault interrupted
            the code after an epoch, although this code reads them.
        epoch_start: the inputs of the code before the batches of the current epoch.
        repeats_code: code before the batches, or between two loops, runs again after a fault. The
            variables have older values meanwhile, so they are not read.
        is_last_step: the epoch has no batches left, so the code after the epoch comes next.

    Args:
        changes: by module and name, the first and the last value of each variable that the loops of
            the last call have changed. A module keeps its variables after a fault, but the step
            that the fault has interrupted runs again. So these changes are undone.
        place: the rank of this process and the world size, as a text.
    """

    def __init__(self, changes: dict[str, dict[str, Any]] | None = None, place: str = "") -> None:
        self._place = self._place_of_values = place
        self.epoch_start = _EpochStart()
        # Checksums of large tensors that the loop reads but does not change, by function and name.
        self._checksums: dict[str, dict[str, int]] = {}
        self._loop_ends: dict[int, bytes] = {}  # the encoded variables after each loop over epochs
        self._first_settings: dict[str, Any] = {}  # see `_read_settings`
        self._settings: dict[str, Any] = {}  # those that the loops have changed
        self._num_steps = 0  # since the beginning of the newest loop
        self.repeats_code = False
        self._changes = {} if changes is None else changes
        self._scopes: dict[str, _Scope] = {}  # by the names of functions and modules
        self._first: dict[str, _Read] = {}  # the variables when the function began its first loop
        self._before_batches: dict[str, _Read] = {}
        self._of_batches: list[str] = []  # functions that only read the batches of an epoch
        self._values: dict[str, dict[str, Any]] = {}  # restored, or of functions that have ended
        # The names of the variables that the loop over the batches has changed.
        self._in_batches: dict[str, list[str]] = {}
        self.num_loops = 0  # over the epochs, in this call of the train function
        self._lost: list[str] = []
        self._reset: list[str] = []  # variables that have their first value after a fault
        self._is_restored = False  # a state was loaded, and no epoch has ended since
        self.is_last_step = False
        self.of_lost_process: set[str] = set()
        self.behind: set[str] = set()
        self._maybe_behind: dict[str, list[str]] = {}  # by function, even if no code reads them
        self._borrowed: dict[str, set[str]] = {}  # variables with tensors of another rank
        self.missing_after_epoch: set[str] = set()
        self._contents: dict[tuple[str, str], tuple[Any, int | None]] = {}  # see `_check_contents`
        self._loaded_checksums: dict[str, Any] = {}  # of `large`
        self._generators = b""  # at the beginning of the epoch
        self._iterators: dict[int, str] = {}  # by loader: where its newest iterator has begun
        self._shortcut: _Shortcut | None = None
        self._is_commit = False  # the next call of `state_dict` is for a commit
        self._is_after_epoch = False
        self.large = LargeVariables()
        self._protected: frozenset[int] = frozenset()
        self._models: dict[str, nn.Module] = {}

    def leave_out(self, protected: Mapping[str, Any]) -> None:
        """Do not read these objects, because `job.protect` restores them."""
        self._protected = frozenset(map(id, protected.values()))
        self._models = {k: v for k, v in protected.items() if isinstance(v, nn.Module)}

    def _read(self, scope: _Scope, marks_before_batches: dict[str, Any] | None = None) -> _Read:
        return _read(scope, marks_before_batches, self._protected)

    def watch(self, frame: FrameType | None, *, has_batches: bool) -> bool:
        """Begin to read the variables of the function that begins a loop now.

        Return False if the function does not belong to the script.

        Args:
            frame: the frame that requests the first item of the loop. If it belongs to a generator,
                such as a progress bar, the loop is in the function that uses the generator.
            has_batches: the loop is over the batches of an epoch, and not over the epochs.
        """
        functions: list[FrameType] = []
        while frame is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:
            if _is_function_of_script(frame.f_code):
                functions.insert(0, frame)
            frame = frame.f_back
        is_of_script = frame is not None and _is_function_of_script(frame.f_code)
        if frame is not None and is_of_script:
            if not has_batches:
                self.num_loops += 1
                self._release_ended(frame)
            for each in (frame, *functions):
                name = f"{each.f_code.co_name}:{each.f_code.co_firstlineno}"
                if self.num_loops > 1 and self._scopes.get(name) is not each:
                    # Another call of the same function may have had a loop before.
                    name += f":{self.num_loops}"
                if has_batches and self._scopes.get(name, each) is not each:
                    name += ":batches"  # the same generator function also yields the epochs
                if has_batches and self._scopes and name not in self._scopes:
                    self._of_batches.append(name)
                self._add(name, each)
            outer: FrameType | None = functions[-1] if functions else frame
            while outer is not None:  # the functions that have called this one, too
                module = outer.f_globals["__name__"]
                if module not in self._scopes and _is_function_of_script(outer.f_code):
                    self._add_module(module, _Module.of(outer))
                outer = outer.f_back
        if has_batches:
            self.is_last_step = self._is_after_epoch = False
            self._before_batches = {name: self._read(scope) for name, scope in self._scopes.items()}
        self._check_contents(
            self._before_batches
            if has_batches
            else {k: self._read(v) for k, v in self._scopes.items()}
        )
        self._shortcut = None
        self._first_settings = self._read_settings() | self._first_settings
        self._num_steps = 0
        return is_of_script

    def begin_epoch(self, step: int, generators: bytes) -> None:
        """Keep the inputs of the code before the batches, which runs next."""
        self.epoch_start = _EpochStart(self._encode_values(), generators, step)
        self._generators, self._iterators = generators, {}

    def begin_iterator(self, loader: object, frame: FrameType) -> None:
        """Note that the script requests the first batch of the epoch from a loader. An earlier
        request from another line was then only a peek, such as `next(iter(loader))`."""
        place, peeks = _place_of(frame), self.epoch_start.peeks
        peeks = tuple(
            its for its in (*peeks, self._iterators.get(id(loader), place)) if its != place
        )
        self.epoch_start = self.epoch_start._replace(peeks=peeks)
        self._iterators[id(loader)] = place

    def repeats_peek(self, frame: FrameType) -> bool:
        """Return whether this request for a batch repeats a peek from before the fault."""
        return self.repeats_code and _place_of(frame) in self.epoch_start.peeks

    def end_loop(self) -> None:
        """Keep the results of a loop over the epochs, for a later call that skips this loop."""
        self.state_dict()
        self._loop_ends[self.num_loops] = self._encode_values()

    def skip_loop(self) -> None:
        """Write the results of a loop over the epochs that had ended before the fault."""
        self.repeats_code = True
        self.write(in_batches=False, older=self._loop_ends.get(self.num_loops, b""))

    def _encode_values(self) -> bytes:
        values = {function: self._values.get(function, {}) for function in self._scopes}
        return encode(pack(values, "", lambda path, tensor: path))

    def begin_batches(self, generators: bytes) -> None:
        """Handle the end of the code before the batches, when it has run for the first time."""
        needed = b"" if generators == self._generators else self._generators
        self.epoch_start = self.epoch_start._replace(generators=needed)
        self._checksums = {}
        for function, scope in self._scopes.items():
            before, first = self._before_batches[function], self._first[function]
            for name in before.large.keys() & _live_variables(scope, ends_loop=False):
                is_new = before.marks[name] != first.marks.get(name)
                if is_new and (number := _checksum(_variable(scope, name))) is not None:
                    self._checksums.setdefault(function, {})[name] = number

    def count_step(self) -> None:
        """Handle a commit. From time to time, note which settings the loops have changed."""
        self.repeats_code = False
        self._num_steps += 1
        self._is_commit = True
        if self._maybe_behind or self.of_lost_process:  # a message has named them by now
            self._maybe_behind, self.of_lost_process = {}, set()
        if self._num_steps % SETTINGS_EVERY == 1:
            known = self._settings, self._reset
            self._note_settings()
            if known != (self._settings, self._reset):
                self._shortcut = None

    def end_epoch(self) -> None:
        """Handle the end of the code after the batches."""
        self.repeats_code = False
        self._note_settings()

    def _note_settings(self) -> None:
        first, now = self._first_settings, self._read_settings()
        self._settings = {name: its for name, its in now.items() if first.get(name, its) != its}
        self._check_contents({name: self._read(scope) for name, scope in self._scopes.items()})

    def _check_contents(self, reads: dict[str, _Read]) -> None:
        """Find large tensors whose values have changed although their version counter has not.

        The script has written to them through `.data` or `.numpy()`. A commit cannot see such a
        write, so a message names them after a fault.
        """
        old, self._contents = self._contents, {}
        for function, now in reads.items():
            for name in now.large:
                value, mark = _variable(self._scopes[function], name), now.mark_of_large(name)
                old_mark, old_number = old.get((function, name), (None, None))
                _, number = self._contents[function, name] = mark, _checksum(value)
                if mark == old_mark and number != old_number and not self._is_of_model(value):
                    self._reset = sorted({*self._reset, name})

    def _is_of_model(self, value: Any) -> bool:
        """Return whether all tensors in the value share their memory with a protected module."""
        own = [t for its in self._models.values() for t in (*its.parameters(), *its.buffers())]
        return {t.data_ptr() for t in _tensors_in(value)} <= {t.data_ptr() for t in own}

    def check_settings(self, *, is_within_epoch: bool) -> None:
        """Find the settings that may have been reset. Call this before the first step after a
        fault.

        Within an epoch, the code before the batches may have computed the same values again.
        """
        now = self._read_settings() if self._settings and is_within_epoch else {}
        self._reset += [name for name, value in self._settings.items() if now.get(name) != value]

    def _read_settings(self) -> dict[str, Any]:
        """Return the *settings* by name. These are numbers and strings that cannot be restored, so
        that a message has to name them: attributes of modules, of classes and of objects with
        `__slots__`, and variables of closures."""
        found: list[tuple[str, Any]] = []
        visited: set[nn.Module] = set()
        for name, model in self._models.items():
            found += _settings_of_model(name, model, visited)
        for scope in self._scopes.values():
            variables = _variables_of(scope)
            for name, value in variables.items():
                if issubclass(type(value), nn.Module):
                    found += _settings_of_model(name, unwrap(value), visited)
                elif id(value) not in self._protected:
                    found += _settings_of(name, value, variables)
        return {k: repr(v) for k, v in found if type(v) in (int, float, bool, str)}

    def _release_ended(self, frame: FrameType) -> None:
        """Release the functions that have ended. Their values are kept for the next call."""
        running = {outer for outer, _ in traceback.walk_stack(frame)}
        self._scopes = {
            name: scope
            for name, scope in self._scopes.items()
            if isinstance(scope, _Module) or scope in running
        }

    def _add(self, name: str, scope: _Scope) -> None:
        if self._scopes.get(name) is not scope:
            if not self._is_restored:  # the known values are from an earlier call
                self._values.pop(name, None)
                self._in_batches.pop(name, None)
                self.large.forget(name)
            self._scopes[name] = scope
            self._first[name] = self._read(scope)

    def _add_module(self, name: str, module: _Module) -> None:
        """Watch a module, and undo what the loops of the last call have changed in it."""
        changes, now = self._changes.pop(name, {}), self._read(module).kept
        first = {
            key: value
            for key, (value, last) in changes.items()
            if is_equal(last, now.get(key))  # otherwise, this call has already set the variable
        }
        _write(module, first)
        self._add(name, module)

    def write(self, *, in_batches: bool, older: bytes = b"") -> None:
        """Write the restored values to the variables.

        Args:
            in_batches: the loop over the batches begins, and the code before it has run again.
            older: the encoded values for code that runs again. By default, they are those from the
                beginning of the epoch.
        """
        at_start, older = None, older or self.epoch_start.variables
        # The interrupted code may have changed a tensor that was kept by reference.
        self._reset = sorted({*self._reset, *self.large.differing(self._loaded_checksums)})
        if in_batches:
            self.repeats_code, self._loaded_checksums = False, {}
        elif self.repeats_code and older:
            at_start = unpack(decode(older), lambda key, kind: ABSENT)
        for name, scope in self._scopes.items():
            values = newest = self._values.get(name, {})
            if in_batches:
                values = {key: newest[key] for key in self._in_batches.get(name, ())}
                values = self._computed_differently(name) | values
            elif at_start is not None:
                values = with_tensors(at_start.get(name, {}), newest)
            if in_batches:
                self._prefer_own_tensors(name, scope)
                self._reset += self._new_modules(name, scope)
                live = _live_variables(scope, ends_loop=True)
                self.of_lost_process |= self._borrowed.pop(name, set()) & live
            if names := self._maybe_behind.get(name):
                live = _live_variables(scope, ends_loop=False)
                self.behind |= {key for key in names if _root(key) in live}
            # The script gets copies, because a further fault may interrupt a change in place.
            values = {**values, **self.large.values_for(name, copy=True)}
            if values:
                missing = _write(scope, values)
                if not in_batches:  # variables that do not exist yet are written later
                    later = self._in_batches.get(name, ())
                    missing -= {_root(key) for key in later}
                    missing &= {_root(key) for key in newest}
                self._reset = sorted({*self._reset, *missing})
                self.large.follow(name, self._read(scope))
            if in_batches and name in self._before_batches:
                # The restored tensors are new objects. Update their marks, so that they do not
                # look as if a batch had set them.
                now = self._read(scope)
                self._before_batches[name].marks.update(now.marks)
                self._before_batches[name].large.update(now.large)

    def _new_modules(self, function: str, scope: _Scope) -> list[str]:
        """Return the variables with modules that the code before the batches has created, such as a
        copy of the model. Their parameters are not restored."""
        new = (
            self._before_batches[function].not_kept.items() - self._first[function].not_kept.items()
        )
        names = {name for name, _ in new} & _live_variables(scope, ends_loop=False)
        if not names:
            return []
        protected = {id(param) for model in self._models.values() for param in model.parameters()}
        return list(names & self.versions_of_modules(protected).keys())

    def _prefer_own_tensors(self, function: str, scope: _Scope) -> None:
        """Use a recomputed large tensor if it has the checksum from before the fault. In a new
        process, the restored tensor comes from another rank."""
        restored = self.large.values_for(function)
        for name, number in self._checksums.get(function, {}).items():
            if name not in restored or _checksum(restored[name]) == number:
                continue
            is_set = name in self._before_batches[function].marks
            if is_set and _checksum(_variable(scope, name)) == number:
                self.large.put(function, name, _variable(scope, name))
                self.of_lost_process.discard(name)
            elif self._place_of_values == self._place:
                self.of_lost_process.add(name)

    def _computed_differently(self, function: str) -> dict[str, Any]:
        """Return the original values of the variables that the repeated code has computed
        differently, for example because the model has changed since.

        With another rank or world size, the new results are the right ones. Strings and whole
        numbers may stand for something that only this call has, such as a temporary directory or a
        progress bar. So they keep their new values, too, and a message names the numbers.
        """
        if self._place_of_values != self._place or function not in self._before_batches:
            return {}
        now, in_batches = self._before_batches[function].kept, self._in_batches.get(function, ())
        old = {
            key: value
            for key, value in self._values.get(function, {}).items()
            if key in now and key not in in_batches and not is_equal(value, now[key])
        }
        self._reset += [key for key, value in old.items() if type(value) is int]
        return {key: value for key, value in old.items() if type(value) not in (int, str)}

    def versions_of_modules(self, protected: Collection[int]) -> dict[str, list[int]]:
        """Return the versions of the parameters of the modules in the variables, by name. An
        operation in place changes the version.

        Args:
            protected: identities of parameters. Modules with one of them are left out.
        """
        found = {}
        for scope in self._scopes.values():
            if not isinstance(scope, FrameType):
                continue
            variables = _variables_of(scope)
            for name, value in list(variables.items()):
                if _kind_of(type(value)) is _Kind.OF_SCRIPT:  # type: ignore[arg-type]
                    variables |= {f"{name}.{key}": item for key, item in vars(value).items()}
            for name, value in variables.items():
                params = list(value.parameters()) if isinstance(value, nn.Module) else []
                if params and not any(id(param) in protected for param in params):
                    found[name] = list(map(version_of, params))
        return found

    def sums_of_other_world_size(self) -> list[str]:
        """Return the running sums of this epoch if another number of ranks has begun them."""
        if self._place_of_values.partition("/")[2] == self._place.partition("/")[2]:
            return []
        names: set[str] = set()
        for function, before in self._before_batches.items():
            changed = set(map(_root, before.kept.keys() & self._in_batches.get(function, ())))
            names |= changed & _live_variables(self._scopes[function], ends_loop=False)
        return sorted(names)

    def reset_by_fault(self) -> tuple[list[str], list[str]]:
        """Return the names of the variables that were too large to be kept, and of the others that
        may have wrong values."""
        return sorted(map(_name_of, self._lost)), sorted(set(map(_name_of, self._reset)))

    def end_batches(self) -> None:
        """Handle the end of the loop over the batches. Release the generator functions that have
        yielded the batches. Their frames would keep the last batch alive."""
        self._is_after_epoch = True
        self.state_dict()
        self._is_restored = False
        for function in self._of_batches:
            del self._scopes[function]
            self.large.forget(function)
        self._of_batches = []

    def close(self) -> None:
        """Release all functions, and remember what the loops have changed in the modules."""
        for name, scope in self._scopes.items():
            if isinstance(scope, _Module):
                first, now = self._first[name].kept, self._read(scope).kept
                self._changes[name] = {
                    key: (value, now[key])
                    for key, value in first.items()
                    if key in now and not is_equal(now[key], value)
                }
        self._scopes.clear()
        self._models, self._shortcut = {}, None

    def state_dict(self, *, with_large: bool = True) -> dict[str, Any]:
        is_usual = self._is_commit and not (self.is_last_step or self._is_after_epoch)
        shortcut, self._is_commit = self._shortcut, False
        state = shortcut.take() if shortcut and is_usual else None
        if shortcut is None or state is None:
            shortcut = None
        elif shortcut.num_steps > 2:  # `LargeVariables` must see two steps without a change
            return state
        state = self._read_state(with_large=with_large)
        # Some loops can never take a shortcut, so do not prepare one at each step.
        if shortcut is None and is_usual and (self._num_steps < 3 or self._num_steps % 8 == 0):
            shortcut = _Shortcut()
            for function, scope in self._scopes.items():
                before = self._before_batches.get(function, self._first[function])
                shortcut.add(function, scope, self._read(scope), before, state)
        if shortcut is not None:
            shortcut.begin_at(state)
        self._shortcut = shortcut
        return state

    def _read_state(self, *, with_large: bool) -> dict[str, Any]:
        """Read all variables, and return the state."""
        lost, reset = set(self._lost), set(self._reset)
        for function, scope in () if self.repeats_code else self._scopes.items():
            self._place_of_values = self._place
            first = self._first[function]
            before = self._before_batches.get(function, first)
            live = _live_variables(scope, ends_loop=self.is_last_step)
            marks = None
            if self.is_last_step:  # do not treat running sums as tensors of the last batch
                sums = _live_variables(scope, ends_loop=False) & before.kept.keys()
                marks = before.marks | dict.fromkeys(sums)
            now = self._read(scope, marks)
            if self.is_last_step and not self._is_after_epoch and isinstance(scope, FrameType):
                reset |= (names := _read_results(scope, now, before, first))
                self.missing_after_epoch |= names - before.marks.keys()
            reset |= self._keep_changes(function, now, before, live)
            for name in list(self._checksums.get(function, ())):
                if now.large.get(name) != before.large.get(name):
                    del self._checksums[function][name]
            if not with_large:
                continue
            self.large.look(
                function,
                scope,
                now,
                first,
                after_epoch=self._is_after_epoch,
                ends_loop=self.is_last_step,
            )
            lost.difference_update(large := self.large.names(function))
            for name, mark in now.large.items():
                is_same = before.marks.get(name) == now.marks.get(name)
                if is_same and before.large.get(name) != mark and name not in large:
                    lost.add(name)
            changed = {name for name, _ in now.not_kept.items() - first.not_kept.items()}
            # The code before the batches creates its variables again, with their first values.
            flags = {k for k, v in before.not_kept.items() if now.not_kept.get(k) is (not v)}
            flags |= {k for k, v in before.not_kept.items() if type(v) is object}  # iterators
            changed &= first.not_kept.keys() | first.marks.keys() | flags
            reset |= {k for k in changed if isinstance(scope, _Module) or _root(k) in live}
        return {
            "values": dict(self._values),
            "in_batches": dict(self._in_batches),
            "lost": sorted(lost),
            "reset": sorted(reset),
            "large": {function: self._checksums_of_large(function) for function in self._scopes},
            "settings": self._settings,
            "loop_ends": self._loop_ends,
            "checksums": self._checksums,
            "epoch_start": self.epoch_start._asdict(),
            "place": self._place_of_values,
            # A further fault may come before a message has named these variables.
            "behind": self._maybe_behind,
            "of_lost_process": sorted(self.of_lost_process),
        }

    def _keep_changes(
        self, function: str, now: _Read, before: _Read, live: frozenset[str]
    ) -> set[str]:
        """Keep the small values that the loops have changed.

        Returns:
            The names of the live objects that the loop has created. A new call does not have them.
        """
        first, known, created = self._first[function], self._values.get(function, {}), set()
        in_batches = set(self._in_batches.get(function, ()))
        # If this call of the function has not set a variable yet, keep its restored value.
        values = {k: v for k, v in known.items() if _root(k) not in now.marks}
        for name, value in now.kept.items():
            if name in in_batches:
                values[name] = value
            elif not is_equal(value, before.kept.get(name)):
                owner = name.rpartition(".")[0]
                if now.marks.get(owner) in (first.marks.get(owner), before.marks.get(owner)):
                    values[name] = value
                    in_batches.add(name)
                else:
                    created.add(_root(name))
            elif name in known or not is_equal(value, first.kept.get(name)):
                root = _root(name)
                is_created = root != name and now.marks.get(root) != first.marks.get(root)
                # Skip an object from an earlier epoch if no code can read it any more.
                if not is_created or root in live or isinstance(self._scopes[function], _Module):
                    values[name] = value
        self._values[function] = values
        self._in_batches[function] = sorted(in_batches & values.keys())
        return created & live

    def _checksums_of_large(self, function: str) -> dict[str, int | None]:
        scope, live = self._scopes[function], None
        if self.large.names(function) and isinstance(scope, FrameType):
            live = live_variables(scope, ends_loop=False)
        return self.large.checksums(function, live)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._values, self._in_batches = state["values"], state["in_batches"]
        self._lost, self._reset = state["lost"], state.get("reset", [])
        self._load_epoch(state)
        self._load_doubts(state)
        self._is_restored, self._shortcut = True, None
        self._loaded_checksums |= state.get("large", {})

    def _load_epoch(self, state: dict[str, Any]) -> None:
        """Load what the rank has noted about the current epoch, if the state has it."""
        if "epoch_start" in state:
            self.epoch_start = _EpochStart(**state["epoch_start"])
            self._settings, self._checksums = state["settings"], state["checksums"]
            self._place_of_values, self._loop_ends = state["place"], state["loop_ends"]

    def _load_doubts(self, state: dict[str, Any]) -> None:
        """Load the names of this rank's variables that a message still has to name."""
        self._maybe_behind = state.get("behind", {})
        self.of_lost_process = set(state.get("of_lost_process", ()))

    def adopt(self, state: dict[str, Any]) -> None:
        """Replace the values that came from another rank by this rank's own values."""
        for function, values in state.get("values", {}).items():
            theirs = self._values.get(function, {})
            self._values[function] = theirs | with_tensors(values, theirs)
            if state.get("place") != self._place_of_values:
                self._borrowed[function] = {name for name in values if _tensors_in(values[name])}
            in_batches = {*self._in_batches.get(function, ()), *state["in_batches"][function]}
            self._in_batches[function] = sorted(in_batches & self._values[function].keys())
        self._load_epoch(state)
        self._load_doubts(state)
        self.of_lost_process |= self.large.differing(state.get("large", {}))


def _tensors_in(value: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor)]


def _checksum(value: Any) -> int | None:
    """Return a checksum of some elements of a dense tensor, list or dict, and otherwise None.

    The checksum depends on the order of the elements, so that it distinguishes permutations.
    """
    with contextlib.suppress(NotKept, ConfigError, NotImplementedError):  # for rare dtypes
        if type(value) is Tensor:
            stride = value.numel() // MAX_MARKED + 1
            if refer(value).is_contiguous():
                value = value.detach().view(-1)[::stride].tolist()
            else:  # `flatten` would copy the whole tensor, which can be a data set
                indexes = torch.arange(0, value.numel(), stride, device=value.device)
                value = value.detach()[torch.unravel_index(indexes, value.shape)].tolist()
        if type(value) in (dict, OrderedDict):
            value = list(islice(value.values(), MAX_ITEMS))
        if type(value) is list:
            items = value[:: len(value) // MAX_ITEMS + 1]
            if {*_UNCHANGEABLE, bool}.issuperset(map(type, items)):
                return zlib.crc32(repr(items).encode())
            return _checksum([_checksum(items[0]), _checksum(value[-1])])
    return None


def with_tensors(values: dict[str, Any], source: dict[str, Any]) -> dict[str, Any]:
    """Replace each `ABSENT` in `values` by the tensor at the same position in `source`. If there
    is none, use the whole variable from `source`."""

    def complete(value: Any, other: Any) -> Any:
        if value is ABSENT:
            if not isinstance(other, Tensor):
                raise NotKept
            return other
        if isinstance(value, dict):
            others = other if isinstance(other, dict) else {}
            return type(value)({key: complete(its, others.get(key)) for key, its in value.items()})
        if type(value) in (list, tuple, deque):
            rest = iter(other if type(other) is type(value) else ())
            items = [complete(item, next(rest, None)) for item in value]
            return deque(items, value.maxlen) if isinstance(value, deque) else type(value)(items)
        return value

    found = {name: source[name] for name in values if name in source}
    for name, value in values.items():
        with contextlib.suppress(NotKept):
            found[name] = complete(value, source.get(name))
    return found


def _settings_of_model(
    name: str, model: nn.Module, visited: set[nn.Module]
) -> Iterator[tuple[str, Any]]:
    """Yield the attributes of a model that are not in its `state_dict()`, with their names.

    Args:
        visited: the modules that were read before. Those of this model are added.
    """
    if model in visited:
        return
    is_training = vars(model).get("training")  # a frozen TorchScript module has no mode
    for path, module in nn.Module.named_modules(model, visited, name):
        if unwrap(module) is not module or hasattr(type(module), "metric_state"):
            continue  # DDP sets its own flags, and the states of metrics are restored
        if is_training is not None:
            yield f"{path}.training", vars(module).get("training") in (is_training, None)
        if type(module).get_extra_state is nn.Module.get_extra_state:
            for key, value in vars(module).items():
                # weight_norm and spectral_norm compute `weight` in each forward pass.
                if key[0] != "_" and key not in ("training", "weight"):
                    yield f"{path}.{key}", _checksum(value) if type(value) is Tensor else value
    num_frozen = sum(not param.requires_grad for param in nn.Module.parameters(model))
    yield f"requires_grad of {name}", num_frozen


def _settings_of(name: str, value: Any, variables: Collection[str]) -> Iterator[tuple[str, Any]]:
    """Yield the values in a class, a closure or an object with `__slots__`, with their names.

    Args:
        variables: the names in the scope of the value. A closure may share these variables, which
            are restored.
    """
    kind = type(value)
    if kind is FunctionType:
        if value.__closure__ and _is_function_of_script(value.__code__):
            for key, cell in zip(value.__code__.co_freevars, value.__closure__, strict=True):
                if key not in variables:
                    with contextlib.suppress(ValueError):  # the variable has no value yet
                        yield f"{key} in {name}()", cell.cell_contents
    elif issubclass(kind, type):
        if _is_module_of_script(value.__module__):
            yield from ((f"{name}.{key}", its) for key, its in vars(value).items())
    elif _is_module_of_script(kind.__module__):
        for key in getattr(kind, "__slots__", ()):
            yield f"{name}.{key}", getattr(value, key, None)


# ---------------------------------------------------------------- one function


def _read(
    scope: _Scope,
    marks_before_batches: dict[str, Any] | None = None,
    protected: frozenset[int] = frozenset(),
) -> _Read:
    """Read the variables of a scope.

    Args:
        protected: identities of the objects that are not read.
        marks_before_batches: the marks from before the loop over the batches. If they are given,
            also keep larger tensors that this loop has set, except those with the mark None.
    """
    found = _Read({}, {}, {}, {})
    variables = _variables_of(scope)
    if isinstance(scope, _Module):
        variables = {name: variables[name] for name in scope.names if name in variables}
    kept, marks, large_ones, not_kept = found
    visited = set(protected)
    for name, value in variables.items():
        kind = _kind_of(type(value))  # type: ignore[arg-type]
        if kind is _Kind.TENSOR:
            marks[name] = mark = _Same(value)
            if marks_before_batches is None and value.numel() > MAX_ELEMENTS:
                if not (value.requires_grad and value.is_leaf):  # otherwise, an optimizer has it
                    large_ones[name] = mark, version_of(value)
                continue
        else:
            marks[name] = id(value)
            if kind is _Kind.NUMBER:
                kept[name] = value
                continue
            if kind is _Kind.BOOLEAN:
                not_kept[name] = value
                continue
            if kind is _Kind.ITERATOR:
                # It is not known whether the loop uses the iterators of a module.
                if isinstance(scope, FrameType) and not _is_of_loader(value):
                    not_kept[name] = object()
                continue
            if kind is _Kind.NOT_KEPT:
                not_kept[name] = id(value)
                continue
        try:
            if kind is _Kind.METRIC:
                _read_metric(found, name, value)
            elif kind is _Kind.OF_SCRIPT:
                _read_object(found, name, value, visited)
            elif isinstance(value, Tensor):
                before = marks_before_batches
                is_of_batch = before is not None and before.get(name, 0) not in (None, marks[name])
                kept[name] = _copy_tensor(value, is_of_batch=is_of_batch)
                if value.numel() > MAX_ELEMENTS:
                    large_ones[name] = (_Same(value), version_of(value))
            else:
                kept[name] = _copy(value)
        except NotKept as large:
            if not _read_items(found, name, value, visited) and large.args:
                large_ones[name] = _mark_of(value)
        except Exception:  # for example, a tensor without storage or a string that is not UTF-8
            pass
    return found


def _read_results(frame: FrameType, now: _Read, before: _Read, first: _Read) -> set[str]:
    """Add the objects and booleans that the loop over the batches leaves for the code after it.

    An example is the output of the model for the last batch. If a fault interrupts this code, no
    batch is left that could set them again.

    Args:
        now, before, first: the variables at the last step of the epoch, before its batches, and
            before the first loop.

    Returns:
        The names of such objects that cannot be kept.
    """
    live = live_variables(frame, ends_loop=False)
    carried = live & first.marks.keys()
    names = live_variables(frame, ends_loop=True) & now.marks.keys() - carried
    for name in names:
        value = _variable(frame, name)
        # A new object can reuse the id of the object from the previous epoch.
        is_old = now.marks[name] == before.marks.get(name)
        if type(value) is bool:
            now.kept[name] = now.not_kept.pop(name)
        elif name not in now.kept and not (is_old and name in live):
            if not _can_be_created(type(value)) and (name in first.marks or type(value) is Tensor):
                continue  # `LargeVariables` keeps it
            with contextlib.suppress(NotKept, UnicodeError, RecursionError):
                result = _copy_result(value)
                for found in (now.kept, now.large, now.not_kept):
                    for key in [key for key in found if _root(key) == name]:
                        del found[key]
                now.kept[name] = result
    return {
        name for name in names & now.not_kept.keys() if now.marks[name] != before.marks.get(name)
    }


def _can_be_created(kind: type) -> bool:
    """Return whether the attributes of such an object are enough to create it again. The outputs of
    models from transformers are dataclasses and dicts at once, and its batches are UserDicts."""
    is_output = issubclass(kind, OrderedDict) and dataclasses.is_dataclass(kind)
    is_data = _is_of_script(kind) or issubclass(kind, (Distribution, UserDict))
    is_plain = is_data and kind.__new__ in (object.__new__, SimpleNamespace.__new__)
    return (is_output or is_plain) and not hasattr(kind, "__del__")


def _copy_result(value: Any) -> Any:
    """Return a copy like `_copy`, but also of simple objects and of the tensors of a batch."""
    if isinstance(value, Tensor):
        return _copy_tensor(value, is_of_batch=True)
    if type(value) in (list, tuple) and len(value) <= MAX_OBJECTS:
        return type(value)(map(_copy_result, value))
    if isinstance(value, tuple) and _has_fields(type(value)):
        return {_CLASS: _path_of(type(value)), "fields": list(map(_copy_result, value))}
    if type(value) is dict and len(value) <= MAX_OBJECTS and _is_plain(value):
        return {key: _copy_result(item) for key, item in value.items()}
    if not _can_be_created(type(value)):
        return _copy_item(value)
    attributes = {}
    for name, item in vars(value).items():
        try:
            attributes[name] = _copy_result(item)
        except NotKept:
            if not isinstance(value, OrderedDict):  # an output is useful without its cache
                raise
    return {_CLASS: _path_of(type(value)), "attributes": attributes}


class _Kind(Enum):
    """How `_read` treats the variables of a type."""

    NUMBER = auto()
    BOOLEAN = auto()
    ITERATOR = auto()
    TENSOR = auto()
    METRIC = auto()
    OF_SCRIPT = auto()
    OTHER = auto()
    NOT_KEPT = auto()


@functools.lru_cache(maxsize=256)
def _kind_of(kind: type) -> _Kind:
    if kind in (int, float, type(None)):
        return _Kind.NUMBER
    if kind is bool:
        return _Kind.BOOLEAN
    if kind is Tensor:
        return _Kind.TENSOR
    if hasattr(kind, "metric_state"):
        return _Kind.METRIC
    if _is_of_script(kind):
        return _Kind.OF_SCRIPT
    if issubclass(kind, (random.Random, torch.Generator)) or kind.__module__ in _NUMPY_RANDOM:
        return _Kind.ITERATOR  # each draw advances a random number generator
    if hasattr(kind, "__next__") and not (
        hasattr(kind, "state_dict") or issubclass(kind, io.IOBase)
    ):
        return _Kind.ITERATOR
    is_library_class = kind.__dictoffset__ and not _is_module_of_script(kind.__module__)
    if is_library_class and not issubclass(kind, (OrderedDict, Counter, Enum)):
        return _Kind.NOT_KEPT
    can_be_kept = issubclass(kind, _COPIED) or kind.__module__ == "numpy"
    return _Kind.OTHER if can_be_kept else _Kind.NOT_KEPT


def _is_of_loader(iterator: Any) -> bool:
    """Return whether this iterator continues at the right place after a fault. This holds for
    those of `job.loader` and `job.epochs`, and for a generator that is reading from one now."""
    code = getattr(iterator, "gi_code", None)
    if code is None:
        return isinstance(iterator, EpochNumbers)
    return iterator.gi_running or code.co_filename.startswith(os.path.dirname(__file__))


def _live_variables(scope: _Scope, *, ends_loop: bool) -> frozenset[str]:
    """Return the variables that a function reads before it sets them again. For a module, this is
    not known, and the result is empty."""
    return (
        live_variables(scope, ends_loop=ends_loop) if isinstance(scope, FrameType) else frozenset()
    )


def _read_object(found: _Read, name: str, value: Any, visited: set[int], depth: int = 4) -> None:
    """Read the attributes of an object of the script, and those of the objects in them.

    Args:
        visited: identities of the objects that need not be read any more.
    """
    if id(value) in visited:
        return
    visited.add(id(value))
    if isinstance(value, _CONTAINERS):  # only the attributes of such an object are restored
        found.marks[name], found.large[name] = id(value), _mark_of(value)
    for attribute, item in list(vars(value).items()):
        _read_part(found, f"{name}.{attribute}", item, visited, depth)


def _read_items(found: _Read, name: str, container: Any, visited: set[int]) -> bool:
    """Read the objects of the script that are in a container, such as a dict of meters.

    Return False if the container has no such objects, or too many elements.
    """
    if type(container) not in _HAVE_OBJECTS or _count(container, MAX_OBJECTS) > MAX_OBJECTS:
        return False
    items = list(container.items() if isinstance(container, dict) else enumerate(container))
    if not _has_objects(container) or not all(_can_be_in_path(key) for key, _ in items):
        return False
    paths = [(f"{name}.{_path_to(key)}", item) for key, item in items]
    is_filled_again = _factory_of(container) is not None
    if not is_filled_again:
        found.not_kept[name] = len(container)  # a new call has the first elements again
    for path, item in paths:
        _read_part(found, path, item, visited)
        if is_filled_again and path not in found.large:
            found.marks.pop(path, None)  # so the object does not count as one of the loop
    return True


def _has_objects(value: Any) -> bool:
    """Return whether the value is an object of the script, or a container with one at any level."""
    if type(value) in _HAVE_OBJECTS:
        return any(map(_has_objects, value.values() if isinstance(value, dict) else value))
    kind = _kind_of(type(value))  # type: ignore[arg-type]
    return kind in (_Kind.OF_SCRIPT, _Kind.METRIC)


def _read_metric(found: _Read, name: str, metric: Any) -> None:
    """Read the states of a `Metric` of torchmetrics, or of all metrics in a `MetricCollection`."""
    if hasattr(metric, "add_state"):
        for attribute, state in attributes_of(metric).items():
            found.kept[f"{name}.{attribute}"] = state
        return
    for key, item in metric.items(keep_base=True, copy_state=False):
        _read_metric(found, f"{name}._modules.{_path_to(key)}", item)


def _factory_of(container: Any) -> Any:
    """Return the class or function of the script with which a `defaultdict` creates its values, or
    None."""
    factory = container.default_factory if type(container) is defaultdict else None
    if isinstance(factory, FunctionType):
        return factory if _is_function_of_script(factory.__code__) else None
    return factory if isinstance(factory, type) and _is_of_script(factory) else None


def _read_part(found: _Read, key: str, item: Any, visited: set[int], depth: int = 4) -> None:
    """Read an attribute of an object, or an element of a container."""
    kind = _kind_of(type(item))  # type: ignore[arg-type]
    if kind is _Kind.NUMBER:
        found.kept[key] = item
    elif kind is _Kind.BOOLEAN:
        found.not_kept[key] = item
    elif kind is _Kind.METRIC:
        with contextlib.suppress(Exception):  # other libraries also have such classes
            _read_metric(found, key, item)
    elif kind is _Kind.OF_SCRIPT:
        if depth:
            found.marks[key] = id(item)
            _read_object(found, key, item, visited, depth - 1)
    elif kind in (_Kind.TENSOR, _Kind.OTHER):
        try:
            found.kept[key] = _copy(item)
        except NotKept as large:
            if not (depth and _read_items(found, key, item, visited)) and large.args:
                found.marks[key], found.large[key] = id(item), _mark_of(item)
        except Exception:  # see `_read`
            pass


def _can_be_in_path(key: object) -> bool:
    return type(key) is int or (type(key) is str and "\0" not in key)


def _path_to(key: str | int) -> str:
    """Return the part of a path that stands for an element of a container. Parts are separated by
    points, so the key must not contain one."""
    return f"#{key}" if isinstance(key, int) else "'" + key.replace(".", "\0")


def _root(path: str) -> str:
    """Return the name of the variable with which a path begins."""
    return path.partition(".")[0]


def _name_of(path: str) -> str:
    """Return a path as the script would write it, for messages."""
    first, *parts = path.split(".")
    for part in parts:
        if part.startswith("#"):
            first += f"[{part[1:]}]"
        else:
            first += f"[{part[1:]!r}]".replace("\\x00", ".") if part[0] == "'" else f".{part}"
    return first


def _enter(owner: Any, part: str) -> tuple[Any, Any]:
    """Return the dict or list in which a part of a path is, and its key there.

    The path can come from a checkpoint that somebody else has written. So it can only lead to what
    `_read` reads: attributes of the script's objects, and elements of plain containers.

    Raises:
        LookupError: the owner has no such part.
    """
    if part[:1] not in ("#", "'"):
        kind = _kind_of(type(owner))  # type: ignore[arg-type]
        if kind not in (_Kind.OF_SCRIPT, _Kind.METRIC):
            raise LookupError
        return vars(owner), part
    if type(owner) not in _HAVE_OBJECTS:
        raise LookupError
    if part.startswith("'"):
        key: Any = part[1:].replace("\0", ".")
    elif part[1:].removeprefix("-").isdecimal() and len(part) < 20:
        key = int(part[1:])
    else:
        raise LookupError
    factory = _factory_of(owner)
    if factory is not None and key not in owner:
        owner[key] = factory()
    return owner, key


def _is_numpy_number(value: Any) -> bool:
    return type(value).__module__ == "numpy" and getattr(value, "ndim", None) == 0


def _mark_of(value: Any) -> Any:
    """Return a value that differs if this is another object now, or if it was changed in place. In
    a large container, only some of the elements are compared."""
    if isinstance(value, Tensor):
        is_trained = value.requires_grad and value.is_leaf  # so an optimizer has it
        return _Same(value), None if is_trained else version_of(value)
    if _is_array(value):
        return value.shape, value.reshape(-1)[:: value.size // MAX_ITEMS + 1].tobytes()
    if not isinstance(value, _CONTAINERS):
        if type(value) in _UNCHANGEABLE or type(value) is bool:
            return value
        if _kind_of(type(value)) is not _Kind.OF_SCRIPT:  # type: ignore[arg-type]
            return id(value)
        return id(value), *(its for its in vars(value).values() if type(its) in _UNCHANGEABLE)
    if isinstance(value, (list, tuple)):
        items = value[:: len(value) // MAX_ITEMS + 1]
    else:
        items = list(islice(value.values() if isinstance(value, dict) else value, MAX_ITEMS))
    if _UNCHANGEABLE.issuperset(map(type, items)):
        return len(value), hash(tuple(items))
    return len(value), *map(_mark_of, items[:MAX_MARKED])


def _is_array(value: Any) -> bool:
    """Return whether this is an array of numpy that can be kept."""
    is_of_numpy = type(value).__module__ == "numpy" and hasattr(value, "dtype")
    return is_of_numpy and value.dtype.kind in "biufc"


def _copy(value: Any) -> Any:
    """Return a copy that can be encoded.

    Raises:
        NotKept: the value cannot be kept. If it is only too large, the exception has an argument.
    """
    kind = type(value)
    if kind is int or kind is float:
        return value
    if kind is str:
        if len(value) > MAX_CHARS:
            raise NotKept(len(value))
        value.encode()
        return value
    if isinstance(value, Tensor):
        return _copy_tensor(value)
    if isinstance(value, _CONTAINERS):
        if len(value) > MAX_ITEMS:
            raise NotKept(len(value))
        is_plain = _is_plain(value) and (not isinstance(value, dict) or _is_plain(value.values()))
        if not is_plain and _count(value) > MAX_ITEMS:
            raise NotKept(len(value))
        try:
            return _copy_container(value, is_plain=is_plain)
        except (NotKept, TypeError):  # TypeError: the copy of a key cannot be a key
            raise NotKept(len(value)) from None
    if isinstance(value, Enum):
        return {_CLASS: _path_of(kind), "member": value.name}
    if isinstance(value, (int, float)) and kind is not bool:
        return float(value) if isinstance(value, float) else int(value)  # numpy.float64
    if _is_numpy_number(value) and value.dtype.kind in "biuf":
        return {"dtype": value.dtype.str, "number": value.item()}
    if _is_array(value):
        if value.size > MAX_ITEMS:
            raise NotKept(value.size)
        return value.copy()
    raise NotKept


_CLASS = "resilient: class"  # the key of a dictionary that stands for an object


def _path_of(kind: type) -> str:
    """Return a name with which `_class_at` finds the class in another process."""
    path = f"{kind.__module__}:{kind.__qualname__}"
    if _class_at(path) is not kind:
        raise NotKept
    return path


def _class_at(path: str) -> Any:
    """Return the class with this name, or None if no loaded module has it."""
    module, _, names = path.partition(":")
    found: Any = sys.modules.get(module)
    for name in names.split("."):
        found = getattr(found, "__dict__", {}).get(name)
    return found


def _make(value: dict[str, Any]) -> Any:
    """Return the enum, named tuple or simple object that `_copy` or `_copy_result` describes.

    The description can come from a checkpoint that somebody else has written. So this function
    calls no code of the class, and accepts no other kind of class.

    Raises:
        ConfigError: the script does not define this value any more.
    """
    kind = _class_at(str(value[_CLASS]))
    if isinstance(kind, type) and issubclass(kind, Enum) and "member" in value:
        if value["member"] in kind.__members__:
            return kind.__members__[value["member"]]
    elif isinstance(kind, type) and issubclass(kind, tuple) and "fields" in value:
        fields = [_restore(None, item) for item in value["fields"]]
        is_of_torch = kind.__module__ == "torch.return_types"  # these refuse `tuple.__new__`
        return kind(fields) if is_of_torch else tuple.__new__(kind, fields)
    elif isinstance(kind, type) and _can_be_created(kind) and "attributes" in value:
        attributes = {name: _restore(None, item) for name, item in value["attributes"].items()}
        base: Any = next(
            it for it in (OrderedDict, SimpleNamespace, object) if issubclass(kind, it)
        )
        created = base.__new__(kind)
        vars(created).update(attributes)
        for name, item in attributes.items() if base is OrderedDict else ():
            if item is not None:
                base.__setitem__(created, name, item)
        return created
    raise ConfigError(
        f"a variable of the training loop has a value of {value[_CLASS]}, which the script does "
        "not define any more. Restore this class, or start with a new checkpoint directory"
    )


def _copy_container(value: Any, *, is_plain: bool) -> Any:
    kind = type(value)
    if isinstance(value, dict):
        keys = (key.item() if _is_numpy_number(key) else _copy_item(key) for key in value)
        values = map(_copy_item, value.values())
        copied = dict(value if is_plain else zip(keys, values, strict=True))
        return kind(copied) if kind in (OrderedDict, Counter) else copied
    items = value if is_plain else map(_copy_item, value)
    if isinstance(value, deque):
        return deque(items, value.maxlen)
    if _has_fields(kind):
        return {_CLASS: _path_of(kind), "fields": list(items)}
    base = next((k for k in (torch.Size, tuple, set, frozenset) if isinstance(value, k)), list)
    return base(items)


def _has_fields(kind: type) -> bool:
    """Return whether this is a named tuple, or the result of a function such as `torch.max`."""
    return hasattr(kind, "_fields") or kind.__module__ == "torch.return_types"


def _copy_item(item: Any) -> Any:
    """Return a copy of an element. In a container, a boolean is a value like any other."""
    return item if item is None or type(item) is bool else _copy(item)


def _is_plain(items: Collection[Any]) -> bool:
    """Return whether these are only numbers, or only short strings. This must be fast, because many
    scripts have a vocabulary or a list of classes, which is read at each step."""
    kinds = set(map(type, items))
    if kinds == {str} and max(map(len, items)) <= MAX_CHARS:
        "".join(items).encode()
        return True
    return kinds <= _NUMBERS


def refer(value: Any, *, copy: bool = False) -> Any:
    """Return the value in new containers.

    Args:
        copy: also copy the tensors. Otherwise, the result refers to the same tensors.

    Raises:
        NotKept, ConfigError: the value contains an unsupported type, or too many elements.
    """
    kind = type(value)
    if isinstance(value, Tensor):
        if value.requires_grad and value.is_leaf:
            raise NotKept  # an optimizer has it
        check_tensor(value, "")
        return value.detach().clone() if copy else value.detach()
    if kind in _NUMBERS or kind in (str, bool, type(None)):
        return value
    if kind not in (list, tuple, set, dict, OrderedDict) or _count(value, MAX_LARGE) > MAX_LARGE:
        raise NotKept
    if kind in (list, tuple, set):
        return kind(refer(item, copy=copy) for item in value)
    return kind((key, refer(item, copy=copy)) for key, item in value.items())


def _copy_tensor(value: Tensor, *, is_of_batch: bool = False) -> Any:
    if value.requires_grad and value.is_leaf:
        raise NotKept  # an optimizer has it
    try:
        check_tensor(value, "")
    except ConfigError:
        raise NotKept from None
    if is_of_batch and 1 < value.numel() <= MAX_ELEMENTS_OF_BATCH:
        return value.detach()  # a new process gets all of these from the same rank, so they match
    if value.numel() > MAX_ELEMENTS:
        raise NotKept((_Same(value), version_of(value)))
    copied = {"dtype": value.dtype, "data": value.tolist()}  # this waits for the device
    return copied if value.is_cpu else {**copied, "on_device": True}


def _count(value: Any, most: int = MAX_ITEMS) -> int:
    """Return the number of elements of a container at all levels. Stop counting when there are more
    than `most`."""
    total = len(value)
    if total > most or (_NUMBERS.issuperset(map(type, value)) and not isinstance(value, dict)):
        return total
    for item in value.values() if isinstance(value, dict) else value:
        if isinstance(item, _CONTAINERS):
            total += _count(item, most)
    return total


def _variables_of(scope: _Scope) -> dict[str, Any]:
    """Return all variables of a scope, in a new dictionary."""
    if isinstance(scope, _Module):
        return dict(scope.variables)
    own = scope.f_locals
    variables = dict(own)
    _release(own)
    return variables


def _variable(scope: _Scope, key: str) -> Any:
    """Return the value of a variable, or of an attribute of the object in a variable."""
    name, *path = key.split(".")
    value = _variables_of(scope)[name]
    for part in path:
        place, key_there = _enter(value, part)
        value = place[key_there]
    return value


def attributes_of(value: Any) -> dict[str, Any]:
    """Return copies of the public attributes of an object, or of the states of a torchmetrics
    `Metric`. Attributes of other types, and large ones, are left out."""
    attributes = vars(value)
    if hasattr(value, "metric_state"):
        names = [*value._defaults, "_update_count"]
        attributes = {name: attributes[name] for name in names if name in attributes}
    else:
        attributes = {name: its for name, its in attributes.items() if not name.startswith("_")}
    found = {}
    for name, item in attributes.items():
        if type(item) in _OF_OBJECTS:
            with contextlib.suppress(NotKept, ConfigError, UnicodeError):
                found[name] = _copy(item)
    return found


def set_attribute(owner: Any, name: str, value: Any) -> None:
    """Set an attribute to a value of `attributes_of`."""
    vars(owner)[name] = _restore(vars(owner).get(name), value)


def _restore(there: Any, value: Any, seen: dict[int, Any] | None = None) -> Any:
    """Return the value of a variable from what `_copy` has made of it.

    Args:
        there: the current value of the variable. A container is filled again instead of being
            replaced, because other names may refer to it.
        seen: what was already restored to an object, by its identity. Two variables can begin with
            the same object, and then become different ones.
    """
    seen = {} if seen is None else seen
    if isinstance(there, _CONTAINERS):
        known = seen.setdefault(id(there), value)
        if known is not value and not is_equal(known, value):
            there = None
    if isinstance(value, dict):
        if value.keys() - {"on_device"} == {"dtype", "data"}:
            on_device = "on_device" in value and torch.accelerator.is_available()
            device = torch.accelerator.current_accelerator() if on_device else "cpu"
            return torch.tensor(value["data"], dtype=value["dtype"], device=device)
        if value.keys() == {"dtype", "number"}:
            return sys.modules["numpy"].dtype(value["dtype"]).type(value["number"])
        if _CLASS in value:
            return _make(value)
        old = there if isinstance(there, dict) else {}
        items = {key: _restore(old.get(key), item, seen) for key, item in value.items()}
        if isinstance(there, dict):
            there.clear()
            there.update(items)
            return there
        return type(value)(items)
    if isinstance(value, set) and isinstance(there, set):
        there.clear()
        there.update(value)
        return there
    if isinstance(value, (list, tuple, deque)):
        old_items = list(there) if isinstance(there, (list, tuple, deque)) else []
        old_items += [None] * (len(value) - len(old_items))
        parts = [_restore(old, item, seen) for old, item in zip(old_items, value, strict=False)]
        if not isinstance(value, tuple) and isinstance(there, (list, deque)):
            there.clear()
            there.extend(parts)
            return there
        return deque(parts, value.maxlen) if isinstance(value, deque) else type(value)(parts)
    return value


def _release(variables: dict[str, Any]) -> None:
    """Empty a dictionary that `f_locals` has returned.

    Before Python 3.13, the frame keeps this dictionary, which would keep the last batch alive. But
    `locals()` returns the same dictionary. So it is not emptied if the script still uses it.
    """
    if sys.version_info < (3, 13) and sys.getrefcount(variables) <= _REFS_OF_FRAME:
        variables.clear()


def _write(scope: _Scope, values: dict[str, Any]) -> set[str]:
    """Set variables, and attributes of objects in them.

    Returns:
        the names of the variables that have no such object now, because a loop has created it.
    """
    missing: set[str] = set()
    seen: dict[int, Any] = {}
    own = scope.variables if isinstance(scope, _Module) else scope.f_locals
    for key, value in values.items():
        first, *path = key.split(".")
        if isinstance(scope, _Module) and first not in scope.names:
            continue  # only a damaged checkpoint has such a variable
        place: Any = own
        name: Any = first
        try:
            for part in path:
                place, name = _enter(place[name], part)
            is_there = not isinstance(place, dict) or name in place
            place[name] = _restore(place[name] if is_there else None, value, seen)
        except (LookupError, TypeError):  # TypeError: a tuple cannot be changed
            missing.add(first)
    if sys.version_info < (3, 13) and isinstance(scope, FrameType):  # not needed since PEP 667
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(scope), ctypes.c_int(0))
        place = None  # another reference to `own`
        _release(own)
    return missing


def is_equal(value: Any, before: Any) -> bool:
    if value is before and type(value) in _UNCHANGEABLE:
        return True  # the fast case, because this runs at each step
    if type(value) is not type(before):
        return False
    if isinstance(value, Tensor):
        return False  # comparing would wait for the device
    if _is_array(value):
        return value.shape == before.shape and bool((value == before).all())
    if isinstance(value, (list, tuple, deque)):
        if _UNCHANGEABLE.issuperset(map(type, value)):
            return bool(value == before)
        return len(value) == len(before) and all(map(is_equal, value, before))
    if isinstance(value, dict):
        if _UNCHANGEABLE.issuperset(map(type, value.values())):
            return value == before
        return value.keys() == before.keys() and all(is_equal(value[k], before[k]) for k in value)
    return bool(value == before)


@functools.lru_cache(maxsize=256)
def globals_set_by(code: CodeType) -> frozenset[str]:
    """Return the global variables that a function sets."""
    instructions = dis.get_instructions(code)
    return frozenset(str(i.argval) for i in instructions if i.opname == "STORE_GLOBAL")


def _is_function_of_script(code: CodeType) -> bool:
    """Return whether the script defines this function. The code of a module is no function, and has
    no local variables."""
    return bool(code.co_flags & inspect.CO_OPTIMIZED) and not is_library(code.co_filename)


def _is_of_script(kind: type) -> bool:
    """Return whether the script defines this class, and its state is in plain attributes."""
    if kind in (SimpleNamespace, Namespace):
        return True
    if kind.__dictoffset__ == 0 or not _is_module_of_script(kind.__module__):
        return False
    return not issubclass(kind, (nn.Module, Optimizer, LRScheduler, Enum, type))


@functools.lru_cache(maxsize=256)
def _is_module_of_script(name: str) -> bool:
    path = getattr(sys.modules.get(name), "__file__", None)
    return path is not None and not is_library(path)


# ---------------------------------------------------------------- what Python does in a loop


def count_on(num_done: int) -> None:
    """Let `enumerate(loader)` continue to count after a fault.

    Call this in the first step of the loader's iterator. CPython has no function for this, so the
    counter is written directly to the memory of the `enumerate` object. The memory layout is
    checked with another object first.

    Args:
        num_done: the number that is added to the counter.
    """
    trial = enumerate(["a"], 5)
    if num_done == 0 or sys.implementation.name != "cpython" or _index_of(trial).value != 5:
        return
    for found in gc.get_objects():
        if type(found) is enumerate:
            reduced: Any = found.__reduce__()
            iterator, index = reduced[1]
            parts = iterator.__reduce__()[1] if type(iterator) is zip else (iterator,)
            if any(getattr(part, "gi_running", False) for part in parts):  # it waits for this call
                _index_of(found).value = index + num_done


def find_restarting_iterator() -> str:
    """Describe a wrapper of the loader that would lose its position after a fault, such as
    `islice`. Return "" if there is none. Call this while the loop waits for a batch."""
    for found in gc.get_objects():
        if type(found) is islice and any(map(_is_of_loader, gc.get_referents(found))):
            return "islice()"
        if type(found) is zip:
            are_loaders = list(map(_is_of_loader, found.__reduce__()[1]))
            if any(are_loaders) and not all(are_loaders):
                return "the other argument of zip()"
    return ""


def is_counted_from_start(batches: object) -> bool:
    """Return whether a new `enumerate` object counts these batches from 0 or 1."""
    found: list[Any] = [its for its in gc.get_referrers(batches) if type(its) is enumerate]
    return any(its.__reduce__()[1][1] in (0, 1) for its in found)


def read_carried_variables() -> dict[str, str]:
    """Return the small variables that the loop of the script carries into its next step, each as a
    text. Call this while the loop waits for a batch."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        is_generator = frame.f_code.co_flags & inspect.CO_GENERATOR
        if _is_function_of_script(frame.f_code) and not is_generator:
            live, kept = live_variables(frame), _read(frame).kept
            return {_name_of(key): repr(its) for key, its in kept.items() if _root(key) in live}
    return {}


def _index_of(value: Any) -> ctypes.c_ssize_t:
    return ctypes.c_ssize_t.from_address(id(value) + object.__basicsize__)


def is_left_by_script(frame: FrameType | None) -> bool:
    """Return whether a loop ends with `break` or `return`, and not with an exception.

    Call this when the iterator of the loop is closed. `break` and `return` remove the iterator with
    a separate instruction. An exception removes it in the instruction that has raised.

    Args:
        frame: the frame that closes the iterator.
    """
    return _instruction_of(frame) in ("POP_TOP", "POP_ITER")


def is_in_for_loop(frame: FrameType | None) -> bool:
    """Return whether a `for` loop requests the first item, and not `next()`.

    Args:
        frame: the frame that requests the item.
    """
    return _instruction_of(frame) == "FOR_ITER"


def _place_of(frame: FrameType) -> str:
    """Return a text that identifies the calls of the script that have led to this frame."""
    frames = (its for its, _ in traceback.walk_stack(frame) if _is_function_of_script(its.f_code))
    return " ".join(f"{its.f_code.co_name}:{its.f_lineno}" for its in frames)


def _instruction_of(frame: FrameType | None) -> str:
    """Return the name of the instruction that the first function above `frame` executes. Generators
    do not count as functions here."""
    while frame is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:
        frame = frame.f_back
    return "" if frame is None else dis.opname[frame.f_code.co_code[frame.f_lasti]]
