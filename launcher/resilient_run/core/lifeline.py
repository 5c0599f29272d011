"""Has the kernel signal a process group when this process ends, even by SIGKILL.

PR_SET_PDEATHSIG reaches only one process, which must ask for it by itself, and it fires when the
*thread* ends that has started the process. A process that watches its parent does nothing while it
is stopped or blocked. A lifeline has none of these limits.

A lifeline is a pipe of which this process holds both ends. With O_ASYNC, the kernel signals the
owner of one end when the other end is closed. Both ends are armed, because the kernel may close
either one first. The kernel remembers the group and not its number, so the signal never reaches a
later group with the same number.
"""

import fcntl
import os
import signal
from contextlib import suppress


class Lifeline:
    """Sends a signal to the group of a child when the last copy of this object is closed.

    A fork of this process has a copy, and should close it. A program that is executed has none.

    Args:
        pid: a child that leads a process group, or is about to do so.
    """

    def __init__(self, pid: int, signum: int = signal.SIGKILL) -> None:
        assert pid > 1, pid
        self._ends: tuple[int, ...] = os.pipe()
        with suppress(ProcessLookupError):  # the child has ended already
            for fd in self._ends:
                fcntl.fcntl(fd, fcntl.F_SETOWN, -pid)
                fcntl.fcntl(fd, fcntl.F_SETSIG, signum)
                fcntl.fcntl(fd, fcntl.F_SETFL, os.O_ASYNC)

    def disarm(self) -> None:
        """Let the group live on, whatever happens to this process and its forks."""
        for fd in self._ends:
            fcntl.fcntl(fd, fcntl.F_SETFL, 0)

    def close(self) -> None:
        ends, self._ends = self._ends, ()
        for fd in ends:
            os.close(fd)
