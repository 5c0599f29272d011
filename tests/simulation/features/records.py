"""The records that are lost, because the node of their rank is gone together with the next node."""

from random import Random
from typing import TYPE_CHECKING

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import LostRecords, Plan, ResumeKind
from resilient.core.protocol.ranks import from_ranks, spans
from resilient_run.core.decisions.state import Decision

if TYPE_CHECKING:
    from tests.simulation.world.cluster import Cluster

PROMISE = "records are complete"
LOSS_RATE = 0.5
"""How often a record is missing, if it can be."""


class Records:
    """The lost records of one job, and the promise about them."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._rng = Random(f"{cluster.seed}/records")
        self._missing: dict[int, list[int]] = {}  # by state: the ranks whose records are lost
        self._given_up: dict[int, int] = {}  # by state: the last generation that has missed one
        self._heard: dict[tuple[int, int], int] = {}  # the step, by term and generation

    def is_usable(self, content: int) -> bool:
        """Return whether no generation has missed a record of this state."""
        return content not in self._given_up

    def are_lost_in(self, generation: int) -> bool:
        return generation in self._given_up.values()

    def lost_records(self, plan: Plan, content: int) -> LostRecords | None:
        """Return what the ranks of a plan find when they have restored this state."""
        cluster, point = self._cluster, plan.resume_point
        old = cluster.checks.plans.get(cluster.lineage.generations[content])
        if point.kind is not ResumeKind.MEMORY or old is None:
            return None
        if content not in self._missing:
            self._missing[content] = self._draw_missing(old, plan)
        if not (missing := self._missing[content]):
            return None
        self._given_up[content] = plan.generation
        return LostRecords(point.step, spans(from_ranks(missing)))

    def _draw_missing(self, old: Plan, plan: Plan) -> list[int]:
        if not self._cluster.settings.loses_records or self._rng.random() >= LOSS_RATE:
            return []
        gone = old.nodes - plan.nodes
        nodes = {node for node in gone if old.next_node(node) in gone}
        return [member.rank for member in old.members if member.slot.node in nodes]

    def on_decision(self, term: int, event: ev.Event, decision: Decision) -> None:
        """Check that a leader that has heard of lost records plans with an earlier step."""
        if isinstance(event, ev.WorkerFailed) and event.worker.node in decision.state.nodes:
            lost = event.error.lost_records
            self._heard |= {(term, event.generation): lost.step} if lost else {}
        for plan in (its.plan for its in decision.effects if isinstance(its, ev.PublishPlan)):
            point, step = plan.resume_point, self._heard.get((term, plan.generation - 1))
            is_same = point.kind is ResumeKind.MEMORY and point.step == step
            text = f"plan {plan.generation} resumes from step {step}, whose records are lost"
            self._cluster.checks.ensure(not is_same, PROMISE, text)
