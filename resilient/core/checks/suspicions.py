"""Collects the values that a recovery may lose. This is the only place that hears of them.

A suspicion is a fact about the script, and not about one fault. So it lasts as long as the
training, and also counts for a later fault in which no rank survives to look at its objects.
"""

from collections.abc import Collection

from resilient.core.protocol.model import Suspicion

found: dict[str, Suspicion] = {}
"""The suspicions of this process, by name."""

handled: set[str] = set()
"""The arguments of `job.mark_handled` in this process."""


def suspect(name: str, why: str, advice: str) -> None:
    """Note that a recovery may not restore a value. Any rank may call this, at any time.

    A call before the first optimizer step of a generation also counts for the recovery that has
    begun this generation. A call in a data worker has no effect.

    Args:
        name: the path of the value, as `job.mark_handled` takes it, such as "model.cache".
        why: a clause such as "it is an iterator, which cannot be copied".
        advice: a sentence that says how to protect the value.
    """
    if name in found or is_covered(name, handled):
        return
    found[name] = Suspicion(name, why, advice)


def is_covered(name: str, names: Collection[str]) -> bool:
    """Return whether one of these names is that of the value, or of an object that contains it."""
    return any(name == other or name.startswith((f"{other}.", f"{other}[")) for other in names)


def clear() -> None:
    """Forget everything, because the training has finished."""
    for known in found, handled:
        known.clear()
