"""Finds the modules, optimizers, schedulers and gradient scalers inside protected plain objects.

Each of them is then protected under a name of its own, such as "ema/module". So its tensors are
restored and resharded like those of the model, and no step copies them. The same holds for an
optimizer or a scheduler in an attribute of a module, and for an object there that holds a module.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from resilient.core.state.objects.plain import has_state_dict
from resilient.core.state.objects.protectable import Protectable, Replicated
from resilient.core.state.objects.shard import shards_in
from resilient.core.state.objects.values import is_plain_object
from resilient.core.state.objects.walk import (
    CONTAINERS,
    COPIED,
    FRAMEWORKS,
    MAX_OPENED,
    PROTECTED,
    Ruling,
    attributes_of,
    belongs_to,
    is_of_runtime,
    names_of_framework,
    walk,
)
from resilient.core.torch_private.tensors import submodules, unwrapped

SEPARATOR = "/"
"""Joins the parts of such a name. A dot ends the name of an object in the key of a tensor."""

_LIFTED = (nn.Module, Optimizer, LRScheduler, GradScaler, Protectable)


def with_parts(objects: Mapping[str, Any]) -> dict[str, Any]:
    """Return the objects, and those parts of each `Shard` that are not among them."""
    found = dict(objects)
    for name, shard in shards_in(objects).items():
        for key, part in shard.parts().items():
            if part is not None and not any(part is value for value in found.values()):
                found[f"{name}{SEPARATOR}{key}"] = part
    return found


def with_nested(objects: Mapping[str, Any], unwrap: Callable[[Any], Any]) -> dict[str, Any]:
    """Return the objects, and those inside them that have state which is not protected yet.

    An object with `state_dict()` decides by itself what its state is, so it is not looked into.

    Args:
        unwrap: removes a wrapper, such as DistributedDataParallel.
    """
    found = dict(objects)
    covered = {identity for value in objects.values() for identity in _ids_of_state(value)}
    modules = [value for value in objects.values() if isinstance(value, nn.Module)]
    covered.update(id(part) for module in modules for part in module.modules())
    covered.update(map(id, objects.values()))

    def add(path: str, value: Any) -> None:
        if not covered.issuperset(ids := _ids_of_state(inner := unwrap(value))):
            covered.update(ids)
            found[path] = inner

    for name, value in objects.items():
        if isinstance(value, nn.Module):
            for path, part in _in_attributes(name, value):
                inner = filter(_has_state, attributes_of(part).values())
                is_holder = any(
                    not covered.issuperset(_ids_of_state(unwrap(value))) for value in inner
                )
                if is_holder or _is_lifted(part):
                    add(path, part)
    for name, value in list(found.items()):
        if is_plain_object(value) and not has_state_dict(value):
            for path, part in _inside(name, value, set(map(id, found.values()))):
                add(path, part)
    return found


def _in_attributes(name: str, module: nn.Module) -> Iterator[tuple[str, Any]]:
    """Yield the optimizers and the plain objects that a script keeps in attributes of modules."""
    for prefix, owner in submodules(module, name).items():
        if unwrapped(owner) is not owner or _is_of_framework(owner):
            continue
        ignored = names_of_framework(owner, FRAMEWORKS)
        for key, part in vars(owner).items():
            is_object = is_plain_object(part) and not belongs_to(type(part), FRAMEWORKS)
            if key not in ignored and (is_object or isinstance(part, Optimizer)):
                yield f"{prefix}.{key}".replace(".", SEPARATOR), part


def _is_of_framework(module: nn.Module) -> bool:
    """Return whether a framework has made a module, such as an engine. FSDP2 only extends one."""
    return belongs_to(type(module), FRAMEWORKS) and not belongs_to(type(module), ["torch"])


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

    def classify(part: Any) -> Ruling:
        kind = type(part)
        if (part is not value and id(part) in seen) or _is_lifted(part) or is_of_runtime(kind):
            return PROTECTED
        # A large container is data. If a module in it changes, its mark shows this.
        base = next((base for base in CONTAINERS if issubclass(kind, base)), None)
        is_open = is_plain_object(part) if base is None else base.__len__(part) <= MAX_OPENED
        return COPIED if is_open and base not in (set, frozenset) else PROTECTED

    for path, part, _ in walk(name, value, classify):
        if id(part) not in seen and _is_lifted(part):
            yield path.replace(".", SEPARATOR), part
