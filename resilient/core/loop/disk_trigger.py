"""Decides which steps are written to disk while the job trains.

A step is written if it is a multiple of `--checkpoint-every` or of `--checkpoint-keep-every`, which
each rank can tell by itself, or if it is time. Clocks differ, so **only rank 0 looks at the time.**
It asks for a checkpoint with a bit in the vote of a step. All ranks have read this bit before their
next vote, and write the step of that vote. So a healthy step has no further collective or wait.
Rank 0 asks in the same way for the checkpoint of `resilient save`.

The time counts from the beginning of the newest checkpoint. Each node notes this moment in its
memory, which outlives the ranks. After a recovery, the ranks exchange these notes, and decide
together. They also do so at each check of `--verify-every`, because only its steps may be written.

**No later checkpoint counts until a step of `--checkpoint-keep-every` is on disk.** A fault can
cancel any write, and a job that continued from a later step could not make up for this one.

protocol/disk_interval.py has the pure rules: `disk_interval_s` and `is_time_for_disk`.
"""

import time

from resilient.core.devices.generation import GenerationContext
from resilient.core.loop.context import ProcessContext
from resilient.core.loop.votes import Votes
from resilient.core.protocol.disk_interval import (
    disk_interval_s,
    is_time_for_disk,
    time_between_faults_s,
)
from resilient.core.protocol.node_memory.disk_turns import DiskTurn, disk_cost_ns
from resilient.core.protocol.storage import (
    ClaimStatus,
    MayPersist,
    SaveEnded,
    SaveWanted,
    StoragePoint,
    StorageSettings,
)
from resilient.core.state.training.disk import WRITE_TIMEOUT_S, DiskSurvey
from resilient.notices import warn

_POLL_S = 0.1


