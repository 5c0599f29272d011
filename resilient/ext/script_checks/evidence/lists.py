"""Filters and words lists of suspicions. The launcher uses this too, so it imports no torch."""

from collections.abc import Collection, Iterable

from resilient.core.checks.suspicions import is_covered
from resilient.core.protocol.model import Suspicion


def without(suspicions: Iterable[Suspicion], names: Collection[str]) -> tuple[Suspicion, ...]:
    """Return one suspicion for each value that these names do not cover, sorted by name."""
    by_name = {
        suspicion.name: suspicion
        for suspicion in sorted(suspicions)
        if not is_covered(suspicion.name, names)
    }
    return tuple(by_name.values())


def describe(suspicions: Iterable[Suspicion]) -> list[str]:
    """Return a text for each reason, with the names of its values."""
    names: dict[tuple[str, str], list[str]] = {}
    for name, why, advice in suspicions:
        names.setdefault((why, advice.rstrip(".")), []).append(name)
    return [
        f"{', '.join(values)}: {why}." + (advice and f" {advice}.")
        for (why, advice), values in names.items()
    ]
