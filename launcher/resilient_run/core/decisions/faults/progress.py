"""The count of the attempts without progress, with which a fault that always comes ends the job.

**Progress is a step above the highest one so far.** A repeated step is none, however far the job
has returned. `DecisionDraft.know` begins the count anew whenever it learns of such a step.

A job may have to repeat hours of steps, and meets unrelated faults in this time. So the repeated
steps have a highest one of their own, and the count also begins anew above that one. It cannot do
so for ever, because this mark only rises, and stays below the highest step of the job.

If all nodes are lost at once, only the next resume point shows whether the job has advanced. Such
*total losses* have a count of their own. It has a higher limit, because preemptions come in bursts.
"""

from msgspec.structs import replace

from resilient.core.protocol.model import FaultKind, ResumePoint
from resilient.core.protocol.setbacks import Setbacks
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.policy import (
    policies,
    tell,
)
from resilient_run.core.decisions.state import JobState

MAX_TOTAL_LOSSES = 10


def has_new_step(state: JobState) -> bool:
    """Return whether the highest step of the job has risen since the plan was published."""
    return state.committed_step > state.generation.reached_step


def count_step(draft: DecisionDraft, step: int) -> None:
    """Note a step of the current generation, and reset what is counted until its first one."""
    generation = draft.state.generation
    draft.set_generation(step=max(generation.step, step))
    if not generation.stepped:
        # Another rank may still fail in the step that this one has committed.
        newer = frozenset(key for key in draft.state.errors_seen if key[0] >= step - 1)
        draft.set_generation(stepped=True, entry_s=draft.now_s - generation.began_s)
        draft.set(deaths={}, errors_seen=newer, rereading_way=0)
        if (plan := draft.state.plan) is not None:
            size = {"trained_ranks": plan.world_size, "trained_nodes": plan.num_nodes}
            draft.set(sizes=replace(draft.state.sizes, killed_ranks=0, **size))
        draft.why(f"step {step - 1} is complete")
        tell(draft, news.FirstStep())


def count_attempt(state: JobState, *, is_excused: bool) -> JobState:
    """Return the state in which the generation that has just ended is counted.

    Args:
        is_excused: the generation is no attempt, for a reason that cannot come for ever.
    """
    if has_new_step(state) or _may_be_ahead(state):
        return replace(state, num_without_progress=0)
    if is_excused or _has_ended_on_request(state):
        return state
    if state.repeated_step < state.generation.step < state.committed_step:
        return replace(state, num_without_progress=0, repeated_step=state.generation.step)
    return replace(state, num_without_progress=state.num_without_progress + 1)


def num_total_losses(state: JobState, next_step: int) -> int:
    """Return `Durable.num_total_losses` for a plan that continues from this step."""
    assert state.plan is not None
    if next_step > state.plan.resume_point.step or has_new_step(state):
        return 0
    # The resume point does not show how far the checkpoints of a framework have come.
    return state.num_total_losses + (_may_be_ahead(state) and not state.has_own_checkpoints)


def faults(state: JobState, point: ResumePoint) -> Setbacks:
    """Return the faults for a plan that continues from this point.

    A pause is none, and neither is a fault in repeated steps. A policy takes back those whose
    return more frequent checkpoints would not have shortened.
    """
    assert state.plan is not None
    last = state.plan.resume_point.faults
    if not state.resumed_from:
        return Setbacks((), point.step, state.config.time_between_faults_s)
    is_new = state.recovery.faults and has_new_step(state)
    return last.with_one_at(state.committed_step) if is_new else last


def _may_be_ahead(state: JobState) -> bool:
    """Return whether the generation may have committed more steps than the coordinator knows of.

    A rank reports only its first step until it leaves the generation. So if all ranks are lost with
    their nodes, they may have trained for hours since that report, or may still be training.
    """
    assert state.plan is not None
    lost = {fault.rank for fault in state.recovery.faults if fault.kind is FaultKind.NODE_LOST}
    may_have_trained = state.generation.stepped or bool(state.generation.ranks_possibly_training)
    return may_have_trained and len(lost) == state.plan.world_size


def _has_ended_on_request(state: JobState) -> bool:
    """Return whether the job itself has ended the generation. Each reason has its own limit."""
    assert state.plan is not None
    return (
        state.is_distrusted  # a step is wrong only twice before the job draws a conclusion
        or state.rereading_way > state.plan.resume_point.precautions.way  # there are only a few
        or bool((state.records.leaving | state.recovery.signalled) & state.plan.nodes)
        or any(policy.has_requested_end(state) for policy in policies(state))
    )
