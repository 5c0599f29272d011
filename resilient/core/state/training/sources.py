"""The places from which this process can take a part of the state.

These are its own tensors, the parts that other processes have lent to it, and the memory of the
node, which also has the copies from the previous node. protocol/resume_point.py decides which copy
is used.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from resilient.core.protocol.model import ResumePoint, SourceName, StateCopy
from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.state.copies.slot_writer import read_slot
from resilient.core.state.moving.restore import Holdings
from resilient.core.state.parts import Part
from resilient.core.state.small_state.record import num_sections_in
from resilient.core.state.training.context import RankContext
from resilient.core.state.training.live import LiveState
from resilient.errors import CheckpointMissing

Copies = dict[StateCopy, Callable[[], Part]]
"""A function that opens each copy. It copies no tensor."""


def copies_in(parts: Iterable[Part], source: SourceName) -> Copies:
    """Return the copies for parts that this process has borrowed, or has read from the disk."""
    copies: Copies = {}
    for part in parts:
        manifest, num_sections = part.manifest, num_sections_in(part.metadata)
        label = manifest.placement.state_copy(manifest.step, source, num_sections)
        copies[label] = partial(lambda part: part, part)
    return copies


def open_checkpoint(memory: NodeMemory, label: StateCopy) -> Part:
    """Return the memory checkpoint with this label; see `read_slot`."""
    for image in memory.checkpoints():
        if image.label == label:
            return read_slot(memory, image.slot, image.num_bytes).part
    text = f"the memory of this node has lost shard {label.shard} of step {label.step}"
    raise CheckpointMissing(text, step=label.step)


class Sources:
    """All sources of this process.

    Attributes:
        borrowed: parts that idle processes, or the process before this one, have given to this
            process. They are kept until the next restore.
    """

    def __init__(self, context: RankContext, live: LiveState) -> None:
        self._context = context
        self._live = live
        self.borrowed: list[Part] = []

    def own_labels(self) -> list[StateCopy]:
        """Return the labels of the tensors of this process, while they have the newest checkpoint.
        Only `LiveState.verify` shows a write by the script."""
        state = self._live.checkpoint
        if state is None or state.is_dirty or not state.is_confirmed:
            return []
        return list(self._live.labels_of(state.snapshot, "live").values())

    def _open_own(self, label: StateCopy) -> Part:
        state = self._live.checkpoint
        assert state is not None
        part = self._live.part_of(state.snapshot, label.shard)
        return part._replace(hashes=state.watch.hashes(part.tensors))

    def _copies(self) -> Copies:
        """Return the copies in all places except the disk, nearest first."""
        self._live.verify()
        copies: Copies = {label: partial(self._open_own, label) for label in self.own_labels()}
        copies |= copies_in(self.borrowed, "copy")
        if (checkpoints := self._context.memory_checkpoints) is not None:
            memory = checkpoints.memory
            copies |= {label: partial(open_checkpoint, memory, label) for label in memory.labels()}
        return copies

    def describe(self) -> tuple[tuple[StateCopy, ...], list[int]]:
        """Return the copies for the leader, and the steps in the memory of the node to which the
        job may return. Call this only while this rank does not train."""
        self._live.verify()
        found = (*self.own_labels(), *copies_in(self.borrowed, "copy"))
        checkpoints, placement = self._context.memory_checkpoints, self._live.placement
        if checkpoints is None or (found and placement.num_shards == 1):
            return found, []
        # The leader knows the shards in the memory of each node, and chooses their readers.
        if not placement.sharding_id:
            checkpoints.copier.join()
        labels = checkpoints.memory.labels()
        whole = [label for label in labels if label.num_shards == 1 and not label.sharding_id]
        newest = [] if placement.sharding_id else whole[:1]
        return (*found, *newest), [label.step for label in labels]

    def finds_damage(self) -> bool:
        """Return whether the own part has changed since it was verified last."""
        return bool(self.own_labels()) and not self._live.verify()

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
        return [*self.borrowed, *map(self._open_own, self.own_labels())]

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
