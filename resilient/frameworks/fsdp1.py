"""A model in `FullyShardedDataParallel` (FSDP1) as a `Shard`, on a fixed number of ranks.

FSDP1 joins the parameters of each wrapped module to one flat parameter, and each rank keeps a
partition of it. The shard has these partitions. The parameters in the modules are only views, of
the partition or of a gathered copy, so the job neither saves nor writes them. The optimizer is
protected as usual. The wrappers keep process groups and streams, so no process runs them twice.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FullyShardedDataParallel

from resilient.adapter import Adapter, ConfigError, Range, Shard, Slice, require, submodules
from resilient.frameworks.names import FSDP1


class Fsdp1Support(Adapter):
    """Adds a shard for each protected module that has FSDP1 in it."""

    def needs_new_process(self) -> bool:
        return True  # this adapter exists only after the script has protected a wrapper

    def declare(self, objects: dict[str, Any]) -> dict[str, Any]:
        shards, taken = {}, set[nn.Module]()
        modules = [item for item in objects.items() if isinstance(item[1], nn.Module)]
        for name, module in modules:
            if not taken.issuperset(wrappers := FullyShardedDataParallel.fsdp_modules(module)):
                require(FSDP1)
                own = [wrapper for wrapper in wrappers if wrapper not in taken]
                shards[f"{name}/fsdp"] = FlatShard(name, module, own)
                taken.update(wrappers)
        return objects | shards


class FlatShard(Shard):
    """The partitions of these wrappers in a module. The outer wrappers come first."""

    derives_late = True  # there is nothing to derive, and a gathered view has no memory later

    def __init__(self, name: str, module: nn.Module, wrappers: Sequence[Any]) -> None:
        for wrapper in wrappers:
            wrapper.check_is_root()  # this creates the partitions, as the first forward pass would
        self._name = name
        self.model = self._module = module
        self._handles = [wrapper._handle for wrapper in wrappers if wrapper._handle]
        flats = [handle.flat_param for handle in self._handles]
        self._flats = nn.ParameterList(flats)
        self._tensors = {f"weights.{index}": flat._local_shard for index, flat in enumerate(flats)}
        paths: dict[nn.Module, list[str]] = {}
        for path, inner in submodules(module, remove_duplicate=False).items():
            paths.setdefault(inner, []).append(path)
        self._ranges = [list(_ranges_of(flat, paths)) for flat in flats]
        # Further paths do not change the partitions, so a resume must not depend on them.
        first = {inner: its[:1] for inner, its in paths.items()}
        self.layout = str([[piece.keys for piece in _ranges_of(flat, first)] for flat in flats])
        self._specs = {  # of the DTensors of tensor parallelism, whose local tensors FSDP1 flattens
            key: spec
            for flat, ranges in zip(flats, self._ranges, strict=True)
            for piece, spec in zip(ranges, flat._param_extensions, strict=True)
            if hasattr(spec, "placements")
            for key in piece.keys
        }
        degrees = {spec.mesh.size() for spec in self._specs.values()} or {1}
        # Otherwise other ranks may have other tensors by the same names, as pipeline stages have.
        sizes = {_num_ranks(wrapper) * degree for wrapper in wrappers for degree in degrees}
        self._is_joinable = sizes == {dist.get_world_size()}

    def parts(self) -> dict[str, Any]:
        return {"flat": self._flats}  # their gradients need the weights of the batches

    def tensors(self) -> dict[str, Tensor]:
        return self._tensors

    def partitions(self) -> Iterable[tuple[Tensor, Sequence[Range]]]:
        return zip(self._tensors.values(), self._ranges, strict=True)

    def slices(self) -> Mapping[nn.Module, Mapping[str, Slice]] | None:
        if not self._is_joinable:
            return None
        return {self._module: {k: Slice.of_dtensor(k, spec) for k, spec in self._specs.items()}}

    def derived(self) -> Iterable[Tensor]:
        lists = (
            (flat, *(flat._params or ()), *(flat._shared_params or ())) for flat in self._flats
        )
        return [param for params in lists for param in params]

    def restored(self) -> None:
        for handle in self._handles:
            # After a forward pass of the set-up, the outermost wrapper keeps what it has gathered.
            handle.reshard(handle.uses_sharded_strategy)

    def state_dict(self) -> dict[str, Any]:
        """Raise ConfigError if the partitions lack a change of the script. Each commit calls it."""
        for flat, ranges in zip(self._flats, self._ranges, strict=True):
            if key := next(_replaced_in(flat, ranges), None):
                raise ConfigError(
                    f"the script has assigned to the .data of {self._name}.{key}, so checkpoints "
                    "of FSDP1 would lack this value: change the parameter in place, as in "
                    "param.data.copy_(value)"
                )
        return {}


def _replaced_in(flat: Any, ranges: Sequence[Range]) -> Iterator[str]:
    """Yield the key of each parameter that has left the partition, and has other values now.

    FSDP1 copies it back only in the next forward pass, and a moving average may never have one.
    Other memory alone does no harm: a cast or a copy to the device keeps the values.
    """
    shard = flat._local_shard
    for index, piece in enumerate(ranges):
        param = flat if flat._params is None else flat._params[index]
        if piece.start == piece.stop or _lies_in(param, shard):
            continue
        place = slice(piece.offset, piece.offset + piece.stop - piece.start)
        kept = shard if param is flat else shard[place]
        if param.numel() != kept.numel():  # it is gathered
            continue
        values = param.detach()[place] if param is flat else param.detach().flatten()
        if not torch.equal(values, shard[place].to(values)):
            yield piece.keys[0]


def _lies_in(param: Tensor, shard: Tensor) -> bool:
    return param.untyped_storage().data_ptr() == shard.untyped_storage().data_ptr()


def _num_ranks(wrapper: Any) -> int:
    """Return the number of ranks that have the flat parameter of this one, in any partitions."""
    replicas = getattr(wrapper, "_inter_node_pg", None)
    return int(wrapper.world_size * (replicas.size() if replicas else 1))


def _ranges_of(flat: Any, paths: dict[nn.Module, list[str]]) -> Iterator[Range]:
    def keys_of(owner: nn.Module, attribute: str) -> list[str]:
        return [f"{path}.{attribute}".removeprefix(".") for path in paths[owner]]

    owners = ((info.module, info.param_name) for info in flat._param_infos)
    keys = {owner: keys_of(*owner) for owner in owners}
    for tied in flat._shared_param_infos:
        keys[tied.prim_module, tied.prim_param_name] += keys_of(tied.module, tied.param_name)
    for own, shape, place in zip(keys.values(), flat._shapes, flat._shard_param_infos, strict=True):
        start = place.intra_param_start_idx or 0
        stop = start + (place.numel_in_shard or 0)
        yield Range(own, shape, start, stop, place.offset_in_shard or 0)
