"""Lets the optimizers change nothing in a skipped step, and gives this step a substitute batch."""

import functools
from contextlib import ExitStack
from typing import Any

import torch
from torch.optim import Optimizer

from resilient.core.loop.call import TrainCall
from resilient.core.loop.extension import CallExtension, Objects
from resilient.core.patches import around, patch
from resilient.core.protocol.events import WorkerRestored
from resilient.core.protocol.steps import next_run
from resilient.core.state.manifest import Mesh
from resilient.core.state.training.closures import closure_in
from resilient.core.torch_private.tensors import runs_step_hooks, update_cell_of
from resilient.errors import ConfigError
from resilient.ext.nan.messages import InheritedSkips, NanPrecautions
from resilient.ext.nan.roll_backs import check_skips
from resilient.ext.nan.skips import SkippedSteps


class Skipping(CallExtension):
    """The skipped steps in one call of the train function."""

    def __init__(self, call: TrainCall) -> None:
        self._context, self._steps, self._place = call.context, call.steps, call.generation_context
        self._skipped = call.context.protected.extensions[SkippedSteps]
        self._asked_at = -1  # the newest batch after which the script has read `job.is_skipped`
        self._patches = ExitStack()
        call.steps.substituted_steps = lambda step: next_run(self._skipped.steps, step)

    @property
    def is_skipped(self) -> bool:
        """Whether the job leaves out the batch of the step in progress."""
        return self._context.step in self._skipped and not self._steps.is_in_section

    def ask(self) -> bool:
        """Answer `job.is_skipped`."""
        self._asked_at = self._steps.num_batches
        return self.is_skipped

    def check_objects(self, objects: Objects) -> None:
        has_optimizer = any(isinstance(value, Optimizer) for value in objects.values())
        if (
            NanPrecautions.of(self._place.resume_point.precautions).all_skipped
            and not has_optimizer
        ):
            raise ConfigError("the job can skip a step only if job.protect() gets the optimizer")

    def before_restore(self, objects: Objects, mesh: Mesh | None) -> None:
        self._skipped.enter(self._place.resume_point)

    def restored(self, objects: Objects, step: int) -> None:
        check_skips(self._place.resume_point, self._skipped.loaded)
        if self._skipped.steps:
            for optimizer in self._steps.optimizers:
                self._allow_skips(optimizer)

    def describe_restore(self, report: WorkerRestored) -> WorkerRestored:
        """Tell the leader which steps the checkpoint of an earlier start skips."""
        if self._place.resume_point.is_start and self._place.rank == 0:
            return InheritedSkips.update(report, inherited=self._skipped.loaded)
        return report

    def _allow_skips(self, optimizer: Optimizer) -> None:
        """Let `optimizer.step()` run only its hooks and its closure in a skipped step.

        Raises:
            ConfigError: the class has got another method since torch has added the hooks.
        """

        def update(below: Any, called: Any, *args: Any, **kwargs: Any) -> Any:
            # All optimizers of a class share one cell.
            if called not in self._steps.optimizers or not self.is_skipped:
                return below(called, *args, **kwargs)
            closure = closure_in(args, kwargs)
            with torch.enable_grad():
                loss = None if closure is None else closure()
            self._skipped.rewind_buffers()  # before an average of the model reads them
            return loss

        def with_hooks(below: Any) -> Any:
            step = functools.partial(update, lambda _, *args, **kwargs: below(*args, **kwargs))
            return functools.partial(Optimizer.profile_hook_step(step), optimizer)

        if not runs_step_hooks(optimizer):  # a wrapper, whose inner optimizer shows the other steps
            patch(optimizer, "step", with_hooks, until=self._patches)
            return
        if (cell := update_cell_of(optimizer)) is None:
            raise ConfigError(
                f"the job cannot skip a step, because {type(optimizer).__name__}.step was "
                "replaced: give the new method functools.wraps"
            )
        patch(cell, "cell_contents", around(update), until=self._patches)

    def extend_step(self, *, is_long: bool, ends_epoch: bool) -> None:
        """Refuse a script that waits for the end of a skipped step, but never makes it."""
        is_endless = is_long or (ends_epoch and self._steps.strategy.ends_with_update)
        if is_endless and self._asked_at == self._steps.num_batches and self.is_skipped:
            raise ConfigError(
                f"step {self._steps.step} is skipped, and never ends: call optimizer.step() as "
                "usual, or write `if job.is_skipped: job.skip(); continue`"
            )

    def before_step_end(self) -> None:
        if self.is_skipped and not self._steps.strategy.has_prepared:
            self._skipped.rewind_buffers()

    def needs_checkpoint(self, step: int) -> bool:
        """A skipped step returns to the buffers of the checkpoint before."""
        return step in self._skipped

    def close(self) -> None:
        self._patches.close()
