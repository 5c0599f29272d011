"""The roll-back, with which a user takes back a spike. setup/roll_backs.py has the ranks' part.

A roll-back begins when all ranks have left the generation, so it joins all their requests. From
then on, the checkpoints after its target are hidden, and the usual recovery finds the newest other
one. If there is none, the job gives the roll-back up, and the hidden checkpoints count again.

**The steps count as skipped only when a generation has committed a step after the return.** Rank 0
has set the newer checkpoints aside by then. `DecisionDraft.count_step` ends the roll-back.
"""

from __future__ import annotations

from functools import reduce

from msgspec.structs import replace

from resilient.protocol import events as ev
from resilient.protocol.anomalies import Spike
from resilient.protocol.model import FaultKind, Outcome, Phase
from resilient_run.decisions.draft import DecisionDraft
from resilient_run.decisions.faults.policy import FaultVerdict
from resilient_run.decisions.job.orders import abort
from resilient_run.decisions.state import RollBack


def note_spike(draft: DecisionDraft, event: ev.WorkerFailed, spike: Spike) -> None:
    """End the generation, because a rank asks for a roll-back."""
    if all(fault.anomaly != spike for fault in draft.state.recovery.faults):
        draft.fault(FaultKind.ANOMALY, event.worker, spike.step, error=event.error)
    if draft.state.phase in (Phase.RUNNING, Phase.RESTORING):
        abort(draft, str(spike))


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
    draft.why(f"the roll-back is given up: no checkpoint of step {target} or before is left")
