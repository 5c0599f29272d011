"""Connections between agents, by which an agent notices that another agent has died.

When a process dies, its machine closes the connections of the process at once, and refuses new ones
to its port. So if a connection ends, the agent connects again to find out why. The other agent
counts as dead only if its port refuses the connection, or if another program answers there. A reset
from a firewall proves nothing. Silence does not prove anything either. It is only reported, and
decisions/cluster/liveness.py decides what it means.

An agent keeps a connection to each of the few agents that it watches (neighbours.py). Each
connection begins with the handshake of rendezvous/tcp/handshake.py, because an agent
tells nothing about itself or the job to a program that is not part of the job.

A connection for a peer checkpoint begins in the same way. Then both agents pass it to their writer
processes. So does one for records, which the sending agent passes to the rank. An agent
can also `ask` another one a question, whose answer ends the connection.
"""

import asyncio
import hmac
import socket
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import cast

import msgspec

from resilient_run.core.decisions.cluster.log import NodeArrived
from resilient_run.core.network.endpoints import join_host_port, split_host_port
from resilient_run.core.network.ports import allow_many_files, listen
from resilient_run.core.rendezvous.tcp.endpoint_probe import HungUp, WrongService
from resilient_run.core.rendezvous.tcp.handshake import (
    ConnectionLimiter,
    OtherJob,
    accept_from_job,
    connect_to_job,
)
from resilient_run.core.waits import within

PING_S = 1.0
"""Seconds between two pings, and the time for an answer, unless the lease is long."""
PINGS_PER_LEASE = 10
DIAL_TIMEOUT_S = 1.0
NUM_ROUND_TRIPS = 4
"""A new connection needs at most so many round trips, for TCP, the handshake and the hellos."""
REPORT_S = 0.05
"""Seconds in which the missed pings of all agents are collected for one report."""
FORGET_S = 60.0
"""Seconds without a ping after which a connection is closed. The peer may connect again."""
FIRST_PAUSE_S = 0.005
"""Seconds between the first two attempts to connect again."""
MAX_HELLO_BYTES = 4096
MAX_ANSWER_BYTES = 1 << 20
PURPOSE = "agent"
"""The kind of port, for the key of the handshake."""


class AgentHello(msgspec.Struct, frozen=True, tag="resilient-agent"):
    """The first message of each agent after the handshake.

    incarnation: the newest one that the agent knows of itself. None: it is not registered yet.
    sends_state: state follows instead of pings.
    rank: this rank sends its records. None: the connection is for a peer checkpoint.
    question: the other agent should answer this instead of pings; see `ask`.
    """

    node: str
    incarnation: int | None = None
    sends_state: bool = False
    rank: int | None = None
    question: str = ""


def _key_for(key: bytes, node: str) -> bytes:
    """Return the key for connections to one node.

    Each node needs its own key. Otherwise a program that takes over the address of a dead node
    could pass the handshake on to a living node, and answer in the name of the dead one.
    """
    return hmac.digest(key, node.encode(errors="backslashreplace"), "sha256")


_encode = msgspec.msgpack.Encoder().encode


async def _send(writer: asyncio.StreamWriter, message: object) -> None:
    data = _encode(message)
    writer.write(len(data).to_bytes(4, "big") + data)
    await writer.drain()


async def _receive[T](
    reader: asyncio.StreamReader, kind: type[T], max_bytes: int = MAX_HELLO_BYTES
) -> T:
    """Return the next message of the other agent.

    Raises:
        ValueError: the message is not of this kind.
        IncompleteReadError: the connection has ended.
    """
    size = int.from_bytes(await reader.readexactly(4), "big")
    if size > max_bytes:
        raise ValueError("not an agent")
    try:
        return msgspec.msgpack.decode(await reader.readexactly(size), type=kind)
    except msgspec.MsgspecError as error:
        raise ValueError(f"not an agent: {error}") from None


def _no_delay(writer: asyncio.StreamWriter) -> None:
    writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


