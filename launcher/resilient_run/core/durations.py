"""The grammar of a time in every option, key and variable: 90, 500ms, 10m, 1h30m or 1:30:00."""

import contextlib
import math
import re

EXAMPLES = "90, 500ms, 10m or 2h"
"""The forms that a message shows to the user."""
_UNITS_S = {
    **dict.fromkeys(("ms", "msec"), 0.001),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3600),
    **dict.fromkeys(("d", "day", "days"), 86400),
}
_TERM = r"\s*([0-9]{1,8}(?:\.[0-9]+)?|\.[0-9]+)\s*([a-z]+)"
_MAX_LENGTH = 40


def seconds_in(text: str) -> float | None:
    """Return the seconds of a time, which are finite and at least 0. None: the text is no time.

    A number without a unit means seconds, as it does for torchrun. Units are in lower case, because
    10M could also mean ten million steps.
    """
    with contextlib.suppress(ValueError):
        return seconds if 0 <= (seconds := float(text)) < math.inf else None
    # Slurm and `timedelta` write this form. 10:00 is no time, because it may mean hours or minutes.
    text = re.sub(r"^\s*([0-9]+):([0-5][0-9]):([0-5][0-9])\s*$", r"\1h\2m\3s", text)
    if len(text) > _MAX_LENGTH or not re.fullmatch(rf"(?:{_TERM})+\s*", text):
        return None
    terms = re.findall(_TERM, text)
    if any(unit not in _UNITS_S for _, unit in terms):
        return None
    return sum(float(number) * _UNITS_S[unit] for number, unit in terms)