class DiskTrigger:
    """The checkpoints on disk in one call of the train function.

    Attributes:
        written_step: that of the newest one that the ranks have begun, or -1.
    """

    def __init__(
        self, context: ProcessContext, generation_context: GenerationContext, votes: Votes
    ) -> None:
        self._context, self._generation_context, self._votes = context, generation_context, votes
        options, saver = StorageSettings.of(context.settings).checkpoints, context.protected.disk
        assert options is not None and saver is not None
        self._protected, self._options, self._saver = context.protected, options, saver
        self._considered_step = self.written_step = -1
        # A fault may have cancelled the newest checkpoint that was due.
        self._may_lack_checkpoint = generation_context.generation > 0
        self._is_open = False  # the ranks have not voted for the checkpoint of `written_step`
        self._kept_step = 0  # a step that is to be kept, and may still be on its way to the disk
        # The newest checkpoint lacks a section, or it is time, or a node was preempted.
        point = generation_context.resume_point
        self._is_overdue = options.is_regular and StoragePoint.of(point).is_overdue
        self._timer: _Timer | None = None  # None: only steps count
        self._wants_save = False  # rank 0 has yet to get the checkpoint of `resilient save` begun
        self._reported_step = -1  # that of the newest `SaveEnded`
        self._only_every = 0  # only multiples of this number may be written. 0: any step

    def begin_training(self) -> None:
        """Begin to measure the time, after the state was restored."""
        options, self._only_every = self._options, self._protected.context.verify_every
        if options.every_s != 0:
            self._timer = _Timer(self._context, self._generation_context, options.every_s)
        if not self._only_every and self._generation_context.world_size > 1:
            self._votes.request = self._at_vote

    def _at_vote(self, was_requested: bool) -> bool:
        """Take the request of the vote before, and return whether this rank makes one now."""
        self._is_overdue |= was_requested
        if was_requested and self._timer is not None:
            # If this rank dies after its vote, its successor must add its small state to the step.
            self._timer.announce(self._context.step + 1)
        return self._generation_context.rank == 0 and self._asks(num_ahead=2)

    def _asks(self, *, num_ahead: int) -> bool:
        """Return whether rank 0 asks for a checkpoint. num_ahead: see `_Timer.asks`."""
        timer, is_granted = self._timer, self._is_overdue
        is_time = timer is not None and timer.asks(num_ahead=num_ahead, is_granted=is_granted)
        return is_time or (self._wants_save and not is_granted)

    def before_step_end(self) -> None:
        """Check the claim to the directory. A single rank casts no votes, so it asks here."""
        self._context.client.notice(ClaimStatus).check()
        if self._generation_context.rank == 0 and not self._only_every:
            self._follow_save()
            if self._generation_context.world_size == 1:
                self._is_overdue |= self._asks(num_ahead=1)

    def _follow_save(self) -> None:
        """Find out whether `resilient save` needs a checkpoint, or report the end of its write."""
        self._wants_save, wanted = False, self._context.client.notice(SaveWanted)
        if (
            wanted.generation != self._generation_context.generation
            or not self._reported_step < wanted.step <= self._context.step
            or self._is_overdue
            or self._is_open
            or self._saver.is_writing()
        ):
            return
        self._wants_save = self.written_step < wanted.step
        if not self._wants_save:
            self._reported_step = self.written_step
            self._context.client.send(SaveEnded(wanted.generation, self.written_step))

    def is_due(self, step: int) -> bool:
        """Return whether `begin` may write this step. It is the same on all ranks."""
        is_checked = (
            self._timer is not None and self._only_every > 0 and step % self._only_every == 0
        )
        is_regular = step > 0 and step == self._options.newest_regular(step)
        return is_regular or is_checked or self._is_overdue

    def begin(self, step: int, *, is_needed: bool, replaces: bool) -> bool:
        """Prepare to write the state that was just read, and return whether it is time. Collective.

        Args:
            is_needed: write the step before the training goes on, unless the disk has it.
            replaces: the state takes the place of one for which the ranks have not voted.
        """
        if replaces and step == self.written_step:
            self._persist(step)
        elif step != self._considered_step:
            self._write_if_due(step)
        if is_needed and step not in (0, self.written_step):
            survey = self._saver.survey(step, lists=True)
            if not (survey.is_busy or survey.is_lost) and survey.newest_step < step:
                self._persist(step, waits=True)  # or a checkpoint of the next step would be skipped
        return self._is_open

    def confirm(self) -> None:
        """Write what `begin` has prepared. A second call does nothing."""
        if self._is_open:
            self._is_open, began_ns = False, time.monotonic_ns()
            self._saver.complete()
            if self._options.keeps(self.written_step):
                self._kept_step = self.written_step
            if self._timer is not None:
                turn = self._timer.turn
                cost_ns = turn.cost_ns + time.monotonic_ns() - began_ns
                self._timer.note(turn._replace(cost_ns=cost_ns))

    def writes_kept_step(self, step: int, *, waits: bool) -> bool:
        """Return whether a step before this one is to be kept, and not written yet. Collective.

        Args:
            waits: wait for the end of that write.
        """
        if not 0 < self._kept_step < step:
            return False
        if self._survey(step, lists=False, waits=waits).is_busy and not waits:
            return True
        self._kept_step = 0
        return False

    def postpone(self) -> None:
        """Write the next checkpoint instead of the one that `begin` has prepared."""
        self._is_open, self._is_overdue = False, self._is_overdue or self._is_open

    def _write_if_due(self, step: int) -> None:
        """Begin to write the step if it is time, or if the newest one that was due is missing."""
        self._considered_step, newest_due = step, self._options.newest_regular(step)
        is_regular = 0 < step == newest_due and self._protected.live.num_steps > 0
        if self._timer is not None:
            newest_due = max(newest_due, self._newest_timed(self._timer, step))
        is_due = is_regular or self._is_overdue
        self._may_lack_checkpoint &= newest_due > 0
        if not is_due and not self._may_lack_checkpoint:
            return
        # The next checkpoint makes up for any other step, but not for one that is to be kept.
        survey = self._survey(step, lists=not is_due, waits=self._options.keeps(step))
        if is_regular and survey.is_busy and self._generation_context.rank == 0:
            warn(
                "slow checkpoint",
                f"checkpoint of step {step} is skipped: the one before is still being written",
            )
        if survey.is_busy or survey.is_lost:
            self._may_lack_checkpoint |= survey.is_lost
            return
        self._may_lack_checkpoint = self._is_overdue = False
        if is_due or survey.newest_step < newest_due:
            self._persist(step)

    def _newest_timed(self, timer: _Timer, step: int) -> int:
        """Return the newest step that the time has made due. Collective after a recovery."""
        is_verified = self._only_every > 0
        if (is_verified or not timer.has_agreed) and timer.agree(looks_ahead=is_verified):
            self._may_lack_checkpoint = True
            timer.announce(step)
        return min(timer.turn.step, step)

    def _survey(self, step: int, *, lists: bool, waits: bool) -> DiskSurvey:
        """Find out whether a checkpoint can begin, or wait until it can. Collective."""
        survey = self._saver.survey(step, lists=lists)
        for _ in range(int(WRITE_TIMEOUT_S / _POLL_S) if waits else 0):
            if not survey.is_busy:
                break
            self._protected.context.progress()
            time.sleep(_POLL_S)
            self._context.check(self._generation_context.generation)
            survey = self._saver.survey(step, lists=lists)
        return survey

    def _persist(self, step: int, *, waits: bool = False) -> None:
        self._is_open = True
        options, self.written_step, began_ns = self._options, step, time.monotonic_ns()
        if self._context.client.notice(MayPersist).allowed:
            waits |= not options.is_regular  # such a job has no memory for copies that are written
            self._saver.persist(keep=options.keep, keep_every=options.keep_every, waits=waits)
        if self._timer is not None:
            self._timer.note(DiskTurn(step, began_ns, time.monotonic_ns() - began_ns))


