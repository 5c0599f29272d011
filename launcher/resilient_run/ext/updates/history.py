"""What the leader knows about the updates of a job, and how an announcement changes this."""

from msgspec.structs import replace

from resilient.core.protocol.model import (
    Config,
)
from resilient.ext.updates.messages import (
    AnnounceUpdate,
    Probation,
    RunsCode,
    Update,
    UpdatePoint,
    UpdateStage,
)
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.state import GenerationPart, JobState
from resilient_run.ext.updates.messages import CodeHistory

OTHER_CODE = "the job continues with other code"


class FreeSize(GenerationPart, frozen=True):
    """config: the options before the `SizeFixed` of this generation, if it has had one."""

    config: Config | None = None


def probation_of(state: JobState) -> Probation | None:
    """Return the probation of the plan, unless its code has passed it."""
    plan = state.plan
    if (
        plan is None
        or UpdatePoint.of(plan.resume_point).probation is None
        or RunsCode.of(plan).code == state[CodeHistory].code
    ):
        return None
    return UpdatePoint.of(plan.resume_point).probation


def with_standing(state: JobState) -> JobState:
    """Return the state in which the generation is provisional exactly if it is on probation."""
    probation = probation_of(state)
    generation = replace(
        state.generation,
        provisional_until=probation.end_step if probation else 0,
        is_rejected=probation is not None and is_in_stage(state, UpdateStage.FAILED),
    )
    return replace(state, generation=generation)


def revision_of(state: JobState) -> int:
    update = state[CodeHistory].newest
    return 0 if update is None else update.revision


def adopt(state: JobState, update: Update) -> JobState:
    """Return the state after this change of an update, unless the state has a newer one."""
    if revision_of(state) >= update.revision:
        return state
    if update.stage is UpdateStage.DONE and update.step:
        state = state.updated(CodeHistory, code=update.code, updated_step=update.step)
    if update.is_over:
        state = state.updated(CodeHistory, obtained={})
    return with_standing(state.updated(CodeHistory, newest=update))


def announce(draft: DecisionDraft, update: Update) -> None:
    draft.state = adopt(draft.state, update)
    draft.do(AnnounceUpdate(update))


def is_in_stage(state: JobState, *stages: UpdateStage) -> bool:
    update = state[CodeHistory].newest
    return update is not None and update.stage in stages
