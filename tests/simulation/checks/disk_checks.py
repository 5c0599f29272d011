"""The checks of what a job claims about its checkpoints, and of what it does with them.

An outcome tells the truth about the disk, and a job never discards a training by itself.
"""

from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import INSIDE, Outcome, Phase, ResumeKind, Worker
from resilient.core.protocol.storage import Persist, Persisted, ScanCheckpoints, StoragePoint
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.state import Decision, JobState
from resilient_run.ext.storage.last_write import MAX_BACK_OFF_S
from resilient_run.ext.storage.messages import DamagedCheckpoints

if TYPE_CHECKING:
    from tests.simulation.checks.checkers import Checks
    from tests.simulation.world.agent import SimulatedAgent
    from tests.simulation.world.cluster import Cluster
    from tests.simulation.world.generation_model import GenerationModel
    from tests.simulation.world.processes import SimulatedCopy

SLACK_S = 5.0


@dataclass
class _Term:
    """What one leader has ordered and heard. Times are on the timeline.

    Attributes:
        damaged: the checkpoints that ranks have reported to it as damaged.
        began_s: when it first ordered the last write, since its last plan.
        attempt: its newest attempt, until a writer has answered that it has failed.
        failed_s: when it last heard that an attempt has failed.
        scanner: the worker whose look at the disk it waits for.
        is_closed: it has decided how the job ends.
        complaint: the promise that this decision breaks, and how. The decision counts only when
            the store takes it, because the leader may have been replaced.
    """

    damaged: set[int] = field(default_factory=set)
    began_s: float = inf
    attempt: int | None = None
    failed_s: float = -inf
    scanner: Worker | None = None
    is_closed: bool = False
    complaint: tuple[str, str] | None = None


