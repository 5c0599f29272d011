"""The epochs of `job.epochs`, and the repetition of an epoch that a fault has interrupted.

The script runs some code again that the restored state already includes: the code between
`job.protect` and the loop over the epochs, and the code before the batches of the current epoch.
This code must compute the same variables as the first time, and its changes to protected objects
must not count twice. So it gets the small state that the epoch began with. When the loop over the
batches begins, all protected objects return to the checkpoint. The model is newer than it was
the first time, so the saves of this code are skipped, and replace no file.

An epoch ends when the script asks for the next one. The last epoch of a loop ends with the next
loop over `job.epochs`, or when the train function returns. So a fault in the code after the loop
repeats the last batch, too. steps.py explains how an epoch ends.

An epoch is *cut short* if `max_steps` ends it, or if the script leaves both loops before the last
batch and returns. Such an epoch does not count as ended, so a later job skips none of its batches.

**A loop that the script has left stays ended,** also in a later job, until its limit changes. The
reason for a `break` may be in no protected object, and the script tests it only after a further
step. But a script that leaves the loop because of a stop wants to continue; see `TrainCall.finish`.
After a `return` within the loop, the code after the loop has never run, and does not run later.
"""

import ast
import dis
import inspect
import linecache
import math
import operator
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from types import FrameType
from typing import TYPE_CHECKING, Any

import torch
from msgspec.structs import replace
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from resilient.core.checks.liveness import has_return, loops_around
from resilient.core.data.base import BaseLoader
from resilient.core.data.beside.passes import PassGroup
from resilient.core.devices.generation import GenerationContext
from resilient.core.imports import instruction_at
from resilient.core.loop.context import ProcessContext
from resilient.core.loop.extension import CallExtensions, StepHooks
from resilient.core.loop.new_loaders import NewLoaders
from resilient.core.loop.steps import StepPhase, Steps
from resilient.core.protocol.model import ResumeKind
from resilient.core.setup import repeated_saves
from resilient.core.state.gather import distinct_words
from resilient.core.state.objects.protectable import Replicated
from resilient.core.state.small_state.record import EpochStart
from resilient.core.state.small_state.rng import Generators
from resilient.core.state.training import settings
from resilient.core.stderr import say
from resilient.errors import ConfigError, Interrupted

if TYPE_CHECKING:
    from resilient.core.loop.final_weights import FinalWeights

NAME = "job.epochs"
"""Name of the `Epochs` object among the protected objects."""


class AlreadyReturned(BaseException):
    """Ends a call of the train function, which had returned this value before. It also ends the
    runs of `resilient check`."""

    def __init__(self, value: Any = None) -> None:
        super().__init__()
        self.value = value


class EpochNumbers:
    """The numbers of the remaining epochs.

    Args:
        at_break: gets the frame that leaves a loop over them early, or None for an error. Each loop
            has an iterator of its own for this, because a progress bar may keep this object.
    """

    def __init__(
        self, numbers: Iterator[int], at_break: Callable[[FrameType | None], None]
    ) -> None:
        self._numbers, self._at_break = numbers, at_break

    def __iter__(self) -> Iterator[int]:
        try:
            for number in self._numbers:  # noqa: UP028  `yield from` would close them
                yield number
        except GeneratorExit:
            frame = _frame_of_loop(sys._getframe().f_back)
            self._at_break(frame if is_left_by_script(frame) else None)
            raise

    def __next__(self) -> int:
        return next(self._numbers)


class CountedEpochNumbers(EpochNumbers):
    """Epoch numbers that have a length, so a progress bar can show a total."""

    length = 0

    def __len__(self) -> int:
        return self.length


