"""Finds everything that holds a value of the script, and remembers what it holds now.

A *holder* is a place to which the script can write: the variables of a module, the attributes of an
object, the items of a container, the state of a generator, or the memory of an array. Each holder
keeps a shallow copy of its first content. Writing these copies back undoes changes at any depth.
Each object keeps its identity, so two names for one object remain two names for one object.

Only what can be set back as a whole is set back. The following holders are only *watched*:

* **Arrays and tensors.** Their memory may be shared with the trained state, and may be large.
* **An object with a part that Python cannot see,** such as a file, a thread or the tables of a
  tokenizer, and all that is in it. Half of such an object would not fit to its other half.
* **Iterators.** Nothing can move them back.
* **The submodules and hooks of an `nn.Module`.** Its tensors are the business of `job.protect`.
* **The public values of a library's module or class** that the script has a name for.
* **Data:** some elements of each long container.

Mere use changes many objects of libraries, because they have caches and counters. So if such an
object has a hidden part, it is watched only to the end of the set-up. What the loop changes in it
is unprotected state, like any other.

**The script can free its large data,** as with `del checkpoint`. So a variable with many bytes in
arrays and tensors is held only weakly; see `Reference`. What has been freed cannot be set back.
"""

from __future__ import annotations

import argparse
import dataclasses
import functools
import gc
import io
import itertools
import json
import logging
import operator
import queue
import random
import sys
import threading
import weakref
import zlib
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import Executor
from contextlib import suppress
from dataclasses import dataclass, field
from types import (
    BuiltinFunctionType,
    CellType,
    FrameType,
    FunctionType,
    GeneratorType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, NamedTuple

import numpy
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from resilient.state.fingerprint import checksum
from resilient.state.objects.marks import without_repeats
from resilient.state.objects.walk import (
    ATOMS,
    CONTAINERS,
    GENERATORS,
    attributes_of,
    is_constant,
    is_value,
)
from resilient.torch_private.tensors import version_of

MAX_OBJECTS = 50_000
"""The number of objects that one search opens. It opens those with the shortest paths."""
MAX_COPIED_ITEMS = 5_000_000
"""The length of all containers that one search copies. Of further ones, it watches a sample."""
MAX_OPENED_ITEMS = 1000
"""A container with more objects is data. Only `NUM_SAMPLED` of them are opened, and watched."""
MAX_READ_BYTES = 512 << 20
"""The size of all arrays that one search reads whole. Of further ones, it reads a sample."""
MIN_WEAK_BYTES = 4 << 20
"""The size of the arrays and tensors in a variable from which they are held only weakly."""
NUM_SAMPLED = 64

MISSING: Any = object()
"""Stands for the value of a name that does not exist."""

_GONE: Any = object()  # stands for a value that the script has freed

Content = dict[str, Any]
"""The values of a holder, by name. The name "" stands for the content as a whole."""

_RECORDS = (*CONTAINERS, argparse.Namespace, SimpleNamespace)
_TRANSPARENT = (object, *CONTAINERS, OrderedDict, defaultdict, SimpleNamespace)
_OF_THREADS = (threading.Thread, threading.Condition, queue.Queue, Executor)
_CACHED_FUNCTION: Any = type(functools.cache(len))
_TABLES_OF_MODULES = [name for name, part in vars(nn.Module()).items() if isinstance(part, dict)]
_OWN_PACKAGES = ("resilient", "resilient_run")
_MAX_LIBRARY_BYTES = 1 << 16
_MAX_PATH_CHARS = 200
_MAX_WEAK_DEPTH = 20


class Reference:
    """Stands for an object of the script. A call returns the object, or None if it is gone."""

    def __init__(self, value: Any) -> None:
        self._get: Callable[[], Any] = lambda: value

    def __call__(self) -> Any:
        return self._get()

    def weaken(self, owners: Collection[Holder]) -> bool:
        """Stop keeping the object alive, and return whether this is possible.

        Python has no weak reference to a list, a tuple or a dict. Such an object is looked up by
        its id in the holders that have it. A new object may get this id, but it then counts as the
        first one only if it has the first content, or gets it.
        """
        value = self()
        key, kind = id(value), type(value)

        def look_up() -> Any:
            for content in (owner.read() for owner in owners):
                for parts in (tuple(content.values()), content.get("", ())):
                    with suppress(ValueError):
                        part = parts[operator.indexOf(map(id, parts), key)]
                        return part if type(part) is kind else None
            return None

        try:
            self._get = weakref.ref(value)
        except TypeError:
            if look_up() is None:
                return False
            self._get = look_up
        return True


@dataclass(eq=False)
class Holder:
    """A place to which the script can write.

    Attributes:
        path: the expression with which the script reaches it.
        write: sets one name, or removes it if the value is `MISSING`. None: it is only watched.
        keeps_new_names: whether names that it did not have at first stay.
        is_collector: whether it is a variable's container that was empty at first.
    """

    path: str
    read: Callable[[], Content]
    write: Callable[[str, Any], object] | None
    keeps_new_names: bool = False
    is_collector: bool = False
    first: Content = field(init=False)

    def __post_init__(self) -> None:
        self.first = self.read()

    def changes(self, since: Content) -> Content:
        """Return the present values of the names that had other ones in an earlier content."""
        now = self.read()
        values = ((name, now.get(name, MISSING)) for name in {**since, **now})
        return {name: new for name, new in values if not is_same(since.get(name, MISSING), new)}

    def set_back(self, names: Iterable[str]) -> None:
        """Write the first values of these names, unless they are gone."""
        values = {name: _strong(self.first.get(name, MISSING)) for name in names}
        for name, value in values.items():
            if self.write is not None and value is not _GONE:
                self.write(name, value)

    def path_of(self, name: str) -> str:
        return ".".join(filter(None, (self.path, name)))


def _holder_of(
    path: str,
    reference: Reference,
    read: Callable[[Any], Content],
    write: Callable[[Any, str, Any], object] | None = None,
) -> Holder:
    """Return a holder whose functions get an object that may be gone some day."""

    def read_object() -> Content:
        return {"": (_GONE,)} if (value := reference()) is None else read(value)

    def write_object(name: str, new: Any) -> None:
        if write is not None and (value := reference()) is not None:
            write(value, name, new)

    return Holder(path, read_object, write_object if write else None)


def _strong(value: Any) -> Any:
    """Return the inverse of `HolderTable.weak`, or `_GONE`."""
    if type(value) is Reference:
        return _GONE if (found := value()) is None else found
    if type(value) is not tuple or Reference not in map(type, value):
        return value
    items = tuple(_strong(item) if type(item) is Reference else item for item in value)
    return _GONE if any(item is _GONE for item in items) else items


def is_same(old: Any, new: Any) -> bool:
    """Return whether two values are one object, equal constants, or tuples of such values."""
    if type(old) is Reference or type(new) is Reference:
        return _strong(old) is _strong(new)
    if old is new or type(old) is not type(new):
        return old is new
    if type(old) is tuple:
        is_as_long = len(old) == len(new)
        return is_as_long and (all(map(operator.is_, old, new)) or all(map(is_same, old, new)))
    return (type(old) is _GeneratorState or is_constant(old)) and bool(old == new)


class Variables(NamedTuple):
    """The global variables of one of the script's modules, as a root of a search."""

    values: dict[str, Any]


class _Opened(NamedTuple):
    """The holders and the parts of an object.

    Attributes:
        parts: the objects in it, by path.
        kind: "code" for modules, classes and functions. "record" for containers and options, whose
            parts have nothing to do with each other. "data" if the parts are only watched.
            "hidden" if Python cannot see its state. Otherwise "object".
        num_alike: the number of parts for which each of `parts` stands, if they are a sample.
        path: that of a container or of an object with attributes.
    """

    kind: str
    holders: Collection[Holder] = ()
    parts: Collection[tuple[str, Any]] = ()
    num_alike: int = 1
    path: str = ""


class HolderTable:
    """The holders that can be reached from some roots.

    Args:
        is_script: returns whether the module with this name belongs to the script.
        known: the ids of objects that are left out, with all that is in them.
        function: is opened even if a library has defined it.
        reads_arrays: if False, arrays and tensors are found, but get no holder.

    Attributes:
        by_id: the holders of each object that was found.
        changed_in_set_up: the path of a change that `end_set_up` has found, or "".
    """

    def __init__(
        self,
        is_script: Callable[[str], bool],
        known: Collection[int] = (),
        *,
        function: object = None,
        reads_arrays: bool = True,
    ) -> None:
        self.by_id: dict[int, list[Holder]] = {}
        self.changed_in_set_up = ""
        self._is_script, self._known = is_script, known
        self._function, self._reads_arrays = function, reads_arrays
        self._unread_bytes, self._num_uncopied = MAX_READ_BYTES, MAX_COPIED_ITEMS
        self._objects: dict[int, Reference] = {}  # no other object may get their ids
        self._weak: set[int] = set()  # but if one of these is gone, the process is replaced
        self._of_libraries: set[int] = set()  # watched only to the end of the set-up

    def __iter__(self) -> Iterator[Holder]:
        return itertools.chain.from_iterable(self.by_id.values())

    def first_change(self) -> str:
        """Return the path of a value that has changed since it was found, or ""."""
        return self.changed_in_set_up or _first_change(self)

    def end_set_up(self) -> None:
        """Compare the objects of libraries that have hidden parts for the last time."""
        for key in [key for key in self.by_id if key in self._of_libraries]:
            self.changed_in_set_up = self.changed_in_set_up or _first_change(self.by_id[key])
            self.by_id[key] = []

    def add(self, roots: Iterable[tuple[str, Any]]) -> HolderTable:
        """Search from these variables, which are pairs of a path and a value. Returns `self`."""
        roots, found = list(roots), dict[int, _Opened]()
        todo = deque((path, value, True, 0) for path, value in roots)
        parents: dict[int, int] = {}  # the object in which each one was found first, or 0
        while todo and len(found) < MAX_OBJECTS:
            path, value, is_variable, parent = todo.popleft()
            key = id(value)
            if key in self.by_id or key in self._known or is_constant(value):
                continue
            self._objects[key], parents[key] = Reference(value), parent
            try:
                opened = self._open(path[:_MAX_PATH_CHARS], value)
            except Exception:  # an odd object must not end a script that torch would run
                opened = _Opened("hidden")
            found[key], self.by_id[key] = opened, list(opened.holders)
            if is_variable and _base_of(value) and opened.holders:
                items = self.by_id[key][0]
                items.is_collector = items.first == {"": ()}
            has_variables = opened.kind == "code" and not issubclass(type(value), type)
            todo += [(*part, has_variables, key) for part in opened.parts]
        self._choose_watched([id(value) for _, value in roots], found)
        if self._reads_arrays:
            self._release(self._large_data(found, parents), found, parents)
        return self

    def weak(self, value: Any) -> Any:
        """Return a value of a `Content` in a form that does not keep large data alive."""

        def replaced(part: Any) -> Any:
            is_weak = id(part) in self._weak and self._objects[id(part)]() is part
            return self._objects[id(part)] if is_weak else part

        if (new := replaced(value)) is not value or type(value) is not tuple or not self._weak:
            return new
        return value if self._weak.isdisjoint(map(id, value)) else tuple(map(replaced, value))

    def _large_data(self, found: Mapping[int, _Opened], parents: Mapping[int, int]) -> set[int]:
        """Return the arrays of each large variable, and all objects on the way to them."""
        sizes = {key: _num_bytes_of(self._objects[key]()) for key in found}
        owners = _owners_in(found).__getitem__
        with_arrays = _reached(filter(sizes.get, found), owners)
        for key in reversed(parents):
            if (parent := parents[key]) and found[parent].kind != "code":
                sizes[parent] += sizes[key] * found[parent].num_alike
        large = _reached([key for key in found if sizes[key] >= MIN_WEAK_BYTES], owners)
        return _reached(large, lambda key: {id(p) for _, p in found[key].parts} & with_arrays)

    def _release(
        self, keys: set[int], found: Mapping[int, _Opened], parents: Mapping[int, int]
    ) -> None:
        """Hold these objects only weakly, in the table and in the first contents."""
        depths = {0: 0}
        for key in filter(keys.__contains__, found):
            reference, opened, parent = self._objects[key], found[key], parents[key]
            if (base := _base_of(reference())) is not None:
                holders = self.by_id[key]
                if base in (tuple, frozenset):  # another tuple may get its id
                    holders.insert(0, _holder_of_items(opened.path, reference, base, 1))
                    holders[0].write = None
                if opened.kind == "data":
                    holders[0] = _holder_of_ids(holders[0])
            depths[key] = depths.get(parent, 0) + 1
            has_owners = parent and found[parent].kind != "data" and depths[key] < _MAX_WEAK_DEPTH
            if reference.weaken(tuple(self.by_id[parent]) if has_owners else ()):
                self._weak.add(key)
        for holder in (holder for key in found if self._weak for holder in self.by_id[key]):
            holder.first = {name: self.weak(value) for name, value in holder.first.items()}

    def _choose_watched(self, roots: list[int], found: Mapping[int, _Opened]) -> None:
        """Take `write` from the holders that cannot be set back as a whole. The numbers are ids."""
        owners = _owners_in(found)
        hidden = _reached([key for key in found if found[key].kind == "hidden"], owners.__getitem__)
        partly_hidden = {key for key in hidden if found[key].kind == "object"}
        data = {key for key in found if found[key].kind == "data"}

        def behind(closed: set[int]) -> set[int]:
            """Return the objects to which each way leads through one of the closed ones."""
            parts = {key: found[key].parts for key in found.keys() - closed}
            return found.keys() - _reached(
                roots, lambda key: (id(p) for _, p in parts.get(key, ()))
            )

        for key in partly_hidden | behind(partly_hidden | data):
            for holder in self.by_id[key]:
                holder.write = None
        modules = {key: type(self._objects[key]()).__module__ for key in partly_hidden}
        of_libraries = {key for key, module in modules.items() if not self._is_script(module)}
        self._of_libraries |= of_libraries | behind(of_libraries)

    def _open(self, path: str, value: Any) -> _Opened:
        kind, reference = type(value), self._objects[id(value)]
        if kind is Variables:
            return _open_variables(path, value.values)
        if issubclass(kind, (type, ModuleType)):
            return self._open_namespace(path, value)
        if (opened := self._open_callable(path, value)) is not None:
            return opened
        if issubclass(kind, (Tensor, numpy.ndarray)):
            return self._open_array(path, value)
        if issubclass(kind, nn.Module):
            return _Opened("code", [_holder_of(path, reference, _structure_of)])
        if issubclass(kind, GENERATORS):
            return _Opened("object", [_holder_of_generator(path, value)])
        is_own = kind.__module__.partition(".")[0] in _OWN_PACKAGES
        is_state = issubclass(kind, SimpleNamespace)
        if issubclass(kind, (Optimizer, logging.Logger)) or (is_own and not is_state):
            return _Opened("code")
        if issubclass(kind, _OF_THREADS) or _has_hidden_state(kind):
            return _open_hidden(path, value)
        length = base.__len__(value) if (base := _base_of(value)) else 0
        is_whole = length <= max(self._num_uncopied, NUM_SAMPLED)
        self._num_uncopied -= length * is_whole
        return _open_object(path, reference, 1 if is_whole else length // NUM_SAMPLED + 1)

    def _open_namespace(self, path: str, value: Any) -> _Opened:
        """Open a class, or a module of a library. The modules of the script are roots."""
        is_class = issubclass(type(value), type)
        module = str(vars(value).get("__module__" if is_class else "__name__"))
        if self._is_script(module):
            return _open_class(path, value) if is_class else _Opened("code")
        if module.partition(".")[0] in (*_OWN_PACKAGES, "torch", *sys.stdlib_module_names):
            return _Opened("code")  # switches.py has what matters of these
        public = {
            name: part
            for name, part in list(vars(value).items())
            if not name.startswith("_") and part is not None and is_value(part, _MAX_LIBRARY_BYTES)
        }
        holder = Holder(path, lambda: {name: vars(value).get(name) for name in public}, None)
        return _Opened("data", [holder], _named(path, public))

    def _open_callable(self, path: str, value: Any) -> _Opened | None:
        kind = type(value)
        if kind is MethodType:
            return _Opened("code", (), [(path, value.__self__), (path, value.__func__)])
        if kind in (staticmethod, classmethod):
            return _Opened("code", (), [(path, value.__func__)])
        if kind is functools.partial:
            arguments = [(f"{path}.args[{index}]", part) for index, part in enumerate(value.args)]
            return _Opened("code", (), [(path, value.func), *arguments, *value.keywords.items()])
        if kind is _CACHED_FUNCTION and self._is_script(value.__module__):
            return _Opened("code", [_holder_of_cache(path, value)], [(path, value.__wrapped__)])
        if kind is not FunctionType:
            return None
        if value is self._function or self._is_script(str(value.__globals__.get("__name__"))):
            return _open_function(path, value)
        return _Opened("code", (), [(path, vars(value).get("__wrapped__"))])

    def _open_array(self, path: str, value: Any) -> _Opened:
        if isinstance(value, Tensor):
            is_watched = type(value) is Tensor and not (value.requires_grad or value.is_meta)
        else:  # a new process would find the same values in the file
            is_watched = value.flags.writeable and not isinstance(value, numpy.memmap)
        if not (is_watched and self._reads_arrays):
            return _Opened("code")
        num_bytes = without_repeats(value).nbytes
        is_whole = num_bytes <= self._unread_bytes
        self._unread_bytes -= num_bytes * is_whole
        mark = _mark_of_tensor if isinstance(value, Tensor) else _mark_of_array
        holder = _holder_of(path, self._objects[id(value)], lambda now: {"": mark(now, is_whole)})
        return _Opened("object", [holder])


def _first_change(holders: Iterable[Holder]) -> str:
    for holder in holders:
        try:
            for name in holder.changes(holder.first):
                return holder.path_of(name)
        except Exception:  # it could be read at first
            return holder.path
    return ""


def _owners_in(found: Mapping[int, _Opened]) -> defaultdict[int, list[int]]:
    """Return for the id of each object those of the objects that have it as a part."""
    owners = defaultdict(list)
    for key, opened in found.items():
        for _, part in opened.parts if opened.kind != "code" else ():
            owners[id(part)].append(key)
    return owners


def _reached(starts: Iterable[int], neighbours: Callable[[int], Iterable[int]]) -> set[int]:
    reached = set(todo := list(starts))
    while todo:
        todo += (new := set(neighbours(todo.pop())) - reached)
        reached |= new
    return reached


# ---------------------------------------------------------------- code


def _named(path: str, values: Mapping[str, Any]) -> list[tuple[str, Any]]:
    return [(f"{path}.{name}" if path else name, value) for name, value in values.items()]


def _of_script(namespace: Mapping[str, Any]) -> Content:
    """Return a copy of a namespace without the names that Python and torch's compiler add."""
    return {name: value for name, value in list(namespace.items()) if str(name)[:2] != "__"}


def put(namespace: dict[str, Any], name: str, value: Any) -> None:
    """Set a name, or remove it if the value is `MISSING`."""
    namespace.pop(name, None) if value is MISSING else namespace.update({name: value})


def _open_variables(path: str, variables: dict[str, Any]) -> _Opened:
    # Compiled code needs the variables that the compiler has added, and these can have any name.
    read, write = functools.partial(_of_script, variables), functools.partial(put, variables)
    holder = Holder(path, read, write, keeps_new_names=True)
    return _Opened("code", [holder], _named(path, holder.first))


def _open_class(path: str, kind: type) -> _Opened:
    def write(name: str, value: Any) -> None:
        type.__delattr__(kind, name) if value is MISSING else type.__setattr__(kind, name, value)

    holder = Holder(path, lambda: _of_script(vars(kind)), write)
    constructor = {"__init__": vars(kind).get("__init__")}  # it may have a list as a default
    bases = [(base.__name__, base) for base in kind.__bases__]
    return _Opened("code", [holder], [*_named(path, holder.first | constructor), *bases])


def _open_function(path: str, function: FunctionType) -> _Opened:
    """Open the attributes of a function, the variables of its closure, and its defaults."""
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    parts = [(f"a default of {path}", value) for value in function.__defaults__ or ()]
    parts += (function.__kwdefaults__ or {}).items()
    attributes = _holder_of_attributes(path, Reference(function))
    variables = Holder("", lambda: _values_of(cells), lambda name, new: _fill(cells[name], new))
    parts += [*_named(path, attributes.first), *variables.first.items()]
    return _Opened("code", [attributes, variables] if cells else [attributes], parts)


def _values_of(cells: Mapping[str, CellType]) -> Content:
    values = {}
    for name, cell in cells.items():
        with suppress(ValueError):  # the variable has no value yet
            values[name] = cell.cell_contents
    return values


def _fill(cell: CellType, value: Any) -> None:
    if value is MISSING:
        del cell.cell_contents
    else:
        cell.cell_contents = value


def _holder_of_cache(path: str, function: Any) -> Holder:
    """Return the holder of a `functools.cache`. Only an empty cache can be set back."""
    clear = None if function.cache_info().misses else lambda name, value: function.cache_clear()
    return Holder(f"the cache of {path}", lambda: {"": function.cache_info().misses}, clear)


# ---------------------------------------------------------------- objects and containers


def _has_hidden_state(kind: type) -> bool:
    """Return whether a class or one of its bases is not written in Python."""
    if kind in _TRANSPARENT or issubclass(kind, tuple):
        return False
    bases = [vars(base) for base in kind.__mro__ if base not in _TRANSPARENT]
    is_native = any(type(names.get("__new__")) is BuiltinFunctionType for names in bases)
    return is_native or not (kind.__dictoffset__ or any("__slots__" in names for names in bases))


def _open_hidden(path: str, value: Any) -> _Opened:
    """Open an object whose state Python cannot see. An iterator still shows that it has moved."""

    def read() -> Content:
        count = repr(value) if type(value) is itertools.count else operator.length_hint(value)
        line = value.gi_frame and value.gi_frame.f_lasti if type(value) is GeneratorType else None
        variables = [part for part in gc.get_referents(value) if type(part) is not FrameType]
        return {"": (count, line, *variables)}

    if hasattr(type(value), "__next__") and not issubclass(type(value), io.IOBase):
        return _Opened("hidden", [Holder(path, read, None)])
    return _Opened("code" if callable(value) else "hidden")


def _base_of(value: Any) -> Any:
    """Return the built-in class of a container, whose methods no subclass can change, or None."""
    return next(
        (base for base in (OrderedDict, *CONTAINERS) if issubclass(type(value), base)), None
    )


def _open_object(path: str, reference: Reference, step: int) -> _Opened:
    """Open the attributes of an object. Of a container, also open each `step`-th item."""
    value = reference()
    kind, base, num_alike = type(value), _base_of(value), 1
    holders, parts = [], []
    if base is not None:
        if base not in (tuple, frozenset):
            holders.append(_holder_of_items(path, reference, base, step))
        parts = _objects_in(path, _items_of(value, base, step), issubclass(base, dict), step)
    if is_data := step > 1 or len(parts) > MAX_OPENED_ITEMS:
        parts = parts[:: len(parts) // NUM_SAMPLED or 1]
        num_alike = base.__len__(value) // (len(parts) or 1)
    if kind not in CONTAINERS:
        holders.append(_holder_of_attributes(path, reference))
        parts += [*_named(path, holders[-1].first), (kind.__name__, kind)]
    is_record = issubclass(kind, _RECORDS) or dataclasses.is_dataclass(kind)
    name = "data" if is_data else "record" if is_record else "object"
    return _Opened(name, holders, parts, num_alike, path)


def _items_of(container: Any, base: Any, step: int) -> tuple[Any, ...]:
    """Return each `step`-th item of a container. The keys of a dict come before its values."""
    items = tuple(itertools.islice(base.__iter__(container), 0, None, step))
    if issubclass(base, dict):
        items += tuple(itertools.islice(base.values(container), 0, None, step))
    return items


def _objects_in(path: str, items: Any, has_keys: bool, step: int) -> list[tuple[str, Any]]:
    """Return the items that may have parts. Of data, return just over `MAX_OPENED_ITEMS`."""
    keys: Any = range(0, len(items) * step, step)
    if has_keys:
        keys, items = items[: len(items) // 2], items[len(items) // 2 :]
    if ATOMS.issuperset(map(type, items)):
        return []
    indexes = [index for index, item in enumerate(items) if type(item) not in ATOMS]
    indexes = indexes[:: len(indexes) // (MAX_OPENED_ITEMS + 1) or 1]
    shown = (repr(keys[index]) if type(keys[index]) in ATOMS else "..." for index in indexes)
    return [(f"{path}[{key}]", items[index]) for key, index in zip(shown, indexes, strict=True)]


def _holder_of_items(path: str, reference: Reference, base: Any, step: int) -> Holder:
    def read(container: Any) -> Content:
        items = _items_of(container, base, step)
        if step > 1:
            return {"": (base.__len__(container), *items)}
        return {"": tuple(sorted(items, key=id)) if base is set else items}  # a set has no order

    def write(container: Any, name: str, items: tuple[Any, ...]) -> None:
        base.clear(container)
        if issubclass(base, dict):
            for key, item in zip(items, items[len(items) // 2 :], strict=False):
                base.__setitem__(container, key, item)
        else:
            (base.update if base is set else base.extend)(container, items)

    return _holder_of(path, reference, read, write if step == 1 else None)


def _holder_of_ids(items: Holder) -> Holder:
    """Return a holder that only watches the items of a container, and keeps none of them alive."""
    read_items = items.read

    def read() -> Content:
        return {"": tuple(part if type(part) in ATOMS else id(part) for part in read_items()[""])}

    return Holder(items.path, read, None)


def _holder_of_attributes(path: str, reference: Reference) -> Holder:
    def write(owner: Any, name: str, value: Any) -> None:
        slot = next((vars(base)[name] for base in type(owner).__mro__ if name in vars(base)), None)
        if not isinstance(slot, MemberDescriptorType):
            put(object.__getattribute__(owner, "__dict__"), name, value)
        elif value is MISSING:
            slot.__delete__(owner)
        else:
            slot.__set__(owner, value)

    return _holder_of(path, reference, attributes_of, write)


# ---------------------------------------------------------------- arrays, modules and generators


def _num_bytes_of(value: Any) -> int:
    """Return the memory that the script gets back if it frees an array, a tensor or a module."""
    kind = type(value)
    with suppress(Exception):  # a sparse or a lazy tensor has no such size
        if issubclass(kind, nn.Module):
            return sum(part.nbytes for part in nn.Module.parameters(value) if not part.is_meta)
        # torch cannot swap the content of a parameter to which there is a weak reference.
        if issubclass(kind, (Tensor, numpy.ndarray)):
            return 0 if issubclass(kind, (nn.Parameter, numpy.memmap)) else int(value.nbytes)
    return 0


def _mark_of_array(array: numpy.ndarray, is_whole: bool) -> tuple[Any, ...]:
    read = without_repeats(array)
    read = read if is_whole else read.flat[:: read.size // NUM_SAMPLED | 1]
    if read.dtype.hasobject:
        return array.shape, zlib.crc32(read.tobytes())
    data = numpy.ascontiguousarray(read).reshape(-1).view(numpy.uint8)
    return array.shape, array.dtype, zlib.crc32(data.data)


def _mark_of_tensor(tensor: Tensor, is_whole: bool) -> tuple[Any, ...]:
    if is_whole:
        return tuple(tensor.shape), tensor.dtype, checksum(without_repeats(tensor))
    sample = (
        tensor.view(-1)[:: tensor.numel() // NUM_SAMPLED | 1] if tensor.is_contiguous() else None
    )
    return version_of(tensor), None if sample is None else checksum(sample)


def _structure_of(module: nn.Module) -> Content:
    """Return the numbers of the children, parameters, buffers and hooks of each submodule."""
    parts = map(vars, nn.Module.modules(module))
    return {"": tuple(len(part.get(name, ())) for part in parts for name in _TABLES_OF_MODULES)}


@dataclass(frozen=True)
class _GeneratorState:
    """The state of a generator, and a form of it that can be compared."""

    compared: Any
    state: Any = field(compare=False)


def _holder_of_generator(path: str, generator: Any) -> Holder:
    def read() -> Content:
        compared: Any
        state: Any
        if isinstance(generator, random.Random):
            compared = state = generator.getstate()
        elif isinstance(generator, torch.Generator):
            compared = (state := generator.get_state()).tolist()
        else:
            is_legacy = isinstance(generator, numpy.random.RandomState)
            state = generator.get_state(False) if is_legacy else generator.bit_generator.state
            compared = json.dumps(state, default=numpy.ndarray.tolist)
        return {"": _GeneratorState(compared, state)}

    def write(name: str, value: _GeneratorState) -> None:
        if isinstance(generator, numpy.random.Generator):
            generator.bit_generator.state = value.state
        elif isinstance(generator, random.Random):
            generator.setstate(value.state)
        else:
            generator.set_state(value.state)

    return Holder(path, read, write)
