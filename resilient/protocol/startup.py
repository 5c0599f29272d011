"""The two messages that a worker gets when it starts, each as JSON in an environment variable.

They do not travel over the socket, because a worker needs them before it reads the socket, and they
must survive the start of a fresh interpreter.
"""

from __future__ import annotations

import json
import os

import msgspec

from resilient.errors import CheckpointUnreadable
from resilient.ext.storage.places import Place, place_of
from resilient.protocol import installed
from resilient.protocol.anomalies import StepSpans
from resilient.protocol.desk import ServiceSetting
from resilient.protocol.model import Config

SETTINGS, HANDOVER = "RESILIENT_SETTINGS", "RESILIENT_HANDOVER"
CODE_VERSION = "RESILIENT_CODE_VERSION"
"""The variable with `StartWorker.code`. A new process of the same worker may get another one."""
PID_MARK = "process-"
"""A process of a worker creates a file with this prefix and its pid in `Handover.directory`."""
GIVEN_UP = ".given-up-after"
"""A file in the checkpoint directory with the step to which a roll-back has returned. It exists
until the bucket has given up its newer checkpoints, too."""
RESUMED_FROM = ".resumed-from"
"""A file in the checkpoint directory that names the command which has gone back to an older
checkpoint. A scheduler repeats this command after a stop, and the job must not go back again."""
FINISHED = ".finished"
"""The file that marks the directory of a finished training. The first training has no such file."""


def place_of_training(place: str, number: int) -> str:
    """Return the directory or the URL of a training, if that of the first one is `place`."""
    return f"{place.rstrip('/')}/training-{number}" if place and number > 1 else place


class CheckpointOptions(msgspec.Struct, frozen=True):
    """Options for checkpoints on disk.

    Attributes:
        directory: an absolute path or a URL.
        every: number of steps between two checkpoints. 0: steps do not decide.
        every_s: the time between two checkpoints. 0: time does not decide. None: the time follows
            from their cost.
        keep, keep_every: which checkpoints stay, see `checkpoint_retention.prune`.
        resume_from: the step of `--resume-from`, or 0.
        command: identifies the script, its arguments and how far it goes back.
        roll_back, skip_steps: the number of `--roll-back` or 0, and the steps that it is to skip.
        has_bucket: the agent copies the checkpoints to object storage.
        has_sequel: a later training has begun, so this one runs only for its result.
    """

    directory: str
    every: int
    keep: int = 2
    keep_every: int = 0
    resume_from: int = 0
    command: str = ""
    roll_back: int = 0
    skip_steps: StepSpans = ()
    has_bucket: bool = False
    has_sequel: bool = False
    every_s: float | None = 0.0

    @property
    def is_regular(self) -> bool:
        """Whether the job also writes checkpoints without a request of the agent."""
        return self.every > 0 or self.every_s != 0

    def newest_regular(self, step: int) -> int:
        """Return the newest step up to this one that is written for its number, or 0."""
        every = self.every or self.keep_every
        return every and step - step % every

    @property
    def place(self) -> Place:
        return place_of(self.directory)

    def chosen_step(self) -> int:
        """Return the step to which the job still has to go back, or 0."""
        return self.resume_from if self.must_go_back() else 0

    @property
    def goes_back(self) -> bool:
        return bool(self.resume_from or self.roll_back)

    def must_go_back(self) -> bool:
        """Return whether `--resume-from` or `--roll-back` has yet to take effect.

        Raises:
            CheckpointUnreadable: the storage has failed.
        """
        try:
            return self.goes_back and self.place.read(RESUMED_FROM) != self.command.encode()
        except FileNotFoundError:
            return True
        except OSError as error:
            problem = f"{self.place / RESUMED_FROM} cannot be read ({error.strerror})"
            raise CheckpointUnreadable(problem) from None

    def note_going_back(self) -> None:
        """Keep the same command from going back again. Raises OSError."""
        self.place.put(RESUMED_FROM, self.command.encode())


class WorkerSettings(msgspec.Struct, frozen=True):
    """The options of `resilient-run` that a worker needs. The defaults apply without an agent.

    Attributes:
        memory_path: the file of the node's memory. "": there are no memory checkpoints.
        memory_every: the steps between two memory checkpoints. None: the worker chooses them.
        metrics_directory: the directory for the values of `job.log`.
        arenas_path: the file of the `NodeArenas`. "": the ranks do not use it.
        keeper_path: see `NodeArenas`.
        checks_finite: a state with NaN or new infinities counts as poisoned.
        wait_timeout_s: the default limit of `job.wait`. 0: there is none.
        grace_s: the value of `--shutdown-timeout`.
        interrupt_timeout_s, kill_timeout_s: see `Config`.
        new_processes: no process calls the train function twice.
        adapts: the main module is the train function.
        resizing_option: the option with which the number of ranks may change, or "".
        max_nodes, num_slots: the largest number of nodes, and the slots of this one. 0: not known.
        shelf_paths: the files of the `Shelf` with the code versions.
        job_directory: the temporary directory of the job on this node. "": there is none.
        training: the number of the training that this job runs.
        results_directory: has the results of the earlier trainings. "": there is none.
        results_copy: the place of `--checkpoint-copy-to` for the first training, or "".
        desk_path, services: the socket of the desk, and the services of `--service` by name.
    """

    checkpoints: CheckpointOptions | None = None
    memory_path: str = ""
    memory_every: int | None = None
    metrics_directory: str = ""
    verify_every: int = 0
    arenas_path: str = ""
    keeper_path: str = ""
    checks_finite: bool = False
    wait_timeout_s: float = 0.0
    grace_s: float = 30.0
    new_processes: bool = False
    adapts: bool = False
    resizing_option: str = ""
    max_nodes: int = 0
    num_slots: int = 0
    shelf_paths: tuple[str, ...] = ()
    job_directory: str = ""
    training: int = 1
    results_directory: str = ""
    results_copy: str = ""
    interrupt_timeout_s: float = Config().interrupt_timeout_s
    kill_timeout_s: float = Config().kill_timeout_s
    desk_path: str = ""
    services: dict[str, ServiceSetting] = {}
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
