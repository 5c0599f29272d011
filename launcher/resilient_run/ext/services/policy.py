"""Keeps the waits for a service, and its errors, from counting against the job's own machines."""

from __future__ import annotations

from typing import ClassVar

from resilient.protocol import events as ev
from resilient.protocol.model import Fault, Phase
from resilient_run.decisions.draft import DecisionDraft
from resilient_run.decisions.policy import Diagnosis, Handling, Policy
from resilient_run.decisions.state import JobState


def excuse(draft: DecisionDraft, event: ev.ServiceAwaited) -> None:
    """Tell all nodes that a rank has waited for a service."""
    if draft.state.is_current(event.generation):
        draft.do(ev.ExcuseRanks(event.generation))


class ServicesPolicy(Policy):
    """The part of the leader in the waits for services."""

    events: ClassVar = {
        ev.ServiceAwaited: Handling(excuse, (Phase.RUNNING, Phase.RESTORING)),
        ev.ServicesUsed: Handling(is_fact=True),
    }

    def diagnose(self, state: JobState, fault: Fault) -> Diagnosis | None:
        return Diagnosis() if fault.error is not None and fault.error.service else None
