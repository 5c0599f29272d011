"""Which ranks have finished a step, and which records show this; after decisions/job/completion.py.

A rank finishes a step with its commit. In a job with open steps, it does so with its last section.
Its record then goes to the next node. In such a job, the record may also be lost with its node.
"""

from collections import defaultdict
from random import Random
from typing import TYPE_CHECKING

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import LostRecords, Plan, ResumeKind, Worker
from resilient.core.protocol.ranks import from_ranks, from_spans, iterate, spans
from resilient.ext.storage.messages import Persist
from resilient_run.core.decisions.state import Decision

if TYPE_CHECKING:
    from tests.simulation.world.cluster import Cluster
    from tests.simulation.world.processes import Process

PROMISE = "steps are complete"
LOSS_RATE = 0.3
"""How often a record is missing, if it can be."""

_LEAVING = (ev.WorkerInterrupted, ev.WorkerFailed, ev.WorkerFinished, ev.WorkerExited)


class Completion:
    """The finished steps of one job, and the promise about them."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._rng = Random(f"{cluster.seed}/records")
        self._finished: dict[int, set[Worker]] = defaultdict(set)  # by state
        self._missing: dict[int, list[int]] = {}  # by state: the ranks whose records are lost
        self._given_up: set[int] = set()  # the states for which ranks have missed a record
        self._lost: dict[
            tuple[int, int], int
        ] = {}  # by term and generation: a step of `LostRecords`
        self._heard: set[tuple[int, int, Worker]] = set()  # by term and generation
        self._told: dict[int, set[Worker]] = {}  # by attempt of the last write

    def finish(self, process: Process) -> None:
        """Note that this rank has run the whole body of the loop for its committed step."""
        assert process.live is not None
        process.is_open = False
        self._finished[process.live.content].add(process.worker)

    def _plan_of(self, content: int) -> Plan | None:
        """Return the plan of the generation that has made a state, unless it is an earlier one."""
        return self._cluster.checks.plans.get(self._cluster.lineage.generations[content])

    def is_complete(self, content: int) -> bool:
        plan = self._plan_of(content)
        return plan is None or len(self._finished[content]) == plan.world_size

    def is_usable(self, content: int) -> bool:
        """Return whether a state is complete, and no generation has missed one of its records."""
        return self.is_complete(content) and content not in self._given_up

    def _unfinished(self, content: int) -> dict[int, Worker]:
        plan, finished = self._plan_of(content), self._finished[content]
        return {
            m.rank: m.worker for m in (plan.members if plan else ()) if m.worker not in finished
        }

    # ------------------------------------------------------------ the records

    def lost_records(self, plan: Plan, content: int) -> LostRecords | None:
        """Return what the ranks of a plan find when they have restored this state.

        They look only for the ranks that the plan names. A process that has committed the step
        still has its record, even if it has not finished the step.
        """
        point, old = plan.resume_point, self._plan_of(content)
        if point.kind is not ResumeKind.MEMORY or old is None:
            return None
        asked, processes = set(iterate(from_spans(point.unreported))), self._cluster.processes
        missing = [
            rank
            for rank, worker in self._unfinished(content).items()
            if rank in asked
            if plan.rank_of(worker) is None or not self._has_left_open(processes[worker], old)
        ]
        if content not in self._missing:
            self._missing[content] = self._draw_missing(old, plan, asked)
        missing += self._missing[content]
        if not missing:
            return None
        self._given_up.add(content)
        return LostRecords(point.step, spans(from_ranks(missing)))

    @staticmethod
    def _has_left_open(process: Process, plan: Plan) -> bool:
        return process.open_generation == plan.generation

    def _draw_missing(self, old: Plan, plan: Plan, asked: set[int]) -> list[int]:
        """Return the ranks whose records were still on their way, or on a node that is lost too."""
        if not self._cluster.settings.has_open_steps or self._rng.random() >= LOSS_RATE:
            return []
        gone = old.nodes - plan.nodes
        return [
            member.rank
            for member in old.members
            if (node := member.slot.node) in gone
            if member.rank in asked or old.next_node(node) in gone
        ]

    # ------------------------------------------------------------ the promise

    def on_restored(self, process: Process) -> None:
        assert process.live is not None
        ranks = sorted(self._unfinished(process.live.content))
        text = f"generation {process.generation} begins at {process.step} without ranks {ranks}"
        self._cluster.checks.ensure(not ranks, PROMISE, text)

    def on_decision(self, term: int, event: ev.Event, decision: Decision) -> None:
        """Note whose reports a leader has read when it orders the last write."""
        self._check_return(term, event, decision)
        plan, processes = decision.state.plan, self._cluster.processes
        if plan is None:
            return
        if isinstance(event, ev.Alike):
            ranks = iterate(from_spans(event.ranks))
            event = event.event
            is_current = event.generation == plan.generation
            workers = [plan.members[rank].worker for rank in ranks if is_current]
        else:
            workers = [event.worker] if isinstance(event, _LEAVING) else []
        if isinstance(event, _LEAVING) and event.finished_step is not None:
            generation = getattr(event, "generation", plan.generation)
            self._heard.update(
                (term, generation, worker)
                for worker in workers
                if worker.node in decision.state.nodes
                and processes[worker].generation == generation
            )
        for effect in decision.effects:
            if isinstance(effect, Persist) and effect.attempt not in self._told:
                heard = (its for its in self._heard if its[:2] == (term, plan.generation))
                self._told[effect.attempt] = {worker for _, _, worker in heard}

    def _check_return(self, term: int, event: ev.Event, decision: Decision) -> None:
        """Check that a leader that has heard of lost records plans with an earlier step."""
        if isinstance(event, ev.WorkerFailed) and event.worker.node in decision.state.nodes:
            lost = event.error.lost_records
            self._lost |= {(term, event.generation): lost.step} if lost else {}
        for plan in (its.plan for its in decision.effects if isinstance(its, ev.PublishPlan)):
            point, step = plan.resume_point, self._lost.get((term, plan.generation - 1))
            is_same = point.kind is ResumeKind.MEMORY and point.step == step
            text = f"plan {plan.generation} resumes from step {step}, whose records are lost"
            self._cluster.checks.ensure(not is_same, PROMISE, text)

    def has_unfinished_step(self, generation: int) -> bool:
        """Return whether a rank of this generation has committed a step that is not complete."""
        made = enumerate(self._cluster.lineage.generations)
        return not all(self.is_complete(content) for content, its in made if its == generation)

    def on_last_write(self, order: Persist, content: int) -> None:
        """Check that the last checkpoint has no step that a rank has reported as unfinished.

        Nobody can know whether the rank of a lost node has finished the step. If it has not, the
        checkpoint lacks its record, and the next start passes it over.
        """
        plan = self._plan_of(content)
        if plan is not None and plan.generation == max(self._cluster.checks.plans):
            unfinished = self._unfinished(content).items()
            ranks = [rank for rank, worker in unfinished if worker in self._told[order.attempt]]
            text = f"step {order.step} is written, but ranks {ranks} have not finished it"
            self._cluster.checks.ensure(not ranks, PROMISE, text)
