"""Converts those facts of a checkpoint in format 5 that make sense only with the script's objects.

resilient/migration.py converts the files, and needs neither torch nor these objects.
"""

import hashlib
from typing import Any

from msgspec.msgpack import encode
from msgspec.structs import replace

from resilient.core.state.manifest import Mesh, StateDivision
from resilient.core.state.objects.registry import ProtectedObjects
from resilient.core.state.parts import Part
from resilient.migration import items_in

_ENGINES = "resilient.frameworks.deepspeed.shard"


def digest_in_5(data: bytes) -> int:
    """Return the hash that format 5 has in place of `digest_of`."""
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "little", signed=True)


def sharding_id_in_5(division: StateDivision, mesh: Mesh, facts: bytes) -> int:
    """Return the `Placement.sharding_id` that format 5 has for a state with one component.

    Args:
        facts: `Layouts.tables` on a mesh, and else the encoded `declared_digest_in_5` of all ranks.
    """
    return digest_in_5(encode([division, mesh, digest_in_5(facts)])) % (2**63 - 1) + 1


def declared_digest_in_5(registry: ProtectedObjects, numbers: list[int]) -> int:
    """Return the hash of the shards that a framework has made on this rank.

    Args:
        numbers: the `Shard.number` of each shard.
    """
    engines, forms = _engines_in(registry), list[Any]()
    for key in registry.parameters:
        name, _, path = key.partition(".")
        if name not in engines:
            forms.append((key, registry.entries[key].shape, registry.entries[key].axes))
        elif path == "weights.0":
            forms += ((k, (*t.shape,), ()) for k, t in _scalars_of(name, engines[name]).items())
    for name in engines:
        moved = _masters_of(name, registry).items()
        forms += ((old, registry.entries[new].shape, ()) for old, new in moved if old != new)
    layouts = [shard.layout for shard in registry.shards.values()]
    return digest_in_5(encode([numbers, (layouts, forms)]))


def part(saved: Part, registry: ProtectedObjects) -> Part:
    """Return a part with the state that only the objects of the script can convert.

    This may write to the objects. The restore that follows writes all of them again.
    """
    first_call = items_in(saved.metadata.objects.get("job.first_call"))
    for name in (optimizer.name for optimizer in registry.optimizers):
        # An optimizer with its own `state_dict()` was stored with this method.
        if saved.metadata.objects.get(name) is not None and f"{name}.class" in first_call:
            saved = registry.load_optimizer(name, saved)
    for name, shard in _engines_in(registry).items():
        if f"{name}.weights.0" not in saved.tensors and name in saved.metadata.objects:
            saved = _with_weights(saved, registry, name, shard)
    return saved


def _engines_in(registry: ProtectedObjects) -> dict[str, Any]:
    shards = registry.shards.items()
    return {k: v for k, v in shards if type(v).__module__ == _ENGINES}


def _scalars_of(name: str, shard: Any) -> dict[str, Any]:
    """Return the only weights of an engine of DeepSpeed that were stored beside the master weights:
    the trained ones with one element."""
    trained = {id(param) for group in shard.groups for param in group}
    return {
        f"{name}.{path}": getattr(param, "ds_tensor", param).detach()
        for path, param in shard.parts()["module"].named_parameters()
        if id(param) in trained and getattr(param, "ds_numel", param.numel()) == 1
    }


def _masters_of(name: str, registry: ProtectedObjects) -> dict[str, str]:
    """Return the name that each master weight of an engine has today, by its stored name. They
    differ for ZeRO 3 in float32, where the master weights are the shares."""
    (optimizer,) = (one for one in registry.optimizers if one.name == f"{name}/optimizer")
    return {f"{optimizer.name}.param.{index}": key for index, key in enumerate(optimizer.names)}


def _with_weights(saved: Part, registry: ProtectedObjects, name: str, shard: Any) -> Part:
    """Return a part in which an engine has its share of the weights, and not only the scalars."""
    masters = _masters_of(name, registry)
    shares = {f"{name}.{path}": share.detach() for path, share in shard.tensors().items()}
    for share, master in zip(shares.values(), masters, strict=True):
        share.copy_(saved.tensors[master])
    for key, scalar in (scalars := _scalars_of(name, shard)).items():
        scalar.copy_(saved.tensors[key])  # it has the memory of a share
    saved = saved.select(lambda key: key not in scalars and masters.get(key, key) == key)
    entries = {
        key: replace(entry, parameter=masters.get(entry.parameter, entry.parameter))
        for key, entry in saved.manifest.entries.items()
    } | {key: registry.entries[key] for key in shares}
    old = saved.metadata.optimizers[key := f"{name}/optimizer"]
    groups = [replace(one, parameters=[masters[k] for k in one.parameters]) for one in old.groups]
    new = replace(old, groups=groups, state={masters[k]: node for k, node in old.state.items()})
    optimizers = saved.metadata.optimizers | {key: new}
    objects = saved.metadata.objects | {f"{name}/internals": None}
    return saved._replace(
        manifest=replace(saved.manifest, entries=entries),
        metadata=replace(saved.metadata, objects=objects, optimizers=optimizers),
        tensors=saved.tensors | {key: share.to("cpu", copy=True) for key, share in shares.items()},
    )
