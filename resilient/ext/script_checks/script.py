"""Finds mistakes in a script in the first steps of a job, before a fault can do harm.

The checks only read. A mistake with which a fault would change the result ends the job.
"""

import gc
import sys
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.optim.swa_utils import AveragedModel

from resilient.core.loop.call import TrainCall
from resilient.core.state.objects.marks import items_of
from resilient.core.state.objects.optimizers import keeper_of
from resilient.core.state.objects.plain import Fields, State
from resilient.core.state.objects.protectable import Replicated
from resilient.core.state.objects.shard import OptimizerView
from resilient.core.state.objects.walk import OPAQUE
from resilient.core.torch_private.ddp import comm_hook_states
from resilient.core.torch_private.tensors import scale_of
from resilient.errors import ConfigError
from resilient.ext.script_checks.carried.loops import CarriedVariables
from resilient.ext.script_checks.carried.refusal import refusal_of

_WITHOUT_OPTIMIZERS = (
    nn.Module, Optimizer, LRScheduler, torch.amp.GradScaler, Replicated, Fields, State, list, dict,
)  # fmt: skip
"""Types of protected objects that contain no optimizer. An object of another type may have one."""

_TRAINED_ALONG = (LRScheduler, torch.amp.GradScaler, AveragedModel)
"""Objects that change together with an optimizer, so they must be restored together with it."""

_RNN_DROPOUT = (
    "cuDNN draws the dropout of an RNN from a generator that torch does not save. Begin each step "
    "with torch.cuda.set_rng_state(torch.cuda.get_rng_state()), which seeds it from torch's "
    'generator, and call job.mark_handled("rnn_dropout")'
)
_READS_AHEAD = (
    "the first step has taken more batches than it has trained on, so something reads the loader "
    "ahead, and a recovery would skip these batches. Write "
    "job.loader(Prefetcher(DataLoader(...))), and not the other way round"
)


def rnns_with_dropout(objects: Iterable[Any]) -> list[nn.Module]:
    """Return the RNNs whose dropout between the layers cuDNN draws when they train.

    Torch does not save this generator. It only seeds it from its own one, at the first pass after
    that one was set.
    """
    parts = (part for value in objects if isinstance(value, nn.Module) for part in value.modules())
    return [
        part
        for part in parts
        if isinstance(part, nn.RNNBase) and part.dropout > 0 and part.num_layers > 1
        if torch.backends.cudnn.enabled and any(param.is_cuda for param in part.parameters())
    ]


class ScriptChecks:
    """The checks of one call of the train function, from `job.protect` on.

    Args:
        objects: the protected objects by name.

    Attributes:
        is_due: an epoch has begun, or a checkpoint was taken, since the last look at the loops.
    """

    def __init__(self, objects: Mapping[str, Any], call: TrainCall) -> None:
        self._objects, self._steps, self._handled = objects, call.steps, call.handled_names
        # These optimizers may step.
        self._known_optimizers = [*call.steps.optimizers, *map(keeper_of, call.steps.optimizers)]
        self._fields = call.context.protected.fields
        self.carried = CarriedVariables(
            sys._getframe(),
            objects.values(),
            self._fields,
            call.began_s,
            call.handled_names,
            comm_hook_states(),
        )
        self.is_due, self._has_checked_first_step = True, False
        self._rnns = rnns_with_dropout(objects.values())
        self._with_batch_ahead: set[int] = set()  # of the first two steps
        self._hook = None
        if all(isinstance(value, _WITHOUT_OPTIMIZERS) for value in objects.values()):
            self._hook = register_optimizer_step_pre_hook(self._check_optimizer)

    def close(self) -> None:
        """Stop to watch the optimizers of the process."""
        if self._hook is not None:
            self._hook.remove()

    def note_untrained_batch(self) -> None:
        """Note that the step in progress requests a further batch before any backward pass."""
        step = self._steps.step
        if step or self.carried.may_read_ahead(sys._getframe(), step):
            self._with_batch_ahead.add(step)

    def look(self) -> None:
        """Run the checks that are due between these two steps."""
        steps, step = self._steps, self._steps.step
        if step == 1 and not self._has_checked_first_step:
            self._has_checked_first_step = True
            self._check_forgotten()
        if any(rnn.training for rnn in self._rnns) and "rnn_dropout" not in self._handled:
            steps.leave_with(ConfigError(_RNN_DROPOUT))
        # A step that reads its batches as a group takes untrained ones each time.
        is_ahead = step == 2 and self._with_batch_ahead == {0}
        if is_ahead and "prefetched batches" not in self._handled:
            steps.leave_with(ConfigError(_READS_AHEAD))
        is_after_batches = steps.is_after_batches
        if self.is_due or is_after_batches or step <= self.carried.last_step:
            self.is_due = False
            if found := self.carried.look(sys._getframe(), step, is_after_batches=is_after_batches):
                steps.leave_with(ConfigError(refusal_of(found)))

    def _check_optimizer(self, optimizer: Optimizer, *_: Any) -> None:
        """Check an optimizer that is about to step.

        Raises:
            ConfigError: the optimizer is not protected, but trains protected parameters.
        """
        if any(optimizer is known for known in self._known_optimizers):
            return
        modules = [value for value in self._objects.values() if isinstance(value, nn.Module)]
        protected = {id(param) for module in modules for param in module.parameters()}
        params = [param for group in optimizer.param_groups for param in group["params"]]
        if any(id(param) in protected for param in params):
            raise ConfigError(
                f"{type(optimizer).__name__} trains protected parameters, but is not "
                "protected itself. Pass it to job.protect(), too (optimizer=optimizer)"
            )
        self._known_optimizers.append(optimizer)

    def _check_forgotten(self) -> None:
        """Check that all schedulers, gradient scalers and averages of the training are restored.

        Raises:
            ConfigError: one of them is not restored. A fault would reset it to its initial state.
        """
        if forgotten := self._find_forgotten():
            gc.collect()  # the script may have dropped this object
            forgotten = self._find_forgotten()
        if forgotten:
            raise ConfigError(
                f"a fault would reset the {forgotten[0]}, because it is not protected: pass it to "
                "job.protect(), too"
            )

    def _find_forgotten(self) -> list[str]:
        """Return the class names of the objects that should be protected, but are not."""
        known = list(self._objects.values())
        inside = known
        for _ in range(3):  # the schedulers of Accelerate and SequentialLR contain other schedulers
            inside = [part for it in inside if not isinstance(it, OPAQUE) for part in items_of(it)]
            known += inside
        protected = set(map(id, known))
        views = [
            optimizer
            for optimizer in self._steps.optimizers
            if isinstance(optimizer, OptimizerView)
        ]
        optimizers = set(map(id, [*self._steps.optimizers, *(view.inner for view in views)]))
        found = []
        for value in gc.get_objects():
            kind = type(value)
            if not issubclass(kind, _TRAINED_ALONG) or id(value) in protected:
                continue
            if isinstance(value, LRScheduler):
                is_used = id(getattr(value, "optimizer", None)) in optimizers
            elif isinstance(value, AveragedModel):
                is_used = bool(value.n_averaged)
            else:
                is_used = scale_of(value) is not None
            # The job must also know of the steps that a gradient scaler skips.
            is_restored = self._fields.is_restored(value) and not isinstance(
                value, torch.amp.GradScaler
            )
            if is_used and not is_restored:
                found.append(kind.__name__)
        return found
