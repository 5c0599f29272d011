"""Collects the values that a recovery may have lost. This is the only place that hears of them."""

from __future__ import annotations

from resilient.notices import warn


def suspect(name: str, why: str, advice: str) -> None:
    """Note that a recovery may not restore a value. Any rank may call this, at any time.

    Args:
        name: the path of the value, as `job.mark_handled` takes it, such as "model.cache".
        why: a clause such as "it is an iterator, which cannot be copied".
        advice: a sentence that says how to protect the value.
    """
    warn(f"unrestored {name}", f"{name} is not restored, because {why}. {advice}")
