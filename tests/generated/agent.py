"""A small agent, which leads one script through its fault, and runs it with plain torch, too.

It has real sockets, pages, stores, arenas and checkpoints, and finds the resume point with the rule
of the coordinator. It waits until all ranks are at the line of the fault, so a seed repeats itself.
"""

from __future__ import annotations

import itertools
import json
import os
import select
import socket
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch.distributed as dist

from resilient.protocol import events as ev
from resilient.protocol import startup, wire
from resilient.protocol.model import ResumeKind, ResumePoint
from resilient.protocol.node_memory.arenas import NodeArenas
from resilient.protocol.node_memory.images import NodeMemory
from resilient.protocol.page import Page
from resilient.protocol.resume_point import alone, choose_copies, in_runs, newest_resume_point
from resilient.resolver import without_name_servers
from tests.components.state.writing import writer_of
from tests.generated.grammar import Script, text_of
from tests.generated.ranks import AT_FAULT, DIE, GO_ON, RAISE, STACKS_SIGNAL, WAIT, RankProcess
from tests.support.clock import Deadline
from tests.support.waiting import WAIT_S

BEGINNING = ResumePoint(ResumeKind.INITIAL, 0)
REPORTS = (ev.WorkerFailed, ev.WorkerInterrupted, ev.WorkerFinished)
NOTICE_S = 0.05
"""The time in which a rank may notice a fault by itself. A rank that waits for NCCL never does."""


class Broken(Exception):
    """A process has ended or hangs, so the next script needs new processes."""


@dataclass
class Observation:
    """What has become of a script.

    Attributes:
        expected, found: the result of each rank with plain torch, and with `resilient`.
        error: the first error that the script has not asked for, or None.
        is_error_late: this error has prevented a recovery.
        source: the place from which the job has continued after its fault, or "".
        num_races: see `HeldCopies`.
    """

    expected: list[Any] = field(default_factory=list)
    found: list[Any] = field(default_factory=list)
    error: Any = None
    is_error_late: bool = False
    source: str = ""
    num_races: int = 0


@dataclass(eq=False)
class Life:
    """A worker as the agent sees it; see ranks.py. A plain rank has neither socket nor page."""

    process: RankProcess
    socket: Any = None
    page: Any = None
    messages: list[Any] = field(default_factory=list)
    said: dict[str, Any] = field(default_factory=dict)

    def last(self, kinds: Any) -> Any:
        return next((one for one in reversed(self.messages) if isinstance(one, kinds)), None)

    def tell(self, message: wire.Message, page: Page | None = None) -> None:
        socket.send_fds(self.socket, [wire.encode(message)], [page.fd] if page else [])


