"""Checks whether the state can be resharded, before and after it is moved to a new mesh.

The functions refuse objects that could not follow their parameters to other ranks, and compare the
state that the ranks have restored. Each error message says what to do. If ranks are compared, all
of them raise the same error.
"""

from collections.abc import Mapping
from typing import Any, TypeAlias

import torch
import torch.distributed as dist
from torch import Tensor, nn

from resilient.core.state.boxes import show, size_of
from resilient.core.state.encoding import decode, encode
from resilient.core.state.fingerprint import checksums_of, digest_of, sample_of
from resilient.core.state.gather import (
    gather_distinct,
    gather_grouped,
    group_of,
    is_large,
    is_sum_zero,
)
from resilient.core.state.manifest import Entry, Mesh, Scope, entry_of
from resilient.core.state.moving.reshard_plan import Holders
from resilient.core.state.moving.sharding import Layouts
from resilient.core.state.objects.optimizers import is_counter
from resilient.core.state.objects.registry import ProtectedObjects
from resilient.core.state.owners import object_of
from resilient.core.state.snapshot import StateSnapshot, Tensors
from resilient.core.torch_private.tensors import is_dtensor
from resilient.errors import CheckpointCorrupt, ConfigError


def check_protectable(registry: ProtectedObjects) -> None:
    """Raise ConfigError if an object cannot be resharded."""
    if registry.extra_states:
        raise ConfigError(
            "a module with get_extra_state() cannot be resharded: keep that state in buffers"
        )
    for entry in registry.optimizers:
        if entry.keeper is not entry.optimizer or isinstance(entry.optimizer, torch.optim.LBFGS):
            raise ConfigError(
                f"{type(entry.optimizer).__name__} cannot be resharded, because it needs whole "
                "parameters on each rank: use another optimizer, or DistributedDataParallel"
            )
    for key, param in registry.parameters.items():
        name = key.partition(".")[0]
        if not registry.has_own_name(key):
            raise ConfigError(
                f"{name} trains a parameter of shape {tuple(param.shape)} that no protected module "
                "has: without a name it cannot be found again on another mesh; give its module to "
                "job.protect() too"
            )
    _, others = registry.read_objects()
    check_others(others)


def check_others(others: Mapping[str, Tensor], objects: Mapping[str, Any] | None = None) -> None:
    """Raise ConfigError for a large tensor that is no parameter, buffer or optimizer state.

    This is also checked at each checkpoint, because a moving average may be empty until its first
    update.

    Args:
        objects: the protected ones by name.
    """
    for key, tensor in others.items():
        owner, _, path = key.partition(".")
        if tensor.numel() > 1 and isinstance((objects or {}).get(owner), nn.Module):
            name = path.partition(".")[0]
            raise ConfigError(
                f'the training changes the large attribute "{name}" in the modules of {owner}, and '
                "with FSDP2 or parallel=, only parameters and buffers can be resharded: register "
                "it as a buffer. If it is a cache that the module makes again, or the training "
                f'does not need it, call job.mark_handled("{owner}.{name}")'
            )
        if tensor.numel() > 1:
            raise ConfigError(
                f"{key} is a tensor of shape {tuple(tensor.shape)} in an object that is not a "
                "module: with FSDP2 or parallel=, only the tensors of modules and optimizers can "
                "be resharded, so keep it in a module, and pass this module itself to "
                "job.protect(). Or return it from tensors() of a resilient.Protectable"
            )


def undivided_declared(registry: ProtectedObjects, entries: Mapping[str, Entry]) -> list[str]:
    """Return those of these tensors that belong to a `Protectable`, and that no axis divides."""
    return [
        key
        for key, entry in entries.items()
        if entry.kind == "parameters" and object_of(key) in registry.declared and not entry.is_cut
    ]


def check_declared(registry: ProtectedObjects, group: Any) -> None:
    """Raise ConfigError if an undivided tensor of a `Protectable` differs between the ranks of a
    mesh, because it could not follow another mesh. Collective."""
    own = {key: registry.parameters[key] for key in undivided_declared(registry, registry.entries)}
    first: dict[str, int] = {}
    for data in gather_grouped([(encode(checksums_of(own)), 0)], int, group):
        for key, checksum in decode(data).items():
            if first.setdefault(key, checksum) != checksum:
                raise ConfigError(
                    f"{key} differs between the ranks, but nothing says how it is divided: make it "
                    "a sharded DTensor, or keep it equal on all ranks"
                )


Groups: TypeAlias = dict[str, list[dict[str, str]]]
"""For each optimizer, the hyperparameters of its parameter groups as text."""


