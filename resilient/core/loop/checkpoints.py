"""Takes the checkpoints, which are the only steps from which a job can continue.

**A checkpoint is the whole state of all ranks at the end of one loop body, and it counts after a
vote.** Between two checkpoints, a step only counts. `Checkpoints.take` reads the state and begins
its copies, and `Checkpoints.confirm` holds the vote that lets them count. The vote shows that every
rank has run the whole body, and that no collective has given wrong values; see votes.py.

A loop without a protected loader shows only its calls of `job.commit`. If code follows that call in
the body, the checkpoint stays *open* until the ranks come to their next optimizer step. A job that
continued from it earlier would skip this code.

The copy goes to the memory of the node. Until the next optimizer step, the tensors themselves are a
further copy, which a checksum guards. A stop or a resize therefore needs no room in host memory.

**All ranks take the same checkpoints.** Most reasons are known to all of them. A rank with a reason
of its own raises the flag in its vote before the optimizer. On CPUs, the ranks vote only for this,
and each vote says in which step the next one comes. So a wish is granted a few steps late. Slow
steps leave no time for that in a stop, so the ranks read the state after each of them.
"""

import os
import sys
import threading
import time
from collections.abc import Callable
from enum import IntFlag, auto
from typing import TYPE_CHECKING

from resilient.core import imports, on_demand
from resilient.core.devices.generation import GenerationContext
from resilient.core.devices.streams import side_streams
from resilient.core.gradients.averaging import Gradients
from resilient.core.loop.context import ProcessContext
from resilient.core.loop.extension import StepListeners
from resilient.core.loop.forecast import Forecast
from resilient.core.loop.tasks import Recurring
from resilient.core.loop.votes import Votes
from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.storage import StorageSettings
from resilient.core.state.small_state.rank_state import is_comparison_due
from resilient.core.state.training.live import FIRST_STEPS
from resilient.core.stderr import say

if TYPE_CHECKING:
    from resilient.core.loop import disk_trigger
else:
    disk_trigger = on_demand.module("resilient.core.loop.disk_trigger")

SLOW_SHARE = 1 / 15
"""A step is slow if it takes more than this share of `--shutdown-timeout`. A wish takes up to three
steps, and a pause must end within a third of that time."""

_VOTE_EVERY_S, _MAX_STEPS_WITHOUT_VOTE = 0.1, 16
"""The distance between two votes on CPUs. The second limit holds if the steps become slow."""

_NEAR_FAULT = 2
"""The steps on each side of the newest fault that get a checkpoint. If the fault comes again, the
job then has the last good step, to search it for a NaN or to write it to disk."""


class _Says(IntFlag):
    """What a rank tells the others in the vote for a checkpoint."""

    PAUSE = auto()
    STOP = auto()
    SLOW = auto()


