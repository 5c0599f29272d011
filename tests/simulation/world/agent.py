"""A simulated agent, which runs the real decisions of `node.step` and, while it leads, of
`leader.step`.

Nothing in this module decides. It turns what the workers and the store do into events, with the
time of this agent's own clock, and carries out the effects. The real agent does the same around the
same two functions, with sockets instead of a simulated timeline.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from resilient.control import events as ev
from resilient.control.cluster import leader, node
from resilient.control.cluster import log as ch
from resilient.control.cluster.job_store import Lease, LeaseLost
from resilient.control.model import Outcome, Plan, Worker
from resilient.errors import RendezvousError
from tests.simulation.world.link import SimulatedWatch, call
from tests.simulation.world.processes import Process, SimulatedCopy

if TYPE_CHECKING:
    from tests.simulation.world.cluster import Cluster, SimulatedHost

RETRY_S = 1.0
CAMPAIGN_AGAIN_S = 5.0


class SimulatedAgent:
    """One run of an agent. If the agent of a host restarts, the new one is another object."""

    def __init__(self, cluster: Cluster, host: SimulatedHost) -> None:
        self.cluster = cluster
        self.host = host
        self.name = host.name
        self.processes: dict[Worker, Process] = {}
        # The complete memory checkpoints of this node, newest first, and the reported ones.
        self.memory: list[SimulatedCopy] = []
        self.reported_memory: list[SimulatedCopy] = []
        self.has_ended = False
        self.outcome: Outcome | None = None  # the outcome with which this node has ended
        self.is_dead = False
        self.leader: leader.LeaderState | None = None
        self._config = node.NodeConfig(
            host.name,
            host.num_slots,
            fence_margin_s=cluster.settings.fence_margin_s,
            interrupt_timeout_s=cluster.settings.config.interrupt_timeout_s,
            orphan_timeout_s=cluster.settings.config.orphan_timeout_s,
            grace_s=cluster.settings.config.grace_s,
            persists=cluster.settings.config.persists,
        )
        self.state = node.initial(self._config).state
        # The time for which a timer is needed, and the time for which it is set.
        self._wake_s: float | None = None
        self._timer_s: float | None = None
        self._leader_wake_s: float | None = None
        self._leader_timer_s: float | None = None
        self._is_registering = False
        self._campaign_since: float | None = None
        self._watched_hang = -1
        self._measured = -1
        self._led_term = 0
        self.watch: SimulatedWatch | None = None
        self.leader_watch: SimulatedWatch | None = None

    @property
    def runs(self) -> bool:
        return not (self.is_dead or self.has_ended)

    @property
    def incarnation(self) -> int | None:
        return self.state.incarnation

    def boot(self) -> None:
        self.watch = SimulatedWatch(self, self._on_changes, self._on_compacted)
        self._apply(node.initial(self._config))

    def watches(self) -> list[SimulatedWatch]:
        return [watch for watch in (self.watch, self.leader_watch) if watch is not None]

    def note(self, what: str) -> None:
        self.cluster.note(self.name, what)

    # ------------------------------------------------------------ the node's decisions

    def feed(self, event: node.NodeEvent) -> None:
        if self.runs:
            self._apply(node.step(self.state, event, self.host.clock_s))

    def see(self, event: ev.Event) -> None:
        """Report what a worker of this node or the machine has done."""
        if self.runs:
            self.note(self.cluster.show(event))
            self.feed(node.Seen(event))

    def report_memory(self) -> None:
        """Report the memory checkpoints if they have changed."""
        if self.memory != self.reported_memory:
            self.reported_memory = list(self.memory)
            steps = self.cluster.lineage.steps
            found = (copy.report(steps, "memory") for copy in self.memory)
            self.see(ev.CheckpointsInMemory(self.name, tuple(found)))

    def measure_pace(self, generation: int) -> None:
        """Report the step time, after the first rank of this node has committed a step of the
        generation."""
        if self._measured != generation:
            self._measured = generation
            self.see(ev.PaceMeasured(self.cluster.settings.step_s))

    def _apply(self, decision: node.NodeDecision) -> None:
        self.state = decision.state
        now_s = self.host.clock_s
        self.cluster.checks.on_node_decision(self, decision, now_s)
        self._wake_s = decision.wake_s
        if decision.wake_s is not None and (
            self._timer_s is None or decision.wake_s < self._timer_s
        ):
            self._timer_s = decision.wake_s
            self.host.at_clock(decision.wake_s, self._on_timer)
        for effect in decision.effects:
            self._carry_out(effect)

    def _on_timer(self) -> None:
        self._timer_s = None
        if not self.runs or self._wake_s is None:
            return
        if self.host.clock_s >= self._wake_s - 1e-9:
            self._wake_s = None
            self.feed(ev.TimePassed())
        else:  # The timer was moved to a later time.
            self._timer_s = self._wake_s
            self.host.at_clock(self._wake_s, self._on_timer)

    def _carry_out(self, effect: node.NodeEffect) -> None:
        match effect:
            case node.Register():
                self._register()
            case node.Campaign():
                self._campaign()
            case node.SendReports(reports):
                self._report(reports)
            case node.Advise(event):
                incarnation, store = self.incarnation or 0, self.cluster.store
                call(self, lambda: store.advise(self._lease(incarnation), event))
            case node.Forget(up_to):
                incarnation, store = self.incarnation or 0, self.cluster.store
                call(self, lambda: store.forget(self._lease(incarnation), up_to))
            case node.Lead(term):
                self._lead(term)
            case node.StepDown():
                self._drop_leader()
                self._resign()
            case node.EnterGeneration(plan):
                self._enter(plan)
            case node.Fence(generation, reason):
                self.note(f"fences generation {generation}: {reason}")
                for _, process in sorted(self.processes.items()):
                    process.abort(generation)
                self._watched_hang = -1
            case node.CarryOut(inner):
                self._order(inner)
            case node.End(reason, outcome):
                self.note(f"ends: {outcome.value if outcome else None}: {reason}")
                self.outcome = outcome
                self._end()

    # ------------------------------------------------------------ workers

    def _enter(self, plan: Plan) -> None:
        self.note(f"enters generation {plan.generation}")
        self.cluster.checks.on_enter(self, plan)
        for member in plan.members:
            process = self.processes.get(member.worker)
            if process is not None and process.stage != "gone":
                process.slot, process.requested_generation = member.slot, plan.generation
                process.progress()
                process.enter(plan)
        self._watched_hang = plan.generation
        hang_s = self.cluster.settings.hang_timeout_s
        self.host.later(hang_s, lambda: self._look_for_hangs(plan.generation))

    def _look_for_hangs(self, generation: int) -> None:
        """Report hangs as the real detector does. Only time that this agent has observed counts."""
        if not self.runs or self._watched_hang != generation:
            return
        inside = [
            process for _, process in sorted(self.processes.items()) if process.is_due(generation)
        ]
        if not inside:
            return
        hang_s = self.cluster.settings.hang_timeout_s
        now_s = self.cluster.timeline.now_s
        since = {p.worker: max(p.progress_s, self.host.thawed_s) for p in inside}
        still = [p for p in inside if now_s - since[p.worker] >= hang_s - 1e-6]
        next_s = min(since.values()) + hang_s if not still else now_s + hang_s
        if still:
            still.sort(key=lambda p: (not p.stuck, p.worker))
            began_s = self.host.to_clock(min(since.values()))
            workers = tuple(p.worker for p in still)
            stopped = tuple(p.worker for p in still if p.stopped)
            step = min(p.step for p in still)
            self.see(ev.WorkersHung(generation, workers, step, began_s, stopped=stopped))
        self.host.later(next_s - now_s, lambda: self._look_for_hangs(generation))

    def _order(self, effect: ev.Effect) -> None:
        self.note(f"does {self.cluster.show(effect)}")
        match effect:
            case ev.StartWorker(worker, slot):
                self.cluster.checks.on_start(self, effect)
                process = self.processes[worker] = Process(self, worker, slot)
                self.cluster.processes[worker] = process
                self.cluster.starts(process)
            case ev.KillWorker(worker, _, after_s):
                if after_s:
                    self.host.later(after_s, lambda: self._kill(worker))
                else:
                    self._kill(worker)
            case ev.TerminateWorker(worker, signum):
                self._with(worker, lambda process: process.terminate(signum))
            case ev.AbortGeneration(generation, workers):
                self._watched_hang = -1
                for worker in workers:
                    self._with(worker, lambda process: process.abort(generation))
            case ev.Persist(worker, step, attempt=attempt):
                self.cluster.checks.on_persist(self)
                self._with(worker, lambda process: process.persist(step, attempt))
            case ev.ScanCheckpoints(worker):
                self._with(worker, lambda process: process.scan_checkpoints())
            case ev.Close(workers):
                self._let_go(workers, 0)
            case ev.Stop(workers):
                self._let_go(workers, 1)
            case ev.Release():
                self.leave_job()

    def _kill(self, worker: Worker) -> None:
        self._with(worker, lambda process: process.kill())

    def _with(self, worker: Worker, action: Callable[[Process], None]) -> None:
        process = self.processes.get(worker)
        if process is not None and process.stage != "gone":
            action(process)

    def _let_go(self, workers: Sequence[Worker], status: int) -> None:
        for worker in workers:
            self._with(worker, lambda process: process.close(status))

        def look() -> None:
            left = [p for w, p in sorted(self.processes.items()) if w in workers]
            left = [p for p in left if p.stage != "gone" and not p.doomed]
            if left and self.runs and status == 0:
                began_s = self.host.clock_s - self.cluster.settings.hang_timeout_s
                hung = tuple(p.worker for p in left)
                self.see(ev.WorkersHung(left[0].generation, hung, left[0].step, began_s))

        self.host.later(self.cluster.settings.hang_timeout_s, look)

    def _end(self) -> None:
        self.has_ended = True
        self._drop_leader()
        for _, process in sorted(self.processes.items()):
            if process.stage != "gone" and not process.unkillable:
                process.exit(-9)
        for watch in self.watches():
            watch.is_closed = True

    def die(self, *, silent: bool) -> None:
        """End the agent and all of its workers.

        Args:
            silent: the machine has lost its power, so no connection is reset.
        """
        self.is_dead = True
        for _, process in sorted(self.processes.items()):
            if process.stage == "gone":
                continue
            process.stage = "gone"
            if process.model is not None:
                process.model.lose(process, silent=silent)
        for watch in self.watches():
            watch.is_closed = True

    # ------------------------------------------------------------ the store

    def _lease(self, incarnation: int) -> Lease:
        return Lease(self.name, incarnation, self.cluster.store.ttl_s)

    def _register(self) -> None:
        if self._is_registering:
            return
        self._is_registering = True
        self._try_register()

    def _try_register(self) -> None:
        if not self.runs:
            return
        store, ttl_s = self.cluster.store, self.cluster.settings.ttl_s
        sent_s = self.host.clock_s

        def again() -> None:
            self.host.later(RETRY_S, self._try_register)

        def answered(lease: Lease) -> None:
            incarnation = lease.incarnation
            self._is_registering = False
            self._campaign_since = None
            self.note(f"registered as incarnation {incarnation}")
            self.feed(node.Registered(incarnation, sent_s + ttl_s))
            self.host.later(self.cluster.settings.renew_s, lambda: self._renew(incarnation))

        def refused(error: RendezvousError) -> None:
            again()

        num_slots = self._config.num_slots
        now = self.cluster.timeline
        call(
            self,
            lambda: store.register(self.name, num_slots, now_s=now.now_s),
            answered,
            refused,
            again,
        )

    def _renew(self, incarnation: int) -> None:
        if not self.runs or self.state.lost_lease or self.incarnation != incarnation:
            return
        cluster = self.cluster
        ends_s = self.host.clock_s + cluster.settings.ttl_s
        self.host.later(cluster.settings.renew_s, lambda: self._renew(incarnation))
        since_s = self._campaign_since
        if since_s is not None and cluster.timeline.now_s >= since_s + CAMPAIGN_AGAIN_S:
            self._campaign()

        def keep() -> None:
            cluster.store.keep_alive(self._lease(incarnation), cluster.timeline.now_s)

        if cluster.network.is_quiet(self.name):
            # Nothing is wrong with the network, so two simulated messages would only take time.
            try:
                keep()
            except LeaseLost:
                self._lease_lost(incarnation)
            else:
                self.feed(node.Renewed(ends_s))
            return

        def answered(answer: None) -> None:
            if self.incarnation == incarnation:
                self.feed(node.Renewed(ends_s))

        call(self, keep, answered, lambda error: self._lease_lost(incarnation))

    def _lease_lost(self, incarnation: int) -> None:
        if self.incarnation == incarnation and not self.state.lost_lease:
            self.note("has lost its lease")
            self.feed(node.LeaseEnded())

    def _campaign(self) -> None:
        incarnation = self.incarnation
        if incarnation is None:
            return
        cluster = self.cluster
        self._campaign_since = cluster.timeline.now_s

        def elected(term: int | None) -> None:
            if term is not None and self.incarnation == incarnation:
                self._campaign_since = None
                self.feed(node.Elected(term))

        def tell(term: int) -> None:  # The answer to a call that has waited for the election.
            if cluster.network.can_answer(self.name):
                self.host.later(
                    cluster.network.latency_s(self.name),
                    lambda: elected(term) if self.runs else None,
                )

        call(
            self,
            lambda: cluster.store.campaign_anew(self._lease(incarnation), tell),
            elected,
            lambda error: self._refusal(error, incarnation),
        )

    def _refusal(self, error: RendezvousError, incarnation: int) -> None:
        if isinstance(error, LeaseLost):
            self._lease_lost(incarnation)

    def _report(self, reports: tuple[tuple[int, ev.Event], ...]) -> None:
        incarnation, store, last = self.incarnation, self.cluster.store, reports[-1][0]
        assert incarnation is not None

        def answered(answer: None) -> None:
            if self.incarnation == incarnation:
                self.feed(node.ReportsStored(last))

        call(
            self,
            lambda: store.report(self._lease(incarnation), reports),
            answered,
            lambda error: self._refusal(error, incarnation),
        )

    def _resign(self) -> None:
        """Give the leadership back, if the store can be reached. Otherwise it ends with the
        lease."""
        incarnation, term, store = self.incarnation, self._led_term, self.cluster.store
        if incarnation is not None:
            call(self, lambda: store.resign(self._lease(incarnation), term))

    def _on_changes(self, changes: Sequence[ch.Change]) -> None:
        for change in changes:
            self.feed(node.Changed(change))

    def _on_compacted(self) -> None:
        """Treat lost changes like a lost lease.

        The agent does not give its lease back. The other nodes must count on this node until its
        workers have left their generation.
        """
        self.note("its watch is compacted")
        if self.incarnation is not None:
            self._lease_lost(self.incarnation)
        if self.runs:
            self.watch = SimulatedWatch(self, self._on_changes, self._on_compacted)

    def leave_job(self) -> None:
        """End the workers, and then leave the job."""
        incarnation, store = self.incarnation, self.cluster.store
        if incarnation is not None:
            call(self, lambda: store.leave(self._lease(incarnation), certain=True))
        self.die(silent=False)

    # ------------------------------------------------------------ leading

    def _lead(self, term: int) -> None:
        self._drop_leader()
        self.note(f"leads, term {term}")
        self._led_term = term
        self.leader = leader.initial(self.cluster.settings.config, self.name, term)
        self.leader_watch = SimulatedWatch(self, self._on_leader_changes, self._on_compacted)
        self.cluster.on_failover(self)

    def _drop_leader(self) -> None:
        if self.leader is not None:
            self.note(f"leads no more, term {self.leader.term}")
        if self.leader_watch is not None:
            self.leader_watch.is_closed = True
        self.leader = self.leader_watch = None
        self._leader_wake_s = None

    def _on_leader_changes(self, changes: Sequence[ch.Change]) -> None:
        self.feed_leader(leader.ChangeBatch(tuple(changes)))

    def feed_leader(self, event: leader.LeaderEvent) -> None:
        if not self.runs or self.leader is None:
            return
        now_s = self.host.clock_s
        decision = leader.step(self.leader, event, now_s)
        self.leader = decision.state
        self.cluster.checks.on_leader_decision(self, event, decision, now_s)
        self._leader_wake_s = decision.wake_s
        if decision.wake_s is not None and (
            self._leader_timer_s is None or decision.wake_s < self._leader_timer_s
        ):
            self._leader_timer_s = decision.wake_s
            self.host.at_clock(decision.wake_s, self._on_leader_timer)
        for job_event, inner in decision.decisions:
            self.cluster.decided(self, job_event, inner)
        for effect in decision.effects:
            match effect:
                case leader.Write(record):
                    self._write(record)
                case ev.OpenStore(generation):
                    self.host.later(0.01, lambda g=generation: self._store_opened(g))  # type: ignore[misc]
                case leader.Stopped():
                    self._drop_leader()
        for _, inner in decision.decisions:
            self.cluster.in_phase(self, inner.state.phase)

    def _on_leader_timer(self) -> None:
        self._leader_timer_s = None
        if not self.runs or self._leader_wake_s is None:
            return
        if self.host.clock_s >= self._leader_wake_s - 1e-9:
            self._leader_wake_s = None
            self.feed_leader(ev.TimePassed())
        else:
            self._leader_timer_s = self._leader_wake_s
            self.host.at_clock(self._leader_wake_s, self._on_leader_timer)

    def _store_opened(self, generation: int) -> None:
        self.feed_leader(leader.Local(ev.StoreOpened(generation, self.name, 1)))

    def _write(self, record: leader.Record) -> None:
        incarnation, state = self.incarnation, self.leader
        assert incarnation is not None and state is not None
        term, store = state.term, self.cluster.store

        def answer(event: leader.LeaderEvent) -> None:
            if self.leader is not None and self.leader.term == term:
                self.feed_leader(event)

        def refused(error: RendezvousError) -> None:
            answer(leader.WriteRefused(str(error)))
            self._refusal(error, incarnation)

        call(
            self,
            lambda: store.write(self._lease(incarnation), term, record),
            lambda done: answer(leader.Written()),
            refused,
            lambda: answer(leader.WriteFailed("no answer")),
        )
        if isinstance(record, ch.Published):
            self.cluster.on_publishing(self)
