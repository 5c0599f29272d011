"""Keeps a job from continuing after a step whose code some rank has not run to its end.

**A step is complete when every rank has run the whole body of the loop.** A rank commits a step
without waiting for the others, so it may hold a step in which another rank has died or raised. Each
rank therefore reports the last step that it has finished, and the agent does so for a dead one. The
job gives up all copies of later steps. It then returns to a checkpoint, unless a rank still has the
step before.

Nobody reports for the ranks of a lost node. A rank sends its small state to the next node when it
has finished a step, so the next generation looks for these *records*. If one is missing, it reports
`LostRecords`, and the job returns to an earlier step. It does the same if a rank lacks the record
with its own random number generators.
"""

from resilient.core.protocol.model import LostRecords, ResumeKind, ResumePoint, Version
from resilient.core.protocol.ranks import Ranks, Spans, full, spans
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.state import JobState


def note_finished(draft: DecisionDraft, ranks: Ranks, step: int | None) -> None:
    """Note the last step that these ranks of the current generation have finished.

    Args:
        step: None if the report does not tell, as after the loss of a device.
    """
    state, generation = draft.state, draft.state.generation
    if state.plan is None or step is None or not ranks & ~generation.reported:
        return
    # A process that has not got the state yet counts no steps, but then no rank has made one.
    step = max(step, state.plan.resume_point.step)
    draft.set_generation(reported=generation.reported | ranks)
    if generation.complete_step is None or step < generation.complete_step:
        draft.set_generation(complete_step=step)
        if step < max(state.committed_step, generation.step):
            draft.drop_given_up()


def unreported_ranks(state: JobState, point: ResumePoint) -> Spans:
    """Return the old ranks of which only their records can show that they have finished the step of
    this resume point."""
    last, generation = state.plan, state.generation
    assert last is not None
    if point.kind is not ResumeKind.MEMORY:
        return ()
    if point.step == last.resume_point.step:
        return () if generation.has_found_records else last.resume_point.unreported
    if point.step < max(generation.step, last.resume_point.step):
        return ()  # no rank commits a step before all have finished the one before it
    return spans(full(last.world_size) & ~generation.reported)


def has_only_unfinished(state: JobState) -> bool:
    """Return whether the job has only one checkpoint, in memory and of an unfinished step."""
    step = state.generation.complete_step
    steps = {copy.step for held in state.in_memory.values() for copy in held if copy.distance}
    return step is not None and steps == {step + 1} and not state.doubts_durable


def give_up_step(draft: DecisionDraft, lost: LostRecords) -> None:
    """Return to a checkpoint before the step whose records are lost, or else to the first step."""
    state = draft.state
    assert state.plan is not None
    before = Version.last_of(lost.step - 1)
    kept = [pair for pair in state.resumed_from if pair[1] < before]
    draft.set(resumed_from=(*kept, (state.plan.generation + 1, before)))
    draft.keep_only_checkpoints()
