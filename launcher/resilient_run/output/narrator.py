"""The interface through which an extension speaks on the console about the state of its policy."""

from collections.abc import Iterable

from resilient.core.protocol.events import Effect
from resilient_run.core.decisions.state import JobState


class Narrator:
    """Follows the decisions of the coordinator. The factory is called `create_narrator(config)`."""

    def tell(self, before: JobState, after: JobState, now_s: float) -> Iterable[str]:
        """Return the lines for the user about one decision."""
        return ()

    def has_told(self, effect: Effect, after: JobState) -> bool:
        """Return whether an effect only repeats something that the user has been told."""
        return False

    @property
    def is_retrying(self) -> bool:
        """Whether the user has been told that the job repeats the same attempt, which may fail."""
        return False
