"""Judges what has become of a script.

A script is *equal* if the job succeeds, and each rank returns the bits of plain torch. With noise,
its weights need only be within `TOLERANCE`, but their replicas must be bitwise identical.

It is *refused* if the job ends with exit code 2, either in its first steps or after a repeated step
has shown a loss. A job that refused everything would be right, but useless. So a refusal counts
only for the kinds in `UNFIT` and `LOST`.
"""

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from resilient.core.protocol.model import Outcome
from tests.generated.grammar import HABITS, NUM_STEPS_IN_EPOCH, TENSOR_STATE, Script

if TYPE_CHECKING:
    from tests.generated.agent import Observation

EQUAL, REFUSED = RIGHT = "equal", "refused"
DIFFERENT, NEEDLESS, FAILED = "different", "needlessly refused", "failed"
AFTER_EVIDENCE = "the training depends on a value that a recovery does not restore"
TOLERANCE = 1e-9

_IN_MODULE = ("module attribute", "private module attribute", "module cache", "object in a module")

UNFIT: dict[str, Callable[[Script], bool]] = {
    "the loop carries a variable": lambda s: HABITS[s.habit].is_lost,
    "a checkpoint has no format for this type": lambda s: s.kind in ("Fraction", "bytearray"),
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
"""The scripts that the job may refuse without any fault, by the reason."""

LOST: dict[str, Callable[[Script], bool]] = {
    "a checkpoint has no format for this type": lambda s: s.kind in ("Fraction", "bytearray"),
    "no protected object has the value": lambda s: s.holder == "closure",
    "a state_dict() decides what is restored": lambda s: s.holder == "forgotten attribute",
    "a module copies only small attributes": lambda s: (
        s.holder in _IN_MODULE and (s.is_large or (s.kind == "list of lists" and s.size > 2048))
    ),
    "an object around a tensor counts against this limit, too": lambda s: (
        s.holder == "object in a module" and s._replace(size=s.size + 3).is_large
    ),
}
"""The values that a recovery may lose, by the reason. A loss matters only if they are read."""


class Verdict(NamedTuple):
    outcome: str
    evidence: str = ""


def _are_equal(found: list[Any], expected: list[Any]) -> bool:
    """Compare the results of all ranks. A value is a text, or else a list of noisy numbers."""
    if None in found:
        return False
    for name in expected[0]:
        ours, plain = ([result[name] for result in results] for results in (found, expected))
        if plain[0] == plain[-1] and ours[0] != ours[-1]:
            return False
        if not all(_is_close(*pair) for pair in zip(ours, plain, strict=True)):
            return False
    return True


def _is_close(found: str | list[float], expected: str | list[float]) -> bool:
    if isinstance(expected, str):
        return found == expected
    pairs = zip(found, expected, strict=True)
    return all(math.isclose(*pair, rel_tol=TOLERANCE, abs_tol=TOLERANCE) for pair in pairs)


def judge(script: Script, seen: Observation) -> Verdict:
    may_lose = script.is_read and not script.is_undone and any(its(script) for its in LOST.values())
    if seen.outcome is Outcome.DONE:
        if _are_equal(seen.found, seen.expected):
            return Verdict(EQUAL)
        return Verdict(DIFFERENT, f"\nplain torch: {seen.expected}\nresilient:   {seen.found}")
    if seen.outcome is not Outcome.MISCONFIGURED or seen.is_error_late:
        return Verdict(FAILED, seen.reason)
    is_unfit = any(applies(script) for applies in UNFIT.values())
    is_needed = may_lose if AFTER_EVIDENCE in seen.reason else is_unfit
    return Verdict(REFUSED if is_needed else NEEDLESS, seen.reason)
