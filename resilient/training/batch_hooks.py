"""The calls from the batches to the job, for example when the script requests the next batch.

Each `Batches`, `Stream` or `JobLoader` has its own `BatchHooks`. If the script has passed this
object to `job.protect`, each request for a batch commits the last step. Otherwise the batches are
for an evaluation, and commit nothing.
"""

from __future__ import annotations

from contextlib import suppress
from types import FrameType
from typing import TYPE_CHECKING

from resilient.errors import ConfigError, Interrupted
from resilient.training.loop_variables import count_on

if TYPE_CHECKING:
    from resilient.data.indexed import Batches
    from resilient.data.loader import JobLoader
    from resilient.data.stream import Stream
    from resilient.training.job import Job


class BatchHooks:
    """Connects one object that yields batches with the job.

    Attributes:
        batches: this object.
        protected: the script has passed it to `job.protect`.
        is_pending: the script has received a batch since the last commit.
        begins_pass: the script has begun a new iterator over the batches.
        is_last_step: the epoch has no batches left after the step that is committed next.
        is_peek: the script must not train on the newest batch, because the job has already trained
            on it. The script may only inspect the batch.
    """

    batches: Batches | JobLoader | Stream

    def __init__(self, job: Job) -> None:
        self._job = job
        self.protected = False
        self.is_pending = self.begins_pass = self.is_last_step = self.is_peek = False

    def begin_loop(self, frame: FrameType, num_done: int) -> None:
        """Handle the beginning of the loop over the batches of an epoch.

        Args:
            frame: the frame of the function with the loop.
            num_done: number of local batches of this epoch that the job has trained on before.
        """
        self._job._variables.watch(frame, has_batches=True)
        if not num_done:
            self._job._variables.begin_iterator(self, frame)
        # If the script reads several loaders at once, only the first one begins the loop.
        others = [hooks for hooks in self._job._batch_hooks if hooks is not self]
        self.begins_pass = not any(hooks.is_pending for hooks in others)
        if self.begins_pass and not self._job._committed:
            count_on(num_done)

    def repeats_peek(self, frame: FrameType) -> bool:
        """See `LoopVariables.repeats_peek`."""
        return self._job._variables.repeats_peek(frame)

    def end_loop(self) -> None:
        """Handle the end of this loop. The code after the epoch begins."""
        self._job._variables.end_batches()
        self._job._warn_of_missing_variables()
        self._job._sections.epochs.end_of_data()

    def is_commit_due(self) -> bool:
        """Return whether an optimizer has stepped since the last commit."""
        return self._job._is_commit_due()

    def end_early(self) -> None:
        """Handle a `break` out of this loop. The other batches of the epoch count as done."""
        if self.is_commit_due():
            self._job._variables.is_last_step = True
            self._job._commit()
        else:
            self._job._context.protected.end_section()
        # Python ignores exceptions while it closes the generator of the loader. The next call of
        # a `Job` method raises the error again.
        with suppress(Interrupted, ConfigError, RuntimeError):
            self.verify()
        self.end_loop()

    def verify(self) -> None:
        """Verify the state after the last batch, because scripts often save the model there."""
        if self.protected:
            self._job._check()
            self._job._verify()

    def check_accumulating(self) -> None:
        """Check the order of the calls when the loop requests a further batch for the same step.

        Raises:
            ConfigError: the optimizer has already stepped.
        """
        if self.protected and self.is_commit_due():
            raise ConfigError(
                "optimizer.step() was called too early, because more batches belong to this step: "
                "write `if loader.step_due:` before optimizer.step() and optimizer.zero_grad()"
            )

    def ask(self) -> None:
        """Handle the request for the next batch. It also comes if there is no batch left.

        Raises:
            Interrupted: the generation was aborted.
            ConfigError: the last batch had no optimizer step.
        """
        if self.protected:
            self._job._ask_for_batch(self)
        else:
            self._job._begin_call()
            self._job._check_in_evaluation()
            self._job._check_protected()

    def handed_out(self) -> None:
        """Note that the loop receives a batch now."""
        if self.protected:
            self.is_pending = True

    def loaded(self, began_ns: int, num_samples: int) -> None:
        """Measure the time for loading data.

        Args:
            began_ns: `time.perf_counter_ns()` at the beginning.
            num_samples: number of samples that were loaded.
        """
        if self.protected:
            self._job._clock.add_data(began_ns, num_samples)

    def check_interrupted(self) -> None:
        """Raise Interrupted if the generation was aborted. Called again and again during a wait for
        data."""
        if self.protected:
            self._job._check()
        else:
            self._job._check_in_evaluation()

    def progress(self) -> None:
        """Show the agent that this rank does not hang, while it skips data."""
        self._job._page.progress()

    def begin_microbatches(
        self, num_microbatches: int, num_microbatches_here: int, ranks: list[int] | None = None
    ) -> None:
        """Handle the beginning of the loop over the microbatches of a batch.

        Args:
            num_microbatches: number of microbatches in the batch, over all ranks.
            num_microbatches_here: number of microbatches on this rank.
            ranks: the ranks that have a microbatch. None: as many of the first ranks as there are
                microbatches.
        """
        if self.trains:
            self._job._gradients.begin_microbatches(num_microbatches, num_microbatches_here, ranks)

    def microbatch(
        self,
        index: int,
        is_last: bool,
        num_samples: float,
        num_total: float,
        num_previous: float,
        /,
    ) -> None:
        """Prepare the backward pass of the microbatch that the loop receives now.

        The arguments are those of `data.Hooks.microbatch`.
        """
        if self.trains:
            self._job._gradients.microbatch(index, is_last, num_samples, num_total, num_previous)

    def end_microbatches(self) -> None:
        """Handle the end of the loop over the microbatches of a batch."""
        if self.trains:
            self._job._gradients.end_microbatches()

    @property
    def trains(self) -> bool:
        """Whether the script may train on these batches. If it has protected other batches, these
        are for an evaluation, and there are no gradients."""
        return self.protected or not any(hooks.protected for hooks in self._job._batch_hooks)
