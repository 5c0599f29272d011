"""The usual kind of step, which the protected optimizers make with one update.

Hooks on these optimizers complete the gradients and cast the vote of the rank before any update.
"""

from contextlib import ExitStack
from typing import Any

import torch
from torch.optim import Optimizer

from resilient.core.devices.device import is_capturing
from resilient.core.devices.generation import GenerationContext
from resilient.core.loop.context import ProcessContext
from resilient.core.loop.extension import StepStrategy
from resilient.core.loop.steps import Steps
from resilient.core.loop.votes import ABORT_WAIT_S
from resilient.core.patches import around, patch
from resilient.core.state.training.closures import before_update
from resilient.core.torch_private.waits import never_compile
from resilient.errors import ConfigError

MAX_UNCOMMITTED = 300
"""Number of optimizer steps that are allowed before the first step ends, or after the batches of
an epoch. In reinforcement learning, many optimizer steps can belong to one step."""


class OptimizerHooks(StepStrategy):
    """Follows the protected optimizers in one call of the train function."""

    def __init__(
        self,
        steps: Steps,
        context: ProcessContext,
        generation_context: GenerationContext,
        device: torch.device,
    ) -> None:
        self._steps, self._client, self._live = steps, context.client, context.protected.live
        self._context, self._generation_context, self._device = context, generation_context, device
        self._num_uncommitted = 0
        self._undo = ExitStack()

    @property
    def is_made(self) -> bool:
        """Without a protected optimizer, each batch counts as a step."""
        return self._live.stepped if self._steps.optimizers else bool(self._steps.pending)

    def watch(self, optimizers: list[Optimizer]) -> None:
        for optimizer in optimizers:
            prepare = before_update(self._prepare_step)
            self._undo.enter_context(optimizer.register_step_pre_hook(prepare))
            self._undo.enter_context(optimizer.register_step_post_hook(self._after_optimizer))

    def begin(self) -> None:
        """Complete the gradients and vote also if a `GradScaler` skips the step of an optimizer.

        Wrong gradients often cause such a skip. The end of the step would come too late, because
        the script may start collectives of its own before that.
        """
        steps = self._steps

        def step(below: Any, scaler: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
            result = below(scaler, optimizer, *args, **kwargs)
            if optimizer in steps.optimizers:
                steps.gradients.flush(optimizer)
                steps.vote_for_step(optimizer)
            return result

        if self._generation_context.world_size > 1 or steps.gradients.custom is not None:
            patch(torch.amp.GradScaler, "step", around(step), until=self._undo)

    def _prepare_step(self, optimizer: Optimizer) -> None:
        """Make sure that all gradients of the step are complete and averaged, because a protected
        optimizer is about to use them. With a closure, this follows each of its calls."""
        if is_capturing(self._device):
            raise ConfigError(
                "a CUDA graph would replay optimizer.step() without the job: capture only the "
                "forward and the backward pass, for example with torch.cuda.make_graphed_callables"
            )
        steps = self._steps
        steps.reopen()
        if not steps.gradients.flush(optimizer):
            # The script may have caught the error of an exchange. Only the abort shows this.
            if steps.gradients.are_watched and steps.has_lost_connection:
                self._client.wait_abort(self._generation_context.generation, ABORT_WAIT_S)
            steps.check()
        steps.notice_local_step()
        self.has_prepared = True
        steps.vote_for_step(optimizer)

    def _after_optimizer(self, optimizer: Optimizer, *_: Any) -> None:
        self._steps.num_updates += 1
        if not self.has_prepared:  # it has ignored its closure
            self._prepare_step(optimizer)
        if self._context.step == 0 or self._steps.is_after_batches:
            self._count_uncommitted()

    def _count_uncommitted(self) -> None:
        self._num_uncommitted += 1
        if self._num_uncommitted <= MAX_UNCOMMITTED:
            return
        if self._steps.is_after_batches:
            raise ConfigError(
                f"the optimizers made more than {MAX_UNCOMMITTED} steps after the batches of an "
                "epoch, where the job counts no steps. Train in the loop over the protected loader"
            )
        raise ConfigError(
            f"the optimizers made more than {MAX_UNCOMMITTED} steps, and the job has counted none. "
            "Read the training data from a protected job.loader() instead of a DataLoader, or call "
            "job.commit() after each step"
        )

    def allow_more_updates(self) -> None:
        self._num_uncommitted = 0

    def after_step(self) -> None:
        self._num_uncommitted, self.has_prepared = 0, False

    def close(self) -> None:
        self._undo.close()


# If a script compiles `optimizer.step`, torch would compile the vote again in each step.
never_compile(OptimizerHooks._prepare_step, with_callees=True)
