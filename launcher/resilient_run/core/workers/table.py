"""The process table of a node: has the zygote fork the workers, kills them, and notices their end.

It knows nothing of ranks or generations. A recovery never waits for a timer or for polling here:
the zygote reports the end of a process, and messages arrive through sockets.
"""

import asyncio
import os
import signal
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from resilient.core.host_memory import num_oom_kills
from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.activity import Activity
from resilient.core.protocol.footprint import Footprint
from resilient.core.protocol.model import Slot, Worker
from resilient_run.core.agent_options import AgentOptions
from resilient_run.core.workers import diagnostics, stacks
from resilient_run.core.workers.logs import WorkerLogs
from resilient_run.core.workers.process import WorkerProcess, ZygoteChannel
from resilient_run.core.zygote import scratch
from resilient_run.core.zygote import zygote as zg

DYING_POLL_S = 0.1
ZYGOTE_TIMEOUT_S = 10.0
"""If the zygote needs longer to fork or reap a worker, it counts as lost."""
SWEEP_DELAY_S = 1.0
"""Seconds from the end of a worker until its temporary files are removed."""


class TableCallbacks(NamedTuple):
    """The functions through which the table reports.

    Attributes:
        on_message: takes each message of a worker.
        on_exit: takes a worker that has been reaped and removed, and its exit event.
        on_import_error: takes the reason why a zygote cannot fork workers.
        has_rank: returns whether a worker is a member of the newest generation.
        lost: is called when the zygote has ended or does not answer.
        fail: takes an error that ends this node.
        say: prints one line for the user.
    """

    on_message: Callable[[WorkerProcess, wire.FromWorker], None]
    on_exit: Callable[[WorkerProcess, ev.WorkerExited], None]
    on_import_error: Callable[[str], None]
    has_rank: Callable[[Worker], bool]
    lost: Callable[[], None]
    fail: Callable[[Exception], None]
    say: Callable[[str], None]


