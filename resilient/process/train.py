"""The decorator `@resilient.train`, which calls the train function once in each generation.

A worker process lives longer than a generation, and keeps its imports, its data and its state. Only
the call of the train function and the process groups end with the generation.

After a fault, a worker first reports to its agent. While the agent decides, the worker destroys the
old process groups. Then it waits for the next order. This keeps the recovery short.
"""

from __future__ import annotations

import argparse
import atexit
import functools
import gc
import inspect
import os
import re
import sys
import threading
import traceback
import types
from bdb import BdbQuit
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import dataclass
from typing import Any, Concatenate, NoReturn, ParamSpec, TypeVar, overload

import torch
import torch.distributed as dist
from msgspec.structs import replace

from resilient import imports
from resilient.adapter import registry as adapters
from resilient.api.framework_loop import FrameworkLoop
from resilient.api.job import Job
from resilient.checks import suspicions
from resilient.data import libraries
from resilient.devices import groups, nccl, timeouts
from resilient.devices.device import free_memory, harm_of, needed_bytes, wait_for_memory
from resilient.devices.generation import GenerationContext
from resilient.devices.streams import side_streams
from resilient.errors import (
    CheckpointError,
    ConfigError,
    DeviceFault,
    Interrupted,
    ResilientError,
    UnsupportedFormat,
)
from resilient.ext.arena import fills
from resilient.ext.arena.arena import Arena
from resilient.ext.arena.call import DeferredInitialization
from resilient.ext.arena.node_arenas import NodeArenas
from resilient.ext.diloco.call import DiLoCoCall
from resilient.ext.diloco.rounds import DiLoCo
from resilient.ext.inject.injector import Injector
from resilient.ext.nan import roll_backs
from resilient.ext.rehearsal.rehearsal import Rehearsed, rehearse
from resilient.ext.script_checks.call import CheckedCall
from resilient.ext.script_checks.evidence import recomputation
from resilient.ext.script_checks.unsaved.variables import GlobalVariables
from resilient.ext.services.orders import OrderBook
from resilient.ext.services.waiting import service_of
from resilient.ext.storage import checkpoint_writer, starts
from resilient.ext.storage.checkpoint_files import LAST, DiskRequest, attempt_name
from resilient.ext.storage.checkpoint_reader import step_to_resume
from resilient.ext.trainings.call import SkippedLoop
from resilient.ext.trainings.calls import Call
from resilient.ext.trainings.early_return import EarlyReturn
from resilient.ext.trainings.sequence import IN_TRAINER, Behind, Trainings, note_finish
from resilient.ext.updates.loading import CODE
from resilient.host_memory import private_bytes
from resilient.loop.batch_hooks import bad_batch_of
from resilient.loop.between_steps.call_sites import site_of_error
from resilient.loop.call import TrainCall
from resilient.loop.context import NoAgent, ProcessContext
from resilient.loop.epochs import AlreadyReturned
from resilient.loop.extension import AfterCommit
from resilient.loop.metrics import MetricsLog
from resilient.notices import warn
from resilient.outages import outage_of
from resilient.process import (
    children,
    failure,
    heap,
    idle_rank_transfer,
    new_process,
    preamble,
    trackers,
    unseeded,
)
from resilient.process.agent_client import AgentClient
from resilient.process.watcher import Watcher
from resilient.process_title import set_process_title, title_of_rank
from resilient.protocol import events as ev
from resilient.protocol import startup, wire
from resilient.protocol.activity import Activity
from resilient.protocol.anomalies import FirstResult, Recomputation, Rereading
from resilient.protocol.check_records import read_trial
from resilient.protocol.mesh.axes import Axes, MeshFunction, list_meshes
from resilient.protocol.mesh.layout import MeshLayout, choose
from resilient.protocol.mesh.parallel import Parallel
from resilient.protocol.model import (
    DEVICE_LOST_EXIT_CODE,
    ErrorInfo,
    Harm,
    Mismatch,
    ResumeKind,
    ResumePoint,
    StateCopy,
)
from resilient.protocol.node_memory.images import NodeMemory
from resilient.protocol.node_test import NETWORK_PREFIXES
from resilient.protocol.page import Page
from resilient.protocol.peer_page import RecordSender
from resilient.setup import profilers
from resilient.setup.first_values import FirstValues
from resilient.state.committed_step.live import FIRST_STEPS
from resilient.state.copies.memory_checkpoint import AUTOMATIC, MemoryCheckpoints
from resilient.state.protect import Protected
from resilient.state.small_state.rank_state import RecordsLost
from resilient.state.small_state.record import by_sections, record_of
from resilient.stderr import MAX_TRACEBACK_CHARS, say, say_directly, shortened, write
from resilient.torch_private import compiler, gloo, lazy_gloo
from resilient.torch_private.names import ARENA, FILLS, RECOMPILE_LIMITS, REHEARSAL
from resilient.torch_private.tensors import deterministic_kernels, is_profiling

WRITER_WAIT_S = 30.0
"""How long the search for the newest checkpoint waits for one that is being written."""

P = ParamSpec("P")
R = TypeVar("R")
_USUAL_MAX_SLOTS = 16
_Script = tuple[Callable[..., Any], dict[str, Any]]  # the train function and its arguments


@overload
def train(fn: Callable[Concatenate[Job, P], R]) -> Callable[P, R]: ...


@overload
def train(
    fn: None = None,
    *,
    exact: bool = False,
    parallel: Parallel | None = None,
    mesh: MeshFunction | None = None,
    data_axes: Sequence[str] | None = None,
    diloco: DiLoCo | None = None,
    init_process_group: bool = True,
) -> Callable[[Callable[Concatenate[Job, P], R]], Callable[P, R]]: ...


