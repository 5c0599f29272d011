"""The server of a rendezvous, for `--rdzv-backend c10d`. It runs in the agent at the endpoint.

The server keeps the state of the job in a `JobStore`. Each request of a client is one call
of the store, in the order of arrival. Every change goes to the end of a log, and each client reads
the log at its own pace. After a lost connection, a client continues at its last position. The log
is limited, so a client that is too far behind gets the message `TooOld`. There are two logs.
One has the whole stream for the leader, and the other one has the parts for all nodes.

A clock of the server decides when a lease ends. If this process is stopped for a while, its clock
advances by half a second at most. So the server reads the renewals that have arrived in the
meantime before any lease can end. Because of this, a lease may last longer than its time, but never
shorter.

Only agents that pass the handshake (handshake.py) are clients. The server never executes what a
client sends, and invalid data ends the connection.
"""

import asyncio
import errno
import secrets
import socket
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from resilient.core.protocol.wire import WireError
from resilient.errors import ConfigError, RendezvousError
from resilient_run.core.decisions.cluster.job_store import Candidacy, JobStore
from resilient_run.core.decisions.cluster.parts import Parts
from resilient_run.core.rendezvous import (
    Change,
    JobSpec,
    LeaderChanged,
    Lease,
    NodeGone,
    codec,
)
from resilient_run.core.rendezvous.tcp import protocol as tcp
from resilient_run.core.rendezvous.tcp.handshake import ConnectionLimiter, accept_from_job, job_key
from resilient_run.core.waits import within

TICK_S = 0.25
HELLO_S = 10.0
FLUSH_S = 1.0
IDLE_S = 60.0
"""A client sends something at least every ten seconds. After this time without data, its connection
is closed."""

MAX_LOG_CHANGES = 50_000
MAX_LOG_BYTES = 64 * 2**20
MAX_CHANGES_PER_FRAME = 10_000
MAX_WAITING_ANSWERS = 1000


@dataclass(eq=False)
class _Session:
    """The state of a client that survives a lost connection.

    candidacies: the campaigns of the client, by the id of the request.
    """

    attempt: int = -1
    client: _Client | None = None
    candidacies: dict[int, Candidacy] = field(default_factory=dict)