class DiskChecks:
    """The checks of the checkpoints of one job.

    Attributes:
        has_had_copy: since the job began at step 0, all nodes of a generation have had a memory
            checkpoint at the same time.
    """

    def __init__(self, cluster: Cluster, checks: Checks) -> None:
        self.cluster = cluster
        self.checks = checks
        self.has_had_copy = False
        self._terms: dict[int, _Term] = {}
        self._found_damaged: set[int] = set()
        self._unread: set[int] = set()  # checkpoints that the storage has failed to deliver
        self._witnesses: set[tuple[str, int]] = set()  # the incarnations that have reported a step
        self._paused: dict[int, int] = {}  # the step at which a generation has paused
        self._scanned_s = inf  # the last look at the disk since the last plan

    # ------------------------------------------------------------ what happens

    def on_step(self, model: GenerationModel) -> None:
        if not self.has_had_copy and self.cluster.settings.memory_steps:
            self.has_had_copy = all(process.agent.memory for process in model.ranks.values())

    def on_pause(self, generation: int, step: int) -> None:
        self._paused[generation] = step

    def on_scan(self) -> None:
        self._scanned_s = self.cluster.timeline.now_s

    def on_unusable(self, step: int, *, is_damaged: bool) -> None:
        (self._found_damaged if is_damaged else self._unread).add(step)
        if is_damaged:  # if this step is written again, that is another checkpoint
            self._unread.discard(step)

    def on_last_write(self, order: Persist, shards: list[SimulatedCopy]) -> None:
        is_one_state = len({(copy.content, copy.sections) for copy in shards}) == 1
        self.checks.ensure(is_one_state, "shards", f"step {order.step} is written from two states")

    def on_change(self, change: ch.Change) -> None:
        if isinstance(change, ch.Published):
            self._on_plan(change)
        elif isinstance(change, ch.Reported) and isinstance(change.event, ev.WorkerStepped):
            self._witnesses.add((change.node, change.incarnation))
        elif isinstance(change, ch.Closed):
            self._on_announced(self.cluster.store.term)
        elif isinstance(change, ch.Ordered) and any(
            isinstance(effect, (ev.Close, ev.Stop)) for effect in change.effects
        ):
            self._on_announced(change.term)

    def _on_announced(self, term: int) -> None:
        if term in self._terms and (complaint := self._terms[term].complaint):
            self.checks.fail(*complaint)

    # ------------------------------------------------------------ no training is discarded

    def _on_plan(self, record: ch.Published) -> None:
        point, name = record.plan.resume_point, f"plan {record.plan.generation}"
        disk, promise = self.cluster.disk, "no training is discarded"
        wrong = sorted(set(StoragePoint.of(point).damaged_steps) - self._found_damaged)
        self.checks.ensure(not wrong, promise, f"{name} takes {wrong} for damaged")
        skipped = [
            step for step in self._unread if step > point.step and self.checks.must_use_disk(step)
        ]
        self.checks.ensure(not skipped, promise, f"{name} skips {skipped}, which is intact")
        if point.kind is ResumeKind.INITIAL:
            # A write that was under way may be completed after the job has looked at the disk.
            is_on_disk = disk.first_written_s < min(self._scanned_s, self.cluster.timeline.now_s)
            self.checks.ensure(not is_on_disk, promise, f"{name} begins again after a checkpoint")
            # If all reports of steps are lost with their nodes, no leader can know of the training.
            is_known = record.archive is not None and record.archive.committed_step > 0
            is_known |= any(self.cluster.store.is_alive(*node) for node in self._witnesses)
            text = f"{name} begins again after a memory checkpoint"
            last = max(self.checks.plans, default=-1)
            is_doubted = 0 <= self.checks.anomaly_checks.doubted_generation == last
            if is_doubted or self.cluster.records.are_lost_in(last) or self._may_be_first():
                # The first state is then the newest good one, if no other is left.
                self.checks.ensure(self.checks.outcome_checks.is_lost_in_memory(), promise, text)
            else:
                self.checks.ensure(not (is_known and self.has_had_copy), promise, text)
            self.has_had_copy = False
        self._scanned_s = inf

    def _may_be_first(self) -> bool:
        """Return whether the nodes have only shards of one step each, as if a fault had interrupted
        the first checkpoint."""
        memories = [agent.reported for agent in self.cluster.agents.values() if agent.runs]
        copies = [copy for memory in memories for copy in memory]
        is_sharded = bool(copies) and all(copy.num_shards > 1 for copy in copies)
        return is_sharded and all(len({its.content for its in one}) <= 1 for one in memories)

    # ------------------------------------------------------------ the outcome

    def on_decision(self, term: int, event: ev.Event, decision: Decision, clock_s: float) -> None:
        """Note what a leader hears and orders, and judge its outcome when it closes the job."""
        if not self.cluster.settings.config.is_durable:
            return
        its, now_s = self._terms.setdefault(term, _Term()), self.cluster.timeline.now_s
        its.damaged = set(decision.state[DamagedCheckpoints].steps)
        if isinstance(event, Persisted) and event.note and event.attempt == its.attempt:
            its.attempt, its.failed_s = None, now_s
        if isinstance(event, Persisted) and not event.attempt and event.worker == its.scanner:
            its.scanner = None
        for effect in decision.effects:
            if isinstance(effect, Persist):
                its.attempt, its.began_s = effect.attempt, min(its.began_s, now_s)
            elif isinstance(effect, ScanCheckpoints):
                its.scanner = effect.worker
            elif isinstance(effect, ev.PublishPlan):
                its.began_s, its.scanner = inf, None
        if decision.state.phase is Phase.CLOSED and not its.is_closed:
            its.is_closed = True
            # A later leader only repeats the outcome that the workers have been told.
            if self.checks.outcome_checks.told_term in (None, term):
                its.complaint = self._complaint(its, decision.state, clock_s)

    def _complaint(self, its: _Term, state: JobState, clock_s: float) -> tuple[str, str] | None:
        disk, outcome = self.cluster.disk, state.outcome
        has_lost = state.ending is not None and " lost, because" in state.ending.reason
        if outcome in (Outcome.DONE, Outcome.DRAINED) or has_lost:
            step, on_disk = self._newest_held(state), disk.newest(its.damaged) or 0
            text = f"{outcome}, but memory has step {step}, and the disk has {on_disk}"
            return ("saved", text) if step > on_disk else self._untold_loss(state, on_disk)
        if outcome is Outcome.NOT_SAVED and not self._has_tried_enough(its, state, clock_s):
            return "last write", "the job gives up, although it has time for another attempt"
        if outcome is Outcome.UNREADABLE and its.scanner is None and disk.num_failures < 2:
            return "legitimate end", f"unreadable after {disk.num_failures} errors of the storage"
        if outcome is Outcome.MISCONFIGURED and not self.cluster.roll_backs.checks.explains(
            outcome
        ):
            # A write that was under way may be completed after the job has looked at the disk.
            intact = [step for step in disk.contents if step < max(its.damaged, default=inf)]
            if any(map(disk.is_intact, intact)) or not self._found_damaged:
                return "legitimate end", f"no checkpoint can be used, but the disk has {intact}"
        return None

    def _untold_loss(self, state: JobState, on_disk: int) -> tuple[str, str] | None:
        """Complain if the job hides that the disk lacks a reported step of the last generation."""
        assert state.ending is not None
        num_lost = state.generation.step - on_disk
        is_given_up = state.is_distrusted or state.doubts_durable
        has_code = state.outcome is Outcome.NOT_SAVED or state.is_provisional
        is_repeated = "will be repeated" in state.ending.reason
        is_given_up |= is_repeated and not (state.plan and state.plan.generation in self._paused)
        if num_lost <= 0 or is_given_up or (has_code and " lost, because" in state.ending.reason):
            return None
        return "saved", f"the job does not say that it has lost {num_lost} steps"

    def _newest_held(self, state: JobState) -> int:
        """Return the newest step that must be on disk.

        A node that the leader does not reach may have completed a memory checkpoint that it could
        not report. If a fault has ended the generation, it may also have committed one step more
        than any other rank knows of. After a pause, it has not.
        """
        heard, every = [], []
        for host in self.cluster.hosts:
            agent = host.agent
            if agent is None or not agent.runs:
                continue
            copies = self._copies_of(agent)
            every += copies
            if agent.name in state.nodes and self._is_heard(agent):
                heard += copies + agent.reported_memory
        step = self._newest(every)
        has_paused = state.plan is not None and self._paused.get(state.plan.generation) == step
        return max(self._newest(heard), step - (not has_paused))

    def _is_heard(self, agent: SimulatedAgent) -> bool:
        """Return whether the store has all that this agent has reported."""
        is_stored = all(report.stored for report in agent.state.outbox.reports)
        return is_stored and self.cluster.store.is_alive(agent.name, agent.incarnation)

    def _copies_of(self, agent: SimulatedAgent) -> list[SimulatedCopy]:
        """Return the copies of those workers of a node that could still write them."""
        killed = self.checks.outcome_checks.to_be_killed
        return [
            copy
            for worker, process in agent.processes.items()
            if process.stage != "gone" and not (process.stuck or process.doomed or worker in killed)
            for copy in self.checks.trusted(process)
        ]

    def _newest(self, copies: list[SimulatedCopy]) -> int:
        return self.checks.newest(copies, self.checks.bases.get(max(self.checks.plans, default=-1)))

    def _has_tried_enough(self, its: _Term, state: JobState, clock_s: float) -> bool:
        """Return whether the job has written for as long as it may, or cannot reach its state."""
        config, now_s = self.cluster.settings.config, self.cluster.timeline.now_s
        is_trying = its.attempt is not None or now_s - its.failed_s <= MAX_BACK_OFF_S + SLACK_S
        if state.drain is None:
            return is_trying and now_s - its.began_s >= config.last_write_timeout_s - SLACK_S
        is_away = state.records.unreachable or any(
            k.status in INSIDE for k in state.unranked.values()
        )
        is_barred = any(  # no worker can start where the memory checkpoint is
            not self.checks.outcome_checks.can_read(host.agent)
            for host in self.cluster.hosts
            if host.agent is not None and host.agent.reported_memory
        )
        return clock_s >= state.drain.by_s or bool(is_away) or is_barred

    def on_stopped_alone(self, agent: SimulatedAgent) -> None:
        """Check a node that ends as stopped, although no leader has said so."""
        if self.cluster.settings.config.is_durable:
            plan = agent.state.plans.published
            damaged = StoragePoint.of(plan.resume_point).damaged_steps if plan else ()
            on_disk = self.cluster.disk.newest(damaged) or 0
            step = self._newest(self._copies_of(agent) + agent.reported_memory)
            text = f"{agent.name} ends as drained with step {step}, but the disk has {on_disk}"
            self.checks.ensure(step <= on_disk, "saved", text)
