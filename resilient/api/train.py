"""The decorator `@resilient.train`, which calls the train function once in each generation."""

import atexit
import dataclasses
import functools
import os
import re
import sys
import types
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Concatenate, overload

from resilient.adapter import registry as adapters
from resilient.api.job import Job, loop_of
from resilient.core import extensions, imports, on_demand
from resilient.core.data import libraries
from resilient.core.devices import heap
from resilient.core.extensions import ByType
from resilient.core.loop.call import TrainCall
from resilient.core.process import failure, run
from resilient.core.process.script import children, preamble
from resilient.core.process.training import TrainingSpec
from resilient.core.protocol import startup
from resilient.core.protocol.mesh.axes import MeshFunction
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.signatures import signature_of
from resilient.core.stderr import say_directly
from resilient.core.torch_private.tensors import deterministic_kernels
from resilient.errors import ConfigError

if TYPE_CHECKING:
    from resilient.core.data.libraries import library_states
    from resilient.core.protocol.mesh import listing
    from resilient.ext.diloco.options import DiLoCo
    from resilient.ext.trainings.jobs import TrainingSequence
else:
    library_states = on_demand.module("resilient.core.data.libraries.library_states")
    listing = on_demand.module("resilient.core.protocol.mesh.listing")


_USUAL_MAX_SLOTS = 16
_has_called = False  # this process has called a train function


@overload
def train[**P, R](fn: Callable[Concatenate[Job, P], R]) -> Callable[P, R]: ...


@overload
def train[R, **P](
    fn: None = None,
    *,
    exact: bool = False,
    parallel: Parallel | None = None,
    mesh: MeshFunction | None = None,
    data_axes: Sequence[str] | None = None,
    diloco: "DiLoCo | None" = None,
    init_process_group: bool = True,
) -> Callable[[Callable[Concatenate[Job, P], R]], Callable[P, R]]: ...


def train(
    fn: Any = None,
    *,
    exact: bool = False,
    parallel: Parallel | None = None,
    mesh: MeshFunction | None = None,
    data_axes: Sequence[str] | None = None,
    diloco: "DiLoCo | None" = None,
    init_process_group: bool = True,
) -> Any:
    """Decorate the train function of a script, so that the training continues after a fault.

    The first parameter of the function is the `resilient.Job`. The script calls the function
    without this argument:

        @resilient.train
        def main(job):
            ...

        if __name__ == "__main__":
            main()

    The call returns when the function has returned on every rank. Its return value is that of the
    function on this rank. After a fault, the surviving processes call the function again. So
    everything that the function does outside of training steps, such as opening files and printing,
    happens again.

    A script may call train functions several times. Each call is a training run with its own state
    and its own checkpoints. In a process that starts later, a finished run only returns its value.

    Args:
        fn: train function.
        exact: whether losses and parameters are bitwise identical on any number of ranks.
            docs/guide/exactness.md explains what this requires.
        parallel: sizes of tensor, pipeline and data parallelism that the model supports. `job.mesh`
            has one of these combinations, which depends on the number of ranks.
        mesh: the long form of `parallel`, for any other mesh. This function gets a number of ranks,
            and returns the size of each axis by its name, or None if this number does not fit. It
            is called for all possible numbers before the training. `job.mesh` has these axes. The
            script exchanges its gradients itself, as under torchrun.
        data_axes: the names of the axes of `mesh` whose ranks get different samples.
        diloco: lets the nodes exchange their parameters only after each round of many steps.
        init_process_group: whether the process group exists when the function is called. If False,
            the function creates its process groups itself.
    """
    options = _Options(exact, parallel, mesh, data_axes, diloco, init_process_group)
    return functools.partial(_decorate, options) if fn is None else _decorate(options, fn)


@dataclass(frozen=True)
class _Options:
    """The arguments of `train`, which are checked only when the function is called."""

    exact: bool
    parallel: Parallel | None
    mesh: MeshFunction | None
    data_axes: Sequence[str] | None
    diloco: DiLoCo | None
    init_process_group: bool


