"""Undoes the effects of the code that runs again after a fault.

The train function is called again from its top, so the code between `job.protect()` and the first
batch runs a second time. The restored step already includes its effects.
"""

from contextlib import ExitStack
from dataclasses import replace

from resilient.core.state.checkpoint_state import NOTHING, PARAMETERS, CheckpointState
from resilient.core.state.objects import pruning
from resilient.core.state.small_state.record import EpochStart
from resilient.core.state.snapshot import Tensors, local_of
from resilient.core.state.training import settings
from resilient.core.state.training.changes import ScriptChanges
from resilient.core.state.training.context import RankContext
from resilient.core.state.training.live import LiveState, host_copies
from resilient.errors import CheckpointMissing


class Replay:
    """Watches the code before the batches of an epoch, and rewinds the state after it."""

    def __init__(self, context: RankContext, live: LiveState, changes: ScriptChanges) -> None:
        self._context = context
        self._live = live
        self._changes = changes
        self._saved: Tensors = {}  # see `expect_repetition`
        self._has_unseen = False  # only the marks have checked the code that has run again
        self._patches = ExitStack()

    def release(self) -> None:
        """Undo the writes of code that was interrupted, and free what was saved for this."""
        if self._live.checkpoint is not None:
            self.undo_writes(self._live.checkpoint)
        self._saved, self._has_unseen = {}, False
        self._patches.close()

    def rewind_rng(self) -> None:
        """Set the random number generators back to the checkpoint, when the first batch is
        requested.

        After a fault, the train function may draw random numbers again before its loop. A run
        without a fault would not do this, so it must not change the training.
        """
        live = self._live
        if live.checkpoint is not None and not live.num_steps:
            live.rank_state.rewind_generators()

    def rewind_small_state(self) -> None:
        """Restore the generators, schedulers, hyperparameters and other small objects to the
        checkpoint. Parameters, buffers and the state of optimizers stay as they are."""
        live = self._live
        self.rewind_rng()
        checkpoint, registry = live.checkpoint, live.registry
        if checkpoint is not None and registry is not None and not live.num_steps:
            registry.restore_others(checkpoint.snapshot)
            live.rank_state.rewind_values(checkpoint.snapshot)
            live.accept_scalers()
            if self._changes.new_settings:
                settings.apply(self._changes.new_settings, schedules := registry.read_schedules())
                registry.write_schedules(schedules)

    def watch_writes(self) -> None:
        """Find out whether the following code writes to the tensor state, until `begin_batches`."""
        live = self._live
        self._context.wait_for_copies()
        if live.checkpoint is not None and not live.checkpoint.has_marks:
            live.checkpoint.mark()

    def expect_repetition(self, *, is_unknown: bool) -> None:
        """Prepare for `rewind_modules`, because code runs again that the restored step includes.

        Usually this code is known not to write to the tensor state. Otherwise the tensors to which
        it writes are copied to the host.

        Args:
            is_unknown: the code was not watched the first time, so it may change parameters.
        """
        live = self._live
        assert live.checkpoint is not None
        pruning.allow_second_removal(until=self._patches)
        extent = max(live.known_writes.before_batches, PARAMETERS if is_unknown else NOTHING)
        tensors = live.checkpoint.tensors(extent).items()
        self._saved = {key: local_of(tensor).to("cpu", copy=True) for key, tensor in tensors}

    def rewind_modules(self, *, is_early: bool = False) -> None:
        """Restore the modules and the state of the optimizers to the checkpoint.

        Args:
            is_early: another call or `check_unseen_writes` follows, which reads the whole state.

        Raises:
            CheckpointMissing: the code has written to tensors, although it did not the first time.
                The next generation gets them from elsewhere, and expects these writes.
        """
        live = self._live
        live.follow_modules()
        checkpoint, registry = live.checkpoint, live.registry
        if checkpoint is None or registry is None:
            return
        self.undo_writes(checkpoint)
        self._has_unseen = is_early and not checkpoint.is_dirty
        if not self._has_unseen:
            self._refuse_writes(checkpoint, checkpoint.written())
        # The optimizers would use the memory of the copy.
        states = checkpoint.snapshot.states
        states = host_copies(states, {}) if live.keeps_copy else states
        registry.undo_pruning(checkpoint.snapshot.buffers)
        registry.restore(replace(checkpoint.snapshot, states=states))
        checkpoint.mark()

    def check_unseen_writes(self) -> None:
        """Complete an early `rewind_modules`, because the script has left out its batches.

        The writes that the marks show are newer than that call, and count.
        """
        if self._has_unseen and (checkpoint := self._live.checkpoint) is not None:
            self._has_unseen = False
            if not checkpoint.is_dirty:
                self._refuse_writes(checkpoint, checkpoint.written() - checkpoint.take_marks())

    def _refuse_writes(self, checkpoint: CheckpointState, written: set[str]) -> None:
        if written:
            self._live.known_writes.learn(before_batches=checkpoint.extent_of(written))
            checkpoint.is_dirty = True
            raise CheckpointMissing(
                "the code between job.protect() and the batches has written to parameters or "
                "optimizer state, which it did not before the fault: load weights before "
                "job.protect()",
                rank=self._context.rank,
                step=checkpoint.step,
            )

    def begin_batches(self) -> None:
        """End the watch of `watch_writes`. Changes that were not undone belong to the next step."""
        self._saved = {}
        if self._live.checkpoint is not None:
            self.undo_writes(self._live.checkpoint)

    def undo_writes(self, checkpoint: CheckpointState) -> None:
        """Take the marks, learn from them, and write back what was saved."""
        if not checkpoint.has_marks:
            return
        touched, tensors = checkpoint.take_marks(), checkpoint.tensors()
        self._live.known_writes.learn(before_batches=checkpoint.extent_of(touched))
        for key in checkpoint.watch.written({key: tensors[key] for key in self._saved}):
            if (local := local_of(tensors[key])).shape == self._saved[key].shape:
                local.copy_(self._saved[key])
        if checkpoint.watch.written({key: tensors[key] for key in touched - self._saved.keys()}):
            checkpoint.is_dirty = True  # this is no early write of the next step

    def drop_added_groups(self) -> None:
        """Remove what the script has added to the optimizers after `protect`, because the code
        that adds it may run again. The `rewind` methods undo this."""
        if self._live.registry:
            for entry in self._live.registry.optimizers:
                entry.drop_added()

    def read_epoch_start(self, step: int) -> EpochStart:
        """Return the small state, because an epoch begins."""
        live = self._live
        assert live.registry is not None
        return live.rank_state.read_epoch_start(step, live.registry.read_schedules())

    def repeat_epoch(self, start: EpochStart) -> None:
        """Return to the small state with which an epoch began. The `rewind` methods undo this."""
        live = self._live
        assert live.registry is not None
        settings.apply(
            self._changes.new_settings or {}, schedules := live.rank_state.repeat_epoch(start)
        )
        live.registry.write_schedules(schedules)
