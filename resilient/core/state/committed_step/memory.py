"""Lets the ranks agree on each memory checkpoint, and gives it the committed step.

`MemoryCheckpoints` has the schedule, the slots, and the threads that copy.
"""

import time
from collections.abc import Mapping, Sequence
from functools import partial

from resilient.core.protocol.model import ResumePoint
from resilient.core.protocol.setbacks import CopyInterval
from resilient.core.state.committed import CommittedState
from resilient.core.state.committed_step.context import RankContext
from resilient.core.state.committed_step.live import FIRST_STEPS, LiveState
from resilient.core.state.copies.memory_checkpoint import MemoryCheckpoints
from resilient.core.state.copies.part_files import estimate_bytes
from resilient.core.state.copies.schedule import Readiness
from resilient.core.state.extension import CopyCheck
from resilient.core.state.gather import gather

POLL_S = 0.002  # while the ranks wait for a memory checkpoint


class MemorySaver:
    """Writes committed steps to the memory of the node."""

    def __init__(self, context: RankContext, live: LiveState) -> None:
        self._context = context
        self._live = live
        self._newest_step = -1  # the newest step with a memory checkpoint in this generation
        self._agreed_step = -1  # the same without the copies for the disk

    @property
    def is_on(self) -> bool:
        """Whether the ranks make memory checkpoints now."""
        checkpoints = self._context.memory_checkpoints
        return checkpoints is not None and checkpoints.is_on

    @property
    def is_reliable(self) -> bool:
        """Whether checkpoints are on, and this node has not freed its own. Nodes may differ."""
        checkpoints = self._context.memory_checkpoints
        return checkpoints is not None and checkpoints.is_on and not checkpoints.is_given_up

    def is_due(self, step: int) -> bool:
        """Return whether `checkpoint` may copy this step. The answer is the same on all ranks."""
        checkpoints = self._context.memory_checkpoints
        return checkpoints is not None and checkpoints.is_due(step)

    @property
    def choice(self) -> CopyInterval | None:
        """See `MemorySchedule.choice`."""
        checkpoints = self._context.memory_checkpoints
        return None if checkpoints is None else checkpoints.schedule.choice

    @property
    def has_checkpoint(self) -> bool:
        """See `MemoryCheckpoints.has_checkpoint`."""
        checkpoints = self._context.memory_checkpoints
        return checkpoints is not None and checkpoints.has_checkpoint

    @property
    def newest_step(self) -> int:
        """The newest step with a memory checkpoint in this generation, or -1."""
        return self._agreed_step

    def has_begun(self, step: int) -> bool:
        """Return whether the newest memory checkpoint is of this step."""
        return self._newest_step == step

    def stop(self) -> None:
        """Stop making copies, because the tensors are about to be overwritten."""
        if self._context.memory_checkpoints is not None:
            self._context.memory_checkpoints.stop()

    def enter(self, generation: int, step: int) -> None:
        """Prepare the memory checkpoints from this step on, after `RankContext.divide`.

        They are on only if every rank has them.
        """
        context = self._context
        if (checkpoints := context.memory_checkpoints) is None:
            return
        options, rank, places = context.options, context.rank, context.places
        every = _common_interval([of_rank.checkpoint_every for of_rank in options])
        copy_every = _common_interval([of_rank.copy_every for of_rank in options])
        racks = [of_rank.rack for of_rank in options]
        faults = context.resume_point.faults
        if context.has_own_comparison and every:
            # With an interval of 1, each call of `checkpoint` makes a checkpoint.
            step, every, copy_every = step - 1, 1, int(copy_every != 0)
        checkpoints.enter(step, every, rank, places, generation, copy_every, racks, faults)
        self._newest_step = self._agreed_step = -1

    def begin(self, needed: ResumePoint | None) -> None:
        """Make a memory checkpoint now if a single fault would lose a shard. Collective.

        Args:
            needed: see `MemoryCheckpoints.keep_best`.
        """
        checkpoints, group = self._context.memory_checkpoints, self._context.group()
        if self._live.placement.num_shards > 1 and checkpoints is not None and checkpoints.is_on:
            of_all, sharding_id = partial(gather, group=group), self._live.placement.sharding_id
            checkpoints.keep_best(of_all, needed, sharding_id)
            self.checkpoint()

    def _to_copy(self) -> CommittedState | None:
        """Return the committed state, if it may become a checkpoint."""
        committed = self._live.committed
        if committed is None or self._live.is_behind:
            return None
        return committed if self._context.may_publish(committed.step) else None

    def note_step(self, step: int) -> None:
        """Measure the step that has just ended. This waits for no device and for no rank."""

    def note_commit_time(self, commit_s: float) -> None:
        """Do nothing."""

    def begin_training(self) -> None:
        """Begin to give up checkpoints under memory pressure. Call this after the restore."""
        if self._context.memory_checkpoints is not None:
            self._context.memory_checkpoints.begin_training()

    def keep_budget(self) -> None:
        """Give up the memory checkpoints for which the node has no room any more, now and until
        `end_training`. Call this after each commit."""
        checkpoints, committed = self._context.memory_checkpoints, self._live.committed
        if checkpoints is not None and committed is not None:
            checkpoints.keep_budget(committed.step)

    def end_training(self) -> None:
        """Give up no further checkpoint, because a recovery may count on it from now on."""
        if self._context.memory_checkpoints is not None:
            self._context.memory_checkpoints.end_watch()

    def finish(self) -> None:
        """Complete the copies in progress, because the train function has returned."""
        if self._context.memory_checkpoints is not None:
            self._context.memory_checkpoints.finish()

    def checkpoint(self) -> None:
        """Write the committed step to the memory of the node, if it is time. Collective."""
        checkpoints, committed = self._context.memory_checkpoints, self._to_copy()
        if checkpoints is None or committed is None:
            return
        while checkpoints.is_due(committed.step):
            if not self._agree_on_checkpoint(checkpoints, committed) and checkpoints.is_due(
                committed.step
            ):
                self._context.progress()
                time.sleep(POLL_S)

    def checkpoint_if_ready(self) -> None:
        """Write the committed step to the memory of the node, unless the previous copy is still on
        its way. The training waits only until the slots have their memory. Collective."""
        checkpoints, committed = self._context.memory_checkpoints, self._to_copy()
        if checkpoints is None or committed is None:
            return
        while checkpoints.is_on and self._newest_step != committed.step:
            self._agree_on_checkpoint(checkpoints, committed, is_extra=True)
            if not checkpoints.schedule.is_preparing:
                return
            self._context.progress()
            time.sleep(POLL_S)

    def checkpoint_now(self) -> None:
        """Write the committed step to the memory of the node, even if the training must wait for
        the memory or for the copy before. Collective. The extensions must allow a copy."""
        checkpoints, committed = self._context.memory_checkpoints, self._to_copy()
        while checkpoints and committed and self.is_on and self._agreed_step != committed.step:
            if not self._agree_on_checkpoint(checkpoints, committed, is_extra=True):
                self._context.progress()
                time.sleep(POLL_S)

    def _agree_on_checkpoint(
        self, checkpoints: MemoryCheckpoints, committed: CommittedState, *, is_extra: bool = False
    ) -> bool:
        """Begin a memory checkpoint if all ranks are ready, and return whether they are."""
        live, snapshot = self._live, committed.snapshot
        shards = [placement.shard for placement in live.placements]
        sizes = {shard: estimate_bytes(live.share_of(snapshot, shard)) for shard in shards}
        words = checkpoints.report(committed.step, sizes)
        of_all = Readiness(*self._context.reduce(words, Readiness.combine))
        begins = checkpoints.agree(committed.step, of_all, is_extra=is_extra)
        if begins and self._context.extensions.may_copy(committed.step):
            self._agreed_step = committed.step
            checks = {}
            if live.is_provisional and checkpoints.can_write:
                # The device still works, so queuing a kernel for each tensor costs nothing now.
                for shard in checkpoints.shards:
                    checks[shard] = self._context.extensions.check_copy(
                        live.part_of(snapshot, shard)
                    )
            self._context.settle()  # a wait for the device takes processor time, but is no cost
            began_s = time.thread_time()
            self.copy(committed.step, checks=checks)
            checkpoints.confirm()
            checkpoints.note_cost(time.thread_time() - began_s)
        return begins

    def copy(
        self,
        step: int,
        requests: Mapping[int, bytes] | None = None,
        *,
        checks: Mapping[int, Sequence[CopyCheck]] | None = None,
    ) -> list[int]:
        """Write a step to the memory of the node. All ranks call this at the same step.

        Only one rank of each node writes a shard. Every rank keeps its own small state.

        Args:
            requests: copy only these shards, and pass each to the writer process with its request.
            checks: those of the shards that have begun already.

        Returns:
            The shards of which this rank has begun a copy.
        """
        live = self._live
        checkpoints = self._context.memory_checkpoints
        if checkpoints is None:
            return []
        is_sharded = live.placement.num_shards > 1
        if is_sharded and not requests:
            self._newest_step = -1  # a copy for the disk has a slot of its own; see `ShardSlots`
        is_new = self.store_record(step)
        is_wanted = requests or (is_new and checkpoints.can_write)
        if not is_wanted or live.committed is None or not live.has_step(step):
            return []
        # A rank stores only one record for each step, and the first copy of the shards needs it. So
        # a copy after a section would lack the small state of the replicas.
        is_kept = is_new or not is_sharded
        labels, watch = live.labels_of(live.snapshot(step), "memory"), live.committed.watch
        begun = []
        requests, extensions = requests or {}, self._context.extensions
        for shard in requests or checkpoints.shards:
            part, request = live.part_to_store(step, shard), requests.get(shard)
            of_shard = (checks or {}).get(shard) or extensions.check_copy(part)
            if checkpoints.begin(
                labels[shard], part, request, watch=watch, is_kept=is_kept, checks=of_shard
            ):
                begun.append(shard)
        checkpoints.confirm()
        self._wait_if_written_early(step)
        return begun

    def store_record(self, step: int) -> bool:
        """Note that a memory checkpoint begins. Return whether the step is new."""
        self._context.settle()  # each copy begins here
        if self._context.memory_checkpoints is None or self._newest_step == step:
            return False
        self._newest_step = step
        return True

    def _wait_if_written_early(self, step: int) -> None:
        """Wait for the copies if the script may change parameters before its optimizer step."""
        if self._live.known_writes.early or self._context.resume_point.step + FIRST_STEPS > step:
            self._context.wait_for_copies()

    def copy_again(self, step: int) -> None:
        """Replace the memory checkpoint of a step without shards, after a section."""
        if self._newest_step == step:
            self._newest_step = -1
            self.copy(step)


def _common_interval(intervals: Sequence[int]) -> int:
    """Return the longest of the intervals that the ranks want, or 0 if a rank wants none."""
    return 0 if 0 in intervals else max(intervals)
