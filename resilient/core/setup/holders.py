"""Finds everything that holds a value of the script, and remembers what it holds now.

A *holder* is a place to which the script can write: the variables of a module, the attributes of an
object, the items of a container, the state of a generator, or the memory of an array. Each holder
keeps a shallow copy of its first content. Writing these copies back undoes changes at any depth.
Each object keeps its identity, so two names for one object remain two names for one object.

Only what can be set back as a whole is set back. The following is only *watched*:

* **Arrays, tensors and the content of an `nn.Module`.** They may be trained state, or be large.
* **An object with an opaque part,** such as a file, a thread or the tables of a tokenizer, and all
  that is in it. Half of such an object would not fit to its other half.
* **The public values of a library's module or class** that the script has a name for.
* **Data:** the objects in a long container, and in a variable with very many parts.

**The other packages that the script uses (packages.py) are set back as a whole, or not at all.**
Otherwise a table could be empty again, while a flag says that it is filled. If the setup has left
them unchanged, they stay as they are, with all that the loop fills in lazily.

The limits below only choose between setting back and watching. What is watched is read completely
(scans.py). What cannot be read counts as changed.

**The script can free its large data,** as with `del checkpoint`. So a variable with many bytes in
arrays and tensors is held only weakly; see `Reference`. What has been freed cannot be set back.
"""

import argparse
import dataclasses
import functools
import itertools
import operator
import threading
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

import numpy
from torch import Tensor, nn

from resilient.core.builtin_types import DICTS, FROZEN
from resilient.core.packages import Globals, Packages
from resilient.core.state.objects.scans import ValueScan, is_handled_elsewhere, is_opaque
from resilient.core.state.objects.values import read_generator, write_generator
from resilient.core.state.objects.walk import (
    ATOMS,
    CODE,
    CONTAINERS,
    COPIED,
    GENERATORS,
    Fate,
    Ruling,
    base_of,
    elements_of,
    is_constant,
    is_or_wraps,
    is_value,
    parts_in,
    variables_of,
    walk,
)
from resilient.core.state.objects.writing import DELETED, set_elements, set_variable

MAX_OPENED_ITEMS, MAX_OPENED_PARTS = 1000, 50_000
"""A container with more objects is data, and so is a variable with more parts at all depths."""
MAX_COPIED_ITEMS = 5_000_000
"""The length of all containers that one table copies. Further long ones are data."""
MAX_COST = 32 << 30
"""The limit for the sum of `ValueScan.cost` in one table, because a recovery waits for it."""
MIN_WEAK_BYTES = 4 << 20
"""The size of the arrays and tensors in a variable from which they are held only weakly."""

_GONE: Any = object()  # stands for a value that the script has freed

Content = dict[str, Any]
"""The values of a holder, by name. The name "" stands for the content as a whole."""

