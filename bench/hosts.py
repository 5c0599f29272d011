"""Runs the launchers of a benchmark on simulated hosts, which are network namespaces."""

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from bench.harness import start
from multinode_tests.hosts import Host, Network, network

START_TIMEOUT_S = 90.0
STORE_PORT = 29400


class Cluster:
    """The hosts of a job, and the launchers that were started on them."""

    def __init__(self, net: Network) -> None:
        self.net = net
        self.launchers: list[subprocess.Popen[bytes]] = []

    def start(self, host: Host, command: Sequence[str], out: Path, **variables: str) -> None:
        variables["TMPDIR"] = str(out)  # it gets what a killed host leaves behind
        self.launchers.append(start([*host.enter_command(), *command], out, variables))


@contextmanager
def cluster(**options: Any) -> Iterator[Cluster]:
    """Yield a cluster without hosts. After the block, everything on its hosts is killed."""
    with network(**options) as net:
        found = Cluster(net)
        try:
            yield found
        finally:
            net.close()
            for launcher in found.launchers:
                launcher.wait(30)


def introduce(hosts: Sequence[Host]) -> None:
    """Let these hosts resolve each other's names, which torchrun needs."""
    for host in hosts:
        with (host.directory / "hosts").open("a") as file:
            file.writelines(f"{other.address} {other.name}\n" for other in hosts)
