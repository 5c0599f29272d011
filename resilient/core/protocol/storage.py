"""The messages about checkpoints on a disk or in a bucket."""

from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct

from resilient.core.protocol.events import (
    WorkerOrder,
)
from resilient.core.protocol.messages import Event, Extra, FromAgent, FromWorker, Notice, Remark
from resilient.core.protocol.model import (
    ErrorExtra,
    PointExtra,
    RankFinding,
    StateCopy,
    Worker,
)
from resilient.core.protocol.startup import WorkerSettings
from resilient.core.protocol.steps import (
    StepSpans,
)
from resilient.errors import CheckpointUnreadable, ConfigError

if TYPE_CHECKING:
    from resilient.core.places import Place


GIVEN_UP = ".given-up-after"
"""A file in the checkpoint directory with the step to which a roll-back has returned. It exists
until the bucket has given up its newer checkpoints, too."""


RESUMED_FROM = ".resumed-from"
"""A file in the checkpoint directory that names the command which has gone back to an older
checkpoint. A scheduler repeats this command after a stop, and the job must not go back again."""


FILE_JOURNAL = ".script-files"
"""The directory beside the checkpoints with the backup of the journal of the script's files."""


REQUEST_PREFIX = ".roll-back-"
"""Begins the names of the files beside the checkpoints that ask a job to go back."""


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

    def keeps(self, step: int) -> bool:
        """Return whether this is a step of `--checkpoint-keep-every`."""
        return bool(self.keep_every) and step % self.keep_every == 0

    def newest_regular(self, step: int) -> int:
        """Return the newest step up to this one that is written for its number, or 0."""
        every = self.every or self.keep_every
        return every and step - step % every

    @property
    def place(self) -> Place:
        from resilient.core.places import place_of  # every job imports this module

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


def checkpoint_name(step: int) -> str:
    """Return the name of a checkpoint's directory. Workers create it, and the agent prints it."""
    return f"step-{step:08d}"


def next_step_name(step: int) -> str:
    """Return the name of the file beside a checkpoint that describes the step after it."""
    return f".after-{checkpoint_name(step)}"


class BadCheckpoint(Struct, frozen=True):
    """A checkpoint on disk from which a rank could not continue.

    Attributes:
        problem: one sentence for people.
        is_damaged: its files are wrong. Otherwise the storage has failed, and they may be intact.
    """

    step: int
    problem: str
    is_damaged: bool


class BadCopy(RankFinding, frozen=True, tag="Poison"):
    """A copy of the state that must not be written, because this tensor is not finite.

    Attributes:
        step: the number of steps that this state includes.
    """

    tensor: str

    def __str__(self) -> str:
        return f"{self.tensor} is not finite"


class Persisted(Event, FromWorker, frozen=True):
    """The answer to Persist and to ScanCheckpoints.

    Attributes:
        step: the newest step that is complete on disk. None if there is none, or if the worker has
            not written the first shard.
        note: why the write or the scan has failed; "" if it has not.
        attempt: the value in the Persist that this event answers; 0 after ScanCheckpoints.
        poison: the write has failed because of this, so no further attempt with this copy helps.
        outage: the scan has failed because of this; see `ErrorInfo`.
    """

    worker: Worker
    step: int | None
    note: str = ""
    attempt: int = 0
    poison: BadCopy | None = None
    outage: str = ""


class Persist(WorkerOrder, FromAgent, frozen=True):
    """Let this worker write its copy of a step to the checkpoint directory, and answer with
    Persisted.

    Attributes:
        copies: one copy for each shard that the worker writes, all of the same version. Without
            any, it only writes the small state of the ranks of its node.
        attempt: only shards of the same attempt are combined into a checkpoint.
    """

    step: int
    copies: tuple[StateCopy, ...]
    attempt: int = 0

    @property
    def shards(self) -> tuple[int, ...]:
        return tuple(label.shard for label in self.copies)


class ScanCheckpoints(WorkerOrder, FromAgent, frozen=True):
    """Let this waiting worker find the newest step that is complete on disk, and answer with
    Persisted. The checkpoints of the damaged steps do not count, nor those after `last_step`."""

    damaged_steps: tuple[int, ...] = ()
    last_step: int | None = None


class LeaveRandom(FromAgent, frozen=True):
    """Write the records of a step in the store of the node, whose ranks may not have done so.

    They become a part of the checkpoint for which `Persist` follows.
    """

    step: int


class MayPersist(Notice, frozen=True):
    """Allow or forbid checkpoints. They are forbidden while the node's lease may have ended."""

    allowed: bool = True


class SaveWanted(Notice, frozen=True):
    """Let rank 0 have a checkpoint of this step or of a later one written, in this generation."""

    generation: int = -1
    step: int = 0


class SaveEnded(FromWorker, frozen=True):
    """The answer to SaveWanted: the write of this step is over, whether or not it has succeeded."""

    generation: int
    step: int


class ClaimStatus(Notice, frozen=True):
    """Say whether the checkpoint locations belong to this job. Only the node of rank 0 is sure to
    find out.

    Attributes:
        start_id: the `Plan.seed` under which the job claims them, or 0.
        is_pending: the agent does not know it yet.
        problem: why the job must end. "": no other job is in its way.
    """

    start_id: int = 0
    is_pending: bool = False
    problem: str = ""

    def check(self) -> None:
        if self.problem:
            raise ConfigError(self.problem)


class StorageInfo(ErrorExtra, frozen=True):
    """The part of an error that concerns the checkpoints.

    Attributes:
        checkpoint: the error came from this checkpoint, and not from the script.
    """

    checkpoint: BadCheckpoint | None = None

    @property
    def is_of_restore(self) -> bool:
        return self.checkpoint is not None


class StoragePoint(PointExtra, frozen=True):
    """The checkpoints that a generation must avoid or write.

    Attributes:
        damaged_steps: newer checkpoints on disk that cannot be used.
        is_overdue: a node was preempted. Others may follow, so a checkpoint is written at once.
    """

    damaged_steps: tuple[int, ...] = ()
    is_overdue: bool = False


class StorageSettings(Extra[WorkerSettings], frozen=True):
    """The options of the checkpoints, if the job has a directory for them."""

    checkpoints: CheckpointOptions | None = None


class InBucket(Remark, frozen=True):
    """This step is the newest one in the object storage."""

    step: int
