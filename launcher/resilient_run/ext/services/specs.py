"""Turns the options `--service*` into one description for each instance of a service."""

import os
import random
import re
import shlex
import shutil
import socket
from argparse import Namespace
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple
from urllib.parse import urlsplit

from resilient.errors import ConfigError

_NAME = re.compile(r"[\w.-]{1,64}", re.ASCII)
_ADDRESS = re.compile(r"\w+://|([\w.-]+|\[[\w:.%]+\]):\d+([/,\s]|$)", re.ASCII)
"""The beginning of a URL, or HOST:PORT."""
_PORTS = range(20000, 32000)
"""Linux gives these ports to no connection, so none takes them while an instance restarts."""


@dataclass(frozen=True)
class InstanceSpec:
    """Describes the command, the address and the GPUs of one instance of a service.

    Attributes:
        number: counts the instances of the service on this node, from 0.
        address: the beginning of its URLs.
        command: its program and the arguments. (): a scheduler runs it.
        gpus: its value of CUDA_VISIBLE_DEVICES.
        probe: the path that answers while it lives. "": it only has to accept connections.
        reservation: keeps other jobs on this host from choosing the same port.
    """

    service: str
    number: int
    address: str
    command: tuple[str, ...] = ()
    gpus: str = ""
    probe: str = "/health"
    reservation: socket.socket | None = field(default=None, compare=False, repr=False)

    @property
    def port(self) -> int:
        url = urlsplit(self.address)
        return url.port or (443 if url.scheme == "https" else 80)

    @property
    def title(self) -> str:
        return f"the service {self.service} at {self.address}"


class ServiceFault(NamedTuple):
    """A value of `--inject` that hits an instance of a service, from a step on, so many times."""

    text: str
    service: str
    kind: str
    step: int
    times: float


def read(args: Namespace, count_gpus: Callable[[], int]) -> tuple[InstanceSpec, ...]:
    """Return the instances that the options ask for. A mistake raises a ConfigError."""
    given = _pairs("--service", args.service, "COMMAND")
    names = {name for name, _ in given}
    started = {name for name, text in given if not is_list(text)}
    if mixed := started & {name for name, text in given if is_list(text)}:
        raise ConfigError(f"--service {min(mixed)}: give either commands or addresses")
    ports = _numbers("--service-port", args.service_port, started)
    num_gpus = _numbers("--service-gpus", args.service_gpus, started)
    probes = dict(_pairs("--service-probe", args.service_probe, "PATH", names))
    num_needed = sum(num_gpus.get(name, 0) for name, _ in given)
    gpus = _free_gpus(args.nproc_per_node, num_needed, count_gpus)
    specs: list[InstanceSpec] = []
    counts: Counter[str] = Counter()
    for name, text in given:
        if name in started:
            port = ports[name] + counts[name] if name in ports else None
            own = ",".join(next(gpus) for _ in range(num_gpus.get(name, 0)))
            specs.append(_started(name, counts[name], text, port, own))
            counts[name] += 1
    for name in sorted(names - started):  # all nodes must find the addresses in the same order
        urls = {_url(name, url) for key, text in given if key == name for url in _items(text)}
        specs += (InstanceSpec(name, number, url) for number, url in enumerate(sorted(urls)))
    return tuple(replace(spec, probe=_probe(spec, probes)) for spec in specs)


def is_list(text: str) -> bool:
    """Return whether a value of `--service` has addresses, and no command."""
    return bool(_ADDRESS.match(text.strip()))


def _items(text: str) -> list[str]:
    return text.replace(",", " ").split()


def _pairs(
    option: str, values: Sequence[str], what: str, known: set[str] | None = None
) -> list[tuple[str, str]]:
    pairs = []
    for value in values:
        name, _, text = map(str.strip, value.partition("="))
        if not _NAME.fullmatch(name) or not text:
            raise ConfigError(f"{option} {value!r}: must be NAME={what}, with a name such as gen")
        if known is not None and name not in known:
            command = "" if what == "PATH" else "COMMAND"
            raise ConfigError(f"{option} {value} needs --service {name}={command}")
        pairs.append((name, text))
    return pairs


def _numbers(option: str, values: Sequence[str], known: set[str]) -> dict[str, int]:
    pairs = _pairs(option, values, "NUMBER", known)
    for name, text in pairs:
        if not re.fullmatch(r"[0-9]{1,5}", text):
            raise ConfigError(f"{option} {name}={text}: give one number, such as {name}=1")
    return {name: int(text) for name, text in pairs}


def _probe(spec: InstanceSpec, probes: dict[str, str]) -> str:
    text = probes.get(spec.service, spec.probe)
    if text.lower() == "tcp":
        return ""
    if not re.fullmatch(r"/[!-~]*", text):
        raise ConfigError(f"--service-probe {spec.service}={text}: give tcp, or a path as /health")
    return text


def _url(name: str, text: str) -> str:
    try:
        url = urlsplit(text if "://" in text else f"http://{text}")
        has_host = is_list(text) and url.hostname and url.port != 0 and not url.username
        if has_host and url.scheme in ("http", "https"):
            return url.geturl().rstrip("/")
    except ValueError:
        pass
    raise ConfigError(f"--service {name}: each address must have the form http://HOST:PORT")


def _free_gpus(num_ranks: int, num_needed: int, count_gpus: Callable[[], int]) -> Iterator[str]:
    """Return the GPUs that follow those of the ranks."""
    if not num_needed:
        return iter(())
    if num_ranks + num_needed > (num_gpus := count_gpus()):
        raise ConfigError(
            f"the ranks need {num_ranks} GPUs and the services {num_needed}, but this node has "
            f"{num_gpus}: lower --nproc-per-node or --service-gpus"
        )
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    names = visible.split(",") if visible else [str(index) for index in range(num_gpus)]
    return (name.strip() for name in names[num_ranks:])


def _started(name: str, number: int, text: str, port: int | None, gpus: str) -> InstanceSpec:
    try:
        words = shlex.split(text)
    except ValueError as error:
        raise ConfigError(f"--service {name}: {str(error).lower()}") from None
    words[0] = os.path.expanduser(words[0])
    if shutil.which(words[0]) is None:
        raise ConfigError(f"--service {name}: there is no command {words[0]!r} to be executed")
    if port is None and "{port}" not in text:
        raise ConfigError(
            f"--service {name}: write {{port}} where the command takes its port, or name this port "
            f"with --service-port {name}=PORT"
        )
    for candidate in [port] if port is not None else random.SystemRandom().sample(_PORTS, 100):
        if reservation := _reserve(candidate):
            command = tuple(word.replace("{port}", str(candidate)) for word in words)
            address = f"http://127.0.0.1:{candidate}"
            return InstanceSpec(name, number, address, command, gpus, reservation=reservation)
    raise ConfigError(f"--service {name}: the port {candidate} is not free: choose another one")


def _reserve(port: int) -> socket.socket | None:
    """Return a socket whose name claims the port, or None if the port is taken."""
    reservation = socket.socket(socket.AF_UNIX)
    try:
        reservation.bind(f"\0resilient-service-{port}")
        if is_free(port):
            return reservation
    except OSError:
        pass
    reservation.close()
    return None


def is_free(port: int) -> bool:
    """Return whether no process listens at this port of the loopback address."""
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError, OverflowError:
        return False
    return port > 0
