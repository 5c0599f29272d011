"""Which address a node has. Networks that differ are namespaces, which end with their process."""

import functools
import os
import shutil
import socket
import subprocess
import sys

import pytest

from resilient.errors import ConfigError
from resilient_run.core.network import addresses
from resilient_run.core.network.addresses import interface_of, own_address
from resilient_run.core.network.endpoints import join_host_port, split_host_port
from resilient_run.core.network.ports import listen, parse_port_range
from tests.support.warm import ROOT

# ---------------------------------------------------------------- text


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("10.0.0.1:80", "10.0.0.1", 80),
        ("a.b.c", "a.b.c", 7),
        ("[fd00::1]:80", "fd00::1", 80),
        ("[fd00::1]", "fd00::1", 7),
        ("fd00::1", "fd00::1", 7),
        ("[fe80::1%eth0]:0", "fe80::1%eth0", 0),
    ],
)
def test_host_and_port(text: str, host: str, port: int) -> None:
    assert split_host_port(text, 7) == (host, port)
    assert split_host_port(join_host_port(host, port), 0) == (host, port)


@pytest.mark.parametrize(
    "text", ["", ":80", "a:", "a:b", "a:65536", "a:-1", "[::1", "[::1]80", "[]:1"]
)
def test_no_host_and_port(text: str) -> None:
    with pytest.raises(ValueError):
        split_host_port(text, 7)


def test_ports() -> None:
    assert parse_port_range("29500-29599") == range(29500, 29600)
    assert parse_port_range("29500") == range(29500, 29501)
    for text in ("", "-", "a-b", "0-5", "6-5", "1-65536", "1-2-3", "-5", "5-", " 1-2"):
        with pytest.raises(ConfigError, match="must be LOW-HIGH"):
            parse_port_range(text)


def test_the_first_free_port_of_a_range() -> None:
    with listen("127.0.0.1") as taken:
        port = taken.getsockname()[1]
        with pytest.raises(ConfigError, match=r"--port-range .*in use .*127.0.0.1"):
            listen("127.0.0.1", range(port, port + 1))
        with listen("127.0.0.1", (port, 0)) as other:
            assert other.getsockname()[1] != port


def test_a_port_may_be_used_again_at_once() -> None:
    """A job that is started again gets the ports of the last one, connections or not."""
    with listen("127.0.0.1") as first:
        port = first.getsockname()[1]
        client = socket.create_connection(("127.0.0.1", port))
        accepted = first.accept()[0]
    accepted.close()  # this end waits in TIME_WAIT
    client.close()
    listen("127.0.0.1", range(port, port + 1)).close()


def test_where_nobody_can_listen() -> None:
    with pytest.raises(ConfigError, match=r"192.0.2.1:29500: Cannot assign"):
        listen("192.0.2.1", range(29500, 29600))


# ---------------------------------------------------------------- what the user says


@pytest.mark.parametrize("address", ["127.0.0.1", "127.0.0.9", "localhost"])
def test_what_the_user_says_is_used(address: str) -> None:
    expected = ("127.0.0.1", "::1") if address == "localhost" else (address,)
    assert own_address(["192.0.2.1:1"], address) in expected


@pytest.mark.parametrize("address", ["192.0.2.1", "0.0.0.0", "::", "224.0.0.1"])
def test_what_is_no_address_of_this_machine(address: str) -> None:
    with pytest.raises(ConfigError, match="not an address"):
        own_address([], address)