class _Timer:
    """Knows the age and the cost of the newest checkpoint on disk.

    Attributes:
        turn: its step is the same on all ranks, once they have agreed.
        has_agreed: no rank knows of a newer checkpoint than this one.

    Args:
        given_s: the time of `--checkpoint-every`. None: the interval follows from the cost.
    """

    def __init__(
        self, context: ProcessContext, generation_context: GenerationContext, given_s: float | None
    ) -> None:
        self._ranks, self._given_s = context.protected.context, given_s
        checkpoints = self._ranks.memory_checkpoints
        self._memory = None if checkpoints is None else checkpoints.memory
        self._voted_ns = time.monotonic_ns()
        self._faults = generation_context.resume_point.faults
        self._copies = context.protected.memory
        self.has_agreed = generation_context.generation == 0
        known = None if self.has_agreed or self._memory is None else DiskTurn.noted_in(self._memory)
        self.note(known or DiskTurn(0, self._voted_ns, 0))

    def note(self, turn: DiskTurn) -> None:
        self.turn = turn
        if self._memory is not None:
            self._memory.set_schedule_note(turn)

    def announce(self, step: int) -> None:
        """Note that this step is to be written next."""
        self.note(self.turn._replace(step=step))

    @property
    def _cost_ns(self) -> int:
        return max(self.turn.cost_ns, 0 if self._memory is None else disk_cost_ns(self._memory))

    def _interval_s(self, cost_ns: int) -> float:
        world_size = self._ranks.world_size
        between_s = time_between_faults_s(
            self._faults, world_size, self.turn.step, self._copies.choice
        )
        return self._given_s or disk_interval_s(cost_ns / 1e9, world_size, between_s)

    def asks(self, *, num_ahead: int, is_granted: bool) -> bool:
        """Return whether this rank asks for a checkpoint. Call this once in each step.

        Args:
            num_ahead: if it does not, the next chance for a checkpoint is so many steps away.
            is_granted: a checkpoint begins at the end of this step already.
        """
        now_ns = time.monotonic_ns()
        step_s, self._voted_ns = (now_ns - self._voted_ns) / 1e9, now_ns
        age_s = 0.0 if is_granted else (now_ns - self.turn.began_ns) / 1e9
        if not is_time_for_disk(age_s, num_ahead * step_s, self._interval_s(self._cost_ns)):
            return False
        return self._memory is None or not self._memory.submitted()

    def agree(self, *, looks_ahead: bool) -> bool:
        """Return whether it is time by the notes of all nodes. Collective.

        Args:
            looks_ahead: the next chance is the next check of `--verify-every`. It is taken to be as
                far away as the newest checkpoint, which was made at an earlier check.
        """
        now_ns = time.monotonic_ns()
        own = self.turn.step, now_ns - self.turn.began_ns, self._cost_ns
        step, age_ns, cost_ns = self._ranks.reduce(own)
        self.note(DiskTurn(step, now_ns - age_ns, cost_ns))
        self.has_agreed, age_s = True, age_ns / 1e9
        return is_time_for_disk(age_s, age_s * looks_ahead, self._interval_s(cost_ns))
