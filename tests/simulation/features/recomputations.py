"""The ranks of a script with a suspicion, after ext/script_checks/evidence/recomputation.py.

A simulated state has no bits. So the settings say whether repeated steps are equal.
"""

from typing import TYPE_CHECKING

from msgspec.structs import replace

from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import ErrorInfo, Plan
from resilient.core.protocol.storage import StoragePoint
from resilient.ext.script_checks.messages import (
    Recomputation,
    RecomputationInfo,
    RecomputationPrecautions,
    RecomputationStage,
)

if TYPE_CHECKING:
    from tests.simulation.world.cluster import Cluster
    from tests.simulation.world.generation_model import GenerationModel

MAX_YOUNG_STEP, MAX_RUNS = 30, 3


class Recomputations:
    """The requests of the ranks, and the promises about them.

    Attributes:
        hidden_step: the step with which the newest plan compares; None if it repeats no steps.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.hidden_step: int | None = None
        self._is_deterministic = True

    def some_leave(self, model: GenerationModel) -> bool:
        """Let rank 0 leave before this step, if it has a finding. Return whether it has."""
        if self._cluster.settings.suspicion and (finding := self._finding(model)) is not None:
            model.ranks[0].leave_with(
                ErrorInfo("", "", extras=extras(RecomputationInfo(recomputation=finding)))
            )
        return model.is_broken

    def _finding(self, model: GenerationModel) -> Recomputation | None:
        point, step = model.plan.resume_point, model.ranks[0].step
        order, running = (
            RecomputationPrecautions.of(point.precautions).recomputation,
            RecomputationPrecautions.of(point.precautions).running_recomputation,
        )
        if running is None:
            is_due = 0 < step == point.step and order is None and self._is_deterministic
            return self._request(step) if is_due else None
        if step != running.step or self._cluster.settings.suspicion == "harmless":
            return None
        if running.num_runs + 1 < MAX_RUNS:
            return replace(running, num_runs=running.num_runs + 1)
        self._is_deterministic = False
        return replace(running, stage=RecomputationStage.ENDED) if running.is_saved else None

    def _request(self, step: int) -> Recomputation:
        return Recomputation(
            step,
            RecomputationStage.REQUESTED,
            (),
            has_older_on_disk=any(its < step for its in self._cluster.disk.contents),
            may_begin_again=step <= MAX_YOUNG_STEP,
        )

    def on_plan(self, plan: Plan) -> None:
        """Check a plan. Call this before the other checks, which would miss the hidden step."""
        cluster, point, name = self._cluster, plan.resume_point, f"plan {plan.generation}"
        order, running = (
            RecomputationPrecautions.of(point.precautions).recomputation,
            RecomputationPrecautions.of(point.precautions).running_recomputation,
        )
        self.hidden_step = None if running is None else running.step
        if order is None:
            return
        is_settled = running is not None or order.stage is RecomputationStage.ENDED
        cluster.checks.ensure(is_settled, "repeated steps", f"{name} is {order.stage.value}")
        if order.is_saved:
            is_there = (
                order.step in cluster.disk.contents
                or order.step in StoragePoint.of(point).damaged_steps
            )
            cluster.checks.ensure(is_there, "saved", f"{name} counts on step {order.step}")
        if running is not None:
            text = f"{name} resumes from {point.step} to compare step {running.step}"
            cluster.checks.ensure(point.step < running.step, "repeated steps", text)
