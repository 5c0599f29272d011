"""Decides which values around the protected objects a recovery may have lost."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from msgspec.structs import replace

from resilient.evidence.suspicions import suspect
from resilient.state.objects.attributes import LATE, Attributes
from resilient.state.objects.optimizers import ProtectedOptimizer
from resilient.state.objects.walk import Classifier, Ruling
from resilient.state.small_state.left_out import LeftOutValues
from resilient.state.small_state.record import Draft, RankRecord

_ADVICE = (
    "If the training needs this value, pass it to job.protect() under a name of its own, or keep "
    "it in a buffer or in an object with state_dict()"
)


class UnrestoredValues:
    """Watches these values in one call of the train function.

    Args:
        objects: all protected objects by name.
        kept: the attributes of these objects that are restored.
        parts: the objects inside them by path. They are restored, whoever else refers to them.
    """

    def __init__(
        self,
        objects: Mapping[str, Any],
        kept: list[Attributes],
        parts: Mapping[str, Any],
        classifier: Classifier,
        optimizers: Collection[ProtectedOptimizer],
    ) -> None:
        self._kept = kept
        self._left_out = LeftOutValues(objects, kept, parts, classifier, optimizers)
        self._has_unseen = False  # a step was committed without a `look`

    def follow_modules(self) -> None:
        """Watch the parts that the script has put into its modules."""
        self._left_out.follow_modules()

    def close(self) -> None:
        self._left_out.close()

    def look(self) -> None:
        """Compare exactly what a step does not compare."""
        late = [path for watcher in self._kept for path in watcher.look()]
        self._left_out.look()
        self._report(late if self._has_unseen else (), is_commit=False)

    def commit(self, *, has_looked: bool) -> None:
        """End a step, whose fields have been read."""
        self._has_unseen = not has_looked
        _suspect_all(self._left_out.commit())
        self._report(is_commit=True)

    def end_section(self) -> None:
        """End a section, whose fields have been read."""
        self._left_out.end_section()
        self._report(is_commit=False)

    def add_to(self, draft: Draft) -> Draft:
        """Return a draft that also tells the next process what its values lack."""
        left_out = self._left_out
        record = replace(
            draft.record, unsaved=left_out.for_record(), part_sums=left_out.part_sums()
        )
        return replace(draft, record=record, witnesses=left_out.open_witnesses)

    def restored(self, record: RankRecord, *, has_looked: bool) -> None:
        """Suspect what the restore of a record has not brought back.

        Args:
            has_looked: `look` has run after this step, in the process that has made it.
        """
        found = self._left_out.restored(record.unsaved, record.part_sums)
        for watcher in self._kept:
            found |= watcher.blind_spots(has_looked=has_looked)
        _suspect_all(found)

    def fates(self) -> Iterator[tuple[str, Ruling]]:
        """Yield a ruling for each path that has changed, and that nothing restores."""
        return self._left_out.fates()

    def _report(self, late: Iterable[str] = (), *, is_commit: bool) -> None:
        found = dict.fromkeys(late, LATE) | self._left_out.changed()
        for watcher in self._kept:
            found |= watcher.take_news(is_commit=is_commit)
        _suspect_all(found)


def _suspect_all(reasons: Mapping[str, str]) -> None:
    for path, why in reasons.items():
        suspect(path, why, _ADVICE)