def test_a_name_that_does_not_resolve(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    with pytest.raises(ConfigError, match=r"^--local-addr nosuch: Name or service not known$"):
        own_address([], "nosuch")


# ---------------------------------------------------------------- what is found out


@functools.cache
def why_no_network() -> str:
    if os.geteuid() != 0 or not all(map(shutil.which, ("unshare", "ip"))):
        return "needs root, for network namespaces, and the commands unshare and ip"
    done = subprocess.run(["unshare", "--net", "ip", "link"], capture_output=True, check=False)
    return "" if done.returncode == 0 else done.stderr.decode()


def within(commands: str, expression: str) -> str:
    """What that is on a machine with another network; it never asks for a name."""
    code = f"""
import socket
from resilient_run.core.network.addresses import *
def fail(*_, **__): raise AssertionError("a name was looked up")
socket.gethostbyaddr = socket.getnameinfo = socket.gethostname = socket.getfqdn = fail
print({expression})
"""
    shell = f'ip link set lo up; {commands}; exec "$@"'
    path = os.pathsep.join((str(ROOT), str(ROOT / "launcher")))
    done = subprocess.run(
        ["unshare", "--net", "sh", "-ec", shell, "sh", sys.executable, "-c", code],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, "PYTHONPATH": path},
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def card(name: str, address: str = "", *more: str) -> str:
    commands = [
        f"ip link add {name} type veth peer name {name}x",
        f"ip link set {name}x up",
        f"ip link set {name} up",
    ]
    if address:
        nodad = "nodad" if ":" in address else ""
        commands.append(f"ip address add {address} dev {name} {nodad}")
    return "; ".join([*commands, *more])


TWO = card("a0", "10.1.0.1/24", card("b0", "10.2.0.1/24"))


@pytest.mark.skipif(bool(why_no_network()), reason=why_no_network() or "-")
@pytest.mark.parametrize(
    ("commands", "endpoints", "address", "interface"),
    [
        pytest.param("true", [], "127.0.0.1", "lo", id="no network"),
        pytest.param("true", ["127.0.0.1:2379"], "127.0.0.1", "lo", id="all of it here"),
        pytest.param(
            TWO,
            ["10.2.0.9:2379"],
            "10.2.0.1",
            "b0",
            id="towards the rendezvous",
        ),
        pytest.param(
            TWO,
            ["127.0.0.1:2379", "[::1]:2379", "10.2.0.9:2379"],
            "10.2.0.1",
            "b0",
            id="one of them is here",
        ),
        pytest.param(
            f"{TWO}; ip route add default via 10.2.0.9",
            [],
            "10.2.0.1",
            "b0",
            id="the default route",
        ),
        pytest.param(
            f"{TWO}; ip route add default via 10.2.0.9",
            ["localhost:2379", "127.0.0.2:2379"],
            "127.0.0.1",
            "lo",
            id="a job on loopback stays there",
        ),
        pytest.param(card("a0", "10.1.0.1/24"), [], "10.1.0.1", "a0", id="an interface"),
        pytest.param(
            card("a0", "fd00::5/64"), ["[fd00::9]:2379"], "fd00::5", "a0", id="IPv6 only"
        ),
        pytest.param(card("a0", "fd00::5/64"), ["[::1]:1"], "::1", "lo", id="IPv6 only, here"),
        pytest.param(card("a0"), ["[fe80::9%a0]:1"], "127.0.0.1", "lo", id="link-local is none"),
        pytest.param(
            card("a0", "169.254.0.7/16"), ["169.254.0.9:1"], "169.254.0.7", "a0",
            id="but where there is nothing else",
        ),
    ],
)  # fmt: skip
def test_the_address_of_a_node(
    commands: str, endpoints: list[str], address: str, interface: str
) -> None:
    found = within(
        commands, f"(own := own_address({endpoints!r}, None)), interface_of(own)".join("()")
    )
    assert found == f"{(address, interface)}"


def test_the_interface_of_an_address() -> None:
    assert interface_of("127.0.0.1") == "lo"
    assert interface_of("192.0.2.1") == ""


def test_a_rendezvous_that_has_no_address(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is said elsewhere that it cannot be reached."""
    monkeypatch.setattr(addresses, "_source_for", lambda address, family: None)
    monkeypatch.setattr(addresses, "_interface_addresses", lambda: ["fe80::1", "10.1.0.1"])
    assert own_address(["host.invalid:1", "nonsense:port"], None) == "10.1.0.1"
