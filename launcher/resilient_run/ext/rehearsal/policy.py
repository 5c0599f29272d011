"""Keeps the end of a worker in its rehearsal from counting against anything."""

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Phase
from resilient.ext.rehearsal.messages import RehearsalExit
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.job.orders import staff
from resilient_run.core.decisions.policy import Policy
from resilient_run.core.decisions.roster import WorkerState


class RehearsalPolicy(Policy):
    """Such an end says nothing about the machine, and the next worker does not rehearse."""

    def excuse_exit(self, draft: DecisionDraft, event: ev.WorkerExited, known: WorkerState) -> bool:
        if RehearsalExit.of(event).in_rehearsal and draft.state.phase is Phase.RUNNING:
            staff(draft, event.worker.node)
        return RehearsalExit.of(event).in_rehearsal
