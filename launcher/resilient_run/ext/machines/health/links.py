"""Reads the links of a host, and follows them from one reading to the next.

health/link_verdicts.py says which links count, and what follows from their state.
"""

import os
import socket
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import psutil

from resilient_run.core.network import nccl_files
from resilient_run.core.network.addresses import is_reachable
from resilient_run.core.network.nccl_variables import retry_s
from resilient_run.ext.machines.health.link_verdicts import (
    LinkHistory,
    LinkReading,
    judge,
    used_links,
)
from resilient_run.health.checks import Check

_INFINIBAND = Path("/sys/class/infiniband")
_GPU_DRIVERS = (Path("/dev/nvidiactl"), Path("/dev/kfd"))
_IP = (socket.AF_INET, socket.AF_INET6)


class Links:
    """The links of this host, since the first reading."""

    def __init__(self) -> None:
        self._first: list[LinkReading] = []
        self._histories: dict[str, LinkHistory] = {}
        self._of_files = nccl_files.read()

    def checks(
        self, links: list[LinkReading], variables: Mapping[str, str], now_s: float
    ) -> list[Check]:
        """Take in a reading, and return the checks of the links that the training uses.

        Args:
            variables: the environment of a rank.
            now_s: the monotonic clock.
        """
        self._first = self._first or links
        up = {link.label for link in links if link.is_up}  # a link may also disappear
        for label in (link.label for link in self._first):
            history = self._histories.get(label, LinkHistory())
            self._histories[label] = history.after(label in up, now_s)
        variables = {**self._of_files, **variables}
        used, patience_s = used_links(self._first, variables), retry_s(variables)
        return [judge(label, self._histories[label], now_s, patience_s) for label in used]


def read_links() -> list[LinkReading]:
    """Return the interfaces and the ports. A driver can block this call.

    Raises:
        OSError: the interfaces cannot be listed.
    """
    states, links = psutil.net_if_stats(), []
    for name, entries in psutil.net_if_addrs().items():
        addresses = [entry.address for entry in entries if entry.family in _IP]
        is_up = name in states and states[name].isup
        links.append(LinkReading(name, is_up, has_address=any(map(is_reachable, addresses))))
    # Only NCCL uses the ports, and it needs GPUs.
    has_gpus = os.environ.get("CUDA_VISIBLE_DEVICES") != "" and any(map(Path.exists, _GPU_DRIVERS))
    for port in sorted(_INFINIBAND.glob("*/ports/[0-9]*")) if has_gpus else ():
        with suppress(OSError):
            is_active = (port / "state").read_text().startswith("4:")  # "4: ACTIVE"
            links.append(LinkReading(port.parts[-3], is_active, int(port.name)))
    return links
