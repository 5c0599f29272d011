"""The served rendezvous over real sockets: what each one promises, and what only this one can have.

Connections that break, servers that freeze or die, and strangers on either side.
"""

import asyncio
import contextlib
import os
import random
import resource
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psutil
import pytest
from torch.distributed import TCPStore

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Outcome, Worker
from resilient.errors import ConfigError, RendezvousClosed, RendezvousTimeout
from resilient_run.core import rendezvous as rdzv
from resilient_run.core.decisions.cluster import job_store
from resilient_run.core.rendezvous import codec
from resilient_run.core.rendezvous.tcp import client as client_module
from resilient_run.core.rendezvous.tcp import dns, endpoint_probe
from resilient_run.core.rendezvous.tcp import protocol as tcp
from resilient_run.core.rendezvous.tcp import served as served_module
from resilient_run.core.rendezvous.tcp.handshake import connect_to_job, job_key
from resilient_run.core.rendezvous.tcp.served import (
    ServedRendezvous,
    Server,
    is_served_here,
    open_served,
)
from resilient_run.core.rendezvous.tcp.server import Log
from tests.components.rendezvous.conformance import (
    SOON_S,
    Arena,
    Conformance,
    following,
    is_,
    order,
    plan,
    published,
    rest,
    take,
    until,
)
from tests.components.rendezvous.etcd.etcd_server import free_port
from tests.components.rendezvous.test_local import end_lease_in
from tests.support.seeds import SEED
from tests.support.waiting import ENDLESS_S, wait_for, wait_until_async
from tests.support.waiting import wait_until as wait_in_thread

ROOT = Path(__file__).parents[3]
Connected = tuple[asyncio.StreamReader, asyncio.StreamWriter]
READY = ev.WorkerReady(Worker("n0", 1))
TTL_S = float(ENDLESS_S)
"""Nobody renews a lease in most of these tests: one lasts longer than a test on a busy machine."""


class ServedArena:
    def __init__(self, server: Server) -> None:
        self.server = server
        self.clients: list[ServedRendezvous] = []

    async def connect(self, *, spec: rdzv.JobSpec | None = None) -> ServedRendezvous:
        return self.client(self.server.port, spec=spec)

    def client(
        self, port: int, *, host: str = "127.0.0.1", spec: rdzv.JobSpec | None = None
    ) -> ServedRendezvous:
        """A client that the arena closes."""
        client = ServedRendezvous(host, port, "job", spec=spec, ttl_s=TTL_S)
        self.clients.append(client)
        return client

    async def end_lease(self, lease: rdzv.Lease) -> None:
        end_lease_in(self.server.store, lease)


@asynccontextmanager
async def served() -> AsyncIterator[ServedArena]:
    server = Server("127.0.0.1", 0, "job", ttl_s=TTL_S)
    await server.start()
    arena = ServedArena(server)
    try:
        yield arena
    finally:
        for client in arena.clients:
            await client.close()
        await server.close(wait_s=0.0)


class TestServed(Conformance):
    @asynccontextmanager
    async def arena(self) -> AsyncIterator[Arena]:
        async with served() as arena:
            yield arena
        assert not arena.server._clients and len(arena.server._sessions) <= 1  # the leader


def run(test: Coroutine[Any, Any, None], bound_s: float = 60.0) -> None:
    asyncio.run(wait_for(test, bound_s))


def numbers(changes: list[rdzv.Change]) -> list[int]:
    return [change.number for change in changes if isinstance(change, rdzv.Reported)]


wait_until = partial(wait_until_async, timeout_s=20.0)


