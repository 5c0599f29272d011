"""The methods with which the job calls an adapter. loop.py has the other direction."""

import functools
import re
import sys
from collections.abc import Callable, Collection, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from resilient.core.data.interfaces import Hooks
from resilient.core.patches import patch
from resilient.core.state.manifest import ModelFiles
from resilient.errors import ConfigError
from resilient.notices import warn

if TYPE_CHECKING:
    from resilient.adapter.loop import Loop
    from resilient.core.data.loader import JobLoader


class CallPlace(NamedTuple):
    """The device and the rank of a call of the train function, and the step that it restores.

    Attributes:
        loop: serves code that runs before `job.adapt`. None in the plain run of `resilient check`.
    """

    device: torch.device
    rank: int
    step: int
    loop: "Loop | None" = None


class Program(NamedTuple):
    """A main module that runs as the train function, because of `resilient-run --adapt`.

    Attributes:
        adapt: calls `job.adapt` with a trainer. It also takes the settings of `adapt_before`.
        step: the step from which the training continues. 0: it begins.
        choose_once: see `Loop.choose_once`.
    """

    adapt: Callable[[Any, dict[str, Any]], None]
    step: int
    choose_once: Callable[[str, Callable[[Any], Any]], Any]

    def adapt_before(self, kind: type, method: str, settings: Sequence[str] = ()) -> None:
        """Adapt each new trainer of a class when the program first calls this method of it.

        At that time, the constructors of all subclasses have ended, and their own versions of the
        method have not begun. So it is the same as a line `job.adapt(trainer)` before the call.

        Args:
            settings: attributes such as "args.output_dir", by which a new process tells the
                trainers of a program apart.
        """

        def init(trainer: Any, *args: Any, **kwargs: Any) -> None:
            create(trainer, *args, **kwargs)
            adapted: list[Any] = []

            def call(*args: Any, **kwargs: Any) -> Any:
                if not adapted:
                    # The adapter must wrap the method itself, and not the wrappers of the program.
                    outermost = patch(trainer, method, lambda _: original)
                    self.adapt(trainer, {name: attrgetter(name)(trainer) for name in settings})
                    adapted.append(patch(trainer, method, lambda _: outermost))
                return adapted[0](*args, **kwargs)

            original = patch(trainer, method, lambda below: functools.wraps(below)(call))

        create = patch(kind, "__init__", lambda below: functools.wraps(below)(init))


class Adapter:
    """Base class of the code that makes a framework recoverable. Override only what you need.

    A package registers its subclass as an entry point in the group "resilient.adapters". The name
    of the entry point is that of a module. Once the script has imported this module, the process
    creates one object of the subclass, without arguments.

    Attributes:
        takes_mesh: `adapt` also works in a train function with `mesh=`. The framework must then
            divide its model in the way that this function returns for the number of ranks.
    """

    takes_mesh = False

    def begin_call(self, place: CallPlace) -> None:
        """Reset what the framework remembers of the last call of the train function.

        This also runs before the first call. `place` has a `device`, a `rank` and a `step`.
        """

    def end_call(self) -> None:
        """Release the objects of a call that has ended. Other ranks may be dead."""

    def needs_new_process(self) -> bool:
        """Return whether the last call has left global state that `begin_call` does not reset.

        The rank then continues in a new process, as with `--new-processes`. Prefer this to a reset
        of private names.
        """
        return False

    def why_unfit(self) -> str:
        """Return what the last call has left behind that would harm a further one, or "".

        An example is memory of the GPU. The job asks after it has freed the last generation. Only
        this rank then continues in a new process, and a warning gives the reason.
        """
        return ""

    def declare(self, objects: dict[str, Any]) -> dict[str, Any]:
        """Return the arguments of `job.protect`, with a `Shard` in place of the framework's state.

        Raises:
            ConfigError: the framework has a setting that the adapter does not support.
        """
        return objects

    def unwrap(self, value: Any, first_world_size: int) -> Any:
        """Return the object of torch in a wrapper of the framework, and all else as it is."""
        return value

    def own_objects(self, loop: "Loop") -> dict[str, Any]:
        """Return objects that `job.protect` must add to those of the script. Collective."""
        return {}

    def find_models(self, module: torch.nn.Module, keys: Collection[str]) -> dict[str, ModelFiles]:
        """Return the files of each model of this library in a protected module, by its path there.

        The job stores them in its checkpoints, for `resilient export`. Use no collective.

        Args:
            keys: those of the module's `state_dict()`, without the wrappers of torch.
        """
        return {}

    def add_loader(self, loader: "JobLoader", hooks: Hooks) -> None:
        """Prepare the framework for a loader that `job.loader` has built."""

    def accept_kept_loaders(self) -> None:
        """Prepare the framework for a `StandIn`, because `job.loader` has kept a loader."""

    def attach(self, program: Program) -> None:
        """Prepare the framework for a program that does not call `job.adapt` itself.

        It runs once, as soon as the module of this adapter is imported. A process runs only one
        program, so nothing must be undone.
        """

    def matches(self, trainer: Any) -> bool:
        """Return whether `job.adapt(trainer)` is meant for this adapter."""
        return False

    def adapt(self, loop: "Loop", trainer: Any) -> None:
        """Make a trainer protect its state, end its steps, and continue at `loop.step`."""
        raise NotImplementedError

    def observe(self, trainer: Any, record: Callable[[dict[str, Any]], None]) -> None:
        """Take the place of `adapt` in the run of `resilient check` that uses plain torch.

        Call `record` once before the first optimizer step. Give it the modules and the optimizers
        under the names that `adapt` uses, and change nothing.
        """
        raise NotImplementedError


def note_untested(what: str) -> None:
    """Let the job say once that no test covers a release or a setting, and continue.

    Raise ConfigError instead if it has state or communication that the job cannot see.

    Args:
        what: such as "DeepSpeed with offload_param".
    """
    warn(
        f"untested {what}",
        f"a recovery of {what} is not tested. The job continues. Run `resilient check` to see "
        "whether a fault changes the training",
    )


def check_release(module: str, oldest: tuple[int, int], end: tuple[int, int]) -> None:
    """Check the `__version__` of an imported module.

    A newer release runs, and one line says that it is not tested. So the adapter must `require` the
    private names that its safety needs.

    Args:
        oldest, end: the oldest release that is supported, and the first one that is not tested.

    Raises:
        ConfigError: the release is too old.
    """
    version = str(getattr(sys.modules[module], "__version__", "0"))
    release = tuple(int(number) for number in re.findall(r"\d+", version)[:2])
    if release < oldest:
        wanted = f"{module}>={oldest[0]}.{oldest[1]},<{end[0]}.{end[1]}"
        raise ConfigError(f"{module} {version} is not supported: install '{wanted}'")
    if release >= end:
        note_untested(f"{module} {version}")
