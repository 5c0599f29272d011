"""The messages about the comparison of the ranks, and about steps that are computed again."""

import enum

from resilient.core.protocol.messages import Extra
from resilient.core.protocol.model import (
    ErrorExtra,
    ErrorInfo,
    FaultKind,
    PointExtra,
    PrecautionsExtra,
    RankFinding,
)
from resilient.core.protocol.startup import WorkerSettings


class Mismatch(RankFinding, frozen=True):
    """A difference between the states of the ranks, which `--verify-every` has found.

    Attributes:
        step: number of committed steps at the comparison.
        tensor: name of a tensor that differs.
        wrong_ranks: the ranks that have a wrong state. Empty if they are not known.
        checksums: the checksum of each rank, if repeating the step can show which rank was wrong.
        verified_step: the newest step whose copies may still be used.
        verified_checksum: the checksum on which the ranks agreed at that step, if it is known.
    """

    kind = FaultKind.CORRUPTED
    spoils_state = True

    tensor: str
    wrong_ranks: tuple[int, ...] = ()
    checksums: tuple[int, ...] = ()
    verified_step: int = 0
    verified_checksum: int | None = None

    def __str__(self) -> str:
        if not self.wrong_ranks:
            return f"the ranks had different values in {self.tensor}"
        noun = "rank" if len(self.wrong_ranks) == 1 else "ranks"
        return f"{noun} {', '.join(map(str, self.wrong_ranks))} had wrong values in {self.tensor}"

    def as_error(self) -> ErrorInfo:
        return ErrorInfo("", "", extras=(VerifyInfo(mismatch=self),))


class NextRun(enum.Enum):
    """The runs of a step that follow its first one; see ext/verify/repetition.py."""

    FIRST_PARTNER = "first partner"
    SECOND_PARTNER = "second partner"
    LAST = "last"


class Partners(enum.Enum):
    """The experience of a job with the comparison of different devices.

    Attributes:
        AGREED: a check has passed, so a later difference is probably not that of the script.
        RANK_BOUND: the gradients depend on the rank, so no rank lends its inputs any more.
    """

    UNTRIED = "untried"
    AGREED = "agreed"
    RANK_BOUND = "rank-bound"


class FirstResult(RankFinding, frozen=True, tag=True):
    """The result of a step that `--verify-every` computes again. This is no fault.

    Attributes:
        mesh: the sizes (pp, dp, tp). On another mesh, the step has other bits.
        checksum: of the gradients of all ranks in the first run.
        problem: why no partners have compared this step, or "".
        partners: the new value of `VerifyPrecautions.partners`; None if this run has shown nothing.
        is_disputed: partners have differed, and nothing explains this so far. Such a check never
            passes, even if its other runs are disturbed.
    """

    mesh: tuple[int, int, int]
    checksum: int
    then: NextRun = NextRun.LAST
    problem: str = ""
    partners: Partners | None = None
    is_disputed: bool = False

    def __str__(self) -> str:
        if self.then is NextRun.SECOND_PARTNER:
            return "two devices have differed, so a third one repeats the step"
        where = "" if self.then is NextRun.LAST else " on other devices"
        return f"repeating the step{where} to verify it"

    def as_error(self) -> ErrorInfo:
        return ErrorInfo("", "", extras=(VerifyInfo(first_result=self),))


class VerifyInfo(ErrorExtra, frozen=True):
    """The result of a check with which a rank has left.

    Attributes:
        mismatch: the rank has left the train function because the states of the ranks differ.
        first_result: it has left in order to compute its step again.
    """

    mismatch: Mismatch | None = None
    first_result: FirstResult | None = None

    @property
    def finding(self) -> RankFinding | None:
        return self.mismatch or self.first_result


class VerifyPrecautions(PrecautionsExtra, frozen=True):
    """The orders that follow from the checks so far.

    Attributes:
        first_result: the newest one, unless an anomaly has come since.
        verifies_at_once: a device was outvoted. If it is always wrong, the first step after the
            checkpoint shows this, so the ranks verify that step.
    """

    first_result: FirstResult | None = None
    verifies_at_once: bool = False
    partners: Partners = Partners.UNTRIED


class VerifyPoint(PointExtra, frozen=True):
    """The reason for a return to an older step.

    Attributes:
        mismatch: the job returns to this step because the states of the ranks differed.
    """

    mismatch: Mismatch | None = None


class VerifySettings(Extra[WorkerSettings], frozen=True):
    """The option `--verify-every`."""

    verify_every: int = 0
