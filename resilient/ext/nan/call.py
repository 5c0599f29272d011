"""Notices wrong numbers, and finds the step and the rank on which they began.

Theory of operation
-------------------

A healthy step is not looked at. The state is scanned for poison only when it is copied (see
ext/nan/poison.py), when the ranks compare it, before code that may save the model,
and at the end. A rank that finds poison leaves the generation. The job then returns to its newest
checkpoint.

The ranks *watch* the steps that they repeat; see ext/nan/watch.py. **No rank ends a watched step
before all ranks have found their states finite.** If the poison does not come again, the job has
the bits of a run without faults. Otherwise the ranks report a `WrongStep`. The next generation
makes a checkpoint just before this step. So each further attempt costs only one step, and the last
good step can be written to disk.

Only the state decides whether a step is wrong. A loss or a gradient that is not finite is no fault,
because a gradient scaler, the script or the optimizer may deal with it.

`--verify-every` also finds wrong steps with finite results; see ext/verify/repetition.py. The
leader treats both kinds alike; see ext/nan/policy.py.

Only the user knows what a spike is, and asks for a roll-back; see ext/nan/roll_backs.py.
"""

from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace
from torch import Tensor
from torch.optim import Optimizer

from resilient.core.loop.batch_hooks import describe_batches
from resilient.core.loop.call import TrainCall
from resilient.core.loop.context import NoAgent
from resilient.core.loop.extension import CallExtension, Finding, Objects
from resilient.core.protocol.steps import describe_steps
from resilient.core.protocol.storage import StorageSettings
from resilient.core.stderr import say
from resilient.errors import ConfigError
from resilient.ext.nan.messages import NanPrecautions, Spike
from resilient.ext.nan.poison import PoisonCheck
from resilient.ext.nan.roll_backs import RollBacks, note_option
from resilient.ext.nan.skipping import Skipping
from resilient.ext.nan.skips import SkippedSteps

if TYPE_CHECKING:
    from resilient.ext.nan.watch import StepWatch


