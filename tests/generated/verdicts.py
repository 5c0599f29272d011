"""Judges what has become of a script.

A script is *equal* if each rank returns the bits of plain torch. It is *refused* if the job ends
with a `ConfigError` before it needs a recovery, and *named* if a line of the job names the value.
A job that refused everything would be right, but useless. So these two outcomes count only for
the kinds in `EXCUSES`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from tests.generated.grammar import NAME, NUM_STEPS, NUM_STEPS_IN_EPOCH, TENSOR_STATE, Script

if TYPE_CHECKING:
    from tests.generated.agent import Observation

EQUAL, REFUSED, NAMED = RIGHT = "equal", "refused", "named"
SILENT, NOT_EXACT, FAILED = "silently different", "not exact", "failed"

_IN_MODULE = ("module attribute", "private module attribute", "module cache", "object in a module")
_OUTSIDE = ("class attribute", "closure", "parameter attribute", "wrapper attribute")


def _may_interrupt_write(script: Script) -> bool:
    return script.moment.endswith("write") or script.others_go_on


def _is_in_section(script: Script) -> bool:
    """Return whether the fault may interrupt the section in which the script writes."""
    return script.place == "section" and _may_interrupt_write(script)


def _may_be_behind(script: Script) -> bool:
    """Return whether only one rank writes, and a rank may fail in a step that counts."""
    return script.writer >= 0 and script.others_go_on and "DDP" in script.layout


EXCUSES: dict[str, Callable[[Script], bool]] = {
    "a checkpoint has no format for this type": lambda s: s.kind in ("Fraction", "bytearray"),
    "no protected object has the value": lambda s: s.holder in _OUTSIDE,
    "a state_dict() decides what is restored": lambda s: s.holder == "forgotten attribute",
    "an interrupted section does not run again": _is_in_section,
    "a failed rank takes the end of a step that counts from another one": _may_be_behind,
    "a module copies only small attributes": lambda s: (
        s.holder in _IN_MODULE and (s.is_large or (s.kind == "list of lists" and s.size > 2048))
    ),
    "an object around a tensor counts against this limit, too": lambda s: (
        s.holder == "object in a module" and s._replace(size=s.size + 3).is_large
    ),
    "a mesh needs large values in a module": lambda s: (
        s.layout == "FSDP2" and s.is_large and s.holder not in TENSOR_STATE
    ),
    "a mesh needs the tensors of a scheduler in a module": lambda s: (
        s.layout == "FSDP2" and s.holder == "scheduler attribute" and s.family != "atom"
    ),
    "the state_dict() of a Protectable has no large tensors": lambda s: (
        s.holder == "Protectable state" and (s.family != "atom" or s.writer >= 0)
    ),
    "the ranks must agree on a value that is not sharded": lambda s: (
        s.writer >= 0 and s.layout == "FSDP2" and s.holder == "Protectable tensor"
    ),
    "an optimizer would train a replaced parameter only after a fault": lambda s: (
        (s.holder, s.means) == ("frozen parameter", "rebinding") and not s.is_undone
    ),
    "a parameter is changed before the first batch": lambda s: (
        s.place == "before batches"
        and s.first_step < NUM_STEPS_IN_EPOCH
        and s.holder in TENSOR_STATE
    ),
}
"""The scripts that need not be exact, by the reason."""


class Verdict(NamedTuple):
    outcome: str
    evidence: str = ""


def judge(script: Script, seen: Observation, output: str) -> Verdict:
    """Return the verdict on a script. `output` is what its ranks have printed."""
    lines = [line for line in output.splitlines() if line.startswith("resilient: ")]
    # The line about an interrupted section names the code that writes, and not its values.
    names = (NAME, "interrupted the code") if _is_in_section(script) else (NAME,)
    if script.holder == "deep attribute":  # an attribute is left out with all that is in it
        names = (*names, "keeper.a ")
    if _may_be_behind(script):  # nobody knows what it has written in this step, but only in this
        steps = range(script.first_step, NUM_STEPS, script.period or NUM_STEPS)
        names += tuple(f"step {step}, so rank {script.victim} did not run" for step in steps)
    if seen.error is not None:
        last_line = seen.error.text.strip().rpartition("\n")[2]
        if not seen.error.type_name.endswith("ConfigError") or seen.is_error_late:
            return Verdict(FAILED, f"{last_line}\n{seen.error.text}")
        verdict = Verdict(REFUSED, last_line)
    elif seen.found == seen.expected:
        return Verdict(EQUAL)
    elif naming := [line for line in lines if any(name in line for name in names)]:
        verdict = Verdict(NAMED, naming[0])
    else:
        return Verdict(SILENT, f"\nplain torch: {seen.expected}\nresilient:   {seen.found}")
    if any(applies(script) for applies in EXCUSES.values()):
        return verdict
    return Verdict(NOT_EXACT, f"{verdict.outcome}: {verdict.evidence}")