class Proxy:
    """Between a client and its server; loses what it is told to.

    Attributes:
        drops_answers: nothing goes back from the server.
        refuses: takes connections, and ends them.
        cuts_after_bytes: of what the server says from now on, once.
        num_answers: how many times the server has said something.
    """

    def __init__(self, port: int) -> None:
        self._to = port
        self.drops_answers = self.refuses = False
        self.cuts_after_bytes: int | None = None
        self.num_connections = 0
        self.num_answers = 0
        self._writers: set[asyncio.StreamWriter] = set()
        self._deaf: set[asyncio.StreamWriter] = set()

    async def __aenter__(self) -> Proxy:
        self._server = await asyncio.start_server(self._receive, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        self.cut()

    def cut(self) -> None:
        """Ends all connections."""
        for writer in self._writers:
            writer.transport.abort()
        self._writers.clear()

    @property
    def is_connected(self) -> bool:
        return bool(self._writers)

    def be_deaf(self) -> None:
        """To all connections there are; those to come are served."""
        self._deaf |= self._writers

    async def _receive(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.num_connections += 1
        if self.refuses:
            writer.transport.abort()
            return
        try:
            there = await asyncio.open_connection("127.0.0.1", self._to)
        except OSError:
            writer.transport.abort()
            return
        self._writers |= {writer, there[1]}
        copies = [
            asyncio.ensure_future(self._copy(reader, there[1], lambda num_bytes: False)),
            asyncio.ensure_future(self._copy(there[0], writer, self._drops)),
        ]
        try:
            await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for copy in copies:
                copy.cancel()
            for end in (writer, there[1]):
                end.transport.abort()
                self._writers.discard(end)

    def _drops(self, num_bytes: int) -> bool:
        self.num_answers += 1
        if self.cuts_after_bytes is not None:
            self.cuts_after_bytes -= num_bytes
            if self.cuts_after_bytes <= 0:
                self.cuts_after_bytes = None
                self.cut()
        return self.drops_answers

    async def _copy(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        drops: Callable[[int], bool],
    ) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(100):
                if writer not in self._deaf and not drops(len(data)):
                    writer.write(data)
                    await writer.drain()


@asynccontextmanager
async def proxied() -> AsyncIterator[tuple[ServedArena, Proxy, ServedRendezvous]]:
    """A server, a proxy before it, and a client by way of that."""
    async with served() as arena, Proxy(arena.server.port) as proxy:
        yield arena, proxy, arena.client(proxy.port)


SERVE = """
import asyncio, signal, sys, time
from resilient_run.core.rendezvous.tcp.served import Server
async def serve():
    loop, ttl_s, thaws = asyncio.get_running_loop(), float(sys.argv[2]), []
    server = Server("127.0.0.1", int(sys.argv[1]), "job", ttl_s=ttl_s)
    # For this process, each freeze takes as long as two leases.
    signal.signal(signal.SIGCONT, lambda *_: thaws.append(2 * ttl_s))
    loop.time = lambda: time.monotonic() + sum(thaws)
    def run_for_most_of_a_lease():
        server._clock_s += 0.6 * ttl_s
        print(flush=True)
    loop.add_signal_handler(signal.SIGUSR1, run_for_most_of_a_lease)
    await server.start()
    print(server.port, flush=True)
    await asyncio.Event().wait()
asyncio.run(serve())
"""


@contextlib.contextmanager
def process(script: str, *args: object) -> Iterator[tuple[subprocess.Popen[str], int]]:
    """A process that prints the port on which it listens."""
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-c", script, *map(str, args)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as started:
        try:
            assert started.stdout is not None
            yield started, int(started.stdout.readline())
        finally:
            started.kill()


# ---------------------------------------------------------------- connections that break


def test_a_stream_goes_on_where_its_connection_broke() -> None:
    async def test() -> None:
        async with proxied() as (arena, proxy, client):
            other = await arena.connect()
            lease = await other.register("n0", 1)
            stream = await following(client, await client.register("n1", 1))
            num = 300
            last = rdzv.Reported("n0", lease.incarnation, num, READY)
            reading = asyncio.ensure_future(until(stream, is_(last)))
            for number in range(1, num + 1):
                await other.report(lease, [(number, READY)])
                if number % 15 == 0:
                    proxy.cut()
                if number % 30 == 0:  # else much is missed until the next connection
                    await wait_until(lambda: proxy.is_connected, "the client has come again")
            assert numbers(await reading) == list(range(1, num + 1))
            assert proxy.num_connections > 5

    run(test())


def test_what_was_asked_is_done_once_however_often_the_connection_breaks() -> None:
    async def test() -> None:
        async with proxied() as (arena, proxy, client):
            lease = await client.register("n0", 1)
            other = await arena.connect()
            stream = await following(other, await other.register("n1", 1))
            over = asyncio.Event()

            async def cut() -> None:
                """Again and again, in the middle of an answer: its request has been carried out."""
                dice = random.Random(SEED)
                while not over.is_set():
                    proxy.cuts_after_bytes = dice.randrange(1, 300)
                    await wait_until(
                        lambda: proxy.cuts_after_bytes is None or over.is_set(), "an answer"
                    )
                proxy.cuts_after_bytes = None

            cutting = asyncio.ensure_future(cut())
            term = await client.campaign(lease)
            expected: list[rdzv.Change] = []
            for number in range(1, 31):
                await client.report(lease, [(number, READY)])
                await client.write(lease, term, order(term, number))
                expected.append(rdzv.Reported("n0", lease.incarnation, number, READY))
                expected.append(order(term, number))
                if number % 5 == 0:
                    await client.write(lease, term, published(number))
                    expected.append(published(number))
            over.set()
            await cutting
            assert proxy.num_connections > 5
            end = rdzv.Closed("over", Outcome.DONE)
            await client.write(lease, term, end)
            seen = await rest(stream)
            assert seen == [rdzv.LeaderChanged("n0", term), *expected, end]

    run(test())


@pytest.fixture
def quick_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Count the time between two pings in turns of the event loop, in which the server answers."""
    sleep = asyncio.sleep

    async def in_turns(seconds: float) -> None:
        is_ping = seconds == client_module.PING_S
        for turn_s in [0.002] * 50 if is_ping else [seconds]:
            await sleep(turn_s)

    monkeypatch.setattr(asyncio, "sleep", in_turns)


def test_a_connection_that_is_silent_is_given_up(quick_pings: None) -> None:
    async def test() -> None:
        async with proxied() as (_, proxy, client):
            lease = await client.register("n0", 1)
            stream = await following(client, lease)
            proxy.be_deaf()
            await client.report(lease, [(1, READY)])
            assert numbers(await take(stream, 1)) == [1]
            assert proxy.num_connections == 2

    run(test())


def test_a_quiet_connection_is_kept(quick_pings: None) -> None:
    async def test() -> None:
        async with proxied() as (_, proxy, client):
            lease = await client.register("n0", 1)
            # A client that did not hear the answers would have given up before this many.
            num = proxy.num_answers + client_module.MAX_UNHEARD_PINGS + 2
            await wait_until(lambda: proxy.num_answers >= num, "some pings are answered")
            await client.keep_alive(lease)
            assert proxy.num_connections == 1

    run(test())


def test_who_registers_again_for_want_of_an_answer_finds_itself() -> None:
    async def test() -> None:
        async with proxied() as (arena, proxy, client):
            with pytest.raises(rdzv.LeaseLost):  # connects
                await client.keep_alive(rdzv.Lease("n9", 9, 10.0))
            proxy.drops_answers = True
            while arena.server.store.nodes == {}:  # a busy machine may be too late to ask
                with pytest.raises(RendezvousTimeout):
                    await client.register("n0", 1, identity="me", timeout_s=0.2)
            proxy.drops_answers = False
            lease = await client.register("n0", 1, identity="me")
            await client.keep_alive(lease)
            with pytest.raises(rdzv.NameTaken):  # this is another attempt
                await client.register("n0", 1, identity="me")
            assert arena.server.whole_log.end == 1

    run(test())


def test_a_term_that_was_won_without_hearing_of_it_is_heard_of_or_given_back() -> None:
    async def test() -> None:
        async with proxied() as (arena, proxy, client):
            store = arena.server.store
            other = await arena.connect()
            lease, held = await client.register("n0", 1), await other.register("n1", 1)
            for gives_up in (False, True, False, True):
                proxy.drops_answers = True
                campaign = asyncio.ensure_future(client.campaign(lease))
                await wait_until(lambda: store.leader == lease, "it leads")
                term = store.term
                if gives_up:
                    campaign.cancel()
                    await asyncio.gather(campaign, return_exceptions=True)
                proxy.drops_answers = False
                proxy.cut()
                if not gives_up:
                    assert await campaign == term
                    await client.resign(lease, term)
                later = await other.campaign(held)
                assert later > term
                await other.resign(held, later)

    run(test())


def test_who_waits_for_election_goes_on_waiting_over_connections() -> None:
    async def test() -> None:
        async with proxied() as (arena, proxy, client):
            other = await arena.connect()
            lease, held = await client.register("n0", 1), await other.register("n1", 1)
            term = await other.campaign(held)
            waiting = asyncio.ensure_future(client.campaign(lease))
            for _ in range(3):
                await wait_until(lambda: len(arena.server.store._candidates) == 1, "it stands")
                proxy.cut()
                await wait_until(lambda: not arena.server.store._candidates, "it is gone")
            await wait_until(lambda: len(arena.server.store._candidates) == 1, "it stands")
            await other.resign(held, term)
            assert await waiting == term + 1

    run(test())


def test_who_was_away_for_too_long_is_told_so() -> None:
    async def test() -> None:
        async with proxied() as (arena, proxy, client):
            arena.server.whole_log = Log(max_changes=50)
            other = await arena.connect()
            lease = await other.register("n0", 1)
            stream = await following(client, await client.register("n1", 1))
            proxy.refuses = True
            proxy.cut()
            await other.report(lease, [(number, READY) for number in range(1, 101)])
            proxy.refuses = False
            with pytest.raises(rdzv.Compacted):
                await take(stream, 101)
            anew = await take(client.watch(), 102)  # what there is now is all there
            assert numbers(anew) == list(range(1, 101))

    run(test())


def test_a_log_is_bounded_by_its_size_too() -> None:
    log = Log(max_changes=1000, max_bytes=100)
    for number in range(20):
        log.append(codec.encode(rdzv.NodeGone("n" * 30, number)))
        assert sum(len(entry.change) for entry in log._changes) == log._num_bytes <= 100
    assert log.end == 20 and 0 < log.end - log.begin < 3
    log.append(codec.encode(rdzv.NodeGone("n" * 300, 0)))  # the newest one always is there
    assert (log.begin, log.end) == (20, 21)
    for frame, first in (log.frame(7, 20), log.frame(7, 20)):
        news = tcp.decode_from_server(frame[4:])
        assert isinstance(news, tcp.News) and (news.watch, news.first, first) == (7, 20, 21)


def test_much_comes_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp, "PART_BYTES", 500)

    async def test() -> None:
        async with proxied() as (arena, proxy, client):
            lease = await client.register("n0", 1)
            await client.report(lease, [(number, READY) for number in range(1, 51)])
            stream = client.watch()
            proxy.cuts_after_bytes = 2000  # in the middle of what there is
            assert numbers(await take(stream, 51)) == list(range(1, 51))
            assert proxy.num_connections == 2
            proxy.refuses = True
            proxy.cut()
            other = await arena.connect()
            held = await other.register("n1", 1)
            await other.report(held, [(number, READY) for number in range(1, 51)])
            proxy.refuses = False
            proxy.cuts_after_bytes = 2000
            assert numbers(await take(stream, 51)) == list(range(1, 51))

    run(test())


# ---------------------------------------------------------------- servers that die or freeze


def test_when_the_server_is_killed_calls_time_out_and_its_successor_has_lost_everything() -> None:
    async def test() -> None:
        with process(SERVE, 0, TTL_S) as (started, port):
            agent, late = (
                ServedRendezvous("127.0.0.1", port, "job", ttl_s=TTL_S) for _ in range(2)
            )
            lease = await agent.register("n0", 1)
            stream = await following(agent, lease)
            with pytest.raises(rdzv.LeaseLost):  # it has been in touch, and holds nothing
                await late.keep_alive(rdzv.Lease("n9", 9, 10.0))
            started.kill()
            for call in (
                agent.keep_alive(lease, timeout_s=0.3),
                agent.campaign(lease, timeout_s=0.3),
                late.register("n1", 1, timeout_s=0.3),
            ):
                with pytest.raises(RendezvousTimeout) as caught:
                    await call
            assert f"127.0.0.1:{port}" in str(caught.value)
            started.wait()
            waiting = asyncio.ensure_future(agent.campaign(lease))
            with process(SERVE, port, TTL_S):
                lost: list[Any] = [waiting, anext(stream), agent.keep_alive(lease)]
                for ending in lost:
                    with pytest.raises(rdzv.StoreLost):
                        await wait_for(ending, 20)
                assert await late.register("n1", 1)
                for client in (agent, late):
                    await client.close()

    run(test())


def test_who_has_only_looked_on_goes_on_with_the_next_server() -> None:
    async def test() -> None:
        servers = [Server("127.0.0.1", free_port(), "job", ttl_s=TTL_S)]
        await servers[0].start()
        servers.append(Server("127.0.0.1", servers[0].port, "job", ttl_s=TTL_S))
        first, waiting = (
            ServedRendezvous("127.0.0.1", servers[0].port, "job", ttl_s=TTL_S) for _ in range(2)
        )
        lease = await first.register("n0", 1)
        term = await first.campaign(lease)
        stream = waiting.watch()
        await until(stream, is_(rdzv.LeaderChanged("n0", term)))
        await first.write(lease, term, rdzv.Closed("the last one"))
        with pytest.raises(RendezvousClosed):
            await waiting.register("n1", 1)
        assert (await rest(stream))[-1] == rdzv.Closed("the last one")
        other = waiting.watch()
        await take(other, 1)
        await first.leave(lease)
        await first.close()
        await wait_for(servers[0].close(wait_s=ENDLESS_S), 10)  # no lease, so it is not waited for
        with pytest.raises(RendezvousClosed):
            await waiting.register("n1", 1)
        await servers[1].start()
        found: rdzv.Lease | None = None
        while found is None:
            with contextlib.suppress(RendezvousClosed):  # until it has found the new one
                found = await waiting.register("n1", 1)
            await asyncio.sleep(0.01)
        arrived = rdzv.NodeArrived("n1", found.incarnation, 1)
        assert await take(waiting.watch(), 1) == [arrived]
        await waiting.close()
        await servers[1].close()

    run(test())


def test_a_stream_does_not_go_on_with_another_server() -> None:
    async def test() -> None:
        servers = [Server("127.0.0.1", free_port(), "job", ttl_s=TTL_S)]
        await servers[0].start()
        servers.append(Server("127.0.0.1", servers[0].port, "job", ttl_s=TTL_S))
        first, waiting = (
            ServedRendezvous("127.0.0.1", servers[0].port, "job", ttl_s=TTL_S) for _ in range(2)
        )
        await first.register("n0", 1)
        stream = waiting.watch()
        await take(stream, 1)
        await first.close()
        await servers[0].close()
        await servers[1].start()
        with pytest.raises(rdzv.Compacted):
            await take(stream, 1)
        lease = await waiting.register("n1", 1)
        assert await take(waiting.watch(), 1) == [rdzv.NodeArrived("n1", lease.incarnation, 1)]
        await waiting.close()
        await servers[1].close()

    run(test())


def test_after_a_freeze_of_the_server_only_those_leases_end_that_nobody_renews() -> None:
    async def test() -> None:
        with process(SERVE, 0, TTL_S) as (started, port):
            assert started.stdout is not None
            clients = [ServedRendezvous("127.0.0.1", port, "job", ttl_s=TTL_S) for _ in range(5)]
            leases = [await client.register(f"n{i}", 1) for i, client in enumerate(clients)]
            stream = await following(clients[0], leases[0])
            living = list(zip(clients, leases, strict=True))[:4]

            async def renew() -> None:
                await asyncio.gather(*(client.keep_alive(lease) for client, lease in living))

            for _ in range(3):
                started.send_signal(signal.SIGSTOP)
                os.waitpid(started.pid, os.WUNTRACED)
                with pytest.raises(RendezvousTimeout):
                    await clients[0].keep_alive(leases[0], timeout_s=0.05)
                started.send_signal(signal.SIGCONT)
                await renew()
                assert rdzv.NodeArrived("n4", leases[4].incarnation, 1) in await take(
                    clients[4].watch(), 5
                )
            for _ in range(2):
                started.send_signal(signal.SIGUSR1)
                started.stdout.readline()
                await renew()
            seen = await until(stream, lambda change: isinstance(change, rdzv.NodeGone))
            assert seen == [rdzv.NodeGone("n4", leases[4].incarnation)]
            await renew()
            with pytest.raises(rdzv.LeaseLost):
                await clients[4].keep_alive(leases[4])
            for client in clients:
                await client.close()

    run(test())


def test_a_lease_that_nobody_renews_ends() -> None:
    async def test() -> None:
        server = Server("127.0.0.1", 0, "job", ttl_s=0.5)
        await server.start()
        client = ServedRendezvous("127.0.0.1", server.port, "job", ttl_s=0.5)
        since_s = time.monotonic()
        lease = await client.register("n0", 1)
        await wait_until(lambda: not server.store.nodes, "the lease ends")
        assert time.monotonic() - since_s >= 0.5
        with pytest.raises(rdzv.LeaseLost):
            await client.keep_alive(lease)
        await client.close()
        await server.close()

    run(test())


def test_a_pause_of_the_servers_loop_ends_no_lease() -> None:
    async def test() -> None:
        async with served() as arena:
            client = await arena.connect()
            lease = await client.register("n0", 1)
            before_s = arena.server.update_clock()
            arena.server._clock_updated_s -= 3600.0  # an hour ago
            assert before_s <= arena.server.update_clock() < before_s + 1.0
            for _ in range(2):
                turned_s = arena.server._clock_updated_s
                await wait_until(lambda t=turned_s: arena.server._clock_updated_s > t, "a tick")  # type: ignore[misc]
            await client.keep_alive(lease)

    run(test())


def test_the_server_stays_until_the_others_have_left() -> None:
    async def test() -> None:
        server = Server("127.0.0.1", 0, "job", ttl_s=TTL_S)
        await server.start()
        clients = [ServedRendezvous("127.0.0.1", server.port, "job", ttl_s=TTL_S) for _ in range(3)]
        leases = [await client.register(f"n{i}", 1) for i, client in enumerate(clients)]
        term = await clients[0].campaign(leases[0])
        await clients[0].write(leases[0], term, rdzv.Closed("done"))
        await clients[0].leave(leases[0])
        await clients[0].close()
        closing = asyncio.ensure_future(server.close(wait_s=ENDLESS_S))
        for client, lease in zip(clients[1:], leases[1:], strict=True):
            assert (await rest(client.watch()))[-1] == rdzv.Closed("done")
            assert not closing.done()
            await client.leave(lease)
            await client.close()
        await wait_for(closing, 5)

    run(test())


def test_the_server_stays_no_longer_than_it_was_told_to() -> None:
    async def test() -> None:
        server = Server("127.0.0.1", 0, "job", ttl_s=TTL_S)
        await server.start()
        client = ServedRendezvous("127.0.0.1", server.port, "job", ttl_s=TTL_S)
        lease = await client.register("n0", 1)
        stream = client.watch()
        await take(stream, 1)
        term = await client.campaign(lease)
        await client.write(lease, term, rdzv.Closed("done"))
        begin_s = time.monotonic()
        await wait_for(server.close(wait_s=0.5), 5)
        assert time.monotonic() - begin_s > 0.4
        # Who knows that it is over waits for no server that has gone after it.
        assert (await rest(stream))[-1] == rdzv.Closed("done")
        await wait_for(client.leave(lease), 10)
        with pytest.raises(RendezvousClosed):
            await wait_for(client.keep_alive(lease), 10)
        await client.close()

    run(test())


# ---------------------------------------------------------------- strangers


async def ended(reader: asyncio.StreamReader) -> None:
    """The other end has ended the connection, whatever it has said before."""
    with contextlib.suppress(ConnectionError):
        await wait_for(reader.read(), SOON_S)


def hello(**changes: Any) -> bytes:
    """What a client sends after the handshake."""
    fields: dict[str, Any] = {"version": tcp.VERSION, "session": "s", "attempt": 1, "ttl_s": TTL_S}
    return tcp.frame(tcp.Hello(**{**fields, **changes}))


def request(method: str, *arguments: object) -> bytes:
    return tcp.frame(tcp.Request(1, method, codec.encode(arguments)))


async def introduced(port: int, run_id: str = "job") -> Connected:
    """A connection after the handshake."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    await connect_to_job(reader, writer, job_key(b"", run_id, tcp.PURPOSE))
    return reader, writer


@pytest.mark.security
def test_garbage_at_the_port_disturbs_nobody() -> None:
    def framed(body: bytes) -> bytes:
        return len(body).to_bytes(4, "big") + body

    dice = random.Random(SEED)
    register = request("register", "x", 1, "", "", "", None, "")
    report = tcp.frame(tcp.Request(2, "report", b"1\x80"))
    write = tcp.frame(tcp.Request(2, "write", b"2zlib?"))
    from_strangers = [
        b"",
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        tcp.GREETING,
        tcp.GREETING + b"\x00\x00",
        tcp.GREETING + bytes(64),
        tcp.GREETING + bytes(64) + hello() + register,
        *(tcp.GREETING + dice.randbytes(dice.randrange(1, 200)) for _ in range(20)),
        *(dice.randbytes(dice.randrange(1, 200)) for _ in range(20)),
    ]
    from_clients = [
        b"",
        b"\xff\xff\xff\xff",
        b"\x00\x00",
        framed(b"\xc1"),
        hello(session="x" * 5000),
        hello() + framed(b""),
        hello() + framed(b"\xde\xff"),
        hello() + framed(b"\x91" * 100_000),
        hello() + b"\x7f\xff\xff\xff" + bytes(100),
        hello() + register + report,
        hello() + register + write,
        hello() + tcp.frame(tcp.BeginWatch(1, 10**9)),
        hello() + tcp.frame(tcp.BeginWatch(1, -7)),
        hello() + hello(),
        hello() + request("withdraw", 8) + tcp.frame(tcp.EndWatch(5)) + framed(b"\x00"),
        *(hello() + framed(dice.randbytes(dice.randrange(1, 200))) for _ in range(50)),
    ]

    async def test() -> None:
        async with served() as arena:
            client = await arena.connect()
            lease = await client.register("n0", 1)
            stream = await following(client, lease)
            port = arena.server.port
            for said, connect in (
                (from_strangers, lambda: asyncio.open_connection("127.0.0.1", port)),
                (from_clients, lambda: introduced(port)),
            ):
                for data in said:
                    reader, writer = await connect()
                    writer.write(data)
                    writer.write_eof()
                    await ended(reader)
                    writer.transport.abort()
            await client.report(lease, [(1, READY)])
            seen = await until(stream, lambda change: isinstance(change, rdzv.Reported))
            assert [c for c in seen if isinstance(c, rdzv.NodeArrived) and c.node != "x"] == []
            await wait_until(lambda: len(arena.server._clients) == 1, "only the client is left")

    run(test())


@asynccontextmanager
async def by_hand(port: int, **changes: Any) -> AsyncIterator[asyncio.StreamReader]:
    """A connection that has said hello, and then what is asked for."""
    said = changes.pop("said", b"")
    reader, writer = await introduced(port)
    writer.write(hello(**changes) + said)
    try:
        yield reader
    finally:
        writer.transport.abort()


@pytest.mark.security
def test_a_request_outside_the_protocol_ends_the_connection() -> None:
    """A request names a method of the store, but only the listed methods and types are accepted."""
    large = ev.WorkerExited(Worker("n0", 1), 1, note="x" * codec.MAX_REPORTS_BYTES)
    lease = ("n0", 1)
    invalid = [
        request("expire", 1e12),
        request("check_owner", lease, "s"),
        request("keep_alive", lease, 1e12),
        request("leave", lease),
        request("leave", lease, 1),
        request("register", "x" * 5000, 1, "", "", "", None, ""),
        request("write", lease, 1, rdzv.NodeGone("n0", 1)),
        request("advise", lease, rdzv.Closed("over")),
        request("report", lease, [(1, large)]),
    ]

    async def test() -> None:
        async with served() as arena:
            for attempt, said in enumerate(invalid):
                async with by_hand(arena.server.port, attempt=attempt, said=said) as reader:
                    await ended(reader)
            valid = request("leave", lease, True)
            async with by_hand(arena.server.port, attempt=len(invalid), said=valid) as reader:
                await tcp.read_frame(reader)  # the answer to the hello
                assert tcp.decode_from_server(await tcp.read_frame(reader)) == tcp.Done(1)

    run(test())


def test_an_old_connection_does_not_displace_a_newer_one() -> None:
    async def is_welcome(reader: asyncio.StreamReader) -> bool:
        try:
            answer = tcp.decode_answer_to_hello(await tcp.read_frame(reader))
        except EOFError, OSError:
            return False
        return isinstance(answer, tcp.Welcome)

    async def test() -> None:
        async with served() as arena:
            port = arena.server.port
            async with by_hand(port, attempt=2) as second:
                assert await is_welcome(second)
                async with by_hand(port, attempt=1) as first:  # read late
                    assert not await is_welcome(first)
                assert arena.server.num_clients == 1
                async with by_hand(port, attempt=3, said=tcp.frame(tcp.Ping())) as third:
                    assert await is_welcome(third)
                    await ended(second)
                    pong = tcp.decode_from_server(await tcp.read_frame(third))
                    assert pong == tcp.Pong() and arena.server.num_clients == 1

    run(test())


@pytest.mark.parametrize("after", [-2, 0, 10**9])
def test_who_wants_to_go_on_where_nothing_was_is_none_of_ours(after: int) -> None:
    async def test() -> None:
        async with served() as arena:
            said = tcp.frame(tcp.BeginWatch(1, after))
            async with by_hand(arena.server.port, attempt=1, said=said) as reader:
                await ended(reader)

    run(test())


def test_a_client_with_other_options_is_told_what_differs() -> None:
    async def test() -> None:
        async with served() as arena:
            first = await arena.connect(spec={"--nnodes": "2"})
            await first.register("n0", 1)
            port = arena.server.port
            for other, words in (
                (ServedRendezvous("127.0.0.1", port, "job", ttl_s=5), (f"{TTL_S:g} s", "5 s")),
                (
                    ServedRendezvous("127.0.0.1", port, "job", spec={"--nnodes": "3"}, ttl_s=TTL_S),
                    ("--nnodes", "'2'", "'3'"),
                ),
            ):
                await _is_refused(other, *words)

    run(test())


async def _is_refused(other: ServedRendezvous, *words: str) -> None:
    """Each of its calls ends with one line that has these words in it."""
    for call in (
        other.register("n1", 1),
        anext(other.watch()),
        other.keep_alive(rdzv.Lease("n0", 1, 10.0)),
    ):
        with pytest.raises(ConfigError) as caught:
            await call
        assert all(word in str(caught.value) for word in words), caught.value
        assert "\n" not in str(caught.value)
    await other.close()


@pytest.mark.security
def test_the_lease_of_another_node_is_refused() -> None:
    """Names, incarnations and terms are in the stream, so every node can read them."""

    async def test() -> None:
        async with served() as arena:
            client, other = await arena.connect(), await arena.connect()
            lease, own = await client.register("n0", 1), await other.register("n1", 1)
            term = await client.campaign(lease)
            stream = await following(client, lease)
            calls = [
                other.leave(lease),
                other.write(lease, term, rdzv.Closed("over")),
                other.report(lease, [(1, READY)]),
                other.advise(lease, READY),
                other.forget(lease, 1),
                other.keep_alive(lease),
                other.resign(lease, term),
                other.campaign(lease),
                other.expel(lease, term, "n1", own.incarnation, certain=False),
            ]
            for call in calls:
                with pytest.raises(rdzv.LeaseLost, match="another agent"):
                    await call
            await client.write(lease, term, order(term, 1))
            await client.report(lease, [(1, READY)])
            reported = rdzv.Reported("n0", lease.incarnation, 1, READY)
            assert await take(stream, 2) == [order(term, 1), reported]

    run(test())


@pytest.mark.security
def test_silent_connections_are_limited_and_guests_get_in(monkeypatch: pytest.MonkeyPatch) -> None:
    said: list[str] = []
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # The server sees a limit of 400. The real one adds what earlier tests have left open.
    real_limit = 400 + len(os.listdir("/proc/self/fd"))
    monkeypatch.setattr(resource, "getrlimit", {resource.RLIMIT_NOFILE: (400, hard)}.get)

    async def test() -> None:
        server = Server("127.0.0.1", 0, "job", ttl_s=TTL_S, say=said.append)
        await server.start()
        client = ServedRendezvous("127.0.0.1", server.port, "job", ttl_s=TTL_S)
        lease = await client.register("n0", 1)
        silent = [await asyncio.open_connection("127.0.0.1", server.port) for _ in range(70)]
        for reader, _ in silent[:20]:  # of 400 file descriptors an eighth may wait
            await ended(reader)
        late = ServedRendezvous("127.0.0.1", server.port, "job", ttl_s=TTL_S)
        await late.register("n1", 1)
        await client.keep_alive(lease)
        await wait_until(
            lambda: len(server._clients) == 51, "49 silent ones and 2 clients are left"
        )
        assert len(said) == 1 and str(server.port) in said[0]
        for _, writer in silent:
            writer.transport.abort()
        await client.close()
        await late.close()
        await server.close(wait_s=0.0)

    resource.setrlimit(resource.RLIMIT_NOFILE, (real_limit, hard))
    try:
        run(test())
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.security
def test_a_node_that_floods_the_server_with_reports_loses_its_lease(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(job_store, "MAX_REPORTS_BYTES", 100_000)

    async def test() -> None:
        async with served() as arena:
            client, other = await arena.connect(), await arena.connect()
            lease, held = await client.register("n0", 1), await other.register("n1", 1)
            large = ev.WorkerExited(Worker("n0", 1), 1, note="x" * 30_000)  # 100 bytes when packed
            for number in range(1, 11):
                await client.report(lease, [(number, large)])
                await client.forget(lease, number - 1)
            with pytest.raises(rdzv.LeaseLost, match="too many reports"):
                for number in range(11, 21):
                    await client.report(lease, [(number, large)])
            assert number == 13
            assert (await client.register("n0", 1)).incarnation > held.incarnation
            await other.keep_alive(held)

    run(test())


SECRET = b"a secret that no stranger knows"


@pytest.mark.security
@pytest.mark.parametrize(
    ("run_id", "secret"), [("another", SECRET), ("job", b""), ("job", b"the secret of another job")]
)
def test_a_stranger_is_told_nothing(run_id: str, secret: bytes) -> None:
    """A stranger learns that it was refused, and sees no setting of the job on the wire."""
    spec = {"--nnodes": "2", "the script and its arguments": "train.py --token t0ps3cret"}

    async def test() -> None:
        server = Server("127.0.0.1", 0, "job", secret=SECRET, spec=spec, ttl_s=TTL_S)
        await server.start()
        member = ServedRendezvous(
            "127.0.0.1", server.port, "job", secret=SECRET, spec=spec, ttl_s=TTL_S
        )
        await member.register("n0", 1)
        stranger = ServedRendezvous("127.0.0.1", server.port, run_id, secret=secret, ttl_s=5)
        await _is_refused(stranger, "does not accept this node", "--rdzv-id", "secret")
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(tcp.GREETING + bytes(64) + hello() + tcp.frame(tcp.BeginWatch(1, None)))
        writer.write_eof()
        answer = await wait_for(reader.read(), SOON_S)
        assert len(answer) == len(tcp.GREETING) + 64 and answer.startswith(tcp.GREETING)
        writer.transport.abort()
        assert server.num_clients == 1
        await member.close()
        await server.close(wait_s=0.0)

    run(test())


@pytest.mark.security
def test_a_node_tells_nothing_to_a_server_that_does_not_know_the_secret() -> None:
    heard = bytearray()

    async def impostor(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(tcp.GREETING + bytes(64))
        while data := await reader.read(1000):
            heard.extend(data)
        writer.close()

    async def test() -> None:
        server = await asyncio.start_server(impostor, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        node = ServedRendezvous("127.0.0.1", port, "job", secret=SECRET, spec={"a": "t0ps3cret"})
        await _is_refused(node, "does not accept this node")
        await wait_until(lambda: len(heard) >= len(tcp.GREETING) + 64, "its part of the handshake")
        assert len(heard) == len(tcp.GREETING) + 64
        server.close()

    run(test())


async def _complains(port: int, *words: str) -> None:
    other = ServedRendezvous("127.0.0.1", port, "job", ttl_s=TTL_S)
    with pytest.raises(ConfigError) as caught:
        await other.register("n1", 1)
    text = str(caught.value)
    assert all(word in text for word in (f"127.0.0.1:{port}", *words)), text
    assert "\n" not in text
    await other.close()


@pytest.mark.parametrize(
    "banner", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"SSH-2.0-OpenSSH\r\n", b"\x15\x03\x01", b"R\n"]
)
def test_another_service_at_the_port_is_named(banner: bytes) -> None:
    async def test() -> None:
        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(banner)
            await reader.read()
            writer.close()

        server = await asyncio.start_server(answer, "127.0.0.1", 0)
        await _complains(server.sockets[0].getsockname()[1], repr(banner[:3])[2:-1])
        server.close()

    run(test())


@pytest.mark.filterwarnings("ignore:TCPStore use_libuv=False")  # torch 2.16 has only libuv
@pytest.mark.parametrize("libuv", [True, False])
def test_torchs_own_store_at_the_port_is_none_of_ours(
    libuv: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_module, "HELLO_S", 0.5)  # one of the two says nothing to strangers
    store = TCPStore("127.0.0.1", 0, None, True, wait_for_workers=False, use_libuv=libuv)
    run(_complains(store.port, "TCPStore", "torch"))


def test_a_service_that_ends_each_connection_is_none_of_ours(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(endpoint_probe, "HANG_UP_S", 0.5)

    async def test() -> None:
        async with Proxy(0) as proxy:
            proxy.refuses = True
            await _complains(proxy.port, "without an answer")

    run(test())


def test_what_was_taken_for_another_service_may_yet_be_a_late_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(endpoint_probe, "HANG_UP_S", 0.0)

    async def test() -> None:
        check = endpoint_probe.ServiceCheck(1)
        await check.check_error(endpoint_probe.HungUp(), None)
        await check.check_error(ConnectionRefusedError(), None)  # it is being started
        await check.check_error(endpoint_probe.HungUp(), None)
        with pytest.raises(endpoint_probe.WrongService):
            await check.check_error(endpoint_probe.HungUp(), None)

    run(test())


def test_what_the_user_typed_need_not_be_text() -> None:
    async def test() -> None:
        async with served() as arena:
            for i in range(2):
                client = await arena.connect(spec={"the script": "caf\udce9.py"})
                await client.register(f"n{i}", 1)
            other = await arena.connect(spec={"the script": "cafe.py"})
            with pytest.raises(ConfigError, match="the script"):
                await other.register("n2", 1)

    run(test())


def test_a_service_that_says_nothing_times_out_and_is_described() -> None:
    async def test() -> None:
        with socket.create_server(("127.0.0.1", 0)) as listening:
            other = ServedRendezvous("127.0.0.1", listening.getsockname()[1], "job")
            other._begin()
            await wait_until(lambda: "accepts connections" in other._last_problem, "a connection")
            with pytest.raises(RendezvousTimeout) as caught:
                await other.register("n1", 1, timeout_s=0.05)
            await other.close()
            assert "does not answer" in str(caught.value)

    run(test())


def test_a_balancer_before_a_server_that_is_not_up_yet_is_waited_for() -> None:
    async def test() -> None:
        port = free_port()
        async with Proxy(port) as proxy:  # takes connections, and ends them
            client = ServedRendezvous("127.0.0.1", proxy.port, "job", ttl_s=TTL_S)
            registering = asyncio.ensure_future(client.register("n0", 1))
            await wait_until(lambda: proxy.num_connections > 3, "some attempts")
            server = Server("127.0.0.1", port, "job", ttl_s=TTL_S)
            await server.start()
            await registering
            await client.close()
            await server.close()

    run(test())


# ---------------------------------------------------------------- many


def test_fifty_guests_see_one_job() -> None:
    num = 50

    async def agent(arena: ServedArena, i: int) -> list[rdzv.Change]:
        client = await arena.connect()
        lease = await client.register(f"n{i}", 8)
        stream = client.watch()
        leading = asyncio.ensure_future(lead(client, lease))
        seen: list[rdzv.Change] = []
        reported: set[str] = set()
        async for change in stream:
            seen.append(change)
            if isinstance(change, rdzv.LeaderChanged) and not reported:
                await client.report(lease, [(n, READY) for n in range(1, 6)])
            if isinstance(change, rdzv.Reported) and change.number == 5:
                reported.add(change.node)
        leading.cancel()
        await client.leave(lease)
        return [c for c in seen if isinstance(c, rdzv.Reported | rdzv.Published | rdzv.Closed)]

    async def lead(client: ServedRendezvous, lease: rdzv.Lease) -> None:
        term = await client.campaign(lease)
        nodes: set[str] = set()
        async for change in client.watch():
            if isinstance(change, rdzv.Reported) and change.number == 5:
                nodes.add(change.node)
            if len(nodes) == num:
                break
        big = rdzv.Published(plan(0, num, 8))
        await client.write(lease, term, big)
        await client.write(lease, term, rdzv.Closed("done"))

    async def test() -> None:
        async with served() as arena:
            seen = await asyncio.gather(*(agent(arena, i) for i in range(num)))
            assert all(of_one == seen[0] for of_one in seen)
            assert len(seen[0]) == num * 5 + 2
            assert arena.server.store.nodes == {}

    run(test())


# ---------------------------------------------------------------- who serves


def test_which_endpoint_is_here(monkeypatch: pytest.MonkeyPatch) -> None:
    for host in ("localhost", "127.0.0.1", "127.1.2.3", "::1", "[::1]", "::ffff:127.0.0.1"):
        assert is_served_here(host)
    assert is_served_here(socket.gethostname()) and is_served_here(socket.gethostname().upper())
    for host in ("192.0.2.1", "2001:db8::1", "no-such-host.invalid", "", "a..b"):
        assert not is_served_here(host)
    entry = type("Entry", (), {"address": "192.0.2.7%eth0"})
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: {"eth0": [entry]})
    assert is_served_here("192.0.2.7")
    names = {"both": ("192.0.2.7", "192.0.2.8"), "own": ("192.0.2.7", "127.0.1.1")}
    monkeypatch.setattr(served_module, "resolve", lambda host: list(names[host]))
    assert is_served_here("own")
    assert not is_served_here("both")  # each of those machines would serve a job of its own


def _own_addresses() -> list[str]:
    """Of this machine, as others reach it."""
    every = [entry for of_one in psutil.net_if_addrs().values() for entry in of_one]
    known = [entry.address for entry in every if dns.as_address(entry.address) is not None]
    return [text for text in known if not text.startswith(("127.", "::1", "fe80"))]


@pytest.mark.security
def test_a_name_is_served_where_other_nodes_find_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """The server listens on all addresses unless it can know which ones the other nodes use."""
    own = _own_addresses()
    if not own:
        pytest.skip("this machine has only loopback addresses")
    answers = {
        "plain": own,
        "systemd": [*own, "fe80::1"],
        "debian": ["127.0.1.1"],
        "translated": ["203.0.113.7"],
        "unknown": [],
    }

    def resolve(host: str) -> list[str]:
        if not answers[host]:
            raise OSError("no such name")
        return answers[host]

    monkeypatch.setattr(dns, "resolve", resolve)

    async def listens(address: str, port: int) -> bool:
        try:
            _, writer = await asyncio.open_connection(address, port)
        except ConnectionRefusedError:
            return False
        writer.transport.abort()
        return True

    async def test() -> None:
        for host in answers:
            port = free_port()
            serving = await open_served(host, port, "job", is_host=True, ttl_s=TTL_S)
            await serving.register("n0", 1)  # it finds its own server
            assert all([await listens(address, port) for address in own])
            assert await listens("127.0.0.1", port) is (host not in ("plain", "systemd"))
            await serving.close()

    run(test())


def test_a_name_may_have_addresses_that_lead_nowhere(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[str] = []

    def resolve(host: str) -> list[str]:
        asked.append(host)
        return ["127.0.0.9", "::1", "127.0.0.1"]

    monkeypatch.setattr(dns, "resolve", resolve)

    async def test() -> None:
        async with served() as arena:
            client = arena.client(arena.server.port, host="node0.cluster")
            lease = await client.register("n0", 1)
            await client.keep_alive(lease)
            assert asked == ["node0.cluster"]
            assert client._lookup.preferred == "127.0.0.1"

    run(test())


def test_a_slow_name_server_is_asked_once_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_module, "CONNECT_S", 0.1)
    asked: list[str] = []
    answers = threading.Event()

    def resolve(host: str) -> list[str]:
        asked.append(host)
        wait_in_thread(answers.is_set, "the test lets it answer", timeout_s=20)
        return ["127.0.0.1"]

    monkeypatch.setattr(dns, "resolve", resolve)

    async def test() -> None:
        async with served() as arena:
            client = arena.client(arena.server.port, host="node0.cluster")
            attempts = client._lookup.wait_addresses = Mock(wraps=client._lookup.wait_addresses)  # type: ignore[method-assign]
            with pytest.raises(RendezvousTimeout) as caught:
                await client.register("n0", 1, timeout_s=0.1)
            assert "cannot be found" in str(caught.value)
            await wait_until(lambda: asked and attempts.call_count > 3, "some attempts")
            assert asked == ["node0.cluster"]
            monkeypatch.setattr(client_module, "CONNECT_S", ENDLESS_S)
            answers.set()
            await client.register("n0", 1)
            assert asked == ["node0.cluster"], "the late answer was not used"

    run(test())


def test_a_name_that_is_none_is_refused_and_one_that_is_unknown_is_waited_for() -> None:
    async def test() -> None:
        client = ServedRendezvous("a..b", 29400, "job")
        with pytest.raises(ConfigError, match=r"a\.\.b"):
            await client.register("n0", 1)
        await client.close()
        client = ServedRendezvous("no-such-host.invalid", 29400, "job")
        with pytest.raises(RendezvousTimeout):
            await client.register("n0", 1, timeout_s=0.2)
        await client.close()

    run(test())


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "::1", "[::1]", socket.gethostname()])
def test_agents_meet_where_one_of_them_serves(host: str) -> None:
    async def test() -> None:
        port = free_port()
        first = await open_served(host, port, "job", spec={"--nnodes": "2"}, ttl_s=TTL_S)
        second = await open_served(host, port, "job", spec={"--nnodes": "2"}, ttl_s=TTL_S)
        third = await open_served(host, port, "job", is_host=False, ttl_s=TTL_S)
        lease = await first.register("n0", 1)
        for i, other in enumerate((second, third), 1):
            await other.register(f"n{i}", 1)
        with pytest.raises(ConfigError):  # it is told to, and cannot
            await open_served(host, port, "job", is_host=True, ttl_s=TTL_S)
        term = await first.campaign(lease)
        await first.write(lease, term, rdzv.Closed("done"))
        await first.leave(lease)
        ending = asyncio.ensure_future(first.close())
        for other in (second, third):
            assert (await rest(other.watch()))[-1] == rdzv.Closed("done")
            await other.close()
        ending.cancel()  # their leases are still there
        await asyncio.gather(ending, return_exceptions=True)

    run(test())
