"""The timeout that the script has given to its process groups.

The default group of a generation exists before the script can choose its timeout. So this group
gets `OF_THE_RUNTIME`, and the agent enforces the timeout of the script. The agent can also name the
rank for which the others wait, and can spare a rank in a debugger.
"""

import math
from datetime import timedelta

from torch.distributed import default_pg_timeout

from resilient.core.torch_private.process_groups import process_groups, timeout_of

OF_THE_RUNTIME = timedelta(days=4, seconds=1)
"""The timeout of the groups that the runtime creates. The odd second tells them from other groups.
Gloo waits five times as long for a connection, which is still below 2**31 milliseconds."""

_asked: set[timedelta] = set()


def note(timeout: object) -> None:
    """Note a timeout with which the script, or its framework, would create the default group."""
    if isinstance(timeout, timedelta) and _is_of_script(timeout):
        _asked.add(timeout)


def note_default_group() -> None:
    """Note the timeout of a group that the preamble has created, because this group will end."""
    for group in process_groups()[:1]:
        note(timeout_of(group))


def of_default_group() -> timedelta:
    """Return the timeout that the default group would have under torchrun."""
    return max(_asked or [default_pg_timeout])


def longest_s() -> float:
    """Return the longest time that torch would let a collective of this script wait, in seconds."""
    of_groups = filter(None, map(timeout_of, process_groups()))
    of_script = filter(_is_of_script, of_groups)
    return max([of_default_group(), *of_script]).total_seconds()


def shortest_of_torch_s() -> float:
    """Return the shortest timeout of the script's own groups, which torch itself enforces."""
    of_script = filter(_is_of_script, filter(None, map(timeout_of, process_groups())))
    return min((timeout.total_seconds() for timeout in of_script), default=math.inf)


def _is_of_script(timeout: timedelta) -> bool:
    # With NCCL, torch 2.14 gives such a long timeout back with an error of 31 ms.
    return abs(timeout - OF_THE_RUNTIME) > timedelta(seconds=0.5)
