"""Knows which objects a recovery restores in place."""

from collections.abc import Iterable
from typing import Any

from resilient.core.state.objects.marks import ids_in

_ids: set[int] = set()


def note_protected(objects: Iterable[Any]) -> None:
    """Replace the restored objects by these and their parts."""
    _ids.clear()
    _ids.update(ids_in(list(objects)))


def is_restored(value: Any) -> bool:
    """Return whether an object existed at `job.protect`, and a recovery restores it in place."""
    return id(value) in _ids
