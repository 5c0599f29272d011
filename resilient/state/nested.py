"""Finds the modules and the optimizers inside the plain objects that a script protects.

Each of them is then protected under a name of its own, such as "ema/module". So its tensors are
restored and resharded like those of the model, and no step copies them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from torch import nn
from torch.optim import Optimizer

from resilient.state.marks import MAX_COMPARED
from resilient.state.values import is_plain_object, parts_of

SEPARATOR = "/"
"""Joins the parts of such a name. A dot ends the name of an object in the key of a tensor."""

_MAX_DEPTH = 4


def with_nested(objects: Mapping[str, Any], unwrap: Callable[[Any], Any]) -> dict[str, Any]:
    """Return the objects, and those inside them that have state which is not protected yet.

    An object with `state_dict()` decides by itself what its state is, so it is not looked into.

    Args:
        unwrap: removes a wrapper, such as DistributedDataParallel.
    """
    found = dict(objects)
    covered = {its for value in objects.values() for its in _ids_of_state(value)}
    for name, value in objects.items():
        has_methods = hasattr(value, "state_dict") and hasattr(value, "load_state_dict")
        if has_methods or not is_plain_object(value):
            continue
        for path, wrapped in _inside(name, value, set(map(id, objects.values()))):
            if not covered.issuperset(ids := _ids_of_state(inner := unwrap(wrapped))):
                covered.update(ids)
                found[path] = inner
    return found


def _ids_of_state(value: Any) -> list[int]:
    if isinstance(value, nn.Module):
        return [*map(id, value.parameters()), *map(id, value.buffers())]
    return [id(value)]


def _inside(path: str, value: Any, seen: set[int], depth: int = 1) -> Iterator[tuple[str, Any]]:
    """Yield the modules and the optimizers in an object. Large containers are data."""
    is_large = type(value) in (list, tuple, dict) and len(value) > MAX_COMPARED
    if is_large or depth > _MAX_DEPTH or type(value).__module__.startswith("resilient."):
        return
    for key, part in parts_of(value).items():
        if id(part) in seen or not isinstance(key, (str, int)):  # another key may name an address
            continue
        seen.add(id(part))
        name = f"{path}.{key}".replace(".", SEPARATOR)
        if issubclass(type(part), (nn.Module, Optimizer)):
            yield name, part
        else:
            yield from _inside(name, part, seen, depth + 1)
