"""Checks whether the state can be resharded, before and after it is moved to a new mesh.

The functions refuse objects that could not follow their parameters to other ranks, and describe the
tensors of a rank for the consistency check (core/consistency.py). They move no data. Each error
message says what to do. If ranks are compared, all of them raise the same error.

An entry in the optimizer state of a parameter, such as "exp_avg", is called a *slot*.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeAlias

import torch
from torch import Tensor

from resilient.core import consistency
from resilient.core.reshard import Grid
from resilient.errors import CheckpointCorrupt, ConfigError
from resilient.state.encoding import Node, decode, encode, pack, unpack
from resilient.state.gather import gather_distinct
from resilient.state.optimizers import groups_of
from resilient.state.registry import ProtectedObjects
from resilient.state.sharding import Layouts, Mesh
from resilient.state.snapshot import local_of

Values: TypeAlias = dict[str, dict[str, Node]]
"""Optimizer state that is not a tensor: parameter name -> slot -> encoded value."""


def state_of(registry: ProtectedObjects, *, with_optimizers: bool = False) -> dict[str, Tensor]:
    """Return the tensors of the protected objects by name. Tied parameters have all of their names.

    Args:
        with_optimizers: also return the optimizer state, with names of the form "parameter/slot".
    """
    found = {**registry.parameters, **registry.read_buffers()}
    found.update((alias, found[name]) for alias, name in registry.aliases.items())
    if with_optimizers:
        for name, slot, tensor in slots_of(registry):
            found[f"{name}/{slot}"] = tensor
    return found


def slots_of(registry: ProtectedObjects) -> Iterator[tuple[str, str, Tensor]]:
    """Yield the parameter name, the slot and the tensor of each tensor in the optimizer state."""
    for entry in registry.optimizers:
        for name, param in zip(registry.param_names(entry), entry.params, strict=True):
            for slot, value in entry.optimizer.state.get(param, {}).items():
                if isinstance(value, Tensor):
                    yield name, str(slot), value


def check_protectable(registry: ProtectedObjects) -> None:
    """Raise ConfigError if an object cannot be resharded."""
    if registry.has_extra_state:
        raise ConfigError(
            "a module with get_extra_state() cannot be resharded: keep that state in buffers"
        )
    known = {id(entry.optimizer) for entry in registry.optimizers}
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
                "module: with parallel=, only the tensors of modules and optimizers can be "
                "resharded, so keep it in a buffer or parameter of a module"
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


def check_stages(registry: ProtectedObjects, layouts: Layouts, mesh: Mesh) -> None:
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


def values_of(tree: Mapping[str, Node], param_names: Mapping[str, Sequence[str]]) -> Values:
    """Return the optimizer state that is not a tensor, for example a step counter that is a number.

    Args:
        tree: the metadata.
        param_names: for each optimizer, the names of its parameters.

    Raises:
        ConfigError: a value cannot follow its parameter to another rank. The message names it.
    """
    a_tensor = torch.empty(0)
    found: Values = {}
    for name, params in param_names.items():
        for index, node in tree[name][1]:
            state = unpack(node, lambda key, kind: a_tensor)
            if type(index) is not int or not isinstance(state, dict):
                raise ConfigError(
                    f"{name} has state that belongs to no parameter ({index!r}) and cannot be "
                    "resharded: use another optimizer, or leave parallel= out"
                )
            if index >= len(params):
                raise ConfigError(
                    f"{name} got new parameters after job.protect(): with parallel=, add all "
                    "parameters before it"
                )
            for slot, value in state.items():
                if value is not a_tensor:
                    label = f"{params[index]}/{slot}"
                    found.setdefault(params[index], {})[slot] = pack(value, label, _refuse_inner)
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


def slots_in(layouts: Layouts) -> dict[str, tuple[str, ...]]:
    """Return the slots of each parameter that has optimizer state.

    A tied parameter has all of its names, because a pipeline stage may know only one of them.
    """
    found: dict[str, list[str]] = {}
    for name in layouts.tensors:
        base, slash, slot = name.rpartition("/")
        if slash:
            found.setdefault(base, []).append(slot)
    found.update((alias, found[name]) for alias, name in layouts.aliases.items() if name in found)
    return {name: tuple(sorted(slots)) for name, slots in found.items()}


def table_of(
    registry: ProtectedObjects,
    layouts: Layouts,
    had: Mapping[str, tuple[str, ...]],
    rank: int,
    step: int,
) -> consistency.Table:
    """Describe the tensors of this rank for the consistency check.

    Only tensors that other ranks have, too, get a fingerprint. Buffers get none, because they may
    differ between ranks.

    Args:
        had: the slots that each parameter had before.
    """
    fingerprints: dict[int, int] = {}

    def tensor_of(name: str, tensor: Tensor, compared: bool) -> consistency.Tensor:
        listed = layouts.find(name)
        assert listed is not None
        layout = layouts.tensors[listed]
        grid = layout.grid
        boxes = []
        cells = grid.holders.cells_of(rank)
        is_shared = compared and any(len(grid.holders.cells[cell]) > 1 for cell in cells)
        fingerprint = 0
        if is_shared:
            local = local_of(tensor)
            fingerprint = fingerprints.setdefault(id(tensor), 0) or print_of(local)
            fingerprints[id(tensor)] = fingerprint
        for offsets, sizes in _places(grid, rank):
            boxes.append(consistency.Box(offsets, sizes, fingerprint))
        return consistency.Tensor(grid.shape, layout.dtype, tuple(boxes), step)

    tensors = {name: tensor_of(name, tensor, True) for name, tensor in registry.parameters.items()}
    tensors.update(
        (name, tensor_of(name, tensor, False)) for name, tensor in registry.read_buffers().items()
    )
    slots: dict[str, dict[str, consistency.Tensor]] = {}
    for name, slot, tensor in slots_of(registry):
        slots.setdefault(name, {})[slot] = tensor_of(f"{name}/{slot}", tensor, True)
    named = {
        name: had[name if name in had else layouts.aliases.get(name, name)]
        for entry in registry.optimizers
        for name in registry.param_names(entry)
        if name in had or layouts.aliases.get(name) in had
    }
    return consistency.Table(tensors, named, slots)


def _places(grid: Grid, rank: int) -> Iterator[consistency.Place]:
    """Yield the offsets and the sizes of each box that a rank has."""
    for cell in grid.holders.cells_of(rank):
        box = grid.box(cell)
        yield tuple(a for a, _ in box), tuple(b - a for a, b in box)


def print_of(tensor: Tensor) -> int:
    """Return a fingerprint of the values of a tensor and their order.

    It is computed on the device of the tensor, from two sums over its 64-bit words. In one of them,
    the words are weighted by their position.
    """
    flat = tensor.contiguous().view(-1).view(torch.uint8)
    rest = flat.numel() % 8
    words = flat[: flat.numel() - rest]
    total = 0
    if words.numel():
        if words.storage_offset() % 8:
            words = words.clone()
        whole = words.view(torch.int64)
        for start in range(0, whole.numel(), _WORDS):
            piece = whole[start : start + _WORDS]
            places = torch.arange(start, start + piece.numel(), device=piece.device)
            sums = torch.stack([piece.sum(), (piece * (2 * places + 1)).sum()]).tolist()
            total = (total * 31 + sums[0] * 1_000_003 + sums[1]) & _MASK
    for byte in flat[flat.numel() - rest :].tolist():
        total = (total * 257 + byte + 1) & _MASK
    return total


_WORDS = 1 << 20
_MASK = (1 << 63) - 1
