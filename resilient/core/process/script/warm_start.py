"""Lets the fork server of `multiprocessing` begin with the imports of the zygote.

Python starts this server in a fresh interpreter. It would import torch again, and the first batch
of each new process would wait for seconds. The worker cannot fork the server when it needs one,
because it has threads and a GPU by then.

So **each worker forks a *reserve* before it runs the script.** The reserve sleeps, and shares its
memory with the zygote. When `multiprocessing` starts the server, the reserve gets its command, and
all that a new program would inherit from the worker. It imports the script as any fork server does.

Python's own start remains if the reserve is gone, or if the script wants another interpreter.
"""

import fcntl
import json
import os
import resource
import signal
import socket
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from multiprocessing import util
from typing import Any

from resilient.core import imports
from resilient.core.patches import around, patch
from resilient.core.process_title import set_process_title

_MAX_MESSAGE_BYTES, _MAX_FDS = 1 << 20, 16
_READ_AT_START = "PYTHON", "LD_"
"""The beginnings of the variables that have an effect only in a fresh interpreter."""
_WARM_PACKAGES = imports.IMPORTED_AHEAD | {"resilient", "torch"}

_channel: socket.socket | None = None
"""The connection from the worker to its reserve, until the reserve becomes the server."""


def fork_reserve(fds_of_worker: Iterable[int]) -> Callable[[], int] | None:
    """Fork the reserve. This process must have no thread, and no patch for its script.

    Returns:
        None in the worker. In the reserve, this returns the program of the server when it is due.
    """
    global _channel
    try:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        pid = os.fork()
    except OSError:
        return None
    if not pid:
        ours.close()
        return _wait_for_command(theirs, fds_of_worker)
    theirs.close()
    ours.setblocking(False)
    _channel, interpreter = ours, _interpreter(sys.executable)

    def start(below: Any, path: Any, command: Sequence[Any], fds: Sequence[int]) -> Any:
        words = list(map(os.fsdecode, command))
        is_server = "-c" in words and "multiprocessing.forkserver" in words[words.index("-c") + 1]
        if is_server and _channel is not None:
            try:
                if _interpreter(path) == interpreter:
                    _hand_over(pid, words, [0, 1, 2, *fds])
                    return pid
            except OSError:
                pass  # a signal has ended the reserve, or the environment is too large
            finally:
                _release()
        return below(path, command, fds)

    patch(util, "spawnv_passfds", around(start))
    os.register_at_fork(after_in_child=_release)  # only its parent can wait for a server
    return None


def import_ahead(modules: Sequence[str]) -> None:
    """Let the reserve of a spare import the large packages of the ranks, if these have a server."""
    if "multiprocessing.popen_forkserver" in modules:
        names = [name for name in modules if name.partition(".")[0] in _WARM_PACKAGES]
        with suppress(OSError):
            _send({"modules": names, "path": list(map(str, sys.path))})


def _interpreter(path: Any) -> tuple[str, dict[str, str]]:
    """Return what a running interpreter cannot change, such as its hash seed."""
    names = [name for name in os.environ if name.startswith(_READ_AT_START)]
    return os.fsdecode(path), {name: os.environ[name] for name in names}


def _hand_over(pid: int, command: list[str], fds: list[int]) -> None:
    """Give the reserve its command, and the settings of this process."""
    os.sched_setaffinity(pid, os.sched_getaffinity(0))
    os.setpriority(os.PRIO_PROCESS, pid, os.getpriority(os.PRIO_PROCESS, 0))
    for limit in (value for name, value in vars(resource).items() if name.startswith("RLIMIT_")):
        resource.prlimit(pid, limit, resource.getrlimit(limit))
    os.umask(umask := os.umask(0o077))
    ignored = [its for its in signal.valid_signals() if signal.getsignal(its) == signal.SIG_IGN]
    _send({"command": command, "fds": fds, "umask": umask, "ignored": ignored}, fds)


def _send(message: dict[str, Any], fds: Sequence[int] = ()) -> None:
    if _channel is not None:
        message |= {"environment": dict(os.environ), "directory": os.getcwd()}
        socket.send_fds(_channel, [json.dumps(message).encode()], fds, socket.MSG_NOSIGNAL)


def _release() -> None:
    """Close the connection. A reserve that has no command then ends."""
    global _channel
    if _channel is not None:
        _channel.close()
    _channel = None


# ---------------------------------------------------------------- in the reserve


def _wait_for_command(channel: socket.socket, fds_of_worker: Iterable[int]) -> Callable[[], int]:
    try:
        set_process_title("fork server")
        for fd in fds_of_worker:
            os.close(fd)
        with channel:
            while True:
                data, fds, _, _ = socket.recv_fds(channel, _MAX_MESSAGE_BYTES, _MAX_FDS)
                message = json.loads(data)
                os.environ.clear()
                os.environ.update(message["environment"])
                os.chdir(message["directory"])
                if "command" in message:
                    break
                sys.path[:] = message["path"]
                imports.import_all(message["modules"])
    except BaseException:  # the worker has ended, or Ctrl-C has come
        os._exit(0)
    _renumber(fds, message["fds"])
    os.umask(message["umask"])
    for signum in message["ignored"]:
        signal.signal(signum, signal.SIG_IGN)
    command = sys.orig_argv[:] = message["command"]
    code, *arguments = command[command.index("-c") + 1 :]
    sys.argv[:] = "-c", *arguments

    def serve() -> int:
        exec(code, {"__name__": "__main__"})
        return 0

    return serve


def _renumber(fds: Sequence[int], numbers: Sequence[int]) -> None:
    """Give each file the number that it has in the worker, because the command names it."""
    copies = [fcntl.fcntl(fd, fcntl.F_DUPFD, max(numbers) + 1) for fd in fds]
    for fd in fds:
        os.close(fd)
    for copy, number in zip(copies, numbers, strict=True):
        os.dup2(copy, number)
        os.close(copy)
