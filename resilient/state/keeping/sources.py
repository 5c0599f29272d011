"""Finds the parts of a step that this process can give without reading the disk.

These are its own part, the parts that it has borrowed, and those in the memory of its node. A rank
may have the whole state, or only one *shard* of it; see parts.py. A step is useful only if all of
its shards exist.
"""

from __future__ import annotations

from functools import partial

from resilient.protocol.model import ResumePoint, StateCopy
from resilient.protocol.node_memory import MemoryCheckpoint
from resilient.state.keeping.context import RankContext
from resilient.state.keeping.live import LiveState
from resilient.state.moving.restore import Holdings, offer_of
from resilient.state.moving.routes import Offer
from resilient.state.parts import Part
from resilient.state.small.rank_state import num_sections_in


class Sources:
    """The parts in this process, and in the memory of its node.

    Attributes:
        borrowed: parts that idle processes, or the program before this one, have given to this
            process. They are kept until the next restore.
    """

    def __init__(self, context: RankContext, live: LiveState) -> None:
        self._context = context
        self._live = live
        self.borrowed: list[Part] = []

    def parts(self) -> list[Part]:
        """Return the borrowed parts and then the own one, if it is intact. No tensor is copied."""
        committed = self._live.committed
        if committed is None or not committed.is_intact():
            return [*self.borrowed]
        return [*self.borrowed, self._live.part(committed.step)]

    def describe(self) -> tuple[tuple[StateCopy, ...], list[int]]:
        """Return the copies for the leader, newest first, and the steps in the memory of the node
        to which the job may return."""
        found, checkpoints = [], self._context.memory_checkpoints
        committed, placement = self._live.committed, self._live.placement
        if committed is not None and committed.is_intact():
            num_sections = num_sections_in(committed.snapshot.metadata)
            found.append(placement.state_copy(committed.step, "live", num_sections))
        found += [
            its.manifest.placement.state_copy(
                its.manifest.step, "copy", num_sections_in(its.metadata)
            )
            for its in self.borrowed
        ]
        in_memory: list[int] = []
        if checkpoints is not None and (not found or placement.num_shards > 1):
            # The leader knows the shards in the memory of each node, and chooses their readers.
            if not placement.sharding_id and (whole := checkpoints.newest_whole()):
                found.append(StateCopy(whole.step, "memory", whole.generation))
            in_memory = checkpoints.steps()
        return tuple(dict.fromkeys(found)), in_memory

    def holdings(self, resume_point: ResumePoint) -> Holdings:
        """Return the parts of the resume point that this rank can give from memory."""
        holdings, step = Holdings(self.give_up, self._give_up_own), resume_point.step
        # Without shards, the leader has chosen the ranks whose copies are valid.
        if resume_point.sharding_id or self._context.rank in resume_point.source_ranks:
            if self._live.placement.sharding_id == resume_point.sharding_id:
                holdings.shard = self._live.placement.shard
            holdings.parts = self._parts_of(step, resume_point.sharding_id)
            for its in self._in_memory(step, resume_point.sharding_id):
                num_sections = num_sections_in(self._read_memory(its).metadata)
                offer = Offer(its.shard, its.num_shards, its.generation, num_sections, False, True)
                holdings.in_memory.setdefault(offer, partial(self._read_memory, its))
        return holdings

    def newest_parts(
        self, step: int, sharding_id: int, *, from_memory: bool = False
    ) -> dict[int, Part]:
        """Return the newest part for each shard of a step that this process or its node has.

        Args:
            from_memory: of two parts from the same generation, prefer the memory checkpoint.
        """
        own = list(self._parts_of(step, sharding_id).values())
        in_memory = [self._read_memory(its) for its in reversed(self._in_memory(step, sharding_id))]
        parts = own + in_memory if from_memory else in_memory + own
        parts.sort(key=lambda part: part.manifest.placement.generation)
        return {part.manifest.placement.shard: part for part in parts}

    def give_up(self) -> None:
        """Forget the own part and the borrowed parts, so that their memory can be freed."""
        self._live.committed, self.borrowed = None, []

    def _give_up_own(self) -> None:
        """Forget the own part, because the restore may overwrite its tensors."""
        self._live.committed = None

    def erase_abandoned(self, step: int, num_sections: int) -> None:
        """Erase the memory checkpoints with a section that only dead ranks have ended."""
        for its in self._in_memory(step, 0):
            assert self._context.memory_checkpoints is not None
            if num_sections_in(self._read_memory(its).metadata) > num_sections:
                self._context.memory_checkpoints.erase(its)

    def _parts_of(self, step: int, sharding_id: int) -> dict[Offer, Part]:
        """Return the parts of a step that are in this process."""
        return {
            offer_of(part, is_own=number == len(self.borrowed)): part
            for number, part in enumerate(self.parts())
            if (part.manifest.step, part.manifest.placement.sharding_id) == (step, sharding_id)
        }

    def _in_memory(self, step: int, sharding_id: int) -> list[MemoryCheckpoint]:
        checkpoints = self._context.memory_checkpoints
        return [] if checkpoints is None else checkpoints.find(step, sharding_id)

    def _read_memory(self, checkpoint: MemoryCheckpoint) -> Part:
        assert self._context.memory_checkpoints is not None
        return self._context.memory_checkpoints.read(checkpoint).part
