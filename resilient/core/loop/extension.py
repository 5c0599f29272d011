"""The interface through which an extension takes part in one call of the train function.

The factory `call_extension(call)` of each extension returns one `CallExtension` or several.
The hooks are listed in the order in which a call reaches them, and each does nothing by default.
All ranks call the extensions in the order of `resilient.ext.ORDER`, so a hook that says "all ranks"
may run collectives. A hook ends the generation with `Steps.leave_with`.

An extension that takes over a decision of the kernel does not use a hook, but sets the one object
that makes it: `Steps.strategy` or `Gradients.custom`.
"""

from collections.abc import Callable, Iterable, Iterator
from inspect import ismethod
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from resilient.core import extensions
from resilient.core.protocol.events import WorkerRestored
from resilient.core.protocol.model import RankFinding
from resilient.core.state.manifest import Mesh
from resilient.errors import ConfigError

Finding = RankFinding | ConfigError
"""A reason to leave the generation that a rank has found itself. The leader gets it as a part of
the rank's report, and a `ConfigError` ends the job."""

Objects = dict[str, Any]
"""The protected objects, by name."""


class StepHooks:
    """The events of the steps, from the end of the restore to the end of the call."""

    def extend_step(self, *, is_long: bool, ends_epoch: bool) -> None:
        """The step goes on with a further batch, because no optimizer has stepped for the last one.

        Args:
            is_long: it has had so many batches that it may never end.
            ends_epoch: the loader has no further batch.
        """

    def before_optimizer(self, optimizer: Optimizer | None) -> None:
        """All ranks come here at least once in each step, before any of them changes its state.

        Args:
            optimizer: None if no optimizer is about to step.
        """

    def before_step_end(self) -> None:
        """All ranks come here when a step is made."""

    def after_step(self) -> None:
        """A step has been counted. This hook must not run collectives."""

    def needs_checkpoint(self, step: int) -> bool:
        """Return whether the step that has ended needs a checkpoint. All ranks must agree.

        Args:
            step: the number of steps, with this one.
        """
        return False

    def after_read(self) -> None:
        """All ranks come here when they have read the state for a checkpoint."""

    def between_steps(self) -> None:
        """All ranks come here before each step, after its checkpoint and ahead of the due tasks."""

    def after_batches(self) -> None:
        """All ranks come here in place of `between_steps` if the step is held."""

    def before_section(self) -> None:
        """All ranks come here before a `job.section`."""

    def check_state(self, *, waits: bool) -> None:
        """Leave the generation if the state must not be saved or compared. All ranks come here.

        Args:
            waits: return only if the shards of all ranks are good. False: the caller waits for all
                ranks next, which shows the same.
        """

    def check_own_state(self) -> None:
        """Do the same for this rank alone, without collectives."""

    def before_save(self) -> None:
        """All ranks come here after `check_state`, before code that may save the model."""

    def before_comparison(self) -> None:
        """All ranks come here before they find out in which values they differ."""


class CallExtension(StepHooks):
    """The part of an extension that lives as long as one call of the train function."""

    def reached(self, point: str) -> None:
        """The call has come to a named point: "building", "restoring", "loop" (before the first
        step of a loop without `job.epochs`), "between-steps" (after all work there), or "batch"."""

    # ------------------------------------------------------------ the set-up

    def begin_call(self) -> None:
        """All ranks come here just before the train function."""

    def goes_back(self) -> bool:
        """Return whether the user has made the job give up steps after its resume point."""
        return False

    def after_broadcast(self, changed: list[Tensor]) -> None:
        """The broadcast in the constructor of DDP has changed these tensors on this rank."""

    def use_first_weights(self) -> None:
        """No restore will overwrite the parameters, because a framework loads its checkpoint."""

    # ------------------------------------------------------------ in `job.protect`

    def end_set_up(self) -> None:
        """The script has called `job.protect`."""

    def own_objects(self, objects: Objects, unwrap: Callable[[Any], Any]) -> Objects:
        """Return further objects to protect.

        Args:
            unwrap: returns a module without DDP and the wrappers of frameworks.
        """
        return {}

    def feature_in_use(self) -> str:
        """Return what the script uses of this extension that plain torch lacks, or ""."""
        return ""

    def check_objects(self, objects: Objects) -> None:
        """Look at all protected objects, and raise ConfigError for those that are not supported."""

    def before_restore(self, objects: Objects, mesh: Mesh | None) -> None:
        """All ranks come here when each of them has ended its set-up."""

    def restored(self, objects: Objects, step: int) -> None:
        """All ranks come here when the objects have the state of this step."""

    def describe_restore(self, report: WorkerRestored) -> WorkerRestored:
        """Return the report that tells the agent that this rank trains, with any additions."""
        return report

    def begin_training(self, objects: Objects) -> None:
        """All ranks come here when the steps have begun, and the agent knows this."""

    def before_loop(self, objects: Objects) -> None:
        """All ranks come here at the end of `job.protect`, if no extension has left so far."""

    # ------------------------------------------------------------ the loop

    def begin_epoch(self, number: int) -> None:
        """All ranks come here before the code that precedes the batches of an epoch."""

    def begin_task(self, step: int) -> None:
        """All ranks come here in the section of a task of `job.every`, before its function."""

    # ------------------------------------------------------------ the end

    def finish(self) -> None:
        """The device has done all work of the call. The extensions come in reverse order."""

    def explain_error(self, error: BaseException) -> Finding | None:
        """Return what has caused an error that the script has raised in a step, or None."""
        return None

    def close(self) -> None:
        """Remove all patches, and release the objects of the script. This comes in any case."""


