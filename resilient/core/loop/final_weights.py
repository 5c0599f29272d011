"""Finds the moment at which a training is over, so that its last checkpoint holds its result.

Many scripts load their best weights at the end, for a test or an export. A checkpoint with these
weights and the optimizer of the last step would be a state that the training has never had. So the
state is set aside at each moment after which no step may follow; see `KeptResult.keep`:

* a loop over `job.epochs` or around `job.commit` ends, or a framework ends its training
* the script calls `load_state_dict` of an optimizer or of a trained module, except in a task

If the script overwrites its parameters in another way after its last checkpoint, the job says that
its last step is not on disk; see `KeptResult.end_function`.
"""

import sys
import traceback
from contextlib import ExitStack, suppress
from typing import Any

from torch import nn

from resilient.core.loop.context import ProcessContext
from resilient.core.loop.steps import StepPhase, Steps
from resilient.core.patches import around, patch
from resilient.core.state.watch import WriteWatch
from resilient.errors import ConfigError, Interrupted


class FinalWeights:
    """The result of one call of the train function, in a job with a checkpoint directory."""

    def __init__(self, context: ProcessContext, steps: Steps) -> None:
        self._context, self._protected, self._steps = context, context.protected, steps
        self._result = self._protected.result
        self._loop_ended_at = -1  # the step after which the newest loop has ended
        self._loads: dict[int, int] = {}  # the first step with a load, by its place in the script
        self._at_error: tuple[int, WriteWatch] | None = None  # see `lose_loop`
        self._undo = ExitStack()

    def watch_loads(self) -> None:
        """Notice the calls of `load_state_dict` until `close`.

        A hook of the model itself would also get into its copies, and into pickles of it.
        """

        def load_state_dict(original: Any, module: nn.Module, *args: Any, **kwargs: Any) -> Any:
            if self._trains(module):
                self._before_load()
            return original(module, *args, **kwargs)

        patch(nn.Module, "load_state_dict", around(load_state_dict), until=self._undo)
        for optimizer in self._steps.optimizers:
            hook = optimizer.register_load_state_dict_pre_hook(lambda *_: self._before_load())
            self._undo.callback(hook.remove)

    def _before_load(self) -> None:
        """Set the state aside at the first call of `load_state_dict` after a step.

        If the same line of the script has made this call after an earlier step, it belongs to the
        training. It is ignored then, because each call would copy the parameters.
        """
        if not self._may_be_over():
            return
        step = self._steps.step + self._steps.is_made
        place = hash(
            tuple((id(frame.f_code), line) for frame, line in traceback.walk_stack(sys._getframe()))
        )
        if self._loads.setdefault(place, step) == step and not self._result.is_kept:
            self._keep(is_sure=True)

    def _may_be_over(self) -> bool:
        """Return whether the training may have made its last step."""
        steps = self._steps
        if steps.is_after_batches or steps.is_made:
            return True
        is_between = steps.phase is StepPhase.STEPPING and steps.step > 0
        is_undone = steps.has_loaders and not steps.has_stepped  # code before the first batch
        is_in_task = steps.sections.is_running and not steps.sections.is_of_script
        return is_between and not is_undone and not is_in_task

    def _trains(self, module: nn.Module) -> bool:
        groups = (group for optimizer in self._steps.optimizers for group in optimizer.param_groups)
        trained = {id(param) for group in groups for param in group["params"]}
        return any(id(param) in trained for param in module.parameters())

    def end_loop(self, *, is_sure: bool) -> None:
        """Set the state aside, because the code after the loop may overwrite it.

        Args:
            is_sure: False: the script has left the loop, perhaps after it has loaded other weights.
        """
        self._loop_ended_at = self._steps.step
        self._keep(is_sure=is_sure)

    def lose_loop(self) -> None:
        """Watch the parameters of a step without a checkpoint, because of an error.

        The script may catch it and end. Most errors lead to a recovery, which a copy would delay.
        """
        steps, registry = self._steps, self._protected.registry
        if self._is_open() and registry:
            # After an abort, or if the device is lost, no checkpoint follows.
            with suppress(Interrupted, ConfigError, RuntimeError):
                steps.check()
                self._at_error = steps.step + steps.is_made, WriteWatch(registry.parameters)

    def _is_open(self) -> bool:
        """Return whether a checkpoint may still take the state as that of the newest step."""
        steps = self._steps
        is_open = steps.is_made or steps.is_after_batches or bool(steps.pending)
        return is_open or steps.checkpoints.step != steps.step or steps.sections.is_of_script

    def _keep(self, *, is_sure: bool) -> None:
        self._steps.votes.settle()
        self._result.keep(has_checkpoint=not self._is_open(), is_sure=is_sure)

    def begin_return(self) -> None:
        """Let the last checkpoint take the result, because the train function has returned."""
        if self._result.is_overwritten():
            # The restored state lacks these weights, so the code after the loop must run again.
            self._context.has_result = True
        elif self._loop_ended_at != self._steps.step:  # the script has put its weights back
            self._result.forget()

    def finish(self) -> None:
        """Give up the last step if the script has overwritten it since `lose_loop`."""
        registry, checkpoint = self._protected.registry, self._protected.live.checkpoint
        if self._at_error and registry and checkpoint and not self._result.is_kept:
            step, watch = self._at_error
            checkpoint.is_dirty |= step == checkpoint.step and bool(
                watch.written(registry.parameters)
            )

    def close(self) -> None:
        self._undo.close()