class ScriptRun:
    """One script. `directory` gets its text, its checkpoints, and the output of its ranks."""

    def __init__(
        self, script: Script, directory: Path, workers: list[RankProcess], plain: list[RankProcess]
    ) -> None:
        self._script, self._directory, self._seen = script, directory, Observation()
        self._processes, self._plain = workers[: script.world_size], plain[: script.world_size]
        self._order = {"path": str(directory / "train.py"), "log": str(directory / "log")}
        self._exit = ExitStack()
        self._lives: list[Life] = []  # all that have not ended
        self._stores: list[Any] = []

    def run(self) -> Observation:
        """Run the script in both ways.

        Raises:
            Broken: see there.
        """
        script, seen = self._script, self._seen
        Path(self._order["path"]).write_text(text_of(script))
        with self._exit:
            self._exit.callback(self._stores.clear)
            self._lives = plain = [Life(process) for process in self._plain]
            for process in self._plain:
                process.send(self._order | {"world_size": script.world_size})
            self._wait(lambda: all(life.said for life in plain), "plain torch")
            seen.expected, self._lives = [life.said["result"] for life in plain], []
            if None in seen.expected:
                raise Broken("plain torch cannot run the script")
            self._train()
        return seen

    def _train(self) -> None:
        script, seen = self._script, self._seen
        self._make_node(script.checkpoint_every)
        ranks = [self._launch(process, has_fault=True) for process in self._processes]
        self._start(0, ranks, BEGINNING)
        self._wait(lambda: all(life.said for life in ranks) or _have_left(ranks), "the fault")
        if all(life.said for life in ranks):
            ranks = self._recover(ranks)
        self._wait(lambda: _have_left(ranks), "the end of the training")
        if failures := [failure for life in ranks if (failure := life.last(ev.WorkerFailed))]:
            seen.error = min(failures, key=lambda failure: failure.in_collective).error
            has_restored = any(life.last(ev.WorkerRestored) for life in ranks)
            seen.is_error_late = bool(seen.source) and not has_restored
            self._abort(ranks)
        self._end(ranks, wire.EndScript(1, "", True) if failures else wire.ReturnFromMain())
        seen.found = [life.said["result"] for life in ranks]

    # ------------------------------------------------------------ the fault

    def _recover(self, ranks: list[Life]) -> list[Life]:
        """Cause the fault, and start the next generation. Return its ranks."""
        script = self._script
        self._seen.num_races = sum(life.said.pop(AT_FAULT) for life in ranks)
        victims = [ranks[script.victim]] if script.fault in ("exception", "kill") else ranks
        dead = [] if script.fault == "exception" else victims
        pages = {life: self._copy_of(life.page) for life in dead}
        if script.fault == "new start":
            self._memory.mark_stale()  # a rank may have given up its shard
            self._wait(lambda: not self._memory.submitted(), "the writer", poll_s=0.002)
        for life in victims:
            life.process.send(DIE if dead else RAISE)
        others = [life for life in ranks if life not in victims]
        for life in others:
            life.process.send(GO_ON if script.others_go_on else WAIT)
        if script.others_go_on:
            end_s = time.monotonic() + NOTICE_S
            is_over = lambda: time.monotonic() > end_s  # noqa: E731
            self._wait(lambda: _all_left(others) or is_over(), "the others", poll_s=0.005)
        self._abort(ranks)
        self._end(dead, wire.EndScript(1, "", True))
        if script.fault == "new start":
            return self._start_again()
        new = [self._launch(life.process) if life in dead else life for life in ranks]
        self._start_until_restored(new, lambda: self._resume(new, [*map(pages.get, ranks)]))
        return new

    def _start_until_restored(self, ranks: list[Life], start: Callable[[], None]) -> None:
        """Start up to three generations, as the coordinator would.

        Only a restore finds out that an arena was written to, that the replicas have differed, or
        that the code before the batches writes.
        """
        start()
        for _ in range(2):
            self._wait(lambda: _have_left(ranks), "the restore")
            failures = [failure for life in ranks if (failure := life.last(ev.WorkerFailed))]
            if any(failure.error.type_name.endswith("CheckpointMissing") for failure in failures):
                self._abort(ranks)
                start()

    def _resume(self, ranks: list[Life], old_pages: list[Page | None]) -> None:
        """Start the next generation. `old_pages` has the page of each rank that has died."""
        point = self._resume_point(ranks)
        pages = [page if page and page.kept(point.step) else None for page in old_pages]
        for page in filter(None, pages):
            ranks[0].tell(wire.LendRecords(point.step), page)
        self._start(self._generation + 1, ranks, point, pages)

    def _resume_point(self, ranks: list[Life]) -> ResumePoint:
        """Return the newest step that the node has. A job without one begins again."""
        of_node = [*self._memory.checkpoints(), *self._arenas.orphans().values()]
        held = [((0, len(ranks) - 1), in_runs(copy.label for copy in of_node))]
        for rank, life in enumerate(ranks):
            copies = report.state_copies if (report := life.last(REPORTS)) else ()
            held.append(alone(rank, tuple(copy.of(self._generation) for copy in copies)))
        choice, self._seen.source = choose_copies(held), "beginning"
        if choice is not None:
            labels = [label for _, label in choice.labels]
            self._seen.source = max(labels, key=lambda label: label.distance).source
        return newest_resume_point(held, committed_step=0, persisted_step=None) or BEGINNING

    def _start_again(self) -> list[Life]:
        """Start the job on a node that has nothing but the checkpoint directory."""
        self._make_node(0)
        ranks = [self._launch(process) for process in self._processes]
        self._wait(lambda: ranks[0].last(ev.WorkerReady), "the look at the disk")
        step = ranks[0].last(ev.WorkerReady).persisted_step
        self._seen.source = "disk" if step else "beginning"
        point = ResumePoint(ResumeKind.DISK, step, is_start=True) if step else BEGINNING
        generations = itertools.count()
        self._start_until_restored(ranks, lambda: self._start(next(generations), ranks, point))
        return ranks

    def _copy_of(self, page: Page) -> Page:
        copy, end = self._exit.enter_context(closing(Page.create())), 0
        with suppress(OSError):  # the file has no further data
            while True:
                start = os.lseek(page.fd, end, os.SEEK_DATA)
                end = os.lseek(page.fd, start, os.SEEK_HOLE)
                os.pwrite(copy.fd, os.pread(page.fd, end - start, start), start)
        return copy

    # ------------------------------------------------------------ the work of an agent

    def _make_node(self, every: int) -> None:
        """Create the memory of a node, and the settings of its workers."""
        self._memory = self._exit.enter_context(closing(NodeMemory.create()))
        self._arenas, options = NodeArenas.create(), None
        self._exit.callback(os.close, self._arenas.fd)
        if self._script.fault == "new start":
            options = startup.CheckpointOptions(str(self._directory / "checkpoints"), every)
            if every:
                self._exit.enter_context(writer_of(self._memory))
                self._exit.callback(self._memory.mark_stale)
        self._settings = startup.WorkerSettings(
            options,
            memory_path=f"/proc/{os.getpid()}/fd/{self._memory.fd}",
            memory_every=self._script.checkpoint_every,
            arenas_path=f"/proc/{os.getpid()}/fd/{self._arenas.fd}",
            checks_finite=True,
        )

    def _launch(self, process: RankProcess, *, has_fault: bool = False) -> Life:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        page = self._exit.enter_context(closing(Page.create()))
        order = {
            "environment": startup.as_variable(self._settings),
            "has_fault": has_fault,
            "is_late": self._script.is_copy_late,
            "completes_copies": self._script.fault == "new start",
        }
        with theirs:
            process.send(self._order | order, theirs.fileno(), page.fd)
        self._lives.append(Life(process, self._exit.enter_context(ours), page))
        return self._lives[-1]

    def _start(
        self,
        generation: int,
        ranks: list[Life],
        point: ResumePoint,
        predecessors: list[Page | None] | None = None,
    ) -> None:
        listener = socket.create_server(("127.0.0.1", 0))
        address, size = listener.getsockname(), len(ranks)
        with without_name_servers():
            options = {"wait_for_workers": False, "master_listen_fd": listener.detach()}
            self._stores.append(dist.TCPStore(*address, is_master=True, **options))
        self._generation = generation
        self._memory.enter(generation)
        for rank, life in enumerate(ranks):
            life.messages.clear()
            variables = {"RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": str(size)}
            start = wire.Start(
                generation, rank, rank, size, *address, point, variables, size, seed=1
            )
            life.tell(start, predecessors[rank] if predecessors else None)

    def _abort(self, ranks: list[Life]) -> None:
        for life in ranks:
            life.tell(wire.Abort(self._generation, "the script has its fault"))
            life.process.send(WAIT)  # it may come to the line of the fault only now
        self._wait(lambda: _all_left(ranks), "the reports")

    def _end(self, ranks: list[Life], order: wire.Message) -> None:
        for life in ranks:
            life.tell(order)
        self._wait(lambda: all("result" in life.said for life in ranks), "the end of the script")
        self._lives = [life for life in self._lives if life not in ranks]

    def _wait(self, condition: Callable[[], Any], what: str, poll_s: float = 0.5) -> None:
        """Receive messages until the condition holds."""
        deadline = Deadline(WAIT_S)
        while not condition():
            if deadline.has_passed():
                for life in self._lives:
                    os.kill(life.process.pid, STACKS_SIGNAL)
                time.sleep(0.5)
                raise Broken(f"waited in vain for {what}")
            lives = [life for life in self._lives if "result" not in life.said]
            sockets = [one for life in lives for one in (life.socket, life.process.channel) if one]
            ready = select.select(sockets, [], [], poll_s)[0]
            for life in lives:
                _receive(life, ready)


def _receive(life: Life, ready: list[socket.socket]) -> None:
    with suppress(ConnectionError):  # the life has ended before it has read all orders
        if life.socket in ready and (data := life.socket.recv(wire.MAX_MESSAGE_BYTES)):
            life.messages.append(wire.decode_from_worker(data))
    if life.process.channel in ready:
        data = b""
        with suppress(ConnectionError):
            data = life.process.channel.recv(100_000)
        if not data:
            raise Broken("a process has ended")
        life.said |= json.loads(data)


def _all_left(ranks: list[Life]) -> bool:
    return all(life.last(REPORTS) for life in ranks)


def _have_left(ranks: list[Life]) -> bool:
    """Return whether all ranks have returned, or one of them has failed."""
    return _all_left(ranks) or any(life.last(ev.WorkerFailed) for life in ranks)
