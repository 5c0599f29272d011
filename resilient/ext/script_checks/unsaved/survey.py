"""Takes a checksum of each part of some values, so that a later survey shows which have changed.

A survey follows walk.py through code, small containers and plain objects, and gives everything else
to a `ValueScan`. It keeps no object alive, and it compares content: an equal copy is no change.
"""

import dis
import functools
import inspect
from collections import OrderedDict, deque
from collections.abc import Collection, Hashable, Iterable
from types import CodeType, FunctionType
from typing import Any

import numpy
from torch import Tensor

from resilient.core.builtin_types import FROZEN
from resilient.core.state.objects.scans import ValueScan, base_of, is_opaque
from resilient.core.state.objects.walk import (
    CODE,
    IS_CODE,
    PROTECTED,
    UNREADABLE,
    Classifier,
    Ruling,
    attributes_of,
    belongs_to,
    is_constant,
    is_options,
    parts_in,
    walk,
)

MAX_ITEMS, MAX_PARTS = 256, 200_000
"""A longer container is scanned as a whole, and so is everything after so many parts."""

UNREAD = ("scan", None)
"""The checksum of a value that is too large, or cannot be read."""

Variables = tuple[str, Any]
"""A path, and a dict with the values below it, or a protected object that has them."""

_SCANNED = UNREADABLE


class Survey:
    """The content of some variables at one time.

    Attributes:
        contents: a checksum of each constant, empty container and scanned value, by path.
        variable: those of these paths that may change during a training, judging by their holders.
            It is empty unless `finds_variable` is set.
        ids: of the objects that the survey has met. They are valid only until the script goes on.

    Args:
        max_cost: the limit for all scans together; see `ValueScan.cost`.
        skipped: the `ids` of another survey.
    """

    def __init__(
        self,
        groups: Iterable[Variables],
        classifier: Classifier,
        max_cost: int,
        skipped: Collection[int] = (),
        *,
        finds_variable: bool = False,
    ) -> None:
        self.contents: dict[str, Hashable] = {}
        self.variable: set[str] = set()
        self.ids: set[int] = set()
        self._links: dict[str, Hashable] = {}  # what is at each other path
        self._first_paths: dict[int, str] = {}
        self._settings: list[str] = []  # the paths of classes and options
        self._classifier, self._cost_left, self._skipped = classifier, max_cost, skipped
        self._finds_variable = finds_variable
        for prefix, values in groups:
            try:
                self._add_variables(prefix, values)
            except Exception:  # an odd object must not end a script that torch would run
                self.contents[prefix or "a variable"] = UNREAD
        settings = tuple(f"{path}." for path in self._settings)
        found = self.variable if finds_variable else ()
        self.variable = {path for path in found if not f"{path}.".startswith(settings)}
        self._first_paths = {}

    def changes_since(self, before: Survey) -> set[str]:
        """Return the paths at which an earlier survey has found something else."""
        old, new = before._links | before.contents, self._links | self.contents
        return {path for path, _ in old.items() ^ new.items()}

    def unread(self) -> set[str]:
        """Return the paths whose changes this survey cannot show."""
        return {path for path, content in self.contents.items() if content == UNREAD}

    def _add_variables(self, prefix: str, values: Any) -> None:
        if type(values) is not dict:
            self._add_holder(prefix, values)
            values = dict(parts_in(values, is_complete=True))
        todo = deque((f"{prefix}.{name}".strip("."), value) for name, value in values.items())
        while todo:
            root = todo.popleft()
            if not self._is_new(*root):
                continue
            for path, part, ruling in walk(*root, self._classify):
                if not is_constant(part) and id(part) not in self.ids:
                    self.ids.add(id(part))
                    self._add(path, part, ruling)
                    if ruling == IS_CODE and (inner := _wrapped_by(part)) is not None:
                        todo.append((path, inner))

    def _is_new(self, path: str, value: Any) -> bool:
        """Note a constant, or a further path to a known object. Return whether it is neither."""
        if is_constant(value):
            is_text = type(value) in (str, bytes)
            self.contents[path] = hash(value) if is_text else _describe(value)
            return False
        if (first := self._first_paths.setdefault(id(value), path)) != path:
            self._links[path] = first
        return first == path

    def _classify(self, part: Any) -> Ruling:
        if id(part) in self.ids or id(part) in self._skipped:
            return PROTECTED
        kind, ruling = type(part), self._classifier.classify(part)
        if issubclass(kind, CODE) or not (ruling.is_entered or ruling == UNREADABLE):
            return ruling
        if is_opaque(kind) and (callable(part) or hasattr(kind, "__get__")):
            return IS_CODE  # such as a static method, or a function with a cache
        base = base_of(kind)
        is_long = len(self.ids) > MAX_PARTS or (base and base.__len__(part) > MAX_ITEMS)
        is_array = issubclass(kind, (Tensor, numpy.ndarray)) or belongs_to(kind, ("pandas",))
        return _SCANNED if is_long or is_array or is_opaque(kind) else ruling

    def _add(self, path: str, part: Any, ruling: Ruling) -> None:
        if ruling == _SCANNED:
            scan = ValueScan(part, self._cost_left)
            self._cost_left -= scan.cost
            self.contents[path] = "scan", scan.checksum
            self.variable.add(path)
        elif ruling.is_entered:
            self._add_holder(path, part)
        else:
            self._links[path] = id(part)

    def _add_holder(self, path: str, holder: Any) -> None:
        kind = type(holder)
        self._links[path] = id(holder.__code__) if kind is FunctionType else kind.__qualname__
        if issubclass(kind, OrderedDict):
            self._links[path] = hash(tuple(OrderedDict.keys(holder)))
        if issubclass(kind, type) or is_options(kind):
            self._settings.append(path)
        parts = dict(parts_in(holder, is_complete=True))
        parts.pop("_flags_cache", None)  # OmegaConf fills it when an option is read
        is_open = not issubclass(kind, (*CODE, *FROZEN))
        is_open = is_open and not path.endswith((".keywords", ".__kwdefaults__"))
        if is_open and not parts:
            self.contents[path] = kind.__qualname__
            self.variable.add(path)
        for key, part in parts.items():
            self._is_new(below := f"{path}.{key}", part)
            if (
                self._finds_variable
                and is_constant(part)
                and _is_assigned(holder, key, is_open=is_open)
            ):
                self.variable.add(below)


