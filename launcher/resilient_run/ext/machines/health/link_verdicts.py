"""The verdicts on the links of a host: its network interfaces and its InfiniBand ports.

Only a link that the training uses is judged, because most hosts have ports without a cable. A link
that is down for a moment is no fault either, because NCCL repeats its packets.

A host cannot tell its own broken cable from a broken switch, which concerns all hosts. So a bad
link stops no rank. It only makes its node fail the node test, which compares the nodes.

The functions here decide from the readings alone, and health/links.py reads the host. The
variables are described at https://docs.nvidia.com/deeplearning/nccl/user-guide/docs/env.html.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf

from resilient_run.core.network.nccl_variables import allows
from resilient_run.health.checks import Check, HealthVerdict

NUM_FLAPS, FLAP_S = 3, 600.0
"""A link flaps if it has gone down this many times within this time."""


@dataclass(frozen=True)
class LinkReading:
    """The measured state of a network interface or an InfiniBand port.

    Attributes:
        name: of the interface, or of the InfiniBand device.
        port: the number of the InfiniBand port; None for an interface.
        has_address: the interface has an address that other hosts can use.
    """

    name: str
    is_up: bool
    port: int | None = None
    has_address: bool = False

    @property
    def label(self) -> str:
        """The name as NCCL writes it, such as "eth0" or "mlx5_0:1"."""
        return self.name if self.port is None else f"{self.name}:{self.port}"


# ---------------------------------------------------------------- what the training uses


def used_links(first: Sequence[LinkReading], variables: Mapping[str, str]) -> list[str]:
    """Return the labels of the links that the training uses.

    Args:
        first: the reading from the start of the job, with the interfaces in the kernel's order.
        variables: the environment of a rank.
    """
    interfaces = [link for link in first if link.port is None]
    of_gloo = variables.get("GLOO_SOCKET_IFNAME", "").split(",")
    used = [link for link in interfaces if link.name in of_gloo]
    if setting := variables.get("NCCL_SOCKET_IFNAME"):
        allowed = [link for link in interfaces if link.has_address and allows(setting, link.name)]
        # NCCL always needs the first one. Further ones may belong to containers, and come and go.
        used += sorted(allowed, key=lambda link: not link.is_up)[:1]
    used += [link for link in first if link.port is not None and _is_port_used(link, variables)]
    return list(dict.fromkeys(link.label for link in used))


def _is_port_used(link: LinkReading, variables: Mapping[str, str]) -> bool:
    """Return whether NCCL may use a port, and it is either active or asked for by its full name."""
    if variables.get("NCCL_IB_DISABLE") == "1" or variables.get("NCCL_NET", "").lower() == "socket":
        return False
    if not (setting := variables.get("NCCL_IB_HCA")):
        return link.is_up
    # A device may have a second port without a cable.
    entries = {":".join(entry.split(":")[:2]) for entry in setting.lstrip("=").split(",")}
    is_named = link.label in entries or (link.port == 1 and link.name in entries)
    return allows(setting, link.name, link.port) and (link.is_up or is_named)


# ---------------------------------------------------------------- what has become of a link


@dataclass(frozen=True)
class LinkHistory:
    """All readings of one link so far. Times are seconds of a monotonic clock.

    Attributes:
        up_s: when it was last seen up.
        falls_s: when it has gone down, for the last NUM_FLAPS times.
    """

    is_up: bool = False
    up_s: float = -inf
    falls_s: tuple[float, ...] = ()

    def after(self, is_up: bool, now_s: float) -> LinkHistory:
        """Return the history with one more reading."""
        falls_s = (*self.falls_s, now_s) if self.is_up and not is_up else self.falls_s
        return LinkHistory(is_up, now_s if is_up else self.up_s, falls_s[-NUM_FLAPS:])


def judge(label: str, history: LinkHistory, now_s: float, patience_s: float) -> Check:
    """Return the check of a link that the training uses.

    Args:
        patience_s: how long the link may be down; see `retry_s`.
    """
    name, down_s = f"link.{label}", now_s - history.up_s
    why = "look at its cable and at the switch"
    if not history.is_up and down_s >= patience_s:
        reading = "down since the start" if down_s == inf else f"down for {down_s:.0f} s"
        return Check(name, reading, HealthVerdict.EXCLUDE, why)
    if sum(now_s - fall_s < FLAP_S for fall_s in history.falls_s) >= NUM_FLAPS:
        reading = f"down {NUM_FLAPS} times within {FLAP_S / 60:g} minutes"
        return Check(name, reading, HealthVerdict.EXCLUDE, why)
    if not history.is_up:
        return Check(name, "down", HealthVerdict.WARN, f"if it does not come back, {why}")
    return Check(name, "up", HealthVerdict.OK)
