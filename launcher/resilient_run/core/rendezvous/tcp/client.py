"""The client of a rendezvous that another agent serves (`--rdzv-backend c10d`).

`ServedRendezvous` implements `Rendezvous` over a TCP connection, which may break at any time, also
without any sign. If this happens, it connects again. It repeats the requests that were not
answered, which has no effect if the server had already carried them out. Each stream of changes
continues after the last change that was read. If several pings in a row get no answer, the
connection counts as broken.
"""

import asyncio
import random
import secrets
from collections.abc import AsyncIterator, Callable, Coroutine
from itertools import count
from typing import Any

from msgspec.structs import replace

from resilient.core.protocol.wire import WireError
from resilient.errors import (
    ConfigError,
    RendezvousClosed,
    RendezvousError,
    RendezvousTimeout,
    ResilientError,
)
from resilient_run.core.network.endpoints import join_host_port
from resilient_run.core.rendezvous import (
    DEFAULT_TIMEOUT_S,
    Change,
    Closed,
    Compacted,
    JobSpec,
    Lease,
    NodeChange,
    StoreLost,
    codec,
)
from resilient_run.core.rendezvous.secret import WAYS
from resilient_run.core.rendezvous.store_client import StoreClient
from resilient_run.core.rendezvous.tcp import protocol as tcp
from resilient_run.core.rendezvous.tcp.dns import Lookup
from resilient_run.core.rendezvous.tcp.endpoint_probe import HungUp, ServiceCheck, WrongService
from resilient_run.core.rendezvous.tcp.handshake import OtherJob, connect_to_job, job_key
from resilient_run.core.rendezvous.tcp.server import Server
from resilient_run.core.waits import within

CONNECT_S = 3.0
HELLO_S = 5.0
PING_S = 1.0
MAX_UNHEARD_PINGS = 3
MIN_BACKOFF_S = 0.05
MAX_BACKOFF_S = 1.0

_AnyChange = Change | NodeChange


class _Call:
    """A request that waits for its answer."""

    def __init__(self, request: tcp.Request, data: bytes) -> None:
        self.request, self.data = request, data
        self.answer: asyncio.Future[tcp.Done | tcp.ErrorReply | ResilientError]
        self.answer = asyncio.get_running_loop().create_future()

    def end(self, answer: tcp.Done | tcp.ErrorReply | ResilientError) -> None:
        if not self.answer.done():
            self.answer.set_result(answer)


class _Stream:
    """A stream of changes that somebody watches.

    place: the position in the log of the newest change in the queue. None: the changes from the
    beginning of the watch have not all arrived.
    queue: None marks the end of a stream that only looks.
    """

    def __init__(self, request: tcp.BeginWatch) -> None:
        self.request = request
        self.queue: asyncio.Queue[_AnyChange | ResilientError | None] = asyncio.Queue()
        self.place: int | None = None
        self.present: list[_AnyChange] = []
        self._decode: Callable[[bytes], _AnyChange] = (
            codec.decode_change if request.node is None else codec.decode_node_change
        )

    def add_present(self, part: tcp.Present) -> list[_AnyChange]:
        """Add a part of what was there at the beginning of the watch. Return all of it after the
        last part."""
        self.present += map(self._decode, part.changes)
        if part.place is None:
            return []
        changes, self.present = self.present, []
        self.place = part.place - 1
        return changes

    def add_news(self, news: tcp.News) -> list[_AnyChange]:
        """Return the new changes. Raise WireError if they do not follow the last ones."""
        if self.place is None or news.first != self.place + 1:
            raise WireError(f"change {news.first} arrived after change {self.place}")
        changes = [self._decode(change) for change in news.changes if change]
        self.place += len(news.changes)
        return changes


