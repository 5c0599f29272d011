"""Builds the part of a rank from old parts that were divided in another way.

This serves a new mesh, the change between a job with a mesh and one without, and the new partitions
of a framework (flat.py). The objects first get the tensors that they create only during the
training. reshard.py then fills all tensors.

A tensor with the scope OWN does not say which elements it has. So it moves only if all shards have
the same bits, as with a step counter. Otherwise a buffer begins again, and any other tensor is
refused.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace
from torch import Tensor

from resilient.core.state.encoding import Node, decode, encode, node_of_tensor, tensor_of_node
from resilient.core.state.fingerprint import checksums_of
from resilient.core.state.gather import gather_grouped
from resilient.core.state.manifest import (
    Entry,
    FlatRange,
    Manifest,
    Metadata,
    OptimizerMetadata,
    Placement,
    Scope,
    with_parameter,
)
from resilient.core.state.moving import flat
from resilient.core.state.moving.reshard import first_names, reshard
from resilient.core.state.moving.shard_checks import undivided_declared
from resilient.core.state.moving.sharding import Layouts, exchange
from resilient.core.state.moving.transfer import Link
from resilient.core.state.objects.optimizers import (
    KeptGradients,
    ProtectedOptimizer,
    hyperparameters_in,
    undivided_values,
)
from resilient.core.state.objects.registry import ProtectedObjects
from resilient.core.state.objects.shard import without_derived_checksums
from resilient.core.state.parts import Part, as_part
from resilient.core.state.snapshot import StateSnapshot, Tensors, local_of, on_device
from resilient.errors import CheckpointCorrupt, ConfigError


class _Undivided(msgspec.Struct, frozen=True, array_like=True):
    """The state that all ranks take from one part.

    Attributes:
        others: results of `node_of_tensor`.
        of_partitions: the entries of the optimizer state of its flat partitions.
        ranges: see `Manifest`.
    """

    step: int
    placement: Placement
    metadata: Metadata
    others: dict[str, Node]
    of_partitions: dict[str, Entry]
    ranges: dict[str, list[FlatRange]]


class _OwnTensor(NamedTuple):
    entry: Entry
    checksum: int


class _PartReport(msgspec.Struct, frozen=True, array_like=True):
    """The facts about a part that its table lacks. They are usually equal in all shards of a stage.

    Attributes:
        own: the tensors with the scope OWN.
        cut: the tensors of which a rank may have only some elements.
        states: `OptimizerMetadata.state` of each optimizer.
        undivided: the state of the optimizers that belongs to no parameter, by path.
        hyperparameters, made_as: those of all optimizers, by path; see `OptimizerMetadata`.
        with_gradient: the parameters whose gradients outlive a step; see `KeptGradients`.
        declared: the checksum of each tensor of `undivided_declared`.
        is_main: see `Placement`. Only such a part has the values of the optimizers.
    """

    own: dict[str, _OwnTensor]
    cut: dict[str, None]
    states: dict[str, dict[str, Node]]
    undivided: dict[str, Node]
    hyperparameters: dict[str, Node]
    made_as: dict[str, str]
    with_gradient: list[str]
    declared: dict[str, int]
    is_main: bool


_Reports: TypeAlias = Sequence[tuple[_PartReport, list[int]]]
"""Each different report, with the shards that have made it."""


def assemble(
    registry: ProtectedObjects,
    parts: dict[int, Part],
    source: int,
    group: Any,
    link: Link,
    nodes: Sequence[int],
    give_up: Callable[[], None],
    note: Callable[[str], None],
    place: Placement = Placement(),  # noqa: B008
) -> StateSnapshot:
    """Fill the tensors of the objects from the old parts, and return the new state. Collective.

    Args:
        parts: the old parts that this rank has, by shard. They are taken out.
        source: the rank that provides everything that cannot be divided, such as the position in
            the data, schedulers and learning rates. It has a main shard.
        group, nodes, give_up: see `reshard`.
        note: is called with each line that the user should read.
        place: the new placement of this rank, if it has flat partitions.

    Raises:
        ConfigError: the objects have other names or shapes than before, or nothing says how some
            tensor is divided.
        CheckpointCorrupt: the parts contradict each other.
    """
    common = _broadcast(parts[min(parts)] if link.rank == source else None, group)
    metadata = common.metadata
    registry.check_names(metadata)
    if common.placement.mesh[0] == 1:  # else the groups have the parameters of only one stage
        registry.fit_groups(metadata)
    parts.update({shard: flat.by_parameter(part) for shard, part in parts.items()})
    old = exchange({shard: _placed(part.manifest) for shard, part in parts.items()}, group)
    own = [(_report_of(registry, part), shard) for shard, part in parts.items()]
    found = gather_grouped(own, int, group)
    reports = [(decode(data, _PartReport), shards) for data, shards in found.items()]
    left_out = _add_own_tensors(old, reports)
    of_main = [pair for pair in reports if pair[0].is_main]
    _check_undivided(of_main)
    if left_out and link.rank == 0:
        note(
            "these buffers were created or resized after job.protect(), and differ between the "
            f"ranks, so they cannot be resharded, and begin again: {first_names(left_out)}"
        )
    _make_buffers(registry, old, group)
    made_as = dict(pair for report, _ in reports for pair in report.made_as.items())
    for optimizer in registry.optimizers:
        saved, state = metadata.optimizers[optimizer.name], _merged_state(optimizer.name, reports)
        if registry.ranges.keys().isdisjoint(optimizer.names):
            _make_state(optimizer, replace(saved, state=state, made_as=made_as), old)
        else:
            _make_flat_state(registry, optimizer, saved, old, common)
    new = registry.read_tensors()
    new.buffers = {name: tensor for name, tensor in new.buffers.items() if name not in left_out}
    held = {shard: dict(parts.pop(shard).tensors) for shard in list(parts)}
    target = as_part(
        new, Manifest(placement=place, aliases=registry.aliases, ranges=registry.ranges)
    )
    reshard(old, held, flat.by_parameter(target), group, nodes=nodes, link=link, give_up=give_up)
    flat.clear_padding(target)
    new.step, new.metadata = common.step, replace(metadata, optimizers=new.metadata.optimizers)
    if not registry.shards:  # else each rank keeps the same parameters outside of the partitions
        new.metadata = _with_gradients(new.metadata, reports, old)
    new.buffers = {}  # they are in place
    others = without_derived_checksums(registry.objects, common.others)
    new.others = {name: tensor_of_node(node) for name, node in others.items()}
    return new


def _with_gradients(metadata: Metadata, reports: _Reports, old: Layouts) -> Metadata:
    """Return the metadata with the `KeptGradients` of the parameters that this rank has now."""
    if not (kept := {name for report, _ in reports for name in report.with_gradient}):
        return metadata
    names = (name for saved in metadata.optimizers.values() for name in saved.parameters)
    return KeptGradients.with_flags(metadata, (old.aliases.get(key, key) in kept for key in names))


def _broadcast(part: Part | None, group: Any) -> _Undivided:
    """Return the undivided state of the only rank that passes a part. Collective."""
    own = []
    if part is not None:
        manifest = part.manifest
        others = {name: node_of_tensor(tensor) for name, tensor in part.snapshot().others.items()}
        states = {k: one for k, one in manifest.entries.items() if one.parameter in manifest.ranges}
        undivided = _Undivided(
            manifest.step, manifest.placement, part.metadata, others, states, manifest.ranges
        )
        own = [(encode(undivided), 0)]
    (data,) = gather_grouped(own, int, group)
    common: _Undivided = decode(data, _Undivided)
    return common


def _placed(manifest: Manifest) -> Manifest:
    """Return a manifest with only the tensors whose boxes say where they belong."""
    entries = manifest.entries.items()
    placed = {
        k: entry for k, entry in entries if entry.kind != "others" and entry.scope is not Scope.OWN
    }
    return replace(manifest, entries=placed)


def _report_of(registry: ProtectedObjects, part: Part) -> bytes:
    entries = part.manifest.entries
    own = {
        name: tensor for name, tensor in part.tensors.items() if entries[name].scope is Scope.OWN
    }
    declared = sorted(part.tensors.keys() & undivided_declared(registry, entries))
    report = _PartReport(
        {
            name: _OwnTensor(entries[name], checksum)
            for name, checksum in sorted(checksums_of(own).items())
        },
        dict.fromkeys(name for name, entry in entries.items() if entry.is_cut),
        {name: saved.state for name, saved in part.metadata.optimizers.items()},
        undivided_values(part.metadata),
        hyperparameters_in(part.metadata),
        dict(pair for saved in part.metadata.optimizers.values() for pair in saved.made_as.items()),
        KeptGradients.names_in(part.metadata),
        checksums_of({name: part.tensors[name] for name in declared}),
        part.manifest.placement.is_main,
    )
    return encode(report)


def _add_own_tensors(old: Layouts, reports: _Reports) -> list[str]:
    """List the tensors with the scope OWN that can move. Return the buffers that cannot.

    Raises:
        ConfigError: another tensor cannot move.
    """
    left_out = []
    tensors = {name: own for report, _ in reports for name, own in report.own.items()}
    for name, own in sorted(tensors.items()):
        having = {shard for report, shards in reports if name in report.own for shard in shards}
        # Any replica may send a shard. And the state of a parameter needs all of its pieces.
        if all(
            report.own.get(name) == own
            for report, shards in reports
            if (
                own.entry.parameter in report.cut and (report.is_main or not own.entry.is_attribute)
            )
            or not having.isdisjoint(shards)
        ):
            old.add_whole(name, own.entry, having)
        elif own.entry.kind == "buffers":
            left_out.append(name)
            old.tensors.pop(name, None)
        else:
            raise _refusal(name, any(own.entry.parameter in report.cut for report, _ in reports))
    return left_out


def _check_undivided(reports: _Reports) -> None:
    """Raise ConfigError unless one part can give all ranks the attributes and the hyperparameters
    of the optimizers, and the undivided tensors of each `Protectable`."""
    paths = _differing(*(report.undivided for report, _ in reports))
    paths += _differing(*(report.hyperparameters for report, _ in reports))
    variants = {item for report, _ in reports for item in report.declared.items()}
    paths += sorted(key for key, count in Counter(key for key, _ in variants).items() if count > 1)
    if paths:
        raise ConfigError(
            f"{first_names(paths)} differs between the ranks, so it cannot be resharded: continue "
            "on the same mesh"
        )


def _differing(*of_parts: dict[str, Node]) -> list[str]:
    paths = sorted({path for values in of_parts for path in values})
    return [path for path in paths if len({encode(values.get(path)) for values in of_parts}) > 1]


def _refusal(name: str, has_cut_parameter: bool) -> ConfigError:
    if has_cut_parameter:
        return ConfigError(
            f"{name} is a plain tensor that differs between the shards of its parameter, so it "
            "cannot be resharded: continue on the same mesh, or let the optimizer create a "
            "tensor like its parameter, as torch.zeros_like(parameter) does"
        )
    return ConfigError(
        f"{name} differs between the ranks, so it cannot be resharded: continue with the same "
        "kind of parallelism"
    )


def _make_buffers(registry: ProtectedObjects, old: Layouts, group: Any) -> None:
    """Give the modules the buffers that were created or resized after `job.protect`. Collective."""
    entries = old.entries.items()
    late = {k: entry for k, entry in entries if (entry.kind, entry.scope) == ("buffers", Scope.OWN)}
    if not late:
        return
    present = sorted(late.keys() & registry.read_buffers().keys())
    of_all = gather_grouped([(encode(present), 0)], int, group)
    of_other_stages = {name for data in of_all for name in decode(data)}.difference(present)
    for name, entry in late.items():
        if name not in of_other_stages:
            registry.set_buffer(name, on_device(entry.empty(), entry.device))


def _merged_state(optimizer: str, reports: _Reports) -> dict[str, Node]:
    """Return the state that an optimizer has for each parameter on any rank."""
    merged: dict[str, Node] = {}
    for report, _ in reports:
        for name, node in report.states.get(optimizer, {}).items():
            if node and encode(merged.setdefault(name, node)) != encode(node):
                raise CheckpointCorrupt(f"the state of {name} in {optimizer} differs between ranks")
    return merged


def _check_groups(optimizer: str, now: OptimizerMetadata, saved: OptimizerMetadata) -> None:
    """Raise ConfigError if a parameter would get the hyperparameters of another group."""
    if len(saved.groups) != len(now.groups):
        raise ConfigError(
            f"{optimizer} has {len(now.groups)} parameter groups, but its saved state has "
            f"{len(saved.groups)}: create the same groups on every rank. If a pipeline stage has "
            "no parameters for a group, leave the group empty"
        )
    known = set(saved.parameters)
    for old, new in zip(saved.groups, now.groups, strict=True):
        if moved := known.intersection(new.parameters).difference(old.parameters):
            raise ConfigError(
                f"{min(moved)} is in another parameter group of {optimizer} than in its saved "
                "state: create the same groups, in the same order"
            )


def _make_flat_state(
    registry: ProtectedObjects,
    optimizer: ProtectedOptimizer,
    saved: OptimizerMetadata,
    old: Layouts,
    common: _Undivided,
) -> None:
    """Like `_make_state`, for an optimizer of flat partitions. Its views cannot be hollow."""
    now = optimizer.state_dict()
    _check_groups(
        optimizer.name,
        flat.with_ranges_in_groups(now, registry.ranges),
        flat.with_ranges_in_groups(saved, common.ranges),
    )
    groups = [group.parameters for group in now.groups]
    saved, made = flat.for_partitions(saved, common.of_partitions, groups, registry.parameters)

    def make(parameter: str, name: str, device: str) -> Tensor:
        return optimizer.new_tensor(
            name, replace(made.get(name) or old.entries[name], device=device)
        )

    optimizer.load_state_dict(saved)
    optimizer.write_state(saved, make, {})


def _make_state(optimizer: ProtectedOptimizer, saved: OptimizerMetadata, old: Layouts) -> None:
    """Give an optimizer its hyperparameters, and the state of the parameters that it has now.

    The new tensors are hollow, so only `reshard` may use them.
    """
    _check_groups(optimizer.name, optimizer.state_dict(), saved)
    old_names = {name: old.aliases.get(name, name) for name in optimizer.names}
    made: Tensors = {}

    def make(parameter: str, name: str, device: str) -> Tensor:
        entry = old.entries[name]
        entry = replace(entry, parameter=parameter or entry.parameter, device=device)
        old_name = old_names.get(parameter, "")
        entry = replace(entry, made_as=with_parameter(entry.made_as, old_name, parameter))
        name = with_parameter(name, old_name, parameter)
        if name not in made:
            made[name] = optimizer.new_tensor(name, entry)
            if parameter and optimizer.made_for(entry) is None:  # else it may have views
                local_of(made[name]).untyped_storage().resize_(0)
        return made[name]

    state = {
        name: saved.state[old_name]
        for name, old_name in old_names.items()
        if old_name in saved.state
    }
    made_as = dict(saved.made_as)
    for name, old_name in old_names.items():
        if name != old_name:
            for paths in saved.made_as.items():
                path, first = (with_parameter(f"{each}.", old_name, name)[:-1] for each in paths)
                made_as[path] = first
    optimizer.load_state_dict(saved)
    optimizer.write_state(replace(saved, state=state, made_as=made_as), make, {})
