"""The ways into a worker: a train function, and a preamble that needs a rank or has failed."""

import argparse
import os
import traceback
import types
from bdb import BdbQuit
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any, NoReturn

from resilient.core.devices import groups
from resilient.core.loop.call import TrainCall
from resilient.core.loop.epochs import AlreadyReturned
from resilient.core.process import exits, failure, worker
from resilient.core.process.caller import FailedPreamble
from resilient.core.process.process import connect
from resilient.core.process.script import preamble
from resilient.core.process.training import TrainingSpec
from resilient.core.process.worker import WorkerLoop
from resilient.core.process_title import set_process_title, title_of_rank
from resilient.core.protocol import startup
from resilient.core.protocol.activity import Activity
from resilient.errors import ConfigError


def run(training: TrainingSpec) -> WorkerLoop | None:
    """Run the train function until the job ends, or only once if there is no agent.

    Returns:
        The worker, if there is an agent.
    """
    if (process := connect()) is None:
        from resilient.core.process import alone

        alone.run(training)
        return None
    if worker.running() is not None and startup.read_settings().adapts:
        raise ConfigError(
            "the program has a train function of its own: add `import resilient` to its main "
            "module, or start it without --adapt"
        )
    if worker.running() is not None or process.pid != os.getpid():
        raise ConfigError(
            "a train function is called in a child process, or before the last one has returned. "
            "Call them one after another, and end each by `return`: an exception fails the job"
        )
    if process.has_finished:
        raise ConfigError("a train function is called after the job has finished: call only one")
    new_worker = WorkerLoop(process, training)
    new_worker.run()
    return new_worker


def call_script(
    call: TrainCall, function: Callable[[], object], *, init_process_group: bool
) -> Any:
    """Run the code of the script for one call, and return its value.

    Raises:
        ConfigError: the script has called `sys.exit`, or the user has quit the debugger.
    """
    call.begin()
    pid = os.getpid()
    with groups.made_already() if init_process_group else nullcontext():
        try:
            value = _value_of(function)
            call.context.has_result = value is not None
        except BaseException as error:
            if os.getpid() != pid:
                exits.end_forked_child(error)
            if not isinstance(error, SystemExit):
                call.files.note_error(error)
                raise
            raise _refusal_of_exit(error, call) from None
        finally:
            call.context.client.is_interruptible = False
    if os.getpid() != pid:
        exits.end_forked_child(SystemExit())
    return value


def _value_of(function: Callable[[], object]) -> object:
    try:
        return function()
    except AlreadyReturned as returned:
        return returned.value
    except BdbQuit:  # a recovery would stop at the breakpoint again
        raise ConfigError("you have quit the debugger") from None


def _refusal_of_exit(error: SystemExit, call: TrainCall) -> ConfigError:
    """Return the error for a call of `sys.exit` in the train function."""
    if startup.read_settings().adapts:
        refusal = ConfigError(f"the program has called sys.exit({error.code!r})")
        return refusal.with_traceback(error.__traceback__)
    frames = traceback.extract_tb(error.__traceback__)
    advice = "Use `return` to end the function, or raise an exception"
    point = call.generation_context.resume_point
    is_on_probation = call.context.step < point.first_public_step
    if failure.exit_code_of(error) and not is_on_probation:
        advice = "The job ends with this exit code"
    if frames and frames[-1].filename == argparse.__file__:
        advice = "Parse the arguments before you call the train function"
    refusal = ConfigError(f"the train function called sys.exit({error.code!r}). {advice}")
    return refusal.with_traceback(error.__traceback__)


def raise_at(
    mistake: ConfigError, frame: types.FrameType, call: TrainCall, *, is_on_all: bool = True
) -> NoReturn:
    """Raise the error as if it came from the current line of the frame."""
    if is_on_all:
        call.steps.votes.wait_for_all()  # a rank that still connects would print errors of torch
    raise mistake.with_traceback(types.TracebackType(None, frame, frame.f_lasti, frame.f_lineno))


# ---------------------------------------------------------------- in the preamble


def wait_for_rank() -> None:
    """Wait in the preamble until the agent names a generation, and set its variables.

    The train function then finds the order to enter this generation. If the job ends before that,
    so does this process.
    """
    process = connect()
    assert process is not None
    client, waiting = process.client, WorkerLoop(process, TrainingSpec())
    waiting.open(reports=True)
    start = waiting.wait_for_start()
    client.put_back(start)
    for extension in waiting.extensions:  # they prepare the process for the rest of the preamble
        extension.switch_to(start)
    # The rest of the preamble may fork, and may install its own handlers.
    client.page.act(Activity.STARTING)
    client.stop()
    client.restore_signals()
    os.environ.update(start.environment)
    set_process_title(title_of_rank(start.rank))
    process.is_ready = True


def outlast_preamble(error: Exception) -> None:
    """Keep the state of the last process, although the preamble of this one has failed.

    It ends like `WorkerLoop.run`, unless a further process takes over.
    """
    preamble.end()
    process = connect()
    assert process is not None
    process.is_ready = True
    try:
        WorkerLoop(process, TrainingSpec(), FailedPreamble(process.client, error)).run()
    finally:
        failure.strip_own_frames(error)
