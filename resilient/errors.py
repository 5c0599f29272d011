"""All errors of this project. Their classes say who has to act.

    ResilientError                 has .generation, .rank and .step, if they are known
    ├ ConfigError(ValueError)        the user corrects the script or the command line (exit code 2)
    │   └ UnsupportedFormat          the user installs another release
    ├ RendezvousError                the agent tries again
    │   ├ RendezvousTimeout
    │   ├ RendezvousClosed
    │   └ StaleGeneration
    ├ DeviceFault                    another process or node takes the rank
    ├ JobFailed                      the caller of `launch` looks at the exit code
    └ CheckpointError                another copy of the state is used
        ├ CheckpointMissing
        ├ CheckpointCorrupt
        └ CheckpointUnreadable       the storage is tried again
    Interrupted(BaseException)       the script lets it pass

Handle errors by their class, and not by the text of their message.
"""


class ResilientError(Exception):
    """Base class of all errors of this project, except `Interrupted`.

    Attributes:
        generation: generation in which the error occurred. None: not known.
        rank: rank on which the error occurred. None: not known.
        step: step in which the error occurred. None: not known.
    """

    def __init__(
        self,
        message: str = "",
        *,
        generation: int | None = None,
        rank: int | None = None,
        step: int | None = None,
    ) -> None:
        super().__init__(message)
        self.generation = generation
        self.rank = rank
        self.step = step


class ConfigError(ResilientError, ValueError):
    """A mistake in the script, the command line or the environment. The message says what to do."""


class UnsupportedFormat(ConfigError):
    """A file has a format version that this release cannot read. The file is not damaged, so the
    job neither replaces it nor uses an older one."""


class RendezvousError(ResilientError):
    """The nodes could not agree on the next generation. The agent may try again."""


class RendezvousTimeout(RendezvousError):
    """Too few nodes joined before the timeout."""


class RendezvousClosed(RendezvousError):
    """The job has ended, so no node can join it."""


class StaleGeneration(RendezvousError):
    """An object or a message of an older generation was used, such as an old `Job`."""


class DeviceFault(ResilientError):
    """A GPU failed, or does not answer."""


class JobFailed(ResilientError):
    """A job that was launched from Python has failed, or was stopped.

    Attributes:
        exit_code: the exit code of `resilient-run`.
    """

    def __init__(self, message: str, exit_code: int = 1) -> None:
        super().__init__(message)
        self.exit_code = exit_code


class CheckpointError(ResilientError):
    """A copy of the state cannot be used. Another copy is tried.

    Attributes:
        is_on_disk: the copy is the checkpoint of `step` on disk.
    """

    is_on_disk = False


class CheckpointMissing(CheckpointError):
    """No copy has all parts of the state that are needed."""


class CheckpointCorrupt(CheckpointError):
    """A copy of the state is damaged."""


class CheckpointUnreadable(CheckpointError):
    """The storage has failed. This says nothing about the checkpoints on it."""

    is_on_disk = True


class Interrupted(BaseException):
    """The exception with which a rank leaves the train function after a fault. Do not catch it.

    It is a `BaseException`, so that `except Exception` in a training script does not catch it by
    accident. If the script catches it, the next collective or call of `job` raises it again.
    """
