"""Checks whether the state can be resharded, before and after it is moved to a new mesh.

The functions refuse objects that could not follow their parameters to other ranks, and compare the
state that the ranks have restored. Each error message says what to do. If ranks are compared, all
of them raise the same error.

An entry in the optimizer state of a parameter, such as "exp_avg", is called a *slot*.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple, TypeAlias

import torch
import torch.distributed as dist
from torch import Tensor

from resilient.errors import CheckpointCorrupt, ConfigError
from resilient.state.encoding import Node, decode, dtype_name, encode, pack, unpack
from resilient.state.fingerprint import checksums_of, sample_of
from resilient.state.gather import gather_distinct, group_of
from resilient.state.moving.reshard_plan import show, size_of
from resilient.state.moving.sharding import Layouts, StateTensor, layouts_of, with_states
from resilient.state.objects.optimizers import groups_of, label_of, labels_of, names_of
from resilient.state.objects.registry import ProtectedObjects
from resilient.state.parts import Mesh, Placement
from resilient.state.snapshot import StateSnapshot
from resilient.torch_private.tensors import is_dtensor

Values: TypeAlias = dict[tuple[str, str], dict[str, Node]]
"""Optimizer state that is not a tensor: (optimizer, parameter) -> slot -> encoded value."""


def state_of(registry: ProtectedObjects, *, with_optimizers: bool = False) -> dict[str, Tensor]:
    """Return the tensors of the protected objects by name. Tied parameters have all of their names.

    Args:
        with_optimizers: also return the optimizer state, with the names of `label_of`.
    """
    found = {**registry.parameters, **registry.read_buffers()}
    found.update((alias, found[name]) for alias, name in registry.aliases.items())
    if with_optimizers:
        found.update((its.label, its.tensor) for its in slots_of(registry))
    return found


class SlotTensor(NamedTuple):
    """A tensor in the optimizer state of a parameter. `label` is the result of `label_of`."""

    label: str
    slot: str
    tensor: Tensor
    param: Tensor


def slots_of(registry: ProtectedObjects) -> Iterator[SlotTensor]:
    """Yield each tensor in the optimizer state."""
    for entry in registry.optimizers:
        for name, param in zip(entry.names, entry.params, strict=True):
            for slot, value in entry.optimizer.state.get(param, {}).items():
                if isinstance(value, Tensor):
                    yield SlotTensor(label_of(entry.name, name, slot), slot, value, param)


def check_protectable(registry: ProtectedObjects) -> None:
    """Raise ConfigError if an object cannot be resharded."""
    if registry.extra_states:
        raise ConfigError(
            "a module with get_extra_state() cannot be resharded: keep that state in buffers"
        )
    known = {id(entry.keeper) for entry in registry.optimizers}
    for optimizer in registry.hooked:
        if id(optimizer) not in known or isinstance(optimizer, torch.optim.LBFGS):
            raise ConfigError(
                f"{type(optimizer).__name__} cannot be resharded, because its state does not "
                "consist of tensors for each parameter: use another optimizer, or leave parallel= "
                "out"
            )
    for key, param in registry.parameters.items():
        name = key.partition(".")[0]
        if not isinstance(registry.objects[name], torch.nn.Module):
            raise ConfigError(
                f"{name} trains a parameter of shape {tuple(param.shape)} that no protected module "
                "has: without a name it cannot be found again on another mesh; give its module to "
                "job.protect() too"
            )
    _, others = registry.read_metadata()
    check_others(others)


def check_others(others: Mapping[str, Tensor]) -> None:
    """Raise ConfigError if an object that is neither a module nor an optimizer has a large tensor.

    This is also checked at each commit, because a moving average may be empty until its first
    update.
    """
    for key, tensor in others.items():
        if tensor.numel() > 1:
            raise ConfigError(
                f"{key} is a tensor of shape {tuple(tensor.shape)} in an object that is not a "
                "module: with FSDP2 or parallel=, only the tensors of modules and optimizers can "
                "be resharded, so keep it in a module, and pass this module itself to job.protect()"
            )


Groups: TypeAlias = dict[str, list[dict[str, str]]]
"""For each optimizer, the hyperparameters of its parameter groups as text."""


def check_groups(registry: ProtectedObjects, group: Any) -> None:
    """Raise ConfigError if the ranks have different hyperparameters. Collective.

    They must be equal, because after a fault, all ranks get the hyperparameters of one rank.
    """
    mine: Groups = {}
    for entry in registry.optimizers:
        groups = [unpack(node, no_tensor) for node in groups_of(entry.read())]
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
        listed = layouts.find(name)
        assert listed is not None
        holders = layouts.tensors[listed].grid.holders
        if id(holders) not in stages_of:
            ranks = {rank for cell in holders.cells for rank in cell}
            stages_of[id(holders)] = sorted({rank // (dp * tp) for rank in ranks})
        stages = stages_of[id(holders)]
        if len(stages) > 1:
            raise ConfigError(
                f"the pipeline stages {', '.join(map(str, stages))} each have a parameter {name}: "
                "give modules of a stage the names that they have in the whole model, as a "
                "ModuleDict keeps them (a ModuleList counts from 0 again), and a weight that "
                "stages share a name of its own in each"
            )


def check_states(registry: ProtectedObjects, tree: Mapping[str, Node]) -> None:
    """Raise ConfigError if some optimizer state could not follow its parameter to another rank."""
    values_of(registry, tree)
    for label, _, tensor, param in slots_of(registry):
        if is_dtensor(tensor) and tensor.ndim and tensor.shape != param.shape:
            raise ConfigError(
                f"{label} is a DTensor with another shape than its parameter, which cannot "
                "be resharded: use another optimizer, or DistributedDataParallel"
            )


def values_of(registry: ProtectedObjects, tree: Mapping[str, Node]) -> Values:
    """Return the optimizer state that is not a tensor, for example a step counter that is a number.

    Args:
        tree: the metadata of any part.

    Raises:
        ConfigError: a value cannot follow its parameter to another rank. The message names it.
    """
    a_tensor = torch.empty(0)
    found: Values = {}
    for name in (entry.name for entry in registry.optimizers):
        params = [param for group in names_of(tree[name]) for param in group]
        for index, node in tree[name][1]:
            state = unpack(node, lambda key, kind: a_tensor)
            if type(index) is not int or not isinstance(state, dict):
                raise ConfigError(
                    f"{name} has state that belongs to no parameter ({index!r}) and cannot be "
                    "resharded: use another optimizer, or leave parallel= out"
                )
            for slot, value in state.items():
                if value is not a_tensor:
                    label = f"{params[index]}/{slot}"
                    slots = found.setdefault((name, params[index]), {})
                    slots[slot] = pack(value, label, _refuse_inner)
    return found


def _refuse_inner(path: str, tensor: Tensor) -> str:
    """Raise ConfigError for a tensor that is inside another value of the optimizer state."""
    raise ConfigError(
        f"{path} is a tensor inside of other optimizer state, which cannot be resharded: use "
        "another optimizer, or leave parallel= out"
    )


def no_tensor(key: str, kind: str) -> Tensor:
    """Raise CheckpointCorrupt, because a tensor is not allowed here."""
    raise CheckpointCorrupt(f"{key} must not be a tensor")


def check_restored(
    registry: ProtectedObjects, placement: Placement, part: StateSnapshot, group: Any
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
    states, described = {}, []
    for label, slot, tensor, _ in slots_of(registry):
        states[label] = tensor
        # Only ranks with the same part of a parameter must agree, except in the number of steps.
        is_counter = slot == "step" and not tensor.ndim
        dtype = dtype_name(tensor.dtype)
        described.append(StateTensor(label, dtype, (*tensor.shape,), is_like_param=not is_counter))
    layouts = with_states(layouts_of(placement.tables), described)
    _check_stages(registry, layouts, placement.mesh)
    lost = [label for label in labels_of(part).values() if label not in states]
    if problem := _find_inconsistency(registry.parameters | states, layouts, lost, group):
        raise CheckpointCorrupt(f"the state is inconsistent: {problem}", step=part.step)


def _find_inconsistency(
    tensors: Mapping[str, Tensor], layouts: Layouts, lost: list[str], group: Any
) -> str:
    """Return what is wrong with the tensors of all ranks, or "". Collective.

    Args:
        lost: the names of the optimizer state that this rank lacks.
    """
    rank = dist.get_rank(group_of(group))
    samples, cells = {}, {}
    for name, tensor in tensors.items():
        listed = layouts.find(name) or name
        holders = layouts.tensors[listed].grid.holders
        if any(len(holders.cells[cell]) > 1 for cell in holders.cells_of(rank)):
            samples[listed], cells[listed] = sample_of(tensor), [*holders.cells_of(rank)]
    own = [[name, cells[name], checksum] for name, checksum in checksums_of(samples).items()]
    (gathered,) = gather_distinct([encode([lost, own])], group)
    first: dict[tuple[str, tuple[int, ...]], tuple[int, int]] = {}
    for data in dict.fromkeys(gathered):
        other, (lost, checksums) = gathered.index(data), decode(data)
        if lost:
            return f"rank {other} lacks the optimizer state {lost[0]}"
        for name, its_cells, checksum in checksums:
            expected, one = first.setdefault((name, tuple(its_cells)), (checksum, other))
            if checksum != expected:
                return f"{name} differs between the replicas on rank {one} and rank {other}"
    for name, layout in layouts.tensors.items():
        for cell, ranks in enumerate(layout.grid.holders.cells):
            if not ranks and size_of(box := layout.grid.box(cell)):
                return f"no rank has {name}{show(box)}"
    return ""