class Checkpoints:
    """The checkpoints of one call of the train function.

    A step has the number that `job.step` has after it.

    Attributes:
        disk: None if the job has no checkpoint directory.
        wishes: each returns whether this rank wants a checkpoint soon.
        needed_step: the training waits until this step is in memory and, without room, on disk.
        must_stop: the script has called `job.stop` on this rank.
        step: that of the newest checkpoint, or of the resume point. -1: it was dropped.
        is_open: the ranks have not voted for this checkpoint yet.
        is_slow: some rank had slow steps before the newest checkpoint.
    """

    def __init__(
        self,
        context: ProcessContext,
        place: GenerationContext,
        votes: Votes,
        gradients: Gradients,
        tasks: Recurring,
    ) -> None:
        self.disk: disk_trigger.DiskTrigger | None = None
        if StorageSettings.of(context.settings).checkpoints is not None:
            self.disk = disk_trigger.DiskTrigger(context, place, votes)
        self.wishes: list[Callable[[], bool]] = []
        self.needed_step: int | None = None
        self.must_stop = self.is_open = self.is_slow = False
        self.step = place.resume_point.step
        self.forecast, self.hooks = Forecast(), StepListeners()
        self._context, self._place, self._votes = context, place, votes
        self._gradients, self._tasks = gradients, tasks
        self._protected, self._memory = context.protected, context.protected.memory
        fault_steps = place.resume_point.faults.steps
        newest = fault_steps[-1] if fault_steps else -_NEAR_FAULT
        self._near_fault = range(newest - _NEAR_FAULT, newest + _NEAR_FAULT + 1)
        self._compared_step = max(1, self.step)
        self._reported_step = -1
        self._step_s = 0.0  # the time of the newest step
        self._ended_s = time.monotonic()  # its end
        self._voted = 0, 0.0  # the step and the time of the newest vote before an optimizer

    # ------------------------------------------------------------ when

    def note_step(self) -> None:
        """Measure the step that has just ended."""
        now_s = time.monotonic()
        self._step_s, self._ended_s = now_s - self._ended_s, now_s
        self.name_changes()

    def name_changes(self) -> None:
        """Say once how the script differs from the checkpoint of an earlier start."""
        if (changes := self._protected.changes.take()) and self._place.rank == 0:
            step = self._place.resume_point.step
            say(f"changed since the checkpoint of step {step}: {'; '.join(changes)}")

    def is_wanted(self, step: int) -> bool:
        """Return whether this step gets a checkpoint outside of the interval. All ranks agree."""
        point = self._place.resume_point
        is_wished = self._votes.is_flagged if self._place.has_peers else self.has_wish()
        return (
            is_wished
            or self.step < 0
            or step <= max(point.step + FIRST_STEPS, self._protected.context.first_public_step)
            or step in (point.report_step, self.needed_step)
            or step in self._near_fault
            or is_comparison_due(step)
            or self.forecast.has_section(step)
            or any(self._tasks.due(step))
            or (self.disk is not None and self.disk.is_due(step))
            or any(is_needed(step) for is_needed in self.hooks.needs_checkpoint)
        )

    def is_due(self, step: int) -> bool:
        """Return whether the interval or the pace of the steps asks for a checkpoint."""
        return self.is_slow or self._memory.is_due(step)

    def is_put_off(self, step: int) -> bool:
        """Return whether a checkpoint that is due is left out, because it would have to wait for
        the write of a step that is to be kept. Collective."""
        if self.disk is None or self._must_copy(step):
            return False
        return self.disk.writes_kept_step(step, waits=False)

    def is_expected(self) -> bool:
        """Return False if the step in progress will probably get no checkpoint."""
        step = self._context.step + 1
        return self.step == step - 1 or self.is_due(step) or self.forecast.next_step(step) <= step

    def has_wish(self) -> bool:
        """Return whether this rank raises its flag in the vote before the optimizer."""
        # The flags of the devices are read a step later. A single rank asks after its step.
        num_ahead = 1 + self._votes.are_on_device if self._place.has_peers else 0
        step = self._context.step + num_ahead
        may_stop = self._says() or self._context.client.has_stop_notice
        has_slowed = self._has_slow_step and not self.is_slow
        is_foreseen = self.forecast.next_step(step) <= step
        return bool(is_foreseen or may_stop or has_slowed or any(wish() for wish in self.wishes))

    def propose_vote(self) -> int:
        """Return the step in which this rank wants to vote next."""
        step, now_s = self._context.step + 1, time.monotonic()
        (last_step, last_s), self._voted = self._voted, (step, now_s)
        num_steps = (step - last_step) * _VOTE_EVERY_S / max(now_s - last_s, 1e-6)
        latest = min(step + _MAX_STEPS_WITHOUT_VOTE, self.forecast.next_step(step))
        return int(min(step + num_steps, latest))

    def _says(self) -> _Says:
        client, says = self._context.client, _Says(0)
        if client.paused_generation == self._place.generation:
            says |= _Says.PAUSE
        if self.must_stop or client.deferred_exit is not None:
            says |= _Says.STOP
        return says

    @property
    def _has_slow_step(self) -> bool:
        return self._step_s > SLOW_SHARE * self._context.grace_s

    # ------------------------------------------------------------ how

    def take(self, *, is_wanted: bool = True, is_open: bool | None = None) -> None:
        """Take a checkpoint of the step that has ended, in place of an open one. Collective.

        Args:
            is_wanted: copy it to the memory of the node, even if the interval does not ask for it.
            is_open: the body of the loop goes on, so the caller must call `confirm` later. None:
                it has ended on all ranks.
        """
        protected, step = self._protected, self._context.step
        self._context.check(self._place.generation)
        self._votes.confirm()  # a collective after the optimizer may have written wrong values
        if self.disk is not None:
            self.disk.writes_kept_step(step, waits=True)
        began_s, is_lost, stops = time.monotonic(), 0, 0
        if is_open is not None:  # the ranks may call `job.commit` at different places
            own = [is_open, not protected.live.lasts_until_optimizer, self._stops]
            any_open, is_lost, stops = protected.context.reduce(own)
            is_open = bool(any_open)
            is_wanted |= is_open and bool(is_lost)  # the tensors will not last until the vote

        # The state is read by reference. Checksums show whether it changes before it is copied.
        with side_streams.reading():
            protected.read_state()
        was_open, self.step, self.is_open = self.is_open, step, True
        self._report(step)
        for hooks in self.hooks:
            hooks.after_read()

        # A copy stands for all replicas of its shard, so they must be equal.
        if step > self._compared_step and (
            is_comparison_due(step) or protected.replicas.digests_differ()
        ):
            self._compared_step = step
            self.compare_ranks()
        protected.live.store_record()

        # After the return, the leader has the state written from the tensors.
        is_written = False
        if not protected.result.is_returning and protected.context.may_copy(step):
            is_written = self._begin_on_disk(step, replaces=was_open)
            self._memory.copy(is_wanted=is_wanted, waits=self._must_copy(step))
        if not is_open or (is_lost and stops):
            self.confirm()
        elif is_lost and is_written and self.disk is not None:  # a host may have no other copy
            self._votes.wait_for_all()
            self.disk.confirm()
        self._memory.note_cost(time.monotonic() - began_s)

    @property
    def _stops(self) -> bool:
        return _Says.STOP in self._says()

    def _must_copy(self, step: int) -> bool:
        """Return whether the job counts on a copy of this very step."""
        return step == self.needed_step or self._protected.context.verify_every > 0

    def _begin_on_disk(self, step: int, *, replaces: bool = False) -> bool:
        """Begin a checkpoint on disk if it is time, and return whether it is. Collective."""
        if any(self._tasks.due(step)):
            return False  # the checkpoint is taken again after them
        # Without a copy in memory, a stop after the batches of an epoch would find no recent step.
        is_needed = step == self.needed_step or self.forecast.is_before_end(step)
        has_copy = self._memory.is_on or self._protected.live.keeps_copy
        is_needed = not has_copy and any(self._protected.context.reduce([is_needed]))
        return self.disk is not None and self.disk.begin(
            step, is_needed=is_needed, replaces=replaces
        )

    def copy_restored(self) -> None:
        """Make the copies of the restored step that a fault has prevented. Collective."""
        step, protected = self.step, self._protected
        if step and protected.context.may_copy(step) and not protected.live.has_read:
            self._begin_on_disk(step)
            if self._must_copy(step):
                self._memory.copy(is_wanted=True, waits=True)
            if self.disk is not None:
                self.disk.confirm()

    def confirm(self) -> None:
        """Vote for the open checkpoint, and let it count. Collective.

        Raises:
            Interrupted: there was a fault, or the ranks pause here.
        """
        own = self._says() | _Says.SLOW * self._has_slow_step
        says = _Says(self._votes.exchange_flags(own))
        self.is_open, self.is_slow = False, _Says.SLOW in says
        self._protected.confirm()
        if self.disk is not None:
            self.disk.confirm()
        if not says & (_Says.PAUSE | _Says.STOP):
            return
        is_returning = self._protected.result.is_returning
        if not is_returning:
            self._memory.copy(is_wanted=True)
        self._votes.wait_for_all()  # an abort must not end the first vote of a slower rank
        if _Says.STOP not in says and not is_returning:
            self._context.client.paused_generation = generation = self._place.generation
            self._context.client.abort(generation)
            self._context.check(generation)

    def drop_open(self) -> None:
        """Let the next step have a checkpoint instead of the open one, which lacks the changes of
        a section. A rank whose section has failed must not wait for the others to take it again."""
        if self.is_open:
            self.step, self.is_open = -1, False
            self._memory.discard()
            if self.disk is not None:
                self.disk.postpone()

    def stop_if_due(self) -> None:
        """Carry out `job.stop` or the exit of a signal handler, if the newest step is safe."""
        if not self._stops or self.is_open or self.step != self._context.step:
            return
        if (deferred := self._context.client.deferred_exit) is not None and deferred.code:
            raise deferred  # an exit without a code is a stop
        self.stop()

    def stop(self) -> None:
        """End the job, so that its next start continues from the newest checkpoint."""
        client, generation = self._context.client, self._place.generation
        client.send(ev.DrainRequested(0))
        client.wait_abort(generation, threading.TIMEOUT_MAX)
        self._context.check(generation)
        sys.exit(os.EX_TEMPFAIL)  # there is no agent

    def close(self) -> None:
        """Release the objects of the script."""
        self.hooks, self.wishes = StepListeners(), []

    def take_last(self) -> None:
        """Let a checkpoint have the result, because the train function has returned. Collective."""
        protected = self._protected
        if self.step != self._context.step:
            self.take()
        elif any(protected.context.reduce([protected.result.is_newer])):
            protected.live.num_sections += 1
            self.take()
        else:
            self.confirm()

    def compare_ranks(self) -> None:
        """Find out which small values and which tensors differ between the ranks. Collective."""
        self._votes.confirm()
        for hooks in self.hooks:
            hooks.check_state(waits=False)  # or replicas that differ by a NaN would become shards
        for hooks in self.hooks:
            hooks.before_comparison()
        self._protected.replicas.compare_tensors(has_ddp=self._gradients.has_ddp)
        self._protected.replicas.compare_ranks()

    def _report(self, step: int) -> None:
        """Tell the agent of the steps for which the leader waits."""
        client, place = self._context.client, self._place
        if step in (place.resume_point.step, self._reported_step):
            return
        is_first = self._reported_step < 0
        if is_first or step in (
            place.resume_point.report_step,
            self._protected.context.first_public_step,
        ):
            self._reported_step, num_bytes = step, self._protected.num_bytes
            client.send(ev.WorkerStepped(wire.SELF, place.generation, step, num_bytes))
        if is_first and place.local_rank == 0:
            client.send(wire.Imported(*imports.report()))
