"""Agents that watch each other: who is dead is known at once, and nobody else is taken for it."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from unittest.mock import Mock

import pytest

from resilient_run.core.decisions.cluster import liveness
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.contacts import Contacts
from resilient_run.core.decisions.cluster.log import NodeArrived
from resilient_run.core.network import names, peers
from resilient_run.core.network.neighbours import Neighbours
from resilient_run.core.network.peers import AgentHello, Connection, Listener, Peers, dial, reaches
from resilient_run.core.rendezvous.tcp.protocol import GREETING
from tests.components.timeouts import lift_timeouts
from tests.support import commands
from tests.support.waiting import ENDLESS_S, wait_for, wait_until_async
from tests.support.warm import ROOT

ME = AgentHello("n0", 1)
KEY = b"of the job"
SOON_S = 10.0

OTHER = """
import asyncio, sys
from resilient_run.core.network.peers import AgentHello, Listener
async def main():
    listener = Listener(lambda: AgentHello("n1", 7), lambda: b"of the job")
    print(await listener.start("127.0.0.1"), flush=True)
    await asyncio.Event().wait()
asyncio.run(main())
"""


@pytest.fixture(autouse=True)
def patient_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    lift_timeouts(monkeypatch, reaches)


@pytest.fixture
def no_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let no connection time out, and let only its end show that an agent has died."""
    monkeypatch.setattr(peers, "PING_S", ENDLESS_S)
    monkeypatch.setattr(peers, "FORGET_S", ENDLESS_S)


@contextmanager
def other_agent() -> Iterator[tuple[subprocess.Popen[str], NodeArrived]]:
    """A process that answers as node n1, incarnation 7."""
    path = os.pathsep.join((str(ROOT), str(ROOT / "launcher")))
    process = subprocess.Popen(
        [sys.executable, "-c", OTHER], stdout=subprocess.PIPE, text=True,
        env={**os.environ, "PYTHONPATH": path},
    )  # fmt: skip
    try:
        assert process.stdout is not None
        yield process, NodeArrived("n1", 7, 1, process.stdout.readline().strip())
    finally:
        process.kill()
        process.wait()


def num_files() -> int:
    """Return the number of open files of this process, connections included."""
    return len(os.listdir("/proc/self/fd"))


class Watcher:
    def __init__(self, ttl_s: float = 10.0) -> None:
        self.told: asyncio.Queue[tuple[str, str]] = asyncio.Queue()
        self.silences: list[tuple[dict[NodeArrived, float], int]] = []
        self.peers = Peers(
            lambda: ME,
            lambda: KEY,
            dead=lambda node: self.told.put_nowait(("dead", node.node)),
            silent=lambda *report: self.silences.append(report),
            ttl_s=ttl_s,
        )
        self.answered = self.peers._on_answer = Mock(wraps=self.peers._on_answer)

    async def next(self, timeout_s: float = SOON_S) -> tuple[str, str]:
        return await wait_for(self.told.get(), timeout_s)

    async def connected(self) -> None:
        """A connection is there, and its first ping was answered."""
        await wait_until_async(lambda: self.answered.called, "an answer")


def test_an_agent_that_is_killed_is_dead_at_once(no_pings: None) -> None:
    async def test() -> None:
        with other_agent() as (process, node):
            watcher = Watcher()
            watcher.peers.watch([node])
            await watcher.connected()
            process.kill()
            assert await watcher.next() == ("dead", "n1")
            watcher.peers.close()

    asyncio.run(test())


@pytest.mark.parametrize(("ttl_s", "ping_s"), [(2.0, 1.0), (30.0, 3.0), (600.0, 6.0)])
def test_a_long_lease_makes_the_pings_rarer(ttl_s, ping_s, monkeypatch) -> None:
    within = Mock(wraps=peers.within)
    monkeypatch.setattr(peers, "within", within)

    async def test() -> None:
        with other_agent() as (_, node):
            watcher = Watcher(ttl_s)
            watcher.peers.watch([node])
            await watcher.connected()
            assert within.call_args.args[0] == ping_s  # it waits for the next ping now
            watcher.peers.close()

    asyncio.run(test())


