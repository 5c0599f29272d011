"""The return to an older checkpoint, with which the ranks find out whether a lost value matters.

resilient/ext/script_checks/evidence/recomputation.py has the part of the ranks, which also draw the
conclusion. The leader only does what they cannot do:

1. It has the restored step written to disk, as at the end of a job. So this step outlasts a stop, a
   refusal and the loss of all nodes.
2. It hides this step and all later ones, so that the usual recovery finds an older checkpoint.
   After a fault in the repeated steps, it finds the same one again, because these steps leave no
   copy.
3. It ends the recomputation when a generation has committed a later step. No rank does so before
   the comparison.

**Steps that are repeated for a comparison leave no copy.**

A request is no fault. It counts against no slot, node or limit. It cannot come for ever, because
its stages only follow one another, and the generation that repeats the steps counts as an attempt.
"""

from typing import ClassVar

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Outcome, Plan, ResumeKind, ResumePoint
from resilient.core.protocol.resume_point import alone, choose_copies
from resilient.core.protocol.steps import has_steps, joined_steps
from resilient.ext.script_checks.messages import (
    Recomputation,
    RecomputationInfo,
    RecomputationPrecautions,
    RecomputationStage,
)
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.job import ending
from resilient_run.core.decisions.job.orders import end_without_fault
from resilient_run.core.decisions.policy import (
    RETURNED,
    Act,
    BeginAgain,
    FaultVerdict,
    Policy,
    tell,
    with_precautions,
)
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.nan.messages import NanHistory
from resilient_run.ext.script_checks.messages import RecomputationState

NO_CHECKPOINT = "no earlier checkpoint is left from which it could repeat steps"

NUM_CHECKED_STEPS = 2
"""The ranks check the script in this many steps."""


def _put(draft: DecisionDraft, recomputation: Recomputation | None) -> None:
    """Change the recomputation. If it stops running, the step on disk counts again."""
    before = draft.state[RecomputationState].running
    draft.update(RecomputationState, current=recomputation)
    if before is not None and before.is_saved and draft.state[RecomputationState].running is None:
        draft.see_durable(before.step)


def needs_no_lost_node(state: JobState, point: ResumePoint | None) -> bool:
    """Return whether the job can go back, and knows that no rank has got beyond the comparison."""
    if (running := state[RecomputationState].running) is None or not (
        point or running.may_begin_again
    ):
        return False
    assert state.plan is not None
    has_repeated = (
        RecomputationPrecautions.of(state.plan.resume_point.precautions).running_recomputation
        is not None
    )
    return state.generation.is_step_known or not has_repeated


def end_if_passed(draft: DecisionDraft) -> None:
    """Forget the recomputation if the training has got beyond its step, or takes another way."""
    state, current = draft.state, draft.state[RecomputationState].current
    if current is None:
        return
    roll_back = state[NanHistory].roll_back
    if roll_back is not None and not has_steps(current.skipped, roll_back.spike.steps):
        if current.stage is RecomputationStage.RUNNING:  # the roll-back hides the step on disk
            draft.update(RecomputationState, current=None)
        return
    # A new leader may not hear of the steps of the generation, but of a new one of the job.
    is_new = state.committed_step > max(current.step, state.generation.reached_step)
    is_new |= (
        current is state[RecomputationState].running and (state.durable_step or 0) > current.step
    )
    if is_new or state.generation.step > current.step or ending.has_finished(state):
        _put(draft, None)


def prepare_return(draft: DecisionDraft) -> None:
    """Save the step of a request, and then hide it. Call this before each look for a resume point.

    If this leaves a write in progress, call it again after this write.
    """
    state, current = draft.state, draft.state[RecomputationState].current
    if current is None or state.drain is not None:
        return
    if current.stage is RecomputationStage.REQUESTED:
        _begin(draft, current)
    current = draft.state[RecomputationState].current
    if current is None or draft.state.ending is not None:
        return
    if current.stage is RecomputationStage.SAVING:
        _hide(draft, current)


def _begin(draft: DecisionDraft, request: Recomputation) -> None:
    state = draft.state
    if state.is_distrusted:  # another rank has found that this state must not be used
        _put(draft, None)
        return
    request = replace(
        request, may_begin_again=request.may_begin_again and not state.has_own_checkpoints
    )
    if not (request.has_older_on_disk or request.may_begin_again or _has_older(state, request)):
        give_up(draft)
        return
    _put(draft, replace(request, stage=RecomputationStage.SAVING))
    if state.config.is_durable:
        ending.save_first(draft, "the job keeps its latest state while it repeats steps")


