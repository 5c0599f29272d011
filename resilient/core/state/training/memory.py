"""Lets the ranks agree on each memory checkpoint, and gives it the state that was read for it.

`MemoryCheckpoints` has the schedule, the slots, and the copies in progress.
"""

import time
from collections.abc import Mapping, Sequence
from functools import partial

from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.protocol.setbacks import CopyInterval
from resilient.core.state.copies.part_files import estimate_bytes
from resilient.core.state.copies.schedule import Readiness
from resilient.core.state.gather import gather
from resilient.core.state.training.context import RankContext
from resilient.core.state.training.live import LiveState

POLL_S = 0.002  # while the ranks wait for a memory checkpoint


class MemorySaver:
    """Copies the state of a checkpoint to the memory of the node.

    Attributes:
        step: that of the newest copy on which the ranks have agreed in this generation, or -1.
    """

    def __init__(self, context: RankContext, live: LiveState) -> None:
        self._context, self._live = context, live
        self._checkpoints = context.memory_checkpoints
        self.step = -1
        self._begun: set[int] = set()  # the shards of this rank whose newest state is being copied
        self._is_replaced = False  # the copy of `step` was discarded, and begins again
        self._is_restoring = False  # so the script has not run since the state was read

    @property
    def is_on(self) -> bool:
        """Whether the ranks make memory checkpoints now."""
        return self._checkpoints is not None and self._checkpoints.is_on

    def is_due(self, step: int) -> bool:
        """Return whether the interval asks for a copy. The answer is the same on all ranks."""
        checkpoints = self._checkpoints
        return checkpoints is not None and checkpoints.is_due(step) and self._context.may_copy(step)

    @property
    def choice(self) -> CopyInterval | None:
        """See `MemorySchedule.choice`."""
        return None if self._checkpoints is None else self._checkpoints.schedule.choice

    def enter(self, generation: int, step: int) -> None:
        """Prepare the memory checkpoints from this step on, after `RankContext.divide`.

        They are on only if every rank has them.
        """
        context = self._context
        if self._checkpoints is None:
            return
        options, rank, places = context.options, context.rank, context.places
        every = _common_interval([of_rank.checkpoint_every for of_rank in options])
        copy_every = _common_interval([of_rank.copy_every for of_rank in options])
        racks, faults = [of_rank.rack for of_rank in options], context.resume_point.faults
        if context.verify_every and every:  # each verified step gets a copy
            step, every, copy_every = step - 1, 1, int(copy_every != 0)
        self._checkpoints.enter(step, every, rank, places, generation, copy_every, racks, faults)
        self.step, self._begun = -1, set()
        self._is_replaced = self._is_restoring = False

    def copy_restored(self, needed: ResumePoint | None, old_size: int) -> None:
        """Make a memory checkpoint now if a single fault would lose a shard, or if the job has
        another size. Otherwise a stop could write the older copy with the records of the new ranks.
        Collective.

        Args:
            needed: see `MemoryCheckpoints.keep_best`.
            old_size: the number of ranks that have made the restored state.
        """
        checkpoints, placement, context = self._checkpoints, self._live.placement, self._context
        if checkpoints is None or not checkpoints.is_on:
            return
        if is_sharded := placement.num_shards > 1:
            checkpoints.keep_best(
                partial(gather, group=context.group()), needed, placement.sharding_id
            )
        is_resized = has_shrunk = 0
        if context.resume_point.kind is ResumeKind.MEMORY:  # the ranks may have read other copies
            size = context.world_size
            is_resized, has_shrunk = context.reduce([old_size != size, old_size > size])
        if is_sharded or is_resized:
            self._is_restoring = True
            # The training does not wait until a new node has reserved its memory.
            self.copy(is_wanted=bool(is_resized), waits=bool(has_shrunk))
            self._is_restoring = False

    def discard(self) -> None:
        """Drop a copy that is not confirmed, because the state is about to be read again."""
        checkpoint = self._live.checkpoint
        if self._checkpoints is not None and checkpoint is not None and not checkpoint.is_confirmed:
            self._checkpoints.discard()
            self._is_replaced = self.step == checkpoint.step
        self._begun = set()

    def copy(self, *, is_wanted: bool, waits: bool = False) -> None:
        """Begin to copy the state that was read last, if it is time. Collective.

        Args:
            is_wanted: also if it is not time, unless the slots or the copy before are not ready.
            waits: the training then waits until they are.
        """
        checkpoints, live = self._checkpoints, self._live
        if checkpoints is None or live.checkpoint is None:
            return
        step = live.checkpoint.step
        if not self._context.may_copy(step):
            return
        if self.step == step and self._is_replaced:
            self._begin_all()
        elif self.step == step and live.placement.num_shards == 1 and not live.is_copied:
            self.step = -1  # with shards, a fault could leave only some with the new version
        while checkpoints.is_due(step) or (is_wanted and self.is_on and self.step != step):
            words = self._context.reduce(checkpoints.report(step, self._sizes()), Readiness.combine)
            is_extra, is_wanted = is_wanted and self.step != step, waits
            if checkpoints.agree(step, Readiness(*words), is_extra=is_extra):
                self.step = step
                self._begin_all()
            elif waits or checkpoints.is_due(step):
                self._context.progress()
                time.sleep(POLL_S)

    def _sizes(self) -> dict[int, int]:
        """Return the bytes of each shard of this rank."""
        live = self._live
        assert live.checkpoint is not None
        snapshot, shards = live.checkpoint.snapshot, (one.shard for one in live.placements)
        return {shard: estimate_bytes(live.share_of(snapshot, shard)) for shard in shards}

    def _begin_all(self) -> None:
        assert self._checkpoints is not None
        self._is_replaced, self._live.is_copied = False, True
        shards = self._checkpoints.shards if self._checkpoints.can_write else []
        self.begin({shard: None for shard in shards if shard not in self._begun})

    def begin(self, requests: Mapping[int, bytes | None]) -> list[int]:
        """Begin to copy these shards of this rank, and return those that have found a slot.

        Args:
            requests: tell the writer process where to store each. None: it stays in memory.
        """
        checkpoints, live = self._checkpoints, self._live
        if checkpoints is None or (checkpoint := live.checkpoint) is None:
            return []
        if requests and checkpoint.is_confirmed and not (self._is_restoring or checkpoint.verify()):
            return []
        if any(requests.values()) and self.is_on:
            checkpoints.set_sizes(self._sizes())
        labels, begun = live.labels_of(checkpoint.snapshot, "memory"), []
        for shard, request in requests.items():
            part = live.part_to_store(shard)
            checks = self._context.extensions.check_copy(part)
            # With shards, a copy for the disk has a slot of its own, and only some nodes make it.
            is_kept = request is None or live.placement.num_shards == 1
            if checkpoints.begin(
                labels[shard], part, request, watch=checkpoint.watch, is_kept=is_kept, checks=checks
            ):
                begun.append(shard)
                self._begun.update([shard] * is_kept)
        if not live.lasts_until_optimizer:
            checkpoints.wait_for_copies()
        if checkpoint.is_confirmed:
            checkpoints.confirm()
        return begun

    def note_cost(self, seconds: float) -> None:
        """Note the time that the training has spent on the newest checkpoint, if it has a copy."""
        if self._checkpoints is not None and self._live.is_copied:
            self._checkpoints.note_cost(seconds)

    def end_training(self) -> None:
        """Give up no further checkpoint, because a recovery may count on it from now on."""
        if self._checkpoints is not None:
            self._checkpoints.end_watch()
            self._checkpoints.discard()


def _common_interval(intervals: Sequence[int]) -> int:
    """Return the longest of the intervals that the ranks want, or 0 if a rank wants none."""
    return 0 if 0 in intervals else max(intervals)
