"""Lets the replicas on a node divide the copy of their shard among themselves.

Each GPU has its own link to the host, and each rank its own core. So each replica copies a *share*
of the parameters and of the optimizer state, which the caller has compared. The first one also
copies all that may differ between them, and publishes the checkpoint. node_memory/images.py says
why this counts only with all shares.

The replicas must choose the same slot without a further message. So each one leaves a *proposal* in
the memory of the node before the ranks agree on a checkpoint, and reads those of the others after.
"""

from collections.abc import Collection
from typing import NamedTuple

from resilient.core.protocol.model import StateCopy
from resilient.core.protocol.node_memory.images import SLOTS_PER_SHARD, NodeMemory
from resilient.core.state.copies.part_files import PartImage, Piece
from resilient.core.state.copies.roles import CopyTask
from resilient.core.state.encoding import encode
from resilient.core.state.fingerprint import id_of
from resilient.core.state.manifest import Manifest, Scope


def propose(memory: NodeMemory, task: CopyTask, num_bytes: int, slots: Collection[int]) -> None:
    """Tell the replicas the size of this rank's shard, and the slots to which it could copy."""
    bits = sum(1 << slot % SLOTS_PER_SHARD for slot in slots)
    memory.propose(task.pair, task.share, num_bytes << SLOTS_PER_SHARD | bits)


def proposed_slots(memory: NodeMemory, task: CopyTask) -> set[int]:
    """Return the slots that all replicas have proposed, or none if their sizes differ."""
    words = memory.proposals(task.pair, task.num_shares)
    if len({word >> SLOTS_PER_SHARD for word in words}) > 1:
        return set()
    return {slot for slot in task.pool if all(word >> slot % SLOTS_PER_SHARD & 1 for word in words)}


class Share(NamedTuple):
    """What one rank writes of an image.

    Attributes:
        pieces: see `PartImage`.
        names: the tensors among them.
        mark: stands for the image. Replicas with other tensors or places get different marks.
    """

    pieces: list[tuple[int, Piece]]
    names: set[str]
    mark: int


def share_of(
    image: PartImage, manifest: Manifest, label: StateCopy, share: int, num_shares: int, first: int
) -> Share:
    """Return a share of an image. It has whole tensors, because each one has one checksum.

    Args:
        first: the slot already has the bytes before this one.
    """
    pieces = [(*one, name) for one, name in zip(image.pieces, image.names, strict=True)]
    common = []
    for start, piece, name in pieces if num_shares > 1 else ():
        if not isinstance(piece, bytes) and start >= image.frozen.num_bytes:
            entry = manifest.entries[name]
            if entry.kind in ("parameters", "states") and entry.scope is Scope.SHARED:
                common.append((name, start, piece.nbytes))
    owners: dict[str, int] = {}
    total_bytes, before_bytes = sum(num_bytes for *_, num_bytes in common) + 1, 0
    for name, _, num_bytes in common:
        owners.setdefault(name, (before_bytes + num_bytes // 2) * num_shares // total_bytes)
        before_bytes += num_bytes
    own = [one for one in pieces if one[0] >= first and owners.get(one[2], 0) == share]
    mark = id_of(encode([label.words, common]))
    return Share(
        [(start, piece) for start, piece, _ in own], {name for *_, name in own} - {""}, mark
    )
