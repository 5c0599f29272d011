"""Looks for the values that a restore has not brought back."""

from collections.abc import Iterable

from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.state.extension import StateExtension
from resilient.core.state.protect import Protected
from resilient.ext.script_checks.unsaved.unrestored import UnrestoredValues

MAX_NAMED = 10
"""The largest number of values that one warning lists."""


class RestoreChecks(StateExtension):
    """The checks of the restores in one process.

    Attributes:
        unrestored: finds the values of the script that no restore reaches.
    """

    def __init__(self, protected: Protected) -> None:
        self._context, self._rank_state = protected.context, protected.rank_state
        self.unrestored = UnrestoredValues(self._rank_state)

    def after_load(self, resume_point: ResumePoint) -> None:
        if resume_point.step:  # the ranks learn of each other's suspicions when they settle
            self.unrestored.restored(is_start=resume_point.is_start)

    def restored(self, resume_point: ResumePoint) -> None:
        is_restored = resume_point.step > 0 and resume_point.kind is not ResumeKind.INITIAL
        if not is_restored or self._context.rank != 0:
            return
        if keys := self._rank_state.differing_after_resize():
            self._context.note(resize_warning(keys))

    def checkpoint_begins(self) -> None:
        self.unrestored.look(is_checkpoint=True)


def resize_warning(keys: Iterable[str]) -> str:
    """Return the warning about values that cannot continue as on the old number of ranks."""
    # The name of a field of `ModuleBuffers` ends with a checksum.
    names = list(dict.fromkeys(key.partition(" #")[0] for key in sorted(keys)))
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return (
        "the number of ranks has changed, and these values differ between the ranks: "
        f"{', '.join(names[:MAX_NAMED])}{more}. Each rank continues with the values of one old "
        "rank, and a further rank begins again. So a sum over all ranks may be wrong"
    )
