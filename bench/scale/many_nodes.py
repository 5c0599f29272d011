"""Measures what the start of a large job and the loss of one node cost the agents and etcd.

The agents are those of `resilient-run`, with their worker pools, their connections to each other
and their journals. They meet in a real etcd. The leader, one other agent, and the agent that is
killed have a process each. All other agents share a few processes. The job continues without the
lost node.

Three things are not real:

* The zygote forks nothing. Another process stands in for it and for the workers, and only answers
  their messages. No rank connects to the TCPStore, and no state is sent. Each rank reports a shard
  of its own, and a copy of a shard of the node before it.
* The health of the nodes is not checked.
* The clocks of the agents run more slowly than real time, because many agents share each core. On
  these clocks, the lease lasts 20 s, and all other time limits have their default values.

Messages and bytes are those between etcd and all agents, as etcd counts them. The messages are
those of both directions.
"""

import asyncio
import ctypes
import gc
import multiprocessing
import os
import resource
import selectors
import socket
import sys
import tempfile
import time
import urllib.request
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, NamedTuple

import grpc._common
from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs

from bench.harness import parser_for
from resilient.core.extensions import ByType
from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.model import StateCopy, Status, Worker
from resilient.core.protocol.storage import Persisted, ScanCheckpoints
from resilient.core.system_calls import pidfd_open
from resilient_run.builtin.assembly import create_services
from resilient_run.commands import run as run_command
from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.host import AgentHost
from resilient_run.core.agent.loop import Agent
from resilient_run.core.agent.service import AgentService
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.journal.lines import FILE_NAME
from resilient_run.core.rendezvous.etcd import client
from resilient_run.core.workers.process import ZygoteChannel
from resilient_run.core.zygote import zygote as zg
from resilient_run.ext.machines.agent import MachineService
from resilient_run.output.console import Console
from resilient_run.report.journal import read_journal
from resilient_run.report.summarizer import summarize
from tests.components.rendezvous.etcd.etcd_server import etcd_cluster

NUM_SLOTS = 8
RUN_ID, LEASE_S = "many-nodes", 20
SHARDING_ID = 2**62
AGENTS_PER_PROCESS = 100  # so that 20,000 open files are enough for a process
AGENTS_IN_REAL_TIME = 20
"""With k times as many agents, their clocks run k times more slowly."""
PHASE_S, RANK_S = 0.05, 0.001
"""The time between two answers of a worker, and between the answers of two ranks of a node."""
SAMPLE_S, NUM_QUIET_SAMPLES = 0.02, 10


# ---------------------------------------------------------------- slow clocks


def slow_down(factor: int) -> None:
    """Let the clock of this process run more slowly, and with it the timers of asyncio and gRPC."""
    monotonic, select = time.monotonic, selectors.DefaultSelector.select
    grant, made = client.EtcdClient.grant, client._Endpoint._made

    def longer(seconds: float | None) -> float | None:
        return seconds and seconds * factor

    def slow_call(*args: Any) -> Callable[..., Any]:
        call = made(*args)
        return lambda request, timeout=None, **more: call(request, longer(timeout), **more)

    time.monotonic = lambda: monotonic() / factor
    selectors.DefaultSelector.select = lambda self, timeout=None: select(self, longer(timeout))
    client.EtcdClient.grant = lambda self, ttl_s, **more: grant(self, ttl_s * factor, **more)
    client._Endpoint._made = slow_call
    grpc._common.MAXIMUM_WAIT_TIMEOUT *= factor


# ---------------------------------------------------------------- workers that only answer


def interrupted(worker: Worker, generation: int, rank: int, size: int) -> ev.WorkerInterrupted:
    """Return the answer of a rank to an abort. It has its own shard, and one of another node."""
    step = generation + 1
    own = StateCopy(step, "live", generation, rank, size, SHARDING_ID)
    of_peer = StateCopy(step, "copy", generation, (rank - NUM_SLOTS) % size, size, SHARDING_ID)
    return ev.WorkerInterrupted(worker, generation, step, (own, of_peer))


