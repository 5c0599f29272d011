"""Adds the names to a manifest under which `resilient export` writes the tensors of each module."""

from __future__ import annotations

from collections.abc import Callable, Collection

from msgspec.structs import replace
from torch import nn

from resilient.core.state.manifest import Manifest, ModelFiles
from resilient.core.state.objects.nested import SEPARATOR
from resilient.core.state.objects.registry import ProtectedObjects
from resilient.core.state.objects.shard import name_of_model

type FindModels = Callable[[nn.Module, Collection[str]], dict[str, ModelFiles]]


def for_export(manifest: Manifest, registry: ProtectedObjects, find: FindModels) -> Manifest:
    """Return the manifest with its `state_dicts` and its `models`."""
    state_dicts = {}
    for name, keys in registry.state_dict_names().items():
        whole = {key: source for key, source in keys.items() if source not in registry.ranges}
        is_holder = name in registry.shards or name.rpartition(SEPARATOR)[0] in registry.shards
        if whole or not is_holder:  # else it has only partitions
            state_dicts[name] = whole
    for shard in registry.shards.values():
        for _, ranges in shard.partitions():
            keys = state_dicts.setdefault(name := name_of_model(registry.objects, shard), {})
            keys |= {key: f"{name}.{piece.keys[0]}" for piece in ranges for key in piece.keys}
    models = {
        f"{name}.{path}".rstrip("."): files
        for name, keys in state_dicts.items()
        if isinstance(module := registry.objects[name], nn.Module)
        for path, files in find(module, keys).items()
    }
    return replace(manifest, state_dicts=state_dicts, models=models)