def check_groups(registry: ProtectedObjects, group: Any) -> None:
    """Raise ConfigError if the ranks have different hyperparameters. Collective.

    They must be equal, because after a fault, all ranks get the hyperparameters of one rank.
    """
    mine: Groups = {}
    for entry in registry.optimizers:
        groups = entry.hyperparameters()
        mine[entry.name] = [{str(key): repr(values[key]) for key in values} for values in groups]
    (all_groups,) = gather_distinct([encode(mine)], group)
    first = decode(all_groups[0])
    for rank, data in enumerate(all_groups):
        problem = "" if data == all_groups[0] else difference_of(first, decode(data))
        if problem:
            raise ConfigError(
                f"{problem} on rank {rank}: make the same parameter groups on every rank and every "
                "mesh, of no parameters where a stage has none"
            )


def difference_of(first: Groups, other: Groups) -> str:
    """Return the first difference between the parameter groups of rank 0 and those of another rank.

    The text ends with the value of the other rank, so that the caller can add the number of this
    rank. It is empty if there is no difference.
    """
    for name, one in first.items():
        two = other.get(name, one)  # another check finds missing optimizers
        if len(one) != len(two):
            return f"{name} has {len(one)} parameter groups on rank 0 and {len(two)}"
        for number, (mine, theirs) in enumerate(zip(one, two, strict=True)):
            for key in sorted({*mine, *theirs} - {"param_names"}):  # these are only for messages
                values = mine.get(key, "nothing"), theirs.get(key, "nothing")
                if values[0] != values[1]:
                    return (
                        f"{name} has {key} {values[0]} in group {number} on rank 0 and {values[1]}"
                    )
    return ""


