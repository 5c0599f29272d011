"""The rendezvous of `--rdzv-backend c10d`, which the agent at the endpoint serves.

Nothing has to be installed or started before. server.py keeps the state of the job in the process
of that agent. All agents, also that one, connect to it with client.py.

The state is only in the memory of that agent. If its node fails, every call raises
RendezvousTimeout, and the nodes cannot agree on anything any more. If the server is started again,
agents that were connected to the old one get StoreLost. Use etcd if the job must survive the loss
of any node.

Agents prove to each other that they know the id and the secret of the job. See handshake.py.
"""

import asyncio
import errno
import ipaddress
import socket
from collections.abc import Callable

import psutil

from resilient.errors import ConfigError
from resilient_run.core.rendezvous import JobSpec
from resilient_run.core.rendezvous.tcp.client import ServedRendezvous
from resilient_run.core.rendezvous.tcp.dns import Lookup, as_address, resolve
from resilient_run.core.rendezvous.tcp.server import Server

__all__ = ["ServedRendezvous", "Server", "is_served_here", "open_served"]

LOOKUP_S = 3.0


async def open_served(
    host: str,
    port: int,
    run_id: str,
    *,
    secret: bytes = b"",
    spec: JobSpec | None = None,
    ttl_s: float = 10.0,
    is_host: bool | None = None,
    say: Callable[[str], None] = lambda text: None,
) -> ServedRendezvous:
    """Return a connection to the rendezvous at this endpoint. Start the server if the endpoint is
    on this node.

    Args:
        is_host: whether this node starts the server. None: `is_served_here` decides, and a second
            agent on the same machine uses the server of the first one.
        say: prints one line for the user.

    Raises:
        ConfigError: the server cannot listen on this port.
    """
    serves = await asyncio.to_thread(is_served_here, host) if is_host is None else is_host
    if not serves:
        return ServedRendezvous(host, port, run_id, secret=secret, spec=spec, ttl_s=ttl_s)
    addresses = await _addresses_to_listen_on(host)
    server = Server(addresses, port, run_id, secret=secret, spec=spec, ttl_s=ttl_s, say=say)
    try:
        await server.start()
    except OSError as error:
        if error.errno == errno.EADDRINUSE and is_host is None:
            return ServedRendezvous(host, port, run_id, secret=secret, spec=spec, ttl_s=ttl_s)
        raise ConfigError(f"the rendezvous cannot listen on {host}, port {port}: {error}") from None
    # Do not use the name of the host, because it may have another address on this machine, or none.
    own = addresses[0] if addresses else "127.0.0.1"
    return ServedRendezvous(
        own, server.port, run_id, secret=secret, spec=spec, ttl_s=ttl_s, server=server
    )


def is_served_here(host: str) -> bool:
    """Return whether this machine is the host of the endpoint.

    It is if the host is the name of this machine, a loopback address, or an address of this
    machine. Any other name counts only if all of its addresses belong to this machine. Otherwise
    several machines with a common name would all start a server.

    This may take as long as a lookup of the name.
    """
    host = host.strip("[]")
    if host.lower() in ("localhost", socket.gethostname().lower()):
        return True
    try:
        addresses = [host] if as_address(host) is not None else resolve(host)
    except OSError, UnicodeError:
        return False
    return bool(addresses) and all(map(_is_own, addresses))


async def _addresses_to_listen_on(host: str) -> list[str]:
    """Return the addresses of this machine that the endpoint names; []: listen on all of them.

    Other nodes may know a name by another address than this machine does. Debian, for example, maps
    a machine's own name to 127.0.1.1. Behind address translation, the machine does not even have
    the address that the others connect to. So the addresses of a name count only if all of them
    belong to this machine and none is a loopback address.
    """
    host = host.strip("[]")
    if host.lower() == "localhost":
        return ["127.0.0.1"]
    if as_address(host) is not None:
        return [host] if _is_own(host) else []
    try:
        found = await Lookup(host).wait_addresses(LOOKUP_S)
    except TimeoutError, OSError, UnicodeError:
        return []
    # systemd adds link-local addresses to a machine's own name. Nobody can use them without the
    # name of an interface, which the lookup does not return.
    addresses = [text for text in found if not ipaddress.ip_address(text).is_link_local]
    return addresses if all(_is_own(a) and not _is_loopback(a) for a in addresses) else []


def _is_loopback(text: str) -> bool:
    address = as_address(text)
    return address is not None and address.is_loopback


def _is_own(text: str) -> bool:
    address = as_address(text)
    entries = [entry for of_one in psutil.net_if_addrs().values() for entry in of_one]
    return _is_loopback(text) or (
        address is not None and any(as_address(entry.address) == address for entry in entries)
    )
