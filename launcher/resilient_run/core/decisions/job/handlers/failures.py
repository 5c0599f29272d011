"""Handles the ranks that have failed, and the processes that have ended."""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    NEEDS_RANK,
    FaultKind,
    Harm,
    Outcome,
    Phase,
    Status,
    Version,
    Worker,
)
from resilient.core.protocol.ranks import (
    from_ranks,
    iterate,
)
from resilient.core.protocol.resume_point import groups_of
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft, describe_status
from resilient_run.core.decisions.faults.progress import count_step
from resilient_run.core.decisions.faults.verdict import (
    Observed,
    root_cause,
    with_victims,
)
from resilient_run.core.decisions.job.ending import note_successes
from resilient_run.core.decisions.job.handlers.ranks import (
    ENDS_WITHIN_S,
    LOST_DEVICE,
    Reporters,
    is_beyond_resume_point,
    note_leaving,
    of_ranks,
    unranked_left,
)
from resilient_run.core.decisions.job.orders import (
    SIGTERM,
    abort,
    count,
    end_without_fault,
    exclude,
    staff,
    terminate_all,
)
from resilient_run.core.decisions.job.script import note_optimizer_steps, retry_start, stop_script
from resilient_run.core.decisions.policy import (
    AtOnce,
    policies,
    tell,
)
from resilient_run.core.decisions.roster import WorkerState


@of_ranks
def on_interrupted(draft: DecisionDraft, event: ev.WorkerInterrupted, who: Reporters) -> None:
    """Note that ranks have left after an abort. An abort that the coordinator has not ordered came
    from a pause or from the agent of the node, so the other ranks have to leave too."""
    left = note_leaving(draft, event, who, Status.READY)
    if left and draft.state.phase in (Phase.RUNNING, Phase.RESTORING):
        reason = draft.state.generation.pause_reason
        abort(draft, reason or f"worker {event.worker} has stopped training")


def on_failed(draft: DecisionDraft, event: ev.WorkerFailed) -> None:
    """Note that the train function of a rank has raised, and abort the generation."""
    if not (observed := _note_failures(draft, (event,))):
        return
    draft.note_faults(with_victims(draft.state, observed))
    if draft.state.phase in (Phase.RUNNING, Phase.RESTORING):
        # This fault may be only the consequence of another one: peers often notice a dead rank by
        # its broken connection before the agent reports the death. judge() finds the root cause
        # later.
        what = "a collective was interrupted" if event.in_collective else event.error.type_name
        abort(draft, f"rank {draft.state.rank_of(event.worker)}: {what}")


@AtOnce
def on_out_stopping(
    draft: DecisionDraft, events: Sequence[ev.WorkerFailed | ev.WorkerExited]
) -> None:
    """Note failures and ends of processes while the generation is being aborted.

    The failure of a worker is handled before its end. The faults keep the order of the events,
    because this order decides on the root cause and on the victims.
    """
    failures = [event for event in events if isinstance(event, ev.WorkerFailed)]
    exits = [event for event in events if isinstance(event, ev.WorkerExited)]
    found = {
        ev.WorkerFailed: {one.fault.worker: one for one in _note_failures(draft, failures)},
        ev.WorkerExited: {one.fault.worker: one for one in _note_exits(draft, exits)},
    }
    in_order = (found[type(event)].pop(event.worker, None) for event in events)
    draft.note_faults(with_victims(draft.state, filter(None, in_order)))


def _note_failures(draft: DecisionDraft, events: Sequence[ev.WorkerFailed]) -> list[Observed]:
    """Note that these workers have left their generation. Return the faults of those whose error
    is neither a finding nor the consequence of a pause."""
    raised, observed = _note_findings(draft, _leave_failed(draft, events)), []
    for event in raised:
        state, error = draft.state, event.error
        if event.kind is FaultKind.COLLECTIVE and (reason := state.generation.pause_reason):
            if state.phase is Phase.RUNNING:  # a rank that has paused has closed its connections
                abort(draft, reason)
            continue
        # A new process counts no steps before its restore. Its error is the same as a survivor's.
        assert state.plan is not None
        step = max(event.step, state.plan.resume_point.step)
        in_abort = error.harm is Harm.CONTEXT and state.phase is Phase.STOPPING
        fault = draft.new_fault(event.kind, event.worker, step, error=error)
        observed.append(Observed(fault, in_abort))
        tell(draft, event)
    errors = {fault.worker: fault.error for fault, _ in observed if fault.error is not None}
    draft.kill([w for w, error in errors.items() if error.ends_process], LOST_DEVICE, ENDS_WITHIN_S)
    return observed


