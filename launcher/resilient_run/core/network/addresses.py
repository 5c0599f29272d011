"""Finds the IP address at which other nodes reach this one.

Nodes tell each other numeric addresses instead of host names, because a name may resolve to
different addresses on different hosts, or to none. By default, a node uses the address from which
it sends packets to the rendezvous, since the other nodes can answer to it. This module never looks
up the name of an address.
"""

import ipaddress
import socket
from collections.abc import Mapping, Sequence

import psutil

from resilient.errors import ConfigError
from resilient_run.core.network.endpoints import split_host_port
from resilient_run.core.network.nccl_variables import allows
from resilient_run.core.network.ports import LOOPBACK

# Addresses for documentation (RFC 5737, RFC 3849). Nothing is sent there. The kernel only says
# which local address it would use.
_REMOTE = (("192.0.2.1", socket.AF_INET), ("2001:db8::1", socket.AF_INET6))


def own_address(endpoints: Sequence[str], local_addr: str | None) -> str:
    """Return the IP address at which other nodes reach this one.

    If the endpoints are on loopback, so is this address, and no other machine can reach the job.

    Args:
        endpoints: the endpoints of the rendezvous, as "host:port".
        local_addr: the value of --local-addr: an address, or a name that is looked up once.

    Raises:
        ConfigError: local_addr is not an address of this machine.
    """
    if local_addr:
        return _check_local_addr(local_addr)
    found = [address for endpoint in endpoints for address in _sources_for(endpoint)]
    if endpoints and all(map(_is_on_loopback, endpoints)):
        return min(filter(None, found), default=LOOPBACK)  # 127.0.0.1 comes before ::1
    others = [_source_for(address, family) for address, family in _REMOTE]
    candidates = [*found, *others, *_interface_addresses()]
    for candidate in candidates:
        if candidate is not None and is_reachable(candidate):
            return candidate
    return next((address for address in found if address is not None), LOOPBACK)


def _is_on_loopback(endpoint: str) -> bool:
    """Return whether an endpoint means this machine on each machine.

    The name of a host does not, although Debian maps it to 127.0.1.1 on the host itself.
    """
    try:
        host, _ = split_host_port(endpoint, 1)
        return host.lower() == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _check_local_addr(local_addr: str) -> str:
    try:
        infos = socket.getaddrinfo(local_addr, None, type=socket.SOCK_STREAM)
    except OSError as error:
        raise ConfigError(f"--local-addr {local_addr}: {error.strerror or error}") from None
    for family, _, _, _, address in infos:
        known = ipaddress.ip_address(str(address[0]).partition("%")[0])
        if known.is_unspecified or known.is_multicast:
            continue  # a socket can use this address, but no other node can reach it
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            try:
                probe.bind((address[0], 0))
            except OSError:
                continue
            return str(address[0])
    raise ConfigError(f"--local-addr {local_addr}: is not an address of this machine")


def _sources_for(endpoint: str) -> list[str | None]:
    """Return the local addresses from which this machine sends packets to an endpoint."""
    try:
        host, port = split_host_port(endpoint, 1)
        infos = socket.getaddrinfo(host, port or 1, type=socket.SOCK_DGRAM)
    except OSError, ValueError:
        return []
    return [_source_for(str(address[0]), family) for family, _, _, _, address in infos]


def _source_for(address: str, family: int) -> str | None:
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((address, 1))  # with UDP, this sends nothing
            return str(probe.getsockname()[0]).partition("%")[0]
    except OSError:
        return None


def _interface_addresses() -> list[str]:
    families = (socket.AF_INET, socket.AF_INET6)
    found = [
        (families.index(known.family), known.address.partition("%")[0])
        for _, addresses in sorted(psutil.net_if_addrs().items())
        for known in addresses
        if known.family in families
    ]
    return [address for _, address in sorted(found, key=lambda one: one[0])]


def interface_of(address: str) -> str:
    """Return the name of the network interface that has this address, or ""."""
    for name, addresses in sorted(psutil.net_if_addrs().items()):
        if any(address in (known.address, known.address.partition("%")[0]) for known in addresses):
            return name
    return ""


def is_reachable(address: str) -> bool:
    """Return whether other hosts can use this IP address."""
    known = ipaddress.ip_address(address)
    return not (known.is_loopback or known.is_link_local or known.is_unspecified)


def interface_of_nccl(setting: str) -> str:
    """Return the first interface with an address that a value of NCCL_SOCKET_IFNAME allows, or
    ""."""
    if not setting.strip("^=,"):
        return ""
    for name, addresses in psutil.net_if_addrs().items():
        known = (
            entry.address
            for entry in addresses
            if entry.family in (socket.AF_INET, socket.AF_INET6)
        )
        if allows(setting, name) and any(map(is_reachable, known)):
            return name
    return ""


def address_of_training(variables: Mapping[str, str], own_interface: str) -> str:
    """Return the address of an interface that the training uses instead of the node's own, or "".

    Args:
        variables: those that the user has set. NCCL comes first, because it has the faster link.
    """
    of_nccl = interface_of_nccl(variables.get("NCCL_SOCKET_IFNAME", ""))
    if of_nccl and of_nccl == own_interface:
        return ""
    by_interface = psutil.net_if_addrs()
    found = (
        entry.address
        for name in (of_nccl, *variables.get("GLOO_SOCKET_IFNAME", "").split(","))
        if name != own_interface
        for entry in by_interface.get(name, ())
        if entry.family in (socket.AF_INET, socket.AF_INET6)
    )
    return next(filter(is_reachable, found), "")