def test_one_that_stands_still_is_silent_and_not_dead() -> None:
    async def test() -> None:
        with other_agent() as (process, node):
            watcher = Watcher()
            watcher.peers.watch([node])
            await watcher.connected()
            process.send_signal(signal.SIGSTOP)

            def grows() -> bool:
                """On a busy machine, a ping may also have been missed before the stop."""
                seconds = [silent_s[node] for silent_s, _ in watcher.silences[-2:]]
                return len(seconds) == 2 and 0 < seconds[0] < seconds[1]

            await wait_until_async(grows, "two missed pings", SOON_S)
            assert watcher.silences[-1][1] == 1 and watcher.told.empty()
            process.send_signal(signal.SIGCONT)
            (peer,) = watcher.peers._peers.values()
            await wait_until_async(lambda: not peer.silent_s, "it is heard", SOON_S)
            process.kill()
            assert await watcher.next() == ("dead", "n1")
            watcher.peers.close()

    asyncio.run(test())


def test_an_agent_is_heard_whose_handshake_takes_longer_than_a_ping(monkeypatch) -> None:
    accept, watcher = peers.accept_from_job, Watcher()

    async def accept_late(*arguments):
        num_before = len(watcher.silences)
        await wait_until_async(lambda: len(watcher.silences) > num_before + 1, "missed pings")
        return await accept(*arguments)

    monkeypatch.setattr(peers, "accept_from_job", accept_late)

    async def test() -> None:
        listener = Listener(lambda: AgentHello("n1", 7), lambda: KEY)
        watcher.peers.watch([NodeArrived("n1", 7, 1, await listener.start("127.0.0.1"))])
        await watcher.connected()
        watcher.peers.close()
        listener.close()

    asyncio.run(test())


