"""The usual kind of step, which the protected optimizers make with one update.

Hooks on these optimizers complete the gradients and cast the vote of the rank before any update.

A *pause* is an abort that loses no step. A rank carries it out just before its optimizer, when all
ranks have committed the step before. Its own state is still unchanged, and no other state can
change without its vote. With NCCL, another host may have run on behind its gate, and may be unable
to return. So the rank votes there, and pauses only if the vote shows that all ranks do. But a rank
whose device has failed a health check makes no further step, because this step may be wrong.

This gives up the gradients of one step. So if the pause has time, the rank first makes this step,
and pauses directly after its commit. If the body of the loop goes on there, it pauses as usual.
"""

from contextlib import ExitStack
from typing import Any

import torch
from torch.optim import Optimizer

from resilient.core.devices.device import is_capturing
from resilient.core.devices.gate import Gate, has_gate
from resilient.core.devices.generation import GenerationContext
from resilient.core.loop.context import ProcessContext
from resilient.core.loop.extension import StepStrategy
from resilient.core.loop.steps import StepPhase, Steps
from resilient.core.loop.votes import ABORT_WAIT_S
from resilient.core.patches import around, patch
from resilient.core.state.committed_step.closures import before_update
from resilient.core.torch_private.waits import never_compile
from resilient.errors import ConfigError

MAX_UNCOMMITTED = 300
"""Number of optimizer steps that are allowed before the first commit, or after the batches of an
epoch. In reinforcement learning, many optimizer steps can belong to one commit."""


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
        self._gate = Gate()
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

        Wrong gradients often cause such a skip. The commit would come too late, because the script
        may change its state before that, for example an average of the weights.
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
        was_open = steps.body.goes_on
        steps.body.end()
        if not steps.gradients.flush(optimizer):
            # The script may have caught the error of an exchange. Only the abort shows this.
            if steps.gradients.are_watched and steps.has_lost_connection:
                self._client.wait_abort(self._generation_context.generation, ABORT_WAIT_S)
            steps.check()
        if was_open:
            for hooks in steps.hooks:
                hooks.after_body()
        steps.notice_local_step()
        may_pause = not self.has_prepared and not steps.is_after_batches
        is_behind = self._live.is_behind  # so a pause waits for the next commit
        steps.votes.may_put_off_pause = steps.phase is StepPhase.STEPPING  # else it ends an epoch
        if may_pause and steps.commits.is_asked_to_pause:
            is_later = steps.votes.are_on_device or is_behind or steps.votes.put_off_pause()
            if self._client.is_unfit or not is_later:
                steps.commits.pause()
            steps.check()
        self.has_prepared = True
        if is_behind:  # the update can spoil no committed step, so it need not wait for a verdict
            steps.vote_for_step(optimizer, is_gated=True)
            return
        self._gate.detach()  # an error may have ended the last update
        is_usual = steps.phase is StepPhase.STEPPING and self._device.type == "cuda"
        is_gated = is_usual and has_gate(optimizer) and self._live.may_gate
        steps.vote_for_step(optimizer, is_gated=is_gated, may_pause=may_pause)
        if not is_gated:  # an optimizer before this one may have had a gate
            steps.settle()
        elif steps.votes.verdict is not None:
            self._gate.attach(optimizer, steps.votes.verdict)

    def _after_optimizer(self, optimizer: Optimizer, *_: Any) -> None:
        self._steps.num_updates += 1
        if not self.has_prepared:  # it has ignored its closure
            self._prepare_step(optimizer)
        self._gate.detach()
        if self._context.step == 0 or self._steps.is_after_batches:
            self._count_uncommitted()

    def _count_uncommitted(self) -> None:
        self._num_uncommitted += 1
        if self._num_uncommitted <= MAX_UNCOMMITTED:
            return
        if self._steps.is_after_batches:
            raise ConfigError(
                f"the optimizers made more than {MAX_UNCOMMITTED} steps after the batches of an "
                "epoch, where no step is committed. Train in the loop over the protected loader"
            )
        raise ConfigError(
            f"the optimizers made more than {MAX_UNCOMMITTED} steps before the first commit. Read "
            "the training data from a protected job.loader() instead of a DataLoader, or call "
            "job.commit() after each step"
        )

    def allow_more_updates(self) -> None:
        self._num_uncommitted = 0

    def after_commit(self) -> None:
        self._num_uncommitted, self.has_prepared = 0, False

    def close(self) -> None:
        self._gate.detach()
        self._undo.close()


# If a script compiles `optimizer.step`, torch would compile the vote again in each step.
never_compile(OptimizerHooks._prepare_step, with_callees=True)
