"""Runs code of the script in a fork, so that the training finds its objects as they were."""

import fcntl
import os
import select
import signal
import stat
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import suppress

import torch

_WORD = struct.Struct("q")
_POLL_S = 0.05


def words_of_fork(
    produce: Callable[[], Iterator[int]], timeout_s: float, check: Callable[[], None]
) -> list[int]:
    """Return the numbers that a fork yields before it ends, fails or runs out of time.

    As a data worker, the fork can use neither a GPU nor a collective.

    Args:
        check: is called often during the wait, and may raise an exception to end it.
    """
    read_fd, write_fd = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            torch.set_num_threads(1)  # the threads of OpenMP are gone
            _part_from_files(write_fd)
            for word in produce():
                os.write(write_fd, _WORD.pack(word))
        finally:
            os._exit(0)
    os.close(write_fd)
    words: list[int] = []
    deadline_s = time.monotonic() + timeout_s
    try:
        while time.monotonic() < deadline_s:
            check()
            if select.select([read_fd], [], [], _POLL_S)[0]:
                if not (data := os.read(read_fd, _WORD.size)):
                    break
                words += _WORD.unpack(data)
    finally:
        os.close(read_fd)
        with suppress(ProcessLookupError, ChildProcessError):  # the script may ignore SIGCHLD
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
    return words


def _part_from_files(kept_fd: int) -> None:
    """Let no read or write reach the parent, with which a fork shares each position in a file."""
    nothing = os.open(os.devnull, os.O_RDWR)
    for fd in set(map(int, os.listdir("/proc/self/fd"))) - {kept_fd, nothing}:
        own = nothing
        with suppress(OSError):  # that of the listing is closed again
            is_read = fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY
            if is_read and stat.S_ISREG(os.fstat(fd).st_mode):
                position = os.lseek(fd, 0, os.SEEK_CUR)
                os.lseek(own := os.open(f"/proc/self/fd/{fd}", os.O_RDONLY), position, os.SEEK_SET)
        os.dup2(own, fd)
        if own != nothing:
            os.close(own)
