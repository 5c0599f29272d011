"""The return to an older checkpoint, with which the ranks find out whether a lost value matters.

resilient/ext/script_checks/evidence/recomputation.py has the part of the ranks, which also draw the conclusion. The
leader only does what they cannot do:

1. It has the restored step written to disk, as at the end of a job. So this step outlasts a stop, a
   refusal and the loss of all nodes.
2. It hides this step and all later ones, so that the usual recovery finds an older checkpoint.
   After a fault in the repeated steps, it finds the same one again, because these steps leave no
   copy.
3. It ends the recomputation when a generation has committed a later step. No rank does so before
   the comparison.

A request is no fault. It counts against no slot, node or limit. It cannot come for ever, because
its stages only follow one another, and the generation that repeats the steps counts as an attempt.
"""

from __future__ import annotations

from msgspec.structs import replace

from resilient.protocol.anomalies import Recomputation, RecomputationStage, has_steps, joined_steps
from resilient.protocol.model import ResumeKind, ResumePoint
from resilient.protocol.resume_point import alone, choose_copies
from resilient_run.decisions.draft import DecisionDraft
from resilient_run.decisions.job import ending
from resilient_run.decisions.state import JobState
from resilient_run.ext.nan.policy import end_without_fault

NO_CHECKPOINT = "no earlier checkpoint is left from which it could repeat steps"


def _put(draft: DecisionDraft, recomputation: Recomputation | None) -> None:
    """Change the recomputation. If it stops running, the step on disk counts again."""
    before = draft.state.recomputation
    draft.set(precautions=replace(draft.state.precautions, recomputation=recomputation))
    if before is not None and before.is_saved and draft.state.recomputation is None:
        draft.see_on_disk(before.step)


def note_finding(draft: DecisionDraft, recomputation: Recomputation) -> None:
    """End the generation, because its ranks have come to another stage of a recomputation."""
    _put(draft, recomputation)
    end_without_fault(draft, str(recomputation))


def is_requested(state: JobState) -> bool:
    current = state.precautions.recomputation
    return current is not None and current.stage is RecomputationStage.REQUESTED


def renews(state: JobState, point: ResumePoint) -> bool:
    """Return whether the next generation needs new processes, because it begins again, or repeats
    steps that have differed. A value may outlive a call of the train function."""
    running = state.recomputation
    return running is not None and (running.num_runs > 0 or point.kind is ResumeKind.INITIAL)


def needs_no_lost_node(state: JobState, point: ResumePoint | None) -> bool:
    """Return whether the job can go back, and knows that no rank has got beyond the comparison."""
    if (running := state.recomputation) is None or not (point or running.may_begin_again):
        return False
    assert state.plan is not None
    has_repeated = state.plan.resume_point.precautions.running_recomputation is not None
    return state.generation.is_step_known or not has_repeated


def may_discard(state: JobState) -> bool:
    """Return False if only a recomputation has put the copies of an old job in doubt."""
    current = state.precautions.recomputation
    return current is None or current.may_begin_again


def end_if_passed(draft: DecisionDraft) -> None:
    """Forget the recomputation if the training has got beyond its step, or takes another way."""
    state, current = draft.state, draft.state.precautions.recomputation
    if current is None:
        return
    if state.roll_back is not None and not has_steps(current.skipped, state.roll_back.spike.steps):
        if current.stage is RecomputationStage.RUNNING:  # the roll-back hides the step on disk
            draft.set(precautions=replace(state.precautions, recomputation=None))
        return
    # A new leader may not hear of the steps of the generation, but of a new one of the job.
    is_new = state.committed_step > max(current.step, state.generation.reached_step)
    is_new |= current is state.recomputation and (state.persisted_step or 0) > current.step
    if is_new or state.generation.step > current.step or ending.has_finished(state):
        _put(draft, None)


def prepare_return(draft: DecisionDraft) -> None:
    """Save the step of a request, and then hide it. Call this before each look for a resume point.

    If this leaves a write in progress, call it again after this write.
    """
    state, current = draft.state, draft.state.precautions.recomputation
    if current is None or state.drain is not None:
        return
    if current.stage is RecomputationStage.REQUESTED:
        _begin(draft, current)
    current = draft.state.precautions.recomputation
    if current is None or draft.state.ending is not None:
        return
    if current.stage is RecomputationStage.SAVING:
        _hide(draft, current)


def _begin(draft: DecisionDraft, request: Recomputation) -> None:
    state = draft.state
    if state.has_anomaly:  # another rank has found that this state must not be used
        _put(draft, None)
        return
    request = replace(
        request, may_begin_again=request.may_begin_again and not state.has_own_checkpoints
    )
    if not (request.has_older_on_disk or request.may_begin_again or _has_older(state, request)):
        give_up(draft)
        return
    _put(draft, replace(request, stage=RecomputationStage.SAVING))
    if state.config.persists:
        ending.save_first(draft, "the job keeps its latest state while it repeats steps")


def _has_older(state: JobState, request: Recomputation) -> bool:
    """Return whether the memory of the nodes has a checkpoint from which the steps can be made."""
    copies = (its for node in state.nodes for its in state.memory_of(node) if its.distance)
    older = tuple(its for its in copies if request.first_step <= its.step < request.step)
    return choose_copies([alone(0, older)]) is not None


def _hide(draft: DecisionDraft, request: Recomputation) -> None:
    state = draft.state
    is_saved = state.persisted_step == request.step
    _put(draft, replace(request, stage=RecomputationStage.RUNNING, is_saved=is_saved))
    skipped = joined_steps(state.precautions.skipped, request.skipped)
    draft.set(precautions=replace(draft.state.precautions, skipped=skipped))
    draft.keep_only_checkpoints()
    if state.config.persists:
        doubted_step = max(state.doubted_step, request.step, state.persisted_step or 0)
        draft.set(persisted_step=None, doubted_step=doubted_step)
        draft.set_recovery(scan_needed=True, scan_done=False, scan_worker=None)


def give_up(draft: DecisionDraft) -> None:
    """Let the job go on without evidence, because it has no older checkpoint. The ranks warn."""
    current = draft.state.precautions.recomputation
    assert current is not None
    _put(draft, replace(current, stage=RecomputationStage.ENDED, problem=NO_CHECKPOINT))
    draft.set(wait=None)
    if current.is_saved:  # a generation of which this leader knows nothing may have removed it
        draft.set_recovery(scan_needed=True, scan_done=False, scan_worker=None)
    draft.why(f"step {current.step} is not verified, because {NO_CHECKPOINT}")
