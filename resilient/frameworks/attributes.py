"""Attributes that a script changes while a framework trains: counters, lists, and torchmetrics.

They belong to one rank, so the job keeps them for each rank, like the local variables of a training
loop.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from torch import nn

from resilient.imports import is_library_module
from resilient.training.loop_variables import attributes_of, is_equal, set_attribute


class Attributes:
    """Tracks the attributes of some objects. An attribute is kept once it has changed."""

    def __init__(self, objects: Iterable[Any]) -> None:
        """Track the objects whose class the script defines, and the metrics in them.

        The objects must have the same order in each call of the train function.
        """
        self._objects: list[Any] = []
        for value in objects:
            if not is_library_module(type(value).__module__):
                self._objects.append(value)
            if isinstance(value, nn.Module):
                self._objects += [part for part in value.modules() if hasattr(part, "metric_state")]
        self._first = self._read()
        self._changed: set[str] = set()

    def _read(self) -> dict[str, Any]:
        return {
            f"{index}.{name}": value
            for index, owner in enumerate(self._objects)
            for name, value in attributes_of(owner).items()
        }

    def read(self) -> dict[str, Any]:
        """Return the attributes that have changed, by the number of the object and their name."""
        now = self._read()
        self._changed.update(
            key for key in now if key not in self._first or not is_equal(now[key], self._first[key])
        )
        return {key: value for key, value in now.items() if key in self._changed}

    def write(self, values: dict[str, Any]) -> None:
        """Set the attributes to these values."""
        self._changed.update(values)
        for key, value in values.items():
            index, _, name = key.partition(".")
            set_attribute(self._objects[int(index)], name, value)