def _check_stages(registry: ProtectedObjects, layouts: Layouts, mesh: Mesh) -> None:
    """Raise ConfigError if several pipeline stages have a parameter with the same name.

    Parameters with the same name count as replicas of each other (see sharding.py). So if each
    stage numbers its layers from 0, all stages would get the weights of the first one. Comparing
    the values would not help: stages that were initialised with the same seed have equal values.
    """
    _, dp, tp = mesh
    stages_of: dict[int, list[int]] = {}  # by the id of `holders`
    for name in registry.parameters:
        holders = layouts.tensors[name].grid.holders
        if id(holders) not in stages_of:
            ranks = (rank for cell in holders.cells for rank in cell)
            stages_of[id(holders)] = sorted({rank // (dp * tp) for rank in ranks})
        stages = stages_of[id(holders)]
        if len(stages) > 1:
            raise ConfigError(
                f"the pipeline stages {', '.join(map(str, stages))} each have a parameter {name}: "
                "give modules of a stage the names that they have in the whole model, as a "
                "ModuleDict keeps them (a ModuleList counts from 0 again), and a weight that "
                "stages share a name of its own in each"
            )


def check_states(registry: ProtectedObjects) -> list[str]:
    """Return a line for each optimizer whose state may not be able to follow another mesh.

    Raises:
        ConfigError: the state that was read last could not even be restored on this mesh.
    """
    lines = []
    for optimizer in registry.optimizers:
        of_shard = []
        for key, tensor in optimizer.tensors().items():
            entry = optimizer.entries[key]
            if is_dtensor(tensor) and not entry.is_like_parameter and not entry.is_attribute:
                if tensor.ndim:
                    raise ConfigError(
                        f"{key} is a DTensor with another shape or placement than its parameter, "
                        "which cannot be resharded: use another optimizer, or "
                        "DistributedDataParallel"
                    )
                entry_of(key, tensor, "states")  # this refuses a number that is a partial sum
            elif entry.scope is Scope.OWN and tensor.numel() > 1:
                of_shard.append(key)
        if of_shard:
            lines.append(
                f"{of_shard[0]} is not divided like a parameter. If such optimizer state differs "
                "between the shards, the job can continue only on the same mesh. min_world_size "
                "keeps it from shrinking"
            )
    return lines


def check_restored(
    registry: ProtectedObjects, layouts: Layouts, mesh: Mesh, part: StateSnapshot, group: Any
) -> None:
    """Check the state that the ranks of a mesh have restored. Collective.

    Some rank must have each element of each tensor. Each parameter must have the optimizer state
    of the part that was loaded. Replicas must have the same parameters and the same optimizer
    state, but their buffers may differ. Only samples are compared, so that a recovery does not read
    the whole state.

    Raises:
        ConfigError: see `_check_stages`.
        CheckpointCorrupt: something is wrong. All ranks raise this error.
    """
    _check_stages(registry, layouts, mesh)
    state = registry.read_tensors()
    lost = [name for name in part.states if name not in state.states]
    # The script may have let these differ since `check_declared`. The state is still intact then.
    own = set(undivided_declared(registry, registry.entries))
    state.parameters = {key: tensor for key, tensor in state.parameters.items() if key not in own}
    if problem := _find_inconsistency(state, layouts, lost, group):
        raise CheckpointCorrupt(f"the state is inconsistent: {problem}", step=part.step)


def check_replicas(registry: ProtectedObjects, layouts: Layouts, mesh: Mesh, group: Any) -> None:
    """Raise ConfigError if the script has not kept the replicas on its own mesh equal. Collective.

    A recovery would fail then. Only samples are compared.
    """
    _check_stages(registry, layouts, mesh)
    state = registry.read_tensors()
    own = set(undivided_declared(registry, registry.entries))  # see `check_declared`
    state.parameters = {key: one for key, one in state.parameters.items() if key not in own}
    if problem := _find_inconsistency(state, layouts, [], group):
        raise ConfigError(
            f"{problem}. With mesh=, the script must give them the same first values and average "
            "their gradients. Make a tensor that is meant to differ, such as the experts of a "
            "rank, a sharded DTensor"
        )


def _find_inconsistency(state: StateSnapshot, layouts: Layouts, lost: list[str], group: Any) -> str:
    """Return what is wrong with the tensors of all ranks, or "". Collective.

    Args:
        layouts: of the parameters and the buffers, by rank.
        lost: the names of the optimizer state that this rank lacks.
    """
    rank = dist.get_rank(group_of(group))
    samples: Tensors = {}
    cells: dict[str, list[int]] = {}
    for name, tensor in (state.parameters | state.states).items():
        # Only ranks with the same part of a parameter must agree, except in the number of steps.
        entry = state.entries[name]
        if entry.scope is Scope.OWN and (entry.is_attribute or not entry.parameter):
            continue  # nothing says which ranks have the same values
        layout = layouts.tensors.get(entry.parameter or name)
        if layout is None or (name in state.states and is_counter(name, tensor.shape)):
            samples[name], cells[name] = sample_of(tensor), []
            continue
        holders = layout.grid.holders
        if any(len(holders.cells[cell]) > 1 for cell in holders.cells_of(rank)):
            samples[name], cells[name] = sample_of(tensor), [*holders.cells_of(rank)]
    own = [(name, cells[name], checksum) for name, checksum in checksums_of(samples).items()]
    if is_large(group) and _sums_agree(own, layouts, state, group):
        own = [checked for checked in own if not checked[1]]  # the others differ for each shard
    (gathered,) = gather_distinct([encode([lost, own])], group)
    senders = dict(zip(reversed(gathered), reversed(range(len(gathered))), strict=True))
    first: dict[tuple[str, tuple[int, ...]], tuple[int, int]] = {}
    for data in dict.fromkeys(gathered):
        other, (lost, checksums) = senders[data], decode(data)
        if lost:
            return f"rank {other} lacks the optimizer state {lost[0]}"
        for name, its_cells, checksum in checksums:
            expected, one = first.setdefault((name, tuple(its_cells)), (checksum, other))
            if checksum != expected:
                return f"{name} differs between the replicas on rank {one} and rank {other}"
    return _find_gap(layouts)


def _sums_agree(
    own: list[tuple[str, list[int], int]], layouts: Layouts, state: StateSnapshot, group: Any
) -> bool:
    """Return True if all holders of each cell have the same checksum. Collective.

    Args:
        own: the name, the cells and the checksum of each tensor.
    """
    rank, total = dist.get_rank(group_of(group)), 0
    for name, cells, checksum in own:
        for cell in cells:
            layout = layouts.tensors[state.entries[name].parameter or name]
            holders = layout.grid.holders.cells[cell]
            weight = 1 - len(holders) if rank == holders[0] else 1
            total += weight * digest_of(encode([name, cell, checksum]))
    return is_sum_zero(total, group)


def _find_gap(layouts: Layouts) -> str:
    """Return which box of a tensor no rank has, or ""."""
    empty: dict[Holders, list[int]] = {}  # most tensors share their holders
    for name, layout in layouts.tensors.items():
        if (holders := layout.grid.holders) not in empty:
            empty[holders] = [cell for cell, ranks in enumerate(holders.cells) if not ranks]
        for box in map(layout.grid.box, empty[holders]):
            if size_of(box):
                return f"no rank has {name}{show(box)}"
    return ""
