"""What a health check returns: a reading with a verdict."""

import enum
from dataclasses import dataclass


class HealthVerdict(enum.Enum):
    """Consequence of a health check, from the mildest to the most severe.

    UNKNOWN means that there was no reading. This is reported, and has no other consequence.
    """

    OK = "ok"
    UNKNOWN = "unknown"
    WARN = "warn"  # shown in the log and in the report
    EXCLUDE = "exclude"  # no rank may be placed there until the check passes again


@dataclass(frozen=True)
class Check:
    """The result of one check.

    Attributes:
        name: what was checked, as a fixed dotted name such as "host.memory" or "gpu.ecc".
        reading: the reading with its unit, for people, such as "31.2 GiB of 64 GiB free".
        verdict: what follows.
        reason: why, and what to do about it. Empty if the verdict is OK.
        slot: the local rank that uses the checked device; None if the check is about the node.
    """

    name: str
    reading: str
    verdict: HealthVerdict
    reason: str = ""
    slot: int | None = None
