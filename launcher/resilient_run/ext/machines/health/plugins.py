"""Finds the health checks that installed packages offer, without importing what runs them."""

import importlib.metadata

GROUP = "resilient.health"
PREFIX = "own."
"""Begins the name of a check that does not name itself."""


def entry_points() -> list[str]:
    """Return the functions that installed packages offer, as module:function."""
    found = importlib.metadata.entry_points(group=GROUP)
    return sorted({entry.value for entry in found})
