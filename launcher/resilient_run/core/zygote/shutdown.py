"""Keeps the end of a worker from taking memory that the node does not have.

A worker shares the libraries that the zygote has imported. Python and C++ free all their objects at
the end of a process, and each write to an object copies its page. For torch, these are about
250 MiB in each worker, all at the same time. If they may not fit, the worker skips this, as a child
of `multiprocessing` does. It still waits for its threads, runs its exit handlers, frees the globals
of the script, and flushes its files.
"""

import atexit
import ctypes
import gc
import io
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

from resilient.core.host_memory import free_memory_bytes, private_bytes
from resilient_run.core.workers.diagnostics import children

_exit_code: int | None = None
"""That of the script. None: it has not ended, or Python is to end the process by a signal."""


def run_script(script: Callable[[], int]) -> int:
    """Return the exit code of the script, and prepare the end of this process."""
    global _exit_code
    # Some exit handlers are older than this process, and run after ours. But Python releases the
    # handlers only after it has called all of them.
    atexit.register(_AfterExitHandlers(private_bytes()))
    try:
        _exit_code = script()
    except SystemExit as error:
        _exit_code = (error.code or 0) & 0xFF if isinstance(error.code, int | None) else 1
        raise
    return _exit_code


class _AfterExitHandlers:
    def __init__(self, inherited_bytes: int) -> None:
        self._inherited_bytes, self._is_ending = inherited_bytes, False

    def __call__(self) -> None:
        self._is_ending = True

    def __del__(self) -> None:
        if not self._is_ending:  # a child of multiprocessing drops the handlers at its start
            return
        with suppress(OSError):
            needed_bytes = (len(children(os.getppid())) + 1) * self._inherited_bytes
            if _exit_code is not None and free_memory_bytes() < needed_bytes:
                _end_early(_exit_code)
        if "triton._C.libtriton" in sys.modules:
            gc.unfreeze()  # otherwise Triton prints that its objects have leaked


def _end_early(exit_code: int) -> NoReturn:
    variables = vars(sys.modules["__main__"])
    while variables:
        variables.popitem()  # the newest one first, so that a finalizer still finds its imports
    _flush_files()  # a collection may close a file before the buffer in front of it
    gc.collect()
    _flush_files()
    ctypes.CDLL(None).fflush(None)
    os._exit(exit_code)


def _flush_files() -> None:
    for file in gc.get_objects():  # the inherited objects are frozen, and not among these
        if issubclass(type(file), io.IOBase):
            with suppress(Exception):
                file.flush()
