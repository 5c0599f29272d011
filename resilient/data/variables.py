"""The small values in the parts of a data pipeline, such as the epoch of a sampler.

A *part* is the loader, or an object in it that can be iterated, indexed or called. The *variables*
are the attributes of the parts, and the variables of their closures. They only shorten the way to a
position, and the checksums of the batches decide whether this way was right.
"""

from __future__ import annotations

import functools
import queue
import threading
from collections.abc import Iterator
from contextlib import suppress
from types import CellType, FunctionType, GeneratorType, MethodType
from typing import Any

import numpy
from torch import Tensor, nn

from resilient.errors import ConfigError
from resilient.state.objects.values import Converter, dump, fill, is_generator, load

Values = dict[str, bytes]
"""Encoded variables, by their paths."""

_SCALARS = frozenset({type(None), bool, int, float, str, numpy.float64, numpy.int64})
_MAX_DEPTH, _MAX_PARTS, _MAX_ITEMS = 6, 64, 256
_CONTENT = "cell_contents"


class Variables:
    """Reads and writes the variables of the parts that a loader has now.

    Attributes:
        parts: by their paths.
    """

    def __init__(self, loader: Any) -> None:
        self.parts = parts_in(loader)
        values = (value for part in self.parts.values() for value in _attributes(part).values())
        # A thread that is at work already may change any variable at any time.
        is_busy = any(isinstance(value, (threading.Thread, queue.Queue)) for value in values)
        self._owners = {} if is_busy else self.parts
        self._first = self._encoded()

    def scalars(self) -> dict[tuple[str, str], Any]:
        """Return the numbers and strings, by part and name. This is cheap enough for each batch."""
        return {
            (path, name): value
            for path, part in self._owners.items()
            for name, value in _attributes(part).items()
            if type(value) in _SCALARS
        }

    def _encoded(self) -> Values:
        found = {}
        for path, part in self._owners.items():
            for name, value in _attributes(part).items():
                if _is_small(value):
                    with suppress(ConfigError):
                        found[f"{path}.{name}"] = encoded(value)
        return found

    def read(self) -> Values:
        """Return the variables that differ from their first values."""
        return {key: data for key, data in self._encoded().items() if self._first.get(key) != data}

    def write(self, values: Values) -> None:
        """Return to a result of `read`, from this or another process."""
        now = self._encoded()
        wanted = {key: data for key, data in self._first.items() if key in now} | values
        for key, data in wanted.items():
            if now.get(key) != data:
                self.assign(key, data)

    def assign(self, key: str, data: bytes) -> None:
        """Set one variable, if its part exists."""
        path, _, name = key.rpartition(".")
        if (part := self._owners.get(path)) is None:
            return
        value = fill(_attributes(part).get(name), Converter().from_plain(load(data), key))
        if type(part) is CellType:
            part.cell_contents = value
            return
        if name == "epoch" and hasattr(type(part), "set_epoch"):
            part.set_epoch(value)  # it may also compute a large order
        vars(part)[name] = value


def encoded(value: Any) -> bytes:
    """Return a value in the form that `Variables.assign` takes."""
    return dump(Converter().to_plain(value, "a variable"), "a variable")


def parts_in(loader: Any) -> dict[str, Any]:
    """Return the parts of a loader and the cells of their closures, with the outer ones first."""
    found: dict[str, Any] = {}
    seen, level = set(), [("", loader)]
    for _ in range(_MAX_DEPTH):
        deeper = []
        for path, value in level:
            if id(value) in seen or len(found) == _MAX_PARTS:
                continue
            seen.add(id(value))
            if type(value) is CellType or _is_part(value):
                found[path] = value
            deeper += [(f"{path}.{name}", inner) for name, inner in _inner(value).items()]
        level = deeper
    return found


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
    return _attributes(value) if kind is CellType or _is_part(value) else {}


def _is_part(value: Any) -> bool:
    kind = type(value)
    if isinstance(value, (type, Tensor, FunctionType, MethodType)) or not kind.__dictoffset__:
        return False
    if isinstance(value, nn.Module):
        return next(value.parameters(), None) is None  # a transform, and not a model
    if isinstance(value, Iterator) and kind.__module__.startswith(("torch", "_io")):
        return False  # its counters belong to its own processes or files
    return callable(value) or hasattr(kind, "__iter__") or hasattr(kind, "__getitem__")


def _attributes(part: Any) -> dict[str, Any]:
    if type(part) is not CellType:
        return dict(vars(part))  # a thread may add an attribute
    with suppress(ValueError):  # the variable has no value yet
        return {_CONTENT: part.cell_contents}
    return {}


def _is_small(value: Any) -> bool:
    kind = type(value)
    if kind in (list, tuple):
        return len(value) <= _MAX_ITEMS and _SCALARS.issuperset(map(type, value))
    if kind is Tensor:
        return bool(value.is_cpu and value.numel() <= _MAX_ITEMS and not value.requires_grad)
    if kind is numpy.ndarray:
        return bool(value.size <= _MAX_ITEMS)
    return kind in _SCALARS or is_generator(value)
