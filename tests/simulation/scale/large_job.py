"""A leader of thousands of nodes, with the reports that real nodes would send to it.

Nothing else is simulated: the nodes obey each order at once, and the rendezvous stores each record.
"""

from __future__ import annotations

import random
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from resilient.protocol import events as ev
from resilient.protocol.mesh.parallel import Parallel
from resilient.protocol.model import Config, Phase, Plan, StateCopy, Worker
from resilient.protocol.resume_point import in_runs
from resilient_run.decisions.cluster import leader
from resilient_run.decisions.cluster import log as ch
from resilient_run.decisions.faults.slow_ranks import SlownessReport, SlowRanks

NUM_SLOTS, NUM_STANDBY, RACK_NODES = 8, 20, 18
NUM_PORTIONS = 20
"""The reports of all nodes arrive in so many batches, each from nodes all over the job."""
COPY_EVERY = 10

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
    """A job whose methods let something happen, and wait until it trains again.

    Args:
        meter: returns a cost so far, such as the processor time.

    Attributes:
        spent: the part of this cost that the leader has caused.
        records: everything that the leader has written.
        findings: its reports about slow ranks.
    """

    def __init__(self, num_nodes: int, layout: str, meter: Callable[[], float]) -> None:
        self.names = [f"node-{index:05d}" for index in range(num_nodes + NUM_STANDBY)]
        self.layout, self.num_nodes = LAYOUTS[layout], num_nodes
        config = Config(min_nodes=num_nodes, max_nodes=num_nodes, makes_copies=True)
        self.state = leader.initial(config, self.names[0], 1, SlowRanks())
        self.spent, self.now_s, self.step = 0.0, 0.0, 0
        self.records: list[leader.Record] = []
        self.findings: list[SlownessReport] = []
        self._meter, self._random = meter, random.Random(0)
        self._numbers: Counter[str] = Counter()
        self._starting: list[Worker] = []
        self._wake_s: float | None = None

    @property
    def plan(self) -> Plan:
        assert self.state.job is not None and self.state.job.plan is not None
        return self.state.job.plan

    # ------------------------------------------------------------ what happens

    def start(self) -> None:
        arrivals = [ch.NodeArrived(name, 1, NUM_SLOTS) for name in self.names]
        self._feed(leader.ChangeBatch((*arrivals, ch.LeaderChanged(self.names[0], 1))))
        self._report({name: [self._joined(index)] for index, name in enumerate(self.names)})
        self._start_workers()
        self._train()

    def send_summaries(self, slow_rank: int = -1) -> None:
        """Let each node send the times of its steps, and wait for their comparison."""
        plan = self.plan

        def work(rank: int) -> ev.RankWork:
            work_s = (6 if rank == slow_rank else 4) + rank % 7 / 1000
            return ev.RankWork(rank, work_s, work_s + 0.1, 0.01, work_s, 7 - work_s, 4)

        self._report(
            {
                node: [ev.WorkMeasured(node, plan.generation, (*map(work, plan.ranks_on(node)),))]
                for node in plan.nodes
            }
        )
        while self.state.slow_ranks is not None and self.state.slow_ranks.unread:
            assert self._wake_s is not None
            self.now_s = self._wake_s
            self._feed(ev.TimePassed())

    def kill_rank(self) -> None:
        """Kill a rank. If it has no replica, its shard is in its arena."""
        dead = self.plan.members[self.plan.world_size // 3]
        self._report({dead.slot.node: [ev.WorkerExited(dead.worker, -9, self.step)]})
        self._leave({dead.rank})
        assert self.plan.resume_point.step == self.step, self.plan.resume_point
        self._train()

    def lose_rack(self) -> None:
        """Lose the second rack. Without replicas, the job returns to the copies of other racks."""
        nodes = self.names[RACK_NODES : 2 * RACK_NODES]
        lost = {rank for node in nodes for rank in self.plan.ranks_on(node)}
        for node in nodes:
            self._feed(ch.NodeGone(node, 1, certain=True))
        has_replicas = self.layout.num_shards(self.plan.world_size) < self.plan.world_size
        self._leave(lost)
        wanted = self.step if has_replicas else self.step - self.step % COPY_EVERY
        assert self.plan.resume_point.step == wanted, self.plan.resume_point
        self._train()

    # ------------------------------------------------------------ the nodes

    def _joined(self, index: int) -> ev.NodeJoined:
        rack = f"rack-{index // RACK_NODES}"
        return ev.NodeJoined(self.names[index], NUM_SLOTS, 1, term=1, rack=rack)

    def _label(self, rank: int, step: int, source: str) -> StateCopy:
        num_shards = self.layout.num_shards(self.plan.world_size)
        shard = rank % num_shards, num_shards, 0 if num_shards == 1 else 2**62
        return StateCopy(step, source, self.plan.generation, *shard)

    def _start_workers(self) -> None:
        reports: dict[str, list[ev.Event]] = {}
        starting, self._starting = self._starting, []
        for worker in starting:
            ready = ev.WorkerReady(worker, parallel=self.layout.parallel)
            reports.setdefault(worker.node, []).append(ready)
        self._report(reports)

    def _train(self) -> None:
        plan, generation = self.plan, self.plan.generation
        assert self.state.job is not None and self.state.job.phase is Phase.RESTORING
        workers = {node: [one.worker for one in plan.members_on(node)] for node in plan.nodes}
        for kind in ev.WorkerJoined, ev.WorkerRestored:
            self._report({node: [kind(w, generation) for w in on] for node, on in workers.items()})
        first = plan.resume_point.step + 1
        self._report({n: [ev.WorkerStepped(on[0], generation, first)] for n, on in workers.items()})
        self._report({node: [ev.PaceMeasured(5.0)] for node in workers})
        self._start_workers()
        assert self.state.job.phase is Phase.RUNNING
        self.step, self.now_s = first + 102, self.now_s + 500

    def _leave(self, dead: set[int]) -> None:
        """Let all other ranks leave the generation, after their nodes have named their copies."""
        plan, newest = self.plan, self.step - self.step % COPY_EVERY
        reports: dict[str, list[ev.Event]] = {}
        for index, node in enumerate(plan.ring):
            if node not in self.state.nodes:
                continue
            own = plan.members_on(node)
            ranks = *plan.ranks_on(node), *plan.ranks_on(plan.ring[index - 1])
            steps = newest, newest - COPY_EVERY
            labels = [self._label(rank, step, "memory") for step in steps for rank in ranks]
            if labels[0].num_shards == plan.world_size:
                labels += [self._label(m.rank, self.step, "arena") for m in own if m.rank in dead]
            reports[node] = [ev.CheckpointsInMemory(node, in_runs(labels))]
            for member in (member for member in own if member.rank not in dead):
                live = (self._label(member.rank, self.step, "live"),)
                left = ev.WorkerInterrupted(member.worker, plan.generation, self.step, live)
                reports[node].append(left)
        self._report(reports)

    # ------------------------------------------------------------ the rendezvous

    def _report(self, reports: Reports) -> None:
        nodes = list(reports)
        self._random.shuffle(nodes)
        for portion in range(min(NUM_PORTIONS, len(nodes))):
            of_nodes = (
                self._numbered(node, reports[node]) for node in nodes[portion::NUM_PORTIONS]
            )
            self._feed(leader.ChangeBatch(tuple(one for some in of_nodes for one in some)))
            self.now_s += 0.1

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
