"""Reads and writes the protected objects whose values may differ between the ranks.

These are all objects except parameters, buffers, optimizers, schedulers, gradient scalers and
those that are `Protectable`. Each of them is seen as some named `Fields`. A field is the unit that
the ranks compare, and that continues or begins again as a whole; see rank_state.py.
"""

from __future__ import annotations

import io
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from operator import attrgetter, is_
from types import SimpleNamespace
from typing import Any

import numpy
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from resilient.errors import ConfigError
from resilient.state.objects.aliases import NO_ALIASES, Aliases
from resilient.state.objects.marks import (
    ATOMS,
    MAX_COMPARED,
    attributes_of,
    is_of_process,
    items_of,
    mark_of,
    script_values_in,
)
from resilient.state.objects.values import (
    Converter,
    dump,
    fill,
    is_generator,
    is_plain_object,
    load,
    num_bytes_in,
)
from resilient.torch_private.tensors import parameters_in, submodules

MAX_SMALL_BYTES = 1 << 20
"""A field whose tensors and arrays are larger than this is in no record; see rank_state.py."""


class State(SimpleNamespace):
    """Values that a training loop carries from step to step, such as a sum or the best loss.

    Pass the object to `job.protect`, and use the values as its attributes:

        stats = resilient.State(total=0.0, best=math.inf)
        job.protect(model=model, optimizer=optimizer, loader=loader, stats=stats)
        ...
        stats.total += loss.item()

    After a fault, each rank gets its own values of the last committed step. A value can be a
    number, a string, a tensor, an array, a random number generator, a plain object, or a container
    of these. The values are copied at each step. For a tensor on a GPU, this waits for the GPU.
    """


class Fields:
    """The values of one protected object. The field "" stands for the object as a whole."""

    def read(self) -> dict[str, Any]:
        """Return the current values by reference."""
        raise NotImplementedError

    def objects(self) -> dict[str, Any]:
        """Return the values for which the script may have other names; see values.py."""
        return {}

    def write(self, values: dict[str, Any]) -> None:
        """Make the object what it was when `read` returned these values."""
        raise NotImplementedError


def has_state_dict(value: Any) -> bool:
    """Return whether an object says by itself what its state is. A wrapper that only forwards these
    methods to a module does not, because it may have further state."""
    if not hasattr(value, "state_dict") or not hasattr(value, "load_state_dict"):
        return False
    owner = getattr(value.state_dict, "__self__", value)
    return owner is value or not isinstance(owner, nn.Module) or not is_plain_object(value)


def fields_of(name: str, value: Any, is_foreign: Callable[[Any], bool], aliases: Aliases) -> Fields:
    """Return the fields of an object that is neither a module nor an optimizer.

    Args:
        is_foreign: see `Converter`.

    Raises:
        ConfigError: the state of the object cannot be read, or not be written in place.
    """
    if isinstance(value, Fields):
        return value
    if isinstance(value, State):
        return _Declared(value)
    if has_state_dict(value):
        return StateDict(value)
    if isinstance(value, (list, dict, set, deque, Tensor, numpy.ndarray)) or is_generator(value):
        return _InPlace(name, value)
    if not is_plain_object(value):
        raise ConfigError(
            f"job.protect({name}=...) has the type {type(value).__name__}, which cannot be "
            f"restored in place: write stats = resilient.State({name}=...) and protect stats, or "
            "pass an object with state_dict() and load_state_dict()"
        )
    for attribute, item in attributes_of(value).items():
        is_output = isinstance(item, io.IOBase) and (item.closed or not item.readable())
        if hasattr(type(item), "__next__") and not is_output:
            raise ConfigError(
                f"{name}.{attribute} is an iterator, whose position cannot be read: give "
                f"{type(value).__name__} the methods state_dict() and load_state_dict()"
            )
    return _PlainObject(value, is_foreign, aliases)


class _Declared(Fields):
    """A `State`, with one field for each attribute."""

    def __init__(self, state: State) -> None:
        self._values = vars(state)

    def read(self) -> dict[str, Any]:
        return self._values

    objects = read

    def write(self, values: dict[str, Any]) -> None:
        fill(self._values, values)


class StateDict(Fields):
    """An object with `state_dict()` and `load_state_dict()`."""

    def __init__(self, owner: Any) -> None:
        self._owner = owner

    def read(self) -> dict[str, Any]:
        return {"": self._owner.state_dict()}

    def write(self, values: dict[str, Any]) -> None:
        self._owner.load_state_dict(values[""])