class Listener:
    """The port on which an agent answers the pings of other agents.

    Args:
        me: returns the hello of this agent.
        key: returns the key of the job, for the handshake.
        say: prints one line for the user.
        receive: takes the hello and the file descriptor of a connection for state, and duplicates
            the descriptor.
        answers: a function for each question. It gets what follows a colon in the question.
    """

    def __init__(
        self,
        me: Callable[[], AgentHello],
        key: Callable[[], bytes],
        say: Callable[[str], None] = lambda text: None,
        receive: Callable[[AgentHello, int], None] = lambda hello, fd: None,
        answers: Mapping[str, Callable[..., Awaitable[object]]] = {},
    ) -> None:
        self._receive, self._answers = receive, answers
        self._me, self._key = me, key
        self._limiter = ConnectionLimiter(say)
        self._servers: list[asyncio.Server] = []
        self._open: set[asyncio.StreamWriter] = set()

    async def start(self, host: str, ports: range | None = None) -> str:
        """Start to listen on one more address, and return it as "host:port".

        Raises:
            ConfigError: no port is free.
        """
        allow_many_files()
        sock = listen(host, ports)
        self._servers.append(await self._limiter.open(self._serve, sock=sock))
        return join_host_port(host, sock.getsockname()[1])

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._open.add(writer)
        try:
            _no_delay(writer)
            with self._limiter.count_waiting(writer):
                introduced = self._shake_hands(reader, writer)
                if not await within(10 * DIAL_TIMEOUT_S, introduced):
                    return
            while ping := await within(FORGET_S, reader.read(64)):
                writer.write(ping)
                await writer.drain()
        except TimeoutError, OSError, ValueError, asyncio.IncompleteReadError:
            pass  # the other agent has gone, or another program has connected
        finally:
            self._open.discard(writer)
            writer.close()

    async def _shake_hands(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> bool:
        """Exchange hellos if the other end belongs to the job. Return whether pings follow."""
        if not await accept_from_job(reader, writer, _key_for(self._key(), self._me().node)):
            return False
        hello = await _receive(reader, AgentHello)
        if hello.sends_state:
            # The sender waits for the hello below, so the agent has not consumed any byte of the
            # state yet.
            cast(asyncio.Transport, writer.transport).pause_reading()
            self._receive(hello, writer.get_extra_info("socket").fileno())
        await _send(writer, self._me())
        question, *topic = hello.question.split(":", 1)
        if answer := self._answers.get(question):
            await _send(writer, await answer(*topic))
        return not (hello.sends_state or hello.question)

    def close(self) -> None:
        for server in self._servers:
            server.close()
        for writer in list(self._open):
            writer.transport.abort()


@dataclass(eq=False)
class _Peer:
    """An agent that this agent watches.

    Attributes:
        silent_s: seconds without an answer.
        counted_s: the time up to which the wait for an answer is counted in `silent_s`.
    """

    node: NodeArrived
    task: asyncio.Task[None] | None = None
    silent_s: float = 0.0
    counted_s: float = 0.0


class Peers:
    """Watches other agents.

    Args:
        me, key: see Listener.
        dead: is called once when an agent has certainly died.
        silent: is called again and again while any agent misses its pings. It gets the seconds
            without an answer of each such agent, and the number of all agents that are watched.
        ttl_s: the time that a lease lasts. A long lease makes the pings rarer.
    """

    def __init__(
        self,
        me: Callable[[], AgentHello],
        key: Callable[[], bytes],
        *,
        dead: Callable[[NodeArrived], None],
        silent: Callable[[dict[NodeArrived, float], int], None],
        ttl_s: float,
    ) -> None:
        self._me, self._key = me, key
        self._ping_s = max(PING_S, min(ttl_s, FORGET_S) / PINGS_PER_LEASE)
        self._next_report: asyncio.TimerHandle | None = None
        self._dead, self._silent = dead, silent
        self._peers: dict[tuple[str, int], _Peer] = {}

    def watch(self, nodes: Iterable[NodeArrived]) -> None:
        """Watch these agents, and no others, from now on."""
        wanted = {(node.node, node.incarnation): node for node in nodes if node.address}
        for key in self._peers.keys() - wanted.keys():
            self._drop(self._peers.pop(key))
        for key in wanted.keys() - self._peers.keys():
            peer = self._peers[key] = _Peer(wanted[key])
            peer.task = asyncio.get_running_loop().create_task(self._watch_one(peer))

    def close(self) -> None:
        self.watch(())
        if self._next_report is not None:
            self._next_report.cancel()

    @staticmethod
    def _drop(peer: _Peer) -> None:
        if peer.task is not None:
            peer.task.cancel()

    async def _watch_one(self, peer: _Peer) -> None:
        clock = asyncio.get_running_loop().time
        pause_s = FIRST_PAUSE_S
        while True:
            began_s = peer.counted_s = clock()
            answer = await self._dial(peer)
            if isinstance(answer, Connection):
                if self._is_newer_agent(answer.hello, peer.node):
                    answer.close()
                    self._dead(peer.node)
                    return
                self._on_answer(peer)
                try:
                    await self._exchange_pings(peer, answer)
                finally:
                    answer.close()
                if clock() - began_s > PING_S:
                    pause_s = FIRST_PAUSE_S
                    continue  # connect again at once to find out why the connection has ended
                # Something closes each connection soon after its start.
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, DIAL_TIMEOUT_S / 2)
            elif answer is Refused:
                self._dead(peer.node)
                return
            else:
                # A dying process closes its connections and its port one after the other, so the
                # port may refuse connections only a moment later. Hence the first pause is short.
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, DIAL_TIMEOUT_S / 2)
                self._on_silence(peer)

    async def _dial(self, peer: _Peer) -> Connection | type[Refused] | type[Unreachable]:
        """Connect to an agent, which counts as silent meanwhile.

        Each round trip gets the time of a ping. Otherwise an agent behind a slow link would never
        be heard again after one late answer.
        """
        loop, trip_s = asyncio.get_running_loop(), max(DIAL_TIMEOUT_S, self._ping_s)
        timers = [
            loop.call_later(number * trip_s, self._on_silence, peer)
            for number in range(1, NUM_ROUND_TRIPS)
        ]
        try:
            node, timeout_s = peer.node, NUM_ROUND_TRIPS * trip_s
            return await dial(node.node, node.address, self._me(), self._key(), timeout_s)
        finally:
            for timer in timers:
                timer.cancel()

    def _is_newer_agent(self, hello: AgentHello, node: NodeArrived) -> bool:
        """Return whether a later agent of the same node has answered.

        The handshake has proved the name of the node. The same agent may still send an older
        incarnation, if it does not know yet that it is registered.
        """
        return hello.incarnation is not None and hello.incarnation > node.incarnation

    async def _exchange_pings(self, peer: _Peer, connection: Connection) -> None:
        """Send pings until the connection ends, or until one of them is not answered in time.

        After a missing answer, the caller opens a new connection. TCP repeats lost data after
        pauses that double each time, so the old connection would notice too late that the network
        works again.
        """
        clock = asyncio.get_running_loop().time
        while True:
            peer.counted_s = clock()
            if not connection.ping():
                return
            try:
                heard = await within(self._ping_s, connection.reader.read(64))
            except TimeoutError:
                self._on_silence(peer)
                return
            except OSError:
                return
            if not heard:
                return
            self._on_answer(peer)
            try:  # wait until the next ping is due, or until the connection ends
                if not await within(self._ping_s, connection.reader.read(64)):
                    return
            except TimeoutError:
                pass
            except OSError:
                return

    def _on_answer(self, peer: _Peer) -> None:
        peer.silent_s = 0.0

    def _on_silence(self, peer: _Peer) -> None:
        loop = asyncio.get_running_loop()
        # If one attempt has taken much longer than its limit, this process itself was stopped.
        peer.silent_s += min(loop.time() - peer.counted_s, 2 * self._ping_s)
        peer.counted_s = loop.time()
        if self._next_report is None:
            self._next_report = loop.call_later(REPORT_S, self._report)

    def _report(self) -> None:
        self._next_report = None
        if silent_s := {peer.node: peer.silent_s for peer in self._peers.values() if peer.silent_s}:
            self._silent(silent_s, len(self._peers))


