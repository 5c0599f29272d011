"""The stores of generations: on the node's own address alone, gone with their generation, and
usable after a stranger has filled them."""

import asyncio
import math
import os
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import timedelta
from typing import Any

import psutil
import pytest
import torch.distributed as dist

from resilient.errors import ConfigError
from resilient_run.core.agent import stores as stores_module
from resilient_run.core.agent.stores import Stores
from resilient_run.core.network.ports import listen
from resilient_run.core.threads import in_thread
from resilient_run.core.zygote.zygote import ForkStore
from tests.components.rendezvous.etcd.etcd_server import free_port
from tests.jobs.launcher.harness import is_alive
from tests.support.calls import wait_result
from tests.support.waiting import ENDLESS_S, wait_until
from tests.support.warm import WarmServer

SOON_S = 10.0
MAX_FILES = 64
MIB = 2**20
SERVE = "tests.jobs.launcher.network.small_store:serve"


def has_ipv6() -> bool:
    try:
        listen("::1").close()
    except ConfigError:
        return False
    return True


HOSTS = [
    "127.0.0.1",
    pytest.param("::1", marks=pytest.mark.skipif(not has_ipv6(), reason="no IPv6 here")),
]


class Leader:
    """Stands in for an agent and its zygote. Its timers run only in `wait_until`."""

    def __init__(self, warm: WarmServer) -> None:
        self.said: list[str] = []
        self.pids: list[int] = []
        self._warm, self._loop = warm, asyncio.new_event_loop()
        self._made: list[Stores] = []

    def fork_helper(self, request: ForkStore, listening: list[int]) -> socket.socket:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            fds = [1, 2, theirs.fileno(), *listening]
            self.pids.append(self._warm.fork(SERVE, [request.max_bytes, MAX_FILES], fds))
        return ours

    def stores(self, host: str = "127.0.0.1", max_ranks: int = 1, **where: Any) -> Stores:
        self._made.append(Stores(self, self.said.append, max_ranks, host, **where))  # type: ignore[arg-type]
        return self._made[-1]

    def open(self, stores: Stores, generation: int) -> tuple[str, int]:
        """Open a store, and wait until it has a process."""

        async def call() -> tuple[str, int]:
            return stores.open(generation)

        num = len(self.pids)
        address = self._loop.run_until_complete(call())
        self.wait_until(lambda: len(self.pids) > num, "the store has a process")
        return address

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        wait_until(
            lambda: self._loop.run_until_complete(asyncio.sleep(0.002)) or condition(),
            what,
            lambda: self.said,
        )

    def close(self) -> None:
        for stores in self._made:
            stores.close_before(math.inf)
        self._loop.close()
        wait_until(lambda: not any(map(is_alive, self.pids)), "the store processes end")


