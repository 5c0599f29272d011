"""Prepares a new worker process, runs the user's script in it, and reports its last exception.

A worker is forked from the zygote, but the script must not notice this. It gets what `python -u
script` would give it: `sys.argv`, `sys.path[0]`, `__main__`, unbuffered streams and random seeds.
Its traceback begins with its own first line.

This module also sets up what the agent uses to observe a worker: a signal on which faulthandler
writes the stacks of all threads, a counter of the steps of the optimizer, and an error file for the
exception that ends the script.
"""

import contextlib
import errno
import faulthandler
import functools
import importlib.machinery
import io
import json
import os
import runpy
import signal
import sys
import threading
import time
import traceback
import types
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from resilient.core import imports
from resilient.core.patches import patch
from resilient.core.process_title import set_process_title, title_of_rank
from resilient.core.protocol import startup
from resilient.core.stderr import MAX_TRACEBACK_CHARS, shortened, write
from resilient.core.transient_errors import transient_cause_of
from resilient_run.core.workers import diagnostics
from resilient_run.core.workers.environment import OF_A_RANK
from resilient_run.core.zygote import forkable, scratch, shutdown, sources
from resilient_run.core.zygote.zygote import (
    Launch,
    die_with_parent,
    first_path,
    set_first_path,
    start_interpreter,
)

STACKS_SIGNAL = signal.SIGRTMIN + 4
"""On this signal, a worker writes the stacks of all threads. faulthandler does this in C, so it
also works if a thread never releases the GIL."""
START_S = 60.0
"""Seconds after the start of the script. A later import error may not occur again in a restart."""
_DYING_S = 10.0
"""The longest wait for the end of a killed data worker, whose connections have closed before."""
_PF_EXITING = 4


def run(launch: Launch, handover: startup.Handover) -> int:
    """Run the user's script in this process, which was forked for it.

    Returns:
        The exit code: 0 after a normal end, 1 after an exception. SystemExit is not caught. The
        fork server of the script returns from this function, too (warm_start.py).
    """
    from resilient.core.process.script import warm_start

    _protect_state(handover)
    fork_server = warm_start.fork_reserve(handover.fds)
    _begin_like_fresh_interpreter()
    if fork_server is not None:
        return shutdown.run_script(fork_server)
    _set_up_observation(handover)
    _count_optimizer_steps(handover)
    return shutdown.run_script(lambda: _run_script(launch, handover))


def run_spawned() -> None:
    """Run the user's script in a fresh interpreter.

    The command line is `python -u -c ... KIND TARGET ARGUMENTS...`, see zygote.command_of.
    """
    kind, target, *arguments = sys.argv[1:]
    launch = Launch(kind, target, tuple(arguments), "spawn")
    handover = startup.take_handover()
    assert handover is not None
    if not sys.flags.safe_path:
        sys.path.insert(0, "")  # set_first_path replaces this entry
    _protect_state(handover)
    _set_up_observation(handover)
    with contextlib.suppress(ImportError):  # the interpreter of PYTHON_EXEC may have no torch
        _count_optimizer_steps(handover)
    sys.exit(_run_script(launch, handover))


def _protect_state(handover: startup.Handover) -> None:
    """Let no stop end a process that has the state of the last one."""
    if handover.continuation:
        from resilient.core.process.new_process import outlast_stop_signals

        outlast_stop_signals()


def _watch_preamble(handover: startup.Handover) -> None:
    """Give the script its rank, if it reads it before the train function."""
    from resilient.core.process.script import preamble, unseeded

    def wait() -> None:
        from resilient.core.process.run import wait_for_rank

        wait_for_rank()

    preamble.begin(handover, OF_A_RANK, wait)
    unseeded.begin()


# ---------------------------------------------------------------- what the agent observes


