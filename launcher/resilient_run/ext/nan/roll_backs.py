"""The roll-back, with which a user takes back a spike. ext/nan/roll_backs.py has the ranks' part.

A roll-back begins when all ranks have left the generation, so it joins all their requests. From
then on, the checkpoints after its target are hidden, and the usual recovery finds the newest other
one. If there is none, the job gives the roll-back up, and the hidden checkpoints count again.

**The steps count as skipped only when a generation has committed a step after the return.** Rank 0
has set the newer checkpoints aside by then. `DecisionDraft.count_step` ends the roll-back.

The job also rolls back by itself after an `EmptyPass`, so that the script makes the last step of
the epoch again. It skips nothing then.
"""

from __future__ import annotations

from functools import reduce

from msgspec.structs import replace

from resilient.protocol import events as ev
from resilient.protocol.anomalies import EmptyPass, Spike
from resilient.protocol.model import ErrorInfo, FaultKind, Outcome, Phase
from resilient.protocol.resume_point import alone, choose_copies
from resilient_run.decisions.draft import DecisionDraft
from resilient_run.decisions.faults.verdict import FaultVerdict
from resilient_run.decisions.job.orders import abort
from resilient_run.decisions.state import JobState, RollBack

_RETURN = "return"
"""The kind of the entries in `errors_seen` that count the returns after an `EmptyPass`."""


def note_spike(draft: DecisionDraft, event: ev.WorkerFailed, spike: Spike) -> None:
    """End the generation, because a rank asks for a roll-back."""
    if all(fault.anomaly != spike for fault in draft.state.recovery.faults):
        draft.fault(FaultKind.ANOMALY, event.worker, spike.step, error=event.error)
    if draft.state.phase in (Phase.RUNNING, Phase.RESTORING):
        abort(draft, str(spike))


def note_empty_pass(draft: DecisionDraft, event: ev.WorkerFailed, empty: EmptyPass) -> bool:
    """Take the error as the request for a roll-back, if this can help. Return whether it can."""
    state, step, error = draft.state, event.step, event.error
    spike = Spike(step, step - 1, (), empty.skipped, is_new=False)
    if any(fault.anomaly == spike for fault in state.recovery.faults):
        return True
    if (step, error.type_name, error.frame) in state.errors_seen:
        return False  # it has also come when the script had made the step
    # A fault that comes each time after these batches would let the job return for ever.
    number = sum(key[:2] == (step, _RETURN) for key in state.errors_seen)
    is_futile = number >= state.config.max_generations_without_progress
    if is_futile or not _is_reachable(state, spike.target, empty.oldest_on_disk):
        return False
    draft.set(errors_seen=state.errors_seen | {(step, _RETURN, str(number))})
    note_spike(draft, replace(event, error=ErrorInfo("", "", anomaly=spike)), spike)
    return True


def _is_reachable(state: JobState, target: int, oldest_on_disk: int | None) -> bool:
    """Return whether a checkpoint is old enough. The job never gives up all those on disk."""
    if target <= state.precautions.unreachable_step:
        return False
    if oldest_on_disk is not None:
        return oldest_on_disk <= target
    copies = (copy for node in state.nodes for copy in state.memory_of(node))
    older = tuple(copy for copy in copies if copy.distance and copy.step <= target)
    return choose_copies([alone(0, older)]) is not None


def review(draft: DecisionDraft, verdict: FaultVerdict) -> FaultVerdict:
    """Begin the roll-back for which ranks have asked, or return a verdict that ends the job."""
    state, before = draft.state, draft.state.roll_back
    spikes = [its.anomaly for its in state.recovery.faults if isinstance(its.anomaly, Spike)]
    if not spikes:
        return verdict
    spike = reduce(Spike.joined, spikes)
    if spike.is_new and state.num_skips >= state.config.max_skips:
        reason = f"the job has reached --max-skips {state.config.max_skips}, and does not roll back"
        return FaultVerdict(state, Outcome.TRAIN_FUNCTION_FAILED, reason)
    before = before or RollBack(spike, state.resumed_from, bool(state.persisted_step))
    draft.set(roll_back=replace(before, spike=spike.joined(before.spike)))
    draft.set(precautions=replace(state.precautions, first_result=None))
    draft.keep_only_checkpoints()
    if state.config.persists:
        doubted_step = max(state.doubted_step, state.committed_step)
        draft.set(persisted_step=None, doubted_step=doubted_step)
        draft.set_recovery(scan_needed=True)
    return verdict


def give_up(draft: DecisionDraft, roll_back: RollBack) -> None:
    """Let the job continue from its newest checkpoint, because none is old enough."""
    state, target = draft.state, roll_back.spike.target
    # The script will ask again when it repeats the step, and the ranks then refuse this themselves.
    unreachable_step = max(target, state.precautions.unreachable_step)
    draft.set(precautions=replace(state.precautions, unreachable_step=unreachable_step))
    if any(fault.error and fault.error.checkpoint for fault in state.recovery.faults):
        draft.set(resumed_from=roll_back.resumed_from)  # the ranks have not got the older step
    draft.set(roll_back=None, wait=None)
    draft.set_recovery(scan_needed=True, scan_done=False, scan_worker=None, scan_problems=())
    draft.why(f"the rollback is given up: no checkpoint of step {target} or before is left")
