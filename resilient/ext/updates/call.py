"""In an update, the old code keeps its state, and the new code is on probation."""

import threading
from contextlib import ExitStack
from typing import Any

from torch.optim import Optimizer

from resilient.core.loop.call import TrainCall
from resilient.core.loop.extension import CallExtension, Objects
from resilient.core.protocol.activity import Activity
from resilient.core.torch_private.waits import never_compile
from resilient.errors import ConfigError
from resilient.ext.updates.loading import CODE
from resilient.ext.updates.state import keep_for_update


class CodeOfCall(CallExtension):
    """Tells the code version where the set-up ends."""

    def end_set_up(self) -> None:
        CODE.end_set_up()


class KeepForUpdate(CallExtension):
    """A generation that only leaves the restored state in the memory of the node."""

    def __init__(self, call: TrainCall) -> None:
        self._call = call
        call.steps.reports_early = False  # the report ends this generation

    def restored(self, objects: Objects, step: int) -> None:
        """Keep the state, and raise Interrupted."""
        context, steps = self._call.context, self._call.steps
        is_kept = keep_for_update(context.protected)
        steps.leave_with(context.protected.context.refused_copy)
        steps.begin(step, hooks=[])
        if is_kept:  # or the next process would get a further copy
            context.protected.sources.give_up()
        context.page.act(Activity.PERSISTING)  # a change of the leader is no hang
        context.client.wait_abort(self._call.generation_context.generation, threading.TIMEOUT_MAX)
        steps.check()


class ProbationSteps(CallExtension):
    """The first steps of new code, of which nothing leaves the process."""

    def __init__(self, call: TrainCall) -> None:
        self._context, self._steps = call.context, call.steps
        self._has_optimized = False
        self._hooks = ExitStack()

    def begin_training(self, objects: Objects) -> None:
        for optimizer in self._steps.optimizers:
            self._hooks.enter_context(optimizer.register_step_post_hook(self._after_optimizer))

    def _after_optimizer(self, optimizer: Optimizer, *_: Any) -> None:
        if not self._has_optimized and not self._context.protected.context.may_publish(
            self._context.step
        ):
            # A gradient scaler always calls a fused optimizer, whose kernel leaves the step out.
            self._has_optimized = not getattr(optimizer, "found_inf", None)

    def before_step_end(self) -> None:
        """Let no rank end the last step of a probation before all states are known to be finite.
        Collective."""
        steps = self._steps
        if self._context.step + 1 != self._context.protected.context.first_public_step:
            return
        if steps.optimizers and steps.strategy.ends_with_update and not self._has_optimized:
            # A gradient scaler or the script would keep a NaN out of the state for ever.
            steps.leave_with(ConfigError("each optimizer step was left out: is the loss NaN?"))
        steps.check_state(waits=False)
        steps.votes.wait_for_all()

    def close(self) -> None:
        self._hooks.close()


# `optimizer.step` may be compiled.
never_compile(ProbationSteps._after_optimizer, with_callees=True)
