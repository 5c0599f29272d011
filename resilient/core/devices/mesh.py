"""Makes each `DeviceMesh` unusable when its generation ends, and checks how a module is sharded.

The names of the process groups begin again with "0" in each generation. So torch would accept an
old mesh, and use it with the *new* groups. If the ranks have changed, `full_tensor()`, for example,
would return its rows in a wrong order, without an error. So this module keeps a weak reference to
every mesh, and turns it into a `StaleMesh` when its generation ends. This also drops the references
of the mesh to the old process groups.
"""

import functools
import weakref
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, NoReturn

from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from resilient.core import on_demand
from resilient.core.patches import patch
from resilient.core.torch_private.tensors import fsdp_modules, fsdp_parameters, sharded_parameters
from resilient.errors import ConfigError, StaleGeneration

if TYPE_CHECKING:
    from resilient.core.torch_private import list_plans
else:
    list_plans = on_demand.module("resilient.core.torch_private.list_plans")

# This is not a WeakSet, because it must contain several meshes that compare equal.
_living: list[weakref.ref[DeviceMesh]] = []

_ALLOWED_ATTRIBUTES = frozenset({"__class__", "__dict__", "__reduce_ex__", "__weakref__"})


class StaleMesh(DeviceMesh):
    """A mesh whose generation has ended. Any use of it raises StaleGeneration.

    It can still be compared and hashed, by its identity. Torch has caches with meshes as keys, and
    a lookup of a new mesh must not fail because of an old one.
    """

    def __getattribute__(self, name: str) -> Any:
        if name in _ALLOWED_ATTRIBUTES:
            return object.__getattribute__(self, name)
        _refuse()

    def __eq__(self, other: object) -> bool:
        return self is other

    def __hash__(self) -> int:
        return id(self)

    def __repr__(self) -> str:
        return "<DeviceMesh from before a recovery>"

    def __enter__(self) -> NoReturn:
        _refuse()

    def __getitem__(self, mesh_dim_names: Any) -> NoReturn:
        _refuse()


@functools.cache  # only the first call has an effect
def watch_meshes() -> None:
    """Keep a weak reference to every `DeviceMesh` that this process creates from now on."""

    def make_and_remember(self: DeviceMesh, *args: Any, **kwargs: Any) -> None:
        _living.append(weakref.ref(self))
        list_plans.shorten_plans()
        make(self, *args, **kwargs)

    make = patch(DeviceMesh, "__init__", lambda _: make_and_remember)


def invalidate_meshes() -> None:
    """Turn every mesh since the last call into a `StaleMesh`."""
    while _living:
        mesh = _living.pop()()
        if mesh is not None:
            mesh.__dict__.clear()
            mesh.__class__ = StaleMesh


def is_fully_sharded(objects: Iterable[Any], world_size: int) -> bool:
    """Return whether FSDP has sharded modules among the objects over all ranks, and whether no
    parameter is divided in another way. Each rank is then a replica with its own samples."""
    modules = [value for value in objects if isinstance(value, nn.Module)]
    params = (param for module in modules for _, param in sharded_parameters(module))
    shapes = {param.device_mesh.shape for param in params if hasattr(param, "device_mesh")}
    return shapes == {(world_size,)} and any(map(fsdp_modules, modules))


def is_averaged_by_fsdp(module: nn.Module, data_axis: DeviceMesh) -> bool:
    """Return whether FSDP averages the gradients of a module over the axis "dp" of the mesh.

    Raises:
        ConfigError: FSDP averages only some of the gradients, or over only some of the replicas.
            The replicas would then train different models, without an error.
    """
    if not fsdp_modules(module):
        return False
    replicas = set(data_axis.mesh.flatten().tolist())
    complete: set[int] = set()  # the ids of the meshes that contain all replicas
    for name, param in module.named_parameters():
        mesh: Any = getattr(param, "device_mesh", None)
        if not param.requires_grad or len(replicas) == 1 or id(mesh) in complete:
            continue
        if mesh is None or not replicas.issubset(mesh.mesh.flatten().tolist()):
            raise ConfigError(
                f"nobody averages the gradients of {name} over all replicas: call "
                "fully_shard(module, mesh=job.data_mesh) for the whole module, after its blocks"
            )
        complete.add(id(mesh))
    return True


def find_expert(module: nn.Module, replica_of: Callable[[int], int]) -> str:
    """Return the name of a trained parameter that stays divided among replicas while it is used.

    Such a parameter gets gradients from the samples of other ranks. "": there is none.
    """
    gathered = set(map(id, fsdp_parameters(module)))
    is_across = functools.cache(functools.partial(_joins_replicas, replica_of))
    for name, param in module.named_parameters():
        placements = enumerate(getattr(param, "placements", ()) if param.requires_grad else ())
        axes = [axis for axis, placement in placements if not placement.is_replicate()]
        mesh = getattr(param, "device_mesh", None)
        # The axis of FSDP comes before those that the script has used.
        if any(is_across(mesh, axis) for axis in axes[id(param) in gathered :]):
            return name
    return ""


def _joins_replicas(replica_of: Callable[[int], int], mesh: DeviceMesh, axis: int) -> bool:
    ranks = mesh.mesh.movedim(axis, -1).reshape(-1, mesh.size(axis))[0].tolist()
    return len(set(map(replica_of, ranks))) > 1


def _refuse() -> NoReturn:
    """Raise StaleGeneration."""
    raise StaleGeneration(
        "this DeviceMesh is from an earlier call of the train function: create it again in each "
        "call, or use job.mesh"
    )
