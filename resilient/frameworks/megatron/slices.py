"""Says where the tensors of a rank belong in the same model without any parallelism.

Megatron knows both answers. Its canonical names count the layers and the experts of all ranks, and
its `sharded_state_dict()` says how tensor parallelism cuts each tensor. The keys of the latter are
of no use here, because they stack all layers in one tensor, which `load_state_dict()` refuses.

Both answers can be wrong for a model that Megatron has not built, such as one with parallel layers
in an `nn.Sequential`. Different tensors then get the same place, and the export refuses them,
because it compares all parameters that claim to be replicas.
"""

from collections.abc import Mapping
from typing import Any

from megatron.core.dist_checkpointing.dict_utils import nested_values
from megatron.core.dist_checkpointing.mapping import ShardedTensorFactory
from megatron.core.parameter_names import CanonicalParameterNameMap
from megatron.core.utils import unwrap_model
from torch import Tensor, nn

from resilient.adapter import Slice, submodules


def slices_in(module: nn.Module) -> dict[str, Slice]:
    """Return `Shard.slices` for one chunk of a model.

    Raises:
        ValueError: Megatron divides a tensor in a way that no slice describes.
    """
    model = unwrap_model(module)
    _check_settings(model.config)
    path = next(path for path, inner in submodules(module).items() if inner is model)
    sharded, paths, found = model.sharded_state_dict(), _whole_paths(model), {}
    for key, tensor in model.state_dict(keep_vars=True).items():
        if not isinstance(tensor, Tensor) or "_extra_state" in key:
            continue
        if key not in sharded:
            raise ValueError(f"sharded_state_dict() lacks {key}")
        # A later pipeline stage has a copy of tied embeddings, which the whole model lacks.
        replica = sharded[key].replica_id
        is_copy = isinstance(replica, tuple) and replica[0] > 0
        whole_key = sharded[key].key if is_copy else _whole_key(key, paths)
        found[f"{path}.{key}".removeprefix(".")] = _slice_of(whole_key, tensor, sharded[key])
    return found


def _check_settings(config: Any) -> None:
    """Raise ValueError if Megatron would give each tensor a place of its own, but a wrong one."""
    if getattr(config, "moe_shortcut_connection", False):
        raise ValueError("moe_shortcut_connection changes the numbers of the layers")
    for name, size in (
        ("moe_mlp_glu_interleave_size", config.expert_tensor_parallel_size),
        ("moe_shared_expert_glu_interleave_size", config.tensor_model_parallel_size),
    ):
        if getattr(config, name, None) is not None and size > 1:
            raise ValueError(f"{name} changes the order of rows that tensor parallelism divides")


def _whole_paths(model: Any) -> dict[str, str]:
    """Return the canonical name of each parameter, and of each module above one, by its own."""
    size = model.config.expert_model_parallel_size
    rank = model.pg_collection.ep.rank() if size > 1 else 0
    names = CanonicalParameterNameMap(model, expert_parallel_rank=rank, expert_parallel_size=size)
    paths = {}
    for key, param in model.named_parameters():
        own, whole = key, names[param]
        while own:
            paths[own] = whole
            own, whole = own.rpartition(".")[0], whole.rpartition(".")[0]
    return paths


def _whole_key(key: str, paths: Mapping[str, str]) -> str:
    """Return the key in the whole model. A buffer has no canonical name, but its layer has."""
    path = key
    while path and path not in paths:
        path = path.rpartition(".")[0]
    return paths.get(path, "") + key.removeprefix(path)


def _slice_of(key: str, tensor: Tensor, sharded: Any) -> Slice:
    """Return the slice of a tensor. That of a gated layer has a piece of each of two sections."""
    built = sharded.build() if isinstance(sharded, ShardedTensorFactory) else sharded
    pieces = list(nested_values([built]))
    first, skipped = pieces[0], pieces[0].prepend_axis_num  # these count the layers and the experts
    if all(piece.global_shape[skipped:] == piece.local_shape for piece in pieces):
        return Slice(key, tensor.shape)
    shape, axes = first.global_shape[skipped:], []
    for dim, (whole, local) in enumerate(zip(shape, tensor.shape, strict=True)):
        size, factor = whole // local, 1 if dim else len(pieces)
        length = local // factor
        position = first.global_offset[skipped + dim] // length
        expected = [
            (first.key, length, (position + (0 if dim else index * size)) * length)
            for index in range(len(pieces))
        ]
        actual = [(p.key, p.local_shape[dim], p.global_offset[skipped + dim]) for p in pieces]
        if actual != expected or size * factor * length != whole:
            raise ValueError(f"the ranks have sections of {key} that differ in size")
        if size > 1:
            axes.append((dim, size, position, factor))
    return Slice(key, shape, axes)
