"""The checks of planned events: a signal, a command or a health check first pauses the training.
So does a node that joins.
"""

from math import inf
from typing import TYPE_CHECKING

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Outcome, Phase, Plan, WaitKind
from resilient.ext.machines.messages import HealthCheckFailed
from resilient_run.core.decisions.state import Decision, JobState

if TYPE_CHECKING:
    from tests.simulation.checks.checkers import Checks

PLANNED = (ev.DrainRequested, ev.ReleaseRequested, HealthCheckFailed)
MIN_SHARE = 0.16
"""The ranks get this share of the grace period, even after the script has had half of it."""


class PauseChecks:
    """The checks of the pauses of one job."""

    def __init__(self, checks: Checks) -> None:
        self.checks = checks
        # By term: the last state, and when the leader first had a reason to pause.
        self._states: dict[int, JobState] = {}
        self._asked_s: dict[int, float] = {}

    def on_plan(self, plan: Plan) -> None:
        cluster = self.checks.cluster
        if cluster.settings.is_calm and cluster.settings.late_boots_s:
            step = max(cluster.lineage.steps)
            text = f"plan {plan.generation} resumes from {plan.resume_point.step}, not from {step}"
            self.checks.ensure(plan.resume_point.step == step, "growth loses no step", text)

    def at_end(self) -> None:
        """Check that a calm job has taken all nodes in, and that its stop has saved each step."""
        cluster, checks = self.checks.cluster, self.checks
        settings = cluster.settings
        if not (settings.is_calm and settings.late_boots_s):
            return
        if cluster.outcome is Outcome.DRAINED and settings.config.is_durable:
            step, on_disk = max(cluster.lineage.steps), cluster.disk.newest()
            checks.ensure(on_disk == step, "saved", f"the disk has {on_disk}, and not {step}")
        elif cluster.outcome is Outcome.DONE and settings.parallel is None:  # a mesh may be faster
            num_nodes = checks.plans[max(checks.plans)].num_nodes
            text = f"the job has ended on {num_nodes} nodes"
            checks.ensure(num_nodes == settings.config.max_nodes, "a calm job grows", text)

    def on_decision(self, term: int, event: ev.Event, decision: Decision, clock_s: float) -> None:
        before, self._states[term] = self._states.get(term), decision.state
        kinds = set(map(type, decision.effects))
        if isinstance(event, PLANNED) or ev.PauseGeneration in kinds:
            self._asked_s.setdefault(term, clock_s)
        if (
            isinstance(event, ev.DrainRequested)
            and event.spent_s > decision.state.config.grace_s / 2
        ):
            self._asked_s[term] = -inf  # a notice that is too short
        if before is None or before.phase is not Phase.RUNNING or not before.committed_step:
            return
        is_timeout = isinstance(event, ev.TimePassed) and before.waits_for(WaitKind.PAUSE)
        if ev.AbortGeneration in kinds and (is_timeout or isinstance(event, PLANNED)):
            waited_s = clock_s - self._asked_s.get(term, inf)
            is_due = waited_s >= MIN_SHARE * before.config.grace_s
            text = f"the ranks are aborted after {waited_s:.1f} s, although no fault has come"
            self.checks.ensure(is_due, "a planned event pauses", text)
