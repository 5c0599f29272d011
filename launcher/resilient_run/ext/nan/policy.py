"""The answer to numbers that are wrong, although no process has failed.

**After an anomaly, only checkpoints count.** Each of them was checked when it was made. Nobody
knows since when the other copies are wrong, so the job gives them all up.

The ranks then repeat the steps, and name the wrong step and its ranks if it comes again (see
ext/nan/call.py). From there on, it is a symptom like any other error. It counts for the record of
its machine. If it comes twice, machines.py runs it on other hardware. Only if it follows the work,
or if there is no other hardware, does the user's choice apply: the job ends, or skips the step.

A rank that other devices have outvoted (ext/verify/repetition.py) takes the same way. But if this
symptom follows its rank, the step was right, and only the comparison was unfair. The job goes on.
"""

from __future__ import annotations

from msgspec.structs import replace

from resilient.protocol import events as ev
from resilient.protocol.anomalies import (
    FirstResult,
    LostRecords,
    NextRun,
    Partners,
    Poison,
    Rereading,
    Spike,
    WrongStep,
    joined_steps,
)
from resilient.protocol.model import FaultKind, Outcome, Phase
from resilient.protocol.ranks import from_spans, full, iterate
from resilient_run.decisions.draft import DecisionDraft
from resilient_run.decisions.faults.verdict import FaultVerdict
from resilient_run.decisions.job import completion
from resilient_run.decisions.job.orders import abort
from resilient_run.decisions.members.waits import describe_nodes
from resilient_run.decisions.state import JobState
from resilient_run.ext.machines import blame as machines
from resilient_run.ext.nan import roll_backs as spikes


def note_anomaly(draft: DecisionDraft, event: ev.WorkerFailed) -> None:
    """Let the job return to a checkpoint, and choose the precautions for the steps after it."""
    state, anomaly, worker = draft.state, event.error.anomaly, event.worker
    assert state.plan is not None and anomaly is not None
    if isinstance(anomaly, Spike):
        spikes.note_spike(draft, event, anomaly)
        return
    if any(isinstance(fault.anomaly, Poison | WrongStep) for fault in state.recovery.faults):
        return  # many ranks report the same one
    precautions = state.precautions.without_check()
    if isinstance(anomaly, Poison):
        precautions = replace(precautions, watch_until=max(precautions.watch_until, anomaly.step))
    else:
        precautions = replace(
            precautions, wrong_step=anomaly.step, verifies_at_once=anomaly.is_outvoted
        )
        if anomaly.ranks and anomaly.ranks[0][0] < state.plan.world_size:
            worker = state.plan.members[anomaly.ranks[0][0]].worker
    draft.set(precautions=precautions)
    draft.fault(FaultKind.ANOMALY, worker, anomaly.step, error=event.error)
    draft.keep_only_checkpoints()
    if state.phase in (Phase.RUNNING, Phase.RESTORING):
        where = _devices_of(state, anomaly) if isinstance(anomaly, WrongStep) else ""
        abort(draft, f"{anomaly}{where}, so the job returns to its latest checkpoint")


def _devices_of(state: JobState, wrong: WrongStep) -> str:
    """Return in words the hardware of the ranks with wrong bits, or "" for a NaN."""
    assert state.plan is not None
    ranks = iterate(from_spans(wrong.ranks) & full(state.plan.world_size))
    slots = [state.plan.members[rank].slot for rank in ranks]
    if not wrong.is_finite or not slots:
        return ""
    is_one_gpu = len(slots) == 1 and state.footprint.has_device
    gpu = f"GPU {slots[0].local_rank} of " * is_one_gpu
    return f" (see {gpu}{describe_nodes({slot.node for slot in slots})})"


def note_first_result(draft: DecisionDraft, result: FirstResult) -> None:
    """End the generation as a pause does, because its ranks want to compute their step again."""
    state = draft.state
    if any(its.kind in (FaultKind.ANOMALY, FaultKind.CORRUPTED) for its in state.recovery.faults):
        return  # the result comes from a wrong state
    precautions = replace(state.precautions, first_result=result, verifies_at_once=False)
    draft.set(precautions=replace(precautions, partners=result.partners or precautions.partners))
    end_without_fault(draft, str(result))