class _InPlace(Fields):
    """A container, a tensor, an array or a random number generator."""

    def __init__(self, name: str, value: Any) -> None:
        self._name, self._value = name, value
        self._shape = getattr(value, "shape", None)

    def read(self) -> dict[str, Any]:
        if getattr(self._value, "shape", None) != self._shape:  # `write` would fail
            raise ConfigError(
                f"{self._name} has changed its shape, so it cannot be restored in place: put it "
                "into a resilient.State"
            )
        return {"": self._value}

    objects = read

    def write(self, values: dict[str, Any]) -> None:
        if values[""] is not self._value:
            raise ConfigError(
                f"{self._name} has another type or shape than before the fault: create it in the "
                "same way in each call, or put it into a resilient.State"
            )


class Attributes(Fields):
    """The attributes of an object that have changed since it was protected, with one field each.

    All other attributes stay as the train function has set them. They may depend on the rank, or be
    too large to copy, like the data of a loader.

    Args:
        is_wanted: is called with the name and the value of an attribute. False: ignore it.
        is_foreign: see `Converter`.
    """

    def __init__(
        self,
        owner: Any,
        is_wanted: Callable[[str, Any], bool] = lambda name, value: True,
        is_foreign: Callable[[Any], bool] = lambda value: False,
        aliases: Aliases = NO_ALIASES,
    ) -> None:
        self._owner, self._is_wanted, self._is_foreign = owner, is_wanted, is_foreign
        self._first = self.objects()
        self._marks = {name: self._mark_of(value) for name, value in self._first.items()}
        self._changed: set[str] = set()
        self._converter = Converter(is_foreign, aliases)
        self._converter.set_anchor("first", self._first.items())
        self._first_content: dict[str, bytes] = {}  # unless it is large, or cannot be kept
        for name, value in self._first.items():
            if type(value) not in ATOMS and len(items_of(value)) <= MAX_COMPARED:
                with suppress(ConfigError):
                    plain = self._converter.to_plain(value, name)
                    self._first_content[name] = dump(plain, name, MAX_SMALL_BYTES)

    def _mark_of(self, value: Any) -> Any:
        return mark_of(value, lambda part: not self._is_foreign(part))

    def objects(self) -> dict[str, Any]:
        found = attributes_of(self._owner).items()
        return {name: value for name, value in found if self._is_wanted(name, value)}

    def read(self) -> dict[str, Any]:
        now, marks = self.objects(), self._marks
        for name in now.keys() - self._changed:
            if name not in marks or self._mark_of(now[name]) != marks[name]:
                self._changed.add(name)
        return {name: value for name, value in now.items() if name in self._changed}

    def write(self, values: dict[str, Any]) -> None:
        for name in self.read().keys() - values.keys():
            if content := self._first_content.get(name):
                self._converter.from_plain(load(content), name)  # this fills the first object
            if name in self._first:
                object.__setattr__(self._owner, name, self._first[name])
            else:
                object.__delattr__(self._owner, name)
        for name, value in values.items():
            object.__setattr__(self._owner, name, value)
        self._changed.update(values)


class _PlainObject(Fields):
    """An object without `state_dict()`. Its small attributes are one field, because they are valid
    only together."""

    def __init__(self, owner: Any, is_foreign: Callable[[Any], bool], aliases: Aliases) -> None:
        self._attributes = Attributes(
            owner, lambda name, value: not is_of_process(value), is_foreign, aliases
        )

    def objects(self) -> dict[str, Any]:
        return self._attributes.objects()

    def read(self) -> dict[str, Any]:
        small = self._attributes.read()
        large = [name for name, value in small.items() if num_bytes_in(value) > MAX_SMALL_BYTES]
        return {**{name: small.pop(name) for name in large}, "": small}

    def write(self, values: dict[str, Any]) -> None:
        large = {name: value for name, value in values.items() if name}
        self._attributes.write(values.get("", {}) | large)


