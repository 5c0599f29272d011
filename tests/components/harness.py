"""A small agent for tests. It has real workers, sockets, pages and stores, but no coordinator.

The warm server forks the workers, as the zygote would. Each worker runs a script of the test. The
test acts as the coordinator: it starts and aborts generations, and checks the messages of the
workers. Each message is recorded with its arrival time.
"""

import faulthandler
import os
import runpy
import select
import signal
import socket
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from resilient.core import imports
from resilient.core.protocol import events as ev
from resilient.core.protocol import startup, wire
from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.protocol.page import Page
from resilient.core.resolver import without_name_servers
from resilient.ext.inject.messages import InjectSettings, InjectStart
from tests.support.clock import Deadline
from tests.support.waiting import wait_until
from tests.support.warm import WarmServer

WAIT_S = 30.0
STACKS_SIGNAL = signal.SIGRTMIN + 4
BEGINNING = ResumePoint(ResumeKind.INITIAL, 0)


def memory(step: int, *source_ranks: int) -> ResumePoint:
    return ResumePoint.in_memory(step, source_ranks)


@dataclass
class Worker:
    """A worker process. `messages` has its messages, each after its `time.monotonic()`."""

    pid: int
    socket: socket.socket
    page: Page
    log: Path
    messages: list[tuple[float, Any]] = field(default_factory=list)
    status: int | None = None  # exit code, or minus the signal
    rank: int = -1
    generation: int = -1

    def of(self, kind: type, generation: int | None = None) -> list[Any]:
        return [
            message
            for _, message in self.messages
            if isinstance(message, kind)
            and (generation is None or getattr(message, "generation", None) == generation)
        ]

    def time_of(self, kind: type, generation: int) -> float:
        return next(
            at
            for at, message in self.messages
            if isinstance(message, kind) and message.generation == generation
        )

    def told(self) -> str:
        """Describe the last messages and the errors of the worker, for the output of a failure."""
        said = [type(message).__name__ for _, message in self.messages[-8:]]
        failures = [m.error for _, m in self.messages if isinstance(m, ev.WorkerFailed)]
        errors = [error.text or repr(error) for error in failures]  # a finding has no traceback
        return "\n".join(
            [f"pid {self.pid} rank {self.rank} status {self.status} said {said}", *errors]
        )


