"""Measures one real leader of up to 12,000 nodes, in real time and with the default lease.

The leader is an agent of `resilient-run`, as in many_nodes.py, and etcd is real. This process plays
all other nodes. It writes their keys and their reports in bulk, and reads the whole stream instead
of their parts. It answers the pings of the leader's sample, and pings the leader for the nodes that
would. Without a fault, the nodes send the summaries of their steps as often as they may.

The run fails if the leader loses its lease, or if a killed rank causes more than one recovery.
"""

import argparse
import asyncio
import multiprocessing
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterable
from multiprocessing.process import BaseProcess
from pathlib import Path

from bench.scale.many_nodes import NUM_SLOTS, RUN_ID, LargeJob, interrupted, processor_s, run_agents
from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Phase, Plan
from resilient.core.protocol.storage import Persisted, ScanCheckpoints
from resilient.ext.machines.messages import RankWork, WorkMeasured
from resilient_run.core import rendezvous as rdzv
from resilient_run.core.decisions.cluster import liveness
from resilient_run.core.journal.lines import FILE_NAME
from resilient_run.core.network import peers
from resilient_run.core.rendezvous import codec
from resilient_run.core.rendezvous.etcd import client as etcd
from resilient_run.core.rendezvous.etcd.backend import EtcdRendezvous
from resilient_run.core.rendezvous.etcd.keys import Keys, NodeValue, encoded
from resilient_run.core.rendezvous.etcd.mail import MAX_PUTS
from resilient_run.core.rendezvous.tcp.handshake import job_key
from resilient_run.ext.machines.speed.slow_ranks import MAX_PAUSE_S, MAX_SENT_PER_S
from resilient_run.report.journal import read_journal
from resilient_run.report.summarizer import summarize
from tests.components.rendezvous.etcd.etcd_server import etcd_cluster

LEADER, LEASE_S, TIMEOUT_S = "node-00000", 10, 600
QUIET_S, QUIET_SHARE = 2.0, 0.4
"""The leader has finished when it has used less than this share of a core for so long."""

Reports = Iterable[tuple[str, ev.Event]]


def ignore(*news: object) -> None:
    """Ignore a missed ping. Only the lease of the leader counts here."""


class OtherNodes:
    """All nodes except the leader. They share one lease, which outlasts the run."""

    def __init__(self, job: LargeJob) -> None:
        self.names = [f"node-{index:05d}" for index in range(1, job.num_nodes)]
        self.client, self.keys = etcd.EtcdClient([job.endpoint]), Keys("/resilient", RUN_ID)
        self.rendezvous = EtcdRendezvous(self.client, RUN_ID)
        self.lease = self.client.grant(100 * TIMEOUT_S, timeout_s=TIMEOUT_S)
        self.leases: dict[str, rdzv.Lease] = {}
        self.numbers: Counter[str] = Counter()
        self.plan: Plan | None = None
        self.trained = -1  # the newest generation whose first step is reported
        self.leader: rdzv.NodeArrived | None = None
        self.connections: list[peers.Listener | peers.Peers] = []

    async def follow(self) -> None:
        """Join when the leader leads, and then obey all records."""
        async for change in self.rendezvous.watch():
            match change:
                case rdzv.NodeArrived(node) if node == LEADER:
                    self.leader = change
                case rdzv.LeaderChanged(_, term) if not self.leases:
                    await self.join(term)
                case rdzv.LeaderChanged() | rdzv.NodeGone() | rdzv.Closed():
                    raise RuntimeError(f"this should not happen: {change}")
                case rdzv.Ordered(effects=effects):
                    await self.report(report for one in effects for report in self.answers(one))
                case rdzv.Published(plan):
                    await self.train(plan)

    def key(self) -> bytes:
        return job_key(self.rendezvous.secret, RUN_ID, peers.PURPOSE)

    async def join(self, term: int) -> None:
        addresses = {}
        for name in liveness.sample_of(LEADER, self.names):
            listener = peers.Listener(lambda name=name: peers.AgentHello(name), self.key)
            addresses[name] = await listener.start("127.0.0.1")
            self.connections.append(listener)
        for first in range(0, len(self.names), MAX_PUTS):
            some = self.names[first : first + MAX_PUTS]
            values = {name: NodeValue(NUM_SLOTS, addresses.get(name, ""), name) for name in some}
            revision = await self.put({self.keys.node(n): encoded(v) for n, v in values.items()})
            self.leases |= {name: rdzv.Lease(name, revision, None) for name in some}
        assert self.leader is not None
        for name in self.names:
            if liveness.watches_leader(name, len(self.names) + 1):
                hello = lambda name=name: peers.AgentHello(name)  # noqa: E731
                pings = peers.Peers(hello, self.key, dead=ignore, silent=ignore, ttl_s=LEASE_S)
                pings.watch([self.leader])
                self.connections.append(pings)
        await self.report(
            (name, ev.NodeJoined(name, NUM_SLOTS, lease.incarnation, term=term))
            for name, lease in self.leases.items()
        )

    def answers(self, effect: ev.Effect) -> Reports:
        if isinstance(effect, ev.StartWorker):
            yield effect.worker.node, ev.WorkerReady(effect.worker)
        elif isinstance(effect, ScanCheckpoints):
            yield effect.worker.node, Persisted(effect.worker, None)
        elif isinstance(effect, ev.AbortGeneration) and (plan := self.plan) is not None:
            for worker in effect.workers:
                if (rank := plan.rank_of(worker)) is not None:
                    yield worker.node, interrupted(worker, plan.generation, rank, plan.world_size)

    async def train(self, plan: Plan) -> None:
        self.plan, generation = plan, plan.generation
        workers = [member.worker for member in plan.members]
        for kind in ev.WorkerJoined, ev.WorkerRestored:
            await self.report((worker.node, kind(worker, generation)) for worker in workers)
        firsts = workers[::NUM_SLOTS]
        await self.report((w.node, ev.WorkerStepped(w, generation, generation + 1)) for w in firsts)
        self.trained = generation

    async def send_summaries(self, duration_s: float) -> None:
        plan = self.plan
        assert plan is not None
        pause_s = min(len(self.names) / MAX_SENT_PER_S, MAX_PAUSE_S) / len(self.names)
        began_s = time.monotonic()
        for number in range(int(duration_s / pause_s)):
            node = self.names[number % len(self.names)]
            ranks = tuple(RankWork(rank, 4, 4.1, 0.01, 4, 3, 4, 7) for rank in plan.ranks_on(node))
            value = codec.encode([(0, WorkMeasured(node, plan.generation, ranks))])
            await self.put({self.keys.advice(self.leases[node]): value})
            await asyncio.sleep(began_s + (number + 1) * pause_s - time.monotonic())

    async def report(self, reports: Reports) -> None:
        by_node: defaultdict[str, list[tuple[int, ev.Event]]] = defaultdict(list)
        for node, event in reports:
            if node != LEADER:
                self.numbers[node] += 1
                by_node[node].append((self.numbers[node], event))
        nodes = list(by_node)
        for first in range(0, len(nodes), MAX_PUTS):
            await self.put(
                {
                    self.keys.report(self.leases[n], self.numbers[n]): codec.encode(by_node[n])
                    for n in nodes[first : first + MAX_PUTS]
                }
            )

    async def put(self, values: dict[bytes, bytes]) -> int:
        puts = [etcd.Put(key, value, self.lease) for key, value in values.items()]
        return (await asyncio.to_thread(self.client.txn, [], puts, timeout_s=TIMEOUT_S)).revision

    async def close(self) -> None:
        for connection in self.connections:
            connection.close()
        await self.rendezvous.close()


