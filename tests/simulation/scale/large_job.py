"""A leader of thousands of nodes, with the reports that real nodes would send to it.

Nothing else is simulated: the nodes obey each order at once, and the rendezvous stores each record.
"""

import random
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import NamedTuple

from resilient.core.protocol import events as ev
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import (
    Config,
    ErrorInfo,
    Member,
    Outcome,
    Phase,
    Plan,
    StateCopy,
    Status,
    Worker,
    WorkerReport,
)
from resilient.core.protocol.resume_point import in_runs
from resilient.core.protocol.storage import Persist, Persisted
from resilient.ext.machines.messages import JoinedMachine, Machine, RankWork, WorkMeasured
from resilient.ext.updates.messages import RunsCode
from resilient_run.core.decisions.cluster import leader
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.machines.speed.slow_ranks import SlownessReport, SlowRanks
from resilient_run.ext.machines.speed.slowness import SlownessAnalysis, slow_ranks_of
from resilient_run.ext.storage.scans import DiskScan

NUM_SLOTS, NUM_STANDBY, RACK_NODES = 8, 20, 18
COPY_EVERY = 10
CODE = "the digest of the code"

Reports = Mapping[str, Sequence[ev.Event]]


class Layout(NamedTuple):
    """A way to divide the state. num_shards: takes the number of ranks."""

    parallel: Parallel | None
    num_shards: Callable[[int], int]


