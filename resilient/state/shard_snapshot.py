"""Converts one rank's part of a sharded state to a `StateSnapshot` and back.

Checkpoints on disk consist of snapshots. The sharding metadata is in the tree of the snapshot.
"""

from __future__ import annotations

from typing import Any

import msgspec

from resilient.errors import CheckpointCorrupt
from resilient.state.sharding import Mesh, Part, ShardPlacement, StateTensor
from resilient.state.snapshot import PLACEMENT_KEY, StateSnapshot, local_of

_STATES = ".states"  # key in the tree, for the descriptions of optimizer state


def size_of(mesh: Mesh) -> int:
    """Return the number of ranks in a mesh."""
    pp, dp, tp = mesh
    return pp * dp * tp


def to_snapshot(placement: ShardPlacement, step: int, part: Part) -> StateSnapshot:
    """Return a part as a snapshot. It refers to the same tensors."""
    tree = {
        **part.tree,
        PLACEMENT_KEY: [
            placement.tables,
            placement.name,
            list(placement.mesh),
            placement.num_shards,
        ],
        _STATES: [[name, dtype, list(shape)] for name, dtype, shape in part.states],
    }
    tensors = {name: local_of(tensor) for name, tensor in part.tensors.items()}
    return StateSnapshot(step, tree, parameters=tensors, others=part.others)


def read_placement(node: Any, step: int) -> ShardPlacement:
    """Return the sharding metadata in the tree of a snapshot. The result belongs to no rank.

    Raises:
        CheckpointCorrupt: it cannot be read.
    """
    try:
        tables, name, mesh, num_shards = msgspec.convert(
            node, tuple[bytes, int, tuple[int, int, int], int]
        )
    except msgspec.ValidationError as error:
        raise CheckpointCorrupt(
            f"the sharding metadata cannot be read: {error}", step=step
        ) from None
    return ShardPlacement(tables, name, mesh, -1, -1, num_shards)


def part_of(snapshot: StateSnapshot) -> Part:
    """Return a snapshot as a part. The small state is missing, because each rank has
    it in a separate file."""
    tree = {
        name: node for name, node in snapshot.tree.items() if name not in (PLACEMENT_KEY, _STATES)
    }
    states = tuple(
        StateTensor(n, d, tuple(shape)) for n, d, shape in snapshot.tree.get(_STATES, ())
    )
    return Part(snapshot.parameters, states, tree, snapshot.others, None)
