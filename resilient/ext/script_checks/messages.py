"""The request to repeat a step that has differed from its original; see first_step/."""

from resilient.core.protocol.model import ErrorExtra, ErrorInfo, PrecautionsExtra, RankFinding


class StepRepetition(RankFinding, frozen=True, tag=True):
    """The request to make the first step of a generation once more. This is no fault.

    Attributes:
        step: that of the resume point.
        num_runs: how often this step has differed so far.
        digests: a number for each kind of value that has differed, from the values of all ranks.
        is_of_new_processes: no process of this run has trained before.
    """

    num_runs: int
    digests: tuple[tuple[str, int], ...] = ()
    is_of_new_processes: bool = False

    def __str__(self) -> str:
        return "repeating the step to verify the recovery"

    def as_error(self) -> ErrorInfo:
        return ErrorInfo("", "", extras=(StepRepetitionInfo(step_repetition=self),))


class StepRepetitionInfo(ErrorExtra, frozen=True):
    """The request with which a rank has left."""

    step_repetition: StepRepetition | None = None

    @property
    def finding(self) -> RankFinding | None:
        return self.step_repetition


class StepRepetitionPrecautions(PrecautionsExtra, frozen=True):
    """The newest request, until a generation has made a step."""

    step_repetition: StepRepetition | None = None
