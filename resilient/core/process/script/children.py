"""Prepares the processes that `multiprocessing` starts for a worker without forking it.

Data workers come from a *fork server* by default. It imports the script (warm_start.py), and then
lives as long as the worker. Its children inherit nothing from the worker. So they get these things
with the data that `multiprocessing` sends to each of them:

* the variables of the rank, because the fork server still has those of its first generation;
* the signal on which they write their stacks;
* the place at which they note their pids, so that the agent can free their shared memory.

They stay in the process group of the worker, which is killed when the worker ends.

The module imports no torch, because each of these processes imports it.
"""

import faulthandler
import multiprocessing
import os
import sys
from collections.abc import Callable, Collection
from contextlib import suppress
from multiprocessing import spawn
from multiprocessing.process import BaseProcess
from typing import Any

from resilient.core.patches import around, patch
from resilient.core.protocol.startup import PID_MARK, ChildStart
from resilient.core.stderr import say_directly
from resilient.errors import ConfigError

_DIRECTORY = "RESILIENT_WORKER_DIRECTORY"
"""The variable with the temporary directory of the worker."""

_UNGUARDED = "unguarded"
_NEEDS_GUARD = (
    "a data worker or another process of multiprocessing imports the script, which then calls the "
    'train function again: put this call under `if __name__ == "__main__":`'
)


def begin(directory: str, variables: Collection[str], stacks_fd: int, stacks_signal: int) -> None:
    """Prepare all later children of this worker.

    Args:
        directory: see `Handover`.
        variables: the names of the environment variables that depend on the rank.
    """
    os.environ[_DIRECTORY] = directory
    stacks = f"/proc/{os.getpid()}/fd/{stacks_fd}"

    def prepare(below: Any, *args: Any, **kwargs: Any) -> dict[str, Any]:
        _prepare_fork_server()
        values = {name: os.environ[name] for name in variables if name in os.environ}
        start = ChildStart(_begin_in_child, values, stacks, int(stacks_signal))
        return {**below(*args, **kwargs), "resilient_worker": start}

    def wrap_start(below: Callable[[BaseProcess], None]) -> Callable[[BaseProcess], None]:
        def start(process: BaseProcess) -> None:
            try:
                below(process)
            except EOFError, OSError:  # the fork server may have ended
                if directory and os.path.exists(f"{directory}/{_UNGUARDED}"):
                    raise ConfigError(_NEEDS_GUARD) from None
                raise

        return start

    patch(spawn, "get_preparation_data", around(prepare))
    patch(BaseProcess, "start", wrap_start)


def _prepare_fork_server() -> None:
    """Let the fork server import fork_server.py, if one is about to start."""
    server, name = sys.modules.get("multiprocessing.forkserver"), f"{__package__}.fork_server"
    if server is not None and name not in (names := server._forkserver._preload_modules):
        server.set_forkserver_preload([*names, name])


def check_guard() -> None:
    """End this process if it has reached the train function while it imports the script.

    Otherwise it would begin a training of its own, and its worker would wait for ever.
    """
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        _note(_UNGUARDED)
        say_directly(_NEEDS_GUARD)  # a child of a fork server would not print the text of an exit
        sys.exit(2)


def _begin_in_child(variables: dict[str, str], stacks: str, stacks_signal: int) -> None:
    os.environ.update(variables)
    _note(f"{PID_MARK}{os.getpid()}")
    with suppress(OSError):
        fd = os.open(stacks, os.O_WRONLY | os.O_APPEND)
        faulthandler.register(stacks_signal, file=fd, all_threads=True)


def _note(name: str) -> None:
    if directory := os.environ.get(_DIRECTORY):
        with suppress(OSError):
            os.close(os.open(f"{directory}/{name}", os.O_CREAT | os.O_WRONLY, 0o600))