def train(
    fn: Any = None,
    *,
    exact: bool = False,
    parallel: Parallel | None = None,
    mesh: MeshFunction | None = None,
    data_axes: Sequence[str] | None = None,
    diloco: DiLoCo | None = None,
    init_process_group: bool = True,
) -> Any:
    """Decorate the train function of a script, so that the training continues after a fault.

    The first parameter of the function is the `resilient.Job`. The script calls the function
    without this argument:

        @resilient.train
        def main(job):
            ...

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
    options = {"exact": exact, "parallel": parallel, "init_process_group": init_process_group}
    if fn is None:
        return functools.partial(train, mesh=mesh, data_axes=data_axes, diloco=diloco, **options)

    calls: list[None] = []

    @functools.wraps(fn)
    def main(*args: Any, **kwargs: Any) -> Any:
        children.check_guard()
        calls.append(None)
        arguments = _arguments_of(fn, args, kwargs)
        refusal = _note_call(fn, arguments)
        if refusal is None and _is_past_training():
            return _take_result()
        preamble.end()
        CODE.reach_train_function()
        imports.script_packages.update({fn.__module__.partition(".")[0]} - {"resilient"})
        if (trial := read_trial()) is not None and diloco is None:
            from resilient.ext.inject import plain_job  # it imports the slow compiler of torch

            plain_job.divert(trial, lambda job: fn(job, *args, **kwargs), init_process_group)
        result = None

        def function(call: TrainCall) -> None:
            nonlocal result
            result = None  # free the value of an earlier call
            if diloco is not None and not call.is_rehearsal:  # DDP warms up the same kernels
                call.extensions.add(DiLoCoCall(call, diloco))
            call.begin()
            pid = os.getpid()
            with groups.made_already() if init_process_group else nullcontext():
                try:
                    adapters.begin_call(call.place._replace(loop=FrameworkLoop(call, {})))
                    libraries.begin_call(call.steps.check)
                    result = _call_or_repeat(call, lambda: fn(Job(call), *args, **kwargs))
                    call.context.has_result = result is not None
                except BaseException as error:
                    if os.getpid() != pid:
                        _exit_forked_child(error)
                    if not isinstance(error, SystemExit):
                        raise
                    raise _refusal_of_exit(error, call) from None
                finally:
                    call.context.client.is_interruptible = False
            if os.getpid() != pid:
                _exit_forked_child(SystemExit())

        try:
            try:
                meshes = _meshes_of(parallel, mesh, data_axes)
                _check_options(exact, meshes, init_process_group)
                _check_diloco(diloco, exact, meshes, init_process_group)
                _check_arguments(fn, args, kwargs)
            except ConfigError as mistake:
                # Raise it in a generation, so that the agent prints it once for all ranks.
                _run(functools.partial(_raise_at, mistake, sys._getframe(1)), True, False, None)
            _end_if_refused(refusal, sys._getframe(1), init_process_group, exact, meshes)
            with deterministic_kernels() if exact else nullcontext():
                worker = _run(function, init_process_group, exact, meshes, (fn, arguments))
                if worker is not None:
                    result = _trainings.end(result, worker.step, worker.first_values)
                    del worker
                    heap.return_freed_memory()
        except ConfigError as error:
            # The user has to correct the script, so one line is more useful than a traceback.
            frame = failure.describe(error).frame
            say_directly(f"{frame + ': ' if frame else ''}{error}")
            raise SystemExit(failure.exit_code_of(error.__context__) or 2) from None
        except BaseException as error:
            failure.strip_own_frames(error)
            raise
        if trial is not None:
            sys.exit(0)  # the rest of the script expects a trained model
        return result

    if fn.__module__ == "__main__":
        atexit.register(_warn_if_not_called, fn, calls)
    return main


def _refusal_of_exit(error: SystemExit, call: TrainCall) -> ConfigError:
    """Return the error for a call of `sys.exit` in the train function."""
    if startup.read_settings().adapts:
        refusal = ConfigError(f"the program has called sys.exit({error.code!r})")
        return refusal.with_traceback(error.__traceback__)
    frames = traceback.extract_tb(error.__traceback__)
    advice = "Use `return` to end the function, or raise an exception"
    probation = call.generation_context.resume_point.probation
    if failure.exit_code_of(error) and not (probation and call.context.step < probation.end_step):
        advice = "The job ends with this exit code"
    if frames and frames[-1].filename == argparse.__file__:
        advice = "Parse the arguments before you call the train function"
    refusal = ConfigError(f"the train function called sys.exit({error.code!r}). {advice}")
    return refusal.with_traceback(error.__traceback__)


def _exit_forked_child(error: BaseException) -> NoReturn:
    """End a child of `os.fork()` that has left the train function.

    The child must not report to the agent as if it were the rank. It also must not finalize the
    interpreter, because the destructor of a process group would wait for threads of the parent.
    """
    status = 1
    try:
        if not isinstance(error, SystemExit):
            failure.strip_own_frames(error)
            write(_traceback_of(error))
        elif isinstance(error.code, int | None):
            status = error.code or 0
        else:
            write(str(error.code))
        sys.stdout.flush()
    finally:
        os._exit(status)


def _traceback_of(error: BaseException) -> str:
    return shortened("".join(traceback.format_exception(error)).rstrip(), MAX_TRACEBACK_CHARS)


def _warn_if_not_called(fn: Callable[..., Any], calls: list[None]) -> None:
    """Warn at exit if the script never calls the train function."""
    path = fn.__code__.co_filename
    if calls or os.environ.get("RANK", "0") != "0" or not os.path.isfile(path):
        return
    with open(path, errors="replace") as file:
        num_uses = len(re.findall(rf"\b{fn.__name__}\b", file.read()))
    if num_uses < 2:
        say_directly(
            f"{path}:{fn.__code__.co_firstlineno}: the train function {fn.__name__}() "
            f"is never called: add `{fn.__name__}()` at the end of the script"
        )


def _raise_at(
    mistake: ConfigError, frame: types.FrameType, call: TrainCall, *, is_on_all: bool = True
) -> NoReturn:
    """Raise the error as if it came from the current line of the frame."""
    if is_on_all:
        call.steps.votes.wait_for_all()  # a rank that still connects would print errors of torch
    raise mistake.with_traceback(types.TracebackType(None, frame, frame.f_lasti, frame.f_lineno))


def _end_if_refused(refusal: ConfigError | None, frame: types.FrameType, *options: Any) -> None:
    """Raise the error in a generation, which the other ranks may enter with the train function."""
    if refusal is not None:
        _run(functools.partial(_raise_at, refusal, frame, is_on_all=False), *options)


def _arguments_of(fn: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    with suppress(TypeError):  # see `_check_arguments`
        bound = inspect.signature(fn).bind(None, *args, **kwargs)
        bound.apply_defaults()  # a default may be a setting of the script, too
        return bound.arguments
    return {}


def _check_arguments(fn: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    try:
        inspect.signature(fn).bind(None, *args, **kwargs)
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
    return (parallel or Parallel()).listing(list_meshes(mesh, data_axes, max_ranks, num_slots))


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
    if not isinstance(diloco, DiLoCo):
        raise ConfigError(f"write diloco=resilient.DiLoCo(inner_steps=100), and not {diloco!r}")
    if exact or parallel is not None or not init_process_group:
        raise ConfigError("diloco= does not support the other arguments of @resilient.train")
    if startup.read_settings().verify_every or read_trial() is not None:
        raise ConfigError(
            "--verify-every and `resilient check` compare the ranks, which differ with diloco=: "
            "remove this argument to use them"
        )


@dataclass
class _Process:
    """The state that a worker process keeps from one training to the next.

    Attributes:
        worker: the worker of the training in progress.
        device: the device that the process has chosen.
        arena: the arena of the newest training. Objects of the script may still lie in it.
        must_stop: the newest training has finished before its `job.stop` took effect.
    """

    client: AgentClient
    pid: int
    worker: _Worker | None = None
    watcher: Watcher | None = None
    device: torch.device | None = None
    arena: Arena | None = None
    must_stop: bool = False


_process: _Process | None = None
"""The state of this process. It is None until a train function is called under an agent."""
_trainings = Trainings()


def _is_before_training() -> bool:
    """Return whether this is a worker that has not called a train function yet."""
    return bool(_waited) or startup.HANDOVER in os.environ


def _is_past_training() -> bool:
    """Return whether this is a new worker whose call belongs to a finished training."""
    return _is_before_training() and _trainings.is_at_finished


def _note_call(fn: Any, arguments: dict[str, Any]) -> ConfigError | None:
    """Call `Trainings.begin`, if this is a worker that is in no other training."""
    if _process is None:
        is_free = _is_before_training()
    else:
        is_free = _process.worker is None and _process.pid == os.getpid()
    if not is_free or startup.read_settings().adapts:  # see `job_of_trainer`
        return None
    if isinstance(fn, functools.partial):
        arguments = {**arguments, "partial": fn}
    call = Call.of(getattr(fn, "__name__", type(fn).__name__), arguments)
    try:
        return _trainings.begin(call, is_first_job=_process is None)
    except UnsupportedFormat as error:
        return error


def _connect_process() -> tuple[_Process | None, bool]:
    """Return this process if it has an agent, and whether the agent counts it as ready."""
    global _process
    is_ready = bool(_waited)
    client = _waited.pop() if is_ready else AgentClient.from_environment()
    if client is not None:
        _process = _Process(client, os.getpid())
    return _process, is_ready


def _call_or_repeat(call: TrainCall, function: Callable[[], Any]) -> Any:
    """Call the train function. If it has returned from within its loop before, it ends at this loop
    with the same value."""
    early = EarlyReturn(_trainings.num_passed + 1, call.generation_context.rank)
    call.extensions.add(SkippedLoop(lambda: early.repeat(call.steps.step, call.device)))
    try:
        value = function()
    except AlreadyReturned as returned:
        return returned.value
    except BdbQuit:  # a recovery would stop at the breakpoint again
        raise ConfigError("you have quit the debugger") from None
    if call.epochs.may_have_returned and not call.is_rehearsal:
        early.note(call.steps.step + call.steps.is_made, value)
    early.compare(value)
    return value


def _take_result() -> Any:
    """Return the value of a finished training. Without it, wait until the script starts again."""
    is_program = startup.read_settings().adapts
    result = Behind(1, IN_TRAINER) if is_program else _trainings.take_result()
    if type(result) is not Behind:
        return result
    preamble.end()
    process, is_ready = _connect_process()
    assert process is not None
    _WorkerBehind(process, result).run(is_ready=is_ready)
    sys.exit(0)  # the job has finished without this process


def _wait_for_next_job(process: _Process) -> None:
    """Ask for the next training, and take the settings of its job."""
    client = process.client
    gc.collect()
    if process.arena is not None:
        process.arena.close()
    process.arena = None
    client.send(ev.TrainingAsked(wire.SELF, _trainings.num_passed + 1))
    order, _ = client.next_order()
    while isinstance(order, wire.Import | wire.ReturnFromMain):  # a new leader repeats the end
        order, _ = client.next_order()
    if not isinstance(order, wire.NextTraining):
        _end_at_once(order.exit_code if isinstance(order, wire.EndScript) else 1)
    client.stop()
    client.forget_generations()
    os.environ.update(order.environment)
    _trainings.num_passed = startup.read_settings().training - 1


def _end_at_once(exit_code: int) -> NoReturn:
    """End this process at a place where the script could catch SystemExit."""
    with suppress(OSError, ValueError):  # a full disk, or a closed stream
        sys.stdout.flush()
    os._exit(exit_code)


def job_of_trainer(job: Any, call: Call, *, is_first: bool) -> Any:
    """Return the `Job` for a trainer of a program. A further trainer ends the given job.

    The process keeps its groups, because the objects of the script have them.
    """
    if read_trial() is not None and not is_first:
        raise AlreadyReturned  # `resilient check` compares only the first training
    if _process is None or _process.worker is None:
        return job
    if not is_first:
        _process.worker.finish_early()
        _trainings.end(None, _process.worker.step, None)
    refusal = _trainings.begin(call, is_first_job=False)
    if is_first and _trainings.num_passed:  # the program has left out the training of this job
        _process.worker.finish_early()
    if _trainings.num_passed:
        job = Job(_process.worker.go_on())
    if refusal is not None:  # only a job that runs can report it
        raise refusal
    return job


def _run(
    function: Callable[[TrainCall], None],
    init_process_group: bool,
    exact: bool,
    parallel: Parallel | None,
    script: _Script | None = None,
) -> _Worker | None:
    """Run the train function until the job ends, or only once if there is no agent.

    Args:
        script: leads to the values with which each call must begin.

    Returns:
        The worker, if there is an agent.
    """
    process, is_ready = _connect_process()
    if process is None:
        _run_alone(function, init_process_group, exact, parallel)
        return None
    if process.worker is not None and startup.read_settings().adapts:
        raise ConfigError(
            "the program has a train function of its own: add `import resilient` to its main "
            "module, or start it without --adapt"
        )
    if process.worker is not None or process.pid != os.getpid():
        raise ConfigError(
            "a train function is called in a child process, or before the last one has returned. "
            "Call them one after another, and end each by `return`: an exception fails the job"
        )
    if process.watcher is not None:
        _wait_for_next_job(process)
    worker = process.worker = _Worker(
        process, function, init_process_group, exact, parallel, script
    )
    try:
        worker.run(is_ready=is_ready)
    finally:
        process.client.restore_signals()
    process.worker = None
    return worker


# ---------------------------------------------------------------- without an agent


def _run_alone(
    function: Callable[[TrainCall], None],
    init_process_group: bool,
    exact: bool,
    parallel: Parallel | None,
) -> None:
    """Run the train function in a process that `resilient-run` has not started."""
    rank = int(os.environ.get("RANK", "0"))
    world_size = int(os.environ.get("WORLD_SIZE", "1")) if "RANK" in os.environ else 1
    local_rank = int(os.environ.get("LOCAL_RANK", "0"))
    if "RANK" not in os.environ and int(os.environ.get("SLURM_STEP_NUM_TASKS", "1")) > 1:
        raise ConfigError(
            "srun has started several tasks, and each would train a model of its own. Write "
            "`srun --ntasks-per-node=1 resilient-run --nproc-per-node N` in place of `srun python`"
        )
    if "RANK" in os.environ and rank == 0:
        warn(
            "no agent",
            "launched without resilient-run: this trains as usual, but a fault ends the "
            "job instead of being recovered",
        )
    client = NoAgent()
    axes = _axes_without_agent(parallel, world_size)
    context = ProcessContext(
        client,
        _state(client.page, exact, parallel),
        Injector(None),
        first_world_size=world_size if axes is None else axes.num_replicas,
        exact=exact,
        parallel=parallel,
    )
    device = groups.pick_device(local_rank)
    if init_process_group and "RANK" in os.environ:
        groups.join_from_environment(device)
    elif init_process_group:
        groups.join_alone(device)
    generation_context = GenerationContext(
        0, rank, local_rank, world_size, ResumePoint(ResumeKind.INITIAL, 0), axes=axes
    )
    call = TrainCall(context, generation_context, device)
    try:
        function(call)
        call.finish()
    except BaseException:
        call.close()
        with suppress(DeviceFault):  # the error of the train function is more useful
            groups.leave()
        raise
    call.close()
    groups.leave(orderly=True)


def _axes_without_agent(parallel: Parallel | None, world_size: int) -> Axes | None:
    """Return the mesh for all ranks of a job without an agent.

    Raises:
        ConfigError: the mesh has no place for some ranks. Without an agent, they cannot wait.
    """
    if parallel is None:
        return None
    found = choose(parallel, {"": range(world_size)})
    if not isinstance(found, MeshLayout):
        raise ConfigError(found.reason)
    axes = parallel.axes_of(found.mesh)
    if found.idle:
        raise ConfigError(
            f"the mesh {axes} leaves {len(found.idle)} of {world_size} ranks idle: use "
            f"{found.world_size} ranks, or resilient-run"
        )
    return axes


def _state(
    page: Page, exact: bool, parallel: Parallel | None, client: AgentClient | None = None
) -> Protected:
    """Create the object that holds the training state of this process."""
    settings, checkpoints = startup.read_settings(), None
    if client is not None and settings.memory_path:
        every = AUTOMATIC if settings.memory_every is None else settings.memory_every
        persists = bool(settings.checkpoints and settings.checkpoints.is_regular)
        try:
            memory = NodeMemory(os.open(settings.memory_path, os.O_RDWR | os.O_CLOEXEC))
            checkpoints = MemoryCheckpoints(
                memory, every, say, client.is_aborting, persists=persists
            )
        except OSError as error:  # a security policy may hide the files of the agent
            if parallel is not None and parallel.copy_every != 0:
                warn(
                    "no node memory",
                    f"shards are not copied, because the node's memory cannot be opened: {error}",
                )
    arena = None
    if client is not None and settings.arenas_path and ARENA.is_usable():
        with suppress(OSError):  # as above
            fd = os.open(settings.arenas_path, os.O_RDWR | os.O_CLOEXEC)
            arena = Arena(NodeArenas(fd, settings.keeper_path))
    return Protected(
        page,
        note=say,
        derived_random=exact,
        memory_checkpoints=checkpoints,
        verify_every=settings.verify_every,
        arena=arena,
        checks_finite=client is not None and settings.checks_finite,
        temporary_directory="" if client is None else client.handover.directory,
    )


# ---------------------------------------------------------------- with an agent


_waited: list[AgentClient] = []
"""The connection to the agent, from the end of `wait_for_rank` to the train function."""


def wait_for_rank() -> None:
    """Wait in the preamble until the agent names a generation, and set its variables.

    The train function then finds the order to enter this generation. If the job ends before that,
    so does this process.
    """
    client = AgentClient.from_environment()
    assert client is not None
    process = _Process(client, os.getpid())
    start = _Worker(process, lambda call: None, True, False, None).wait_for_start()
    # The rest of the preamble may fork, and may install its own handlers.
    client.page.act(Activity.STARTING)
    client.stop()
    client.restore_signals()
    os.environ.update(start.environment)
    set_process_title(title_of_rank(start.rank))
    _waited.append(client)


def outlast_preamble(error: Exception) -> None:
    """Keep the state of the last process, although the preamble of this one has failed.

    It ends like `_Worker.run`, unless a further process takes over.
    """
    preamble.end()
    process, _ = _connect_process()
    assert process is not None
    try:
        _WorkerWithoutScript(process, error).run(is_ready=True)
    finally:
        failure.strip_own_frames(error)
        process.client.restore_signals()


def _safe_to_import(modules: Iterable[str]) -> Iterable[str]:
    """Return the modules that a waiting worker may import. The imports of a program may read the
    rank, which a spare lacks."""
    if not startup.read_settings().adapts:
        return modules
    return [its for its in modules if its.partition(".")[0] in ("torch", *imports.IMPORTED_AHEAD)]


def _abort_collectives(call: TrainCall | None, error: BaseException) -> None:
    """Free the device after an error, because it may wait for a rank that is dead."""
    if call is not None and call.context.protected.context.verdict is not None:
        is_own = not failure.is_in_collective(error, call.steps.has_lost_connection)
        if is_own and not isinstance(error, Interrupted):
            call.steps.commits.wait_before_abort()
    nccl.aborts.begin()


class _Worker:
    """The training thread of a process that has an agent. It carries out the agent's orders.

    Attributes:
        first_values: the values with which each call begins. It is None if this process calls the
            train function only once.
    """

    def __init__(
        self,
        process: _Process,
        function: Callable[[TrainCall], None],
        init_process_group: bool,
        exact: bool,
        parallel: Parallel | None,
        script: _Script | None = None,
    ) -> None:
        self._process, self._client = process, process.client
        self._function = function
        self._init_process_group = init_process_group
        settings = startup.read_settings()
        self.first_values = FirstValues(*script) if script and not settings.new_processes else None
        self._global_variables = GlobalVariables(*script) if script else None
        self._context = self._new_context(exact, parallel)
        self._entry: tuple[wire.Start, TrainCall | None]  # the newest order, and its call
        # The error that the train function has raised in the newest generation, unless an abort or
        # a failed collective has caused it.
        self._error: BaseException | None = None
        self._can_start_again = bool(self._client.handover.directory)
        # A call of the train function has come to `job.protect`, or only an abort prevented this.
        self._has_entered = False
        self._has_called = process.device is not None and adapters.need_new_process()
        self._calls_once = settings.new_processes
        self._rehearsed: Rehearsed | None = None  # until this process joins a generation
        self._rank = -1  # in the newest generation
        self._first_store: tuple[str, int] | None = None  # see `go_on`
        self._keeps_heap = False
        self._unseeded = unseeded.find()
        self._was_profiling = is_profiling()
        self._inherits_stop = process.must_stop

    @property
    def step(self) -> int:
        return self._context.step

    def _new_context(self, exact: bool, parallel: Parallel | None) -> ProcessContext:
        client, settings = self._client, startup.read_settings()
        state = _state(client.page, exact, parallel, client)
        self._process.arena = state.context.arena  # the state forgets one that it cannot use
        return ProcessContext(
            client,
            state,
            Injector(client.page, client.wait_abort),
            settings.checkpoints,
            exact=exact,
            parallel=parallel,
            trial=read_trial(),
            resizing_option=settings.resizing_option,
            wait_timeout_s=settings.wait_timeout_s,
            grace_s=settings.grace_s,
            metrics=MetricsLog(settings.metrics_directory, say),
            node_directory=os.path.dirname(client.handover.directory),
            orders=OrderBook(settings.desk_path, settings.services),
        )

    def run(self, *, is_ready: bool) -> None:
        """Carry out the orders of the agent until the job ends.

        Args:
            is_ready: the agent already counts this worker as ready.

        Raises:
            SystemExit: the job has failed, or it was drained.
            BaseException: the error of the train function that has ended the job.
        """
        client, taken_over = self._client, None
        if self._process.watcher is None:  # this is the first training of the process
            taken_over = new_process.continue_order(client.handover.continuation, self._context)
            gloo.keep_back_ends(False)  # `groups.leave` destroys them in another thread
            gloo.freeze_gc_in_forked_children()
            fills.try_out()
            self._process.watcher = Watcher(client.page)
        timeouts.note_default_group()
        self._open(reports=taken_over is None and not is_ready)
        if taken_over is not None:
            self._enter(*taken_over)
        order = self._serve()
        try:
            groups.leave()
        except DeviceFault as error:
            say_directly(str(error))  # the job is over, so this process need not be replaced
        self._context.streams.close()
        if isinstance(order, wire.EndScript):
            try:
                self._stop(order)
            finally:
                recomputation.keep_for_next_start(self._context)
        self._end_training()

    def _serve(self) -> wire.ReturnFromMain | wire.EndScript:
        """Carry out orders, and return the one that ends the job."""
        while True:
            order, predecessor = self._next_order()
            if isinstance(order, wire.Start):
                self._enter(order, predecessor)
            elif isinstance(order, wire.Import):
                imports.import_all(_safe_to_import(order.modules), stop=self._client.has_order)
                if order.rehearsal is not None:
                    self._rehearse(order.rehearsal)
            else:
                self._client.page.act(Activity.STARTING)  # the rest of the script may take any time
                return order

    def _end_training(self) -> None:
        context = self._context
        with suppress(RuntimeError):  # a lost device does not undo the success
            context.protected.free()
        recomputation.end_training(context, self._rank)
        if context.checkpoints is not None and self._rank == 0:
            starts.finish(context.checkpoints, context.step)
            note_finish()

    def finish_early(self) -> None:
        """Finish this job within its call.

        Raises:
            BaseException: as a train function does. `_enter` handles it.
        """
        client, (last, call) = self._client, self._entry
        assert call is not None
        client.is_interruptible = False
        self._finish(call)
        self._finished(last, call)
        if isinstance(order := self._serve(), wire.EndScript):
            _end_at_once(order.exit_code)
        self._context.streams.close()
        self._end_training()

    def go_on(self) -> TrainCall:
        """Return the call of the next job's first generation, or raise like `finish_early`."""
        client, (last, _) = self._client, self._entry
        _wait_for_next_job(self._process)
        self._context, self._unseeded = self._new_context(False, None), frozenset()
        self._open(reports=True)
        start, _ = self._next_start()
        self._entry = start, None
        if (start.rank, start.world_size) != (last.rank, last.world_size):
            self._renew_if_needed(start, None)  # the new process is behind
        self._take_order(start)
        call = self._join(start, None)
        # A new group of this process still waits in the store of the default group.
        self._first_store = self._first_store or (last.store_host, last.store_port)
        client.enter(start.generation, self._first_store, start.world_size)
        self._entry = start, call
        call.extensions[CheckedCall].global_variables = self._global_variables
        call.seed_generators((), start.seed)
        libraries.begin_call(call.steps.check)
        return call

    def _rehearse(self, order: wire.Rehearsal) -> None:
        """Rehearse, unless this process has had a rank, or has something else to do."""
        client, context = self._client, self._context
        if not self._init_process_group:
            warn("no rehearsal", "--rehearse has no effect with init_process_group=False")
        elif self._rank < 0 and not client.has_order() and REHEARSAL.is_usable():
            self._has_entered = self._has_called = True
            client.page.act(Activity.REHEARSING)
            state = functools.partial(_state, exact=context.exact, parallel=None)
            self._rehearsed = rehearse(self._call, order, client.has_order, state, context)
            suspicions.clear()  # they are not about the real training
            client.page.act(Activity.WAITING)

    def wait_for_start(self) -> wire.Start:
        """Carry out orders up to the first `Start`, which stays in the queue."""
        self._open(reports=True)
        start, predecessor = self._next_start()
        self._client.put_back(start, predecessor)
        CODE.enter(start.code)  # for the rest of the preamble
        return start

    def _next_start(self) -> tuple[wire.Start, Page | None]:
        """Carry out orders up to the next `Start`. End this process if the job ends before."""
        while True:
            order, predecessor = self._next_order()
            if isinstance(order, wire.Start):
                return order, predecessor
            # Modules are not imported ahead, because the preamble may still set their options.
            if not isinstance(order, wire.Import):
                _end_at_once(order.exit_code if isinstance(order, wire.EndScript) else 0)

    def _open(self, *, reports: bool) -> None:
        """Begin to take orders. reports: tell the agent that this worker is ready."""
        client, context = self._client, self._context
        new_process.restore_handlers()
        client.open()
        client.page.act(Activity.WAITING)
        if (checkpoints := context.checkpoints) is not None:
            context.protected.context.checkpoint_directory = checkpoints.directory
            with suppress(CheckpointError):  # see `starts.check_beginning`
                self._find_checkpoint()
        if variables := imports.variables_of_script(NETWORK_PREFIXES):
            client.send(wire.NetworkVariables(variables))
        if variables := imports.variables_of_script(wire.CACHE_VARIABLES):
            client.send(wire.CacheVariables(variables))
        if reports:
            step, timeout_s = self._persisted_step(), timeouts.longest_s()
            client.send(ev.WorkerReady(wire.SELF, step, context.parallel, timeout_s, CODE.digest))

    def _next_order(
        self,
    ) -> tuple[wire.Start | wire.Import | wire.ReturnFromMain | wire.EndScript, Page | None]:
        """Carry out the orders that need nothing of the script, and return the next other one."""
        while True:
            order, predecessor = self._client.next_order()
            if isinstance(order, wire.Donate):
                self._donate(order)
            elif isinstance(order, wire.LeaveRandom):
                self._leave_records(order, predecessor)
            elif isinstance(order, ev.Persist):
                self._persist(order)
            elif isinstance(order, ev.ScanCheckpoints):
                self._report_checkpoint(order)
            elif not isinstance(order, wire.NextTraining):
                return order, predecessor

    def _stop(self, order: wire.EndScript) -> NoReturn:
        """End the script with the error of the train function, or else with an exit code."""
        error = self._error
        # resilient-run prints the messages of these errors.
        is_known = isinstance(error, ConfigError) or failure.bad_checkpoint_of(error)
        if error is not None and not is_known:
            if order.is_error_shown:
                failure.hide_traceback(error)
            raise error
        sys.exit(order.exit_code)

    # ------------------------------------------------------------ one generation

    def _enter(self, start: wire.Start, predecessor: Page | None) -> None:
        """Call the train function once, and answer the order with exactly one report."""
        context = self._context
        self._take_rank(start.rank)
        context.protected.sections.include(start.resume_point.version)
        context.protected.rank_state.borrowed.extend(self._client.take_lent_records())
        self._error = None  # its traceback may keep the objects of the last call
        self._renew_if_needed(start, predecessor)
        self._leave_groups()  # they still exist if the last call has returned, see `_finished`
        self._take_order(start)
        self._entry = start, None
        try:
            if not self._can_start_again:
                preamble.check(start)
                if not CODE.enter(start.code):
                    raise ConfigError("this rank has other code than the job, and cannot restart")
            call = self._join(start, predecessor)
            self._entry = start, call
            call.seed_generators(self._unseeded, start.seed)
            if FILLS.is_usable():
                call.extensions[DeferredInitialization].fills.begin()
            with self._continuing(start):
                self._has_called = True
                self._call(call)
            start, last_call = self._entry  # the script may have gone on to further jobs
            assert last_call is not None
            self._finish(last_call)
        except BaseException as error:
            self._leave_after(error, *self._entry)
        else:
            self._has_entered = True
            self._finished(start, last_call)
        finally:
            self._entry = start, None  # the call must not keep its objects alive
            if predecessor is not None:
                predecessor.close()
        self._context.injector.reached("waiting", self._context.step)

    def _take_order(self, start: wire.Start) -> None:
        client, context = self._client, self._context
        self._error = None
        client.release()  # there is an order, so every rank has left its generation or is dead
        client.enter(start.generation, (start.store_host, start.store_port), start.world_size)
        client.page.enter(start.generation)
        context.protected.context.node, context.protected.context.rack = start.node, start.rack
        if start.has_next_node:
            connect = functools.partial(client.connect_to_next_node, start.generation)
            context.protected.rank_state.writer.sender = RecordSender(connect)
        context.injector.arm(start.injections, rank=start.rank, generation=start.generation)

    def _leave_after(self, error: BaseException, start: wire.Start, call: TrainCall | None) -> None:
        """Report the error that has ended a call, and leave its generation."""
        _abort_collectives(call, error)
        # The error of a service may be about its own GPU, so only our device is asked then.
        harm = harm_of(Exception() if service_of(error) else error, self._context.device)
        is_early = call is None or not call.steps.is_protected
        is_outage = outage_of(error) or service_of(error)
        is_own = is_early and not self._client.is_aborted(start.generation) and not is_outage
        # Until the first commit, a survivor needs more memory than a new process.
        is_too_full = harm is Harm.MEMORY and (call is None or not call.steps.has_committed)
        may_retry = (is_own or is_too_full) and self._has_entered and self._can_start_again
        self._has_entered |= call is not None and not is_own
        if is_too_full:
            self._make_room()
        self._report(start, call, error, harm, reentered=may_retry)
        self._clean_up(call, error, harm)

    def _continuing(self, start: wire.Start) -> ExitStack:
        """Prepare torch for a call that is not the first one, until the result is closed."""
        patches = ExitStack()
        if self._has_called and RECOMPILE_LIMITS.is_usable():
            compiler.renew_recompile_limits(patches)
        if start.resume_point.step:
            profilers.allow_missed_starts(start.resume_point.step, patches)
        return patches

    def _call(self, call: TrainCall) -> None:
        call.first_values = self.first_values
        call.extensions[CheckedCall].global_variables = (
            None if call.is_rehearsal else self._global_variables
        )
        if self._inherits_stop and not call.is_rehearsal:
            call.stopping.stop()
        with self.first_values.calling() if self.first_values else nullcontext():
            self._call_like_the_first(call)

    def _call_like_the_first(self, call: TrainCall) -> None:
        """Let the set-up find the files and the run of a tracker that the first one has had."""
        training = startup.read_settings().training
        CODE.begin_set_up(training, is_repeated=bool(call.generation_context.generation))
        try:
            with trackers.continuing_run(call, training):
                self._function(call)
        finally:
            CODE.end_set_up()

    def _renew_if_needed(self, start: wire.Start, predecessor: Page | None) -> None:
        """Leave the order to a new process, unless this one may call the train function."""
        is_spent = self._has_called and (self._calls_once or adapters.need_new_process())
        is_stuck = not CODE.enter(start.code) or (not is_spent and not self._set_back(start))
        if (is_spent or is_stuck or self._needs_new_process(start)) and self._can_start_again:
            arguments = self._client, self._context, start, predecessor
            self._can_start_again = new_process.start_again(*arguments, with_all=is_spent)
        # For the other reasons, the function may try it, and its error ends the job.
        if is_spent and not self._can_start_again:
            self._exit("the train function must not run twice in one process")

    def _needs_new_process(self, start: wire.Start) -> bool:
        if self._rehearsed is not None and self._rehearsed.has_other_device(start):
            return True
        if is_profiling() and not self._was_profiling:  # the trace would grow for ever
            return True
        if preamble.is_stale(start) or (start.in_new_process and self._has_entered):
            return True
        if self._has_called and (reason := adapters.why_unfit()):
            say(f"rank {start.rank} needs a new process, because {reason}")
            return True
        return False

    def _set_back(self, start: wire.Start) -> bool:
        """Undo what the last call has changed, and return whether all of it could be undone."""
        if self.first_values is None:
            return True
        path = self.first_values.set_back()
        if self.first_values.has_set_back:
            self._context.streams.close()  # an open source may depend on these objects
        if self.first_values.is_unsure:
            say(
                f"rank {start.rank} needs a new process, because {path} is too large to be "
                "compared with its first value, or cannot be read. To avoid this delay, map large "
                "data from a file, as numpy.memmap does"
            )
        elif path:
            say(
                f"rank {start.rank} needs a new process, because the train function has changed "
                f"{path}, which cannot be set back. To avoid this delay, change it before the "
                "train function is called, or create it there"
            )
        return not path

    def _take_rank(self, rank: int) -> None:
        if self._context.parallel is not None and self._rank not in (-1, rank):
            torch.compiler.reset()  # the old mesh may return; see torch_private/compiler.py
        self._rank = rank

    def _make_room(self) -> None:
        """Give up the arenas on a full GPU, because they would fill it in each further attempt."""
        if torch.cuda.is_initialized():
            self._distrust_arenas()

    def _distrust_arenas(self) -> None:
        if (arena := self._context.protected.context.arena) is not None:
            arena.distrust()

    def _join(self, start: wire.Start, predecessor: Page | None) -> TrainCall:
        """Create the process groups of the generation, and return its `TrainCall`."""
        client, context = self._client, self._context
        client.page.act(Activity.JOINING)
        if (probation := start.resume_point.probation) and not probation.allows(context.parallel):
            raise ConfigError(
                "an update cannot change parallel= or mesh=: stop the job, and start it again"
            )
        if context.parallel is not None and start.mesh is None:
            raise ConfigError("parallel= needs a resilient-run of the same release")
        os.environ.update(start.environment)
        set_process_title(title_of_rank(start.rank))
        context.first_world_size = start.first_world_size or start.world_size
        self._prepare(start)
        self._prepare_disk(start, predecessor)
        is_new = context.device is None and not dist.is_initialized()
        device = context.device or self._take_device(start, predecessor)
        self._rewind_generators()
        assert self._process.watcher is not None
        self._process.watcher.enter(device)
        context.injector.reached("joining", context.step)
        check = functools.partial(context.check, start.generation)
        check()
        store = self._connect(start, check)
        for donor in start.donors:
            idle_rank_transfer.take(store, donor, context.protected, check)
        fills.offer_record(store, context.fill_record)  # before `join`, which waits for all ranks
        context.first_call.offer_seed(store)
        lazy_gloo.prepare(start.world_size)
        if self._init_process_group and not dist.is_initialized():
            groups.join(store, start.rank, start.world_size, device)
            check()
        context.first_call.fetch_seed(store)
        if start.resume_point.step and is_new:
            context.fill_record = fills.fetch_record(store)
        client.page.act(Activity.BUILDING)
        if self._rehearsed is not None:
            self._rehearsed.forget_other_stage(start)
            self._rehearsed = None
        client.send(ev.WorkerJoined(wire.SELF, start.generation, device.type != "cpu"))
        generation_context = GenerationContext(
            start.generation,
            start.rank,
            start.local_rank,
            start.world_size,
            start.resume_point,
            predecessor,
            context.axes_of(start.mesh),
        )
        call = TrainCall(context, generation_context, device)
        call.extensions.add(AfterCommit(functools.partial(self._note_needed_memory, device)))
        return call

    def _note_needed_memory(self, device: torch.device) -> None:
        """Note for a successor how much memory it will take, besides that of the arena."""
        state, page = self._context.protected, self._client.page
        if state.live.num_commits > FIRST_STEPS + (device.type == "cuda"):  # the arena comes late
            return
        if device.type == "cpu":
            page.set_needed_bytes(private_bytes())
            if not self._keeps_heap and state.live.num_commits == FIRST_STEPS and heap.has_room(0):
                self._keeps_heap = True
                heap.keep_freed_memory()
        elif device.type == "cuda":
            num_bytes = needed_bytes(device, nccl.num_in_use() * nccl.COMMUNICATOR_BYTES)
            arena = state.context.arena
            page.set_needed_bytes(max(num_bytes - (arena.gpu_bytes if arena else 0), 0))

    def _wait_for_gpu(self, start: wire.Start, predecessor: Page | None) -> None:
        """Wait for the GPU of the last process of this rank, or of this worker."""

        def progress() -> None:
            self._context.check(start.generation)
            self._client.page.progress()

        num_bytes = max(page.needed_bytes for page in (predecessor, self._client.page) if page)
        if torch.cuda.is_available() and not groups.shares_device():
            wait_for_memory(lambda: groups.pick_device(start.local_rank), num_bytes, progress)

    def _take_device(self, start: wire.Start, predecessor: Page | None) -> torch.device:
        """Choose the device, which this process then keeps, and prepare its kind of collectives."""
        preamble.check_nccl(nccl.READ_ONCE)
        is_first = self._process.device is None
        if is_first:
            self._wait_for_gpu(start, predecessor)
        is_aborting = self._client.is_aborting
        device = self._process.device = self._context.device = groups.pick_device(start.local_rank)
        gloo.leave_lost_operations(is_aborting, in_all_waits=device.type == "cpu")
        state = self._context.protected.context
        if state.arena is not None and not state.arena.serve(device, start.local_rank):
            state.arena = None
        if device.type == "cpu":
            needed = predecessor.needed_bytes if predecessor else 0
            self._keeps_heap = heap.has_room(needed or None)
            if self._keeps_heap:
                heap.keep_freed_memory(needed)
        if device.type == "cuda" and is_first:
            nccl.set_up()
            nccl.take_over_groups(device, is_aborting)
            side_streams.watch(device)
        self._unseeded = unseeded.with_device(self._unseeded)
        return device

    def _connect(self, order: wire.Start | wire.Donate, check: Callable[[], None]) -> Any:
        """Return the store of the generation. `check` raises an exception after an abort."""
        self._client.is_connecting = True
        try:
            store = groups.connect(order.store_host, order.store_port, check)
        finally:
            self._client.is_connecting = False
        check()
        return store

    def _donate(self, order: wire.Donate) -> None:
        """Send this worker's part of the state to a rank.

        The worker keeps its part, so it reports nothing to the agent, even if the transfer fails.
        But its device may be broken. If the part is lost, the process ends, or else the leader
        would count on this part again.
        """
        client = self._client
        client.enter(order.generation, (order.store_host, order.store_port), 2)
        client.page.act(Activity.RESTORING)
        self._context.protected.rank_state.borrowed.extend(client.take_lent_records())
        check = functools.partial(self._context.check, order.generation)
        try:
            check()
            if self._context.protected.sources.finds_damage():
                self._exit("the state has changed since its commit")
            store = self._connect(order, check)
            idle_rank_transfer.give(store, order.donor, order.resume_point, self._context.protected)
        except (RuntimeError, Interrupted, ResilientError) as error:
            if harm_of(error, self._context.device) in (Harm.CONTEXT, Harm.HARDWARE):
                self._exit(f"the state cannot be read from the device ({error})")
            if not client.is_aborted(order.generation):
                say(f"this idle process could not send its part of the state to a rank: {error}")
        finally:
            client.leave()
            client.page.act(Activity.WAITING)

    def _rewind_generators(self) -> None:
        """Give the generators the states of the first call, because the set-up may draw from them.
        That of the device exists only after the device was chosen."""
        context = self._context
        if context.first_random_state is None:
            context.first_random_state = context.random_state.read()
        else:
            context.random_state.write(context.first_random_state)

    def _prepare(self, start: wire.Start) -> None:
        """Drop the old modules if the job begins at step 0."""
        context = self._context
        if start.resume_point.kind in (ResumeKind.MEMORY, ResumeKind.DISK):
            return
        context.builds.drop()
        context.step = 0
        context.page.set_step(0)

    # ------------------------------------------------------------ leaving a generation

    def _report(
        self,
        start: wire.Start,
        call: TrainCall | None,
        error: BaseException,
        harm: Harm,
        *,
        reentered: bool,
    ) -> None:
        """Report to the agent how the call of the train function has ended.

        This comes before the clean-up, because the agent can decide only when it has all reports.

        Args:
            harm, reentered: see `ErrorInfo`.
        """
        client, context = self._client, self._context
        site = site_of_error(error)
        batch = None if call is None or service_of(error) else bad_batch_of(error, call.steps)
        if harm in (Harm.CONTEXT, Harm.HARDWARE):
            self._end_process(start, failure.describe(error, harm, batch=batch), error)
        if harm is Harm.MEMORY:
            failure.clear(error)  # the next line needs some memory
        state_copies = self._find_state_copies(start, call)
        context.protected.rank_state.writer.end_sending()
        context.injector.reached("stopping", context.step)
        is_open = call is not None and call.steps.body.is_open(context.step, site)
        report: ev.WorkerFailed | ev.WorkerInterrupted
        if call is not None and (info := self._finding_of(call, error, harm)):
            copies, persisted = () if info.mismatch else state_copies, self._persisted_step()
            report = ev.WorkerFailed(
                wire.SELF, start.generation, context.step, info, False, copies, persisted
            )
        elif client.is_aborted(start.generation):
            report = ev.WorkerInterrupted(
                wire.SELF, start.generation, context.step, state_copies, self._persisted_step()
            )
        else:
            failure.strip_own_frames(error)
            has_lost_connection = call is not None and call.steps.has_lost_connection
            in_collective = harm is Harm.NONE and failure.is_in_collective(
                error, has_lost_connection
            )
            if not in_collective:
                self._error = error
            info = failure.describe(
                error,
                harm,
                reentered=reentered and not in_collective,
                batch=None if in_collective or is_open else batch,
            )
            if call is None:
                info = self._before_call(info)
            if isinstance(error, NameError) and call is not None and call.steps.follows_empty_pass:
                empty = roll_backs.describe_empty_pass(context.protected, context.checkpoints)
                info = replace(info, empty_pass=empty)
            report = ev.WorkerFailed(
                wire.SELF,
                start.generation,
                context.step,
                info,
                in_collective,
                state_copies,
                self._persisted_step(),
            )
        client.send(replace(report, is_open=is_open))
        client.page.act(Activity.WAITING)

    def _before_call(self, info: ErrorInfo) -> ErrorInfo:
        """Return the description of an error of `_join`, whose connections stay within the job."""
        return replace(info, outage="") if info.checkpoint is None else info

    def _finding_of(self, call: TrainCall, error: BaseException, harm: Harm) -> ErrorInfo | None:
        """Return what this rank has found, if this is why the call has ended."""
        if isinstance(error, RecordsLost):
            return ErrorInfo("", "", lost_records=error.request)
        steps, finding = call.steps, call.steps.finding
        causes = (extension.cause_of_abort() for extension in call.extensions)
        cause = next(filter(None, causes), steps.votes.cause_of_abort)
        if finding is None and cause is not None:
            info = failure.describe(cause)
            return replace(info, frame=failure.describe(error).frame)
        is_own = harm is Harm.NONE and not self._client.is_aborted(
            call.generation_context.generation
        )
        is_of_step = finding is None and is_own and steps.is_protected
        if is_of_step and not failure.is_in_collective(error, steps.has_lost_connection):
            explanations = (extension.explain_error(error) for extension in call.extensions)
            finding = next(filter(None, explanations), None)
        match finding:
            case None | ConfigError():
                return None
            case Mismatch():
                return ErrorInfo("", "", mismatch=finding)
            case FirstResult():
                return ErrorInfo("", "", first_result=finding)
            case Rereading():
                return ErrorInfo("", "", rereading=finding)
            case Recomputation():
                return ErrorInfo("", "", recomputation=finding)
        return ErrorInfo("", "", anomaly=finding)

    def _find_state_copies(
        self, start: wire.Start, call: TrainCall | None
    ) -> tuple[StateCopy, ...]:
        """Return the copies of the state that this process has after a fault.

        This reads the state, so it can meet an error of the device.
        """
        try:
            if call is not None:
                call.steps.settle_after_abort()
            self._context.protected.live.distrust(nccl.unconfirmed)
            nccl.unconfirmed.clear()
            return self._context.protected.state_copies()
        except RuntimeError as error:
            harm = harm_of(error, self._context.device)
            if harm is Harm.NONE:
                raise
            if harm is not Harm.MEMORY:
                self._end_process(start, failure.describe(error, harm), error)
            return ()

    def _end_process(self, start: wire.Start, info: ErrorInfo, error: BaseException) -> NoReturn:
        """Report the error, and end this process, because its device is lost.

        The device answers every further call with an error. So the state on the device cannot be
        read any more, and the process groups cannot be destroyed.
        """
        step = self._context.step - self._context.protected.live.is_provisional
        persisted = self._persisted_step()
        if info.harm is Harm.HARDWARE:
            self._distrust_arenas()
        self._context.protected.rank_state.writer.end_sending()
        self._client.send(
            ev.WorkerFailed(wire.SELF, start.generation, step, info, False, (), persisted)
        )
        failure.strip_own_frames(error)
        write(_traceback_of(error))
        self._exit(f"the device is lost ({info.harm.value})")

    def _clean_up(self, call: TrainCall | None, error: BaseException, harm: Harm) -> None:
        """Destroy everything that belongs to the generation, and free its memory."""
        # This thread must not block below, even if there was no abort.
        self._client.abort_connections()
        failure.clear(error)
        if call is not None:
            call.close(is_interrupted=True)
        if self._error is None:
            error.__traceback__ = None
        self._leave_groups()
        if self.first_values is not None:
            self.first_values.thaw()
        device, is_cut = self._context.device, self._context.protected.live.placement.is_cut
        free_memory(device, all_of_it=harm is Harm.MEMORY, has_cycles=is_cut)
        self._client.leave()

    def _leave_groups(self) -> None:
        """Destroy the process groups. End this process if that is not possible."""
        try:
            groups.leave()
        except DeviceFault as error:
            self._exit(str(error))

    def _exit(self, why: str) -> NoReturn:
        """End this process, so that another process gets its rank.

        The exit handlers of Python do not run, because they would use the device.
        """
        say_directly(f"{why}: this process ends, and another one takes its rank")
        _end_at_once(DEVICE_LOST_EXIT_CODE)

    def _finish(self, call: TrainCall) -> None:
        """End the call, unless it has only found the result of a different one."""
        point = call.generation_context.resume_point
        is_idle = point.is_start and 0 < point.step == call.steps.step + call.steps.is_made
        if is_idle and not self._rank and (refusal := _trainings.refusal_at(point.step)):
            frames = (frame for frame, _ in traceback.walk_stack(None))
            caller = next(filter(imports.is_of_script, frames), sys._getframe())
            _raise_at(refusal, caller, call, is_on_all=False)
        call.finish()
        self._process.must_stop = call.stopping.must_stop

    def _finished(self, start: wire.Start, call: TrainCall) -> None:
        """Report that the train function has returned."""
        client, context = self._client, self._context
        # Keep the process groups. Another rank may still be in its last collective, and receive
        # data from this process.
        client.leave()
        call.close()
        context.protected.memory.finish()
        state_copies = context.protected.state_copies()
        context.protected.rank_state.writer.end_sending()
        persisted = self._persisted_step()
        client.page.act(Activity.FINISHED)
        client.send(
            ev.WorkerFinished(wire.SELF, start.generation, context.step, state_copies, persisted)
        )

    # ------------------------------------------------------------ checkpoints on disk

    def _find_checkpoint(
        self, damaged_steps: tuple[int, ...] = (), last_step: int | None = None
    ) -> int | None:
        """Return the step of the checkpoint from which the job would continue, and write it to the
        page. This only lists the directory.

        Raises:
            CheckpointUnreadable: the directory cannot be read.
        """
        checkpoints = self._context.checkpoints
        step = (
            None if checkpoints is None else step_to_resume(checkpoints, damaged_steps, last_step)
        )
        if step is not None:
            self._client.page.set_persisted(step)
        return step

    def _report_checkpoint(self, order: ev.ScanCheckpoints) -> None:
        """Report the newest checkpoint. A rank on another node may have written it."""
        try:
            self._context.protected.context.wait_for_writer(WRITER_WAIT_S)
            step = self._find_checkpoint(order.damaged_steps, order.last_step)
            answer = ev.Persisted(wire.SELF, step)
        except Exception as error:
            note = f"{type(error).__name__}: {error}"
            answer = ev.Persisted(wire.SELF, None, note, outage=outage_of(error))
        self._client.send(answer)

    def _prepare_disk(self, start: wire.Start, predecessor: Page | None) -> None:
        """Check that the job may begin, or complete a checkpoint that a dead rank has left."""
        checkpoints, point = self._context.checkpoints, start.resume_point
        if checkpoints is None:
            return
        self._context.protected.context.start_id = start.seed
        if point.precautions.spike:  # no checkpoint may appear after the newer ones are set aside
            self._context.protected.context.wait_for_writer()
        if (self._persisted_step() or 0) > point.step:  # the job has given that checkpoint up
            self._client.page.set_persisted(-1)
        if point.kind is ResumeKind.INITIAL and start.rank == 0:
            if not point.precautions.running_recomputation:
                starts.check_beginning(checkpoints)
        elif point.kind is ResumeKind.MEMORY and checkpoints.is_regular:
            copies = self._context.protected.context.memory_checkpoints
            turn = None if copies is None else copies.memory.disk_turn
            timed = turn.step if turn is not None and turn.step <= point.step else 0
            due = max(checkpoints.newest_regular(point.step), timed)
            if due > (self._persisted_step() or 0) and predecessor is not None:
                self._write_records(due, predecessor.all_kept(due))
                stored = self._context.protected.rank_state.stored(due, start.local_rank)
                self._write_records(due, stored, replaces=False)

    def _persisted_step(self) -> int | None:
        """Return the step of the newest complete checkpoint that is known."""
        return self._client.page.read().persisted_step

    def _leave_records(self, order: wire.LeaveRandom, page: Page | None) -> None:
        if page is None:
            stored = self._context.protected.rank_state.stored(order.step)
            self._write_records(order.step, stored, replaces=False)
        else:
            records = page.all_kept(order.step)
            self._write_records(order.step, records, replaces=not order.is_peer_page)
            page.close()

    def _write_records(self, step: int, records: Iterable[bytes], *, replaces: bool = True) -> None:
        """Write the first record of each rank and version, for the checkpoint of a step.

        Args:
            replaces: see `write_record`.
        """
        if (checkpoints := self._context.checkpoints) is None:
            return
        by_rank: dict[int, list[bytes]] = {}
        for record in records:
            by_rank.setdefault(record_of(record).rank, []).append(record)
        with suppress(OSError):  # the write of the checkpoint fails, too, and says so
            for rank, of_rank in by_rank.items():
                for num_sections, record in by_sections(of_rank).items():
                    arguments = checkpoints.directory, step, rank, record, num_sections
                    checkpoint_writer.write_record(*arguments, replaces=replaces)

    def _persist(self, order: ev.Persist) -> None:
        """Write a checkpoint, or this worker's shard of it."""
        client, checkpoints = self._client, self._context.checkpoints
        if checkpoints is None:
            note = "the job has no checkpoint directory"
            client.send(ev.Persisted(wire.SELF, None, note, order.attempt))
            return
        if client.has_order():  # the leader has already given up this attempt
            return
        if not order.shards:  # the orders before this one have done the work
            client.send(ev.Persisted(wire.SELF, None, "", order.attempt))
            return
        client.page.act(Activity.PERSISTING)
        try:
            request = DiskRequest(
                checkpoints.directory,
                attempt=attempt_name(order.attempt, LAST),
                keep=checkpoints.keep,
                keep_every=checkpoints.keep_every,
            )
            poison = self._context.protected.disk.persist_last(order, request, client.has_order)
        except Exception as error:
            if not client.has_order():  # else the leader has already decided what comes next
                note = f"{type(error).__name__}: {error}"
                if isinstance(error, OSError) and error.strerror:  # its file has a random name
                    note = f"{error.strerror} in {checkpoints.directory}"
                client.send(ev.Persisted(wire.SELF, None, note, order.attempt))
        else:
            # The worker that writes the first shard also completes the checkpoint.
            step = order.step if 0 in order.shards and not poison else None
            client.send(ev.Persisted(wire.SELF, step, str(poison or ""), order.attempt, poison))
        client.page.act(Activity.WAITING)


