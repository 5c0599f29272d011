"""The messages about code versions, and about the update of a running job to another one."""

from collections.abc import Sequence
from enum import Enum

from msgspec import Struct

from resilient.core.protocol.events import (
    NodeJoined,
    StartWorker,
    WorkerReady,
)
from resilient.core.protocol.mesh.parallel import FULLY_SHARDED, Parallel
from resilient.core.protocol.messages import Audience, Effect, Event, Extra
from resilient.core.protocol.model import (
    Fault,
    Plan,
    PointExtra,
)
from resilient.core.protocol.startup import WorkerSettings
from resilient.core.protocol.wire import Start

# The name of the wait that the policy begins.
PROBATION_WAIT = "probation"  # the code of an update makes its first steps


class UpdateStage(Enum):
    """The progress of an update; see ext/updates/switching.py."""

    SPREADING = "spreading"  # the nodes get the new code
    READY = "ready"  # the update waits for the pause, or for the next recovery
    SWITCHING = "switching"  # the ranks keep their state, or are on probation
    DONE = "done"
    FAILED = "failed"


class Update(Struct, frozen=True):
    """The change of a running job to another code version.

    Attributes:
        token: a random number, by which the command recognizes its update.
        code, holder: the new version, and the node that has had it first.
        num_steps: the length of the probation.
        timeout_s: the time that each stage may take, besides that for the steps of the probation.
        revision: counts the changes of all updates of the job.
        step: that of the state with which the new code begins; 0 if it is not chosen.
        num_attempts: the number of its generations that a fault has interrupted.
        problem, cause: why the update has failed.
        obstacle: until when an update that is ready must wait, for people.
    """

    token: int
    code: str
    holder: str
    at_next_fault: bool
    num_steps: int
    timeout_s: float
    revision: int = 0
    stage: UpdateStage = UpdateStage.SPREADING
    step: int = 0
    num_attempts: int = 0
    problem: str = ""
    cause: Fault | None = None
    obstacle: str = ""

    @property
    def is_over(self) -> bool:
        return self.stage in (UpdateStage.DONE, UpdateStage.FAILED)


class Probation(Struct, frozen=True):
    """The first steps of new code.

    Attributes:
        end_step: the number of committed steps with which the code has passed.
        parallel: see `Plan`.
    """

    end_step: int
    parallel: Parallel | None = None

    def allows(self, parallel: Parallel | None) -> bool:
        """Return whether the new code asks for the meshes of the job, which cannot change."""
        return parallel == self.parallel or (not parallel and self.parallel == FULLY_SHARDED)


class UpdateRequested(Event, frozen=True):
    """`resilient update` asks for this update, whose revision is the newest one that its node
    knows. The event comes again until a later revision is announced."""

    is_advice = True

    update: Update


class CodeObtained(Event, frozen=True):
    """A node has the code of the update with this token. problem: why it has not, for people."""

    node: str
    token: int
    problem: str = ""


class AnnounceUpdate(Effect, frozen=True):
    """Tell all nodes and all later leaders this revision of an update."""

    audience = Audience.ANNOUNCEMENT

    update: Update

    def contacts(self) -> Sequence[str]:
        return [self.update.holder]


class UpdatePoint(PointExtra, frozen=True):
    """The part that a generation has in an update.

    Attributes:
        only_keeps: the ranks do not train, but make this state a memory checkpoint for an update.
        probation: is set if the generation tries the code of an update.
        follows_update: code from before an update has made this step. It counts as an earlier
            start, so `is_start` is set, too.
    """

    only_keeps: bool = False
    probation: Probation | None = None
    follows_update: bool = False

    @property
    def first_public_step(self) -> int:
        return self.probation.end_step if self.probation else 0

    @property
    def is_of_other_code(self) -> bool:
        return self.follows_update


class RunsCode(Extra[Plan | Start | StartWorker | WorkerReady | NodeJoined], frozen=True):
    """The code version of the ranks of a plan, of a worker, or of the first worker of a node.

    Attributes:
        code: its digest. "": there is none, so a worker runs the files of its node.
    """

    code: str = ""


class CodeSettings(Extra[WorkerSettings], frozen=True):
    """The place at which a worker finds its code version.

    Attributes:
        cache_paths: the files of the `SourceCache` with the code versions.
    """

    cache_paths: tuple[str, ...] = ()


CODE_VERSION = "RESILIENT_CODE_VERSION"
"""The variable with `RunsCode.code`. A new process of the same worker may get another one."""
