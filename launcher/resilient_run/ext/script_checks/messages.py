"""What a new leader inherits about a step that the ranks repeat for a comparison."""

from resilient.ext.script_checks.messages import StepRepetition
from resilient_run.core.decisions.state import DurablePart


class StepRepetitionState(DurablePart, frozen=True):
    """The newest request, until a generation has made a step."""

    step_repetition: StepRepetition | None = None
