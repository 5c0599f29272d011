"""Attributes that the classes of a script change while a framework trains, such as counters."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

from torch import Tensor

from resilient.adapter import Attributes, is_script_module


class ScriptAttributes:
    """The numbers, strings and tensors in public attributes, and containers of these.

    Args:
        objects: the objects to watch, in the same order in each call of the train function. Those
            of a library's class are left out.
    """

    def __init__(self, objects: Iterable[Any]) -> None:
        self._watched = [
            (f"{name}.", Attributes(value, _is_wanted))
            for name, value in by_class(objects).items()
            if is_script_module(type(value).__module__)
        ]

    def read(self) -> dict[str, Any]:
        """Return the attributes that have changed."""
        return {
            prefix + name: value
            for prefix, its in self._watched
            for name, value in its.read().items()
        }

    def write(self, values: dict[str, Any]) -> None:
        """Restore a result of `read`. Other keys are ignored."""
        for prefix, its in self._watched:
            own = [key for key in values if key.startswith(prefix)]
            its.write({key.removeprefix(prefix): values[key] for key in own})


def by_class(objects: Iterable[Any]) -> dict[str, Any]:
    """Return the objects by names that stay the same if the script adds one of another class."""
    named, counts = {}, Counter[str]()
    for value in objects:
        name = type(value).__name__
        named[f"{name}{counts[name]}"] = value
        counts[name] += 1
    return named


def _is_wanted(name: str, value: Any) -> bool:
    return not name.startswith("_") and type(value) is not bool and _is_plain(value)


def _is_plain(value: Any) -> bool:
    if type(value) in (list, tuple, set):
        return all(map(_is_plain, value))
    if type(value) is dict:
        return all(map(_is_plain, value.values()))
    return type(value) in (bool, int, float, str, Tensor)