class Agent:
    """A context manager that starts workers, sends messages to them, and collects theirs."""

    def __init__(self, directory: Path, warm: WarmServer) -> None:
        self.directory = directory
        self.workers: list[Worker] = []
        self.stores: dict[int, Any] = {}
        self.memory = NodeMemory.create()
        self._warm = warm

    def __enter__(self) -> Agent:
        return self

    def __exit__(self, *_: object) -> None:
        for worker in self.workers:
            if worker.status is None:
                self.kill(worker)
        for worker in self.workers:
            worker.socket.close()
            worker.page.close()
        self.stores.clear()
        self.memory.close()

    # ------------------------------------------------------------ actions

    def checkpoints(self, every: int) -> dict[str, str]:
        """Return the environment for memory checkpoints at this interval."""
        path = f"/proc/{os.getpid()}/fd/{self.memory.fd}"
        return startup.as_variable(startup.WorkerSettings(memory_path=path, memory_every=every))

    def launch(self, script: Path, count: int = 1, **environment: str) -> list[Worker]:
        """Start workers that run the script, and wait until they reach the train function."""
        started = [self._launch(script, environment) for _ in range(count)]
        for worker in started:
            self.wait(lambda worker=worker: worker.of(ev.WorkerReady), f"ready: {worker.told()}")
        return started

    def _launch(self, script: Path, environment: dict[str, str]) -> Worker:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        page = Page.create()
        log = self.directory / f"worker-{len(self.workers)}.log"
        with open(log, "wb") as output:
            fds = [output.fileno(), output.fileno(), theirs.fileno(), page.fd]
            run = "tests.components.harness:run_script"
            environment = self.checkpoints(1) | environment
            pid = self._warm.fork(run, [[str(script)]], fds, env=_with_injections(environment))
        theirs.close()
        self.workers.append(Worker(pid, ours, page, log))
        return self.workers[-1]

    def start(
        self,
        generation: int,
        ranks: Sequence[Worker],
        resume_point: ResumePoint = BEGINNING,
        injections: Sequence[str] = (),
        mesh: tuple[int, int, int] | None = None,
        donors: Sequence[tuple[Worker, int]] = (),
    ) -> None:
        """Start a generation.

        `ranks` has the workers in the order of their ranks. `donors` has workers without a rank,
        each with the rank that receives its state.
        """
        import torch.distributed as dist

        listener = socket.create_server(("127.0.0.1", 0), backlog=512)
        port = listener.getsockname()[1]
        with without_name_servers():
            store = dist.TCPStore(
                "127.0.0.1",
                port,
                is_master=True,
                wait_for_workers=False,
                master_listen_fd=listener.detach(),
            )
        self.stores[generation] = store
        for rank, worker in enumerate(ranks):
            worker.rank, worker.generation = rank, generation
            environment = {
                "RANK": str(rank),
                "LOCAL_RANK": str(rank),
                "WORLD_SIZE": str(len(ranks)),
                "MASTER_ADDR": "127.0.0.1",
                "MASTER_PORT": str(store.port),
            }
            start = wire.Start(
                generation,
                rank,
                rank,
                len(ranks),
                "127.0.0.1",
                store.port,
                resume_point,
                environment,
                first_world_size=mesh[1] if mesh else 0,
                mesh=mesh,
                donors=tuple(number for number, (_, taker) in enumerate(donors) if taker == rank),
                extras=extras(InjectStart(injections=tuple(injections))),
            )
            worker.socket.send(wire.encode(start))
        for number, (worker, _) in enumerate(donors):
            self.tell(
                wire.Donate(generation, number, "127.0.0.1", store.port, resume_point), worker
            )

    def tell(self, message: wire.Message, *workers: Worker) -> None:
        for worker in workers or self.alive:
            worker.socket.send(wire.encode(message))

    def abort(self, generation: int, *workers: Worker) -> float:
        """Tell these workers, or all living ones, to leave the generation. Return the time."""
        now = time.monotonic()
        self.tell(wire.Abort(generation, "the test says so"), *workers)
        for worker in workers or self.alive:
            worker.page.post_abort()
        return now

    def kill(self, worker: Worker, signum: int = signal.SIGKILL) -> None:
        self._signal(worker, signum)
        if signum == signal.SIGKILL:
            self.wait(lambda: worker.status is not None, f"the end of {worker.told()}")

    def close(self) -> None:
        """Tell all workers that the job is done, and check that they exit with code 0."""
        self.tell(wire.ReturnFromMain())
        self.wait(lambda: not self.alive, "every worker's end")
        for worker in self.workers:
            if worker.status not in (0, -signal.SIGKILL):
                raise AssertionError(f"{worker.told()}\n{worker.log.read_text()}")

    @staticmethod
    def _signal(worker: Worker, signum: int) -> None:
        try:
            os.kill(worker.pid, signum)
        except ProcessLookupError:
            pass

    # ------------------------------------------------------------ observations

    @property
    def alive(self) -> list[Worker]:
        return [worker for worker in self.workers if worker.status is None]

    def wait(self, condition: Callable[[], Any], what: str, timeout_s: float = WAIT_S) -> None:
        """Receive messages until the condition holds. Fail after the timeout."""
        deadline = Deadline(timeout_s)
        while not condition():
            if deadline.has_passed():
                raise AssertionError(f"waited {timeout_s:g} s for {what}\n{self._evidence()}")
            self._take_in(0.2)

    def _evidence(self) -> str:
        """Return the last messages of each worker, the end of its log, and its stacks."""
        for worker in self.alive:
            self._signal(worker, STACKS_SIGNAL)
        time.sleep(0.5)
        told = [worker.told() for worker in self.workers]
        for worker in self.workers:
            lines = worker.log.read_text().splitlines()
            told += [line for line in lines if not line.startswith("frame #")][-60:]
        return "\n".join(told)

    def wait_all(self, kind: type, generation: int, ranks: Sequence[Worker]) -> list[Any]:
        """Wait for a message of this type and generation from each rank. Return the messages."""
        self.wait(
            lambda: all(worker.of(kind, generation) for worker in ranks),
            f"{kind.__name__} of generation {generation}",
        )
        return [worker.of(kind, generation)[0] for worker in ranks]

    def _take_in(self, timeout_s: float) -> None:
        by_fd = {worker.socket.fileno(): worker for worker in self.alive}
        fds = [self._warm.fileno(), *by_fd]
        ready, _, _ = select.select(fds, [], [], timeout_s)
        now = time.monotonic()
        for fd in ready:
            if fd == self._warm.fileno():
                continue
            worker = by_fd[fd]
            try:
                data = worker.socket.recv(256 * 1024)
            except ConnectionError:
                data = b""
            if data:
                worker.messages.append((now, wire.decode_from_worker(data)))
            else:  # the warm server reports the exit status
                time.sleep(0.001)
        for worker in self.alive:
            worker.status = self._warm.status_of(worker.pid)


# ---------------------------------------------------------------- the worker's side


def _with_injections(environment: dict[str, str]) -> dict[str, str]:
    """Return the environment of a worker that takes the faults of `Agent.start`."""
    settings = msgspec.json.decode(
        environment.get(startup.SETTINGS, "{}"), type=startup.WorkerSettings
    )
    return environment | startup.as_variable(InjectSettings.update(settings, is_on=True))


def run_script(argv: list[str], *fds: int) -> int:
    """Run a script. `fds` has the socket and the progress page, or is empty without an agent."""
    if fds:
        os.environ.update(startup.as_variable(startup.Handover(fds[0], fds[1])))
        faulthandler.register(STACKS_SIGNAL)
    sys.argv = argv
    imports.begin_script()
    runpy.run_path(argv[0], run_name="__main__")
    return 0


def run_alone(warm: WarmServer, log: Path, *argv: object, **environment: str) -> str:
    """Run a script to its end without a launcher, and return its output."""
    with log.open("w") as output:
        fds = [output.fileno(), output.fileno()]
        run = "tests.components.harness:run_script"
        pid = warm.fork(run, [list(map(str, argv))], fds, env=environment)
    wait_until(lambda: warm.status_of(pid) is not None, "it ends", log.read_text, wakes=warm)
    assert warm.status_of(pid) == 0, log.read_text()
    return log.read_text()
