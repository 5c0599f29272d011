"""Reads and checks the values of `--inject`."""

import re
from argparse import ArgumentTypeError
from collections.abc import Sequence

from resilient.errors import ConfigError
from resilient.ext.inject import injections
from resilient_run.core.durations import EXAMPLES, seconds_in

_KINDS = {kind.lower(): kind for kind in injections.KINDS}


def read_fault(text: str) -> str:
    """Return a value of `--inject` in the strict form that `injections.parse` checks.

    This drops spaces and empty items, ignores the letter case, and converts a time to seconds.
    """
    kind, _, rest = map(str.strip, text.partition(":"))
    items = []
    for item in filter(str.strip, rest.split(",")):
        key, equals, value = map(str.strip, item.partition("="))
        key = key.lower()
        if key == "seconds":
            if (seconds := seconds_in(value)) is None:
                raise ArgumentTypeError(f"seconds= must be a time such as {EXAMPLES}")
            value = f"{seconds:.15g}"
        elif re.fullmatch(r"[0-9]+(_[0-9]+)*", value) and key != "service":
            value = str(int(value))
        items.append(key + equals + (value if key == "service" else value.lower()))
    return _KINDS.get(kind.lower(), kind) + ":" * bool(items) + ",".join(items)


def check_faults(faults: Sequence[str], num_ranks: int) -> None:
    """Raise ConfigError unless a job with so many ranks can have these faults."""
    if len(faults) > injections.MAX_INJECTIONS:
        raise ConfigError(
            f"--inject is given {len(faults)} times: {injections.MAX_INJECTIONS} at most"
        )
    for fault in faults:
        if (injections.parse(fault).rank or 0) >= num_ranks:
            raise ConfigError(f"--inject {fault}: the highest rank is {num_ranks - 1}")
