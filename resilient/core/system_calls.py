"""The system calls of Linux that Python or some of its builds lack.

Python has most of them only if it was compiled with new headers. The builds of conda use old ones.
"""

import ctypes
import errno
import os
from collections.abc import Sequence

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


def process_vm_readv(pid: int, ranges: Sequence[tuple[int, int, int]]) -> None:
    """Copy memory of another process into this one. A range has our address, theirs and a size."""
    vectors = ctypes.c_size_t * (2 * len(ranges))
    mine, theirs = (
        vectors(*(word for one in ranges for word in (one[side], one[2]))) for side in (0, 1)
    )
    count, flags = ctypes.c_ulong(len(ranges)), ctypes.c_ulong(0)
    num_bytes = _checked(_libc.process_vm_readv(pid, mine, count, theirs, count, flags))
    if num_bytes != sum(size for *_, size in ranges):
        raise OSError(errno.EFAULT, os.strerror(errno.EFAULT))


def sem_init(address: int) -> None:
    """Create a semaphore with the value 0 in memory that several processes share."""
    _checked(_libc.sem_init(ctypes.c_void_p(address), 1, 0))


def sem_post(address: int) -> None:
    _checked(_libc.sem_post(ctypes.c_void_p(address)))


def _call(*numbers: int) -> int:
    return _checked(_libc.syscall(*map(ctypes.c_long, numbers)))


def _checked(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
