"""The messages about repeated steps, which show whether a lost value matters."""

import enum
from typing import TypeAlias

from resilient.core.protocol.model import (
    ErrorExtra,
    ErrorInfo,
    PrecautionsExtra,
    RankFinding,
    Suspicion,
)
from resilient.core.protocol.steps import (
    StepSpans,
)

Checksums: TypeAlias = tuple[tuple[str, int], ...]
"""A number for each part of the state of all ranks, after its name."""


class RecomputationStage(enum.Enum):
    """The progress of a `Recomputation`. The stages come in this order, and some are left out."""

    SUSPECTED = "suspected"  # a rank has got a suspicion after the restore
    REQUESTED = "requested"  # the ranks have taken the checksums
    SAVING = "saving"  # the step is written to disk
    RUNNING = "running"  # the ranks repeat the steps from an older checkpoint
    ENDED = "ended"  # the job continues from the newest state, and does not ask again


class Recomputation(RankFinding, frozen=True, tag=True, omit_defaults=True):
    """The repetition of steps that shows whether suspected values matter. This is no fault.

    Attributes:
        step, num_sections: the version of the state that is computed again.
        checksums, mesh: those of this state.
        first_step: the steps cannot be repeated from a checkpoint with fewer steps.
        has_older_on_disk: the disk has a checkpoint from which they can be repeated.
        may_begin_again: they may be repeated from step 0.
        skipped: the steps that the state has skipped. An older checkpoint may lack them.
        is_start: an earlier start of the job has made the state.
        is_saved: the state is on disk.
        num_runs: how often the repeated steps have differed so far.
        difference: the checksums that have differed in the last of these runs.
        problem: why it has ended without evidence, for people; "" if no warning is due.
        is_lasting: each later recomputation would have this problem, too.
    """

    stage: RecomputationStage
    suspicions: tuple[Suspicion, ...]
    num_sections: int = 0
    checksums: Checksums = ()
    mesh: tuple[int, int, int] = (1, 1, 1)
    first_step: int = 0
    has_older_on_disk: bool = False
    may_begin_again: bool = False
    skipped: StepSpans = ()
    is_start: bool = False
    is_saved: bool = False
    num_runs: int = 0
    difference: Checksums = ()
    problem: str = ""
    is_lasting: bool = False

    def __str__(self) -> str:
        if self.stage is RecomputationStage.ENDED:
            return f"returning to the checkpoint of step {self.step} after the repeated steps"
        if self.num_runs:
            return "the repeated steps have differed, so the job repeats them once more"
        return f"repeating steps to verify the recovery to step {self.step}"

    def as_error(self) -> ErrorInfo:
        return ErrorInfo("", "", extras=(RecomputationInfo(recomputation=self),))


class RecomputationInfo(ErrorExtra, frozen=True):
    """The request with which a rank has left.

    Attributes:
        recomputation: it has left in order to find out whether a recovery has lost a value.
    """

    recomputation: Recomputation | None = None

    @property
    def finding(self) -> RankFinding | None:
        return self.recomputation


class RecomputationPrecautions(PrecautionsExtra, frozen=True):
    """The repeated steps that the leader has ordered.

    Attributes:
        recomputation: the newest one, until the job has got beyond its step.
    """

    recomputation: Recomputation | None = None

    @property
    def running_recomputation(self) -> Recomputation | None:
        """The recomputation, if the job has gone back for it."""
        current = self.recomputation
        return current if current and current.stage is RecomputationStage.RUNNING else None

    @property
    def replayed_step(self) -> int | None:
        running = self.running_recomputation
        return None if running is None else running.step

    @property
    def saved_step(self) -> int:
        running = self.running_recomputation
        return running.step if running and running.is_saved else 0