class StepStrategy:
    """Decides when a step is made. An extension may replace `Steps.strategy` before the set-up.

    Attributes:
        ends_with_update: the update of the protected optimizers makes the step, and a vote precedes
            it. False: they update many times in a step, and change the checkpoint at once.
        has_prepared: an optimizer was about to make the step since the last step ended.
        has_stepped: an optimizer has used the newest batch, although the step is not made yet.
    """

    ends_with_update = True
    has_prepared = has_stepped = False

    @property
    def is_made(self) -> bool:
        """Whether the step in progress is made."""
        return False

    def add_objects(self, objects: Objects, mesh: Mesh | None) -> None:
        """Add the state of the strategy to the protected objects."""

    def watch(self, optimizers: list[Optimizer]) -> None:
        """Hook into the protected optimizers, before the state is restored."""

    def begin(self) -> None:
        """Begin to train, because the state is restored."""

    def before_request(self, *, is_at_end: bool) -> None:
        """The script asks a protected loader for a batch. Collective."""

    def begin_batch(self) -> None:
        """The loop receives a protected batch."""

    def count_batches(self, number: int) -> None:
        """Correct the number of batches that the step has received."""

    def allow_more_updates(self) -> None:
        """The optimizers use the protected batches, although no step can end."""

    def check_may_commit(self, call: str) -> None:
        """Raise ConfigError if this call of the script cannot end a step now."""

    def leave_loop(self) -> None:
        """The script has left its loop over the batches after more than one of them. Collective."""

    def end_batches(self) -> None:
        """The step gets no further batch. Collective."""

    def close_step(self) -> None:
        """The step is about to be counted or held."""

    def after_step(self) -> None:
        """The step has been counted."""

    def close(self) -> None:
        """Remove all hooks."""


class AfterRead(CallExtension):
    """Calls a function each time that the state was read for a checkpoint."""

    def __init__(self, function: Callable[[], object]) -> None:
        self._function = function

    def after_read(self) -> None:
        self._function()


class StepListeners:
    """The `StepHooks` of one call, in their order.

    Each hook that runs in every step also has a list, which leaves out those that do nothing.
    """

    def __init__(self, listeners: Iterable[StepHooks] = ()) -> None:
        self._all = each = tuple(listeners)
        self.before_optimizer = _overridden(hooks.before_optimizer for hooks in each)
        self.before_step_end = _overridden(hooks.before_step_end for hooks in each)
        self.after_step = _overridden(hooks.after_step for hooks in each)
        self.needs_checkpoint = _overridden(hooks.needs_checkpoint for hooks in each)
        self.between_steps = _overridden(hooks.between_steps for hooks in each)

    def __iter__(self) -> Iterator[StepHooks]:
        return iter(self._all)


class CallExtensions:
    """The extensions of one call, in the order of their hooks."""

    def __init__(self) -> None:
        self._all: list[CallExtension] = []
        self.reached: list[Callable[[str], None]] = []

    def __iter__(self) -> Iterator[CallExtension]:
        return iter(self._all)

    def __reversed__(self) -> Iterator[CallExtension]:
        return reversed(self._all)

    def add[Kind: CallExtension](self, extension: Kind) -> Kind:
        """Turn an extension on. It gets the `StepHooks` only if the steps have not begun yet."""
        self._all = sorted([*self._all, extension], key=_position)  # a loop may read the old list
        self.reached = _overridden(hooks.reached for hooks in self._all)
        return extension

    def get[Kind: CallExtension](self, kind: type[Kind]) -> Kind | None:
        """Return the extension of this class, or None if it is off."""
        return next((extension for extension in self._all if isinstance(extension, kind)), None)

    def __getitem__[Kind: CallExtension](self, kind: type[Kind]) -> Kind:
        """Return the extension of this class, which must be on."""
        return next(extension for extension in self._all if isinstance(extension, kind))


_DEFAULTS = [*vars(StepHooks).values(), *vars(CallExtension).values()]


def _overridden[Hook](hooks: Iterable[Hook]) -> list[Hook]:
    """Return those of these bound methods that do something."""
    return [hook for hook in hooks if not (ismethod(hook) and hook.__func__ in _DEFAULTS)]


def _position(extension: CallExtension) -> int:
    """Return the position of an extension's folder in `ORDER`. Any other class comes last."""
    folder = type(extension).__module__.removeprefix(f"{extensions.LIBRARY}.").partition(".")[0]
    order = list(extensions.installed(extensions.LIBRARY))
    return order.index(folder) if folder in order else len(order)