def _leave_failed(draft: DecisionDraft, events: Sequence[ev.WorkerFailed]) -> list[ev.WorkerFailed]:
    """Let these workers leave. Return the events of the ranks that were still in the generation."""
    by_rank: dict[int, ev.WorkerFailed] = {}
    for event in events:
        rank = draft.state.rank_of(event.worker)
        if event.worker in draft.state.unranked:
            unranked_left(draft, event)
        elif rank is not None and draft.state.is_current(event.generation):
            by_rank.setdefault(rank, event)
    by_steps: dict[tuple[int | None, ...], list[int]] = {}
    for rank, event in by_rank.items():
        by_steps.setdefault((event.step, event.durable_step), []).append(rank)
    left: set[int] = set()
    for ranks in by_steps.values():
        groups = groups_of((rank, by_rank[rank].state_copies) for rank in sorted(ranks))
        who = Reporters(from_ranks(ranks), groups)
        left.update(iterate(note_leaving(draft, by_rank[ranks[0]], who, Status.READY)))
    return [event for rank, event in by_rank.items() if rank in left]


def _note_findings(
    draft: DecisionDraft, events: Sequence[ev.WorkerFailed]
) -> list[ev.WorkerFailed]:
    """Handle the findings among these failures, and return the other failures.

    All ranks may report the same finding. It is handled once, because it is compared with all
    earlier faults.
    """
    is_finding: dict[object, bool] = {}
    others = []
    for event in events:
        key = event.step, replace(event.error, text="")
        if key not in is_finding:
            is_finding[key] = _note_finding(draft, event)
        if not is_finding[key]:
            others.append(event)
    return others


def _note_finding(draft: DecisionDraft, event: ev.WorkerFailed) -> bool:
    """Handle a rank that has left because of its numbers or its data. Return whether it has."""
    state, error = draft.state, event.error
    if any(policy.note_finding(draft, event) for policy in policies(state)):
        return True
    if error.rereading is not None:
        # All ranks take the longer way, as a loader may use collectives.
        draft.set(rereading_way=max(state.rereading_way, error.rereading.way))
        end_without_fault(draft, str(error.rereading))
    elif error.lost_records is not None:
        _give_up_step(draft, error.lost_records.step)
        end_without_fault(draft, str(error.lost_records))
    else:
        return False
    return True


def _give_up_step(draft: DecisionDraft, step: int) -> None:
    """Return to a checkpoint before this step, or else to step 0, because the record of a rank was
    lost with its node and the next node."""
    state = draft.state
    assert state.plan is not None
    before = Version.last_of(step - 1)
    kept = [pair for pair in state.resumed_from if pair[1] < before]
    draft.set(resumed_from=(*kept, (state.plan.generation + 1, before)))
    draft.keep_only_checkpoints()


def on_exited(draft: DecisionDraft, event: ev.WorkerExited) -> None:
    """Handle the end of a process in RUNNING, RESTORING and COLLECTING."""
    rank = draft.state.rank_of(event.worker) if draft.state.worker(event.worker) else None
    faults = with_victims(draft.state, _note_exits(draft, (event,)))
    draft.note_faults(faults)
    phase = draft.state.phase
    if rank is not None and phase in (Phase.RUNNING, Phase.RESTORING):
        abort(draft, f"rank {rank} {describe_status(event.status)}")
    elif faults and phase is Phase.COLLECTING and draft.state.outcome is not Outcome.DONE:
        # judge() has already run in this recovery, so this death must be counted here.
        count(draft, faults)
        draft.set(root_cause=draft.state.root_cause or root_cause(draft.state.recovery.faults))


def _note_exits(draft: DecisionDraft, events: Sequence[ev.WorkerExited]) -> list[Observed]:
    """Remove the workers whose processes have ended, and return the faults of the ranks."""
    living = draft.state.living_among(event.worker for event in events)
    members, observed = [], []
    for event in events:
        if (known := living.pop(event.worker, None)) is None:
            continue
        draft.know(event.step, event.durable_step)
        if event.worker in draft.state.unranked:
            _lose_unranked(draft, event, known)
            continue
        members.append(event.worker)
        note_optimizer_steps(draft, event)
        draft.set_generation(is_step_known=True)
        if known.status is Status.RESTORED and is_beyond_resume_point(draft, event.step):
            count_step(draft, event.step)
        # If the coordinator has killed the process, its end is the consequence of a fault, and no
        # new fault.
        if not known.killed:
            fault = draft.new_fault(
                FaultKind.DIED,
                event.worker,
                event.step,
                began_s=draft.time_ago(event.age_s),
                status=event.status,
                note=event.note,
                error=event.error,
                place=event.place,
                in_section=event.in_section,
            )
            observed.append(Observed(fault, event.in_abort))
    draft.drop(members)
    return observed


