"""`WorkerProcess`, a worker as the agent sees it, and `ZygoteChannel`, the agent's connection to
the zygote.

Both stay valid after the process behind them has ended. Signals are sent through a pidfd, so they
can never reach another process that got the same pid. The heartbeat page outlives its worker. Only
the zygote, which is the parent of all workers, reports that a worker has ended. A closed socket
does not show it, because a forked data-loader process may still hold the socket open.
"""

import errno
import os
import select
import signal
import socket
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from resilient.core.protocol import wire
from resilient.core.protocol.model import Slot, Worker
from resilient.core.protocol.page import Page
from resilient.core.stderr import write
from resilient.core.system_calls import pidfd_open, pidfd_send_signal
from resilient_run.core.threads import in_thread
from resilient_run.core.workers.logs import WorkerLogs
from resilient_run.core.zygote import zygote as zg

SEND_TIMEOUT_S = 5.0
END_TIMEOUT_S = 5.0


class Renewal(NamedTuple):
    """A `wire.Renew` with its files."""

    environment: dict[str, str]
    fds: list[int]


@dataclass
class WorkerProcess:
    """One worker, from the request to fork it until it is reaped.

    Attributes:
        slot: None for a spare.
        pid, pidfd: None until the zygote has answered.
        ready: it has reached the train function, or waits for a rank in its preamble.
        observed: it writes its stacks when it gets the signal for that. A command (`--no-python`)
            does not.
        is_silent: its end of the socket is closed, so no message can come any more.
        collective: its answer to the last `wire.FindCollective`; None until it has answered.
        request: that with which its first process was forked.
        renewal: a new process continues as this worker when the present one has ended.
        must_end: the agent has begun to end the worker, so it gets no new process.
        is_terminated: the agent has killed the worker on behalf of a SIGTERM.
        outlives_job: a service takes it over after the job, so the agent does not kill it.
        listener: takes its messages and its exit event, if the job is to hear nothing of it.
    """

    worker: Worker
    slot: Slot | None
    page: Page
    logs: WorkerLogs
    socket: socket.socket
    pid: int | None = None
    pidfd: int | None = None
    ready: bool = False
    observed: bool = True
    is_silent: bool = False
    collective: str | None = None
    request: zg.Fork | None = None
    renewal: Renewal | None = None
    must_end: bool = False
    is_terminated: bool = False
    outlives_job: bool = False
    listener: Callable[[object], None] | None = None

    def send(self, message: wire.Message, fds: tuple[int, ...] = ()) -> bool:
        """Send a message. Return False if the worker has ended, or if its socket is full because it
        does not read."""
        try:
            socket.send_fds(self.socket, [wire.encode(message)], fds)
        except BrokenPipeError, ConnectionResetError, BlockingIOError:
            return False
        return True

    def receive(self) -> wire.FromWorker | None:
        """Return the next message, or None if there is none now.

        An event always gets the name of this worker, whatever name the worker has put into it.

        Raises:
            WireError: the worker has sent something that is not a message.
        """
        try:
            data, fds, flags, _ = socket.recv_fds(self.socket, zg.MAX_DATAGRAM_BYTES, 4)
        except BlockingIOError, ConnectionResetError:
            return None
        if not data:
            self.is_silent = True
            return None
        message = wire.decode_from_worker(data)
        if isinstance(message, wire.Renew):
            self.renewal = Renewal(message.environment, fds)
            self.must_end |= bool(flags & socket.MSG_CTRUNC)  # no file descriptor was left
        return replace(message, worker=self.worker) if hasattr(message, "worker") else message

    @property
    def is_running(self) -> bool:
        """Whether the process is known to exist, and so may still own its GPU."""
        if self.pidfd is None:
            return False
        poll = select.poll()
        poll.register(self.pidfd, select.POLLIN)
        return not poll.poll(0)

    def kill(self, signum: int = signal.SIGKILL) -> None:
        """Send a signal to the worker alone. The zygote kills what a dead worker has left
        behind."""
        if self.pidfd is not None:
            try:
                pidfd_send_signal(self.pidfd, signum)
            except ProcessLookupError:
                pass

    def kill_group(self) -> None:
        """Kill the process group of the worker, after the zygote, which usually does this, has
        ended."""
        if self.pid is not None:
            assert self.pid > 1, self.pid
            try:
                os.killpg(self.pid, signal.SIGKILL)
            except ProcessLookupError, PermissionError:
                pass

    def close(self) -> None:
        """Close the socket and the pidfd. The page stays open, because the next worker of the rank
        may need it."""
        self.socket.close()
        self.forget_process()

    def forget_process(self) -> None:
        """Close the files that belong to a process which has ended."""
        for fd in self.pidfd, *(self.renewal.fds if self.renewal else ()):
            if fd is not None:
                os.close(fd)
        self.pidfd = self.renewal = None


