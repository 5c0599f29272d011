"""Defines a *part*: the share of the state that one rank has, in a form that others can use.

A part is a `StateSnapshot` with local tensors, whose tree says where it belongs. Checkpoints in
memory and on disk consist of parts, and so do the messages between processes. Ranks with the same
part are replicas, and have the same *shard*. The state is divided in one of three ways:

| job | shards | tables |
|---|---|---|
| each rank has the whole state, as with DDP | one | none |
| whole tensors differ between the ranks (rank_shards.py) | one for each rank | none |
| a mesh cuts the tensors, or puts them on different stages | any number | see sharding.py |
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import TypeAlias

import msgspec

from resilient.errors import CheckpointCorrupt
from resilient.protocol.model import StateCopy
from resilient.state.encoding import Node
from resilient.state.snapshot import NAMES, PLACEMENT_KEY, StateSnapshot, Tensors
from resilient.torch_private.tensors import is_dtensor, local_tensor

Mesh: TypeAlias = tuple[int, int, int]
"""Sizes of the axes (pp, dp, tp). A job without a mesh has all ranks on the axis dp."""

MIN_ID_OF_TABLES = 1 << 32
"""A smaller `Placement.sharding_id` says that there are no tables."""


class Placement(msgspec.Struct, frozen=True, array_like=True):
    """How a generation has divided the state, and the place of one part in it.

    Attributes:
        tables: the sharding metadata of all ranks; see `sharding.exchange`.
        sharding_id: see `StateCopy`. It is 0 if each rank has the whole state, the number of ranks
            if whole tensors differ between them, and else a digest of the tables.
        generation: the generation that has restored or committed the state.
        was_resized: whole tensors differ between the ranks, and the number of ranks has changed at
            some time in the job.
        shapes: the whole shape of each tensor of the optimizer state that is a DTensor.
        owners: the ranks of each object that only some ranks protect; see owners.py.
        devices: the type of the device of each buffer that is not on the CPU.
    """

    mesh: Mesh = (1, 1, 1)
    tables: bytes = b""
    sharding_id: int = 0
    shard: int = 0
    num_shards: int = 1
    generation: int = -1
    was_resized: bool = False
    shapes: dict[str, tuple[int, ...]] = {}
    owners: dict[str, tuple[int, ...]] = {}
    devices: dict[str, str] = {}

    @property
    def world_size(self) -> int:
        pp, dp, tp = self.mesh
        return pp * dp * tp

    def state_copy(self, step: int, source: str, num_sections: int = 0) -> StateCopy:
        """Return the description of this part for the leader."""
        shard = self.shard, self.num_shards, self.sharding_id
        return StateCopy(step, source, self.generation, *shard, num_sections)


def sharding_id_of(tables: bytes, mesh: Sequence[int]) -> int:
    """Return the `Placement.sharding_id` of a job with a mesh."""
    digest = hashlib.blake2b(tables, digest_size=8, person=str(mesh).encode()[:16]).digest()
    return int.from_bytes(digest, "big") >> 1 | MIN_ID_OF_TABLES


def as_part(snapshot: StateSnapshot, placement: Placement, names: Node) -> StateSnapshot:
    """Return a part that refers to the tensors of this snapshot.

    Args:
        names: see NAMES.
    """
    shapes = {key: tuple(its.shape) for key, its in snapshot.states.items() if is_dtensor(its)}
    devices = {key: its.device.type for key, its in snapshot.buffers.items() if not its.is_cpu}
    placement = msgspec.structs.replace(placement, shapes=shapes, devices=devices)
    tree = {**snapshot.tree, PLACEMENT_KEY: placement, NAMES: names}
    tensors: Tensors = {name: local_tensor(its) for name, its in snapshot.flatten().items()}
    return StateSnapshot.unflatten(snapshot.step, tree, tensors)


def placement_of(tree: Mapping[str, Node]) -> Placement:
    """Return the placement in the tree of a part.

    Raises:
        CheckpointCorrupt: it cannot be read.
    """
    try:
        return msgspec.convert(tree.get(PLACEMENT_KEY, []), Placement)
    except msgspec.ValidationError as error:
        raise CheckpointCorrupt(f"the sharding metadata cannot be read: {error}") from None
