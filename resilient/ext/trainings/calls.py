"""Tells the trainings of a script apart by the values of their calls.

A value is compared by its content if it is a setting or small data. Any other object, such as a
model or a logger, is compared only by its class, because its attributes may differ in each process.
"""

import argparse
import dataclasses
import enum
import functools
import inspect
import numbers
import os
import time
import types
import zlib
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import PurePath
from typing import Any

import msgspec
import numpy
import torch

from resilient.core import imports
from resilient.core.state import encoding

MAX_PARTS = 1000
"""How many parts of a value are looked at. Those that are nested least come first."""

MAX_ARRAY_BYTES = 16 << 20
"""A larger tensor or array is compared only by its shape and its dtype."""

Digests = dict[str, int]
"""The checksums of values by their paths. The values are not kept, as they may be secrets."""

_PLAIN = (types.NoneType, bool, int, float, str, enum.Enum, PurePath)
_PRINTED = (numbers.Number, numpy.generic, range, torch.dtype)
_RECORDS = (argparse.Namespace, types.SimpleNamespace)
_MAX_CHARACTERS = 1000
_DAY_S = 24 * 3600


class Call(msgspec.Struct, frozen=True):
    """The name of a train function or of the class of a trainer, and its arguments.

    Attributes:
        numbers: the paths of the arguments that are numbers.
        incidental: those that equal the number of ranks or the time of day. If this is so in two
            calls, the argument describes the process, and not the training.
        floats: those of them that are floats, such as a learning rate.
        is_whole: False: an argument that has no checksum here may have been there all the same.
    """

    name: str = ""
    arguments: Digests = {}
    numbers: tuple[str, ...] = ()
    incidental: tuple[str, ...] = ()
    is_whole: bool = False
    floats: tuple[str, ...] = ()

    @classmethod
    def of(cls, name: str, arguments: Mapping[str, Any]) -> Call:
        leaves = dict(leaf for item in arguments.items() for leaf in _leaves_of(dict([item])))
        found = {path: leaf for path, leaf in leaves.items() if isinstance(leaf, numbers.Real)}
        world_size, now_s = int(os.environ.get("WORLD_SIZE", "1")), time.time()
        incidental = (
            path
            for path, leaf in found.items()
            if (leaf == world_size and "world" in path.lower())
            or (type(leaf) is float and abs(leaf - now_s) < _DAY_S)
        )
        digests = {path: _digest_of(leaf) for path, leaf in leaves.items()}
        floats = (path for path, leaf in found.items() if not isinstance(leaf, numbers.Integral))
        return cls(name, digests, tuple(found), tuple(incidental), True, tuple(floats))

    def difference_from(
        self, stored: Call, *, only_numbers: bool = False, only_floats: bool = False
    ) -> str:
        """Return the name of something in which this call differs from a stored one, or ""."""
        if self.name != stored.name and not only_floats:
            return "the name of its function"
        paths = self.arguments | stored.arguments if stored.is_whole else stored.arguments
        ignored = set(self.incidental) & set(stored.incidental if stored.is_whole else paths)
        if only_numbers:
            ignored |= paths.keys() - {*self.numbers, *stored.numbers}
        if only_floats:
            ignored |= paths.keys() - {*self.floats, *stored.floats}
        differing = (
            name for name in paths if self.arguments.get(name) != stored.arguments.get(name)
        )
        return next((path for path in differing if path not in ignored), "")


def digests_of(values: Mapping[str, Any]) -> Digests:
    """Return the checksums of the numbers and strings in these values and in their containers."""
    return {path: _digest_of(leaf) for path, leaf in _leaves_of(values) if isinstance(leaf, _PLAIN)}


def first_difference(one: Digests, other: Digests) -> str:
    """Return the first path that has not the same value in both, or ""."""
    return next((path for path in one | other if one.get(path) != other.get(path)), "")