class Server:
    """Serves one job to its nodes.

    Args:
        hosts: the numeric addresses of this machine on which to listen. Empty: all, IPv4 and IPv6.
        port: 0: any free port.
        secret: the secret of the job. b"": there is none, and clients only need the id of the job.
        spec: see JobSpec. None: the first client sets it.
        ttl_s: the time that a lease lasts without a renewal.
        say: prints one line for the user.
    """

    def __init__(
        self,
        hosts: Sequence[str],
        port: int,
        run_id: str,
        *,
        secret: bytes = b"",
        spec: JobSpec | None = None,
        ttl_s: float = 10.0,
        say: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.hosts, self.port, self.ttl_s = hosts, port, ttl_s
        self.key = job_key(secret, run_id, tcp.PURPOSE)
        self.limiter = ConnectionLimiter(say)
        self.instance = secrets.token_hex(8)
        self.store = JobStore(ttl_s, spec, size_of=tcp.num_bytes_of)
        self.whole_log, self.log_of_parts = Log(), Log()
        self._sessions: dict[str, _Session] = {}
        self._clients: set[_Client] = set()
        self._clock_s = 0.0
        self._node_left = asyncio.Event()  # is set when a node has left
        self._is_closing = False
        self._server: asyncio.Server | None = None
        self._clock_updated_s = 0.0

    async def start(self) -> None:
        """Start to listen. Raise OSError if the port is in use, or if the address is not one of
        this machine."""
        loop = asyncio.get_running_loop()
        self._clock_updated_s = loop.time()
        self.store.follow(self._on_change)
        self.store.follow_parts(self._on_parts)
        if self.hosts:
            where: dict[str, Any] = {"host": self.hosts, "port": self.port}
        else:
            where = {"sock": _listen_everywhere(self.port)}
        self._server = await self.limiter.open(self._receive, **where)
        self.port = self._server.sockets[0].getsockname()[1]
        self._ticking = loop.create_task(self._tick())

    async def close(self, *, wait_s: float = 10.0) -> None:
        """Stop the server.

        If the job has ended, first wait until all nodes have left, but not longer than `wait_s`.
        The nodes must still read that the job has ended.
        """
        if self._server is None:
            return
        if self.store.closed is not None:
            try:
                await within(wait_s, self._wait_all_left())
            except TimeoutError:
                pass
        self._server.close()
        self._ticking.cancel()
        self._is_closing = True
        clients = list(self._clients)
        for client in clients:
            client.cancel()
        await asyncio.gather(*(client.ended.wait() for client in clients))

    async def _wait_all_left(self) -> None:
        while self.store.nodes:
            self._node_left.clear()
            await self._node_left.wait()

    @property
    def num_clients(self) -> int:
        return sum(client.session is not None for client in self._clients)

    # ------------------------------------------------------------ the clock of leases

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            self.store.expire(self.update_clock())
            for client in list(self._clients):
                if client.heard_s + IDLE_S < self._clock_s:
                    client.cancel()

    def update_clock(self) -> float:
        """Advance the clock of the leases and return its time in seconds. See the description of
        this module."""
        now_s = asyncio.get_running_loop().time()
        self._clock_s += min(now_s - self._clock_updated_s, 2 * TICK_S)
        self._clock_updated_s = now_s
        return self._clock_s

    # ------------------------------------------------------------ clients

    async def _receive(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        client = _Client(self, reader, writer, self.update_clock())
        self._clients.add(client)
        try:
            await client.serve()
        except TimeoutError, OSError, EOFError, WireError, asyncio.CancelledError:
            pass  # the client has gone, is not part of the job, or was disconnected
        finally:
            self._clients.discard(client)
            self._disconnect(client)
            if self._is_closing:
                await client.flush()
            writer.transport.abort()
            client.ended.set()

    def open_session(self, client: _Client, hello: tcp.Hello) -> _Session | None:
        """Return the session of a client that has sent a hello.

        Returns:
            None: the client already has a newer connection, or must wait for the next server.

        Raises:
            ConfigError: the client has other options than the server.
        """
        if hello.version != tcp.VERSION:
            raise ConfigError(
                f"the rendezvous uses version {tcp.VERSION} of the protocol, and this node uses "
                f"version {hello.version}. Install the same release on all nodes"
            )
        if hello.ttl_s != self.ttl_s:
            raise ConfigError(
                f"a lease lasts {self.ttl_s:g} s on the node that serves the rendezvous, and "
                f"{hello.ttl_s:g} s on this node. Give all nodes the same --rdzv-conf lease"
            )
        closed = self.store.closed
        if closed and closed.goes_on and hello.session not in self._sessions:
            return None
        self.store.agree(hello.spec)
        session = self._sessions.setdefault(hello.session, _Session())
        if hello.attempt <= session.attempt:
            return None
        if session.client is not None:
            session.client.cancel()
            self._disconnect(session.client)
            self._sessions[hello.session] = session
        session.attempt, session.client = hello.attempt, client
        return session

    def _disconnect(self, client: _Client) -> None:
        """Withdraw the open campaigns of a client whose connection has ended.

        If a campaign was successful, the session remembers it. The client may not know of it yet,
        and may still give up the leadership.
        """
        session = client.session
        if session is None or session.client is not client:
            return
        session.client = None
        for candidacy in list(session.candidacies.values()):
            if candidacy.term is None:
                self.store.withdraw(candidacy)
        self._remove_old_sessions()

    def _remove_old_sessions(self) -> None:
        """Remove the sessions that have no connection and do not hold the leadership."""
        for name, session in list(self._sessions.items()):
            if session.client is None and not any(
                self.store.leads(c.lease, c.term) for c in session.candidacies.values()
            ):
                del self._sessions[name]

    # ------------------------------------------------------------ the stream

    def _on_change(self, change: Change) -> None:
        self.whole_log.append(codec.encode(change))
        if isinstance(change, NodeGone):
            self._node_left.set()
        elif isinstance(change, LeaderChanged):
            self._remove_old_sessions()

    def _on_parts(self, parts: Parts) -> None:
        own = {node: codec.encode(part) for node, part in parts.own.items()}
        self.log_of_parts.append(b"" if parts.other is None else codec.encode(parts.other), own)

    def log_for(self, node: str | None) -> Log:
        """Return the log that has the stream of this node, or the whole stream for None."""
        return self.whole_log if node is None else self.log_of_parts

    def present(self, request: tcp.BeginWatch) -> list[bytes]:
        """Return everything that is there now for this watch, as encoded changes."""
        if request.node is None:
            return list(map(codec.encode, self.store.snapshot(reports=not request.only_looks)))
        found = (parts.of(request.node) for parts in self.store.snapshot_of_parts())
        return [codec.encode(part) for part in found if part is not None]


class _Entry(NamedTuple):
    """An encoded change, and what some nodes read in its place."""

    change: bytes
    own: Mapping[str, bytes]
    num_bytes: int


class Log:
    """The last changes of the stream, encoded.

    Positions count from 0. `end` is the position of the next change. The events in
    `readers` are set after each change.
    """

    def __init__(self, max_changes: int = MAX_LOG_CHANGES, max_bytes: int = MAX_LOG_BYTES) -> None:
        self._max_changes, self._max_bytes = max_changes, max_bytes
        self._changes: deque[_Entry] = deque()
        self.readers: set[asyncio.Event] = set()
        self._num_bytes = 0
        self.end = 0

    @property
    def begin(self) -> int:
        return self.end - len(self._changes)

    def append(self, change: bytes, own: Mapping[str, bytes] = {}) -> None:
        """Add a change. The nodes in `own` read their own parts instead."""
        self._changes.append(_Entry(change, own, len(change) + sum(map(len, own.values()))))
        self._num_bytes += self._changes[-1].num_bytes
        self.end += 1
        while len(self._changes) > self._max_changes or (
            self._num_bytes > self._max_bytes and len(self._changes) > 1
        ):
            self._num_bytes -= self._changes.popleft().num_bytes
        for reader in self.readers:
            reader.set()

    def frame(self, watch: int, first: int, node: str | None = None) -> tuple[bytes, int]:
        """Return a frame with the next changes from this position, and the position after them."""
        end = min(self.end, first + MAX_CHANGES_PER_FRAME)
        entries = (self._changes[place - self.end] for place in range(first, end))
        changes = tuple(entry.own.get(node or "", entry.change) for entry in entries)
        num = tcp.num_in_part(changes, 0)
        return tcp.frame(tcp.News(watch, first, changes[:num])), first + num


class _Client:
    """One connection of a client."""

    def __init__(
        self,
        server: Server,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        now_s: float,
    ) -> None:
        self.name = ""
        self.session: _Session | None = None
        self.heard_s = now_s
        self.ended = asyncio.Event()
        self._server, self._store = server, server.store
        self._reader, self._writer = reader, writer
        self._answers: deque[bytes] = deque()
        self._positions: dict[int, tuple[str | None, int]] = {}  # the node and its next position
        self._awake, self._has_room = asyncio.Event(), asyncio.Event()
        self._task = asyncio.current_task()

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def serve(self) -> None:
        """Answer requests until the client disconnects or sends invalid data."""
        with self._server.limiter.count_waiting(self._writer):
            if not await within(HELLO_S, self._shake_hands()):
                return
        sending = asyncio.ensure_future(self._send())
        try:
            while True:
                body = await tcp.read_frame(self._reader, tcp.MAX_REQUEST_BYTES)
                self.heard_s = self._server.update_clock()
                self._take(tcp.decode_from_client(body))
                # The client does not read its answers.
                while len(self._answers) > MAX_WAITING_ANSWERS:
                    self._has_room.clear()
                    await self._has_room.wait()
        finally:
            sending.cancel()
            for log in (self._server.whole_log, self._server.log_of_parts):
                log.readers.discard(self._awake)

    async def _shake_hands(self) -> bool:
        """Return whether this client belongs to the job, and open its session."""
        if not await accept_from_job(self._reader, self._writer, self._server.key):
            self._server.limiter.report_refused(self._writer)
            return False
        hello = tcp.decode_hello(await tcp.read_frame(self._reader, tcp.MAX_HELLO_BYTES))
        try:
            session = self._server.open_session(self, hello)
        except ConfigError as error:
            self._writer.write(tcp.frame(tcp.Unwelcome(str(error))))
            await self._writer.drain()
            self._writer.write_eof()
            await self._reader.read(1)  # wait until the client has read the reason
            return False
        if session is None:
            return False
        self.name, self.session = hello.session, session
        self._answer(tcp.Welcome(self._server.instance))
        return True

    # ------------------------------------------------------------ sending

    def _answer(self, message: tcp.TcpMessage) -> None:
        self._answers.append(tcp.frame(message))
        self._awake.set()

    async def _send(self) -> None:
        """Send the answers first, and then the new changes of each watch."""
        try:
            while True:
                await self._awake.wait()
                self._awake.clear()
                while data := self._next():
                    self._writer.write(data)
                    await self._writer.drain()
        except OSError:
            self.cancel()

    async def flush(self) -> None:
        """Send everything that is left, and close the connection. Wait for at most FLUSH_S."""
        while data := self._next():
            self._writer.write(data)
        self._writer.close()
        try:
            await within(FLUSH_S, self._writer.wait_closed())
        except TimeoutError, OSError:
            pass

    def _next(self) -> bytes:
        if self._answers:
            data = b"".join(self._answers)
            self._answers.clear()
            self._has_room.set()
            return data
        for watch, (node, place) in list(self._positions.items()):
            log = self._server.log_for(node)
            if place < log.begin:
                del self._positions[watch]
                return tcp.frame(tcp.TooOld(watch))
            if place < log.end:
                data, after = log.frame(watch, place, node)
                self._positions[watch] = node, after
                return data
        return b""

    def _begin_watch(self, request: tcp.BeginWatch) -> None:
        """Send everything that is there now, unless the watch continues. New changes follow."""
        log, after = self._server.log_for(request.node), request.after
        if after is None:
            self._send_present(request.watch, self._server.present(request), log.end)
            if request.only_looks:
                return
        elif not -1 <= after < log.end:
            raise WireError(f"the log has no position {after}")
        self._positions[request.watch] = request.node, log.end if after is None else after + 1
        log.readers.add(self._awake)
        self._awake.set()

    def _send_present(self, watch: int, changes: list[bytes], place: int) -> None:
        first = 0
        while True:
            num = tcp.num_in_part(changes, first)
            part = tuple(changes[first : first + num])
            first += num
            is_last = first == len(changes)
            self._answer(tcp.Present(watch, part, place if is_last else None))
            if is_last:
                break

    # ------------------------------------------------------------ requests

    def _take(self, message: tcp.FromClient) -> None:
        match message:
            case tcp.Ping():
                self._answer(tcp.Pong())
            case tcp.BeginWatch():
                self._begin_watch(message)
            case tcp.EndWatch(watch):
                self._positions.pop(watch, None)
            case tcp.Request(request_id, method):
                try:
                    value = self._carry_out(request_id, method, tcp.decode_arguments(message))
                except RendezvousError as error:
                    self._answer(tcp.refusal(request_id, error))
                else:
                    if value is not None:
                        self._answer(tcp.Done(request_id, value))

    def _carry_out(self, request_id: int, method: str, arguments: Sequence[Any]) -> int | None:
        """Call a method of the store. Return the value for the answer, or None if the method sends
        the answer itself. Raise RendezvousError if the store refuses the call."""
        store = self._store
        match method:
            case "register":
                return store.register(*arguments, owner=self.name, now_s=self.heard_s).incarnation
            case "keep_alive":
                store.keep_alive(self._lease(arguments[0]), self.heard_s)
            case "campaign":
                self._campaign(request_id, self._lease(arguments[0]))
                return None
            case "withdraw":
                assert self.session is not None
                candidacy = self.session.candidacies.pop(arguments[0], None)
                if candidacy is not None:
                    store.withdraw(candidacy)
            case _:  # `decode_arguments` has refused every method that a client may not call
                getattr(store, method)(self._lease(arguments[0]), *arguments[1:])
        return 0

    def _campaign(self, request_id: int, lease: Lease) -> None:
        """Begin a campaign, and answer the request when the campaign has ended."""
        session, store = self.session, self._store
        assert session is not None
        for number, known in list(session.candidacies.items()):
            if known.term is not None and not store.leads(known.lease, known.term):
                del session.candidacies[number]
        again = session.candidacies.get(request_id)
        # The answer was lost with an old connection.
        if again is not None and again.term is not None:
            self._answer(tcp.Done(request_id, again.term))
            return

        def answer(result: int | RendezvousError) -> None:
            if isinstance(result, int):
                self._answer(tcp.Done(request_id, result))
            else:
                session.candidacies.pop(request_id, None)
                self._answer(tcp.refusal(request_id, result))

        session.candidacies[request_id] = store.campaign(lease, answer)

    def _lease(self, named: tuple[str, int]) -> Lease:
        """Return the lease that a request names.

        The stream contains the names and incarnations of all nodes, so a client could name any
        lease. Only the client itself knows the name of its session, which stays the same when it
        connects again.

        Raises:
            LeaseLost: another session has registered this lease.
        """
        lease = Lease(*named, self._store.ttl_s)
        self._store.check_owner(lease, self.name)
        return lease


def _listen_everywhere(port: int) -> socket.socket:
    if socket.has_dualstack_ipv6():
        try:
            return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise
    return socket.create_server(("", port))