def note_rereading(draft: DecisionDraft, rereading: Rereading) -> None:
    """Let all ranks take the longer way, because a loader may use collectives."""
    before = draft.state.precautions
    draft.set(precautions=replace(before, way=max(before.way, rereading.way)))
    end_without_fault(draft, str(rereading))


def note_lost_records(draft: DecisionDraft, lost: LostRecords) -> None:
    """End the generation, because its resume point lacks the small state of some ranks."""
    completion.give_up_step(draft, lost)
    end_without_fault(draft, str(lost))


def end_without_fault(draft: DecisionDraft, reason: str) -> None:
    """End the generation as a pause does, because its ranks have asked for this."""
    state = draft.state
    draft.set_generation(pause_reason=state.generation.pause_reason or reason)
    # A rank on another node may have seen the closed connections before this report has come.
    faults = (its for its in state.recovery.faults if its.kind is not FaultKind.COLLECTIVE)
    draft.set_recovery(faults=tuple(faults))
    if state.phase in (Phase.RUNNING, Phase.RESTORING):
        abort(draft, reason)


def _review_check(draft: DecisionDraft, verdict: FaultVerdict) -> None:
    """Handle a stop or a fault in the middle of a check of `--verify-every`."""
    state, first = draft.state, draft.state.precautions.first_result
    if first is None or state.plan is None or state.generation.step > first.step:
        return
    if verdict.outcome is Outcome.DRAINED and first.is_disputed:
        draft.keep_only_checkpoints()  # no later start could find out whether the steps are right
    is_same_run = first == state.plan.resume_point.precautions.first_result
    if state.root_cause is not None and is_same_run and first.then is not NextRun.LAST:
        # The inputs of another rank may be the cause, and must not end the job.
        problem = f"a fault has interrupted the check of step {first.step}"
        first = replace(first, then=NextRun.LAST, problem=problem)
        draft.set(precautions=replace(state.precautions, first_result=first))


def _is_of_script(state: JobState, verdict: FaultVerdict) -> bool:
    """Return whether a lasting difference between partners comes from the script.

    Only a move of the outvoted rank takes back the verdict of a majority. Without a majority, all
    ranks are named. The script is then the likely reason, unless an earlier check has passed.
    """
    assert state.plan is not None
    has_majority = len(verdict.ranks) < state.plan.world_size
    is_untried = state.precautions.partners is not Partners.AGREED
    return verdict.has_followed if has_majority else is_untried


def review(draft: DecisionDraft, verdict: FaultVerdict) -> FaultVerdict:
    """Return the verdict after the choice of the user, if a wrong step would end the job."""
    _review_check(draft, verdict)
    state, cause = draft.state, draft.state.root_cause
    wrong = None if cause is None else cause.anomaly
    if verdict.outcome is not Outcome.TRAIN_FUNCTION_FAILED or verdict.repeated is None:
        return verdict
    if isinstance(wrong, WrongStep) and wrong.is_outvoted and _is_of_script(state, verdict):
        reason = "the difference between the devices belongs to the work"
        machines.drop_symptom(draft, verdict.repeated, reason)
        bound = replace(state.precautions, partners=Partners.RANK_BOUND, verifies_at_once=False)
        draft.set(precautions=bound)
        return FaultVerdict(draft.state, None, reason)
    if not isinstance(wrong, WrongStep) or wrong.is_finite:
        return verdict
    if wrong.was_skipped:
        return verdict._replace(reason=f"{verdict.reason}. It also came in a skipped step")
    if not state.config.skips_nan:
        return verdict
    if state.num_skips >= state.config.max_skips:
        limit = f"The job has reached --max-skips {state.config.max_skips}"
        return verdict._replace(reason=f"{verdict.reason}. {limit}")
    machines.drop_symptom(draft, verdict.repeated, "the job skips the step")
    effect = ev.SkipSteps(((wrong.step, wrong.step),), str(wrong))
    skipped = joined_steps(state.precautions.skipped, effect.steps)
    draft.set(precautions=replace(state.precautions, skipped=skipped))
    draft.set(num_skips=state.num_skips + 1)
    draft.do(effect)
    return FaultVerdict(draft.state, None, effect.text)
