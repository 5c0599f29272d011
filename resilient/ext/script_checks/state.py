"""Names the values that cannot follow another number of ranks."""

from collections.abc import Iterable

from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.state.extension import StateExtension
from resilient.core.state.protect import Protected
from resilient.core.state.small_state.fields import name_of_field

MAX_NAMED = 10
"""The largest number of values that one warning lists."""


class RestoreChecks(StateExtension):
    """The checks of the restores in one process."""

    def __init__(self, protected: Protected) -> None:
        self._context, self._rank_state = protected.context, protected.rank_state

    def restored(self, resume_point: ResumePoint) -> None:
        is_restored = resume_point.step > 0 and resume_point.kind is not ResumeKind.INITIAL
        if not is_restored or self._context.rank != 0:
            return
        if keys := self._rank_state.differing_after_resize():
            self._context.note(resize_warning(keys))


def resize_warning(keys: Iterable[str]) -> str:
    """Return the warning about values that cannot continue as on the old number of ranks."""
    names = list(dict.fromkeys(map(name_of_field, sorted(keys))))
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return (
        "the number of ranks has changed, and these values differ between the ranks: "
        f"{', '.join(names[:MAX_NAMED])}{more}. Each rank continues with the values of one old "
        "rank, and a further rank begins again. So a sum over all ranks may be wrong"
    )
