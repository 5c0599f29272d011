"""Finds mistakes in a script in the first steps of a job, before a fault can do harm.

The checks only read. A mistake with which a fault would change the result ends the job.
"""

import gc
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

import torch
from torch import nn
from torch.distributed import ProcessGroup
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.optim.swa_utils import AveragedModel

from resilient.core.checks import suspicions
from resilient.core.checks.suspicions import suspect
from resilient.core.devices.generation import GenerationContext
from resilient.core.loop.steps import Steps
from resilient.core.state.objects.marks import items_of
from resilient.core.state.objects.optimizers import keeper_of
from resilient.core.state.objects.plain import Fields, State
from resilient.core.state.objects.protectable import Replicated
from resilient.core.state.objects.shard import OptimizerView
from resilient.core.state.objects.walk import OPAQUE
from resilient.core.torch_private.ddp import comm_hook_states
from resilient.core.torch_private.tensors import scale_of
from resilient.errors import ConfigError
from resilient.ext.script_checks.carried import CarriedVariables, refusal_of

_WITHOUT_OPTIMIZERS = (
    nn.Module, Optimizer, LRScheduler, torch.amp.GradScaler, Replicated, Fields, State, list, dict,
)  # fmt: skip
"""Types of protected objects that contain no optimizer. An object of another type may have one."""

_TRAINED_ALONG = (LRScheduler, torch.amp.GradScaler, AveragedModel)
"""Objects that change together with an optimizer, so they must be protected together with it."""

_WITHOUT_STATE = ProcessGroup, nn.Module, type(None), int, float, str
"""The types of the arguments of a communication hook that a fault cannot reset."""


def refusal_of_rnn_dropout(objects: Iterable[Any]) -> ConfigError | None:
    """Refuse the dropout between the layers of an RNN on a GPU, unless the script has handled it.

    It draws from a generator of cuDNN, which torch does not save. Torch only seeds it from its own
    generator, at the first pass after that one was set.
    """
    parts = (part for value in objects if isinstance(value, nn.Module) for part in value.modules())
    if not torch.backends.cudnn.enabled or "rnn_dropout" in suspicions.handled:
        return None
    rnns = [
        part
        for part in parts
        if isinstance(part, nn.RNNBase)
        and part.dropout > 0
        and part.num_layers > 1
        and any(param.is_cuda for param in part.parameters())
    ]
    why = "cuDNN draws the dropout of an RNN from a generator that torch does not save"
    advice = (
        "Begin each step with torch.cuda.set_rng_state(torch.cuda.get_rng_state()), which seeds it "
        "from torch's generator"
    )
    if any(rnn.training for rnn in rnns):
        return ConfigError(f'{why}. {advice}, and call job.mark_handled("rnn_dropout")')
    if rnns:  # a frozen one draws nothing, but the script may switch its mode
        suspect("rnn_dropout", why, f"{advice}.")
    return None


class ScriptChecks:
    """The checks of one call of the train function, from `job.protect` on.

    Args:
        objects: the protected objects by name.
        is_restored, handled: see `CarriedVariables`.
    """

    def __init__(
        self,
        objects: Mapping[str, Any],
        generation_context: GenerationContext,
        steps: Steps,
        is_restored: Callable[[Any], bool],
        handled: Collection[str] = (),
    ) -> None:
        self._objects, self._steps = objects, steps
        # These optimizers may step.
        self._known_optimizers = [*steps.optimizers, *map(keeper_of, steps.optimizers)]
        self._has_checked_first_step = self._has_seen_hooks = False
        self._is_first_rank = generation_context.rank == generation_context.generation == 0
        carried = CarriedVariables(objects.values(), is_restored, handled, generation_context.rank)
        # A fault may have come before the check was complete.
        is_new = generation_context.generation == 0 or generation_context.resume_point.step <= 2
        self._carried = carried if is_new else None
        self._with_untrained_batch: set[int] = set()  # of the first two steps
        self._hook = None
        if all(isinstance(value, _WITHOUT_OPTIMIZERS) for value in objects.values()):
            self._hook = register_optimizer_step_pre_hook(self._check_optimizer)

    def close(self) -> None:
        """Stop to watch the optimizers of the process."""
        if self._hook is not None:
            self._hook.remove()

    def note_untrained_batch(self) -> None:
        """Note that the step in progress requests a further batch before any backward pass."""
        self._with_untrained_batch.add(self._steps.step)

    def look(self) -> None:
        """Run the checks that are due after this step."""
        if self._steps.step == 1 and not self._has_checked_first_step:
            self._has_checked_first_step = True
            self._check_forgotten()
        if not self._has_seen_hooks:
            self._has_seen_hooks = True
            self._suspect_hook_states()
            if (refusal := refusal_of_rnn_dropout(self._objects.values())) is not None:
                self._steps.leave_with(refusal)
        if self._steps.step == 2:
            self._check_read_ahead()
        if self._carried is not None:
            found = self._carried.look(sys._getframe(), self._steps.step)
            if found is not None:
                self._carried = None
            if found:
                self._steps.leave_with(ConfigError(refusal_of(found)))

    def _suspect_hook_states(self) -> None:
        """Suspect each state of a communication hook of DDP that is not protected."""
        protected = set(map(id, self._objects.values()))
        for state in comm_hook_states():
            if id(state) not in protected and not isinstance(state, _WITHOUT_STATE):
                why = "it is the state of a communication hook of DDP"
                suspect(type(state).__name__, why, "Pass it to job.protect(), too")

    def _check_read_ahead(self) -> None:
        """Suspect a prefetcher if only the first step has taken a batch without training on it.

        The script may also have left this batch out, so the job continues.
        """
        if self._with_untrained_batch == {0}:
            self._with_untrained_batch.clear()
            suspect(
                "prefetched batches",
                "the first step has taken more batches than it has trained on, as if something "
                "reads the loader ahead",
                "Write job.loader(Prefetcher(DataLoader(...))), and not the other way round.",
            )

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
        """Check that all schedulers, gradient scalers and averages of the training are protected.

        Raises:
            ConfigError: one of them is not protected. A fault would reset it to its initial state.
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
            if is_used:
                found.append(kind.__name__)
        return found