@pytest.fixture
def leader(warm: WarmServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[Leader]:
    monkeypatch.setattr(stores_module, "LOOK_S", 0.001)
    monkeypatch.setattr(stores_module, "BASE_BYTES", 63 * MIB)
    made = Leader(warm)
    yield made
    made.close()


def soon(call: Callable[..., Any], *arguments: object) -> Any:
    """Return the result of a call of torch, whose own timeout would run on the wall clock."""
    return wait_result(call, *arguments, timeout_s=SOON_S)


def client(host: str, port: int) -> dist.TCPStore:
    return soon(lambda: dist.TCPStore(host, port, timeout=timedelta(seconds=ENDLESS_S)))


@pytest.mark.security
@pytest.mark.parametrize("host", HOSTS)
def test_a_store_listens_on_the_address_alone(leader: Leader, host: str) -> None:
    stores = leader.stores(host)
    told, port = leader.open(stores, 0)
    assert told == host
    client(told, port).set("a", "1")
    assert soon(client(told, port).get, "a") == b"1"
    other = "127.0.0.2" if host == "127.0.0.1" else "127.0.0.1"
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((other, port))


@pytest.mark.parametrize("host", HOSTS)
def test_ports_of_a_range(leader: Leader, host: str) -> None:
    with listen(host, [free_port()]) as taken:
        port = taken.getsockname()[1]
        stores = leader.stores(host, ports=range(port, port + 1))
        with pytest.raises(ConfigError, match=r"--port-range .*in use"):
            leader.open(stores, 0)
    assert leader.open(stores, 0) == (host, port)
    stores.close_before(1)
    assert leader.open(stores, 1) == (host, port), "the port is free at once"


def test_the_first_has_a_port_of_its_own(leader: Leader) -> None:
    with listen("127.0.0.1", [free_port()]) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(ConfigError, match=f"--master-port {port} cannot be used"):
            leader.stores(first_port=port).open(0)
    stores = leader.stores(first_port=port)
    assert leader.open(stores, 0) == ("127.0.0.1", port)
    assert leader.open(stores, 1)[1] != port


def test_a_name_becomes_a_number(leader: Leader) -> None:
    """Whoever connects there need not be able to look it up."""
    stores = leader.stores("localhost")
    host, port = leader.open(stores, 0)
    assert host == "127.0.0.1"
    client(host, port).set("a", "1")


def test_an_address_that_is_not_here(leader: Leader) -> None:
    with pytest.raises(ConfigError, match=r"192.0.2.1: Cannot assign"):
        leader.stores("192.0.2.1").open(0)
    with pytest.raises(ConfigError, match=r"^--master-port 29500 .*Cannot assign"):
        leader.stores("192.0.2.1", first_port=29500).open(0)


@pytest.mark.parametrize("host", HOSTS)
def test_letting_go_frees_whoever_is_blocked(leader: Leader, host: str) -> None:
    stores = leader.stores(host)
    blocked, other = client(*leader.open(stores, 0)), client(*leader.open(stores, 1))
    is_waiting = threading.Event()

    def wait() -> None:
        is_waiting.set()
        blocked.wait(["never"])

    waiting = in_thread(wait)
    is_waiting.wait()
    stores.close_before(1)
    assert isinstance(soon(waiting.exception), RuntimeError)
    other.set("a", "1")  # that one is of a generation that is not over
    assert soon(other.get, "a") == b"1"


# ---------------------------------------------------------------- strangers


def connect_silently(held: ExitStack, address: tuple[str, int], pid: int, num_files: int) -> None:
    """Open connections until the store process has so many files."""
    process = psutil.Process(pid)

    def has_enough() -> bool:
        num_missing = num_files - process.num_fds()
        for _ in range(min(num_missing, 8)):
            held.enter_context(socket.create_connection(address))
        return num_missing <= 0

    wait_until(has_enough, "the store has accepted them")


def fill(address: tuple[str, int], num_mib: int) -> None:
    stranger = client(*address)
    for number in range(num_mib):
        soon(stranger.set, str(number), bytes(MIB))
        soon(stranger.num_keys)  # `set` alone does not wait for an answer


@pytest.mark.security
@pytest.mark.parametrize(
    ("harm", "line"),
    [
        ("connections", "many connections"),
        ("keys", "64 MiB"),
        ("SIGKILL", "lost"),
        ("SIGSTOP", "stopped"),
    ],
)
@pytest.mark.parametrize("is_needed", [False, True])
def test_the_next_store_is_replaced(leader: Leader, harm: str, line: str, is_needed: bool) -> None:
    """A store that is half full stays until it is needed, because a node test may be using it."""
    stores = leader.stores()
    address = leader.open(stores, 0)
    (pid,) = leader.pids
    client(*address).set("planted", "1")
    with ExitStack() as held:
        if harm == "connections":
            connect_silently(held, address, pid, 40 if is_needed else MAX_FILES - 2)
        elif harm == "keys" and is_needed:
            fill(address, 48)
        elif harm == "keys":
            with pytest.raises(RuntimeError):
                fill(address, 100)
        else:
            os.kill(pid, getattr(signal, harm))
            process = psutil.Process(pid) if harm == "SIGSTOP" else None
            wait_until(
                lambda: process.status() == "stopped" if process else not psutil.pid_exists(pid),
                "the signal has had its effect",
            )
        if is_needed:
            stores.hand_out(0)
        else:
            leader.wait_until(lambda: leader.said, "the store is replaced")
        (said,) = leader.said
        assert f"port {address[1]} " in said and line in said
        ranks = [client(*address) for _ in range(30)]
        assert not soon(ranks[0].check, ["planted"])
        assert len(leader.pids) == 2


@pytest.mark.security
def test_the_ranks_keep_their_store_while_a_stranger_fills_it(leader: Leader) -> None:
    stores = leader.stores()
    address = leader.open(stores, 0)
    rank = client(*address)
    rank.set("a", "1")
    stores.hand_out(0)
    with pytest.raises(RuntimeError):
        fill(address, 100)
    with ExitStack() as held:
        connect_silently(held, address, leader.pids[0], MAX_FILES - 2)
        leader.wait_until(lambda: leader.said, "a line about the memory")
        stores.hand_out(0)
        assert soon(rank.get, "a") == b"1"
    assert len(leader.pids) == len(leader.said) == 1 and "takes its place" not in leader.said[0]


@pytest.mark.parametrize(("max_ranks", "num_files"), [(101, 1024 + 1600), (1000, 4000)])
def test_the_open_files_grow_with_the_ranks_up_to_the_hard_limit(
    leader: Leader, monkeypatch: pytest.MonkeyPatch, max_ranks: int, num_files: int
) -> None:
    monkeypatch.setitem(globals(), "SERVE", f"{SERVE}_from_low_limit")
    host, port = leader.open(leader.stores(max_ranks=max_ranks), 0)
    soon(lambda: dist.TCPStore(host, port, is_master=False).set("a", "1"))
    assert psutil.Process(leader.pids[0]).rlimit(psutil.RLIMIT_NOFILE) == (num_files, 4000)