class AnsweringWorkers:
    """Stands in for the zygotes and the workers of several nodes. Each generation makes one
    step."""

    def __init__(self, channels: Sequence[socket.socket]) -> None:
        self.loop = asyncio.new_event_loop()
        self.loop.set_exception_handler(self.on_error)
        self.starts: dict[socket.socket, wire.Start] = {}
        self.pidfd = pidfd_open(os.getpid())
        for channel in channels:
            channel.send(zg.encode(zg.ImportsDone()))
            self.loop.add_reader(channel, self.on_request, channel)

    def on_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """End this process. A broken connection only means that the agents have ended."""
        if not isinstance(context.get("exception"), ConnectionError):
            loop.default_exception_handler(context)
        os._exit(1)

    def on_request(self, channel: socket.socket) -> None:
        data, fds, _, _ = socket.recv_fds(channel, zg.MAX_DATAGRAM_BYTES, 3)
        if not data:
            os._exit(0)  # the agents have ended
        request = zg.decode_request(data)
        if isinstance(request, zg.Fork):
            forked = zg.Forked(request.number, os.getpid())
            socket.send_fds(channel, [zg.encode(forked)], [self.pidfd])
            worker, delay_s = socket.socket(fileno=fds.pop(0)), RANK_S * (request.local_rank or 0)
            self.loop.add_reader(worker, self.on_order, worker, delay_s)
            self.answer(worker, delay_s + PHASE_S, ev.WorkerReady(wire.SELF))
        elif isinstance(request, zg.ForkStore):
            fds.pop(0)  # while this socket is open, the agent takes the process for alive
        for fd in fds:
            os.close(fd)

    def on_order(self, worker: socket.socket, delay_s: float) -> None:
        data = worker.recv(zg.MAX_DATAGRAM_BYTES)
        if not data:
            os._exit(0)
        order = wire.decode_from_agent(data)
        if isinstance(order, wire.Start):
            generation, self.starts[worker] = order.generation, order
            stepped = ev.WorkerStepped(wire.SELF, generation, generation + 1)
            self.answer(worker, delay_s + PHASE_S, ev.WorkerJoined(wire.SELF, generation))
            self.answer(worker, delay_s + 2 * PHASE_S, ev.WorkerRestored(wire.SELF, generation))
            self.answer(worker, delay_s + 3 * PHASE_S, stepped)
        elif isinstance(order, wire.Abort):
            start = self.starts[worker]
            left = interrupted(wire.SELF, order.generation, start.rank, start.world_size)
            self.answer(worker, delay_s + PHASE_S, left)
        elif isinstance(order, ScanCheckpoints):
            self.answer(worker, PHASE_S, Persisted(wire.SELF, None))

    def answer(self, worker: socket.socket, delay_s: float, message: wire.Message) -> None:
        self.loop.call_later(delay_s, worker.send, wire.encode(message))


# ---------------------------------------------------------------- the agents


class LargeJob(NamedTuple):
    """The settings of one run. slowdown: how many times more slowly the clocks run."""

    num_nodes: int
    endpoint: str
    directory: Path
    slowdown: int
    lease_s: int


class Observer(AgentService):
    """Calls `settled` with the number of steps whenever etcd has all reports of an agent, and its
    ranks and its spare are ready."""

    def __init__(self, agent: AgentContext, settled: Callable[[str, int], None]) -> None:
        self._agent, self._settled = agent, settled

    def on_decision(self, event: nm.NodeEvent, now_s: float) -> None:
        state = self._agent.state
        if isinstance(event, nm.ReportsStored) and all(its.stored for its in state.outbox.reports):
            statuses = Counter(worker.status for worker in state.inventory.workers.values())
            if statuses == {Status.RESTORED: NUM_SLOTS, Status.READY: 1}:
                self._settled(state.config.node, state.inventory.committed_step)


