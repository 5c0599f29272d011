"""Reaps processes whose parent has ended, if the agent is process 1 of a container.

The kernel makes process 1 the new parent of such a process, which stays a zombie until process 1
asks for its exit status. On other machines, the init process does this.
"""

import asyncio
import os
import signal


def reap_if_first(loop: asyncio.AbstractEventLoop, own_child: int) -> None:
    """Reap such processes from now on, if this process has the pid 1.

    own_child: the pid of the zygote. Other code waits for its status.
    """
    if os.getpid() == 1:
        loop.add_signal_handler(signal.SIGCHLD, reap, own_child)
        reap(own_child)


def reap(own_child: int) -> int:
    """Reap every child that has ended, except `own_child`. Return how many there were."""
    num_reaped = 0
    for pid in _children():
        if pid != own_child:
            try:
                num_reaped += os.waitpid(pid, os.WNOHANG)[0] != 0
            except ChildProcessError:  # the process was reaped in the meantime
                pass
    return num_reaped


def _children() -> list[int]:
    """Return the children of all threads of this process.

    waitid cannot be used, because it would return `own_child` again and again.
    """
    children: list[int] = []
    for task in os.listdir("/proc/self/task"):
        try:
            with open(f"/proc/self/task/{task}/children") as file:
                children += map(int, file.read().split())
        except OSError:
            pass
    return children
