"""Words the refusal of a loop that carries variables without protection."""

import enum
from collections.abc import Collection, Sequence
from typing import NamedTuple

from resilient.core.checks import suspicions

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
    COMPUTE_EARLY = "Compute {names} before job.protect(), which restores newer weights."
    ASSIGN = (
        "Assign {names} in each turn of the loop, as under `if epoch >= 1:` in place of "
        "`if epoch == 1:`."
    )
    LOADER = "Read the data of {names} through job.loader(), and pass that loader to job.protect()."
    COUNT = (
        "The batches continue after a fault, so write `{detail}`. If the count decides when the "
        "optimizer steps, also pass accumulate= to job.loader()."
    )
    STEP = "The steps continue after a fault, so write `{detail}`."
    COMMIT = (
        "A change after job.commit() is not a part of the committed step. So change {names} before "
        "this call, or in job.every()."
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


class LoopFindings:
    """The variables that are surely lost, and those of which the source cannot tell.

    Args:
        handled: the names that do not count. The script may still add some.
    """

    def __init__(self, handled: Collection[str]) -> None:
        self._handled = handled
        self.lost: dict[str, Carried] = {}
        self._suspected: dict[str, tuple[str, str]] = {}

    def note(self, name: str, place: str, correction: Correction, detail: str = "") -> None:
        self.lost.setdefault(name, Carried(name, place, correction, detail))

    def suspect(self, name: str, place: str, what: str, correction: Correction) -> None:
        """what: says what the loop does with the variable, as in "changes its buffers"."""
        advice = _advice_for([Carried(name, place, correction, "...")], correction)
        self._suspected.setdefault(name, (f"the loop at {place} {what}", advice))

    def suspect_tail(self, name: str, place: str, verb: str) -> None:
        """Suspect code after `job.commit()` at once, because the first step may already lack it."""
        if not self._is_handled(name):
            why = f"the loop {verb} it after the job.commit() at {place}, so no step has its effect"
            suspicions.suspect(name, why, "Make job.commit() the last statement of the loop")

    def conclude(self) -> list[Carried]:
        """Pass on the suspicions, and return the variables for which to refuse the script."""
        for name, (why, advice) in self._suspected.items():
            if name not in self.lost and not self._is_handled(name):
                suspicions.suspect(name, why, advice)
        return [variable for name, variable in self.lost.items() if not self._is_handled(name)]

    def _is_handled(self, name: str) -> bool:
        return any(f"{name}.".startswith(f"{handled}.") for handled in self._handled)


def refusal_of(variables: Sequence[Carried]) -> str:
    """Return one message with all variables, and with the lines that protect them."""
    places = dict.fromkeys(variable.place for variable in variables)
    loops = "; ".join(
        f"the loop at {place} carries {', '.join(v.name for v in variables if v.place == place)}"
        for place in places
    )
    sentences = [f"a fault would reset variables that are not protected: {loops}."]
    groups = {
        kind: [variable for variable in variables if variable.correction is kind]
        for kind in Correction
    }
    sentences += [_advice_for(some, kind) for kind, some in groups.items() if some]
    names = ", ".join(f'"{variable.name}"' for variable in variables)
    return f"{' '.join(sentences)} To accept the loss, write `job.mark_handled({names})`"


def _advice_for(variables: Sequence[Carried], correction: Correction) -> str:
    shown = (
        variable.detail if len(variable.detail) <= _MAX_SHOWN else "..." for variable in variables
    )
    return correction.value.format(
        names=", ".join(variable.name for variable in variables),
        values=", ".join(map("{0.name}={1}".format, variables, shown)),
        keywords=", ".join(
            f"{variable.name.rpartition('.')[2]}={variable.name}" for variable in variables
        ),
        first=variables[0].name,
        detail=variables[0].detail,
    )