def run_agents(job: LargeJob, names: Sequence[str], parent: Connection) -> None:
    """Run the agents of these nodes in this process, from a message of the parent on.

    The parent gets the number of steps when all of these nodes have reported a new step.
    """
    os.dup2(os.open(job.directory / f"{names[0]}.txt", os.O_WRONLY | os.O_CREAT), 2)
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    slow_down(job.slowdown)
    if len(names) > 1:
        # Thousands of threads would otherwise wake up every 5 ms to ask for the GIL.
        sys.setswitchinterval(10.0)
    pairs = [socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET) for _ in names]
    pid = os.fork()
    for pair in pairs:
        pair[0 if pid == 0 else 1].close()
    if pid == 0:
        AnsweringWorkers([theirs for _, theirs in pairs]).loop.run_forever()
    options = run_command.parse(
        [
            f"--nnodes={job.num_nodes - 1}:{job.num_nodes}",
            f"--nproc-per-node={NUM_SLOTS}",
            "--rdzv-backend=etcd3",
            f"--rdzv-endpoint={job.endpoint}",
            f"--rdzv-id={RUN_ID}",
            "--local-addr=127.0.0.1",
            f"--rdzv-conf=lease={job.lease_s}",
            "--health-interval=0",
            "--hang-timeout=off",
            __file__,
        ]
    )
    agents = []
    nodes_by_step: defaultdict[int, set[str]] = defaultdict(set)

    def settled(name: str, step: int) -> None:
        if step > 0 and name not in nodes_by_step[step]:
            nodes_by_step[step].add(name)
            if len(nodes_by_step[step]) == len(names):
                parent.send(step)

    for name, (ours, _) in zip(names, pairs, strict=True):
        logs = DefaultLogsSpecs(log_dir=str(job.directory / name))
        of_node, console = replace(options, node=name, logs=logs), Console()
        agent = Agent(of_node, AgentHost(ZygoteChannel(pid, ours), ""), console)
        agent.services.extend(create_services(of_node, agent.context, console))
        agent.services.append(Observer(agent.context, settled))
        ByType(agent.services)[MachineService].health.look = lambda: asyncio.sleep(0, "")
        agents.append(agent)
    gc.freeze()  # as resilient-run does
    parent.send("prepared")
    parent.recv()

    async def run() -> None:
        tasks = [asyncio.ensure_future(agent.serve()) for agent in agents]
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        parent.send(f"an agent has ended: {done.pop()}")

    asyncio.run(run())


# ---------------------------------------------------------------- the measurement


class Cost(NamedTuple):
    """What has been used so far, or in one part of the job. `clock_s` is the time of the agents."""

    num_messages: float
    bytes_from_etcd: float
    bytes_to_etcd: float
    num_writes: float
    journal_bytes: float
    leader_s: float
    other_s: float
    clock_s: float

    def since(self, before: Cost) -> Cost:
        return Cost(*(now - then for now, then in zip(self, before, strict=True)))


