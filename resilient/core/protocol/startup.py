"""The two messages that a worker gets when it starts, each as JSON in an environment variable.

They do not travel over the socket, because a worker needs them before it reads the socket, and they
must survive the start of a fresh interpreter.
"""

import json
import os
from collections.abc import Callable
from typing import Any

import msgspec

from resilient.core.protocol import installed
from resilient.core.protocol.model import Config

SETTINGS, HANDOVER = "RESILIENT_SETTINGS", "RESILIENT_HANDOVER"
RESUMED_FROM = "RESILIENT_RESUMED_FROM"
"""The variable with the file that `--restart-args` has chosen, or "" if none has matched."""
RESUME_PATTERN = "RESILIENT_RESUME_PATTERN"
"""The variable with the pattern of `--restart-args`, until the script begins."""
PID_MARK = "process-"
"""A process of a worker creates a file with this prefix and its pid in `Handover.directory`."""


class WorkerSettings(msgspec.Struct, frozen=True):
    """The options of `resilient-run` that a worker needs. The defaults apply without an agent.

    Attributes:
        memory_path: the file of the node's memory. "": there are no memory checkpoints.
        job_number: a script may run several jobs in one process. This counts them from 1.
        is_durable: memory checkpoints are also written elsewhere while the job trains.
        memory_every: the steps between two memory checkpoints. None: the worker chooses them.
        commits: the value of `--commits`.
        metrics_directory: the directory for the values of `job.log`.
        grace_s: the value of `--shutdown-timeout`.
        interrupt_timeout_s, kill_timeout_s: see `Config`.
        new_processes: no process calls the train function twice.
        adapts: the main module is the train function.
        program_runner: the module whose `run` then calls it, or "".
        has_restart_arguments, has_checkpoint_dir: the job has `--restart-args`, `--checkpoint-dir`.
        has_no_trainer: the job has given `--adapt` up.
        resizing_option: the option with which the number of ranks may change, or "".
        max_nodes, num_slots: the largest number of nodes, and the slots of this one. 0: not known.
        job_directory: the temporary directory of the job on this node. "": there is none.
        began_unix_s: when this node started its first worker. 0: the job had begun before.
    """

    memory_path: str = ""
    memory_every: int | None = None
    commits: str = "all"
    metrics_directory: str = ""
    grace_s: float = 30.0
    new_processes: bool = False
    adapts: bool = False
    has_restart_arguments: bool = False
    has_checkpoint_dir: bool = False
    has_no_trainer: bool = False
    program_runner: str = ""
    resizing_option: str = ""
    max_nodes: int = 0
    num_slots: int = 0
    job_directory: str = ""
    began_unix_s: float = 0.0
    interrupt_timeout_s: float = Config().interrupt_timeout_s
    kill_timeout_s: float = Config().kill_timeout_s
    job_number: int = 1
    is_durable: bool = False
    extras: installed.Extras = ()


class Handover(msgspec.Struct, frozen=True):
    """The files that belong to one worker.

    The train function removes the variable, because only one caller may speak to the agent.

    Attributes:
        directory: the temporary directory of this worker. "": there is none, so the worker cannot
            continue in a new process. The workers of a node share its parent.
        local_rank: None for a spare.
        is_late: other processes of the job have already reached the train function.
        continuation: the files that the last process of this worker has left; see new_process.py.
    """

    socket_fd: int
    page_fd: int
    stacks_fd: int = -1
    directory: str = ""
    local_rank: int | None = None
    is_late: bool = False
    continuation: tuple[int, ...] = ()

    @property
    def fds(self) -> tuple[int, ...]:
        return self.socket_fd, self.page_fd, self.stacks_fd, *self.continuation


class ChildStart:
    """An argument for a child process, which calls a function there when it is unpickled."""

    def __init__(self, function: Callable[..., None], *arguments: Any) -> None:
        self._call = function, arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call


def as_variable(message: WorkerSettings | Handover) -> dict[str, str]:
    """Return the environment variable that passes this message on."""
    # Unlike msgspec, the module json accepts paths and arguments that are not valid UTF-8.
    text = json.dumps(msgspec.to_builtins(message))
    return {HANDOVER if isinstance(message, Handover) else SETTINGS: text}


def read_settings() -> WorkerSettings:
    return msgspec.convert(json.loads(os.environ.get(SETTINGS, "{}")), WorkerSettings)


def take_handover() -> Handover | None:
    """Return the handover, and remove it from the environment. None: there is none."""
    text = os.environ.pop(HANDOVER, "")
    return msgspec.convert(json.loads(text), Handover) if text else None