LAYOUTS = {
    "DDP": Layout(None, lambda size: 1),
    "HSDP": Layout(Parallel(shard_data=8), lambda size: 8),
    "two-replicas": Layout(None, lambda size: size // 2),
    "FSDP2": Layout(None, lambda size: size),
}


class LargeJob:
    """A job whose methods let something happen, and wait until it trains again or has ended.

    Args:
        meter: returns a cost so far, such as the processor time.

    Attributes:
        num_slots: the number of ranks on each node.
        num_portions: the reports of all nodes arrive in so many batches, each from nodes all over
            the job.
        spent: the part of this cost that the leader has caused.
        num_states: how many states the coordinator has returned.
        records: everything that the leader has written.
        findings: its reports about slow ranks.
    """

    num_slots, num_portions = NUM_SLOTS, 20

    def __init__(self, num_nodes: int, layout: str, meter: Callable[[], float]) -> None:
        self.names = [f"node-{index:05d}" for index in range(num_nodes + NUM_STANDBY)]
        self.layout, self.num_nodes = LAYOUTS[layout], num_nodes
        config = Config(
            min_nodes=num_nodes // 2, max_nodes=num_nodes, makes_copies=True, is_durable=True
        )
        self.state = leader.initial(config, self.names[0], 1, [SlownessAnalysis(SlowRanks())])
        self.spent, self.now_s, self.step, self.num_states = 0.0, 0.0, 0, 0
        self.records: list[leader.Record] = []
        self.findings: list[SlownessReport] = []
        self._meter, self._random = meter, random.Random(0)
        self._numbers: Counter[str] = Counter()
        self._starting: list[Worker] = []
        self._writing: list[Persist] = []
        self._wake_s: float | None = None

    @property
    def job(self) -> JobState:
        assert self.state.job is not None
        return self.state.job

    @property
    def plan(self) -> Plan:
        assert self.job.plan is not None
        return self.job.plan

    @property
    def _checkpoint_step(self) -> int:
        return self.step - self.step % COPY_EVERY

    # ------------------------------------------------------------ what happens

    def start(self) -> None:
        """Let the leader's node come first, then the other members, and then the standby nodes."""
        self._feed(ch.LeaderChanged(self.names[0], 1))
        for names in self.names[:1], self.names[1 : self.num_nodes], self.names[self.num_nodes :]:
            self._arrive(names)
            self._report({name: [self._joined(name)] for name in names})
        self._start_workers()
        self._train()

    def send_summaries(self, slow_rank: int = -1) -> None:
        """Let each node send the times of its steps, and wait for their comparison."""
        plan = self.plan

        def work(rank: int) -> RankWork:
            work_s = (6 if rank == slow_rank else 4) + rank % 7 / 1000
            return RankWork(rank, work_s, work_s + 0.1, 0.01, work_s, 7 - work_s, 4, 7)

        self._report(
            {
                node: [WorkMeasured(node, plan.generation, (*map(work, plan.ranks_on(node)),))]
                for node in plan.nodes
            }
        )
        while (ranks := slow_ranks_of(self.state)) is not None and ranks.unread:
            assert self._wake_s is not None
            self.now_s = self._wake_s
            self._feed(ev.TimePassed())

    def kill_rank(self) -> None:
        dead = self.plan.members[self.plan.world_size // 3]
        exited = ev.WorkerExited(dead.worker, -9, self.step)
        self._report({dead.slot.node: [exited]})
        self._leave({dead.rank})
        assert self.plan.resume_point.step == self._checkpoint_step, self.plan.resume_point
        self._train()

    def lose_rack(self) -> None:
        """Lose the second rack. The job returns to the copies of other racks."""
        nodes = self.names[RACK_NODES : 2 * RACK_NODES]
        lost = {rank for node in nodes for rank in self.plan.ranks_on(node)}
        for node in nodes:
            self._feed(ch.NodeGone(node, 1, certain=True))
        self._leave(lost)
        assert self.plan.resume_point.step == self._checkpoint_step, self.plan.resume_point
        self._train()

    def fail_everywhere(self) -> None:
        """Let a bug hit every second rank. The collectives of the other ranks fail."""

        def failed(member: Member) -> ev.Event:
            in_collective = bool(member.rank % 2)
            kind = "RuntimeError" if in_collective else "ValueError"
            error = ErrorInfo(kind, "train.py:7 in main", f"the traceback of rank {member.rank}")
            where = member.worker, self.plan.generation, self.step
            return ev.WorkerFailed(*where, error, in_collective, ())

        self._leave(set(), failed)
        assert self.plan.resume_point.step == self._checkpoint_step, self.plan.resume_point
        self._train()

    def change_leader(self) -> None:
        """Let another node lead, which first reads all changes since the last plan."""
        job, plan, term = self.job, self.plan, self.state.term + 1
        workers: dict[str, list[WorkerReport]] = {node: [] for node in self.state.nodes}
        for worker, known in job.workers.items():
            step = self.step if known.status is Status.RESTORED else 0
            report = WorkerReport(worker, known.status, known.slot, known.generation, step)
            workers[worker.node].append(report)
        self.state = leader.initial(
            job.config, self.names[1], term, [SlownessAnalysis(SlowRanks())]
        )
        self._arrive(workers)
        plans = (index for index, one in enumerate(self.records) if isinstance(one, ch.Published))
        self._feed(leader.ChangeBatch(tuple(self.records[max(plans) :])))
        self._report_progress(plan)
        self._feed(ch.LeaderChanged(self.names[1], term))
        self._report({node: [self._joined(node, *on)] for node, on in workers.items()})
        assert self.job.phase is Phase.RUNNING and self.plan is plan

    def stop(self) -> None:
        """Signal all nodes, as a scheduler does. The job writes its last step, and ends."""
        self._report({node: [ev.DrainRequested(15, node=node)] for node in self.state.nodes})
        self._leave(set(), partial(self._with_state, ev.WorkerInterrupted))
        self._end(Outcome.DRAINED)

    def finish(self) -> None:
        """Let the train function return on every rank. The job writes its last step, and ends."""
        self._leave(set(), partial(self._with_state, ev.WorkerFinished))
        self._end(Outcome.DONE)

    # ------------------------------------------------------------ the nodes

    def _joined(self, node: str, *workers: WorkerReport) -> ev.NodeJoined:
        rack = f"rack-{int(node.removeprefix('node-')) // RACK_NODES}"
        return ev.NodeJoined(
            node,
            self.num_slots,
            1,
            workers,
            self.state.term,
            rack=rack,
            extras=extras(JoinedMachine(machine=Machine(node)), RunsCode(code=CODE)),
        )

    def _label(self, rank: int, step: int, source: str) -> StateCopy:
        num_shards = self.layout.num_shards(self.plan.world_size)
        shard = rank % num_shards, num_shards, 0 if num_shards == 1 else 2**62
        return StateCopy(step, source, self.plan.generation, *shard)

    def _with_state(self, kind: Callable[..., ev.Event], member: Member) -> ev.Event:
        live = self._label(member.rank, self.step, "live")
        return kind(member.worker, self.plan.generation, self.step, (live,))

    def _start_workers(self) -> None:
        starting, self._starting = self._starting, []
        parallel = self.layout.parallel
        self._report_each(
            ev.WorkerReady(one, parallel=parallel, extras=extras(RunsCode(code=CODE)))
            for one in starting
        )

    def _end(self, outcome: Outcome) -> None:
        """Write the last step, and end all processes. The publisher of the step answers last."""
        publisher, *others = self._writing
        self._report_each(Persisted(one.worker, None, attempt=one.attempt) for one in others)
        self._report_each([Persisted(publisher.worker, self.step, attempt=publisher.attempt)])
        self._report_each(ev.WorkerExited(worker, 0, self.step) for worker in self.job.workers)
        closed = self.records[-1]
        assert isinstance(closed, ch.Closed) and closed.outcome is outcome, closed
        assert self.job.durable_step == self.step

    def _train(self) -> None:
        assert self.job.phase is Phase.RESTORING
        self._report_progress(self.plan)
        self._start_workers()
        assert self.job.phase is Phase.RUNNING
        self.step, self.now_s = self.plan.resume_point.step + 103, self.now_s + 500

    def _report_progress(self, plan: Plan) -> None:
        """Report that the ranks have joined, restored their state, and made their first step."""
        generation = plan.generation
        workers = {node: [one.worker for one in plan.members_on(node)] for node in plan.nodes}
        for kind in ev.WorkerJoined, ev.WorkerRestored:
            self._report({node: [kind(w, generation) for w in on] for node, on in workers.items()})
        first = plan.resume_point.step + 1
        self._report({n: [ev.WorkerStepped(on[0], generation, first)] for n, on in workers.items()})
        self._report({node: [ev.PaceMeasured(5.0)] for node in workers})

    def _leave(self, dead: set[int], report: Callable[[Member], ev.Event] | None = None) -> None:
        """Let all other ranks leave the generation, after their nodes have named their copies.

        Args:
            report: makes the event of a rank. None: the ranks are interrupted.
        """
        plan, newest = self.plan, self._checkpoint_step
        reports: dict[str, list[ev.Event]] = {}
        for index, node in enumerate(plan.ring):
            if node not in self.state.nodes:
                continue
            own = plan.members_on(node)
            ranks = *plan.ranks_on(node), *plan.ranks_on(plan.ring[index - 1])
            steps = newest, newest - COPY_EVERY
            labels = [self._label(rank, step, "memory") for step in steps for rank in ranks]
            reports[node] = [ev.CheckpointsInMemory(node, in_runs(labels))]
            for member in (member for member in own if member.rank not in dead):
                left = ev.WorkerInterrupted(member.worker, plan.generation, self.step, ())
                reports[node].append(report(member) if report else left)
        self._report(reports)
        if (scanner := self.job[DiskScan].worker) is not None:
            self._report_each([Persisted(scanner, None)])

    # ------------------------------------------------------------ the rendezvous

    def _arrive(self, nodes: Iterable[str]) -> None:
        self._feed(leader.ChangeBatch(tuple(ch.NodeArrived(n, 1, self.num_slots) for n in nodes)))

    def _report_each(self, events: Iterable[ev.WorkerReady | Persisted | ev.WorkerExited]) -> None:
        reports: dict[str, list[ev.Event]] = {}
        for event in events:
            reports.setdefault(event.worker.node, []).append(event)
        self._report(reports)

    def _report(self, reports: Reports) -> None:
        nodes = list(reports)
        self._random.shuffle(nodes)
        for portion in range(min(self.num_portions, len(nodes))):
            some = nodes[portion :: self.num_portions]
            parts = [list(self._numbered(node, reports[node])) for node in some]
            self.feed_portion(portion, parts)
            self.now_s += 0.1

    def feed_portion(self, portion: int, parts: Sequence[Sequence[ch.Reported]]) -> None:
        """Deliver the portion with this number. Each part has the reports of one node."""
        self._feed(leader.ChangeBatch(tuple(chain(*parts))))

    def _numbered(self, node: str, events: Iterable[ev.Event]) -> Iterable[ch.Reported]:
        for event in events:
            self._numbers[node] += 1
            yield ch.Reported(node, 1, self._numbers[node], event)

    def _feed(self, first: leader.LeaderEvent) -> None:
        events = deque([first])
        while events:
            before = self._meter()
            decision = leader.step(self.state, events.popleft(), self.now_s)
            self.spent += self._meter() - before
            self.state, self._wake_s = decision.state, decision.wake_s
            self.num_states += len({id(inner.state) for _, inner in decision.decisions})
            for effect in decision.effects:
                if isinstance(effect, leader.Write):
                    self._store(effect.record)
                    events.append(leader.Written())
                elif isinstance(effect, ev.OpenStore):
                    events.append(leader.Local(ev.StoreOpened(effect.generation, "host", 1)))
                elif isinstance(effect, SlownessReport):
                    self.findings.append(effect)

    def _store(self, record: leader.Record) -> None:
        self.records.append(record)
        orders = record.effects if isinstance(record, ch.Ordered) else ()
        self._starting += [order.worker for order in orders if isinstance(order, ev.StartWorker)]
        self._writing += [order for order in orders if isinstance(order, Persist)]
