"""The system calls of Linux that some builds of Python lack.

Python has them only if it was compiled with new headers. The builds of conda use old ones.
"""

from __future__ import annotations

import ctypes
import os

_libc = ctypes.CDLL(None, use_errno=True)
_MFD_CLOEXEC = 1
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434  # all architectures of torch have the same numbers


def memfd_create(name: str) -> int:
    """Return a new file in memory. A program that this process executes does not inherit it."""
    return _checked(_libc.memfd_create(os.fsencode(name), _MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    """Return a file descriptor of a process, which becomes readable when the process ends."""
    return _call(_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, signum: int) -> None:
    _call(_PIDFD_SEND_SIGNAL, pidfd, signum, 0, 0)


def _call(*numbers: int) -> int:
    return _checked(_libc.syscall(*map(ctypes.c_long, numbers)))


def _checked(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