def _set_up_observation(handover: startup.Handover) -> None:
    """Install the handlers, and leave the completed handover for `@resilient.train`."""
    from resilient.core.process.script import children

    for fd in handover.fds:
        os.set_inheritable(fd, False)
    faulthandler.enable(file=handover.stacks_fd, all_threads=True)
    faulthandler.register(STACKS_SIGNAL, file=handover.stacks_fd, all_threads=True)
    _end_children_with_worker()
    if not scratch.use_in_this_process(handover.directory):
        handover = replace(handover, directory="")
    children.begin(handover.directory, OF_A_RANK, handover.stacks_fd, STACKS_SIGNAL)
    os.environ.update(startup.as_variable(handover))


def _end_children_with_worker() -> None:
    """Have processes that the main thread forks, such as data-loader workers, die with this worker.

    This affects only direct children. So a daemon that the script starts by forking twice survives.
    It affects only children of the main thread, because the kernel sends the signal when the thread
    that has forked the child ends.
    """
    worker_pid, main_thread = os.getpid(), threading.get_ident()
    forking_pid = 0

    def before() -> None:
        nonlocal forking_pid
        forking_pid = os.getpid()

    def after_in_child() -> None:
        scratch.note_this_process()
        if forking_pid == worker_pid and threading.get_ident() == main_thread:
            die_with_parent(worker_pid)

    os.register_at_fork(before=before, after_in_child=after_in_child)


def _count_optimizer_steps(handover: startup.Handover) -> None:
    from resilient.core.process.script.own_steps import OWN_STEPS
    from resilient.core.torch_private.gloo import keep_back_ends

    keep_back_ends(True)  # `@resilient.train` ends its process groups in another way
    OWN_STEPS.begin(handover)


# ---------------------------------------------------------------- the state of a fresh interpreter


def _begin_like_fresh_interpreter() -> None:
    forkable.reopen_nvml()
    # All forks have inherited the same random state. Python seeds only its own generator again.
    sys.modules["torch"].default_generator.seed()
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()
    _take_num_threads()
    _unbuffer_streams()


def _take_num_threads() -> None:
    """Apply OMP_NUM_THREADS of this worker.

    OpenMP reads the variable when torch is imported. The zygote has done this before the variable
    was set.
    """
    import torch

    value = os.environ.get("OMP_NUM_THREADS", "")
    if value.isdigit() and int(value) > 0 and torch.get_num_threads() != int(value):
        torch.set_num_threads(int(value))


class _Output(io.FileIO):
    """A standard stream that drops text if the disk is full, so that a message cannot end the
    training."""

    def write(self, data: Any, /) -> int:
        try:
            return super().write(data) or 0
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
                raise
            return memoryview(data).nbytes


def _unbuffer_streams() -> None:
    for name, fd in (("stdout", 1), ("stderr", 2)):
        old = getattr(sys, f"__{name}__")
        encoding, errors = ("utf-8", "strict") if old is None else (old.encoding, old.errors)
        if name == "stderr":
            errors = "backslashreplace"
        raw = _Output(fd, "w", closefd=False)
        new = io.TextIOWrapper(
            raw,  # type: ignore[arg-type]  # like python -u: there is no buffer in between
            encoding=encoding,
            errors=errors,
            newline="\n",
            write_through=True,
        )
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


# ---------------------------------------------------------------- the script


def _run_script(launch: Launch, handover: startup.Handover) -> int:
    set_first_path(launch)
    _watch_preamble(handover)
    imports.begin_script()
    started_s = time.monotonic()
    try:
        if not sources.provider().begin(first_path(launch), launch.module):
            start_interpreter(launch, handover)
        if (failure := _execute(launch, handover)) is not None:
            from resilient.core.process.run import outlast_preamble

            outlast_preamble(failure)
        return 0
    except SystemExit as error:
        if error.code and startup.HANDOVER in os.environ:  # no train function has ended it
            strip_own_frames(error)
            with contextlib.suppress(OSError):
                _write_error_file(error, at_import=False)
        raise
    except KeyboardInterrupt as error:
        # End like `python script`: print the traceback, shut down normally, and die by SIGINT. The
        # interpreter does this if nothing catches the exception. Its own traceback would contain
        # this file, so the excepthook is silenced.
        _report(error, time.monotonic() - started_s)
        patch(sys, "excepthook", lambda _: lambda *_: None)
        raise
    except BaseException as error:
        cause = error
        try:
            _end_child_handler(error)
        except RuntimeError as raised:  # by the handler, so it explains the error
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            raised.__context__ = None
            cause = raised.with_traceback(error.__traceback__)
        _report(cause, time.monotonic() - started_s)
        return 1


