"""Tells the user why the last checkpoint is not written."""

from collections.abc import Iterator

from resilient.core.protocol.events import Effect
from resilient.core.protocol.storage import Persist
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.storage.last_write import LastWrite
from resilient_run.output.narrator import Narrator


class WriteNarrator(Narrator):
    def tell(self, before: JobState, after: JobState, now_s: float) -> Iterator[str]:
        """Say why the last step is not written, while a person can still do something."""
        old, new = before[LastWrite], after[LastWrite]
        if before.ending is not None and new.problem not in ("", old.problem):
            by_s = min(new.by_s, after.drain.by_s) if after.drain else new.by_s
            more = (
                "" if before.ending.is_precaution else f", and tries again for {by_s - now_s:.0f} s"
            )
            yield (
                f"the last step cannot be written to disk: {new.problem}. The job keeps it in "
                f"memory{more}"
            )
        elif (
            before.ending and before.ending.is_precaution and not after.ending and now_s >= old.by_s
        ):
            yield "the write has not ended in time, so the job continues"

    def has_told(self, effect: Effect, after: JobState) -> bool:
        return isinstance(effect, Persist) and bool(after[LastWrite].problem)
