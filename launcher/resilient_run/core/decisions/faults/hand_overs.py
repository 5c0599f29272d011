"""The end of donors, and the hand-overs that fail. members/donors.py has the rule."""

from collections.abc import Iterable

from resilient.core.protocol.model import FaultKind, Phase, Worker
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.faults.verdict import HANG, root_cause
from resilient_run.core.decisions.members.donors import MAX_FAILED_HAND_OVERS

SLOT_EXCLUDED = "its device is excluded"
CANNOT_GIVE = "it could not hand over its state"


def dismiss_excluded(draft: DecisionDraft) -> None:
    """Kill the workers that wait in excluded slots, unless the ranks may still need their state."""
    state = draft.state
    if not state.excluded:
        return
    donors = dict(state.plan.donors) if state.plan else {}

    def is_needed(worker: Worker) -> bool:
        if state.phase is Phase.RUNNING:
            return False
        if state.phase is Phase.RESTORING:
            return worker in donors
        return state.unranked[worker].may_hold or bool(state.memory_of(worker.node))

    waiting = (worker for worker, known in state.unranked.items() if known.slot in state.excluded)
    draft.kill(sorted(worker for worker in waiting if not is_needed(worker)), SLOT_EXCLUDED)


def note_restored(draft: DecisionDraft) -> None:
    """Let the donors go, because all ranks have their state."""
    if not draft.state.generation.is_restored:
        draft.set_generation(is_restored=True)
        draft.mark(draft.state.records.marked, num_failed_hand_overs=0)
        dismiss_excluded(draft)


def note_end_of_generation(draft: DecisionDraft) -> None:
    """Count a failed hand-over if the ranks have waited in vain for their state.

    The first failures say nothing about the ranks or the script, so they do not end the job.
    """
    state, cause = draft.state, root_cause(draft.state.recovery.faults)
    assert state.plan is not None
    if cause is None or cause.kind not in (FaultKind.HUNG, FaultKind.COLLECTIVE):
        return
    donors = [] if state.generation.is_restored else [worker for worker, _ in state.plan.donors]
    counts = {w.node: state.records[w.node].num_failed_hand_overs + 1 for w in donors}
    for number in set(counts.values()):
        draft.mark(
            (node for node in counts if counts[node] == number), num_failed_hand_overs=number
        )
    if any(number <= MAX_FAILED_HAND_OVERS for number in counts.values()):
        seen = frozenset(key for key in state.errors_seen if key[1] != HANG)
        draft.set(errors_seen=seen, num_without_progress=max(state.num_without_progress - 1, 0))
    _replace(draft, (worker for worker in donors if counts[worker.node] >= MAX_FAILED_HAND_OVERS))


def _replace(draft: DecisionDraft, donors: Iterable[Worker]) -> None:
    """Make room for a reader where a donor may hang on its excluded device, or has only read."""
    for worker in donors:
        known = draft.state.unranked.get(worker)
        if known is None or not draft.state.memory_of(worker.node):
            continue
        if known.slot in draft.state.excluded or not known.state_copies:
            draft.kill([worker], CANNOT_GIVE)


def give_up(draft: DecisionDraft, nodes: Iterable[str]) -> None:
    """Prefer an older step to the memory of these nodes, because their readers are late."""
    draft.mark(nodes, num_failed_hand_overs=MAX_FAILED_HAND_OVERS)