def _execute(launch: Launch, handover: startup.Handover) -> Exception | None:
    """Run the script. Return the error of its preamble if this process has the state of another
    one, and raise any other error."""
    rank, pid = os.environ.get("RANK"), os.getpid()
    try:
        execute = _prepare(launch, handover.local_rank)
        set_process_title(title_of_rank(int(rank)) if rank else f"spare: {' '.join(sys.argv)}")
        if runner := startup.read_settings().program_runner:
            importlib.import_module(runner).run(execute)
        elif pattern := os.environ.pop(startup.RESUME_PATTERN, ""):
            from resilient_run.core.restarts.unfinished import run_with_marks

            run_with_marks(pattern, execute)
        else:
            execute()
    except (Exception, SystemExit) as error:
        if not handover.continuation or startup.HANDOVER not in os.environ or os.getpid() != pid:
            raise
        with contextlib.suppress(OSError):  # a file of @record would explain a later death
            os.remove(os.environ.get("TORCHELASTIC_ERROR_FILE", ""))
        strip_own_frames(error)
        if isinstance(error, Exception):
            return error
        failure = RuntimeError(f"the script has called sys.exit({error.code!r}) in a new process")
        failure.__context__ = error.__context__
        return failure.with_traceback(error.__traceback__)
    return None


def _prepare(launch: Launch, local_rank: int | None) -> Callable[[], object]:
    """Make a new `__main__` module, and return a function that runs the script in it."""
    sys.argv = launch.argv(local_rank)
    if launch.kind == "module":
        spec = imports.find_main_spec(launch.target)
        loader: Any = spec.loader
        sys.argv[0] = str(spec.origin)
        code = loader.get_code(spec.name)
        module = _new_main(str(spec.origin), loader, spec)
    elif os.path.isdir(launch.target) or not _is_source(launch.target):
        return lambda: runpy.run_path(launch.target, run_name="__main__")
    else:
        path = os.path.abspath(launch.target)
        source = sources.provider().read_main(path)
        code = compile(source, path, "exec", dont_inherit=True)
        loader = importlib.machinery.SourceFileLoader("__main__", path)
        module = _new_main(path, loader, None)
    return functools.partial(exec, code, module.__dict__)  # it adds no frame to a traceback


def _is_source(path: str) -> bool:
    """Return whether the file has Python source code. Python also runs zip archives and compiled
    code."""
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return not path.endswith(".pyc") and file.read(4) != b"PK\x03\x04"
    return True  # the provider of the sources may still have it


_replaced_main: list[types.ModuleType] = []


def _new_main(path: str, loader: Any, spec: importlib.machinery.ModuleSpec | None) -> Any:
    module: Any = types.ModuleType("__main__")
    module.__file__ = path
    module.__loader__ = loader
    module.__spec__ = spec
    module.__cached__ = None if spec is None else spec.cached
    module.__package__ = None if spec is None else spec.parent
    module.__builtins__ = sys.modules["builtins"]
    # This function runs in the globals of the old module, so they must stay alive.
    _replaced_main.append(sys.modules["__main__"])
    # A child of `multiprocessing` gives the classes of the script the second name.
    sys.modules["__main__"] = sys.modules["__mp_main__"] = module
    return module


# ---------------------------------------------------------------- an uncaught exception


def _end_child_handler(error: BaseException) -> None:
    """Remove the handler of SIGCHLD, which must not interrupt the report of the error.

    If a data worker was killed, its connection may fail before torch's handler raises an exception
    that names the cause. So this function gives the handler some time.

    Raises:
        RuntimeError: a data worker was killed.
    """
    if isinstance(error, (ConnectionError, EOFError)):
        until_s = time.monotonic() + _DYING_S
        while any(map(_is_dying, diagnostics.children(os.getpid()))) and time.monotonic() < until_s:
            time.sleep(0.01)
        time.sleep(0.2)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)


