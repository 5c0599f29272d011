"""A node with the real coordinator, and with a small agent that carries out its effects.

It has real sockets, pages, stores and checkpoints. Its clock stands still, so no limit of
the coordinator passes on a busy machine.
"""

import json
import os
import select
import signal
import socket
import tempfile
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist
from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol import startup, wire
from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import Config, Plan, ResumeKind, WaitKind, Worker
from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.protocol.page import Page
from resilient.core.protocol.resume_point import in_runs
from resilient.core.protocol.storage import (
    CheckpointOptions,
    LeaveRandom,
    Persist,
    ScanCheckpoints,
    StorageSettings,
)
from resilient.core.resolver import without_name_servers
from resilient.ext.nan.messages import NanSettings
from resilient.ext.trainings.messages import TrainingSettings
from resilient_run.core.decisions.cluster.parts import NodePlans
from resilient_run.core.decisions.job import coordinator
from resilient_run.core.workers.table import exit_event
from tests.components.state.writing import writer_of
from tests.generated.ranks import STACKS_SIGNAL, WAIT, RankProcess
from tests.support.clock import Deadline
from tests.support.waiting import WAIT_S

NAME = "node"
REPORTS = (ev.WorkerFailed, ev.WorkerInterrupted, ev.WorkerFinished)


class Broken(Exception):
    """A process has ended or hangs, so the next script needs new processes."""


@dataclass(eq=False)
class Life:
    """A worker as the agent sees it; see ranks.py. A plain rank has neither socket nor page.

    Attributes:
        messages: those that the coordinator has not seen yet.
        renewal: the files for its new process, if it has asked for one.
    """

    process: RankProcess
    socket: Any = None
    page: Any = None
    order: dict[str, Any] = field(default_factory=dict)
    messages: deque[Any] = field(default_factory=deque)
    said: dict[str, Any] = field(default_factory=dict)
    renewal: list[int] = field(default_factory=list)

    @property
    def has_ended(self) -> bool:
        return "result" in self.said

    @property
    def has_left(self) -> bool:
        return any(isinstance(its, REPORTS) for its in self.messages)

    def tell(self, message: wire.Message) -> None:
        with suppress(ConnectionError):
            self.socket.send(wire.encode(message))

    def receive(self, ready: list[socket.socket]) -> None:
        with suppress(ConnectionError):  # the life has ended before it has read all orders
            while self.socket and select.select([self.socket], [], [], 0)[0]:
                data, fds, *_ = socket.recv_fds(self.socket, wire.MAX_MESSAGE_BYTES, 8)
                if not data:
                    break
                self.messages.append(wire.decode_from_worker(data))
                self.renewal += fds
        if self.process.channel in ready:
            data = b""
            with suppress(ConnectionError):
                data = self.process.channel.recv(100_000)
            if not data:
                raise Broken("a process has ended")
            self.said |= json.loads(data)


def wait(
    lives: Callable[[], Sequence[Life]],
    condition: Callable[[], Any],
    what: str,
    poll_s: float = 0.5,
) -> None:
    """Receive the messages of some lives until the condition holds."""
    deadline = Deadline(WAIT_S)
    while not condition():
        living = [life for life in lives() if not life.has_ended]
        if deadline.has_passed() or (not living and poll_s >= 0.5):
            for life in living:
                os.kill(life.process.pid, STACKS_SIGNAL)
            time.sleep(0.5)
            raise Broken(f"waited in vain for {what}")
        sockets = [one for life in living for one in (life.socket, life.process.channel) if one]
        ready = select.select(sockets, [], [], poll_s)[0]
        for life in living:
            life.receive(ready)


