"""Ends a worker process at once, at places where the script could catch SystemExit."""

import os
import sys
import traceback
from contextlib import suppress
from typing import NoReturn

from resilient.core.process import failure
from resilient.core.protocol.model import DEVICE_LOST_EXIT_CODE
from resilient.core.stderr import MAX_TRACEBACK_CHARS, say_directly, shortened, write


def end_at_once(exit_code: int) -> NoReturn:
    """End this process without the exit handlers of Python."""
    with suppress(OSError, ValueError):  # a full disk, or a closed stream
        sys.stdout.flush()
    os._exit(exit_code)


def give_up_rank(why: str) -> NoReturn:
    """End this process, so that another process gets its rank.

    The exit handlers of Python do not run, because they would use the device.
    """
    say_directly(f"{why}: this process ends, and another one takes its rank")
    end_at_once(DEVICE_LOST_EXIT_CODE)


def end_forked_child(error: BaseException) -> NoReturn:
    """End a child of `os.fork()` that has left the train function.

    The child must not report to the agent as if it were the rank. It also must not finalize the
    interpreter, because the destructor of a process group would wait for threads of the parent.
    """
    status = 1
    try:
        if not isinstance(error, SystemExit):
            show_traceback(error)
        elif isinstance(error.code, int | None):
            status = error.code or 0
        else:
            write(str(error.code))
        sys.stdout.flush()
    finally:
        os._exit(status)


def show_traceback(error: BaseException) -> None:
    failure.strip_own_frames(error)
    write(shortened("".join(traceback.format_exception(error)).rstrip(), MAX_TRACEBACK_CHARS))