def _describe(constant: Any) -> str:
    return hex(constant) if type(constant) is int else repr(constant)  # `repr` refuses a huge int


def _wrapped_by(code: Any) -> Any:
    """Return the function behind a decorator of a library, such as `torch.no_grad()`, or None."""
    if type(code) in (staticmethod, classmethod):
        return code.__func__
    return attributes_of(code).get("__wrapped__")


def _is_assigned(holder: Any, key: str | int, *, is_open: bool) -> bool:
    """Return whether a constant is likely to be replaced, unlike a setting of a constructor."""
    if type(holder) is FunctionType:
        return key in holder.__code__.co_freevars and _stores(holder.__code__, "STORE_DEREF", key)
    if not is_open or base_of(type(holder)):
        return is_open
    methods = (item for base in type(holder).__mro__ for item in vars(base).items())
    storing = {
        name
        for name, method in methods
        if type(method) is FunctionType
        and _stores(getattr(inspect.unwrap(method), "__code__", method.__code__), "STORE_ATTR", key)
    }
    return storing - {"load_state_dict"} != {"__init__"}


@functools.lru_cache(1 << 12)
def _stores(code: CodeType, operation: str, name: str | int) -> bool:
    if name not in (*code.co_names, *code.co_freevars):
        return False
    return any((i.opname, i.argval) == (operation, name) for i in dis.get_instructions(code))
