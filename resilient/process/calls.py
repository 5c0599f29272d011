"""Tells the trainings of a script apart by the plain values of their calls; see trainings.py."""

from __future__ import annotations

import argparse
import dataclasses
import enum
import types
import zlib
from collections import deque
from collections.abc import Mapping
from itertools import islice
from pathlib import PurePath
from typing import Any

import msgspec

MAX_PARTS = 1000
"""How many parts of a value are looked at. Those that are nested least come first."""

Digests = dict[str, int]
"""The checksums of plain values by their paths. The values are not kept, as they may be secrets."""

_PLAIN = (types.NoneType, bool, int, float, str, enum.Enum, PurePath)
_MAX_CHARACTERS = 1000


class Call(msgspec.Struct, frozen=True):
    """The name of a train function or of the class of a trainer, and its arguments."""

    name: str = ""
    arguments: Digests = {}

    @classmethod
    def of(cls, name: str, arguments: Mapping[str, Any]) -> Call:
        return cls(name, digests_of(arguments))

    def difference_from(self, other: Call) -> str:
        """Return the name of something in which two calls differ, or ""."""
        if self.name != other.name:
            return "its name"
        return first_difference(self.arguments, other.arguments)


def digests_of(values: Mapping[str, Any]) -> Digests:
    """Return the checksums of the numbers and strings in these values and in their containers."""
    found, parts = {}, deque(values.items())
    for _ in range(MAX_PARTS):
        if not parts:
            break
        path, value = parts.popleft()
        if isinstance(value, _PLAIN):
            text = value[:_MAX_CHARACTERS] if isinstance(value, str) else value
            text = hex(text) if type(text) is int else text  # Python prints no huge decimal
            found[path] = zlib.crc32(repr(text).encode(errors="replace"))
        elif len(parts) < MAX_PARTS:
            parts += _parts_of(path, value)
    return found


def first_difference(one: Digests, other: Digests) -> str:
    """Return the first path that has not the same value in both, or ""."""
    return next((path for path in one | other if one.get(path) != other.get(path)), "")


def _parts_of(path: str, value: Any) -> list[tuple[str, Any]]:
    if isinstance(value, dict):
        items = islice(dict.items(value), MAX_PARTS)
        return [(f"{path}[{key!r}]", its) for key, its in items if isinstance(key, _PLAIN)]
    if isinstance(value, list | tuple):
        return [(f"{path}[{index}]", its) for index, its in enumerate(islice(value, MAX_PARTS))]
    is_record = isinstance(value, argparse.Namespace | types.SimpleNamespace)
    if is_record or dataclasses.is_dataclass(type(value)):
        return [(f"{path}.{name}", its) for name, its in getattr(value, "__dict__", {}).items()]
    return []