class ProcessTable(Mapping[Worker, WorkerProcess]):
    """Every worker of this node, from the request to fork it until it is reaped.

    Attributes:
        logs: the log files of every worker that was ever started on this node.
        footprint: the resources of a rank, on which the time for its end depends.
        is_warm: is done when the present zygote can fork workers. `watch_zygote` sets it.
        has_zygote: False between the loss of a zygote and the start of the next one.
    """

    def __init__(
        self, options: AgentOptions, zygote: ZygoteChannel, callbacks: TableCallbacks
    ) -> None:
        self._options, self._zygote, self._callbacks = options, zygote, callbacks
        self._processes: dict[Worker, WorkerProcess] = {}
        self.logs: dict[Worker, WorkerLogs] = {}
        self.footprint = Footprint()
        self.is_warm: asyncio.Future[None]
        self.has_zygote = True
        self._zygote_timers: dict[Worker, asyncio.TimerHandle] = {}
        self._kill_when_forked: set[Worker] = set()
        self._dying: set[Worker] = set()  # their parent is dead, so nobody reports their end
        self._all_gone: asyncio.Future[None] | None = None
        self._num_oom_kills = num_oom_kills()

    def __getitem__(self, worker: Worker) -> WorkerProcess:
        return self._processes[worker]

    def __iter__(self) -> Iterator[Worker]:
        return iter(self._processes)

    def __len__(self) -> int:
        return len(self._processes)

    def pids(self) -> list[int]:
        """Return the pids of all workers. Can be called from any thread."""
        return [process.pid for process in list(self._processes.values()) if process.pid]

    @property
    def _loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()

    # ------------------------------------------------------------ requests

    def fork(
        self,
        worker: Worker,
        slot: Slot | None,
        environment: Mapping[str, str | None],
        logs: WorkerLogs,
        *,
        is_late: bool,
    ) -> WorkerProcess:
        """Ask the zygote for a worker. For the arguments and errors, see `ZygoteChannel.fork`."""
        attach = self._options.launch.kind != "command"
        process = self._zygote.fork(worker, slot, environment, logs, attach=attach, is_late=is_late)
        self.add(process)
        self._expect_reply(worker)
        return process

    def add(self, process: WorkerProcess) -> None:
        """Watch a worker of this zygote."""
        self._processes[process.worker], self.logs[process.worker] = process, process.logs
        self._loop.add_reader(process.socket, self._on_worker, process)
        if process.pidfd is not None:
            self._loop.add_reader(process.pidfd, self._on_ended, process.worker, process.pidfd)

    def send(self, worker: Worker, message: wire.Message, fds: tuple[int, ...] = ()) -> None:
        """Send a message to a worker, unless it has ended."""
        if (process := self._processes.get(worker)) is not None:
            process.send(message, fds)

    def kill(self, worker: Worker) -> None:
        """Kill a worker, as soon as it has been forked."""
        if (process := self._processes.get(worker)) is None:
            return
        process.must_end = True
        if process.pidfd is None:
            self._kill_when_forked.add(worker)
        else:
            process.kill()

    def terminate(self, worker: Worker, signum: int) -> None:
        """Send the process group of a worker a signal that should end it."""
        if worker in self._processes:
            self._processes[worker].must_end = True
            self._zygote.send(zg.SignalGroup(worker.number, signum))
            if diagnostics.is_stopped(self._processes[worker].pid):  # the signal would wait
                self._zygote.send(zg.SignalGroup(worker.number, signal.SIGCONT))

    def forward(self, signum: int) -> None:
        """Send SIGUSR1 or SIGUSR2 to every worker."""
        for process in self._processes.values():
            process.kill(signum)

    # ------------------------------------------------------------ the end of the job

    @property
    def _kill_timeout_s(self) -> float:
        return self.footprint.end_s(self._options.config.kill_timeout_s)

    async def wait_all_gone(self) -> bool:
        """Kill all workers that do not outlive the job. Return whether they have ended in time."""
        for worker, process in sorted(self._processes.items()):
            if not _stays(process):
                self.kill(worker)
        if not self.has_zygote:
            # The workers were killed, but without the zygote, nobody reports their end.
            return False
        if not self._are_all_gone():
            self._all_gone = self._loop.create_future()
            await asyncio.wait([self._all_gone], timeout=self._kill_timeout_s)
        return self._are_all_gone()

    def _are_all_gone(self) -> bool:
        return all(map(_stays, self._processes.values()))

    def detach(self) -> list[WorkerProcess]:
        """Stop watching the zygote, and remove and return the workers that outlive the job."""
        self._unwatch_zygote()
        staying = [process for process in self._processes.values() if _stays(process)]
        for process in staying:
            assert process.pidfd is not None
            self._loop.remove_reader(process.socket)
            self._loop.remove_reader(process.pidfd)
            del self._processes[process.worker]
        return staying

    # ------------------------------------------------------------ the zygote

    def watch_zygote(self) -> asyncio.Future[None]:
        """Begin to read the replies of the zygote, and return `is_warm`."""
        self.is_warm = self._loop.create_future()
        if self._zygote.is_warm:
            self.is_warm.set_result(None)
        self._loop.add_reader(self._zygote.socket, self._on_zygote)
        return self.is_warm

    def _unwatch_zygote(self) -> None:
        self._loop.remove_reader(self._zygote.socket)
        while self._zygote_timers:
            self._zygote_timers.popitem()[1].cancel()

    def kill_without_zygote(self) -> None:
        """Kill what the workers have started, after the zygote has ended or has stopped answering.

        The workers themselves die with the zygote.
        """
        # It may only be stopped. It was not reaped yet, so the pid is still its own.
        os.kill(self._zygote.pid, signal.SIGKILL)
        for process in self._processes.values():
            process.kill_group()
        self.has_zygote = False
        self._unwatch_zygote()

    def expect_zygote(self) -> asyncio.Future[None]:
        """Go on after `ZygoteChannel.reopen`, and return `is_warm`."""
        self.has_zygote = True
        self._note_dying(self._processes)
        if self.is_warm.done():  # otherwise the agent still waits for the first zygote
            self.is_warm = self._loop.create_future()
        self._loop.add_reader(self._zygote.socket, self._on_zygote)
        return self.is_warm

    def _note_dying(self, workers: Iterable[Worker]) -> None:
        if not self._dying:
            by_s = time.monotonic() + self._kill_timeout_s
            self._loop.call_soon(self._report_dying, by_s)
        self._dying.update(workers)

    def _report_dying(self, by_s: float) -> None:
        """Report the ends of the workers whose parent has died, together if possible.

        Only then does the first report show all the memory that they leave. The spares come first,
        or the job would give them ranks.
        """
        ended = [worker for worker in sorted(self._dying) if not self._processes[worker].is_running]
        if len(ended) == len(self._dying) or time.monotonic() >= by_s:
            self._dying.difference_update(ended)
            for worker in sorted(ended, key=self._callbacks.has_rank):
                self._on_exited(worker.number, -signal.SIGKILL, "", with_zygote=True)
        if self._dying:
            self._loop.call_later(DYING_POLL_S, self._report_dying, by_s)

    def _expect_reply(self, worker: Worker) -> None:
        """Limit the time for a reply about this worker, unless the zygote still imports."""
        if self._zygote.is_warm and worker not in self._dying:
            timer = self._loop.call_later(ZYGOTE_TIMEOUT_S, self._callbacks.lost)
            self._zygote_timers[worker] = timer

    def _on_zygote(self) -> None:
        try:
            while (received := self._zygote.receive()) is not None:
                reply, fds = received
                if isinstance(reply, zg.ImportsDone):
                    self._on_imports_done(reply)
                elif isinstance(reply, zg.Forked):
                    self._on_forked(reply, fds[0])
                elif self._processes[worker := Worker(self._options.node, reply.number)].is_running:
                    self._note_dying([worker])  # the successor of the zygote has died
                else:
                    self._on_exited(reply.number, reply.status, reply.note)
        except ConnectionError:
            self._callbacks.lost()
        except OSError as error:
            self._callbacks.fail(error)

    def _on_imports_done(self, reply: zg.ImportsDone) -> None:
        if reply.error:
            self._callbacks.on_import_error(reply.error)
        elif not self.is_warm.done():
            self._zygote.is_warm = True
            self.is_warm.set_result(None)
            for worker in self._processes:
                self._expect_reply(worker)

    def _on_forked(self, reply: zg.Forked, pidfd: int) -> None:
        worker = Worker(self._options.node, reply.number)
        process = self._processes[worker]
        process.pid, process.pidfd = reply.pid, pidfd
        if timer := self._zygote_timers.pop(worker, None):
            timer.cancel()
        self._loop.add_reader(pidfd, self._on_ended, worker, pidfd)
        if worker in self._kill_when_forked:
            self._kill_when_forked.discard(worker)
            process.kill()

    # ------------------------------------------------------------ the workers

    def _on_worker(self, process: WorkerProcess) -> None:
        try:
            while (message := process.receive()) is not None:
                self._callbacks.on_message(process, message)
        except wire.WireError as error:
            self._callbacks.say(f"worker {process.worker.number}: {error}")
        if process.is_silent:  # otherwise the event loop would call this method again and again
            self._loop.remove_reader(process.socket)

    def _on_ended(self, worker: Worker, pidfd: int) -> None:
        """Handle the end of a worker that Linux has reported.

        Only the zygote knows the exit status, so the worker stays in `processes` until the zygote
        reports.
        """
        self._loop.remove_reader(pidfd)
        self._expect_reply(worker)

    def _on_exited(self, number: int, status: int, note: str, *, with_zygote: bool = False) -> None:
        worker = Worker(self._options.node, number)
        process = self._processes[worker]
        self._on_worker(process)  # first handle the messages that the worker sent before it ended
        if timer := self._zygote_timers.pop(worker, None):
            timer.cancel()
        if process.pidfd is not None:
            self._loop.remove_reader(process.pidfd)
        if self._renew(process):
            return
        del self._processes[worker]
        self._loop.remove_reader(process.socket)
        if process.is_terminated and status == -signal.SIGKILL:
            status = -signal.SIGTERM
        place = stacks.place_of_crash(process.logs.stacks) if status else ""
        notes = note, place and f"crashed at {place}", self._diagnose(process, status)
        event = exit_event(process, status, "\n".join(filter(None, notes)))
        process.close()
        # Remove the temporary files later. This must not delay a recovery, and processes that the
        # worker has started may still need a moment to die.
        path = scratch.of_worker(self._options.launch.scratch, number)
        self._loop.call_later(SWEEP_DELAY_S, scratch.remove_of_worker, path)
        self._callbacks.on_exit(process, replace(event, place=place, with_zygote=with_zygote))
        if self._all_gone is not None and not self._all_gone.done() and self._are_all_gone():
            self._all_gone.set_result(None)

    def _renew(self, process: WorkerProcess) -> bool:
        """Give a worker the new process that it has asked for. Return whether the worker lives on.

        The old process is reaped by now, so its GPU is free, and its memory has no owner.
        """
        if process.renewal is None or process.must_end:
            return False
        try:
            self._zygote.fork_again(process)
        except OSError:  # the job replaces the worker like a dead one
            return False
        self._expect_reply(process.worker)
        return True

    def _diagnose(self, process: WorkerProcess, status: int) -> str:
        """Return notes for the user that help to find out why a worker has failed."""
        if status == 0:
            return ""
        lines = []
        if status == -signal.SIGKILL and self._num_oom_kills is not None:
            now = num_oom_kills()
            if now is not None and now > self._num_oom_kills:
                lines.append(
                    "out of memory: the kernel's OOM killer has killed a process of this cgroup"
                )
                self._num_oom_kills = now
        last = process.logs.last_lines()
        if last:
            lines.append(f"the last lines of {process.logs.stderr}:\n{last}")
        if stacks.size(process.logs.stacks) > 0:
            lines.append(f"stacks: {process.logs.stacks}")
        return "\n".join(lines)


def _stays(process: WorkerProcess) -> bool:
    return process.outlives_job and process.pidfd is not None and not process.must_end


def exit_event(process: WorkerProcess, status: int, note: str) -> ev.WorkerExited:
    """Return the exit event of a worker. The heartbeat page still shows its last step."""
    reading = process.page.read()
    return ev.WorkerExited(
        process.worker,
        status,
        step=reading.step,
        durable_step=reading.durable_step,
        age_s=reading.fault_age_s(time.monotonic_ns()),
        note=note,
        error=diagnostics.read_error_file(process.logs.error_file) if status > 0 else None,
        optimizer_steps=reading.ticks if reading.generation < 0 else None,
        in_section=reading.activity == Activity.SECTION,
    )