class Anomalies(CallExtension):
    """The search for anomalies in one call of the train function."""

    def __init__(self, call: TrainCall, skipping: Skipping) -> None:
        context, point = call.context, call.generation_context.resume_point
        self._call, self._skipping, self._steps = call, skipping, call.steps
        self._context, self._generation_context = context, call.generation_context
        self._protected = context.protected
        self._orders = NanPrecautions.of(point.precautions)
        self._poison = context.protected.extensions[PoisonCheck]
        self._skipped = context.protected.extensions[SkippedSteps]
        self._watch: StepWatch | None = None
        self._scanned_step = -1
        self._roll_backs = RollBacks(
            self._protected,
            StorageSettings.of(context.settings).checkpoints,
            context.node_directory,
            point,
        )
        # The last good step.
        call.steps.checkpoints.needed_step = self._orders.wrong_step

    def goes_back(self) -> bool:
        return bool(self._orders.spike)

    def restored(self, objects: Objects, step: int) -> None:
        options = StorageSettings.of(self._context.settings).checkpoints
        spike = self._orders.spike
        if options is not None and spike and self._generation_context.rank == 0:
            note_option(options, spike, self._generation_context.resume_point.step)

    def begin_training(self, objects: Objects) -> None:
        if self._call.is_dry_run:
            return
        place, skipped = self._generation_context, self._skipped.steps
        self._refuse_poisoned_start()
        self._begin_step()
        if skipped and place.rank == place.generation == 0:
            say(f"this training skips {describe_steps(skipped)}")
        self._continue_roll_back()

    def _refuse_poisoned_start(self) -> None:
        if (poison := self._poison.at_start) is None:
            return
        problem = "before the first step: initialise it or load other weights"
        if poison.step:
            problem = f"in the checkpoint of step {poison.step}: choose another with --resume-from"
        error = ConfigError(f"{poison.tensor} has a NaN {problem}, or pass --on-nan ignore")
        self._steps.leave_with(error)

    def _continue_roll_back(self) -> None:
        """Drop what a roll-back has given up, and raise Interrupted if one is still to be made."""
        place, memory = self._generation_context, self._protected.memory_checkpoints
        if self._orders.spike and memory is not None:
            node = memory.memory
            if node.durable_step > place.resume_point.step:  # that checkpoint was set aside
                node.set_durable_step(0)
        reads = place.rank == 0 or StorageSettings.of(self._context.settings).checkpoints is None
        if reads and not isinstance(self._context.client, NoAgent):
            self._steps.leave_with(self._roll_backs.unfinished())

    def roll_back(self, num_steps: int, skip: range | None) -> None:
        """See `Job.roll_back`."""
        self._steps.begin_call()
        if not self._steps.optimizers:
            raise ConfigError(
                "job.roll_back() comes after job.protect(), which needs the optimizer"
            )
        if not isinstance(num_steps, int) or num_steps < 0:
            raise ConfigError(f"job.roll_back({num_steps!r}): give an int of at least 0")
        is_range = isinstance(skip, range) and skip.step == 1 and skip.stop > max(skip.start, 0)
        if skip is not None and not is_range:
            raise ConfigError(f"job.roll_back(skip={skip!r}): give steps such as range(100, 300)")
        if not self._call.is_dry_run:
            self._ask_for_roll_back(num_steps, skip)

    def _ask_for_roll_back(self, num_steps: int, skip: range | None) -> None:
        self._steps.votes.settle()  # the request is written to disk
        step, skipped = self._steps.step, self._skipped
        if isinstance(self._context.client, NoAgent):
            self._roll_backs.refuse(step, "start the script with resilient-run")
        elif step not in skipped and not self._skipping.is_skipped:
            skip = skip or range(step - num_steps, step + 1)
            target = max(min(step - num_steps, skip.start), 0)
            spike = Spike(step, target, ((max(skip.start, 0), skip[-1]),), skipped.steps)
            self._steps.leave_with(self._roll_backs.ask(spike))

    def _begin_step(self) -> None:
        """Keep only the hooks that the next step needs. A healthy step needs none."""
        if self._context.step >= self._orders.watch_until:
            self._end_watch()
        elif self._watch is None:
            from resilient.ext.nan.watch import StepWatch

            call, batches = self._call, partial(describe_batches, self._steps)
            modules = call.local_gradients.modules
            self._watch = StepWatch(modules, self._generation_context, call.device, batches)
            call.local_gradients.add(self._see_gradient)

    def _see_gradient(self, name: str, gradient: Tensor) -> Tensor:
        if self._watch is not None:
            self._watch.see_gradient(name, gradient)
        return gradient

    def extend_step(self, *, is_long: bool, ends_epoch: bool) -> None:
        if (
            is_long
        ):  # with a poisoned state, each loss is NaN, and the script leaves out all batches
            self.check_own_state()

    def before_step_end(self) -> None:
        """Raise Interrupted on all ranks if a watched step has poisoned the state of any."""
        step = self._context.step
        if self._watch is None or self._scanned_step == step + 1:
            return
        self._steps.vote_for_step(None)  # other ranks may still wait before their optimizers
        self._steps.votes.confirm_update()
        wrong = self._watch.end_step(step, self._poison.in_objects(step + 1))
        self._steps.leave_with(wrong and replace(wrong, was_skipped=self._skipping.is_skipped))
        self._scanned_step = step + 1

    def before_optimizer(self, optimizer: Optimizer | None) -> None:
        if self._watch is not None:
            self._steps.votes.settle()  # an abort may have left any values in the gradients

    def needs_checkpoint(self, step: int) -> bool:
        return step <= self._orders.watch_until

    def after_step(self) -> None:
        self._begin_step()

    def between_steps(self) -> None:
        self._steps.leave_with(self._protected.context.refused_copy)

    def check_state(self, *, waits: bool) -> None:
        steps = self._steps
        if steps.is_made:
            self.before_step_end()
        if (step := steps.step + steps.is_made) != self._scanned_step:
            steps.leave_with(self._poison.in_objects(step))
            if waits and self._protected.placement.num_shards > 1:
                steps.votes.wait_for_all()  # no rank may save its shard if another one is poisoned
            self._scanned_step = step

    def check_own_state(self) -> None:
        self._steps.leave_with(self._poison.in_objects(self._steps.step))

    def before_comparison(self) -> None:
        if not self._context.step:
            self._poison.share()

    def finish(self) -> None:
        """Raise Interrupted if the train function has returned with a poisoned state."""
        self._steps.leave_with(self._protected.context.refused_copy or self._poison.in_checkpoint())

    def explain_error(self, error: BaseException) -> Finding | None:
        """Many scripts raise an error at a loss of NaN, which an earlier step has caused."""
        return self._poison.in_checkpoint()

    def _end_watch(self) -> None:
        if self._watch is not None:
            self._watch.close()
            self._call.local_gradients.remove(self._see_gradient)
        self._watch = None

    def close(self) -> None:
        self._end_watch()