class LeftOutValues:
    """Watches the values that a script keeps in the objects of its process; see `is_of_process`.

    No restore writes to these values, because a running thread may use them at any time.

    Args:
        objects: the protected objects by name.
        parts: all objects inside them by path. They are restored, also if a thread refers to them.
        is_foreign: see `Converter`.
    """

    def __init__(
        self,
        objects: Mapping[str, Any],
        parts: Mapping[str, Any],
        is_foreign: Callable[[Any], bool],
    ) -> None:
        restored = set(map(id, [*objects.values(), *parts.values()]))
        self._is_open = lambda value: id(value) not in restored and not is_foreign(value)
        self._holders = {path: its for path, its in parts.items() if is_of_process(its)}
        # A plain object may get a new thread at any time. A container with a new one is refused.
        self._plain = {
            name: its
            for name, its in objects.items()
            if is_plain_object(its) and not has_state_dict(its)
        }
        self._first = self._read_marks()

    def _read_marks(self) -> dict[str, Any]:
        holders = self._holders | {
            f"{name}.{attribute}": its
            for name, owner in self._plain.items()
            for attribute, its in attributes_of(owner).items()
            if is_of_process(its)
        }
        return {
            f"{path}.{name}": mark_of(value, self._is_open)
            for path, holder in holders.items()
            for name, value in script_values_in(holder).items()
        }

    def changed(self) -> set[str]:
        """Return the paths of the values that are not as the set-up has made them."""
        return {path for path, mark in self._read_marks().items() if mark != self._first.get(path)}


class ModuleSettings(Fields):
    """The settings of a module that the script has changed since the module was protected.

    These are `requires_grad`, the train or eval mode, numbers and strings in attributes, and the
    states of torchmetrics. Private attributes are left out, and so are those with "cache" in their
    name. They describe tensors that a new module does not have.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._metrics = {
            f"{path}.metric_state".lstrip("."): Attributes(part, _states_of_metric(part))
            for path, part in submodules(module).items()
            if hasattr(type(part), "metric_state")
        }
        self._keys: list[tuple[str, str]] = []  # the name and the module of each watched attribute
        self._owners: list[dict[str, Any]] = []
        self._names: list[str] = []
        self.follow_module()
        self._first = self._by_key(self._look())
        self._changed: dict[str, dict[str, Any]] = {}

    def follow_module(self) -> None:
        """Watch the submodules and the parameters that the module has now."""
        self._dicts: dict[str, Any] = {
            path: vars(part)
            for path, part in submodules(self._module).items()
            if not isinstance(part, DistributedDataParallel)
        }
        self._params = dict(parameters_in(self._module))
        self._num_attributes = -1
        self._seen: list[Any] = []

    def _look(self) -> list[Any]:
        """Return the watched attributes, followed by `requires_grad` of each parameter. This runs
        at each step, so it has no loop in Python."""
        num_attributes = sum(map(len, self._dicts.values()))
        if num_attributes != self._num_attributes:
            self._num_attributes = num_attributes
            self._keys = [
                (name, path)
                for path, owner in self._dicts.items()
                for name, value in owner.items()
                if _is_setting(value) and not (name.startswith("_") or "cache" in name)
            ]
            self._names = [name for name, _ in self._keys]
            self._owners = [self._dicts[path] for _, path in self._keys]
        return [
            *map(dict.get, self._owners, self._names),
            *map(attrgetter("requires_grad"), self._params.values()),
        ]

    def _by_key(self, seen: list[Any]) -> dict[tuple[str, str], Any]:
        keys = [*self._keys, *(("requires_grad", path) for path in self._params)]
        return dict(zip(keys, seen, strict=True))

    def read(self) -> dict[str, Any]:
        """Return one field for each name of an attribute, with the values by module."""
        seen = self._look()
        if len(seen) != len(self._seen) or not all(map(is_, seen, self._seen)):
            self._seen, self._changed = seen, {}
            for (name, path), value in self._by_key(seen).items():
                if _is_setting(value) and value != self._first.get((name, path)):
                    self._changed.setdefault(name, {})[path] = value
        return self._changed | {field: metric.read() for field, metric in self._metrics.items()}

    def write(self, values: dict[str, Any]) -> None:
        for field, metric in self._metrics.items():
            metric.write(values.get(field, {}))
        changed = [(name, path) for name, paths in self.read().items() for path in paths]
        new = {key: self._first[key] for key in changed if key in self._first}
        for name in values.keys() - self._metrics.keys():
            new |= {(name, path): value for path, value in values[name].items()}
        for (name, path), value in new.items():
            if name == "requires_grad" and path in self._params:
                self._params[path].requires_grad_(value)
            elif path in self._dicts:  # else another pipeline stage has this module now
                self._dicts[path][name] = value


def _is_setting(value: Any) -> bool:
    items = value if type(value) is tuple else (value,)
    return all(type(item) in ATOMS or isinstance(item, numpy.number) for item in items)


def _states_of_metric(metric: Any) -> Callable[[str, Any], bool]:
    names = {*metric.metric_state, "_update_count"}
    return lambda name, value: name in names
