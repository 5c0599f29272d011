"""The update, which gives a running job new code. agent/updates.py has the part before the request.

Theory of operation
-------------------

When all nodes have the new code, the job pauses, or waits for its next recovery. Two generations
follow:

1. The *keeping generation* has the old code. Its ranks restore the state as after any fault, make
   it a memory checkpoint, and give up their own copies. This is the *state of the update*. It takes
   the usual slots, so it needs no further memory.
2. The *probation* has the new code, in new processes. They load this checkpoint as a new start
   would load one from disk.

**Nothing that a rank computes on probation leaves its process:** no checkpoint, no arena, and no
small state (`RankContext.withholds`). So a return has nothing to clean up. The job kills these
ranks, and the usual recovery finds the state of the update.

**The probation is passed when a rank has committed its last step,** or when all ranks have
finished. Each rank scans its state and waits for all others before this commit. So if one rank has
left earlier, no checkpoint of the new code exists or will appear.

No fault of a probation counts against a slot, a node or the script. If the new code may have
caused it, the update fails. After a SIGKILL, an outage or the loss of a node, the job begins again
with a keeping generation, which also replaces the lost copies of the checkpoint.

The leader announces each change of the update in the rendezvous. The next leader and the command
both read it there, so they cannot disagree about the result.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from resilient.protocol import events as ev
from resilient.protocol.model import (
    SIGKILL_STATUS,
    Fault,
    FaultKind,
    Harm,
    Phase,
    Plan,
    Probation,
    ResumeKind,
    Update,
    UpdateStage,
    Wait,
    WaitKind,
)
from resilient.protocol.ranks import bit
from resilient.protocol.resume_point import choose_copies
from resilient_run.decisions.draft import DecisionDraft
from resilient_run.decisions.faults.policy import explain, root_cause
from resilient_run.decisions.job.ending import has_finished
from resilient_run.decisions.job.machines import deciding_step
from resilient_run.decisions.job.orders import abort, pause, staff, wait_for_killed
from resilient_run.decisions.state import JobState

MAX_ATTEMPTS = 3
"""The largest number of probations of one update. New code can also cause a SIGKILL, for example
if it needs too much memory."""

MAX_SLOWDOWN = 10
"""The time limit of a probation allows this many usual steps for each of its steps."""

OTHER_CODE = "the job continues with other code"
NOT_KEPT = "no memory checkpoint could keep the state for a return. Stop the job, and start it anew"


# ---------------------------------------------------------------- the record


def adopt(state: JobState, update: Update) -> JobState:
    """Return the state after this change of an update, unless the state has a newer one."""
    if state.update is not None and state.update.revision >= update.revision:
        return state
    if update.stage is UpdateStage.DONE and update.step:
        state = replace(state, code=update.code, updated_step=update.step)
    return replace(state, update=update, obtained={} if update.is_over else state.obtained)


def announce(draft: DecisionDraft, update: Update) -> None:
    draft.state = adopt(draft.state, update)
    draft.do(ev.AnnounceUpdate(update))


def _moved(state: JobState, stage: UpdateStage, **changes: Any) -> Update:
    """Return the next revision of the update."""
    assert state.update is not None
    return replace(state.update, stage=stage, revision=state.update.revision + 1, **changes)


def _fail(draft: DecisionDraft, problem: str, cause: Fault | None = None) -> None:
    announce(draft, _moved(draft.state, UpdateStage.FAILED, problem=problem, cause=cause))


def _is_in(state: JobState, *stages: UpdateStage) -> bool:
    return state.update is not None and state.update.stage in stages


# ---------------------------------------------------------------- before the switch


def handle_request(draft: DecisionDraft, event: ev.UpdateRequested) -> None:
    """Begin an update. It replaces one that still waits.

    The request counts only if its node knew the newest revision. So a request that comes late or
    twice changes nothing, and the node can tell from the announcements that it has not counted.
    """
    state, update = draft.state, event.update
    is_busy = _is_in(state, UpdateStage.SWITCHING) or state.probation is not None
    if is_busy or update.revision != (state.update.revision if state.update else 0):
        return
    if _is_in(state, UpdateStage.SPREADING, UpdateStage.READY):
        _fail(draft, "a later resilient update has replaced it")
    revision = 1 + (draft.state.update.revision if draft.state.update else 0)
    stage = UpdateStage.DONE if update.code == state.code else UpdateStage.SPREADING
    announce(draft, replace(update, stage=stage, revision=revision))


def note_obtained(draft: DecisionDraft, event: ev.CodeObtained) -> None:
    """Note that a node has the new code, or let the update fail if the node cannot get it."""
    state, update = draft.state, draft.state.update
    if update is None or update.is_over or update.token != event.token:
        return
    if not event.problem:
        held = update.token, state.incarnations.get(event.node, 0)
        draft.set(obtained={**state.obtained, event.node: held})
    elif state.probation is None:  # otherwise only this node is given up, which has no rank
        _fail(draft, f"node {event.node} cannot get the new code: {event.problem}")


def _have_all_obtained(state: JobState) -> bool:
    assert state.update is not None
    token, obtained = state.update.token, state.obtained
    return all(obtained.get(node) == (token, state.incarnations[node]) for node in state.nodes)


def _may_switch(state: JobState, plan: Plan) -> bool:
    """Return whether nothing else needs the next steps of the old code on the slots of this plan.

    If new code passed the step of a fault during a comparison, a machine would get the blame.
    """
    if deciding_step(state) or state.roll_back or state.mismatch or state.outage:
        return False
    must_leave = state.drain_requested_nodes & plan.nodes or any(map(plan.has_slot, state.excluded))
    return not must_leave and _have_all_obtained(state)


# ---------------------------------------------------------------- in a generation


def advance(draft: DecisionDraft) -> None:
    """Move the update on, and end the generation if necessary. Call this before a transition."""
    state = draft.state
    if state.plan is None or state.update is None or state.outcome is not None:
        return
    if _is_in(state, UpdateStage.SPREADING) and _have_all_obtained(state):
        announce(draft, _moved(state, UpdateStage.READY))
    if state.probation is not None:
        _advance_probation(draft, state.plan, state.probation)
    elif state.phase is Phase.RUNNING and state.plan.resume_point.only_keeps:
        abort(draft, "the ranks are ready for the new code")
    elif _is_pause_due(draft.state, state.plan):
        pause(draft, "the training pauses for the update")


def _is_pause_due(state: JobState, plan: Plan) -> bool:
    assert state.update is not None
    if state.update.stage is not UpdateStage.READY or state.update.at_next_fault:
        return False
    trains = state.phase is Phase.RUNNING and state.generation.stepped and not state.roster.finished
    is_left_alone = state.drain is None and not state.generation.pause_reason
    return trains and is_left_alone and _may_switch(state, plan)


def _advance_probation(draft: DecisionDraft, plan: Plan, probation: Probation) -> None:
    state = draft.state
    has_passed = state.generation.step >= probation.end_step or has_finished(state)
    if has_passed and _is_in(state, UpdateStage.SWITCHING):
        announce(draft, _moved(state, UpdateStage.DONE))
        _replace_waiting(draft)
    elif state.phase in (Phase.RESTORING, Phase.RUNNING) and draft.now_s >= _end_by_s(state):
        note = (
            f"the probation has taken more than {_end_by_s(state) - state.generation.began_s:.0f} s"
        )
        step = max(state.generation.step, plan.resume_point.step)
        draft.fault(FaultKind.HUNG, plan.members[0].worker, step, note=note)
        draft.do(ev.DumpStacks(tuple(state.workers_of(draft.inside()))))
        abort(draft, note)


def _end_by_s(state: JobState) -> float:
    """Return the time limit of the probation. No hang timeout ends a loop of all ranks."""
    assert state.update is not None
    steps_s = MAX_SLOWDOWN * state.update.num_steps * (state.usual_step_s or 0.0)
    return state.generation.began_s + state.update.timeout_s + steps_s


def limit_probation(draft: DecisionDraft) -> None:
    """Let a probation wake the coordinator at its time limit. Call this after all transitions."""
    state = draft.state
    is_inside = state.phase in (Phase.RESTORING, Phase.RUNNING)
    if state.probation is not None and is_inside and state.deadline_s is None:
        text = f"the new code to reach step {state.probation.end_step}"
        draft.set(wait=Wait(WaitKind.PROBATION, text, _end_by_s(state)))


def _replace_waiting(draft: DecisionDraft) -> None:
    """Give the new code to the spares and standby nodes, so that the next recovery is fast. Any
    other worker with the old code continues in a new process when it gets a rank."""
    state = draft.state
    trains = state.phase is Phase.RUNNING and state.drain is None and not state.roster.finished
    if trains and state.config.replace:
        idle = (worker for worker, known in state.unranked.items() if not known.may_hold)
        draft.kill(sorted(idle), OTHER_CODE)
        staff(draft)


# ---------------------------------------------------------------- after a generation


def conclude(draft: DecisionDraft) -> bool:
    """Decide what follows after a generation of an update, when all ranks have left it.

    Returns:
        False if the usual verdict applies.
    """
    state = draft.state
    assert state.plan is not None
    if state.probation is None:
        has_kept = state.plan.resume_point.only_keeps and not state.recovery.faults
        if has_kept:
            draft.enter(Phase.COLLECTING)
        return has_kept
    # Ranks that are all cut off may have passed the probation. The next resume point shows this.
    if _is_in(state, UpdateStage.SWITCHING) and state.generation.is_step_known:
        _judge(draft)
    if state.roster.alive and state.drain is None:  # after a stop, they must write the checkpoint
        draft.kill_ranks(state.roster.alive, OTHER_CODE)
        wait_for_killed(draft)
    else:
        draft.enter(Phase.COLLECTING)
        draft.drop_given_up()  # a rank that has finished has reported its state
    return True


def _judge(draft: DecisionDraft) -> None:
    """Let the update fail, unless its probation should be tried again."""
    state, cause = draft.state, root_cause(draft.state.recovery.faults)
    if cause is not None and (cause := explain(state, cause)) != state.root_cause:
        draft.set(root_cause=cause)
    if state.drain is not None:
        _fail(draft, "the job was stopped in the probation")
    elif cause is not None and _may_be_of_code(cause):
        _fail(draft, "the new code has failed", cause)


def _may_be_of_code(fault: Fault) -> bool:
    if fault.error is not None and (fault.error.is_outage or fault.error.harm is Harm.HARDWARE):
        return False
    if fault.kind is FaultKind.DIED:
        return fault.status != SIGKILL_STATUS
    return fault.kind not in (FaultKind.NODE_LOST, FaultKind.COLLECTIVE)


# ---------------------------------------------------------------- the next plan


def adapt(state: JobState, plan: Plan) -> tuple[Plan, Update | None]:
    """Return the next plan with its part in the update, and the change to announce after it."""
    change = None
    if _is_in(state, UpdateStage.READY, UpdateStage.SWITCHING):
        plan, change = _next_stage(state, plan)
    after, point = state if change is None else adopt(state, change), plan.resume_point
    if point.probation is not None or 0 < point.step <= after.updated_step:
        plan = replace(plan, resume_point=replace(point, is_start=True, follows_update=True))
    return plan, change


def _next_stage(state: JobState, plan: Plan) -> tuple[Plan, Update | None]:
    update, last, point = state.update, state.plan, plan.resume_point
    assert update is not None and last is not None
    num_attempts = update.num_attempts
    if state.probation is not None:
        may_be_written = point.kind is ResumeKind.MEMORY or not state.generation.is_step_known
        if point.step >= state.probation.end_step and may_be_written:
            return replace(plan, code=update.code), _moved(state, UpdateStage.DONE)
        num_attempts += state.precautions.way <= last.resume_point.precautions.way
        if num_attempts >= MAX_ATTEMPTS:
            problem = f"faults have interrupted {num_attempts} probations"
            cause = root_cause(state.recovery.faults)
            return plan, _moved(state, UpdateStage.FAILED, problem=problem, cause=cause)
    if not point.step or not _may_switch(state, plan):
        waiting = _moved(state, UpdateStage.READY, step=0, num_attempts=num_attempts)
        return plan, None if update.stage is UpdateStage.READY else waiting
    is_same = (plan.runs, plan.mesh) == (last.runs, last.mesh) and not state.recovery.faults
    if not (last.resume_point.only_keeps and is_same):
        keeping = replace(plan, resume_point=replace(point, only_keeps=True))
        changes = {"step": point.step, "num_attempts": num_attempts}
        return keeping, _moved(state, UpdateStage.SWITCHING, **changes)
    if not _is_kept(state, plan):
        return plan, _moved(state, UpdateStage.FAILED, problem=NOT_KEPT)
    return _with_probation(plan, update), None


def _is_kept(state: JobState, plan: Plan) -> bool:
    """Return whether the nodes of a plan have the state of the update as a memory checkpoint."""
    assert state.update is not None
    point = plan.resume_point
    copies = (copy for node in plan.nodes for copy in state.memory_of(node))
    kept = tuple(copy for copy in copies if copy.distance and point.is_in(copy))
    return point.step == state.update.step and choose_copies([(bit(0), kept)]) is not None


def _with_probation(plan: Plan, update: Update) -> Plan:
    point = plan.resume_point
    probation = Probation(point.step + update.num_steps, plan.parallel)
    # A request for a roll-back ends the probation, and must leave no file for the old code.
    precautions = replace(point.precautions, is_at_limit=True)
    point = replace(point, probation=probation, precautions=precautions)
    return replace(plan, resume_point=point, code=update.code, in_new_processes=True)