# ---------------------------------------------------------------- connecting


class Refused:
    """The result if nothing listens at the address any more, so the agent has died."""


class Unreachable:
    """The result if nothing answers: the network is broken, or the process does not run."""


@dataclass(eq=False)
class Connection:
    """An open connection to another agent, after both hellos."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    hello: AgentHello

    def ping(self) -> bool:
        """Send a ping. Return False if the connection has ended."""
        if self.writer.is_closing():
            return False
        self.writer.write(b".")
        return True

    def close(self) -> None:
        self.writer.transport.abort()


async def dial(
    node: str, address: str, me: AgentHello, key: bytes, timeout_s: float
) -> Connection | type[Refused] | type[Unreachable]:
    """Connect to the agent of a node and exchange hellos.

    Returns:
        The connection. `Refused` if nothing listens on that port any more, or if another program
        does. `Unreachable` if nothing answers.
    """
    try:
        host, port = split_host_port(address, 0)
    except ValueError:
        return Unreachable
    writer: asyncio.StreamWriter | None = None
    answer: Connection | type[Refused] | type[Unreachable] = Unreachable

    async def attempt() -> Connection:
        nonlocal writer
        reader, writer = await asyncio.open_connection(host, port)
        _no_delay(writer)
        await connect_to_job(reader, writer, _key_for(key, node))
        await _send(writer, me)
        return Connection(reader, writer, await _receive(reader, AgentHello))

    try:
        answer = await within(timeout_s, attempt())
    except ConnectionRefusedError, ValueError, WrongService, OtherJob:
        answer = Refused
    except TimeoutError, OSError, EOFError, HungUp:
        pass
    finally:  # also after a cancellation, because the event loop would keep the connection open
        if writer is not None and not isinstance(answer, Connection):
            writer.transport.abort()
    return answer


async def ask[T](
    other: NodeArrived,
    me: AgentHello,
    key: bytes,
    question: str,
    kind: type[T],
    timeout_s: float,
    max_bytes: int = MAX_ANSWER_BYTES,
) -> T | None:
    """Return the answer of another agent to a question, or None if it gives none of this kind."""
    hello = msgspec.structs.replace(me, question=question)
    connection = await dial(other.node, other.address, hello, key, timeout_s)
    if not isinstance(connection, Connection):
        return None
    try:
        return await within(timeout_s, _receive(connection.reader, kind, max_bytes))
    except TimeoutError, OSError, ValueError, EOFError:
        return None
    finally:
        connection.close()


async def reaches(
    node: str, address: str, me: AgentHello, key: bytes, timeout_s: float = DIAL_TIMEOUT_S
) -> bool:
    """Return whether the agent of that node answers."""
    answer = await dial(node, address, me, key, timeout_s)
    if isinstance(answer, Connection):
        answer.close()
        return True
    return False
