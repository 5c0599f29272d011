"""Runs a command, and kills everything that it has started when the command or the caller ends.

`python subprocess_guard.py GRACE COMMAND...` is a separate process, which runs this file alone and
imports nothing else of the package. Its standard input is a socket to which the caller never
writes. So the process notices the end of the caller, even after SIGKILL.

The process also sends the exit code through this socket, because its own exit status can be lost:
an agent that is process 1 of a container reaps all processes that end.
"""

import ctypes
import os
import select
import signal
import sys

NOT_STARTED = 127  # the exit code that a shell uses
_PIDFD_OPEN = 434  # see resilient/core/system_calls.py, which this process cannot import


def main(grace_s: float, command: list[str]) -> int:
    """Run the command. Return its exit code, or 128 plus the number of the signal that has ended
    it.

    Args:
        grace_s: the time between SIGTERM and SIGKILL if the caller ends first; 0: no SIGTERM.
    """
    # If the caller ignores SIGCHLD, this process inherits it, and the kernel would discard the exit
    # code.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    try:
        pid = os.posix_spawn(
            command[0],
            command,
            os.environ,
            file_actions=[(os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0)],
            setpgroup=0,
            # Python ignores these signals, and the command would inherit this.
            setsigdef=[signal.SIGPIPE, signal.SIGXFSZ],
        )
    except OSError as error:
        print(error.strerror, file=sys.stderr)
        return NOT_STARTED
    pidfd = ctypes.CDLL(None).syscall(*map(ctypes.c_long, (_PIDFD_OPEN, pid, 0)))
    if pidfd not in select.select([0, pidfd], [], [])[0] and grace_s:
        os.killpg(pid, signal.SIGTERM)
        select.select([pidfd], [], [], grace_s)
    # Kill the group before waitpid, because afterwards its number may belong to another group.
    os.killpg(pid, signal.SIGKILL)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    code = b"%d" % main(float(sys.argv[1]), sys.argv[2:])
    try:
        os.write(0, code)
    except OSError:
        pass  # the caller has ended