class ServedRendezvous(StoreClient):
    """The connection to a `Server`, for use in one event loop. It connects at the first call.

    Args:
        host: a name, or an IPv4 or IPv6 address.
        secret: the secret of the job. See Server.
        spec: see JobSpec.
        ttl_s: the time that a lease lasts. It must be the same as on the server.
        server: the server, if it runs in this process. `close` closes it, too.
    """

    def __init__(
        self,
        host: str,
        port: int,
        run_id: str,
        *,
        secret: bytes = b"",
        spec: JobSpec | None = None,
        ttl_s: float = 10.0,
        server: Server | None = None,
    ) -> None:
        self._host, self._port = host.strip("[]"), port
        self.secret = secret
        self._key = job_key(secret, run_id, tcp.PURPOSE)
        # The arguments of a script may contain bytes that are not valid text.
        self._spec = None if spec is None else {_sendable(k): _sendable(spec[k]) for k in spec}
        self._ttl_s = ttl_s
        self._hosted = server
        self._session = secrets.token_hex(8)
        self._num_attempts = 0
        self._num_ids = 0
        self._instance: str | None = None
        self._is_member = False  # this node has had a lease from this instance of the server
        self._calls: dict[int, _Call] = {}
        self._streams: dict[int, _Stream] = {}
        self._tokens: dict[tuple[str, int, str, str, str], str] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._connecting: asyncio.Task[None] | None = None
        self._writer: asyncio.StreamWriter | None = None
        self._last_problem = "not connected yet"
        self._failed: ResilientError | None = None  # the error that has ended this object
        self._end_reason: str | None = None  # why the job has ended, or None
        self._is_out_of_reach = False
        self._num_unheard = 0
        self._lookup = Lookup(self._host)
        self._service_check = ServiceCheck(port)

    @property
    def serves(self) -> bool:
        """Whether the server runs in this process."""
        return self._hosted is not None

    @property
    def endpoint(self) -> str:
        return join_host_port(self._host, self._port)

    async def close(self) -> None:
        self._fail(self._timed_out("this agent has closed the connection"))
        tasks = [*self._tasks, *([self._connecting] if self._connecting else [])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        hosted, self._hosted = self._hosted, None
        if hosted is not None:
            await hosted.close()

    def _fail(self, error: ResilientError) -> None:
        """End all calls and streams with this error, now and in the future."""
        if self._failed is None:
            self._failed = error
        for call in self._calls.values():
            call.end(error)
        for stream in self._streams.values():
            stream.queue.put_nowait(error)

    def _timed_out(self, what: str) -> RendezvousTimeout:
        return RendezvousTimeout(f"the rendezvous at {self.endpoint}: {what}")

    # ------------------------------------------------------------ connection

    def _begin(self) -> None:
        """Start to connect, if this is the first call. Raise the error if this object has
        failed."""
        if self._failed is not None:
            raise _copy_of(self._failed)
        if self._connecting is None:
            self._connecting = asyncio.get_running_loop().create_task(self._stay_connected())

    async def _stay_connected(self) -> None:
        backoff_s = MIN_BACKOFF_S
        try:
            while self._failed is None:
                if await self._run_connection():
                    backoff_s = MIN_BACKOFF_S
                await asyncio.sleep(backoff_s * random.uniform(0.5, 1.0))
                backoff_s = min(MAX_BACKOFF_S, 2 * backoff_s)
        except (ConfigError, StoreLost) as error:
            self._fail(error)
        except (WrongService, UnicodeError, OverflowError) as error:
            self._fail(ConfigError(f"{self.endpoint}: {error}"))
        except Exception as error:  # this is a bug, but nothing may wait for ever because of it
            self._fail(RendezvousError(f"the connection to {self.endpoint} has failed: {error!r}"))
            raise

    async def _run_connection(self) -> bool:
        """Connect, and return when the connection has ended. Return whether the server had accepted
        it."""
        self._was_welcome = False
        try:
            await self._connect_and_read()
        except (TimeoutError, OSError, EOFError, WireError, HungUp) as error:
            if not isinstance(error, TimeoutError):  # a timeout has already set the text
                self._last_problem = _describe(error)
            if self._instance is None:
                await self._service_check.check_error(error, self._lookup.preferred)
        if not self._was_welcome:
            self._is_out_of_reach = True
            self._answer_if_job_ended()
        return self._was_welcome

    async def _connect_and_read(self) -> None:
        """Run one connection from its beginning to its end."""
        reader, writer = await self._connect()
        self._last_problem = "it accepts connections but does not answer"
        pinging: asyncio.Task[None] | None = None
        try:
            await within(HELLO_S, self._shake_hands(reader, writer))
            self._was_welcome, self._is_out_of_reach = True, False
            self._writer = writer
            self._resume(writer)
            pinging = asyncio.ensure_future(self._ping(writer))
            while True:
                message = tcp.decode_from_server(await tcp.read_frame(reader))
                self._num_unheard = 0
                self._take(message)
        finally:
            self._writer = None
            if pinging is not None:
                pinging.cancel()
            writer.transport.abort()

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the first address of the host that accepts a connection."""
        self._last_problem = "the address of the host cannot be found"
        addresses = await self._lookup.wait_addresses(CONNECT_S)
        last: Exception = TimeoutError()
        for address in addresses:
            self._last_problem = "it does not accept connections"
            try:
                connected = await within(CONNECT_S, asyncio.open_connection(address, self._port))
            except (TimeoutError, OSError) as error:
                last = error
            else:
                self._lookup.prefer(address)
                return connected
        raise last

    async def _shake_hands(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Run the handshake and exchange hellos.

        Raises:
            ConfigError: the server refuses this node.
            StoreLost: the server was restarted and has lost the state of the job.
            WrongService, HungUp: another program listens there.
        """
        try:
            await connect_to_job(reader, writer, self._key)
        except OtherJob:
            raise ConfigError(
                f"the rendezvous at {self.endpoint} does not accept this node, because it has "
                f"another secret or --rdzv-id, or another job uses this port. {WAYS}"
            ) from None
        self._num_attempts += 1
        hello = tcp.Hello(tcp.VERSION, self._session, self._num_attempts, self._ttl_s, self._spec)
        writer.write(tcp.frame(hello, tcp.MAX_HELLO_BYTES))
        try:
            answer = tcp.decode_answer_to_hello(await tcp.read_frame(reader, tcp.MAX_HELLO_BYTES))
        except WireError as error:
            raise WrongService(f"it uses the protocol of another release: {error}") from None
        if isinstance(answer, tcp.Unwelcome):
            raise ConfigError(f"{self.endpoint}: {answer.reason}")
        if self._instance is not None and answer.instance != self._instance:
            self._handle_restarted_server()
        self._instance = answer.instance

    def _handle_restarted_server(self) -> None:
        """Forget what the old server has sent. Raise StoreLost if this node was a member of the
        job."""
        what = f"the rendezvous at {self.endpoint} was restarted"
        if self._is_member:
            raise StoreLost(f"{what}, so the state of the job is lost")
        self._end_reason = None
        for number, stream in list(self._streams.items()):
            if stream.place is not None:
                self._streams.pop(number).queue.put_nowait(Compacted(what))

    def _resume(self, writer: asyncio.StreamWriter) -> None:
        """Repeat all requests that were not answered, in the same order."""
        for stream in self._streams.values():
            stream.present = []
            writer.write(tcp.frame(replace(stream.request, after=stream.place)))
        for call in self._calls.values():
            writer.write(call.data)

    async def _ping(self, writer: asyncio.StreamWriter) -> None:
        self._num_unheard = 0
        for tick in count():
            await asyncio.sleep(PING_S)
            if self._num_unheard > MAX_UNHEARD_PINGS:
                self._last_problem = "it has stopped answering"
                writer.transport.abort()
                return
            # The server also needs a sign of life now and then.
            if self._num_unheard or tick % 10 == 0:
                writer.write(tcp.frame(tcp.Ping()))
            self._num_unheard += 1

    def _answer_if_job_ended(self) -> None:
        """Answer all calls if the job has ended and the server cannot be reached any more.

        The server ends soon after the job, so nobody should wait for it.
        """
        if self._end_reason is None or not self._is_out_of_reach:
            return
        for call in self._calls.values():
            if call.request.method in ("leave", "withdraw", "resign"):
                call.end(tcp.Done(call.request.id))
            else:
                call.end(RendezvousClosed(self._end_reason))

    # ------------------------------------------------------------ messages of the server

    def _take(self, message: tcp.FromServer) -> None:
        """Handle a message of the server. Raise WireError if it is invalid."""
        match message:
            case tcp.Done(request_id) | tcp.ErrorReply(request_id):
                call = self._calls.pop(request_id, None)
                if call is not None:
                    call.end(message)
            case tcp.Present(number) if number in self._streams:
                stream = self._streams[number]
                self._tell(stream, stream.add_present(message))
                if stream.request.only_looks and stream.place is not None:
                    self._streams.pop(number).queue.put_nowait(None)
            case tcp.News(number) if number in self._streams:
                self._tell(self._streams[number], self._streams[number].add_news(message))
            case tcp.TooOld(number) if number in self._streams:
                missed = "this agent was disconnected for too long, and has missed changes"
                self._streams.pop(number).queue.put_nowait(Compacted(missed))

    def _tell(self, stream: _Stream, changes: list[_AnyChange]) -> None:
        for change in changes:
            stream.queue.put_nowait(change)
            if isinstance(change, Closed):
                self._end_reason = change.reason

    async def _ask(self, request: tcp.Request, timeout_s: float | None) -> int:
        """Send a request, and return the value of its answer.

        Raises:
            RendezvousTimeout: there was no answer in time.
            ResilientError: the server has refused the request, or this object has failed.
        """
        self._begin()
        try:
            call = _Call(request, tcp.frame(request, tcp.MAX_REQUEST_BYTES))
        except WireError as error:
            raise RendezvousError(str(error)) from None
        self._calls[request.id] = call
        if self._writer is not None:
            self._writer.write(call.data)
        else:
            self._answer_if_job_ended()
        try:
            await asyncio.wait([call.answer], timeout=timeout_s)
        finally:
            self._calls.pop(request.id, None)
        if not call.answer.done():
            what = "no answer" if self._writer is not None else self._last_problem
            raise self._timed_out(f"{what} ({timeout_s:g} s)")
        answer = call.answer.result()
        if isinstance(answer, tcp.Done):
            return answer.value
        if isinstance(answer, ResilientError):
            raise _copy_of(answer)
        refusal = tcp.to_error(answer)
        if isinstance(refusal, RendezvousClosed):
            self._end_reason = str(refusal)
        raise refusal

    def _next_id(self) -> int:
        self._num_ids += 1
        return self._num_ids

    def _request(self, method: str, *arguments: object) -> tcp.Request:
        return tcp.Request(self._next_id(), method, codec.encode(arguments))

    async def _call(self, method: str, lease: Lease, *arguments: object, timeout_s: float) -> None:
        await self._ask(self._request(method, _named(lease), *arguments), timeout_s)

    # ------------------------------------------------------------ the methods of `Rendezvous`

    async def register(
        self,
        node: str,
        num_slots: int,
        *,
        address: str = "",
        identity: str = "",
        role: str = "",
        evict: int | None = None,
        timeout_s: float = DEFAULT_TIMEOUT_S,
    ) -> Lease:
        # All repetitions of a call without an answer have the same token. Otherwise this agent
        # could find its own name taken, by an attempt whose answer was lost.
        attempt = (node, num_slots, address, identity, role)
        token = self._tokens.setdefault(attempt, secrets.token_hex(8))
        request = self._request("register", *attempt, evict, token)
        try:
            incarnation = await self._ask(request, timeout_s)
        except RendezvousTimeout:
            raise
        except RendezvousError:
            self._tokens.pop(attempt, None)
            raise
        self._tokens.pop(attempt, None)
        self._is_member = True
        return Lease(node, incarnation, self._ttl_s)

    async def keep_alive(self, lease: Lease, *, timeout_s: float = DEFAULT_TIMEOUT_S) -> None:
        await self._call("keep_alive", lease, timeout_s=timeout_s)

    async def campaign(self, lease: Lease, *, timeout_s: float | None = None) -> int:
        request = self._request("campaign", _named(lease))
        is_answered = False
        try:
            term = await self._ask(request, timeout_s)
            is_answered = True
            return term
        except RendezvousTimeout:
            raise
        except RendezvousError:
            is_answered = True
            raise
        finally:
            if not is_answered and self._failed is None:  # the campaign may still succeed
                self._spawn(self._withdraw(request.id))

    async def _withdraw(self, campaign: int) -> None:
        try:
            await self._ask(self._request("withdraw", campaign), None)
        except ResilientError:
            pass

    def watch(self) -> AsyncIterator[Change]:
        """See `Rendezvous.watch`. If the server cannot be reached, this method waits for it."""
        return self._watch(None)

    def watch_node(self, node: str) -> AsyncIterator[NodeChange]:
        return self._watch(node)

    async def look(self, *, timeout_s: float = DEFAULT_TIMEOUT_S) -> list[Change]:
        async def read() -> list[Change]:
            return [change async for change in self._watch(None, only_looks=True)]

        try:
            return await within(timeout_s, read())
        except TimeoutError:
            raise self._timed_out(f"no answer ({timeout_s:g} s)") from None

    async def _watch(self, node: str | None, *, only_looks: bool = False) -> AsyncIterator[Any]:
        self._begin()
        number = self._next_id()
        stream = self._streams[number] = _Stream(tcp.BeginWatch(number, None, node, only_looks))
        if self._writer is not None:
            self._writer.write(tcp.frame(stream.request))
        try:
            while (change := await stream.queue.get()) is not None:
                if isinstance(change, ResilientError):
                    raise _copy_of(change)
                yield change
                if isinstance(change, Closed):
                    return
        finally:
            if self._streams.pop(number, None) is not None and self._writer is not None:
                self._writer.write(tcp.frame(tcp.EndWatch(number)))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def _copy_of[Error: ResilientError](error: Error) -> Error:
    """Return a copy of the error. If the same object were raised again and again, its traceback
    would grow."""
    return type(error)(str(error))


def _sendable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()


def _named(lease: Lease) -> tuple[str, int]:
    return lease.node, lease.incarnation


def _describe(error: BaseException) -> str:
    if isinstance(error, EOFError):
        return "it has ended the connection"
    if isinstance(error, HungUp):
        return "it closes each connection at once"
    return str(error) or type(error).__name__