def test_a_connection_that_is_reset_is_no_death(no_pings: None) -> None:
    """As by a firewall between two agents that live."""

    async def test() -> None:
        ends: list[asyncio.StreamWriter] = []
        listener = Listener(lambda: AgentHello("n1", 7), lambda: KEY)
        address = await listener.start("127.0.0.1")
        host, port = address.split(":")

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            there, back = await asyncio.open_connection(host, int(port))
            ends.append(writer)

            async def pump(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
                try:
                    while data := await source.read(100):
                        sink.write(data)
                except OSError:
                    pass
                sink.transport.abort()

            await asyncio.gather(pump(reader, back), pump(there, writer))

        proxy = await asyncio.start_server(serve, "127.0.0.1", 0)
        between = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        watcher = Watcher()
        watcher.peers.watch([NodeArrived("n1", 7, 1, between)])
        for number in range(1, 6):
            await wait_until_async(lambda: len(ends) >= number, "a connection")  # noqa: B023
            ends[-1].transport.abort()
        await wait_until_async(lambda: len(ends) == 6, "the last connection")
        assert watcher.told.empty()
        watcher.peers.close()
        proxy.close()
        listener.close()

    asyncio.run(test())


def test_somebody_elses_answer_is_a_death() -> None:
    async def test() -> None:
        for hello in (AgentHello("n1", 8), AgentHello("n9", 7)):
            listener = Listener(lambda hello=hello: hello, lambda: KEY)  # type: ignore[misc]
            address = await listener.start("127.0.0.1")
            watcher = Watcher()
            watcher.peers.watch([NodeArrived("n1", 7, 1, address)])
            assert await watcher.next() == ("dead", "n1")
            watcher.peers.close()
            listener.close()

    asyncio.run(test())


def test_an_agent_that_does_not_know_yet_that_it_is_registered() -> None:
    """The others may read of its new lease before it has the answer."""

    async def test() -> None:
        for incarnation in (None, 6, 7):
            listener = Listener(lambda n=incarnation: AgentHello("n1", n), lambda: KEY)  # type: ignore[misc]
            address = await listener.start("127.0.0.1")
            watcher = Watcher()
            watcher.peers.watch([NodeArrived("n1", 7, 1, address)])
            await watcher.connected()
            assert await reaches("n1", address, ME, KEY)
            assert watcher.told.empty()
            watcher.peers.close()
            listener.close()

    asyncio.run(test())


@pytest.mark.security
def test_an_agent_of_another_job_is_told_nothing_and_is_a_death() -> None:
    """Its port may be given to an agent of another job when the first agent is gone."""

    async def test() -> None:
        listener = Listener(lambda: AgentHello("n1", 7), lambda: b"of another job")
        address = await listener.start("127.0.0.1")
        watcher = Watcher()
        watcher.peers.watch([NodeArrived("n1", 7, 1, address)])
        assert await watcher.next() == ("dead", "n1")
        assert not await reaches("n1", address, ME, KEY)
        watcher.peers.close()
        host, port = address.split(":")
        with socket.create_connection((host, int(port))) as sock:
            sock.sendall(GREETING + bytes(64))
            reader = sock.makefile("rb")
            answer = await asyncio.to_thread(reader.read, len(GREETING) + 65)
        assert len(answer) == len(GREETING) + 64 and b"n1" not in answer
        listener.close()

    asyncio.run(test())


@pytest.mark.security
def test_a_stranger_cannot_pass_the_handshake_on_to_another_agent() -> None:
    """The stranger has the address of a dead node, which would look alive to the others."""

    async def test() -> None:
        listener = Listener(lambda: AgentHello("n2", 7), lambda: KEY)
        host, port = (await listener.start("127.0.0.1")).split(":")

        async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            there, back = await asyncio.open_connection(host, int(port))

            async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
                while data := await source.read(4096):
                    sink.write(data.replace(b"n2", b"n1"))

            await asyncio.gather(copy(reader, back), copy(there, writer))

        stranger = await asyncio.start_server(relay, "127.0.0.1", 0)
        address = f"127.0.0.1:{stranger.sockets[0].getsockname()[1]}"
        watcher = Watcher()
        watcher.peers.watch([NodeArrived("n1", 7, 1, address)])
        assert await watcher.next() == ("dead", "n1")
        watcher.peers.close()
        stranger.close()
        listener.close()

    asyncio.run(test())


def test_no_agent_at_all() -> None:
    async def test() -> None:
        async def shout(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            await reader.read()
            writer.close()

        stranger = await asyncio.start_server(shout, "127.0.0.1", 0)
        address = f"127.0.0.1:{stranger.sockets[0].getsockname()[1]}"
        watcher = Watcher()
        watcher.peers.watch([NodeArrived("n1", 7, 1, address)])
        assert await watcher.next() == ("dead", "n1")
        assert not await reaches("n1", address, ME, KEY)
        watcher.peers.close()
        stranger.close()

    asyncio.run(test())


@pytest.mark.security
def test_garbage_that_is_sent_to_a_listener_harms_nobody() -> None:
    async def test() -> None:
        listener = Listener(lambda: ME, lambda: KEY)
        address = await listener.start("127.0.0.1")
        host, port = address.split(":")
        for garbage in (
            b"",
            b"\x00",
            b"\xff" * 100,
            b"\x00\x00\x00\x05hello",
            b"GET / HTTP/1.1\r\n\r\n",
        ):
            with socket.create_connection((host, int(port))) as sock:
                sock.sendall(garbage)
        assert await reaches(ME.node, address, ME, KEY)
        listener.close()
        await asyncio.sleep(0)

    asyncio.run(test())


def test_two_hundred_agents_are_watched_and_let_go(no_pings: None) -> None:
    async def test() -> None:
        listeners = [Listener(partial(AgentHello, f"n{i}", i), lambda: KEY) for i in range(1, 201)]
        nodes = [
            NodeArrived(f"n{i}", i, 1, await listener.start("127.0.0.1"))
            for i, listener in enumerate(listeners, 1)
        ]
        before = num_files()
        watcher = Watcher()
        watcher.peers.watch(nodes)
        await wait_until_async(
            lambda: sum(len(listener._open) for listener in listeners) == 200, "all connections"
        )
        listeners[17].close()
        assert await watcher.next() == ("dead", "n18")
        assert watcher.told.empty()
        watcher.peers.close()
        await wait_until_async(lambda: num_files() <= before, "all connections end", SOON_S)
        for listener in listeners:
            listener.close()

    asyncio.run(test())


def test_a_peer_is_let_go_while_its_answer_arrives(
    no_pings: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Between the arrival of an answer and its use, the event loop takes several steps."""
    readers = []
    connect = asyncio.open_connection

    async def remember(host: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await connect(host, port)
        readers.append(reader)
        return reader, writer

    monkeypatch.setattr(asyncio, "open_connection", remember)

    async def test() -> None:
        listener = Listener(lambda: AgentHello("n1", 7), lambda: KEY)
        node = NodeArrived("n1", 7, 1, await listener.start("127.0.0.1"))
        for num_steps in range(8):
            watcher = Watcher()
            watcher.peers.watch([node])
            await watcher.connected()
            (peer,) = watcher.peers._peers.values()
            assert peer.task is not None
            readers[-1].feed_data(b".")
            for _ in range(num_steps):
                await asyncio.sleep(0)
            watcher.peers.close()
            await wait_for(asyncio.wait([peer.task]), SOON_S)
            assert peer.task.cancelled(), num_steps
        listener.close()

    asyncio.run(test())


def test_a_network_that_heals_is_noticed_soon() -> None:
    """What is on its way over an old connection may take as long again as the network was away."""

    async def test() -> None:
        with other_agent() as (_, node):
            host, port = node.address.split(":")
            is_cut = False
            num_accepted = 0

            async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                nonlocal num_accepted
                num_accepted += 1
                is_old = is_cut  # what a cut has met is lost for good
                there, back = await asyncio.open_connection(host, int(port))

                async def pump(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
                    nonlocal is_old
                    while data := await source.read(100):
                        is_old = is_old or is_cut
                        if not is_old:
                            sink.write(data)

                try:
                    await asyncio.gather(pump(reader, back), pump(there, writer))
                finally:
                    writer.transport.abort()
                    back.transport.abort()

            proxy = await asyncio.start_server(serve, "127.0.0.1", 0)
            between = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
            watcher = Watcher()
            watcher.peers.watch([NodeArrived("n1", 7, 1, between)])
            await watcher.connected()
            (peer,) = watcher.peers._peers.values()
            is_cut = True
            await wait_until_async(lambda: peer.silent_s >= 1.0, "silence")
            is_cut = False
            await wait_until_async(lambda: not peer.silent_s, "an answer", SOON_S)
            assert num_accepted >= 2
            watcher.peers.close()
            proxy.close()

    asyncio.run(test())


def test_who_is_watched_no_more_is_let_go() -> None:
    """Also one that stands still, whose connections are all in the making."""

    async def test() -> None:
        with other_agent() as (process, node):
            process.send_signal(signal.SIGSTOP)
            before = num_files()
            watcher = Watcher()
            for num_steps in range(5):
                watcher.peers.watch([node])
                await wait_until_async(lambda: num_files() > before, "a connection", SOON_S)
                for _ in range(num_steps):
                    await asyncio.sleep(0)
                watcher.peers.watch([])
                await wait_until_async(lambda: num_files() == before, "no connection", SOON_S)

    asyncio.run(test())


def test_a_peer_that_has_lost_its_power_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test() -> None:
        listener = Listener(lambda: AgentHello("n1", 7), lambda: KEY)
        address = await listener.start("127.0.0.1")
        answer = await dial("n1", address, ME, KEY, ENDLESS_S)
        assert isinstance(answer, Connection)
        for _ in range(2):
            assert answer.ping()
            assert await answer.reader.read(1) == b"."
            monkeypatch.setattr(peers, "FORGET_S", 0.2)  # for the wait after the next ping
        assert await wait_for(answer.reader.read(1), SOON_S) == b""  # and no ping more
        assert not listener._open
        answer.close()
        listener.close()

    asyncio.run(test())


def test_there_may_be_more_agents_than_files() -> None:
    """Than a process may usually have open, that is."""
    code = (
        "import asyncio, resource\n"
        "from resilient_run.core.network.peers import *\n"
        "async def main():\n"
        "    listener = Listener(lambda: AgentHello('n0', 1), lambda: b'key')\n"
        "    await listener.start('127.0.0.1')\n"
        "    print(*resource.getrlimit(resource.RLIMIT_NOFILE))\n"
        "asyncio.run(main())\n"
    )
    path = os.pathsep.join((str(ROOT), str(ROOT / "launcher")))
    for soft, hard in ((64, 5000), (300, 300)):
        done = commands.run(
            ["prlimit", f"--nofile={soft}:{hard}", sys.executable, "-c", code],
            check=True, capture_output=True, text=True, env={**os.environ, "PYTHONPATH": path},
        )  # fmt: skip
        assert done.stdout.split() == [str(hard), str(hard)]


def test_which_process_is_dead() -> None:
    assert not names.is_dead(names.identity())
    assert not names.is_dead("")
    assert not names.is_dead("another-boot pid:[1] 1 1")
    code = (
        "from resilient_run.core.network import names; print(names.identity(), flush=True); input()"
    )
    path = os.pathsep.join((str(ROOT), str(ROOT / "launcher")))
    process = subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        env={**os.environ, "PYTHONPATH": path},
    )  # fmt: skip
    assert process.stdout is not None and process.stdin is not None
    other = process.stdout.readline().strip()
    assert not names.is_dead(other)
    process.kill()
    process.wait()
    assert names.is_dead(other)
    process.stdin.close()
    process.stdout.close()


def test_names_on_one_host_differ_within_a_job() -> None:
    one, two, other = (names.NodeName(job, "host") for job in ("a", "a", "b"))
    assert (one.name, two.name, other.name) == ("host", "host.2", "host")
    one.close()
    again = names.NodeName("a", "host")
    assert again.name == "host"
    for name in (two, other, again):
        name.close()


def test_a_leader_pings_a_node_outside_of_its_sample_only_after_a_doubt(no_pings) -> None:
    async def test() -> None:
        nodes, listeners, callers, events = {}, {}, [], []
        for name in (f"n{index}" for index in range(liveness.NUM_NEAR_LEADER + 8)):
            hello = lambda name=name: callers.append(name) or AgentHello(name, 1)  # noqa: E731
            listeners[name] = Listener(hello, lambda: KEY)
            nodes[name] = NodeArrived(name, 1, 1, await listeners[name].start("127.0.0.1"))
        sample = liveness.sample_of(ME.node, nodes)
        far = min(nodes.keys() - sample - {ME.node})
        listeners[far].close()
        (contacts := Contacts()).leader = ME.node
        leader = Neighbours(lambda: ME, lambda: KEY, lambda: contacts, 100, events.append, 1000.0)
        leader.led = nodes
        leader.note_change()
        await wait_until_async(lambda: set(callers) >= sample, "the sample is connected")
        assert (set(callers), events) == (sample, [])
        leader.doubt([far])
        await wait_until_async(lambda: events, "the leader has tried this node")
        assert events == [nm.PeerDied(nodes[far])]
        for closing in leader, *listeners.values():
            closing.close()

    asyncio.run(test())
