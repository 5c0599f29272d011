"""What a new leader inherits about the steps that the job repeats for a comparison."""

from resilient.ext.script_checks.messages import Recomputation, RecomputationStage
from resilient_run.core.decisions.state import DurablePart


class RecomputationState(DurablePart, frozen=True):
    """current: the newest recomputation, until the job has got beyond its step."""

    current: Recomputation | None = None

    @property
    def running(self) -> Recomputation | None:
        """The recomputation, if the job has gone back for it."""
        current = self.current
        return current if current and current.stage is RecomputationStage.RUNNING else None

    @property
    def return_step(self) -> int | None:
        return None if self.running is None else self.running.step - 1
