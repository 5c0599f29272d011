"""The answer of the leader to what `--verify-every` finds.

If the states of the ranks differ, the job returns to its last verified checkpoint in new processes.
If the ranks want to compute a step again, their generation ends without a fault.

A rank that other devices have outvoted has made a wrong step, like one with a NaN (ext/nan). But if
this symptom follows its rank, the step was right, and only the comparison was unfair. The job goes
on.
"""

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import FaultKind, Outcome, Phase, Version
from resilient.ext.nan.messages import Poison, WrongStep, anomaly_of
from resilient.ext.verify.messages import (
    FirstResult,
    NextRun,
    Partners,
    VerifyInfo,
    VerifyPrecautions,
)
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.job.orders import abort, end_without_fault
from resilient_run.core.decisions.job.recovery import continue_from
from resilient_run.core.decisions.policy import (
    FaultVerdict,
    tell,
)
from resilient_run.core.decisions.records import FAULTY
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.verify.messages import UNVERIFIED, VerifyHistory


def discard_state(draft: DecisionDraft, event: ev.WorkerFailed) -> None:
    """Exclude the ranks with a wrong state, and let the job return to the last verified step.

    The gradients of these ranks have reached all other ranks, and any variable of the script may
    depend on them. So all ranks get new processes, which continue from a checkpoint.
    """
    state, mismatch = draft.state, VerifyInfo.of(event.error).mismatch
    assert state.plan is not None and mismatch is not None
    if any(fault.kind is FaultKind.CORRUPTED for fault in state.recovery.faults):
        return  # every rank reports the same mismatch
    wrong = [member for member in state.plan.members if member.rank in mismatch.wrong_ranks]
    worker = wrong[0].worker if wrong else event.worker
    draft.fault(FaultKind.CORRUPTED, worker, event.step, error=event.error)
    for member in wrong:
        draft.do(ev.ExcludeSlot(member.slot, f"its state was corrupted at step {event.step}"))
    slots = {member.slot for member in wrong}
    draft.update(VerifyHistory, mismatch=mismatch)
    draft.set(records=state.records.with_defect(slots, FAULTY))
    _end_check(draft)
    # A node that is unreachable now may return later with a copy of an unverified step.
    continue_from(draft, state.plan.generation + 1, Version.last_of(mismatch.verified_step))
    draft.kill_ranks(draft.state.roster.alive, UNVERIFIED)
    if state.phase in (Phase.RUNNING, Phase.RESTORING):
        abort(draft, f"{mismatch}, so the job returns to the last verified checkpoint")


def _end_check(draft: DecisionDraft) -> None:
    """End the newest check, because an anomaly has come.

    If this check has put a difference down to the script, the anomaly may be the true reason. So
    the partners get another try.
    """
    first = draft.state[VerifyHistory].first_result
    if first is not None and first.partners is Partners.RANK_BOUND:
        draft.update(VerifyHistory, partners=Partners.UNTRIED)
    draft.update(VerifyHistory, first_result=None)


def note_anomaly(draft: DecisionDraft, anomaly: Poison | WrongStep) -> None:
    if any(
        isinstance(anomaly_of(fault), Poison | WrongStep) for fault in draft.state.recovery.faults
    ):
        return  # many ranks report the same one
    _end_check(draft)
    if isinstance(anomaly, WrongStep):
        draft.update(VerifyHistory, verifies_at_once=anomaly.is_outvoted)


def note_first_result(draft: DecisionDraft, result: FirstResult) -> None:
    """End the generation as a pause does, because its ranks want to compute their step again."""
    state = draft.state
    kinds = {fault.kind for fault in state.recovery.faults}
    if FaultKind.FINDING in kinds or FaultKind.CORRUPTED in kinds:
        return  # the result comes from a wrong state
    partners = result.partners or state[VerifyHistory].partners
    draft.update(VerifyHistory, first_result=result, verifies_at_once=False, partners=partners)
    end_without_fault(draft, str(result))


def review_check(draft: DecisionDraft, verdict: FaultVerdict) -> None:
    """Handle a stop or a fault in the middle of a check of `--verify-every`."""
    state, first = draft.state, draft.state[VerifyHistory].first_result
    if first is None or state.plan is None or state.generation.step > first.step:
        return
    if verdict.outcome is Outcome.DRAINED and first.is_disputed:
        draft.keep_only_checkpoints()  # no later start could find out whether the steps are right
    is_same_run = first == VerifyPrecautions.of(state.plan.resume_point.precautions).first_result
    if state.root_cause is not None and is_same_run and first.then is not NextRun.LAST:
        # The inputs of another rank may be the cause, and must not end the job.
        problem = f"a fault has interrupted the check of step {first.step}"
        first = replace(first, then=NextRun.LAST, problem=problem)
        draft.update(VerifyHistory, first_result=first)


def _is_of_script(state: JobState, verdict: FaultVerdict) -> bool:
    """Return whether a lasting difference between partners comes from the script.

    Only a move of the outvoted rank takes back the verdict of a majority. Without a majority, all
    ranks are named. The script is then the likely reason, unless an earlier check has passed.
    """
    assert state.plan is not None
    has_majority = len(verdict.ranks) < state.plan.world_size
    is_untried = state[VerifyHistory].partners is not Partners.AGREED
    return verdict.has_followed if has_majority else is_untried


def review_outvoted(draft: DecisionDraft, verdict: FaultVerdict) -> FaultVerdict:
    """Let the job go on if the difference of an outvoted rank belongs to the script."""
    state = draft.state
    if verdict.outcome is not Outcome.TRAIN_FUNCTION_FAILED or verdict.repeated is None:
        return verdict
    if not _is_of_script(state, verdict):
        return verdict
    reason = "the difference between the devices belongs to the work"
    tell(draft, news.SymptomAvoided(verdict.repeated, reason))
    draft.update(VerifyHistory, partners=Partners.RANK_BOUND, verifies_at_once=False)
    return FaultVerdict(draft.state, None, reason)
