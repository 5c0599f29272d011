"""The interface through which an extension evaluates measurements on the leader.

Measurements would fill the journal, so the coordinator never gets them. An `Analysis` takes them
instead, and tells the coordinator only its conclusions. It is pure, and it ends with the term.
"""

from collections.abc import Sequence
from typing import ClassVar

from msgspec import Struct

from resilient.core.protocol import events as ev
from resilient_run.core.decisions.state import JobState


class AnalysisNews(Struct, frozen=True):
    """Base class of the results that go to a service of the leader's agent."""


class Analysis(Struct, frozen=True):
    """The state of an evaluation. Each method returns a new one."""

    takes: ClassVar[tuple[type[ev.Event], ...]] = ()
    """The classes of its measurements."""

    @property
    def due_s(self) -> float | None:
        """When `evaluate` must be called next; None if there is nothing to do."""
        raise NotImplementedError

    def with_measurement(self, event: ev.Event) -> Analysis:
        raise NotImplementedError

    def evaluate(
        self, job: JobState, now_s: float
    ) -> tuple[Analysis, Sequence[ev.Event | AnalysisNews]]:
        """Return the new state, and the events for the coordinator and the news in their order."""
        raise NotImplementedError
