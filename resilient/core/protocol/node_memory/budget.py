"""Decides for what a node uses the memory that its training leaves free. The functions are pure.

The *budget* follows from the moment at which the node has had the least room. So it never grows
again, and an evaluation that comes once in an hour finds its memory. Each *use* gets all that it
wishes, or nothing, because a step can be restored only from all of its shards.

Some images are *held*: nothing else has their content, so the node never gives them up. A large
held image gets memory only if no use loses its own for it; see loose.py.
"""

import enum
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from resilient.core.protocol.model import Version

SHARE_AT_START = 0.04
"""The part of the limit that the node may take before the training has shown what it needs. It is
left over if the limit is 1.05 times the peak."""

GROWTH, SHARE_FOR_KERNEL = 0.1, 0.02
"""The margin that stays free: a part of the training's peak, and a part of the limit."""

NUM_NEW_VERSIONS, NUM_VERSIONS_IF_FULL = 4, 2
"""The number of newest versions whose records stay, even if the node has no copy of them. This copy
may still be in progress, or lie on another node. If the node has no room for memory checkpoints,
the records serve only the disk and the tensors of the ranks, which need only the last two."""

Turn = tuple[int, int]
"""See `StateCopy.turn`."""


class Use(enum.IntEnum):
    """The purposes for which a node keeps memory. The most useful one comes first."""

    OWN = 0
    RECEIVED = 1
    DURABLE = 2
    SPARES = 3
    EXTRA = 4


_NAMES = {
    Use.OWN: "memory checkpoints",
    Use.RECEIVED: "the shards of the previous node",
    Use.DURABLE: "a copy for the disk",
    Use.SPARES: "spares",
    Use.EXTRA: "further memory checkpoints",
}
COSTS = {
    Use.OWN: "After a fault, the job returns to a checkpoint on disk, or to step 0 if it has none",
    Use.RECEIVED: "The loss of the previous node returns to a checkpoint on disk",
    Use.DURABLE: "The training waits while checkpoints are written",
    Use.SPARES: "A replacement starts only after the fault",
    Use.EXTRA: "No memory checkpoint is taken while an older one is sent or written to disk",
}

Wishes = Mapping[Use, Mapping[int, int]]
"""The bytes that each use needs, by slot. A slot that two uses share counts once."""


class Room(NamedTuple):
    """The memory of a node at the moment when its training has left the least of it.

    Attributes:
        limit_bytes: the limit of the cgroup, or else the memory of the machine.
        left_bytes: the memory that was free, or taken by a `Use` or by held images.
        has_trained: the node has made its first steps.
        held_bytes: the memory that held images have now.
    """

    limit_bytes: int
    left_bytes: int
    has_trained: bool
    held_bytes: int = 0

    @property
    def peak_bytes(self) -> int:
        """The most that the training and other programs have used."""
        return max(self.limit_bytes - self.left_bytes, 0)

    @property
    def safe_bytes(self) -> int:
        """The memory that is left beside the margin and the held images. A small job gets half of
        the rest even on a full machine."""
        margin = GROWTH * self.peak_bytes + SHARE_FOR_KERNEL * self.limit_bytes
        return max(int(max(self.left_bytes - margin, self.left_bytes / 2)) - self.held_bytes, 0)

    @property
    def budget_bytes(self) -> int:
        """The memory for all uses."""
        at_start = int(SHARE_AT_START * self.limit_bytes)
        return self.safe_bytes if self.has_trained else min(self.safe_bytes, at_start)


def retain(wishes: Wishes, room: Room) -> frozenset[Use]:
    """Return the uses that get their memory. One that does not fit leaves room for later ones."""
    kept: set[Use] = set()
    for use in sorted(wishes):
        wanted = {*kept, use}
        if use is Use.OWN and not room.has_trained:
            # A first checkpoint that cannot be sent would be the only one for a whole interval.
            wanted |= wishes.keys() & {Use.RECEIVED}
        # If one node has no memory checkpoints, no node makes any.
        is_useless = use in (Use.RECEIVED, Use.EXTRA) and Use.OWN in wishes.keys() - kept
        if not is_useless and _num_bytes(wishes, wanted) <= room.budget_bytes:
            kept.add(use)
    return frozenset(kept)


def is_over(wishes: Wishes, taken: Mapping[int, int], room: Room) -> bool:
    """Return whether the refused uses must free their slots. They keep them if only a larger
    size was refused, and the present one still fits.

    Args:
        taken: the bytes that each slot has now.
    """
    return _promised_bytes(wishes, taken, room) > room.budget_bytes


def admits(num_bytes: int, wishes: Wishes, taken: Mapping[int, int], room: Room) -> bool:
    """Return whether the node has room to hold a further image. taken: see `is_over`."""
    return _promised_bytes(wishes, taken, room) + num_bytes <= room.safe_bytes


def retain_records(
    of_records: Sequence[Version], of_checkpoints: Collection[Version], wishes: Wishes, room: Room
) -> set[Version]:
    """Return the versions whose records stay. A checkpoint always keeps the records of its ranks.

    Args:
        of_records: begins with the version that was stored last.
    """
    is_refused = room.has_trained and Use.OWN in wishes.keys() - retain(wishes, room)
    versions = list(dict.fromkeys(of_records))
    newest = versions[: NUM_VERSIONS_IF_FULL if is_refused else NUM_NEW_VERSIONS]
    return {version for version in versions if version in newest or version in of_checkpoints}


def _promised_bytes(wishes: Wishes, taken: Mapping[int, int], room: Room) -> int:
    sizes = dict(taken)
    for use in retain(wishes, room):
        sizes.update(wishes[use])
    return sum(sizes.values())


def _num_bytes(wishes: Wishes, uses: set[Use]) -> int:
    sizes: dict[int, int] = {}
    for use in uses:
        for slot, num_bytes in wishes[use].items():
            sizes[slot] = max(num_bytes, sizes.get(slot, 0))
    return sum(sizes.values())


def shortage(wishes: Wishes, room: Room) -> str:
    """Return what the node lacks, and what this costs. "": it lacks nothing, or cannot know yet."""
    kept = retain(wishes, room)
    refused = sorted(wishes.keys() - kept)
    if not refused or not room.has_trained:
        return ""

    def listed(uses: list[Use]) -> str:
        return " and ".join(f"{_NAMES[use]} ({_size(_num_bytes(wishes, {use}))})" for use in uses)

    return (
        f"no memory for {listed(refused)}, because {_size(room.peak_bytes)} of "
        f"{_size(room.limit_bytes)} were in use, which leaves {_size(room.budget_bytes)} after "
        "the margin. "
        + (f"The node keeps {listed(sorted(kept))}. " if kept else "")
        + ". ".join(COSTS[use] for use in refused)
    )


def _size(num_bytes: int) -> str:
    if num_bytes >= 2**30:
        return f"{num_bytes / 2**30:.1f} GiB"
    return f"{num_bytes / 2**20:.0f} MiB" if num_bytes >= 2**20 else "less than 1 MiB"
