"""The simulated outage of a job, and the promises about it."""

from collections.abc import Mapping
from math import inf
from typing import TYPE_CHECKING

from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import ErrorInfo, Outcome, Phase, Worker
from resilient.ext.machines.messages import JudgeNode, NodeStanding
from resilient.ext.outages.messages import OutageInfo
from resilient.ext.services.messages import ServiceInfo
from resilient_run.core.decisions.state import Decision, JobState
from resilient_run.ext.machines.messages import NodeEvidence
from tests.simulation.faults.kinds import FOR_EVER_S, InjectedFault
from tests.simulation.faults.outages import IN_PREAMBLE, IN_SET_UP

if TYPE_CHECKING:
    from tests.simulation.world.cluster import Cluster
    from tests.simulation.world.processes import Process

STORAGE_ERROR = ErrorInfo(
    "builtins.OSError", "data.py:9 in read", extras=extras(OutageInfo(outage="OSError: stale"))
)
SERVICE_ERROR = ErrorInfo(
    "builtins.RuntimeError", "train.py:9 in main", extras=extras(ServiceInfo(service="engine"))
)
REPLACED_WITHIN_S = 90.0
MAX_ATTEMPTS = 30
"""Growing back-offs allow no more attempts than this in the time that a simulated job waits."""


class SimulatedOutage:
    """The only outage of a job, if it has one."""

    def __init__(self, cluster: Cluster, faults: tuple[InjectedFault, ...]) -> None:
        self._cluster = cluster
        self._kinds = [fault.kind for fault in faults]
        self._fault: InjectedFault | None = None
        self._node = ""  # of a fault that hits only one
        self._fresh: set[Worker] = set()  # the processes that have begun after its end
        self._first_s, self._last_s = inf, -inf  # of the errors of ranks and replacements
        self._last_of_rank_s = -inf
        self._failing: int | None = None  # the generation with an error, until its ranks have left
        self._left_s = -inf  # when the ranks have left the last such generation
        self._excluded: set[str] = set()
        self._num_nodes = 0  # with ranks, at its beginning

    def begin(self, fault: InjectedFault) -> None:
        published = self._cluster.store.published
        if published is not None:
            nodes = sorted(published.plan.nodes)
            self._fault, self._node = fault, nodes[fault.node % len(nodes)]
            self._num_nodes = len(nodes)

    # ------------------------------------------------------------ the errors

    def error_of(
        self, process: Process, rank: int | None = None, place: int = 0
    ) -> ErrorInfo | None:
        """Return the error that this process meets now, at one of the places or else in a step."""
        fault, now_s = self._fault, self._cluster.timeline.now_s
        if fault is None or place & ~fault.arg:
            return None
        lasts, is_here = now_s < fault.at_s + fault.duration_s, process.worker.node == self._node
        is_hit = {
            "storage": lasts,
            "server": lasts and rank == 0,
            "stale": lasts and is_here,
            "service": lasts and is_here and rank is not None,
            "handles": process.worker not in self._fresh,
        }
        if not is_hit[fault.kind]:
            return None
        self._first_s, self._last_s = min(self._first_s, now_s), now_s
        if rank is not None:
            self._last_of_rank_s, self._failing = now_s, process.generation
        return SERVICE_ERROR if fault.kind == "service" else STORAGE_ERROR

    def error_of_preamble(self, process: Process) -> ErrorInfo | None:
        """Return the error that a new process meets before its train function."""
        fault = self._fault
        if fault is not None and self._cluster.timeline.now_s >= fault.at_s + fault.duration_s:
            self._fresh.add(process.worker)
        # Otherwise a process could open a handle on a storage that does not answer.
        place = 0 if fault is not None and fault.kind == "handles" else IN_PREAMBLE
        return self.error_of(process, place=place)

    def ends_set_up(self, process: Process, rank: int) -> bool:
        """Let the rank fail before its restore, and return whether it does."""
        if (error := self.error_of(process, rank, IN_SET_UP)) is not None:
            process.fail_later(error, self._delay_s(process) + 0.1)
        return error is not None

    def ends_step(self, ranks: Mapping[int, Process]) -> bool:
        """Let the ranks fail that meet the outage in their next step. Return whether any do."""
        if self._fault is None:
            return False
        errors = [
            (process, self.error_of(process, rank)) for rank, process in sorted(ranks.items())
        ]
        for process, error in errors:
            if error is not None:
                process.fail_later(error, self._delay_s(process))
        return any(error for _, error in errors)

    def _delay_s(self, process: Process) -> float:
        """Return how long a rank needs to reach its error. One node is always the first."""
        return 0.0 if process.worker.node == self._node else 1.0

    # ------------------------------------------------------------ the promises

    def has_lasted(self) -> bool:
        """Return whether attempts have failed for the whole time that the job must wait."""
        lasted_s = max(self._last_s, self._left_s) - self._first_s
        return lasted_s >= self._cluster.settings.config.outage_timeout_s - 5

    def _note_end_of_attempt(self, state: JobState) -> None:
        """An attempt lasts until all ranks have left it, which may be long after its error."""
        if state.plan is not None and state.plan.generation == self._failing:
            self._left_s = self._cluster.timeline.now_s
            if state.phase in (Phase.COLLECTING, Phase.CLOSED):
                self._failing = None

    def on_decision(self, decision: Decision) -> None:
        """Check that nothing is counted or excluded, as far as no other fault can explain it."""
        self._note_end_of_attempt(decision.state)
        if self._fault is None or len(self._kinds) > 2:
            return
        state, ensure = decision.state, self._cluster.checks.ensure
        self._excluded |= {slot.node for slot in state.excluded}
        verdicts = (effect for effect in decision.effects if isinstance(effect, JudgeNode))
        self._excluded |= {one.node for one in verdicts if one.standing is NodeStanding.EXCLUDED}
        healthy = self._excluded - ({self._node} if self._fault.kind == "stale" else set())
        ensure(not healthy, "an outage blames nobody", f"{sorted(healthy)} is excluded")
        if len(self._kinds) == 1:
            faulty = any(state[NodeEvidence].num_faults.values())
            counts = state.num_without_progress, state.deaths, state.errors_seen, faulty
            ensure(not any(counts), "an outage blames nobody", f"the job has counted {counts}")
            number = len(self._cluster.checks.plans)
            ensure(number <= MAX_ATTEMPTS, "back-offs grow", f"{number} generations")

    def at_end(self) -> None:
        cluster, fault, ensure = self._cluster, self._fault, self._cluster.checks.ensure
        if fault is None or len(self._kinds) > 1:
            return
        config, text = cluster.settings.config, f"the job has ended as {cluster.outcome}"
        is_replaced = fault.kind == "stale" and config.min_nodes < len(cluster.hosts)
        expected = Outcome.DONE if is_replaced or fault.duration_s < FOR_EVER_S else Outcome.OUTAGE
        ensure(cluster.outcome is expected, "an outage is outlasted", text)
        if fault.kind == "stale" and fault.duration_s >= FOR_EVER_S:
            is_named = self._excluded == {self._node} or self._num_nodes == 1
            took_s = self._last_of_rank_s - self._first_s if is_replaced else 0.0
            text = f"{sorted(self._excluded)} is excluded, after {took_s:.0f} s"
            ensure(is_named and took_s < REPLACED_WITHIN_S, "a stale mount is found", text)