def _open_stacks(logs: WorkerLogs) -> int:
    try:
        return os.open(logs.stacks, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    except OSError:  # the disk is full; start the worker anyway
        return os.open(os.devnull, os.O_WRONLY)


class ZygoteChannel:
    """The agent's end of the connection to the zygote.

    It never blocks, except while the zygote has too many unread requests.

    Only `receive` tells that the zygote is lost. This includes a zygote that has not read any
    request for SEND_TIMEOUT_S. A request to a lost zygote has no effect.

    Attributes:
        is_warm: the present zygote has said that it can fork workers.
    """

    def __init__(self, pid: int, channel: socket.socket) -> None:
        assert pid > 1, pid
        self.pid = pid
        self.socket = channel
        self.is_warm = False
        channel.setblocking(False)
        self._started: list[subprocess.Popen[bytes]] = []  # a freed one could reap its process

    def reopen(self) -> socket.socket:
        """Continue with a new socket, after the zygote was killed. Return its other end."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        ours.setblocking(False)
        self.socket.close()
        self.socket, self.is_warm = ours, False
        return theirs

    def start_again(self, launch: zg.Launch, theirs: socket.socket) -> None:
        """Start a zygote at the result of `reopen`, after the last one was killed.

        Raises:
            OSError: no process can be started. Nothing has changed then.
        """
        self._started.append(zg.start_again(launch, theirs))
        in_thread(os.waitpid, self.pid, 0)  # a driver may delay its end
        self.pid = self._started[-1].pid

    def fork(
        self,
        worker: Worker,
        slot: Slot | None,
        environment: Mapping[str, str | None],
        logs: WorkerLogs,
        *,
        attach: bool,
        is_late: bool,
    ) -> WorkerProcess:
        """Ask the zygote for a worker. It replies with `Forked`, and later with `Exited`.

        Args:
            attach: give the worker a socket, a heartbeat page and a stacks file. A command gets
                none.
            is_late: see `Handover`.

        Raises:
            OSError: this machine has no file descriptor or memory left for the worker.
        """
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        ours.setblocking(False)
        local_rank = None if slot is None else slot.local_rank
        request = zg.Fork(
            worker.number, dict(environment), logs.stdout, logs.stderr, local_rank, is_late
        )
        stacks_fd = _open_stacks(logs)
        try:
            page = Page.create(f"worker-{worker.number}")
            self.send(request, [theirs.fileno(), page.fd, stacks_fd] if attach else [])
        finally:
            theirs.close()
            os.close(stacks_fd)
        return WorkerProcess(worker, slot, page, logs, ours, observed=attach, request=request)

    def fork_again(self, process: WorkerProcess) -> None:
        """Ask for the new process of a worker with a `renewal`. See `fork` for the rest."""
        assert process.request is not None and process.renewal is not None
        variables, (theirs, *continuation) = process.renewal
        request = replace(
            process.request,
            environment=process.request.environment | variables,
            local_rank=process.slot.local_rank if process.slot else None,
            is_late=True,
        )
        stacks_fd = _open_stacks(process.logs)
        try:
            self.send(request, [theirs, process.page.fd, stacks_fd, *continuation])
        finally:
            os.close(stacks_fd)
        process.forget_process()
        process.pid = None

    def fork_helper(
        self, request: zg.ForkModule | zg.ForkStore, fds: Sequence[int] = (), message: bytes = b""
    ) -> socket.socket:
        """Ask the zygote for a helper process. Return a socket that reads EOF when it exits.

        Args:
            fds: the files that the helper gets after its end of this socket.
            message: waits for the helper in the socket.
        """
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with ours, theirs:
            if message:
                ours.send(message, socket.MSG_DONTWAIT)
            self.send(request, [theirs.fileno(), *fds])
            return ours.dup()

    def send(self, request: zg.Request, fds: Sequence[int] = ()) -> None:
        data = zg.encode(request)
        try:
            try:
                socket.send_fds(self.socket, [data], fds)
            except BlockingIOError:
                # The zygote takes about 10 ms for each new worker, so many requests at once fill
                # the socket.
                room = select.poll()
                room.register(self.socket, select.POLLOUT)
                room.poll(1000 * SEND_TIMEOUT_S)
                socket.send_fds(self.socket, [data], fds)
        except OSError:
            with suppress(OSError):
                self.socket.shutdown(socket.SHUT_RDWR)

    def receive(self) -> tuple[zg.Reply, list[int]] | None:
        """Return the next reply and its file descriptors, or None if there is none now.

        Raises:
            ConnectionError: the zygote has ended.
            OSError: this process has no free file descriptor for the reply.
        """
        try:
            data, fds, flags, _ = socket.recv_fds(self.socket, zg.MAX_DATAGRAM_BYTES, 4)
        except BlockingIOError:
            return None
        except OSError as error:
            raise ConnectionError(str(error)) from error
        if not data:
            raise ConnectionError("the process that starts the workers has ended")
        if flags & socket.MSG_CTRUNC:
            raise OSError(errno.EMFILE, "no file descriptor is left for a new worker")
        return zg.decode_reply(data), fds

    def close(self) -> None:
        """End the zygote, and with it every worker.

        The zygote ends when its socket closes. After END_TIMEOUT_S, it is killed.
        """
        self.socket.close()
        os.kill(self.pid, signal.SIGCONT)  # it may be stopped
        pidfd = pidfd_open(self.pid)
        try:
            poll = select.poll()
            poll.register(pidfd, select.POLLIN)
            if not poll.poll(1000 * END_TIMEOUT_S):
                os.kill(self.pid, signal.SIGKILL)
            if poll.poll(1000 * END_TIMEOUT_S):
                os.waitpid(self.pid, 0)
            else:  # a file system or a driver blocks it
                write(f"resilient-run: its helper process {self.pid} does not end after SIGKILL")
        finally:
            os.close(pidfd)
