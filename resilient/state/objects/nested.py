"""Finds the modules, optimizers, schedulers and gradient scalers inside protected plain objects.

Each of them is then protected under a name of its own, such as "ema/module". So its tensors are
restored and resharded like those of the model, and no step copies them. The same holds for an
optimizer or a scheduler in an attribute of a module, and for an object there that holds a module.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from resilient.imports import is_script_module
from resilient.state.objects.marks import ATOMS, MAX_COMPARED, attributes_of, items_of
from resilient.state.objects.plain import State, has_state_dict
from resilient.state.objects.protectable import Protectable, Replicated
from resilient.state.objects.shard import shards_in
from resilient.state.objects.values import is_plain_object
from resilient.torch_private.tensors import submodules

SEPARATOR = "/"
"""Joins the parts of such a name. A dot ends the name of an object in the key of a tensor."""

_LIFTED = (nn.Module, Optimizer, LRScheduler, GradScaler, Protectable)


def with_parts(objects: Mapping[str, Any]) -> dict[str, Any]:
    """Return the objects, and those parts of each `Shard` that are not among them."""
    found = dict(objects)
    for name, shard in shards_in(objects).items():
        for key, part in shard.parts().items():
            if part is not None and not any(part is its for its in found.values()):
                found[f"{name}{SEPARATOR}{key}"] = part
    return found


def with_nested(objects: Mapping[str, Any], unwrap: Callable[[Any], Any]) -> dict[str, Any]:
    """Return the objects, and those inside them that have state which is not protected yet.

    An object with `state_dict()` decides by itself what its state is, so it is not looked into.

    Args:
        unwrap: removes a wrapper, such as DistributedDataParallel.
    """
    found = dict(objects)
    covered = {its for value in objects.values() for its in _ids_of_state(value)}
    modules = [value for value in objects.values() if isinstance(value, nn.Module)]
    covered.update(id(part) for module in modules for part in module.modules())
    covered.update(map(id, objects.values()))

    def add(path: str, value: Any) -> None:
        if not covered.issuperset(ids := _ids_of_state(inner := unwrap(value))):
            covered.update(ids)
            found[path] = inner

    for name, value in objects.items():
        for path, part in _in_attributes(name, value) if isinstance(value, nn.Module) else ():
            inner = filter(_has_state, attributes_of(part).values())
            is_holder = any(not covered.issuperset(_ids_of_state(unwrap(its))) for its in inner)
            if is_holder or _is_lifted(part):
                add(path, part)
    for name, value in list(found.items()):
        if is_plain_object(value) and not has_state_dict(value):
            for path, part in _inside(name, value, set(map(id, found.values()))):
                add(path, part)
    return found


def _in_attributes(name: str, module: nn.Module) -> Iterator[tuple[str, Any]]:
    """Yield the optimizers and the plain objects in the public attributes of a script's modules."""
    for prefix, owner in submodules(module, name).items():
        for key, part in vars(owner).items() if is_script_module(type(owner).__module__) else ():
            is_object = is_plain_object(part) or isinstance(part, Optimizer)
            if is_object and not key.startswith("_") and "cache" not in key:
                yield f"{prefix}.{key}".replace(".", SEPARATOR), part


def _is_lifted(value: Any) -> bool:
    return issubclass(type(value), _LIFTED) and not issubclass(type(value), Replicated)


def _has_state(value: Any) -> bool:
    """Return whether this is a module with tensors or metrics, unlike most loss functions."""
    if not isinstance(value, nn.Module):
        return False
    has_metric = any(hasattr(type(part), "metric_state") for part in value.modules())
    return has_metric or bool([*value.parameters(), *value.buffers()])


def _ids_of_state(value: Any) -> list[int]:
    if isinstance(value, nn.Module):
        # A module without tensors has state, too, if it is a metric of torchmetrics, for example.
        return [*map(id, value.parameters()), *map(id, value.buffers())] or [id(value)]
    return [id(value)]


def _inside(name: str, value: Any, seen: set[int]) -> Iterator[tuple[str, Any]]:
    """Yield the objects of `_LIFTED` in an object, at any depth, each with its shortest path."""
    todo = deque([(name, value)])
    while todo:
        path, value = todo.popleft()
        for key, part in _parts_in(value):
            if type(part) in ATOMS or id(part) in seen:
                continue
            seen.add(id(part))
            name = f"{path}.{key}".replace(".", SEPARATOR)
            if _is_lifted(part):
                yield name, part
            else:
                todo.append((name, part))


def _parts_in(value: Any) -> Iterable[tuple[str | int, Any]]:
    """Return the items or the attributes of a value. Large containers are data."""
    kind = type(value)
    if kind.__module__.startswith("resilient.") and kind is not State:
        return ()
    if issubclass(kind, dict) and dict.__len__(value) <= MAX_COMPARED:
        items = enumerate(dict.items(value))  # the text of another key may name an address
        return [(key if type(key) in (str, int) else index, its) for index, (key, its) in items]
    if issubclass(kind, (list, tuple, deque)):
        return enumerate(items_of(value)) if len(value) <= MAX_COMPARED else ()
    return attributes_of(value).items() if is_plain_object(value) else ()
