"""The update, which gives a running job new code. requests.py has the part before the request.

Theory of operation
-------------------

When all nodes with ranks have the new code, the job pauses, or waits for its next recovery. Two
generations follow:

1. The *keeping generation* has the old code. Its ranks restore the state as after any fault, make
   it a memory checkpoint, and give up their own copies. This is the *state of the update*. It takes
   the usual slots, so it needs no further memory.
2. The *probation* has the new code, in new processes. They load this checkpoint as a new start
   would load one from disk.

**Nothing that a rank computes on probation leaves its process:** no checkpoint and no
small state (`Protected.may_publish`). So a return has nothing to clean up. The job kills these
ranks, and the usual recovery finds the state of the update.

**The job keeps no step of new code that has not passed its probation.** For the coordinator, this
generation is *provisional*.

**The probation is passed when a rank has committed its last step,** or when all ranks have
finished. Each rank scans its state and waits for all others before this commit. So if one rank has
left earlier, no checkpoint of the new code exists or will appear.

No fault of these generations counts against a slot, a node or the script. If the new code may have
caused it, the update fails. After a SIGKILL or the loss of a node, the job begins again with a
keeping generation, which also replaces the lost copies of the checkpoint. After an outage, the old
code must first pass the step. So one outage costs one attempt, and a wrong address in the new code
does not keep the job waiting.

The leader announces each change of the update in the rendezvous. The next leader and the command
both read it there, so they cannot disagree about the result.
"""

from typing import Any

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    SIGKILL_STATUS,
    Fault,
    FaultKind,
    Harm,
    Phase,
    Plan,
    ResumeKind,
    Wait,
    WaitKind,
)
from resilient.core.protocol.resume_point import alone, choose_copies
from resilient.ext.updates.messages import (
    PROBATION_WAIT,
    CodeObtained,
    Probation,
    RunsCode,
    Update,
    UpdatePoint,
    UpdateRequested,
    UpdateStage,
)
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.faults.verdict import explained_cause, is_excused, root_cause
from resilient_run.core.decisions.job.ending import has_finished
from resilient_run.core.decisions.job.orders import abort, pause, staff, wait_for_killed
from resilient_run.core.decisions.policy import (
    first_answer,
    policies,
)
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.updates.history import (
    OTHER_CODE,
    FreeSize,
    announce,
    is_in_stage,
    probation_of,
    revision_of,
)
from resilient_run.ext.updates.messages import CodeHistory

MAX_ATTEMPTS = 3
"""The largest number of attempts of one update. An update can also cause a SIGKILL, for example
if it needs too much memory."""
MAX_SLOWDOWN = 10
"""The time limit of a probation allows this many usual steps for each of its steps."""
NOT_KEPT = "no memory checkpoint could keep the state for a return. Stop the job, and start it anew"


def _newest(state: JobState) -> Update:
    update = state[CodeHistory].newest
    assert update is not None
    return update


def _moved(state: JobState, stage: UpdateStage, **changes: Any) -> Update:
    """Return the next revision of the update."""
    update = _newest(state)
    changes.setdefault("obstacle", "")
    return replace(update, stage=stage, revision=update.revision + 1, **changes)


def _fail(draft: DecisionDraft, problem: str, cause: Fault | None = None) -> None:
    announce(draft, _moved(draft.state, UpdateStage.FAILED, problem=problem, cause=cause))


# ---------------------------------------------------------------- before the switch


def handle_request(draft: DecisionDraft, event: UpdateRequested) -> None:
    """Begin an update. It replaces one that still waits.

    The request counts only if its node knew the newest revision. So a request that comes late or
    twice changes nothing, and the node can tell from the announcements that it has not counted.
    """
    state, update = draft.state, event.update
    is_busy = is_in_stage(state, UpdateStage.SWITCHING) or state.is_provisional
    if is_busy or update.revision != revision_of(state):
        return
    if is_in_stage(state, UpdateStage.SPREADING, UpdateStage.READY):
        _fail(draft, "a later resilient update has replaced it")
    revision = 1 + revision_of(draft.state)
    stage = UpdateStage.DONE if update.code == state[CodeHistory].code else UpdateStage.SPREADING
    announce(draft, replace(update, stage=stage, revision=revision))


def note_obtained(draft: DecisionDraft, event: CodeObtained) -> None:
    """Note whether a node has the new code. This matters only when the node has ranks."""
    state, update = draft.state, draft.state[CodeHistory].newest
    if update is not None and not update.is_over and update.token == event.token:
        answer = update.token, state.incarnations.get(event.node, 0), event.problem
        draft.put_entry(CodeHistory, "obtained", event.node, answer)


def _problem_of(state: JobState, node: str) -> str | None:
    """Return why a node cannot get the new code: "" if it has the code, None before its answer."""
    update = _newest(state)
    answer = state[CodeHistory].obtained.get(node)
    is_current = answer and answer[:2] == (update.token, state.incarnations.get(node, 0))
    return answer[2] if answer and is_current else None


def _have_all_obtained(state: JobState, plan: Plan) -> bool:
    return all(_problem_of(state, node) == "" for node in plan.nodes)


