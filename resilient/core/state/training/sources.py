"""The places from which this process can take a part of the state.

Each place is a `StateSource`, which lists the labels of its copies, and opens one of them. No
source decides which copy is used; protocol/resume_point.py does. So a new place needs such a class,
and a name with a distance in DISTANCES. The source for the memory of the node, which also has the
copies from the previous node, is `MemoryCheckpoints`.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from resilient.core.protocol.model import ResumePoint, SourceName, StateCopy
from resilient.core.state.extension import StateSource
from resilient.core.state.moving.restore import Holdings
from resilient.core.state.parts import Part
from resilient.core.state.small_state.record import num_sections_in
from resilient.core.state.training.context import RankContext
from resilient.core.state.training.live import LiveState
from resilient.errors import CheckpointMissing


class OwnPart:
    """The tensors with which this process trains, while they have the newest checkpoint."""

    def __init__(self, live: LiveState) -> None:
        self._live = live

    def labels(self) -> list[StateCopy]:
        state = self._live.checkpoint
        if state is None or state.is_dirty or not state.is_confirmed:
            return []
        return list(self._live.labels_of(state.snapshot, "live").values())

    def open(self, label: StateCopy) -> Part:
        state = self._live.checkpoint
        assert state is not None
        part = self._live.part_of(state.snapshot, label.shard)
        return part._replace(hashes=state.watch.hashes(part.tensors))


class LoadedParts:
    """Parts that this process has borrowed from another one, or has read from the disk."""

    def __init__(self, name: SourceName, parts: Iterable[Part]) -> None:
        self._parts: dict[StateCopy, Part] = {}
        for part in parts:
            manifest, num_sections = part.manifest, num_sections_in(part.metadata)
            self._parts[manifest.placement.state_copy(manifest.step, name, num_sections)] = part

    def labels(self) -> list[StateCopy]:
        return list(self._parts)

    def open(self, label: StateCopy) -> Part:
        return self._parts[label]


class Sources:
    """All sources of this process.

    Attributes:
        borrowed: parts that idle processes, or the process before this one, have given to this
            process. They are kept until the next restore.
    """

    def __init__(self, context: RankContext, live: LiveState) -> None:
        self._context = context
        self._live = live
        self._own = OwnPart(live)
        self.borrowed: list[Part] = []

    def _copies(self) -> dict[StateCopy, Callable[[], Part]]:
        """Return the copies in all places except the disk, nearest first."""
        self._live.verify()
        sources: list[StateSource] = [self._own, LoadedParts("copy", self.borrowed)]
        if self._context.memory_checkpoints is not None:
            sources.append(self._context.memory_checkpoints)
        return copies_in(*sources)

    def describe(self) -> tuple[tuple[StateCopy, ...], list[int]]:
        """Return the copies for the leader, and the steps in the memory of the node to which the
        job may return."""
        self._live.verify()
        found = [*self._own.labels(), *LoadedParts("copy", self.borrowed).labels()]
        checkpoints, placement = self._context.memory_checkpoints, self._live.placement
        in_memory: list[int] = []
        if checkpoints is not None and (not found or placement.num_shards > 1):
            # The leader knows the shards in the memory of each node, and chooses their readers.
            if not placement.sharding_id and (newest := checkpoints.newest_unsharded()):
                found.append(newest.label)
            in_memory = checkpoints.steps()
        return tuple(found), in_memory

    def finds_damage(self) -> bool:
        """Return whether the own part has changed since it was verified last."""
        before = self._own.labels()
        self._live.verify()
        return self._own.labels() != before

    def holdings(self, resume_point: ResumePoint) -> Holdings:
        """Return the parts of the resume point that this rank can give from memory."""
        holdings = Holdings(self.give_up, self._give_up_own)
        # Without shards, the leader has chosen the ranks that give the state.
        if resume_point.sharding_id or self._context.rank in resume_point.source_ranks:
            if self._live.placement.sharding_id == resume_point.sharding_id:
                holdings.shard = self._live.placement.shard
            copies = self._copies().items()
            holdings.copies = {label: read for label, read in copies if resume_point.is_in(label)}
        return holdings

    def parts(self) -> list[Part]:
        """Return the borrowed parts and then the own ones, which would end with this process."""
        self._live.verify()
        return [*self.borrowed, *map(self._own.open, self._own.labels())]

    def parts_of(self, resume_point: ResumePoint) -> list[Part]:
        """Return one part for each shard of the resume point that this process can read."""
        copies = reversed(self._copies().items())
        nearest = {label.shard: read for label, read in copies if resume_point.is_in(label)}
        parts = []
        for read in nearest.values():
            with suppress(CheckpointMissing):  # the restore then finds that the shard is lost
                parts.append(read())
        return parts

    def open(self, label: StateCopy) -> Part:
        """Return the part that the leader has chosen.

        Raises:
            CheckpointMissing: this process does not have it.
        """
        copies = self._copies()
        # The own part has become a borrowed one if the worker has continued in a new process.
        moved = (
            read for other, read in copies.items() if replace(other, source=label.source) == label
        )
        if (read := copies.get(label) or next(moved, None)) is None:
            text = f"this process does not have shard {label.shard} of step {label.step}"
            raise CheckpointMissing(text, step=label.step)
        return read()

    def give_up(self) -> None:
        """Forget the own part and the borrowed parts, so that their memory can be freed."""
        self._live.checkpoint, self.borrowed = None, []

    def _give_up_own(self) -> None:
        """Forget the own part, because the restore may overwrite its tensors."""
        self._live.checkpoint = None


def copies_in(*sources: StateSource) -> dict[StateCopy, Callable[[], Part]]:
    """Return for each copy in these sources a function that opens it."""
    return {label: partial(source.open, label) for source in sources for label in source.labels()}