def _decorate(options: _Options, fn: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(fn)
    def main(*args: Any, **kwargs: Any) -> Any:
        children.check_guard()
        global _has_called
        _has_called = True
        script_call = _ScriptCall(fn, args, kwargs, options)
        return script_call.run(sys._getframe(1))

    if fn.__module__ == "__main__":
        atexit.register(_warn_if_not_called, fn)
    return main


class _ScriptCall:
    """One call of a decorated function by the script, which runs a whole training."""

    def __init__(
        self,
        fn: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        options: _Options,
    ) -> None:
        self._fn, self._args, self._kwargs, self._options = fn, args, kwargs, options
        self._arguments = _arguments_of(fn, args, kwargs)
        self._sequence = _sequence_of_trainings()
        self._result: Any = None

    def run(self, caller: types.FrameType) -> Any:
        """Return the value of the train function. caller: the frame that has called it."""
        fn, sequence = self._fn, self._sequence
        refusal = None if sequence is None else sequence.note_call(fn, self._arguments)
        if sequence is not None and refusal is None and sequence.is_past_training():
            return sequence.take_result()
        preamble.end()
        if extensions.is_installed("updates"):
            from resilient.ext.updates.loading import CODE

            CODE.reach_train_function()
        imports.script_packages.update({fn.__module__.partition(".")[0]} - {"resilient"})
        is_checked = runs_under_check()
        if is_checked and self._options.diloco is None:
            from resilient.ext.inject import plain_job

            plain_job.divert(self._call_with, self._options.init_process_group)
        try:
            self._train(caller, refusal)
        except ConfigError as error:
            # The user has to correct the script, so one line is more useful than a traceback.
            frame = failure.describe(error).frame
            say_directly(f"{frame + ': ' if frame else ''}{error}")
            raise SystemExit(failure.exit_code_of(error.__context__) or 2) from None
        except BaseException as error:
            failure.strip_own_frames(error)
            raise
        if is_checked:
            sys.exit(0)  # the rest of the script expects a trained model
        result, self._result = self._result, None
        return result

    def _train(self, caller: types.FrameType, refusal: ConfigError | None) -> None:
        run_job = run.run if self._sequence is None else self._sequence.run
        try:
            training = self._describe()
        except ConfigError as mistake:
            # Raise it in a generation, so that the agent prints it once for all ranks.
            run_job(TrainingSpec(functools.partial(run.raise_at, mistake, caller)))
            raise
        if refusal is not None:  # the other ranks may enter the generation with the train function
            refuse = functools.partial(run.raise_at, refusal, caller, is_on_all=False)
            run_job(dataclasses.replace(training, function=refuse, script=None))
        with deterministic_kernels() if self._options.exact else nullcontext():
            worker = run_job(training)
            if worker is not None:
                if self._sequence is not None:
                    self._result = self._sequence.end(self._result, worker)
                del worker
                heap.return_freed_memory()

    def _describe(self) -> TrainingSpec:
        """Return the training that the script asks for, or raise ConfigError."""
        if startup.read_settings().has_restart_arguments:
            raise ConfigError(
                "--restart-args is only for scripts without @resilient.train. Remove it, and pass "
                "--checkpoint-dir"
            )
        options = self._options
        meshes = _meshes_of(options.parallel, options.mesh, options.data_axes)
        _check_options(options.exact, meshes, options.init_process_group)
        _check_diloco(options.diloco, options.exact, meshes, options.init_process_group)
        _check_arguments(self._fn, self._args, self._kwargs)
        return TrainingSpec(
            self._call,
            init_process_group=options.init_process_group,
            derived_random=options.exact,
            parallel=meshes,
            options=_options_of_extensions(options),
            script=(self._fn, self._arguments),
        )

    def _call(self, call: TrainCall) -> None:
        self._result = None  # free the value of an earlier call

        def function() -> Any:
            adapters.begin_call(call.place, lambda: loop_of(call))
            if libraries.need_preparation():
                library_states.begin_call(call.steps.check)
            if self._sequence is None:
                return self._call_with(Job(call))
            return self._sequence.call_or_repeat(call, lambda: self._call_with(Job(call)))

        has_group = self._options.init_process_group
        self._result = run.call_script(call, function, init_process_group=has_group)

    def _call_with(self, job: object) -> Any:
        return self._fn(job, *self._args, **self._kwargs)


def _options_of_extensions(options: _Options) -> ByType:
    found: list[object] = [] if options.diloco is None else [options.diloco]
    if options.exact:
        from resilient.ext.exact import Exact

        found.append(Exact())
    return ByType(found)


def _sequence_of_trainings() -> TrainingSequence | None:
    if not extensions.is_installed("trainings"):
        return None
    from resilient.ext.trainings import jobs

    return jobs.SEQUENCE


def _warn_if_not_called(fn: Callable[..., Any]) -> None:
    """Warn at exit if the script has called no train function, and never names this one."""
    path = fn.__code__.co_filename
    if _has_called or os.environ.get("RANK", "0") != "0" or not os.path.isfile(path):
        return
    with open(path, errors="replace") as file:
        num_uses = len(re.findall(rf"\b{fn.__name__}\b", file.read()))
    if num_uses < 2:
        say_directly(
            f"{path}:{fn.__code__.co_firstlineno}: the train function {fn.__name__}() "
            f"is never called: add `{fn.__name__}()` at the end of the script"
        )


def _arguments_of(fn: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    with suppress(TypeError):  # see `_check_arguments`
        bound = signature_of(fn).bind(None, *args, **kwargs)
        bound.apply_defaults()  # a default may be a setting of the script, too
        return bound.arguments
    return {}


def _check_arguments(fn: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    try:
        signature_of(fn).bind(None, *args, **kwargs)
    except TypeError as error:
        raise ConfigError(
            f"{fn.__name__}() cannot be called ({error}): its first parameter is the job, "
            f"as in `def {fn.__name__}(job):`"
        ) from None


def _meshes_of(
    parallel: Parallel | None, mesh: MeshFunction | None, data_axes: Sequence[str] | None
) -> Parallel | None:
    """Return the meshes that these arguments of `train` allow, or None if they ask for none."""
    if not isinstance(parallel, Parallel | None):
        raise ConfigError(
            f"parallel={parallel!r} must be a resilient.Parallel, as in "
            "parallel=resilient.Parallel(tensor=(2, 1))"
        )
    if mesh is None and data_axes is None:
        return parallel
    settings = startup.read_settings()
    num_slots = settings.num_slots or 1
    # Other nodes may have more slots. Without an agent, the number of ranks is fixed.
    max_ranks = settings.max_nodes * max(num_slots, _USUAL_MAX_SLOTS)
    max_ranks = max_ranks or int(os.environ.get("WORLD_SIZE", "1"))
    return (parallel or Parallel()).listing(
        listing.list_meshes(mesh, data_axes, max_ranks, num_slots)
    )


def _check_options(exact: bool, parallel: Parallel | None, init_process_group: bool) -> None:
    if parallel is None:
        return
    option = "mesh=" if parallel.listed else "parallel="
    if exact:
        raise ConfigError(
            f"exact=True does not support {option}, because the results would depend on the "
            "size of the mesh: remove one of them"
        )
    if not init_process_group:
        raise ConfigError(f"{option} does not support init_process_group=False: remove it")


def _check_diloco(
    diloco: DiLoCo | None, exact: bool, parallel: Parallel | None, init_process_group: bool
) -> None:
    if diloco is None:
        return
    from resilient.ext.diloco.options import DiLoCo

    if not isinstance(diloco, DiLoCo):
        raise ConfigError(f"write diloco=resilient.DiLoCo(inner_steps=100), and not {diloco!r}")
    if exact or parallel is not None or not init_process_group:
        raise ConfigError("diloco= does not support the other arguments of @resilient.train")
    if _verifies() or runs_under_check():
        raise ConfigError(
            "--verify-every and `resilient check` compare the ranks, which differ with diloco=: "
            "remove this argument to use them"
        )


def runs_under_check() -> bool:
    """Return whether `resilient check` has started this process."""
    if not extensions.is_installed("inject"):
        return False
    from resilient.ext.inject.messages import is_checked

    return is_checked()


def _verifies() -> bool:
    if not extensions.is_installed("verify"):
        return False
    from resilient.ext.verify.messages import VerifySettings

    return bool(VerifySettings.of(startup.read_settings()).verify_every)
