"""Keeps what a script writes into the configuration or the data module of a framework.

These objects have no bookkeeping of the framework, so their small values are restored like the
attributes of a callback. The framework's own resume restores none of their other values either.
"""

from collections.abc import Collection, Mapping
from typing import Any

from torch import Tensor

from resilient.core.state.objects.attributes import Attributes, Key
from resilient.core.state.objects.values import is_plain_object
from resilient.core.state.objects.walk import (
    COPIED,
    PROTECTED,
    Ruling,
    attributes_of,
    is_value,
    walk,
)

_MAX_BYTES = 4096  # a larger value is data
_NOT_SMALL = "it is no small value in host memory"


class Internals(Attributes):
    """The objects of a framework to which a script may write during the training.

    Args:
        frameworks: the packages of the framework.
        restored: the objects by name. Their small values return, so the framework must keep no
            bookkeeping in them.
    """

    def __init__(self, frameworks: Collection[str], *, restored: Mapping[str, Any]) -> None:
        super().__init__(
            {k: owner for k, owner in restored.items() if owner is not None}, frameworks
        )
        self._written: set[Key] = set()

    def _find_options(self) -> dict[str, Any]:
        """Return the plain objects that have only small values, such as a curriculum."""
        return {
            f"{path}.{name}": part
            for path, owner in self.owners.items()
            for name, part in attributes_of(owner).items()
            if is_plain_object(part) and self._classifier.classify(part) == COPIED
            if not _is_collection(part) and all(map(_is_small, attributes_of(part).values()))
        }

    def _follow_owners(self) -> None:
        super()._follow_owners()
        self._data_ids = {
            (path, name): id(attributes_of(self.owners[path])[name])
            for path, names in self._ignored.items()
            for name in names
        }

    def _ignored_in(self, owner: Any) -> frozenset[str]:
        return frozenset(k for k, value in attributes_of(owner).items() if not _is_small(value))

    def _obstacle(self, key: Key, value: Any) -> str:
        is_tried = value is self._first.get(key) or _is_small(value)
        return super()._obstacle(key, value) if is_tried else _NOT_SMALL

    def _is_of_script(self, key: Key) -> bool:
        return False

    def _has_limit(self, key: Key, value: Any) -> bool:
        return True

    def _flags_in(self, values: Mapping[Key, Any], incomplete: set[str]) -> list[Key]:
        replaced = {k[0] for k, first in self._data_ids.items() if id(self._value_of(k)) != first}
        return super()._flags_in(values, incomplete | replaced)

    def code(self) -> list[tuple[str, Any]]:
        return []

    def new_code(self) -> dict[str, Any]:
        return {}

    def objects(self) -> dict[str, Any]:
        return {path: value for path, value in super().objects().items() if _is_small(value)}

    def write(self, values: dict[str, Any]) -> None:
        self._written.update(self._attributes_in(values))
        # A hook such as `val_dataloader` may run before `job.protect` in the first call, and after
        # it in this one. The record then lacks what the hook sets, which must stay.
        early = {} if self.has_committed else self._restored_values()
        super().write(values | self._fields_of({k: early[k] for k in early.keys() - self._written}))


def _is_collection(value: Any) -> bool:
    """Return whether an object has elements, as a container, a data set or a sampler does."""
    return hasattr(type(value), "__iter__") or hasattr(type(value), "__getitem__")


def _is_small(value: Any) -> bool:
    """Return whether each checkpoint can read a value quickly, and without a wait for a device."""

    def classify(part: Any) -> Ruling:
        return PROTECTED if isinstance(part, Tensor) and not part.is_cpu else COPIED

    return is_value(value, _MAX_BYTES) and all(r == COPIED for *_, r in walk("", value, classify))