class Epochs(Replicated, StepHooks):
    """The loops over `job.epochs` in one call of the train function. This is a protected object.

    Attributes:
        num_ended: the number of epochs that have ended on every rank.
        loaders: the protected loaders.
        new_loaders: those that take their place in the current epoch.
        passes: those of the protected loaders, if one of them may repeat beside another one.
        first_positions: by the name of a loader, its `num_done` when its batches of the current
            epoch began in this call.
        has_returned: the train function has returned on every rank after the checkpoint.
        may_have_returned: the script has left the current epoch, and its loop has a `return`.
        is_finished: the training has ended in an earlier job, and runs only for its result.
        has_told_of_stop: `job.stop_requested` has returned True.
        has_ended_pass: a loop over a protected loader has come to its end in the current epoch.
        repeated_step: while the code before the batches runs again, the value that `job.step` had
            there the first time.
        repeated_rates: see `ScriptChanges.compare_rates`. Both are empty unless this code has run
            again in this call.
        shown_step: the value of `job.step` while a kept loader reads an earlier batch again.
        at_skipped_loop: is called in place of a loop that has ended before this call. It may raise
            `AlreadyReturned`.
    """

    def __init__(
        self,
        context: ProcessContext,
        generation_context: GenerationContext,
        steps: Steps,
        extensions: CallExtensions,
        final_weights: FinalWeights | None,
    ) -> None:
        self._extensions, self._final_weights = extensions, final_weights
        self.num_ended = 0
        self.loaders: list[BaseLoader] = []
        self.new_loaders = NewLoaders(steps, context.protected.rank_state)
        self.passes = PassGroup(
            lambda: self.is_in_epoch and steps.phase is not StepPhase.BEFORE_BATCHES,
        )
        self.first_positions: dict[str, int] = {}
        self._forbidden: tuple[str, int] | None = None  # see `forbid_training`
        self.repeated_step: int | None = None
        self.repeated_rates: tuple[settings.Settings, settings.Settings] = {}, {}
        self.shown_step: int | None = None
        self.at_skipped_loop: Callable[[], None] = lambda: None
        self._context, self._generation_context, self._steps = context, generation_context, steps
        self._protected, self._rank_state = context.protected, context.protected.rank_state
        self._result = self._protected.result
        self._replay, self._changes = context.protected.replay, context.protected.changes
        self._fields = context.protected.fields
        self.is_in_epoch = False
        self.is_in_loop = False  # the script has not asked for the epoch after the current one
        self._was_left = False  # the train function has returned without asking for it
        self._is_over = False  # it has done so for good, also in an earlier job
        self._max_steps: int | None = None  # of the loop in which the current epoch began
        self._loop = 0  # the number of the current loop over `job.epochs`, counted from 1
        self._total: int | None = None  # the arguments of the newest loop of the job
        self._total_steps: int | None = None
        self._lines: list[int] = []  # the line of each loop of the job in the script
        self._restored_loop = 0  # the loop in which the restored step was made
        self.has_returned = self.has_ended_pass = self.has_told_of_stop = False
        self.may_have_returned = self.is_finished = False
        self._knew_of_stop: bool | None = None  # at the `break` that has ended the current epoch
        self._start: EpochStart | None = None  # of the current epoch
        self._forward_hook: RemovableHandle | None = None
        self._skipped_saves = ExitStack()
        self._has_used_progress = False  # in the repeated code before the batches

    @property
    def are_restored(self) -> bool:
        """Whether the restored step was made in a loop over `job.epochs`."""
        return self._restored_loop > 0

    @property
    def newest(self) -> int:
        """The number of the current epoch. After the loop, it is that of the last one."""
        return max(self.num_ended - (not self.is_in_epoch), 0)

    @property
    def are_ahead(self) -> bool:
        """Whether the script has yet to come to its first loop over `job.epochs`."""
        return bool(self.loaders) and not self._loop

    @property
    def repeats_later_code(self) -> bool:
        """Whether code between two loops, or after the last one, may run again in this call."""
        return self._restored_loop > 1 or self.has_returned

    @property
    def repeats_code(self) -> bool:
        """Whether the restored state already includes the code that runs now."""
        is_before_loop = self.are_restored and not self.is_in_epoch
        return is_before_loop or self.repeated_step is not None

    @property
    def place(self) -> tuple[bool, bool]:
        """A value that changes when the batches of the epoch, or the loop, come to their end."""
        return self.has_ended_pass, self.is_in_loop

    @property
    def may_follow_signal(self) -> bool:
        """Whether the script had heard of a signal when it left its loop, or else by now."""
        if self._knew_of_stop is not None:
            return self._knew_of_stop
        return self.has_told_of_stop or self._context.client.has_handled_signal

    @property
    def _is_within_batches(self) -> bool:
        """Whether the job has already trained on batches of the current epoch."""
        return self.new_loaders.are_expected or any(loader.num_done for loader in self._leaders)

    @property
    def all_loaders(self) -> list[BaseLoader]:
        return self.loaders + self.new_loaders.loaders

    @property
    def _leaders(self) -> list[BaseLoader]:
        """The loaders whose end is that of the epoch."""
        return [loader for loader in self.all_loaders if not loader.is_beside]

    def has_made(self, num_steps: int) -> bool:
        """Return whether the current loop over the epochs ends after this number of steps."""
        return self.steps_left(num_steps) <= 0

    def steps_left(self, num_steps: float) -> float:
        """Return the most steps that the current loop makes after this number of them."""
        return math.inf if self._max_steps is None else self._max_steps - num_steps

    @property
    def _is_cut_short(self) -> bool:
        """Whether the current epoch has work left, with which a later loop continues."""
        if self._was_left and not self.has_ended_pass:
            return True  # even after the last batch, the code after the batches is missing
        is_whole = any(loader.is_at_end for loader in self._leaders)
        return (self.has_made(self._steps.step) or self._was_left) and not is_whole

    @property
    def _next_epoch(self) -> int:
        return self.num_ended + (self.is_in_epoch and not self._is_cut_short)

    def numbers(self, num_epochs: int | None, max_steps: int | None, line: int) -> Iterator[int]:
        """Return the iterator of `job.epochs`.

        Args:
            line: the line of the call in the script.
        """
        self._steps.check()
        try:
            num_epochs, max_steps = (
                None if limit is None else operator.index(limit)
                for limit in (num_epochs, max_steps)
            )
        except TypeError:
            raise ConfigError(
                f"job.epochs({num_epochs!r}, max_steps={max_steps!r}): the number of epochs or "
                "steps must be a whole number"
            ) from None
        numbers = self._run(num_epochs, max_steps, line)
        if num_epochs is None:
            return EpochNumbers(numbers, self._at_break)
        counted = CountedEpochNumbers(numbers, self._at_break)
        if not self._stays_ended(num_epochs, max_steps):
            counted.length = max(0, num_epochs - self._next_epoch)
        return counted

    def _run(self, num_epochs: int | None, max_steps: int | None, line: int) -> Iterator[int]:
        if not self.loaders:
            raise ConfigError(
                "job.epochs() needs a protected loader: call job.protect(model=model, "
                "optimizer=optimizer, loader=loader) before the loop, with a loader that "
                "job.loader() returned"
            )
        stays_ended = self._stays_ended(num_epochs, max_steps)
        self._enter_loop(num_epochs, max_steps, line)
        self.close()
        self._changes.keep_settings()
        if self._fields.of_script.scope is None:
            self._fields.of_script.begin()
        else:  # the next phase may need the memory of what the script has dropped
            self._fields.of_script.release_garbage()
        self._fields.set_anchor(f"loop {self._loop}")
        if self._loop <= self._restored_loop and not self._steps.has_stepped:
            is_last = self._loop == self._restored_loop and not (self.has_returned or stays_ended)
            is_within = self._is_within_batches and self._rank_state.epoch_start is not None
            self._rewind(is_early=is_last and is_within and self._continues(num_epochs, max_steps))
            if self._loop < self._restored_loop:
                self._replay.drop_added_groups()
                self._skip_saves()
                return
            if self.has_returned:
                self._skip_the_rest()
                self.at_skipped_loop()
                self.end_loop(is_sure=True)
                return
            if stays_ended:
                self.end_loop(is_sure=True)
                self.at_skipped_loop()
                return
        while self._continues(num_epochs, max_steps):
            self._end()
            self._max_steps = max_steps
            self._show_total(num_epochs, max_steps)
            self._begin()
            self.is_in_loop = True
            yield self.num_ended
            self.is_in_loop = False
        self.end_loop(is_sure=True)

    def _stays_ended(self, num_epochs: int | None, max_steps: int | None) -> bool:
        """Return whether the script has left the restored loop for good, and with these limits."""
        return self._is_over and (num_epochs, max_steps) == (self._total, self._total_steps)

    def _at_break(self, frame: FrameType | None) -> None:
        if frame is None:
            if self._final_weights is not None:
                self._final_weights.lose_loop()
            return
        self._knew_of_stop = self.may_follow_signal
        # Python ignores exceptions while it closes a generator. The next call of a method of the
        # job raises the error again.
        with suppress(Interrupted, ConfigError, RuntimeError):
            self.may_have_returned = _loop_has_return(frame)
            if self._steps.phase is not StepPhase.ENDED and not self._steps.has_failed_read:
                self.end_loop(is_sure=False)

    def end_loop(self, *, is_sure: bool) -> None:
        """Note that a training loop has ended, so the code after it may overwrite the state."""
        if self._final_weights is not None:
            if self.is_in_epoch:
                self._steps.end_batches()
            self._final_weights.end_loop(is_sure=is_sure)

    def _continues(self, num_epochs: int | None, max_steps: int | None) -> bool:
        num_steps = self._steps.step + self._steps.is_made
        if max_steps is not None and num_steps >= max_steps:
            return False
        return num_epochs is None or self._next_epoch < num_epochs

    def _show_total(self, num_epochs: int | None, max_steps: int | None) -> None:
        """Tell the agent how many steps the job will have made after this loop, if possible."""
        totals = [] if max_steps is None else [max_steps]
        if num_epochs is not None:
            left = [
                loader.steps_until(num_epochs) for loader in self.loaders if not loader.is_beside
            ]
            totals += [self._context.step + number for number in left if number is not None]
        if totals:
            self._context.page.set_total_steps(min(totals))

    def _skip_the_rest(self) -> None:
        """End the train function, because it has returned on every rank before. A rank was lost
        afterwards, for example while the last checkpoint was written.

        The restored state has the changes of the code after the loop. So this code runs again only
        if the script needs a return value.
        """
        own = (int(self._context.has_result or self.is_finished),)
        if (1,) not in (distinct_words(own, None) if self._generation_context.has_peers else {own}):
            raise AlreadyReturned

    def _enter_loop(self, num_epochs: int | None, max_steps: int | None, line: int) -> None:
        """Find out which loop of the job this is.

        Raises:
            ConfigError: the same loop had another number of epochs before the fault.
        """
        later = self._lines[self._loop :]
        self._loop += 1
        if line in later:  # this call may have skipped loops, such as a warm-up
            self._loop += later.index(line)
        elif not later:
            self._lines.append(line)
        before, is_restored = self._total, self._loop == self._restored_loop
        if is_restored and self._generation_context.resume_point.is_start:
            old = {"the number of epochs": before, "max_steps": self._total_steps}
            new = dict(zip(old, (num_epochs, max_steps), strict=True))
            self._changes.note(settings.differences(old, new))
        elif is_restored and before != num_epochs:
            raise ConfigError(
                f"job.epochs({num_epochs}) was job.epochs({before}) before the fault: give it the "
                "number of epochs of the whole training, which must not depend on files that the "
                "script writes"
            )
        if self._loop >= self._restored_loop:
            self._total, self._total_steps = num_epochs, max_steps

    def _begin(self) -> None:
        """Prepare for the code between `for epoch` and the loop over the batches."""
        self.is_in_epoch, self.has_returned, self.has_ended_pass = True, False, False
        self._is_over = self.may_have_returned = False
        self._knew_of_stop, self.first_positions = None, {}
        self._steps.begin_epoch()
        self.new_loaders.begin_epoch()
        self.passes.begin_epoch(self.num_ended)
        self._result.forget()
        self._replay.watch_writes()
        for extension in self._extensions:
            extension.begin_epoch(self.num_ended)
        start = self._rank_state.epoch_start if self._is_within_batches else None
        if start is None:
            self._start = self._replay.read_epoch_start(self._context.step)
            return
        self._start, self.repeated_step = start, start.step
        self._replay.repeat_epoch(start)

        self._skip_saves()

        def note_use(*_: Any) -> None:
            if not torch.compiler.is_compiling():
                hook.remove()
                self.note_use_of_progress()

        # A hook of the model itself would also get into its copies, and into pickles of it.
        hook = self._forward_hook = register_module_forward_pre_hook(note_use)

    def begin_repetition(self, generators: Generators) -> None:
        """Prepare for the code between `job.protect` and the first loop, which has run before.

        Args:
            generators: those at the end of the set-up. This code may draw a fixed random tensor.
                `job.epochs` then sets the generators to those of the restored step.
        """
        self._context.random_state.write(generators)
        self._replay.expect_repetition(is_unknown=self.repeats_later_code)
        self._replay.drop_added_groups()
        if not self._generation_context.resume_point.is_start:  # it may only export the model
            self._skip_saves()

    def approach_loop(self) -> None:
        """Prepare for the first loop over `job.epochs`, at the end of `job.protect`."""
        self._rank_state.before_record.append(self.new_loaders.keep_writes)
        self._replay.watch_writes()

    def before_optimizer(self, optimizer: Optimizer | None) -> None:
        if self.passes.members and (optimizer is not None or not self._steps.optimizers):
            self.passes.before_optimizer()

    def before_step_end(self) -> None:
        self.check_untrained()

    def _skip_saves(self) -> None:
        """Keep the code that runs again from saving the newer model, until `close`."""
        repeated_saves.skip(until=self._skipped_saves)

    def note_use_of_progress(self) -> None:
        """Note that the script uses the model or the step, which are newer in repeated code."""
        if self._start is None or self.repeated_step is None or self._has_used_progress:
            return
        self._has_used_progress = True
        if self._generation_context.resume_point.is_start:  # the rates so far are settings
            self._changes.read_rates(self._start, keeps_new=True)

    def may_train(self, place: str) -> bool:
        """Return whether the script may train on a new iterator over a protected loader.

        Otherwise the iterator only shows the batches of the epoch, as for `update_bn(loader)`.

        Args:
            place: the lines of the script that have created the iterator.

        Raises:
            ConfigError: the script is not in a loop over `job.epochs`.
        """
        if self._loop and not self.is_in_epoch:  # the loop had ended before this call
            return False
        if not self.is_in_epoch:
            raise ConfigError(
                "the loop over the protected loader must be in a loop over job.epochs(), so that "
                "training continues with the right epoch after a fault: write `for epoch in "
                "job.epochs(10):` instead of `for epoch in range(10):`. To train for a number of "
                "steps, write job.epochs(max_steps=1000). To look at a batch, do so before "
                "job.protect()"
            )
        if self._steps.phase is StepPhase.LAST_STEP and self._steps.is_made:
            self._steps.end_batches()
        if self._steps.is_after_batches:
            return False
        if self._steps.phase is not StepPhase.BEFORE_BATCHES:
            return True
        assert self._start is not None
        if self.repeated_step is not None and place in self._start.peeks:
            return False
        self._begin_batches(self._start)
        return True

    def forbid_training(self, name: str) -> None:
        """Allow no further optimizer step in this epoch, because the script has dropped its pass
        over this loader, and begins another one. An epoch has only one position in the data."""
        if self._forbidden is None:
            self._forbidden = name, self._steps.num_updates
        self.check_untrained()

    def check_untrained(self) -> None:
        """Raise ConfigError if the script has trained since `forbid_training`."""
        if self._forbidden is None:
            return
        steps, (name, num_updates) = self._steps, self._forbidden
        # Without a protected optimizer, each batch counts as a step.
        if steps.num_updates != num_updates or not steps.optimizers:
            line = (
                f"the script trains on a second iterator over {name} in the same epoch. Torch "
                "would begin again with the first batch, but an epoch has only one pass here. "
                f"Write `batches = iter({name})` once in each epoch, and `next(batches)` in each "
                "step. To begin again, go on to the next epoch of job.epochs()"
            )
            steps.leave_with(ConfigError(line))

    def _begin_batches(self, start: EpochStart) -> None:
        """Handle the end of the code before the batches."""
        self.close()
        self.passes.begin_batches()
        for loader in self.all_loaders:  # the rewind undoes what this does to protected objects
            loader.seek()
        self._fields.set_anchor("batches")
        if not self._is_within_batches or self._rank_state.epoch_start is None:
            drawn = start.generators.without(self._context.random_state.read())
            start = replace(start, generators=drawn, rates=self._changes.read_rates(start))
            self._rank_state.epoch_start = start
        elif not self._steps.has_stepped:  # the restored state has the changes of this code
            self.repeated_rates = self._changes.compare_rates(start)
            # Another rate is a new setting, unless it may follow from the newer model or step.
            if self._generation_context.resume_point.is_start:
                rates = self._changes.read_rates(start, keeps_new=not self._has_used_progress)
                self._name_late_rates(start)
                self._rank_state.epoch_start = replace(self._rank_state.epoch_start, rates=rates)
            self._rewind()
        self._replay.begin_batches()
        self._steps.begin_batches()

    def _name_late_rates(self, start: EpochStart) -> None:
        """Say which other rates of the code before the batches have no effect in this epoch."""
        changes = self._changes.describe_dropped_rates(start)
        if changes and self._generation_context.rank == 0:
            say(
                f"the code before the batches sets other values than when this epoch began: "
                f"{'; '.join(changes)}. They may follow from the newer job.step or model, which it "
                "has read first. So the old values hold until the next epoch. To change them now, "
                "set them before this code reads job.step or calls the model"
            )

    def has_only_peeked(self, place: str) -> None:
        """Note that the script has dropped an iterator, and is still before its batches."""
        assert self._start is not None
        self._start = replace(self._start, peeks=(*self._start.peeks, place))
        if self._steps.phase is not StepPhase.BEFORE_BATCHES:
            self._steps.begin_epoch()
            self._replay.watch_writes()

    def _end(self, *, has_returned: bool = False, is_stopped: bool = False) -> None:
        """End the epoch that has begun, if there is one."""
        if not self.is_in_epoch:
            return

        def advance(is_any_stopped: bool) -> None:
            # A later job repeats the beginning of an epoch that was cut short, as after a fault.
            if not (self._is_cut_short and has_returned):
                self._rank_state.epoch_start = None
            if not self._is_cut_short:
                self.num_ended += 1
                for loader in self.loaders:
                    loader.end_epoch()
                self.new_loaders.end_epoch()
            self.is_in_epoch, self.has_returned = False, has_returned
            self._is_over = self._was_left and not is_any_stopped

        self.close()
        self._replay.check_unseen_writes()
        self.check_untrained()
        self._steps.end_epoch(advance, flag=is_stopped, may_span=not has_returned)
        self._forbidden = None
        if not has_returned:
            self._steps.check()
            self._steps.run_between_steps()

    def finish(self, *, is_stopped: bool) -> None:
        """End the last epoch, because the train function has returned.

        Args:
            is_stopped: on this rank, a stop may be the reason.

        Raises:
            ConfigError: the function has not come to the loop in which the training was.
        """
        if 0 < self._loop < self._restored_loop:
            raise ConfigError(
                "the train function has returned before it came to the loop over job.epochs() in "
                "which the training was. Enter all loops in each call, also the finished ones"
            )
        self._was_left = self.is_in_loop
        self._end(has_returned=True, is_stopped=is_stopped)

    def advice_for_more(self) -> str:
        """Say how the script can go on with a training that has ended."""
        if self._is_over:
            return "change the limit of job.epochs(), because the script has left this loop early"
        return "give the script more epochs or steps"

    def close(self) -> None:
        """End the repetition of the code before the loop, or before the batches."""
        self._skipped_saves.close()
        self.repeated_step = None
        if self._forward_hook is not None:
            self._forward_hook.remove()

    def _rewind(self, *, is_early: bool = False) -> None:
        """Undo what the function has done to protected objects since they were restored."""
        self._replay.rewind_modules(is_early=is_early)
        self._replay.rewind_small_state()

    def state_dict(self) -> dict[str, Any]:
        return {
            "num_ended": self.num_ended,
            "loop": max(self._loop, self._restored_loop),
            "total": self._total,
            "total_steps": self._total_steps,
            "lines": self._lines,
            "has_returned": self.has_returned,
            "is_over": self._is_over,
            **self.new_loaders.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.num_ended = state["num_ended"]
        self._is_over = state["is_over"]
        self.new_loaders.load_state_dict(state)
        # A job that is started again from its last checkpoint may want to train for longer.
        is_same_job = self._generation_context.resume_point.kind is not ResumeKind.DURABLE
        self.has_returned = (state["has_returned"] and is_same_job) or self.is_finished
        self._restored_loop, self._lines = state["loop"], state["lines"]
        if self._loop < self._restored_loop:
            self._total, self._total_steps = state["total"], state["total_steps"]


def _loop_has_return(frame: FrameType) -> bool:
    """Return whether the loop that this frame leaves may have a `return`. Neither the instruction
    nor its line shows which statement leaves it, as the end of a `with` block comes in between."""
    with suppress(SyntaxError, ValueError):  # the file has changed
        tree = ast.parse("".join(linecache.getlines(frame.f_code.co_filename)))
        if loops := loops_around(tree, frame.f_lineno)[1]:
            return any(map(has_return, loops))
    return True  # without the source, only the stored value is certainly right


def _frame_of_loop(frame: FrameType | None) -> FrameType | None:
    while frame is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:
        frame = frame.f_back
    return frame


def is_left_by_script(frame: FrameType | None) -> bool:
    """Return whether the script drops an iterator because its loop is over, and not because of an
    exception or a call such as `next(iter(loader))`.

    `break` and `return` remove the iterator with an instruction of its own. `zip` and `islice` drop
    it in the instruction that asks for the next item. If the answer is wrongly False, the job
    notices the end of the loop only at the next call.

    Args:
        frame: the frame of the iterator. Generators between it and the loop are skipped.
    """
    if (frame := _frame_of_loop(frame)) is None:
        return False
    name = dis.opname[frame.f_code.co_code[instruction_at(frame.f_code, frame.f_lasti)]]
    return name in ("POP_TOP", "POP_ITER", "FOR_ITER", "END_FOR")