class Cluster:
    """The processes of a job. The first three have the leader, the other agent that is measured,
    and the agent that is killed."""

    def __init__(self, job: LargeJob, timeout_s: float) -> None:
        self.job, self.deadline_s = job, time.monotonic() + timeout_s
        self.processes: dict[Connection, BaseProcess] = {}

    def launch(self) -> None:
        names = [f"node-{index:05d}" for index in range(self.job.num_nodes)]
        alone = [names.pop(0), names.pop(), names.pop(len(names) // 2)]
        num_shared = -(-len(names) // AGENTS_PER_PROCESS)
        context = multiprocessing.get_context("forkserver")
        for group in [[name] for name in alone] + [names[i::num_shared] for i in range(num_shared)]:
            ours, theirs = context.Pipe()
            self.processes[ours] = context.Process(
                target=run_agents, args=(self.job, group, theirs)
            )
            self.processes[ours].start()
            theirs.close()
        self.wait_all("prepared")

    def start(self) -> None:
        """Let the first agent become the leader, and then start all others at once."""
        first, *others = self.processes
        first.send("start")
        while not self.journal.exists() or "NodeJoined" not in self.journal.read_text():
            self.wait_sample()
        for connection in others:
            connection.send("start")
        self.wait_all(1)

    def lose_node(self) -> None:
        self.processes.pop(list(self.processes)[2]).kill()
        self.wait_all(2)

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
        for process in self.processes.values():
            process.join()

    def wait_all(self, expected: object) -> None:
        """Wait until each process has sent this message."""
        waiting = set(self.processes)
        while waiting:
            for connection in wait(waiting, self.left_s()):
                if (message := connection.recv()) != expected:
                    raise RuntimeError(f"expected {expected}, but got: {message}")
                waiting.remove(connection)

    def wait_sample(self) -> None:
        time.sleep(min(SAMPLE_S * self.job.slowdown, self.left_s()))

    def left_s(self) -> float:
        if time.monotonic() > self.deadline_s:
            raise TimeoutError("the job takes longer than --timeout")
        return self.deadline_s - time.monotonic()

    def wait_quiet(self) -> Cost:
        """Wait until etcd and the journal do not grow any more. Return the cost up to then."""
        cost, num_quiet = self.cost(), 0
        while num_quiet < NUM_QUIET_SAMPLES:
            self.wait_sample()
            now, num_quiet = self.cost(), num_quiet + 1
            if (now.num_writes, now.journal_bytes) != (cost.num_writes, cost.journal_bytes):
                cost, num_quiet = now, 0
        return cost

    @property
    def journal(self) -> Path:
        return next((self.job.directory / "node-00000").glob(f"*/{FILE_NAME}"))

    def cost(self) -> Cost:
        leader, other, *_ = self.processes.values()
        metrics: Counter[str] = Counter()
        with urllib.request.urlopen(f"http://{self.job.endpoint}/metrics") as response:
            for line in response.read().decode().splitlines():
                if not line.startswith("#"):
                    name, _, value = line.rpartition(" ")
                    metrics[name.partition("{")[0]] += float(value)
        ways = ("sent", "received")
        return Cost(
            sum(metrics[f"grpc_server_msg_{way}_total"] for way in ways),
            *(metrics[f"etcd_network_client_grpc_{way}_bytes_total"] for way in ways),
            metrics["etcd_debugging_mvcc_current_revision"],
            self.journal.stat().st_size,
            processor_s(leader),
            processor_s(other),
            time.monotonic() / self.job.slowdown,
        )


def processor_s(process: BaseProcess) -> float:
    """Return the processor time of all threads of a process, more precisely than /proc does."""
    clock = ctypes.c_int()
    if ctypes.CDLL(None).clock_getcpuclockid(process.pid, ctypes.byref(clock)):
        raise RuntimeError("an agent has ended")
    return time.clock_gettime(clock.value)


@contextmanager
def launched(num_nodes: int, timeout_s: float) -> Iterator[Cluster]:
    """Prepare a job. If the benchmark fails, show what the agents have printed last."""
    with tempfile.TemporaryDirectory(prefix="many-nodes-") as directory, etcd_cluster() as etcd:
        slowdown = max(1, num_nodes // AGENTS_IN_REAL_TIME)
        job = LargeJob(num_nodes, etcd.endpoint, Path(directory), slowdown, LEASE_S)
        cluster = Cluster(job, timeout_s)
        try:
            cluster.launch()
            yield cluster
        except BaseException:
            for path in sorted(Path(directory).glob("*.txt")):
                print(path.name, *path.read_text().splitlines()[-12:], sep="\n  ", file=sys.stderr)
            raise
        finally:
            cluster.close()


def measure(num_nodes: int, timeout_s: float) -> dict[str, Cost]:
    """Return the cost of the start, of one second without a fault, and of the recovery."""
    with launched(num_nodes, timeout_s) as cluster:
        prepared = cluster.cost()
        cluster.start()
        started = cluster.wait_quiet()
        while (healthy := cluster.cost()).clock_s < started.clock_s + 1:
            cluster.wait_sample()
        cluster.lose_node()
        recovered = cluster.wait_quiet()
        summary = summarize(read_journal(str(cluster.journal)))
        if len(summary.recoveries) != 1 or summary.world_size != NUM_SLOTS * (num_nodes - 1):
            raise RuntimeError(f"the job has not continued on all other nodes: {summary}")
    return {
        "start": started.since(prepared),
        "no fault": healthy.since(started),
        "recovery": recovered.since(healthy),
    }


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[10, 100, 1000], help="at least 3")
    parser.add_argument("--timeout", type=float, default=1800, help="seconds for each job")
    options = parser.parse_args()
    multiprocessing.set_forkserver_preload(["__main__", "torch.distributed.run"])
    columns = (
        "nodes",
        "part",
        "messages",
        "MB from etcd",
        "MB to etcd",
        "etcd writes",
        "journal, kB",
    )
    print("|", " | ".join([*columns, "leader, ms", "other agent, ms", "clock, s"]), "|")
    for num_nodes in options.nodes:
        for part, cost in measure(num_nodes, options.timeout).items():
            print(
                f"| {num_nodes:,} | {part} | {cost.num_messages:,.0f}",
                f"| {cost.bytes_from_etcd / 1e6:,.2f} | {cost.bytes_to_etcd / 1e6:,.2f}",
                f"| {cost.num_writes:,.0f}",
                f"| {cost.journal_bytes / 1e3:,.0f}",
                f"| {cost.leader_s * 1e3:,.0f} | {cost.other_s * 1e3:,.0f} | {cost.clock_s:.1f} |",
                flush=True,
            )


if __name__ == "__main__":
    main()
