"""The grammar of a time in an option, such as 90s, 10m or 1h30m."""

from __future__ import annotations

import re

_UNITS_S = {"ms": 0.001, "sec": 1, "s": 1, "min": 60, "m": 60, "h": 3600, "d": 86400}
_TERM = rf" *([0-9]{{1,8}}(?:\.[0-9]+)?|\.[0-9]+) *({'|'.join(_UNITS_S)})"
_MAX_LENGTH = 40


def seconds_in(text: str) -> float | None:
    """Return the seconds of a time, or None if the text is no time.

    Each number needs a unit, because a bare one means steps in some options and seconds in others.
    Units are in lower case, because 10M could also mean ten million steps.
    """
    if len(text) > _MAX_LENGTH or not re.fullmatch(f"(?:{_TERM})+ *", text):
        return None
    terms = re.findall(_TERM, text)
    return sum(float(number) * _UNITS_S[unit] for number, unit in terms)
