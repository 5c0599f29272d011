"""Opens listening ports, and raises the limit of open files for their connections."""

import errno
import resource
import socket
from collections.abc import Iterable

from resilient.errors import ConfigError
from resilient_run.core.network.endpoints import join_host_port

LOOPBACK = "127.0.0.1"
MAX_FILES = 65536


def parse_port_range(text: str) -> range:
    """Convert "29500-29599" to range(29500, 29600). Raise ConfigError if the text is invalid."""
    low, dash, high = text.partition("-")
    if not dash:
        high = low
    if not (low.isdigit() and high.isdigit() and 0 < int(low) <= int(high) < 65536):
        raise ConfigError(f"--port-range {text}: must be LOW-HIGH, such as 29500-29599")
    return range(int(low), int(high) + 1)


def allow_many_files(num_wanted: int = MAX_FILES) -> None:
    """Raise the limit of open files of this process to this number, or else to the hard limit.

    An agent may need two connections for each other agent, and a store has some for each rank. So
    has each rank, whose abort also duplicates them. The usual limit of 1,024 files is only enough
    for 500 agents, or for about 240 ranks. The workers inherit the limit from the zygote.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    enough = num_wanted if hard == resource.RLIM_INFINITY else min(hard, num_wanted)
    if soft != resource.RLIM_INFINITY and soft < enough:
        resource.setrlimit(resource.RLIMIT_NOFILE, (enough, hard))


def listen(host: str, ports: Iterable[int] | None = None) -> socket.socket:
    """Return a listening socket with this address and the first free port.

    Args:
        ports: None: any port.

    Raises:
        ConfigError: no port is free, or the address cannot be used.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for port in ports if ports is not None else (0,):
        try:
            return socket.create_server((host, port), family=family, backlog=2048)
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE):
                raise  # no file descriptor is left, so another port would not help
            if error.errno != errno.EADDRINUSE:
                where = join_host_port(host, port) if port else host
                raise ConfigError(f"cannot listen on {where}: {error.strerror}") from None
    raise ConfigError(f"all ports of --port-range are in use on {host}: use a larger range")
