"""Keeps the attributes of a protected object that declares no state, such as a meter."""

import io
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any

import numpy
from torch import Tensor

from resilient.core.state.objects.attributes import Attributes, Key
from resilient.core.state.objects.plain import (
    MAX_SMALL_BYTES,
    Declared,
    Fields,
    InPlace,
    State,
    StateDict,
    has_state_dict,
)
from resilient.core.state.objects.values import (
    is_generator,
    is_plain_object,
    num_bytes_in,
)
from resilient.core.state.objects.walk import (
    ATOMS,
    UNPROTECTED,
    attributes_of,
    is_of_process,
    walk,
)
from resilient.errors import ConfigError


class PlainObject(Attributes):
    """An object without `state_dict()`. Its small attributes are one field, because they are valid
    only together. The script has asked for this object, so a new value that cannot be kept is
    refused, and so is a new module.

    Args:
        names: the attributes to keep. None: all.
    """

    def __init__(self, owner: Any, names: Iterable[str] | None = None) -> None:
        super().__init__({"": owner})
        self._frameworks, self._wanted = (), names and frozenset(names)

    def _find_options(self) -> dict[str, Any]:
        return {}

    def _ignored_in(self, owner: Any) -> frozenset[str]:
        return frozenset(attributes_of(owner).keys() - self._wanted if self._wanted else ())

    def _restored_values(self) -> dict[Key, Any]:
        values = {}
        for key, value in self._changed_values().items():
            if is_of_process(value) or (self._wanted and key[1] not in self._wanted):
                continue
            # The set-up may have put a helper here that works by itself, such as a log writer.
            is_helper = value is self._first.get(key) and type(value) not in ATOMS
            reason = self._obstacle(key, value) if is_helper else ""
            parts = walk("", value, self._classifier.classify) if reason else ()
            if reason and all(ruling != UNPROTECTED for _, _, ruling in parts):
                self._left_out[key] = reason
            else:
                values[key] = value
        return values

    def _has_limit(self, key: Key, value: Any) -> bool:
        return False

    def _is_uncopyable(self, tensor: Tensor) -> bool:
        return False

    def _is_of_script(self, key: Key) -> bool:
        return not self._wanted

    def objects(self) -> dict[str, Any]:
        found = self._baseline.read().items()
        return {name: value for (_, name), value in found if not is_of_process(value)}

    def _fields_of(self, values: Mapping[Key, Any]) -> dict[str, Any]:
        small = {name: value for (_, name), value in values.items()}
        large = [name for name, value in small.items() if num_bytes_in(value) > MAX_SMALL_BYTES]
        return {**{name: small.pop(name) for name in large}, "": small}

    def _attributes_in(self, fields: Mapping[str, Any]) -> dict[Key, Any]:
        values = {**fields.get("", {}), **fields}
        return {("", name): value for name, value in values.items() if name}


def fields_of(name: str, value: Any) -> Fields:
    """Return the fields of an object that is neither a module nor an optimizer.

    Raises:
        ConfigError: the state of the object cannot be read, or not be written in place.
    """
    if isinstance(value, Fields):
        return value
    if isinstance(value, State):
        return Declared(value)
    if has_state_dict(value):
        return StateDict(value)
    if isinstance(value, (list, dict, set, deque, Tensor, numpy.ndarray)) or is_generator(value):
        return InPlace(name, value)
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
    return PlainObject(value)
