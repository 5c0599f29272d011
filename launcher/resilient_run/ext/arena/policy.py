"""Stops the job from counting on arenas that may have wrong checksums."""

from typing import ClassVar

from resilient.core.protocol import events as ev
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.faults.verdict import MISSING_COPY
from resilient_run.core.decisions.policy import Policy


def _doubt_arenas(draft: DecisionDraft, event: ev.WorkerFailed) -> None:
    """Forget the arenas that donors were to read, if a rank has not got its state.

    A donor leaves out an arena with wrong checksums. A node with ranks reports this before they
    leave. The report of another node may come after the next plan, which would then fail again.
    """
    state, plan = draft.state, draft.state.plan
    assert plan is not None
    if event.error.type_name != MISSING_COPY:
        return
    for node in {worker.node for worker, _ in plan.donors}:
        if node in state.in_memory and node not in plan.nodes:
            checkpoints = (copy for copy in state.in_memory[node] if copy.distance)
            draft.own("in_memory")[node] = tuple(checkpoints)


class ArenaPolicy(Policy):
    """The part of the leader in the use of arenas. Otherwise they count like any other copy."""

    observers: ClassVar = {ev.WorkerFailed: _doubt_arenas}
