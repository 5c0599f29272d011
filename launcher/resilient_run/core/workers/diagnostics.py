"""Finds out why a process has ended or does not run.

These functions decide nothing and raise no errors. Information that is not available is left out.
"""

import json
import os

from resilient.core import extensions
from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import ErrorInfo

STOPPED, TRACED = "T", "t"
_STATES = {
    STOPPED: "stopped (SIGSTOP)",
    TRACED: "stopped by a debugger",
    "D": "waiting in the kernel (disk, network file system or driver)",
    "Z": "ended, but not yet reaped",
}
MAX_TEXT_BYTES = 100_000


def process_state(pid: int | None) -> str:
    """Return the letter for the state of the process in /proc, or "" if there is no such
    process."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            return file.read().rpartition(b")")[2].split()[0].decode()
    except OSError, IndexError:
        return ""


def is_stopped(pid: int | None) -> bool:
    """Return whether a signal has stopped the process, so that it cannot run at all."""
    return process_state(pid) == STOPPED


def queued_s(pid: int | None) -> float:
    """Return for how long the main thread has been ready to run, but has had no processor. The
    result is 0 if the kernel does not count this time."""
    try:
        with open(f"/proc/{pid}/schedstat", "rb") as file:
            return int(file.read().split()[1]) / 1e9
    except OSError, IndexError, ValueError:
        return 0.0


def has_stopped_child(pid: int | None) -> bool:
    """Return whether a signal has stopped a descendant."""
    return any(map(is_stopped, descendants(pid)))


def descendants(pid: int | None) -> list[int]:
    """Return the children and their descendants. A fork server is between a rank and its data
    workers."""
    return [member for child in children(pid) for member in (child, *descendants(child))]


def children(pid: int | None) -> list[int]:
    """Return the processes that the main thread of this process has started."""
    try:
        with open(f"/proc/{pid}/task/{pid}/children") as file:
            return [int(child) for child in file.read().split()]
    except OSError, ValueError:
        return []


def describe_state(pid: int | None) -> str:
    """Return why the process does not run, or "" if the kernel does not say it."""
    return _STATES.get(process_state(pid), "")


def read_error_file(path: str) -> ErrorInfo | None:
    """Return the exception that a worker has written in the format of torch elastic, or None."""
    try:
        if not path or os.path.getsize(path) > 4 * MAX_TEXT_BYTES:
            return None
        with open(path) as file:
            message = json.load(file)["message"]
        if isinstance(message, str):
            return ErrorInfo(message.partition(":")[0], "", message[:MAX_TEXT_BYTES])
        extra = message.get("extraInfo", {})
        text = str(extra.get("py_callstack", message.get("message", "")))
        name = str(extra.get("type_name") or str(message.get("message", "")).partition(":")[0])
        frame, at_import = str(extra.get("frame", "")), extra.get("at_import") is True
        added = extensions.create(extensions.LAUNCHER, "error_extra", extra, text)
        tail = text[-MAX_TEXT_BYTES:]
        return ErrorInfo(name, frame, tail, at_import=at_import, extras=extras(*added))
    except OSError, ValueError, KeyError, TypeError, AttributeError:
        return None
