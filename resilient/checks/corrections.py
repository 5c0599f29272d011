"""Words the refusal of a loop that carries variables without protection; see carried.py."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import NamedTuple

_MAX_SHOWN = 40
"""A first value with a longer source is not repeated in the message."""


class Correction(enum.Enum):
    """What the user writes. In each text, `names` stands for the variables with this correction."""

    STATE = (
        "For {names}, write `kept = resilient.State({values})` before job.protect(), pass "
        "`kept=kept` to it, and use `kept.{first}` in place of `{first}`, and so on. Keep the "
        "lines that reset these variables, and give `kept` to the functions that use them."
    )
    PROTECT = "Pass {names} to job.protect()."
    CREATE_EARLY = "Create {names} before job.protect(), and add `{keywords}` to this call."
    ASSIGN = (
        "Assign {names} in each turn of the loop, as under `if epoch >= 1:` in place of "
        "`if epoch == 1:`."
    )
    LOADER = "Read the data of {names} through job.loader(), and pass that loader to job.protect()."
    COUNT = (
        "The batches continue after a fault, so write `{detail}`. If the count decides when the "
        "optimizer steps, also pass accumulate= to job.loader()."
    )


class Carried(NamedTuple):
    """A variable that a fault would reset.

    Attributes:
        place: the file and the line of its loop.
        detail: the source of its first value, or the call that counts the batches rightly.
    """

    name: str
    place: str
    correction: Correction
    detail: str = ""


def refusal_of(variables: Sequence[Carried]) -> str:
    """Return one message with all variables, and with the lines that protect them."""
    places = dict.fromkeys(its.place for its in variables)
    loops = "; ".join(
        f"the loop at {place} carries {', '.join(v.name for v in variables if v.place == place)}"
        for place in places
    )
    sentences = [f"a fault would reset variables that are not protected: {loops}."]
    for correction in Correction:
        if some := [its for its in variables if its.correction is correction]:
            shown = (its.detail if len(its.detail) <= _MAX_SHOWN else "..." for its in some)
            sentences.append(
                correction.value.format(
                    names=", ".join(its.name for its in some),
                    values=", ".join(map("{0.name}={1}".format, some, shown)),
                    keywords=", ".join(f"{its.name}={its.name}" for its in some),
                    first=some[0].name,
                    detail=some[0].detail,
                )
            )
    names = ", ".join(f'"{its.name}"' for its in variables)
    return f"{' '.join(sentences)} To accept the loss, write `job.mark_handled({names})`"
