"""The stores of generations: on the node's own address alone, and gone with their generation."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import pytest
import torch.distributed as dist

from resilient.errors import ConfigError
from resilient.health.threads import in_thread
from resilient_run.agent.stores import Stores
from resilient_run.network.addresses import listen
from tests.components.rendezvous.etcd_server import free_port
from tests.support.calls import wait_result
from tests.support.waiting import ENDLESS_S

SOON_S = 10.0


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


@pytest.fixture
def close() -> Iterator[list[Stores]]:
    made: list[Stores] = []
    yield made
    for stores in made:
        stores.close_before(1000)


def soon(call: Callable[..., Any], *arguments: object) -> Any:
    """Return the result of a call of torch, whose own timeout would run on the wall clock."""
    return wait_result(call, *arguments, timeout_s=SOON_S)


def client(host: str, port: int) -> dist.TCPStore:
    return soon(lambda: dist.TCPStore(host, port, timeout=timedelta(seconds=ENDLESS_S)))


@pytest.mark.security
@pytest.mark.parametrize("host", HOSTS)
def test_a_store_listens_on_the_address_alone(close: list[Stores], host: str) -> None:
    stores = Stores(host)
    close.append(stores)
    told, port = stores.open(0)
    assert told == host
    client(told, port).set("a", "1")
    assert soon(client(told, port).get, "a") == b"1"
    other = "127.0.0.2" if host == "127.0.0.1" else "127.0.0.1"
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((other, port))


@pytest.mark.parametrize("host", HOSTS)
def test_ports_of_a_range(close: list[Stores], host: str) -> None:
    with listen(host, [free_port()]) as taken:
        port = taken.getsockname()[1]
        stores = Stores(host, ports=range(port, port + 1))
        with pytest.raises(ConfigError, match=r"^all ports of --port-range are in use on "):
            stores.open(0)
    close.append(stores)
    assert stores.open(0) == (host, port)


def test_the_first_has_a_port_of_its_own(close: list[Stores]) -> None:
    with listen("127.0.0.1", [free_port()]) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(ConfigError, match=f"--master-port {port} cannot be used"):
            Stores("127.0.0.1", port).open(0)
    stores = Stores("127.0.0.1", port)
    close.append(stores)
    assert stores.open(0) == ("127.0.0.1", port)
    assert stores.open(1)[1] != port


def test_a_name_becomes_a_number(close: list[Stores]) -> None:
    """Whoever connects there need not be able to look it up."""
    stores = Stores("localhost")
    close.append(stores)
    host, port = stores.open(0)
    assert host == "127.0.0.1"
    client(host, port).set("a", "1")


def test_an_address_that_is_not_here() -> None:
    with pytest.raises(ConfigError, match=r"^cannot listen on 192.0.2.1: Cannot assign"):
        Stores("192.0.2.1").open(0)
    with pytest.raises(ConfigError, match=r"^--master-port 29500 cannot be used .Cannot assign"):
        Stores("192.0.2.1", 29500).open(0)


@pytest.mark.parametrize("host", HOSTS)
def test_letting_go_frees_whoever_is_blocked(close: list[Stores], host: str) -> None:
    stores = Stores(host)
    close.append(stores)
    blocked, other = client(*stores.open(0)), client(*stores.open(1))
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