class _WorkerWithoutScript(_Worker):
    """A worker whose new process has raised this error in its preamble; see new_process.py."""

    def __init__(self, process: _Process, error: Exception) -> None:
        super().__init__(process, lambda call: None, True, False, None)
        self._error_of_preamble = error
        self._inherited_fds = [os.dup(fd) for fd in self._client.handover.continuation[:2]]
        self._first_rank: int | None = None

    def _renew_if_needed(self, start: wire.Start, predecessor: Page | None) -> None:
        if self._first_rank is None:  # the error is the answer to this order
            self._first_rank = start.rank
            return
        if start.rank != self._first_rank:  # the rest of the preamble may seed with the rank
            self._context.first_random_state = None
        arguments = self._client, self._context, start, predecessor
        new_process.start_again(*arguments, with_all=False, inherited_fds=self._inherited_fds)

    def _join(self, start: wire.Start, predecessor: Page | None) -> TrainCall:
        raise self._error_of_preamble

    def _before_call(self, info: ErrorInfo) -> ErrorInfo:
        return info


class _WorkerBehind(_Worker):
    """A worker that lacks the result of an earlier training; see trainings/sequence.py.

    It enters no generation, but it can write the state of the job to disk.
    """

    def __init__(self, process: _Process, behind: Behind) -> None:
        super().__init__(process, lambda call: None, True, False, None)
        self._request = ev.TrainingAsked(wire.SELF, *behind)
        self._client.send(self._request)

    def _renew_if_needed(self, start: wire.Start, predecessor: Page | None) -> None:
        pass

    def _join(self, start: wire.Start, predecessor: Page | None) -> TrainCall:
        self._client.send(self._request)  # the leader may be a new one
        self._client.wait_abort(start.generation, threading.TIMEOUT_MAX)
        raise Interrupted(f"generation {start.generation} has ended")
