"""Interprets the variables with which a user chooses the links of NCCL, and its patience."""

from collections.abc import Mapping
from math import inf


def retry_s(variables: Mapping[str, str]) -> float:
    """Return for how many seconds NCCL repeats a packet over InfiniBand before it gives up."""
    exponent = _number(variables.get("NCCL_IB_TIMEOUT", ""), 20)
    num_retries = _number(variables.get("NCCL_IB_RETRY_CNT", ""), 7)
    return 4.096e-6 * 2.0**exponent * num_retries if 0 < exponent < 32 else inf


def allows(setting: str, name: str, port: int | None = None) -> bool:
    """Return whether a value of NCCL_SOCKET_IFNAME or NCCL_IB_HCA allows a link.

    The value lists the beginnings of names. After "=", it lists whole names. After "^", it lists
    the links that must not be used. A number after a colon chooses a port.
    """
    is_exact = setting.removeprefix("^").startswith("=")
    return _is_listed(setting, name, port, is_exact) != setting.startswith("^")


def _is_listed(setting: str, name: str, port: int | None, is_exact: bool) -> bool:
    for entry in filter(None, setting.lstrip("^=").split(",")):
        prefix, number, *_ = *entry.split(":"), ""
        is_same = name == prefix if is_exact else name.startswith(prefix)
        if is_same and (port is None or _number(number, port) == port):
            return True
    return False


def _number(text: str, default: int) -> int:
    return int(text) if text.isdecimal() else default
