"""Adds the names to a manifest under which `resilient export` writes the tensors of each module."""

from collections.abc import Callable, Collection, Mapping
from functools import cache, partial

from msgspec.structs import replace
from torch import nn

from resilient.core.state.boxes import MeshAxis
from resilient.core.state.manifest import EXTRA_STATE, NOT_STORED, Manifest, ModelFiles, TensorSlice
from resilient.core.state.objects.nested import SEPARATOR
from resilient.core.state.objects.registry import ProtectedObjects
from resilient.core.state.objects.shard import Shard, Slice, name_of_module, prefix_of_ranges

type FindModels = Callable[[nn.Module, Collection[str]], dict[str, ModelFiles]]
type _StateDicts = dict[str, dict[str, str]]


def for_export(manifest: Manifest, registry: ProtectedObjects, find: FindModels) -> Manifest:
    """Return the manifest with its `state_dicts`, its `slices` and its `models`."""
    state_dicts, slices = {}, dict[str, TensorSlice]()
    for name, keys in registry.state_dict_names().items():
        whole = {key: source for key, source in keys.items() if source not in registry.ranges}
        is_holder = name in registry.shards or name.rpartition(SEPARATOR)[0] in registry.shards
        if whole or not is_holder:  # else it has only partitions
            state_dicts[name] = whole
    for shard in registry.shards.values():
        if (divided := shard.slices()) is None:
            return manifest
        _add_ranges(state_dicts, registry, shard)
        name_of = partial(name_of_module, registry.objects, shard)
        local = [state_dicts.pop(name_of(module), {}) for module in divided]
        for own, of_module in zip(local, divided.values(), strict=True):
            slices |= _add_to_model(state_dicts, name_of(None), own, of_module)
    models = {
        f"{name}.{path}".rstrip("."): files
        for name, keys in state_dicts.items()
        if isinstance(module := registry.objects[name], nn.Module)
        for path, files in find(module, _keys_of_tensors(keys)).items()
    }
    return replace(manifest, state_dicts=state_dicts, slices=slices, models=models)


def _keys_of_tensors(keys: Mapping[str, str]) -> dict[str, str]:
    return {
        key: source
        for key, source in keys.items()
        if source != NOT_STORED and not key.endswith(EXTRA_STATE)
    }


def _add_ranges(state_dicts: _StateDicts, registry: ProtectedObjects, shard: Shard) -> None:
    """Add the parameters in partitions. Master weights count only if there are no others."""
    names = {id(tensor): name for name, tensor in registry.parameters.items()}
    name_of = cache(partial(name_of_module, registry.objects, shard))
    for tensor, ranges in shard.partitions():
        prefix = prefix_of_ranges(registry.objects, names[id(tensor)])
        for piece in ranges:
            keys = state_dicts.setdefault(name := name_of(piece.module), {})
            own = dict.fromkeys(piece.keys, f"{prefix}{name}.{piece.keys[0]}")
            keys |= {key: source for key, source in own.items() if not (prefix and key in keys)}


def _add_to_model(
    state_dicts: _StateDicts, model: str, own: Mapping[str, str], slices: Mapping[str, Slice]
) -> dict[str, TensorSlice]:
    """Give the tensors of a module their keys in the undivided model, and return their slices.

    Args:
        model: the name of this model.
        own: the name of each tensor of the module, by its key there.
    """
    keys, found = state_dicts.setdefault(model, {}), dict[str, TensorSlice]()
    keys |= {key: source for key, source in own.items() if key not in slices}
    if slices:  # nothing says where the extra state of a divided layer belongs
        keys |= {key: NOT_STORED for key in own if key.endswith(EXTRA_STATE)}
    for key, (whole_key, shape, axes) in slices.items():
        place = TensorSlice(f"{model}.{whole_key}", (*shape,), (*map(MeshAxis._make, axes),))
        if key in own:  # else other ranks have its elements
            place = found.setdefault(own[key], place)  # a tied tensor has several keys
        keys[whole_key] = place.name
    return found