class Node(ExitStack):
    """One start of a job.

    Args:
        order: what each process gets, besides its settings.
        checkpoints: None if the job has no checkpoint directory.

    Attributes:
        lives: the workers that the coordinator takes for alive, in the order of their starts.
        plans: the published ones, each with the place of its state.
        end: the last effect of the coordinator.
        is_restoring: the ranks have not restored the state of the newest plan.
    """

    def __init__(
        self,
        processes: Sequence[RankProcess],
        order: dict[str, Any],
        directory: Path,
        memory_every: int,
        commits: str,
        checkpoints: CheckpointOptions | None,
    ) -> None:
        super().__init__()
        self._processes, self._order = processes, order
        self._directory = Path(tempfile.mkdtemp(dir=directory))
        self.memory = self.enter_context(closing(NodeMemory.create()))
        if checkpoints is not None:
            self.enter_context(writer_of(self.memory))
            self.callback(self.memory.mark_stale)
        self._settings = startup.WorkerSettings(
            memory_path=f"/proc/{os.getpid()}/fd/{self.memory.fd}",
            memory_every=memory_every,
            commits=commits,
            job_directory=str(self._directory),
            is_durable=checkpoints is not None and checkpoints.is_regular,
            extras=extras(
                NanSettings(checks_finite=True),
                StorageSettings(checkpoints),
                TrainingSettings(results_directory=str(self._directory)),
            ),
        )
        config = Config(num_spares=0, is_durable=checkpoints is not None, makes_copies=True)
        self._state, self._now_s = coordinator.initial(config), 0.0
        self._events: deque[ev.Event] = deque([ev.NodeJoined(NAME, len(processes), 1)])
        self._stores: list[Any] = []
        self.callback(self._stores.clear)
        self._copies: Any = ()
        self._live_steps: set[int] = set()  # those that ranks have had when they left
        self.lives: dict[Worker, Life] = {}
        self.results: list[Any] = [None] * len(processes)
        self.plans: list[tuple[Plan, str]] = []
        self.end: ev.Finish | None = None
        self.is_restoring = False

    def run_until(self, condition: Callable[[], Any], what: str) -> None:
        """Let the job run until the condition holds, or until it has ended."""
        wait(lambda: [*self.lives.values()], lambda: self._decide() or condition(), what)

    def listen_until(self, condition: Callable[[], Any], what: str, poll_s: float = 0.5) -> None:
        """Wait without any decision."""
        wait(lambda: [*self.lives.values()], condition, what, poll_s)

    def bury(self, pages: dict[Life, dict[int, bytes]]) -> None:
        """End the lives that have died, and report them with what their pages had then."""
        for life in pages:
            life.tell(wire.Abort(self.plans[-1][0].generation, "it has died"))
        self.listen_until(lambda: all(life.has_left for life in pages), "the dead to leave")
        for life in pages:
            life.tell(wire.EndScript(1, "", True))
        self.listen_until(lambda: all(life.has_ended for life in pages), "the dead to end")
        for worker, life in list(self.lives.items()):
            if life in pages:
                for start, data in pages[life].items():
                    os.pwrite(life.page.fd, data, start)
                self._note_exit(worker, -signal.SIGKILL)

    # ------------------------------------------------------------ events

    def _decide(self) -> bool:
        """Give the coordinator all news. Return whether the job has ended."""
        for worker, life in list(self.lives.items()):
            while life.messages:
                self._note_message(worker, life, life.messages.popleft())
            if life.has_ended and life.renewal:
                self._renew(life)
            elif life.has_ended:
                self._note_exit(worker, int(life.said["result"] is None))
        while self._events and self.end is None:
            decision = coordinator.step(self._state, self._events.popleft(), self._now_s)
            self._state = decision.state
            for effect in decision.effects:
                self._carry_out(effect)
            if not self._events and self._state.waits_for(WaitKind.SAME_FAULT):
                self._now_s = decision.wake_s or self._now_s
                self._events.append(ev.TimePassed())
        return self.end is not None

    def _note_message(self, worker: Worker, life: Life, message: Any) -> None:
        if isinstance(message, wire.Renew):
            life.order["environment"] |= message.environment
        if not hasattr(message, "worker"):
            return
        if isinstance(message, ev.WorkerRestored):
            self.is_restoring = False
        if isinstance(message, REPORTS):
            self._live_steps |= {its.step for its in message.state_copies if its.source == "live"}
            self._note_copies()
            message = replace(message, durable_step=self._on_disk(message.durable_step))
        self._events.append(replace(message, worker=worker))

    def _note_exit(self, worker: Worker, status: int) -> None:
        life = self.lives.pop(worker)
        self.results[self._processes.index(life.process)] = life.said["result"]
        self._note_copies()
        process = SimpleNamespace(
            worker=worker, page=life.page, logs=SimpleNamespace(error_file="")
        )
        event = exit_event(process, status, "")
        self._events.append(replace(event, durable_step=self._on_disk(event.durable_step)))
        life.page.close()

    def _note_copies(self) -> None:
        found = self.memory.checkpoints()
        if (copies := in_runs(its.label for its in found)) != self._copies:
            self._copies = copies
            self._events.append(ev.CheckpointsInMemory(NAME, copies))

    def _on_disk(self, known: int | None) -> int | None:
        written = self.memory.durable_step
        return written if written > (known or 0) else known

    # ------------------------------------------------------------ effects

    def _carry_out(self, effect: ev.Effect) -> None:
        match effect:
            case ev.OpenStore(generation):
                self._events.append(ev.StoreOpened(generation, *self._open_store()))
            case ev.StartWorker(worker, slot):
                self._launch(worker, self._processes[slot.local_rank])
            case ev.PublishPlan(plan):
                self._enter(plan)
            case ev.AbortGeneration(generation, workers, reason):
                for life in filter(None, map(self.lives.get, workers)):
                    life.tell(wire.Abort(generation, reason))
                    life.process.send(WAIT)  # it may come to the line of the fault only now
            case Persist(worker, step):
                self._tell([worker], LeaveRandom(step))
                self._tell([worker], effect)
            case ScanCheckpoints(worker):
                self._tell([worker], effect)
            case ev.Close(workers):
                self._tell(workers, wire.ReturnFromMain())
            case ev.Stop(workers):
                self._tell(workers, wire.EndScript(1, "", True))
            case ev.Finish():
                self.end = effect
            case ev.KillWorker() | ev.ExcludeSlot() | ev.PauseGeneration():
                raise Broken(f"the coordinator has decided {effect}")

    def _tell(self, workers: Sequence[Worker], order: wire.Message) -> None:
        for life in filter(None, map(self.lives.get, workers)):
            life.tell(order)

    def _open_store(self) -> tuple[str, int]:
        listener = socket.create_server(("127.0.0.1", 0))
        address = listener.getsockname()
        with without_name_servers():
            options = {"wait_for_workers": False, "master_listen_fd": listener.detach()}
            self._stores.append(dist.TCPStore(*address, is_master=True, **options))
        return address

    def _launch(self, worker: Worker, process: RankProcess) -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        (directory := self._directory / f"worker-{worker.number}").mkdir()
        order = self._order | {
            "environment": startup.as_variable(self._settings),
            "directory": str(directory),
            "has_fault": self._order["has_fault"] and not self.plans,
        }
        life = self.lives[worker] = Life(process, self.enter_context(ours), Page.create(), order)
        with theirs:
            process.send(order, theirs.fileno(), life.page.fd)

    def _renew(self, life: Life) -> None:
        (theirs, *continuation), life.renewal, life.said = life.renewal, [], {}
        life.process.send(life.order | {"has_fault": False}, theirs, life.page.fd, *continuation)
        for fd in theirs, *continuation:
            os.close(fd)

    def _enter(self, whole: Plan) -> None:
        plan, size = NodePlans(whole, {}).of(NAME), whole.world_size
        self.plans.append((whole, self._source_of(whole)))
        self.memory.enter(plan.generation)
        self.is_restoring = True
        for rank, worker in ((its.rank, its.worker) for its in plan.members):
            variables = {"RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": str(size)}
            start = wire.Start(
                plan.generation, rank, rank, size, *plan.store, plan.resume_point, variables, size,
                in_new_process=plan.in_new_processes or worker in plan.renewed, seed=1,
            )  # fmt: skip
            self._tell([worker], start)

    def _source_of(self, plan: Plan) -> str:
        point = plan.resume_point
        if point.kind is not ResumeKind.MEMORY:
            return "disk" if point.kind is ResumeKind.DURABLE else "beginning"
        return "live" if point.step in self._live_steps else "memory"