_RECORDS = (*CONTAINERS, argparse.Namespace, SimpleNamespace)
_CLOSED = Ruling(Fate.LEFT_OUT)
_CACHED_FUNCTION: Any = type(functools.cache(len))
_CODE = (*CODE, Globals, staticmethod, classmethod, _CACHED_FUNCTION)
_LOCKS = type(threading.Lock()), type(threading.RLock())
_TABLES_OF_MODULES = [name for name, part in vars(nn.Module()).items() if isinstance(part, dict)]
_MAX_LIBRARY_BYTES, _MAX_PATH_CHARS, _MAX_WEAK_DEPTH = 1 << 16, 200, 20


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
        write: sets one name, or removes it if the value is `DELETED`. None: it is only watched.
        keeps_new_names: whether names that it did not have at first stay.
        is_collector: whether it is a variable's container that was empty at first.
        is_state: whether it must be left alone if its object is protected.
        is_unread: whether it is too large or too odd to be compared.
        ignores_private: whether names with a leading underscore may change.
    """

    path: str
    read: Callable[[], Content]
    write: Callable[[str, Any], object] | None
    keeps_new_names: bool = False
    is_collector: bool = False
    is_state: bool = False
    is_unread: bool = False
    ignores_private: bool = False
    first: Content = field(default_factory=dict)

    def changes(self, since: Content) -> Content:
        """Return the present values of the names that had other ones in an earlier content."""
        now = self.read()
        names = (name for name in since | now if not (self.ignores_private and _is_private(name)))
        values = ((name, now.get(name, DELETED)) for name in names)
        return {name: new for name, new in values if not is_same(since.get(name, DELETED), new)}

    def set_back(self, names: Iterable[str]) -> None:
        """Write the first values of these names, unless they are gone."""
        values = {name: _strong(self.first.get(name, DELETED)) for name in names}
        for name, value in values.items():
            if self.write is not None and value is not _GONE:
                self.write(name, value)

    def path_of(self, name: str) -> str:
        return ".".join(filter(None, (self.path, str(name))))

    def first_change(self) -> str:
        """Return the path of a value that may differ from the first one, or ""."""
        try:
            names = [""] if self.is_unread else self.changes(self.first)
            old = (name for name in names if name in self.first or not self.keeps_new_names)
            return next(map(self.path_of, old), "")
        except Exception:  # it could be read at first
            return self.path


def _is_private(name: object) -> bool:
    return str(name).startswith("_")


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
    return (type(old) is GeneratorState or is_constant(old)) and bool(old == new)


@dataclass(eq=False)
class _Found:
    """An object that a search has found.

    Attributes:
        kind: "code" if its parts are variables. "record" for containers and options, whose parts
            have nothing to do with each other. "library" if its parts are only watched. Otherwise
            "object", or "opaque".
        parts: the ids of the objects in it.
        num_bytes: the size of the arrays that its scan has met.
        is_of_other_package: it is code that the script uses, but does not own.
    """

    path: str
    reference: Reference
    kind: str = "record"
    holders: list[Holder] = field(default_factory=list)
    parts: list[int] = field(default_factory=list)
    num_bytes: int = 0
    is_of_other_package: bool = False

    def hold(
        self,
        read: Callable[[Any], Content],
        write: Callable[[Any, str, Any], object] | None = None,
        first: Content | None = None,
    ) -> Holder:
        """Add a holder whose functions get the object, which may be gone some day."""
        reference = self.reference

        def read_object() -> Content:
            return {"": (_GONE,)} if (value := reference()) is None else read(value)

        def write_object(name: str, new: Any) -> None:
            if write is not None and (value := reference()) is not None:
                write(value, name, new)

        holder = Holder(self.path, read_object, write_object if write else None)
        holder.first, holder.is_state = first or read_object(), write is None
        self.holders.append(holder)
        return holder


class HolderTable:
    """The holders that can be reached from some roots.

    Args:
        packages: says which code belongs to the script. None: code and modules are left out.
        known: the ids of objects that are left out, with all that is in them.
        function: is opened even if a library has defined it.
        reads_weights: if False, only the structure of an `nn.Module` is watched.
        max_cost: a lower limit for each scan. All scans together may cost 16 times as much.

    Attributes:
        by_id: the holders of each object that was found.
        changed_in_set_up: the path of a change that `end_set_up` has found, or "".
        dropped: the holders that `end_set_up` has removed.
        in_libraries: the holders of the public values of libraries.
    """

    def __init__(
        self,
        packages: Packages | None,
        known: Collection[int] = (),
        *,
        function: object = None,
        reads_weights: bool = False,
        max_cost: int | None = None,
    ) -> None:
        self.by_id: dict[int, list[Holder]] = {}
        self.changed_in_set_up = ""
        self.dropped: list[Holder] = []
        self.in_libraries: list[Holder] = []
        self._packages, self._known = packages, known
        self._function, self._reads_weights = function, reads_weights
        self._max_cost = MAX_COST if max_cost is None else max_cost
        self._cost_left = min(MAX_COST, 16 * self._max_cost)
        self._num_uncopied = MAX_COPIED_ITEMS
        self._objects: dict[int, Reference] = {}  # no other object may get their ids
        self._weak: set[int] = set()  # but if one of these is gone, the process is replaced
        self._of_libraries: set[int] = set()  # watched only to the end of the set-up
        self._of_packages: set[int] = set()  # the same, unless the set-up changes one of them

    def __iter__(self) -> Iterator[Holder]:
        return itertools.chain.from_iterable(self.by_id.values())

    def first_change(self) -> str:
        """Return the path of a value that may have changed since it was found, or ""."""
        return self.changed_in_set_up or next(filter(None, map(Holder.first_change, self)), "")

    def end_set_up(self) -> None:
        """Stop watching the objects of libraries that have opaque parts, and the other packages
        unless they have to be set back.

        Mere use changes many of them. What the loop changes is unprotected state, like any other.
        """
        inside = (holder for key in self._of_packages for holder in self.by_id.get(key, ()))
        are_changed = any(holder.write and holder.first_change() for holder in inside)
        keys = self._of_libraries if are_changed else self._of_libraries | self._of_packages
        for key in filter(keys.__contains__, self.by_id):
            for holder in [holder for holder in self.by_id[key] if not holder.is_unread]:
                self.changed_in_set_up = self.changed_in_set_up or holder.first_change()
                self.by_id[key].remove(holder)
                self.dropped.append(holder)

    def add(self, roots: Iterable[tuple[str, Any]]) -> HolderTable:
        """Search from these variables, which are pairs of a path and a value. Returns `self`."""
        variables, found = deque(roots), dict[int, _Found]()
        starts = [id(value) for _, value in variables]
        while variables:
            for path, value, ruling in self._walk(*variables.popleft()):
                key, place = id(value), _Found(path.lstrip(".")[:_MAX_PATH_CHARS], Reference(value))
                found[key], self._objects[key], self.by_id[key] = (
                    place,
                    place.reference,
                    place.holders,
                )
                try:
                    further = self._open(place, value, is_entered=ruling.is_entered)
                except Exception:  # an odd object must not end a script that torch would run
                    place.kind, further = "opaque", self._scan(place)
                place.parts += [id(part) for _, part in further]
                variables += [pair for pair in further if type(pair[1]) not in ATOMS]
        self._find_collectors(starts, found)
        self._choose_watched(starts, found)
        self._release_large_data(found)
        return self

    def weak(self, value: Any) -> Any:
        """Return a value of a `Content` in a form that does not keep large data alive."""

        def replaced(part: Any) -> Any:
            is_weak = id(part) in self._weak and self._objects[id(part)]() is part
            return self._objects[id(part)] if is_weak else part

        if (new := replaced(value)) is not value or type(value) is not tuple or not self._weak:
            return new
        return value if self._weak.isdisjoint(map(id, value)) else tuple(map(replaced, value))

    # ------------------------------------------------------------ one variable

    def _is_new(self, value: Any) -> bool:
        if self._packages is None and issubclass(type(value), (*_CODE, nn.Module)):
            return False
        return not (id(value) in self.by_id or id(value) in self._known or is_constant(value))

    def _walk(self, path: str, value: Any) -> list[tuple[str, Any, Ruling]]:
        """Return the new objects in a variable. The walk enters containers and plain objects."""
        num_parts = 0

        def classify(part: Any) -> Ruling:
            nonlocal num_parts
            kind = type(part)
            if not self._is_new(part) or issubclass(kind, (*_CODE, nn.Module)):
                return _CLOSED
            if num_parts > MAX_OPENED_PARTS or is_opaque(kind) or is_handled_elsewhere(kind):
                return _CLOSED
            if not self._can_copy(part):
                return _CLOSED
            objects = itertools.filterfalse(ATOMS.__contains__, map(type, elements_of(part)))
            num_items = len(list(itertools.islice(objects, MAX_OPENED_ITEMS + 1)))
            num_parts += num_items + 1
            return COPIED if num_items <= MAX_OPENED_ITEMS else _CLOSED

        if not self._is_new(value):
            return []
        if issubclass(type(value), _CODE):
            return [(path, value, _CLOSED)]
        with suppress(Exception):  # as in `add`
            steps = [step for step in walk(path, value, classify) if self._is_new(step[1])]
            if num_parts <= MAX_OPENED_PARTS:
                return steps
        return [(path, value, _CLOSED)]

    def _can_copy(self, value: Any) -> bool:
        base = base_of(type(value))
        return not base or base.__len__(value) <= max(self._num_uncopied, MAX_OPENED_ITEMS)

    def _open(self, place: _Found, value: Any, *, is_entered: bool) -> list[tuple[str, Any]]:
        """Give an object its holders, and return the variables in it that the walk has left out."""
        kind = type(value)
        if issubclass(kind, _CODE) or is_handled_elsewhere(kind):
            place.kind = "code"
            return self._open_code(place, value) if issubclass(kind, _CODE) else []
        if issubclass(kind, nn.Module):
            return self._open_module(place, value)
        if issubclass(kind, GENERATORS):
            place.hold(_state_of, lambda owner, _, new: write_generator(owner, new.state))
            return []
        if issubclass(kind, (Tensor, numpy.ndarray)):
            is_left_out = issubclass(kind, nn.Parameter) and not self._reads_weights
            return [] if is_left_out else self._scan(place)
        if is_opaque(kind):
            place.kind = "code" if callable(value) else "opaque"
            return self._scan(place)
        return self._open_plain(place, value, is_data=not is_entered)

    def _open_plain(self, place: _Found, value: Any, *, is_data: bool) -> list[tuple[str, Any]]:
        kind, base = type(value), base_of(type(value))
        further = self._scan(place) if is_data or not self._can_copy(value) else []
        if place.num_bytes >= MIN_WEAK_BYTES or not self._can_copy(value):
            return further  # a copy would keep the arrays alive
        if base is not None:
            self._num_uncopied -= base.__len__(value)
            place.hold(_items_of, None if base in FROZEN else _put_items)
        if kind not in CONTAINERS:
            place.hold(variables_of, set_variable)
            further.append((kind.__name__, kind))
        is_record = issubclass(kind, _RECORDS) or dataclasses.is_dataclass(kind)
        place.kind = "record" if is_record else "object"
        place.parts += () if is_data else [id(part) for _, part in parts_in(value)]
        return further

    def _scan(
        self, place: _Found, view: Callable[[Any], Any] = lambda value: value
    ) -> list[tuple[str, Any]]:
        """Watch all that is in an object, and return the code and the modules in it."""

        def content(scan: ValueScan) -> Content:
            return {"": (scan.checksum, *scan.met)}

        scan = ValueScan(view(place.reference()), min(self._cost_left, self._max_cost))
        self._cost_left -= scan.cost
        holder = place.hold(
            lambda value: content(ValueScan(view(value), MAX_COST)), None, content(scan)
        )
        holder.is_unread, place.num_bytes = scan.checksum is None, scan.num_bytes
        met = [part for part in scan.met if issubclass(type(part), (*CODE, nn.Module))]
        return [(part.__name__ if type(part) is type else place.path, part) for part in met]

    def _open_module(self, place: _Found, module: nn.Module) -> list[tuple[str, Any]]:
        """Open an `nn.Module`. `job.protect` would restore all but its structure."""
        place.hold(_structure_of).is_state = False
        further = [
            (f"{place.path}.{name}", part) for name, part in nn.Module.named_children(module)
        ]
        if not self._reads_weights or is_or_wraps(module, self._known):
            return further
        place.hold(_modes_of, _put_modes).is_state = True
        met = self._scan(place, lambda now: [type(now), vars(now) | {"training": None}])
        return further + met

    def _open_code(self, place: _Found, code: Any) -> list[tuple[str, Any]]:
        kind, packages = type(code), self._packages
        assert packages is not None
        is_module = issubclass(kind, (ModuleType, Globals))
        read = _globals_of if is_module else variables_of
        if kind is _CACHED_FUNCTION and packages.has(code):  # only an empty cache can be set back
            place.is_of_other_package = not packages.owns(code)
            clear = None if code.cache_info().misses else lambda cache, *_: cache.cache_clear()
            place.hold(lambda cache: {"cache_info()": cache.cache_info().misses}, clear)
        if not (is_module or issubclass(kind, (type, FunctionType))):
            return _named(place.path, read(code) | {"": getattr(code, "__wrapped__", None)})
        if code is not self._function and not packages.has(code):
            return self._open_library(place, code, packages)
        place.is_of_other_package = code is not self._function and not packages.owns(code)
        # Compiled code needs the variables that the compiler has added, which can have any name.
        parts = read(code)
        place.hold(read, set_variable, dict(parts)).keeps_new_names = is_module
        further = packages.used_by(code)
        if issubclass(kind, type):  # `__init__` may have a list as a default
            parts |= {name: part for name, part in vars(code).items() if type(part) is FunctionType}
            parts.pop("__annotate_func__", None)  # its closure has the internals of the class
            further += [(base.__name__, base) for base in code.__bases__]
        return _named(place.path, parts) + further

    def _open_library(self, place: _Found, code: Any, packages: Packages) -> list[tuple[str, Any]]:
        if type(code) is FunctionType or packages.is_of_platform(code):
            return [(place.path, vars(code).get("__wrapped__"))]
        public = {
            name: part
            for name, part in variables_of(code).items()
            if not (name.startswith("_") or part is None or callable(part))
            if is_value(part, _MAX_LIBRARY_BYTES)
        }
        place.kind = "library"
        place.hold(lambda now: {name: vars(now).get(name) for name in public})
        return _named(place.path, public)

    # ------------------------------------------------------------ all variables

    def _find_collectors(self, roots: list[int], found: dict[int, _Found]) -> None:
        scopes = [
            place
            for place in found.values()
            if place.kind == "code" and not place.is_of_other_package
            if not isinstance(place.reference(), type)
        ]
        for key in found.keys() & {*roots, *(key for scope in scopes for key in scope.parts)}:
            if found[key].holders and base_of(type(found[key].reference())):
                holder = found[key].holders[0]
                holder.is_collector = not holder.first[""]

    def _choose_watched(self, roots: list[int], found: dict[int, _Found]) -> None:
        """Take `write` from the holders that cannot be set back as a whole. The numbers are ids."""

        def of_kind(kind: str) -> set[int]:
            return {key for key in found if found[key].kind == kind}

        def behind(closed: set[int]) -> set[int]:
            """Return the objects to which each way leads through one of the closed ones."""
            parts = {key: found[key].parts for key in found.keys() - closed}
            starts = [*roots, *(key for key in of_kind("code") - closed if found[key].holders)]
            return found.keys() - _reached(starts, lambda key: parts.get(key, ()))

        others = {key for key in found if found[key].is_of_other_package}
        inside = behind(others)
        # A package guards what it fills in lazily with a lock, which has no state between calls.
        opaque = of_kind("opaque") - {k for k in inside if type(found[k].reference()) in _LOCKS}
        partly = _reached(opaque, _owners_in(found).__getitem__) & of_kind("object")
        for key in partly | behind(partly | of_kind("library")):
            for holder in found[key].holders:
                holder.is_state |= holder.write is not None
                holder.write = None
        if (packages := self._packages) is not None:
            foreign = {key for key in partly if not packages.owns(type(found[key].reference()))}
            self._of_packages |= others | inside
            self._of_libraries |= (foreign | behind(foreign | others)) - others - inside
            self._leave_out_private(inside - of_kind("code"), found, packages)
        for key in of_kind("library") | behind(of_kind("library")):
            self.in_libraries += found[key].holders

    def _leave_out_private(
        self, inside: set[int], found: dict[int, _Found], packages: Packages
    ) -> None:
        """Stop watching the private attributes of those objects of `LIBRARIES` that only other
        packages have.

        An object with items may be a configuration, which keeps its settings in such attributes.
        """
        parts = {key: place.parts for key, place in found.items()}
        for key in inside:
            place, kind = found[key], type(found[key].reference())
            is_listed = not (packages.has(kind) or packages.is_of_platform(kind))
            if place.kind == "object" and is_listed and not hasattr(kind, "__getitem__"):
                values = variables_of(place.reference()).items()
                parts[key] = [id(part) for name, part in values if not _is_private(name)]
                for holder in place.holders:
                    holder.ignores_private = True
        for key in inside - _reached(found.keys() - inside, lambda key: parts.get(key, ())):
            found[key].holders.clear()
            del self.by_id[key]  # a later search may find a public way to it

    def _release_large_data(self, found: dict[int, _Found]) -> None:
        """Hold the arrays of each large variable only weakly, and all objects that contain them."""
        parents = {part: key for key in reversed(found) for part in found[key].parts}
        sizes = {key: place.num_bytes for key, place in found.items()}
        owners = _owners_in(found).__getitem__
        with_arrays = _reached(filter(sizes.get, found), owners)
        for key in reversed(found):
            if key in parents and found[parents[key]].kind != "code":
                sizes[parents[key]] += sizes[key]
        large = _reached([key for key in found if sizes[key] >= MIN_WEAK_BYTES], owners)
        large = _reached(large, lambda key: with_arrays.intersection(found[key].parts))
        depths: dict[int, int] = {}
        for key in filter(large.__contains__, found):
            parent, reference = parents.get(key, 0), found[key].reference
            depths[key] = depths.get(parent, _MAX_WEAK_DEPTH * (parent in large)) + 1
            holders = (
                tuple(found[parent].holders) if parent and depths[key] < _MAX_WEAK_DEPTH else ()
            )
            # torch cannot swap the content of a parameter to which there is a weak reference.
            if not issubclass(type(reference()), nn.Parameter) and reference.weaken(holders):
                self._weak.add(key)
        for holder in (holder for key in found if large for holder in found[key].holders):
            holder.first = {name: self.weak(value) for name, value in holder.first.items()}


def _owners_in(found: dict[int, _Found]) -> defaultdict[int, list[int]]:
    """Return for the id of each object those of the objects that have it as a part."""
    owners = defaultdict(list)
    for key, place in found.items():
        if place.kind in ("code", "library"):
            continue
        for part in place.parts:
            owners[part].append(key)
    return owners


def _reached(starts: Iterable[int], neighbours: Callable[[int], Iterable[int]]) -> set[int]:
    reached = set(todo := list(starts))
    while todo:
        todo += (new := set(neighbours(todo.pop())) - reached)
        reached |= new
    return reached


def _named(path: str, values: Content) -> list[tuple[str, Any]]:
    return [(f"{path}.{name}".strip("."), value) for name, value in values.items()]


# ---------------------------------------------------------------- reading and writing


def _globals_of(module: Any) -> Content:
    return {name: part for name, part in variables_of(module).items() if str(name)[:2] != "__"}


def _items_of(container: Any) -> Content:
    """Return the items of a container. The keys of a dict come before its values."""
    base = base_of(type(container))
    items = (
        *base.__iter__(container),
        *(base.values(container) if issubclass(base, DICTS) else ()),
    )
    return {"": tuple(sorted(items, key=id)) if base is set else items}  # a set has no order


def _put_items(container: Any, name: str, items: tuple[Any, ...]) -> None:
    pairs = zip(items, items[len(items) // 2 :], strict=False)
    set_elements(container, pairs if issubclass(type(container), dict) else items)


def _structure_of(module: nn.Module) -> Content:
    """Return the numbers of the children, parameters, buffers and hooks of a module."""
    return {"": tuple(len(vars(module).get(name, ())) for name in _TABLES_OF_MODULES)}


def _modes_of(module: nn.Module) -> Content:
    params = nn.Module.parameters(module, recurse=False)
    return {"": (module.training, *(param.requires_grad for param in params))}


def _put_modes(module: nn.Module, name: str, modes: tuple[bool, ...]) -> None:
    module.training = modes[0]
    for param, mode in zip(nn.Module.parameters(module, recurse=False), modes[1:], strict=True):
        param.requires_grad = mode


@dataclass(frozen=True)
class GeneratorState:
    """The state of a generator, in a form that can be compared."""

    checksum: int | None
    state: Any = field(compare=False)


def _state_of(generator: Any) -> Content:
    state = read_generator(generator)[1]
    return {"": GeneratorState(ValueScan(state, MAX_COST).checksum, state)}