def _has_older(state: JobState, request: Recomputation) -> bool:
    """Return whether the memory of the nodes has a checkpoint from which the steps can be made."""
    copies = (copy for node in state.nodes for copy in state.memory_of(node) if copy.distance)
    older = tuple(copy for copy in copies if request.first_step <= copy.step < request.step)
    return choose_copies([alone(0, older)]) is not None


def _hide(draft: DecisionDraft, request: Recomputation) -> None:
    state = draft.state
    is_saved = state.durable_step == request.step
    _put(draft, replace(request, stage=RecomputationStage.RUNNING, is_saved=is_saved))
    skipped = joined_steps(state[NanHistory].skipped, request.skipped)
    draft.update(NanHistory, skipped=skipped)
    draft.keep_only_checkpoints()
    if state.config.is_durable:
        draft.doubt_durable(max(request.step, state.durable_step or 0))
        tell(draft, news.CheckpointsInDoubt(voids_search=True))


def give_up(draft: DecisionDraft) -> None:
    """Let the job go on without evidence, because it has no older checkpoint. The ranks warn."""
    current = draft.state[RecomputationState].current
    assert current is not None
    _put(draft, replace(current, stage=RecomputationStage.ENDED, problem=NO_CHECKPOINT))
    draft.set(wait=None)
    if current.is_saved:  # a generation of which this leader knows nothing may have removed it
        tell(draft, news.CheckpointsInDoubt(voids_search=True))
    draft.why(f"step {current.step} is not verified, because {NO_CHECKPOINT}")


def _note_end(draft: DecisionDraft, begun: news.EndBegun) -> None:
    """Let the hidden step on disk count again, because the job ends."""
    running = draft.state[RecomputationState].running
    if running is not None and running.is_saved and not begun.is_precaution:
        draft.see_durable(running.step)


def _is_refused_at_once(state: JobState, step: int) -> bool:
    """Return whether the checks of the first steps have ended the job. Its state lacks what the
    corrected script will protect, so that script must make these steps again."""
    is_refused = state.ending is not None and state.ending.outcome is Outcome.MISCONFIGURED
    if not is_refused or state.plan is None:
        return False
    point = state.plan.resume_point
    return point.kind is not ResumeKind.MEMORY and step <= point.step + NUM_CHECKED_STEPS


class ScriptChecksPolicy(Policy):
    """The return for a recomputation, and the end after the refusal of a script."""

    observers: ClassVar = {news.EndBegun: _note_end}

    def after_event(self, draft: DecisionDraft) -> None:
        end_if_passed(draft)

    def withholds_steps(self, state: JobState) -> bool:
        return state[RecomputationState].running is not None

    def obstacle(self, state: JobState) -> str | None:
        return RETURNED if state[RecomputationState].current else None

    def note_finding(self, draft: DecisionDraft, event: ev.WorkerFailed) -> bool:
        """End the generation if its ranks have come to another stage of a recomputation."""
        if (recomputation := RecomputationInfo.of(event.error).recomputation) is not None:
            _put(draft, recomputation)
            end_without_fault(draft, str(recomputation))
        return recomputation is not None

    def has_requested_end(self, state: JobState) -> bool:
        assert state.plan is not None
        planned = RecomputationPrecautions.of(state.plan.resume_point.precautions).recomputation
        return state[RecomputationState].current not in (None, planned)

    def review(self, draft: DecisionDraft, verdict: FaultVerdict) -> FaultVerdict:
        """The request has told people why the generation ends."""
        current = draft.state[RecomputationState].current
        is_requested = current is not None and current.stage is RecomputationStage.REQUESTED
        return verdict._replace(reason="") if is_requested and not verdict.outcome else verdict

    def prepare_recovery(self, draft: DecisionDraft) -> None:
        prepare_return(draft)

    def needs_no_newer_step(self, state: JobState, point: ResumePoint | None) -> bool:
        return needs_no_lost_node(state, point)

    def without_resume_point(self, state: JobState) -> Act | BeginAgain | None:
        if (running := state[RecomputationState].running) is None:
            return None
        return BeginAgain() if running.may_begin_again else Act(give_up)

    def trusts_old_steps(self, state: JobState) -> bool:
        current = state[RecomputationState].current
        return current is not None and not current.may_begin_again

    def annotate_plan(self, draft: DecisionDraft, plan: Plan) -> Plan:
        """A value may outlive a call of the train function. So the job needs new processes if it
        begins again, or repeats steps that have differed."""
        running = draft.state[RecomputationState].running
        if running and (running.num_runs > 0 or plan.resume_point.kind is ResumeKind.INITIAL):
            plan = replace(plan, in_new_processes=True)
        return with_precautions(
            plan, RecomputationPrecautions(draft.state[RecomputationState].current)
        )

    def may_save(self, state: JobState, step: int) -> bool:
        return not _is_refused_at_once(state, step)
