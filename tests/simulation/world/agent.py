"""A simulated agent, which runs the real decisions of `node.step` and, while it leads, of
`leader.step`.

Nothing in this module decides. It turns what the workers and the store do into events, with the
time of this agent's own clock, and carries out the effects. The real agent does the same around the
same two functions, with sockets instead of a simulated timeline.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Outcome, Worker
from resilient.core.protocol.resume_point import in_runs
from resilient.core.protocol.storage import Persist, ScanCheckpoints
from resilient.errors import RendezvousError
from resilient.ext.machines.messages import RankWork, RunNodeTest, WorkMeasured
from resilient.ext.updates.messages import RunsCode
from resilient_run.core.decisions.cluster import leader, node
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.contacts import Contacts
from resilient_run.core.decisions.cluster.job_store import Lease, LeaseLost, NameTaken
from resilient_run.core.decisions.cluster.node_state import NodeConfig
from resilient_run.core.decisions.cluster.parts import NodePlan, Parts
from resilient_run.ext.machines.node_policy import Unfit
from resilient_run.ext.machines.speed.slow_ranks import SlownessReport, SlowRanks
from resilient_run.ext.machines.speed.slowness import SlownessAnalysis
from resilient_run.ext.storage.node_policy import ProbeWriters, WritersProbed
from resilient_run.ext.updates.node_policy import FollowUpdate
from tests.simulation.world.link import SimulatedWatch, call
from tests.simulation.world.peers import SimulatedPeers
from tests.simulation.world.processes import Process, SimulatedCopy

if TYPE_CHECKING:
    from tests.simulation.world.cluster import Cluster, SimulatedHost

UNFIT_S = 3.0
WORK_AGAIN_S = 5.0
LAG = 4.0
"""A slow rank needs this many times as long for its work as the other ranks."""
CAMPAIGN_AGAIN_S = 5.0

POLL_S = 0.1  # an agent reads its memory at this interval


class SimulatedAgent:
    """One run of an agent. If the agent of a host restarts, the new one is another object."""

    def __init__(self, cluster: Cluster, host: SimulatedHost) -> None:
        self.cluster = cluster
        self.host = host
        self.name = host.name
        self.processes: dict[Worker, Process] = {}
        # The complete memory checkpoints of this node, newest first, and the reported ones.
        self.memory: list[SimulatedCopy] = []
        self.reported: list[SimulatedCopy] = []
        self.has_ended = False
        self.outcome: Outcome | None = None  # the outcome with which this node has ended
        self.is_dead = False
        self.has_lost_power = False
        self.booted_s = cluster.timeline.now_s
        self.peers = SimulatedPeers(self)
        self.leader: leader.LeaderState | None = None
        self._config = NodeConfig(
            host.name,
            host.num_slots,
            fence_margin_s=cluster.settings.fence_margin_s,
            interrupt_timeout_s=cluster.settings.config.interrupt_timeout_s,
            orphan_timeout_s=cluster.settings.config.orphan_timeout_s,
            give_up_s=cluster.settings.config.min_nodes_timeout_s,
            grace_s=cluster.settings.config.grace_s,
            is_durable=cluster.settings.config.is_durable,
            kill_timeout_s=cluster.settings.config.kill_timeout_s,
            ttl_s=cluster.settings.ttl_s,
            start_timeout_s=cluster.settings.config.start_timeout_s,
            rack=host.rack,
        )
        self.state = node.initial(self._config)
        # The time for which a timer is needed, and the time for which it is set.
        self._wake_s: float | None = None
        self._timer_s: float | None = None
        self._leader_wake_s: float | None = None
        self._leader_timer_s: float | None = None
        self._renews = True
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
        return self.state.lease.incarnation

    def boot(self) -> None:
        """Join the job as soon as the machine passes its health checks."""
        if not self.runs:
            return
        if self.host.num_ailments:
            self.feed(Unfit("it is too hot"))
            self.host.later(UNFIT_S, self.boot)
        else:
            self.watch = SimulatedWatch(self, self._on_changes, self._on_compacted)
            self.feed(nm.Opened())

    def watches(self) -> list[SimulatedWatch]:
        return [watch for watch in (self.watch, self.leader_watch) if watch is not None]

    def note(self, what: str) -> None:
        self.cluster.note(self.name, what)

    # ------------------------------------------------------------ the node's decisions

    def feed(self, event: nm.NodeEvent) -> None:
        if self.runs:
            self._apply(event, node.step(self.state, event, self.host.clock_s))

    def see(self, event: ev.Event) -> None:
        """Report what a worker of this node or the machine has done."""
        if self.runs:
            self.note(self.cluster.show(event))
            self.feed(nm.Seen(event))

    @property
    def reported_memory(self) -> list[SimulatedCopy]:
        """Those of the reported ones on which a plan must count."""
        steps = self.cluster.lineage.steps
        last_step = self.cluster.roll_backs.checks.last_step
        return [copy for copy in self.reported if steps[copy.content] <= last_step]

    def poll_memory(self) -> None:
        self.host.later(POLL_S, self.report_memory)

    def report_memory(self) -> None:
        """Report the memory checkpoints if they have changed."""
        copies = [*self.memory]
        if copies != self.reported:
            self.reported = copies
            found = (copy.report(self.cluster.lineage.steps, "memory") for copy in copies)
            self.see(ev.CheckpointsInMemory(self.name, in_runs(found)))

    def measure_pace(self, generation: int) -> None:
        """Report the step time, after the first rank of this node has committed a step of the
        generation."""
        if self._measured != generation:
            self._measured = generation
            self.see(ev.PaceMeasured(self.cluster.settings.step_s))
            self.measure_work()

    def measure_work(self) -> None:
        """Report the work of the ranks on this node, and repeat the report a little later. Runs
        without a slow rank save this time."""
        if self.cluster.has_slow_ranks:
            self._report_work()
            self.host.later(WORK_AGAIN_S, self._report_work)

    def _report_work(self) -> None:
        plan = self.state.plans.published
        if plan is None or plan.generation != self._measured:
            return
        ranks = []
        for member in plan.members:
            process = self.processes[member.worker]
            process.lags |= member.slot in self.cluster.slow_slots
            work_s = self.cluster.settings.step_s / (1.0 if process.lags else LAG)
            wait_s = self.cluster.settings.step_s - work_s
            times = work_s, work_s, 0.0, work_s, wait_s, 1.0, work_s + wait_s
            ranks.append(RankWork(member.rank, *times))
        self.see(WorkMeasured(self.name, plan.generation, tuple(ranks)))

    def _apply(self, event: nm.NodeEvent, decision: node.NodeDecision) -> None:
        self.state = decision.state
        now_s = self.host.clock_s
        self.cluster.checks.on_node_decision(self, event, decision, now_s)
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
        if self.host.clock_s >= self._wake_s:
            self._wake_s = None
            self.feed(ev.TimePassed())
        else:  # The timer was moved to a later time.
            self._timer_s = self._wake_s
            self.host.at_clock(self._wake_s, self._on_timer)

    def _carry_out(self, effect: nm.NodeEffect) -> None:
        match effect:
            case nm.EnterGeneration(plan, in_new_processes):
                self._enter(plan, in_new_processes)
            case nm.Fence(generation, reason):
                self.note(f"fences generation {generation}: {reason}")
                self._abort(generation, sorted(self.processes))
            case nm.CarryOut(inner):
                self._order(inner)
            case ProbeWriters(workers):
                stopped = tuple(worker for worker in workers if self.processes[worker].stopped)
                self._feed_next(WritersProbed(stopped))
            case nm.LimitCheckpoints():
                pass  # simulated checkpoints are not uploaded
            case nm.NotifyScript(workers):
                for worker in workers:
                    self._with(worker, lambda process: process.notify())
            case FollowUpdate():
                self.cluster.updates.follow(self, effect)
            case nm.Say(text):
                self.note(f"says: {text}")
            case nm.End(reason, outcome):
                self.note(f"ends: {outcome.value if outcome else None}: {reason}")
                self.outcome = outcome
                self._end()
            case _:
                self._request(effect)

    def _feed_next(self, event: nm.NodeEvent) -> None:
        """Feed the answer to an effect after the other effects of the same decision."""
        self.host.later(0.0, lambda: self.feed(event))

    def _request(self, effect: nm.NodeEffect) -> None:
        """Carry out an effect that needs the store."""
        match effect:
            case nm.ProbeLeader():
                self._feed_next(nm.LeaderProbed(self.peers.silent_leader()))
            case nm.Register(evict):
                self._register(evict)
            case nm.Abstain():
                self._renews = False
            case nm.Expel(peer, term):
                self._expel(peer, term)
            case nm.Campaign():
                self._campaign()
            case nm.SendReports(reports):
                self._report(reports)
            case nm.Advise(event):
                incarnation, store = self.incarnation or 0, self.cluster.store
                call(self, lambda: store.advise(self._lease(incarnation), event))
            case nm.Forget(up_to):
                incarnation, store = self.incarnation or 0, self.cluster.store
                call(self, lambda: store.forget(self._lease(incarnation), up_to))
            case nm.Lead(term):
                self._lead(term)
            case nm.StepDown():
                self._drop_leader()
                self._resign()

    # ------------------------------------------------------------ workers

    def _enter(self, own: NodePlan, in_new_processes: bool) -> None:
        self.note(f"enters generation {own.generation}")
        plan = self.cluster.checks.on_enter(self, own)
        for member in own.members:
            process = self.processes.get(member.worker)
            if process is not None and process.stage != "gone":
                process.slot, process.requested_generation = member.slot, plan.generation
                process.progress()
                process.enter(plan, in_new_processes or member.worker in own.renewed)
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
        start_s = max(self.cluster.settings.restart_s)  # a new process gets more time
        since = {
            p.worker: max(p.progress_s, self.host.thawed_s) + start_s * p.is_restarting
            for p in inside
        }
        still = [p for p in inside if now_s - since[p.worker] >= hang_s - 1e-6]
        next_s = min(since.values()) + hang_s if not still else now_s + hang_s
        if still:
            still.sort(key=lambda p: (not p.stuck, p.worker))
            age_s = self.host.clock_s - self.host.to_clock(min(since.values()))
            workers = tuple(p.worker for p in still)
            stopped = tuple(p.worker for p in still if p.stopped)
            step = min(p.step for p in still)
            self.see(ev.WorkersHung(generation, workers, step, age_s, stopped=stopped))
        self.host.later(next_s - now_s, lambda: self._look_for_hangs(generation))

    def _order(self, effect: ev.Effect) -> None:
        self.note(f"does {self.cluster.show(effect)}")
        match effect:
            case ev.StartWorker(worker, slot):
                self.cluster.checks.on_start(self, effect)
                process = self.processes[worker] = Process(self, worker, slot)
                self.cluster.processes[worker], process.code = process, RunsCode.of(effect).code
                self.cluster.starts(process)
            case ev.KillWorker(worker, _, after_s):
                if after_s:
                    self.host.later(after_s, lambda: self._kill(worker))
                else:
                    self._kill(worker)
            case ev.TerminateWorker(worker, signum):
                self._with(worker, lambda process: process.terminate(signum))
            case ev.AbortGeneration(generation, workers):
                self._abort(generation, workers)
            case ev.PauseGeneration(generation, workers):
                for worker in self.processes.keys() & workers:
                    self.processes[worker].paused = generation
            case Persist(worker):
                self.cluster.checks.on_persist(self)
                self._with(worker, lambda process: process.persist(effect))
            case ev.GiveState(worker):
                self._with(worker, lambda process: self.cluster.notices.give(process, effect))
            case ev.KeepState(worker):
                self._with(worker, lambda process: self.cluster.notices.keep(process, effect))
            case ScanCheckpoints(worker):
                self._with(worker, lambda process: process.scan_checkpoints(effect))
            case ev.AnswerRelease():
                self.cluster.drains.answer(effect)
            case RunNodeTest():
                self.cluster.machines.test(self, effect)
            case ev.Close(workers):
                self._let_go(workers, 0)
            case ev.Stop(workers):
                self._let_go(workers, 1)

    def _abort(self, generation: int, workers: Sequence[Worker]) -> None:
        self._watched_hang = -1
        self.poll_memory()
        for worker in workers:
            process = self.processes.get(worker)
            if process is not None and process.stage != "gone":
                process.abort(generation)
                if process.is_restarting:
                    self._feed_next(nm.Restarting(worker, generation))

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
                age_s = self.cluster.settings.hang_timeout_s
                hung = tuple(p.worker for p in left)
                self.see(ev.WorkersHung(left[0].generation, hung, left[0].step, age_s))

        self.host.later(self.cluster.settings.hang_timeout_s, look)

    def _end(self) -> None:
        self.has_ended = True
        self._drop_leader()
        for _, process in sorted(self.processes.items()):
            if process.stage != "gone" and not process.unkillable:
                process.exit(-9)
        for watch in self.watches():
            watch.is_closed = True
        if self.cluster.store.closed is None:
            self.leave_job()
            self.cluster.on_ended_alone(self.host)

    def die(self, *, silent: bool) -> None:
        """End the agent and all of its workers.

        Args:
            silent: the machine has lost its power, so no connection is reset.
        """
        self.is_dead, self.has_lost_power = True, silent
        if not silent:
            self.cluster.on_connections_closed()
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

    def _register(self, evict: int | None) -> None:
        cluster = self.cluster
        ends_s = self.host.clock_s + cluster.settings.ttl_s

        def register() -> Lease:
            num_slots, now_s = self.host.num_slots, cluster.timeline.now_s
            lease = cluster.store.register(self.name, num_slots, evict=evict, now_s=now_s)
            cluster.agents[lease.incarnation] = self
            return lease

        def answered(lease: Lease) -> None:
            incarnation = lease.incarnation
            self._renews, self._campaign_since = True, None
            self.note(f"registered as incarnation {incarnation}")
            self.feed(nm.Registered(incarnation, ends_s))
            self.host.later(cluster.settings.renew_s, lambda: self._renew(incarnation))

        def refused(error: RendezvousError) -> None:
            if isinstance(error, NameTaken):
                # After a loss of power, the machine knows nothing about its former processes.
                other = cluster.agents[error.incarnation]
                is_dead = not other.runs and not other.has_lost_power
                self.feed(nm.NameRefused(str(error), error.incarnation, is_dead))
            else:
                self.feed(nm.RendezvousFailed(str(error)))

        call(self, register, answered, refused, lambda: self.feed(nm.RendezvousFailed("no answer")))

    def _expel(self, peer: ch.NodeArrived, term: int | None) -> None:
        if self.incarnation is not None:
            self.note(f"expels {peer.node}" + ", which is dead" * (term is None))
            lease, store = self._lease(self.incarnation), self.cluster.store
            call(self, lambda: store.expel(lease, term, peer.node, peer.incarnation, term is None))

    def _renew(self, incarnation: int) -> None:
        if not self.runs or self.state.lease.is_lost or self.incarnation != incarnation:
            return
        if not self._renews:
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
                self.feed(nm.Renewed(ends_s))
            return

        def answered(answer: None) -> None:
            if self.incarnation == incarnation:
                self.feed(nm.Renewed(ends_s))

        call(self, keep, answered, lambda error: self._lease_lost(incarnation))

    def _lease_lost(self, incarnation: int) -> None:
        if self.incarnation == incarnation and not self.state.lease.is_lost:
            self.note("has lost its lease")
            self.feed(nm.LeaseEnded())

    def _campaign(self) -> None:
        incarnation = self.incarnation
        if incarnation is None:
            return
        cluster = self.cluster
        self._campaign_since = cluster.timeline.now_s

        def elected(term: int | None) -> None:
            if term is not None and self.incarnation == incarnation:
                self._campaign_since = None
                self.feed(nm.Elected(term))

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
                self.feed(nm.ReportsStored(last))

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

    def _on_changes(self, changes: Sequence[Parts]) -> None:
        for parts in changes:
            if (change := parts.of(self.name)) is not None:
                self.peers.contacts.follow(change)
                self.feed(nm.Changed(change))

    def _on_compacted(self) -> None:
        """Treat lost changes like a lost lease.

        The agent does not give its lease back. The other nodes must count on this node until its
        workers have left their generation.
        """
        self.note("its watch is compacted")
        self.peers.contacts, self.peers.silent_s = Contacts(), {}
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
        config = self.cluster.settings.config
        self.leader = leader.initial(
            config, self.name, term, [SlownessAnalysis(SlowRanks(replaces=config.replace))]
        )
        self.leader_watch = SimulatedWatch(self, self._on_leader_changes, self._on_compacted, True)
        self.peers.led = Contacts()
        self.cluster.on_failover(self)

    def _drop_leader(self) -> None:
        if self.leader is not None:
            self.note(f"leads no more, term {self.leader.term}")
        if self.leader_watch is not None:
            self.leader_watch.is_closed = True
        self.leader = self.leader_watch = None
        self._leader_wake_s = None

    def _on_leader_changes(self, changes: Sequence[ch.Change]) -> None:
        for change in changes:
            self.peers.led.follow(change)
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
                case SlownessReport():
                    self.note(f"says: {effect.text}")
                case leader.Stopped():
                    self._drop_leader()
        for _, inner in decision.decisions:
            self.cluster.in_phase(self, inner.state.phase)

    def _on_leader_timer(self) -> None:
        self._leader_timer_s = None
        if not self.runs or self._leader_wake_s is None:
            return
        if self.host.clock_s >= self._leader_wake_s:
            self._leader_wake_s = None
            self.feed_leader(ev.TimePassed())
        else:
            self._leader_timer_s = self._leader_wake_s
            self.host.at_clock(self._leader_wake_s, self._on_leader_timer)

    def _store_opened(self, generation: int) -> None:
        self.feed_leader(leader.Local(ev.StoreOpened(generation, self.name, 1, self.name)))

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
