"""Keeps the waits for a service, and its errors, from counting against the job's own machines."""

from typing import ClassVar

from resilient.core.protocol.model import Fault, Phase
from resilient.ext.services.messages import ExcuseRanks, ServiceAwaited, ServiceInfo, ServicesUsed
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.policy import Diagnosis, Handling, Policy
from resilient_run.core.decisions.state import JobState


def excuse(draft: DecisionDraft, event: ServiceAwaited) -> None:
    """Tell all nodes that a rank has waited for a service."""
    if draft.state.is_current(event.generation):
        draft.do(ExcuseRanks(event.generation))


class ServicesPolicy(Policy):
    """The part of the leader in the waits for services."""

    events: ClassVar = {
        ServiceAwaited: Handling(excuse, (Phase.RUNNING, Phase.RESTORING)),
        ServicesUsed: Handling(is_fact=True),
    }

    def diagnose(self, state: JobState, fault: Fault) -> Diagnosis | None:
        return (
            Diagnosis() if fault.error is not None and ServiceInfo.of(fault.error).service else None
        )