async def measure(job: LargeJob, leader: BaseProcess, healthy_s: float) -> tuple[float, ...]:
    """Return the leader's seconds for the start, its share of a core, and its seconds for a
    recovery."""

    async def settled(generation: int) -> float:
        """Wait until this generation trains, and return the leader's processor time."""
        now_s = processor_s(leader)
        while True:
            done, _ = await asyncio.wait([following], timeout=QUIET_S)
            before_s, now_s = now_s, processor_s(leader)
            if done:
                raise RuntimeError("the stream has ended") from following.exception()
            if others.trained == generation and now_s - before_s < QUIET_SHARE * QUIET_S:
                return now_s

    prepared_s, journals = processor_s(leader), (job.directory / LEADER).glob
    while not any("NodeJoined" in path.read_text() for path in journals(f"*/{FILE_NAME}")):
        await asyncio.sleep(0.1)
    others = OtherNodes(job)
    following = asyncio.ensure_future(others.follow())
    try:
        started_s, began_s = await settled(0), time.monotonic()
        await others.send_summaries(healthy_s)
        before_s = processor_s(leader)
        share = (before_s - started_s) / (time.monotonic() - began_s)
        assert others.plan is not None
        dead = others.plan.members[others.plan.world_size // 3].worker
        await others.report([(dead.node, ev.WorkerExited(dead, -9, 1))])
        recovered_s = await settled(1)
        journal = read_journal(str(next(journals(f"*/{FILE_NAME}"))))
    finally:
        following.cancel()
        await others.close()
    summary = summarize(journal)
    is_whole = summary.world_size == NUM_SLOTS * job.num_nodes
    if len(summary.recoveries) != 1 or not is_whole or journal.records[-1].phase != Phase.RUNNING:
        raise RuntimeError(f"the job has not continued on all nodes: {summary}")
    return started_s - prepared_s, share, recovered_s - before_s


def run(num_nodes: int, healthy_s: float) -> tuple[float, ...]:
    with tempfile.TemporaryDirectory(prefix="real-leader-") as directory, etcd_cluster() as server:
        job = LargeJob(num_nodes, server.endpoint, Path(directory), 1, LEASE_S)
        context = multiprocessing.get_context("forkserver")
        ours, theirs = context.Pipe()
        leader = context.Process(target=run_agents, args=(job, [LEADER], theirs))
        leader.start()
        try:
            ours.send(ours.recv())  # it is prepared, and may start
            return asyncio.run(asyncio.wait_for(measure(job, leader, healthy_s), TIMEOUT_S))
        except BaseException:
            print((job.directory / f"{LEADER}.txt").read_text()[-3000:], file=sys.stderr)
            raise
        finally:
            leader.kill()
            leader.join()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--nodes", type=int, nargs="+", default=[1000, 4000, 12_000])
    parser.add_argument("--healthy", type=float, default=60, help="seconds without a fault")
    options = parser.parse_args()
    print("| nodes | the start | the share of a core without a fault | a killed rank |")
    for num_nodes in options.nodes:
        start_s, share, recovery_s = run(num_nodes, options.healthy)
        print(f"| {num_nodes:,} | {start_s:.1f} s | {share:.1%} | {recovery_s:.2f} s |", flush=True)


if __name__ == "__main__":
    main()