def _obstacle(state: JobState, plan: Plan) -> str:
    """Say until when the slots of this plan must run the old code; "" if they may switch.

    If new code passed the step of a fault during a comparison, a machine would get the blame.
    """
    if obstacle := first_answer(policy.obstacle(state) for policy in policies(state)):
        return obstacle
    if state.records.asked & plan.nodes or any(map(plan.has_slot, state.excluded)):
        return "a node has handed over its ranks"
    return "" if _have_all_obtained(state, plan) else "all nodes with ranks have this code"


# ---------------------------------------------------------------- in a generation


def advance(draft: DecisionDraft) -> None:
    """Move the update on, and end the generation if necessary. Call this before a transition."""
    state, update = draft.state, draft.state[CodeHistory].newest
    if update is None or state.plan is None or state.outcome is not None:
        return
    if is_in_stage(state, UpdateStage.SPREADING, UpdateStage.READY):
        _advance_waiting(draft, state.plan, update)
    if (probation := probation_of(state)) is not None:
        _advance_probation(draft, state.plan, probation)
    elif UpdatePoint.of(state.plan.resume_point).only_keeps:
        _advance_keeping(draft)
    elif _is_pause_due(draft.state):
        pause(draft, "the training pauses for the update")


def _advance_waiting(draft: DecisionDraft, plan: Plan, update: Update) -> None:
    """Announce what the update waits for, or let it fail if a node with ranks lacks its code."""
    state = draft.state
    awaits_plan = state.phase is not Phase.RUNNING or (update.at_next_fault and not update.obstacle)
    if awaits_plan and update.stage is UpdateStage.READY:
        return  # `adapt` decides, so that no event until then needs a look at all nodes
    for node in plan.nodes:
        if problem := _problem_of(state, node):
            _fail(draft, f"node {node} cannot get the new code: {problem}")
            return
    is_ready = update.stage is UpdateStage.READY or _have_all_obtained(state, plan)
    if is_ready and (change := _waiting(state, plan, update.num_attempts)):
        announce(draft, change)


def _waiting(state: JobState, plan: Plan, num_attempts: int) -> Update | None:
    """Return the revision in which the update is ready and waits; None if nothing is new."""
    update = _newest(state)
    obstacle = _obstacle(state, plan)
    if (update.stage, update.obstacle) == (UpdateStage.READY, obstacle):
        return None
    return _moved(state, UpdateStage.READY, step=0, num_attempts=num_attempts, obstacle=obstacle)


def _is_pause_due(state: JobState) -> bool:
    update = _newest(state)
    if update.stage is not UpdateStage.READY or update.at_next_fault:
        return False
    trains = state.phase is Phase.RUNNING and state.generation.stepped and not state.roster.finished
    is_left_alone = state.drain is None and not state.generation.pause_reason
    return trains and is_left_alone and not update.obstacle


def _advance_keeping(draft: DecisionDraft) -> None:
    state = draft.state
    if state.phase is Phase.RUNNING:
        abort(draft, "the ranks are ready for the new code")
    elif state.phase is Phase.RESTORING and draft.now_s >= _end_by_s(state):
        taken_s = _end_by_s(state) - state.generation.began_s
        problem = f"the state was not kept for a return in {taken_s:.0f} s (--timeout)"
        if is_in_stage(state, UpdateStage.SWITCHING):
            announce(draft, _moved(state, UpdateStage.FAILED, step=0, problem=problem))
        abort(draft, problem)


def _advance_probation(draft: DecisionDraft, plan: Plan, probation: Probation) -> None:
    state = draft.state
    has_passed = state.generation.step >= probation.end_step or has_finished(state)
    if has_passed and is_in_stage(state, UpdateStage.SWITCHING):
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
    """Return the time limit of either generation. No hang timeout ends a loop of all ranks."""
    update = _newest(state)
    steps_s = MAX_SLOWDOWN * update.num_steps * (state.usual_step_s or 0.0)
    return state.generation.began_s + update.timeout_s + steps_s


def limit_generation(draft: DecisionDraft) -> None:
    """Wake the coordinator at the time limit of the update. Call this after all transitions."""
    state = draft.state
    if state.phase not in (Phase.RESTORING, Phase.RUNNING) or state.deadline_s is not None:
        return
    if (probation := probation_of(state)) is not None:
        text = f"the new code to reach step {probation.end_step}"
        draft.set(wait=Wait(PROBATION_WAIT, text, _end_by_s(state)))
    elif state.plan is not None and UpdatePoint.of(state.plan.resume_point).only_keeps:
        text = "the ranks to keep the state for the update"
        draft.set(wait=Wait(WaitKind.RESTORE, text, _end_by_s(state)))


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
    if (probation := probation_of(state)) is None:
        return UpdatePoint.of(state.plan.resume_point).only_keeps and _conclude_keeping(draft)
    # Ranks that are all cut off may have passed the probation. The next resume point shows this.
    if is_in_stage(state, UpdateStage.SWITCHING) and state.generation.is_step_known:
        _judge(draft)
    _free_size(draft, probation)
    if state.roster.alive and state.drain is None:  # after a stop, they must write the checkpoint
        draft.kill_ranks(state.roster.alive, OTHER_CODE)
        wait_for_killed(draft)
    else:
        draft.enter(Phase.COLLECTING)
        draft.drop_given_up()  # a rank that has finished has reported its state
    return True