def _lose_unranked(draft: DecisionDraft, event: ev.WorkerExited, known: WorkerState) -> None:
    """Handle the end of a spare, or of a replacement that has no rank yet."""
    draft.drop([event.worker])
    abort_without_donors(draft, [event.worker])
    if known.killed:
        return
    draft.why(f"worker {event.worker}, which has no rank, {describe_status(event.status)}")
    if any(policy.excuse_exit(draft, event, known) for policy in policies(draft.state)):
        return
    if known.slot is None and event.status == NEEDS_RANK:
        # Every other spare would end at the same line of the script.
        draft.set(can_have_spares=False)
    elif known.slot is None:
        draft.set_generation(num_spare_deaths=draft.state.generation.num_spare_deaths + 1)
    else:
        deaths = {**draft.state.deaths, known.slot: draft.state.deaths.get(known.slot, 0) + 1}
        draft.set(deaths=deaths)
        if deaths[known.slot] >= draft.state.config.max_deaths_per_slot:
            exclude(draft, {known.slot} - draft.state.excluded)
    if draft.state.phase is Phase.RUNNING:
        staff(draft, event.worker.node)


def abort_without_donors(draft: DecisionDraft, gone: Iterable[Worker]) -> None:
    """Abort the generation if one of these workers was to give its state to a rank. The rank would
    wait for it for ever."""
    plan = draft.state.plan
    if plan is None or not plan.donors or draft.state.phase is not Phase.RESTORING:
        return
    if {worker for worker, _ in plan.donors}.intersection(gone):
        abort(draft, "a process that was to send its part of the state has ended")


def on_exited_forming(draft: DecisionDraft, event: ev.WorkerExited) -> None:
    """Handle the end of a process before the first generation has begun."""
    known = draft.state.worker(event.worker)
    if known is None:
        return
    draft.know(event.step, event.durable_step)
    if draft.member(event.worker) is None:
        _lose_unranked(draft, event, known)
        return
    note_optimizer_steps(draft, event)
    # An unmodified script may end its processes one after the other, so exit code 0 is no fault.
    if known.killed or (event.status == 0 and not draft.state.managed):
        draft.drop([event.worker])
        return
    draft.fault(
        FaultKind.DIED,
        event.worker,
        event.step,
        began_s=draft.time_ago(event.age_s),
        status=event.status,
        note=event.note,
        error=event.error,
    )
    draft.set(root_cause=root_cause(draft.state.recovery.faults))
    draft.drop([event.worker])
    if draft.state.managed:
        # No rank trains yet, so only this worker is replaced.
        count(draft, draft.state.recovery.faults[-1:])
        if event.status == 0:
            draft.why("a process ended with exit code 0 before it called the train function")
    else:
        rank = draft.state.recovery.faults[-1].rank
        stop_script(draft, f"rank {rank} {describe_status(event.status)}")
        if not event.optimizer_steps:
            retry_start(draft, event)


@AtOnce
def on_exited_closed(draft: DecisionDraft, events: Sequence[ev.WorkerExited]) -> None:
    """Handle the ends of processes after the outcome of the job was decided."""
    state, workers = draft.state, [event.worker for event in events]
    ranks = map(state.plan.rank_of, workers) if state.plan else ()  # also of a node that was lost
    draft.cannot_train(from_ranks(rank for rank in ranks if rank is not None))
    bad = [event for event in events if event.status != 0 and event.worker not in state.unranked]
    living = state.living_among(event.worker for event in bad if state.scripts_go_on)
    failed = next((e for e in bad if e.worker in living and not living[e.worker].killed), None)
    note_successes(draft, events)
    draft.drop(workers)
    if failed is not None:
        draft.fault(
            FaultKind.DIED,
            failed.worker,
            failed.step,
            status=failed.status,
            note="after main() had returned",
            error=failed.error,
        )
        fail_closed(draft)


def fail_closed(draft: DecisionDraft) -> None:
    """End all processes, because one script has failed after the training. Any launcher does
    this."""
    draft.set(root_cause=(cause := draft.state.recovery.faults[-1]))
    tell(draft, news.ScriptFailed(cause))
    draft.set_ending(outcome=Outcome.SCRIPT_FAILED, scripts_go_on=False)
    terminate_all(draft, SIGTERM)