def _is_dying(pid: int) -> bool:
    """Return whether a child has begun to exit, and the kernel has not yet reported its end."""
    with contextlib.suppress(OSError), open(f"/proc/{pid}/stat") as file:
        is_exiting = int(file.read().rpartition(")")[2].split()[6]) & _PF_EXITING
        return bool(is_exiting) and not os.waitid(
            os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT
        )
    return False


def _report(error: BaseException, ran_s: float) -> None:
    """Print the traceback as Python does, and write the error file of torchrun.

    ran_s: how long the script has run, in seconds.
    """
    strip_own_frames(error)
    try:
        _write_error_file(error, at_import=ran_s < START_S and _is_of_import(error))
    except OSError as problem:
        write(f"resilient-run: cannot write the error file: {problem}")
    try:
        # Print earlier output first, as at a normal end.
        sys.stdout.flush()
        _print_traceback(error)
    except OSError, ValueError:
        pass  # a full disk or a closed stream; the agent reads the error file


def _print_traceback(error: BaseException) -> None:
    """Call the hook of the script. If the traceback is too long, print only both of its ends."""
    if sum(map(len, traceback.format_exception(error))) <= MAX_TRACEBACK_CHARS:
        sys.excepthook(type(error), error, error.__traceback__)
        return
    with contextlib.redirect_stderr(io.StringIO()) as printed:
        sys.excepthook(type(error), error, error.__traceback__)
    if text := printed.getvalue().rstrip():
        write(shortened(text, MAX_TRACEBACK_CHARS))


def strip_own_frames(error: BaseException) -> None:
    """Remove the outermost frames, which belong to the launcher, from the traceback.

    Python also hides the frames that compile a module, but not if one of them is ours.
    """
    frames = error.__traceback__
    own = {__file__, sources.__file__, runpy.__file__, "<frozen runpy>"}
    if marks := sys.modules.get("resilient_run.core.restarts.unfinished"):
        own.add(str(marks.__file__))
    while frames is not None and (
        frames.tb_frame.f_code.co_filename in own
        or sources.provider().is_own_file(frames.tb_frame.f_code.co_filename)
        or frames.tb_frame.f_code.co_filename.startswith("<frozen importlib")
    ):
        frames = frames.tb_next
    error.__traceback__ = last = frames
    while frames is not None:
        file = frames.tb_frame.f_code.co_filename
        if not sources.provider().is_own_file(file) and not file.startswith("<frozen importlib"):
            last = frames
        frames = frames.tb_next
    if last is not None and isinstance(error, SyntaxError):
        last.tb_next = None


def _is_of_import(error: BaseException) -> bool:
    """Return whether the error is a missing module or a syntax error, which a restart does not
    repair.

    A function of a library may import a file that another rank is still writing, such as an
    extension that is compiled when it is first used. In this case a restart helps, so the result is
    False.
    """
    if not isinstance(error, (ImportError, SyntaxError)):
        return False
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return all(f.f_code.co_name == "<module>" or imports.is_of_script(f) for f in frames)


def _write_error_file(error: BaseException, *, at_import: bool) -> None:
    """Write the error in the format of torch elastic's @record.

    If @record has already written the file, it is not changed.

    at_import: see ErrorInfo.
    """
    path = os.environ.get("TORCHELASTIC_ERROR_FILE", "")
    if not path or (os.path.exists(path) and os.path.getsize(path) > 0):
        return
    extra = {
        "py_callstack": shortened("".join(traceback.format_exception(error)), MAX_TRACEBACK_CHARS),
        "timestamp": str(int(time.time())),
        "type_name": f"{type(error).__module__}.{type(error).__qualname__}",
        "frame": imports.user_line(error),
        "at_import": at_import,
        "outage": transient_cause_of(error),
        "pid": os.getpid(),
    }
    text = shortened(f"{type(error).__name__}: {error}", MAX_TRACEBACK_CHARS)
    message = {"message": text, "extraInfo": extra}
    with open(path, "w") as file:
        json.dump({"message": message}, file)