def _conclude_keeping(draft: DecisionDraft) -> bool:
    """Skip the verdict, unless it must deal with wrong numbers or an outage. Return whether it is
    skipped. A fault that does not come from the update will come again without the update."""
    state = draft.state
    if state.is_distrusted or any(is_excused(state, fault) for fault in state.recovery.faults):
        return False
    _note_cause(draft)
    draft.enter(Phase.COLLECTING)
    return True


def _note_cause(draft: DecisionDraft) -> Fault | None:
    """Choose the root cause of the generation, and return it."""
    state, faults, stacks = draft.state, draft.state.recovery.faults, draft.state.recovery.stacks
    if (cause := explained_cause(state)) is None:
        return None
    if cause.hang and cause.began_s is None:  # no hang detector has found it, but the time limit
        cause = replace(cause, began_s=faults[0].seen_s - stacks[0].stall_s)
    if cause != state.root_cause:
        draft.set(root_cause=cause)
    return cause


def _free_size(draft: DecisionDraft, probation: Probation) -> None:
    """Take back a `SizeFixed` of the new code, unless a rank that is cut off may have passed."""
    state, generation = draft.state, draft.state.generation
    is_early = generation.is_step_known and generation.step + 1 < probation.end_step
    free_config = state[FreeSize].config
    if free_config is not None and (is_early or is_in_stage(state, UpdateStage.FAILED)):
        draft.set(config=free_config, keeps_size=False)


def _judge(draft: DecisionDraft) -> None:
    """Let the update fail, unless its probation should be tried again."""
    state, cause = draft.state, _note_cause(draft)
    if state.drain is not None:
        _fail(draft, "the job was stopped in the probation")
    elif cause is not None and _may_be_of_code(cause):
        _fail(draft, "the new code has failed", cause)


def _may_be_of_code(fault: Fault) -> bool:
    if fault.error is not None and (fault.error.is_transient or fault.error.harm is Harm.HARDWARE):
        return False
    if fault.kind is FaultKind.DIED:
        return fault.status != SIGKILL_STATUS
    return fault.kind not in (FaultKind.NODE_LOST, FaultKind.COLLECTIVE, FaultKind.VICTIM)


# ---------------------------------------------------------------- the next plan


def next_stage(state: JobState, plan: Plan) -> tuple[Plan, Update | None]:
    """Return the next plan of an update that is ready or switches, and the change to announce."""
    update, last, point = _newest(state), state.plan, plan.resume_point
    assert last is not None
    num_attempts, faults = update.num_attempts, state.recovery.faults
    was_keeping = (
        UpdatePoint.of(last.resume_point).only_keeps and update.stage is UpdateStage.SWITCHING
    )
    if (probation := probation_of(state)) is not None:
        may_be_written = point.kind is ResumeKind.MEMORY or not state.generation.is_step_known
        if point.step >= probation.end_step and may_be_written:
            return RunsCode.update(plan, code=update.code), _moved(state, UpdateStage.DONE)
        num_attempts += state.rereading_way <= last.resume_point.precautions.way
    elif was_keeping:
        num_attempts += bool(faults)
    if num_attempts >= MAX_ATTEMPTS:
        problem, cause = f"faults have interrupted {num_attempts} attempts", root_cause(faults)
        failed = _moved(state, UpdateStage.FAILED, step=point.step, problem=problem, cause=cause)
        return plan, failed
    if not point.step or _obstacle(state, plan):
        return plan, _waiting(state, plan, num_attempts)
    if faults or not was_keeping or (plan.runs, plan.mesh) != (last.runs, last.mesh):
        keeping = replace(plan, resume_point=UpdatePoint.update(point, only_keeps=True))
        changes = {"step": point.step, "num_attempts": num_attempts}
        return keeping, _moved(state, UpdateStage.SWITCHING, **changes)
    if not _is_kept(state, plan):
        return plan, _moved(state, UpdateStage.FAILED, problem=NOT_KEPT)
    return _with_probation(plan, update), None


def _is_kept(state: JobState, plan: Plan) -> bool:
    """Return whether the nodes of a plan have the state of the update as a memory checkpoint."""
    update = _newest(state)
    point = plan.resume_point
    copies = (copy for node in plan.nodes for copy in state.memory_of(node))
    kept = tuple(copy for copy in copies if copy.distance and point.is_in(copy))
    return point.step == update.step and choose_copies([alone(0, kept)]) is not None


def _with_probation(plan: Plan, update: Update) -> Plan:
    point = plan.resume_point
    probation = Probation(point.step + update.num_steps, plan.parallel)
    # A request for a roll-back ends the probation, and must leave no file for the old code.
    precautions = replace(point.precautions, is_at_limit=True)
    point = UpdatePoint.update(replace(point, precautions=precautions), probation=probation)
    return RunsCode.update(
        replace(plan, resume_point=point, in_new_processes=True), code=update.code
    )