def _leaves_of(values: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the parts of these values that have no parts themselves, with their paths."""
    waiting = deque(values.items())
    for _ in range(MAX_PARTS):
        if not waiting:
            break
        path, value = waiting.popleft()
        if isinstance(value, str) and len(value) > _MAX_CHARACTERS:
            yield f"the end of {path}", value[_MAX_CHARACTERS:].encode(errors="replace")
        parts = None
        with suppress(Exception):  # a configuration may compute its values, and lack some
            parts = None if isinstance(value, _PLAIN) else _parts_of(path, value)
        if parts is None:
            yield path, value
        elif len(waiting) < MAX_PARTS:
            waiting += parts


def _parts_of(path: str, value: Any) -> list[tuple[str, Any]] | None:
    """Return the parts of a container or of a record, or None for any other value."""
    kind = type(value)
    if isinstance(value, Mapping) and value is not os.environ:
        items = islice(dict.items(value) if isinstance(value, dict) else value.items(), MAX_PARTS)
        return [(f"{path}[{key!r}]", part) for key, part in items if isinstance(key, _PLAIN)]
    if isinstance(value, set | frozenset) and len(value) <= MAX_PARTS:
        value = sorted((item for item in value if isinstance(item, _PLAIN)), key=repr)
    if isinstance(value, list | tuple) or kind.__name__ == "ListConfig":  # of OmegaConf
        return [(f"{path}[{index}]", part) for index, part in enumerate(islice(value, MAX_PARTS))]
    return _attributes_of(path, value)


def _attributes_of(path: str, value: Any) -> list[tuple[str, Any]] | None:
    kind = type(value)
    if isinstance(value, functools.partial):
        attributes = {"func": value.func, "args": value.args, **value.keywords}
    elif isinstance(value, _RECORDS) or dataclasses.is_dataclass(kind):
        names = vars(value) if hasattr(value, "__dict__") else value.__dataclass_fields__
        attributes = {name: getattr(value, name) for name in names}
    elif hasattr(kind, "model_fields"):  # of pydantic
        attributes = {name: part for name, part in vars(value).items() if not name.startswith("_")}
    elif _is_record_of_script(kind):
        holders = *reversed(kind.__mro__), value  # the class may have the settings
        attributes = {k: v for holder in holders for k, v in vars(holder).items() if k[0] != "_"}
    else:
        return None
    return [(f"{path}.{name}", part) for name, part in attributes.items()]


def _is_record_of_script(kind: type) -> bool:
    """Return whether this is a class of the script without public methods, as for its settings."""
    bases = kind.__mro__[:-1]
    public = (
        attribute for base in bases for name, attribute in vars(base).items() if name[0] != "_"
    )
    modules = {base.__module__ for base in bases} - {"__main__"}
    return all(map(imports.is_script_module, modules)) and not any(map(inspect.isfunction, public))


def _digest_of(value: Any) -> int:
    if isinstance(value, bytes):
        return zlib.crc32(value)
    if isinstance(value, torch.Tensor | numpy.ndarray):
        return zlib.crc32(
            _content_of(value), zlib.crc32(f"{value.dtype} {[*value.shape]}".encode())
        )
    if isinstance(value, str):
        value = value[:_MAX_CHARACTERS]
    elif type(value) is int:
        value = hex(value)  # Python prints no huge decimal
    elif not isinstance(value, _PLAIN + _PRINTED):
        is_named = isinstance(value, type | types.FunctionType | types.BuiltinFunctionType)
        value = (value if is_named else type(value)).__qualname__
    return zlib.crc32(repr(value).encode(errors="replace"))


def _content_of(array: torch.Tensor | numpy.ndarray) -> bytes:
    """Return the bytes of a small, dense tensor or array, or nothing."""
    if isinstance(array, numpy.ndarray):
        is_small = array.nbytes <= MAX_ARRAY_BYTES and not array.dtype.hasobject
        return array.tobytes() if is_small else b""
    is_plain = type(array) is torch.Tensor and not array.is_quantized
    with suppress(RuntimeError, TypeError):  # it is sparse, or has no data
        if is_plain and array.nbytes <= MAX_ARRAY_BYTES:
            return bytes(encoding.node_of_tensor(array)[-1])
    return b""
