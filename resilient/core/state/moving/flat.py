"""Shows the flat partitions of a framework as pieces of the tensors that they consist of.

ZeRO and FSDP1 flatten many parameters into one vector, and each rank keeps a *partition* of it. The
number, the sizes and the padding of the partitions depend on the number of ranks. The job keeps and
stores them as they are. But each one has a list of its *ranges*; see `Shard.partitions`.

**A range is a box of its flattened parameter.** So `by_parameter` replaces each partition by views,
and the usual planner moves or joins these. The optimizer state of a partition has the same ranges.
A value such as the number of steps belongs to the whole partition. It gets one name for each range,
and moves only if all of its holders agree; see assembly.py.
"""

from collections.abc import Iterator, Mapping, Sequence
from math import prod

import torch
from msgspec.structs import replace
from torch import Tensor

from resilient.core.state.boxes import Even, MeshAxis
from resilient.core.state.encoding import Node, pack, unpack
from resilient.core.state.manifest import (
    Entry,
    FlatRange,
    Manifest,
    OptimizerMetadata,
    Scope,
    with_parameter,
)
from resilient.core.state.parts import Part
from resilient.core.state.snapshot import Tensors, local_of, on_device


def by_parameter(part: Part) -> Part:
    """Return a part with views of the ranges in place of the partitions. Its metadata stays."""
    if not part.manifest.ranges:
        return part
    entries, tensors = {}, {}
    for name, entry, source, place in _pieces_in(part.manifest):
        entries[name] = entry
        if source in part.tensors:  # an export reads only some of them
            tensor = local_of(part.tensors[source])
            tensors[name] = tensor if place is None else tensor[place]
    return Part(replace(part.manifest, entries=entries, ranges={}), part.metadata, tensors)


def sources_in(manifest: Manifest) -> dict[str, str]:
    """Return the name of the stored tensor for each name of `by_parameter`."""
    return {name: source for name, _, source, _ in _pieces_in(manifest)}


def _pieces_in(manifest: Manifest) -> Iterator[tuple[str, Entry, str, slice | None]]:
    """Yield the name and the entry of each view, with its tensor and its place there."""
    for source, entry in manifest.entries.items():
        if entry.kind != "states":
            for piece in (ranges := manifest.ranges.get(source, ())):
                yield piece.name, _cut(entry, piece, manifest), source, _place_of(piece)
            if not ranges:
                yield source, entry, source, None
        elif entry.parameter in manifest.ranges and not entry.is_attribute:
            for piece in manifest.ranges[entry.parameter]:
                name = with_parameter(source, entry.parameter, piece.name)
                own = replace(entry, parameter=piece.name, made_as="")
                if entry.is_like_parameter:
                    yield name, _cut(own, piece, manifest), source, _place_of(piece)
                else:
                    yield name, replace(own, scope=Scope.OWN), source, None
        else:  # it may have been computed from the partitions of its rank
            is_own = manifest.ranges and (entry.is_attribute or not entry.parameter)
            yield source, replace(entry, scope=Scope.OWN) if is_own else entry, source, None


def _place_of(piece: FlatRange) -> slice:
    return slice(piece.offset, piece.offset + piece.stop - piece.start)


def _cut(entry: Entry, piece: FlatRange, manifest: Manifest) -> Entry:
    """Return the entry of a range, given that of its partition."""
    size, span, place = prod(piece.shape), (piece.start, piece.stop), manifest.placement
    entry = replace(entry, shape=(size,), local_shape=(piece.stop - piece.start,))
    # With an axis, the shards of ZeRO 3 have equal tables, which a large job exchanges only once.
    if span == Even(size, place.num_shards).span(place.shard):
        return replace(entry, axes=(MeshAxis(0, place.num_shards, place.shard),))
    return replace(entry, span=span)


@torch.no_grad()
def clear_padding(part: Part) -> None:
    """Write zeros to the elements of the partitions that are in no range. Nothing else writes to
    them, and the job would take a NaN there for a damaged state."""
    for name, entry in part.manifest.entries.items():
        owner = entry.parameter if entry.is_like_parameter else name
        if ranges := part.manifest.ranges.get(owner):
            tensor, end = local_of(part.tensors[name]), 0
            for place in map(_place_of, sorted(ranges, key=lambda piece: piece.offset)):
                if end < place.start:
                    tensor[end : place.start].zero_()
                end = max(end, place.stop)
            tensor[end:].zero_()


def with_ranges_in_groups(
    optimizer: OptimizerMetadata, ranges: Mapping[str, Sequence[FlatRange]]
) -> OptimizerMetadata:
    """Return metadata whose groups name the parameters of the model, and not their partitions."""
    groups = [
        replace(
            group,
            parameters=[piece.name for key in group.parameters for piece in ranges.get(key, ())],
        )
        for group in optimizer.groups
    ]
    return replace(optimizer, groups=groups)


def for_partitions(
    saved: OptimizerMetadata,
    entries: Mapping[str, Entry],
    groups: Sequence[Sequence[str]],
    partitions: Tensors,
) -> tuple[OptimizerMetadata, dict[str, Entry]]:
    """Return the saved state of an optimizer for other partitions, and the entries of its tensors.

    All partitions of a parameter group make their steps together. So each new one gets a state like
    that of the first old one in its group.

    Args:
        entries: those of the part that has the saved state.
        groups: the names of the new partitions in each parameter group.
        partitions: by name.
    """
    made: dict[str, Entry] = {}

    def renamed(node: Node, old: str, new: str) -> Node:
        keys: dict[Tensor, str] = {}

        def get(key: str, device: str) -> Tensor:
            entry = replace(entries[key], parameter=new, made_as="")
            if entry.is_like_parameter:
                shape = (*partitions[new].shape,)
                entry = replace(entry, shape=shape, local_shape=shape)
            stand_in = on_device(torch.empty(0, device="cpu"), device)
            keys[stand_in] = key = with_parameter(key, old, new)
            made[key] = entry
            return stand_in

        return pack(unpack(node, get), new, lambda _, stand_in: keys[stand_in])

    state, new_groups = dict[str, Node](), []
    for group, names in zip(saved.groups, groups, strict=True):
        new_groups.append(replace(group, parameters=list(names)))
        if first := next(filter(saved.state.get, group.parameters), ""):
            state |= {name: renamed(saved.state[first], first, name) for name in names}
    return replace(saved, groups=new_groups, state=state), made
