"""The length of a back-off, and the words for its reason."""

from __future__ import annotations

from resilient.core.protocol.model import ErrorInfo
from resilient.ext.outages.messages import OutageInfo

FIRST_BACK_OFF_S, MAX_BACK_OFF_S = 1.0, 30.0


def back_off_after(num_failures: int, max_s: float) -> float:
    """Return the seconds to wait after this many failed attempts."""
    return min(FIRST_BACK_OFF_S * 2.0 ** min(num_failures - 1, 20), max_s)


def in_words(error: ErrorInfo) -> str:
    what = OutageInfo.of(error).outage or error.type_name.removeprefix("builtins.")
    return f"the service {error.other_program!r}: {what}" if error.other_program else what
