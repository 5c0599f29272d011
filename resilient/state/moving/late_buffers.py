"""Takes the buffers to a new mesh that a script has created or resized after `job.protect`.

The tables do not describe such a *late* buffer, so the parts do. It moves if all ranks that have it
have the same bits. Otherwise it may belong to the place of its rank, as a cache for the local
attention heads does. The values of another rank would be wrong then, so it is left out.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
import torch

from resilient.state.encoding import dtype_name, dtype_of
from resilient.state.fingerprint import checksums_of
from resilient.state.gather import gather
from resilient.state.moving.reshard_plan import TensorLayout, whole
from resilient.state.moving.sharding import Layouts
from resilient.state.objects.registry import ProtectedObjects
from resilient.state.parts import placement_of
from resilient.state.snapshot import StateSnapshot, on_device


class _LateBuffer(NamedTuple):
    """A buffer as one part has it. `device` is the type of the device on which it was used."""

    dtype: str
    shape: tuple[int, ...]
    device: str
    checksum: int


def prepare(
    registry: ProtectedObjects,
    parts: Mapping[int, StateSnapshot],
    old: Layouts,
    shards: Sequence[int],
    group: Any,
) -> tuple[Layouts, list[str]]:
    """Give the modules memory for the late buffers that can move. Collective.

    Args:
        parts: the old parts that this rank has, by shard.
        shards: the shard of each old rank.

    Returns:
        The old sharding with these buffers, and the names of those that are left out.
    """
    reports = _gather_reports(parts, old, group)
    late = {name for _, buffers in reports for name in buffers}
    tensors = {name: its for name, its in old.tensors.items() if name not in late}
    left_out, present = [], registry.read_buffers()
    for name in sorted(late):
        having = {shard for shard, buffers in reports if name in buffers}
        # Any replica may send a shard, so none of them may lack the buffer.
        buffer, *others = {buffers.get(name) for shard, buffers in reports if shard in having}
        if others or buffer is None:
            left_out.append(name)
            continue
        dtype, ranks = dtype_of(buffer.dtype), [i for i, its in enumerate(shards) if its in having]
        tensors[name] = TensorLayout(buffer.dtype, dtype.itemsize, whole(buffer.shape, ranks))
        # If the tables list a buffer that this rank lacks, it belongs to another pipeline stage.
        if name in present or old.find(name) is None:
            empty = torch.empty(buffer.shape, dtype=dtype)
            registry.set_buffer(name, on_device(empty, buffer.device))
    aliases = {name: its for name, its in old.aliases.items() if name not in late}
    return Layouts(tensors, aliases), left_out


def _gather_reports(
    parts: Mapping[int, StateSnapshot], old: Layouts, group: Any
) -> list[tuple[int, dict[str, _LateBuffer]]]:
    """Return the shard and the late buffers of each part that any rank has. Collective."""
    own = msgspec.msgpack.encode({shard: _describe(its, old) for shard, its in parts.items()})
    decoder = msgspec.msgpack.Decoder(dict[int, dict[str, _LateBuffer]])
    return [its for data in set(gather(own, group)) for its in decoder.decode(data).items()]


def _describe(part: StateSnapshot, old: Layouts) -> dict[str, _LateBuffer]:
    """Return the late buffers of a part, and those that once shared their memory."""
    forms = {name: (dtype_name(its.dtype), (*its.shape,)) for name, its in part.buffers.items()}
    changed = set()
    for name, form in forms.items():
        its = old.tensors.get(listed := old.find(name) or name)
        if its is None or (not its.grid.is_cut and (its.dtype, its.grid.shape) != form):
            changed.add(listed)
    late = {name: its for name, its in part.buffers.items() if (old.find(name) or name) in changed}
    devices = placement_of(part.tree).devices
    return {
        name: _LateBuffer(*forms[name], devices.get(name, "cpu"), checksum)
        for name, checksum in checksums_of(late).items()
    }
