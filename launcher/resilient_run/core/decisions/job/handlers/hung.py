"""Handles the workers that make no progress."""

from collections.abc import Sequence

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    SIGKILL_STATUS,
    ErrorInfo,
    FaultKind,
    Phase,
    Status,
    Worker,
)
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.faults import stalls
from resilient_run.core.decisions.faults.progress import count_step
from resilient_run.core.decisions.faults.verdict import (
    CONFIG_ERROR,
    explain,
    root_cause,
)
from resilient_run.core.decisions.job import late_workers
from resilient_run.core.decisions.job.handlers.failures import fail_closed
from resilient_run.core.decisions.job.handlers.ranks import is_beyond_resume_point
from resilient_run.core.decisions.job.orders import (
    abort,
    kill_hung,
    kill_late,
)
from resilient_run.core.decisions.job.script import stop_script
from resilient_run.core.decisions.job.transitions import is_held_outside
from resilient_run.core.decisions.policy import (
    AtOnce,
)


def on_hung_closed(draft: DecisionDraft, event: ev.WorkersHung) -> None:
    """Handle ranks that were told that the training is over, and do not return from main()."""
    known = ((worker, draft.state.worker(worker)) for worker in event.workers)
    living = [worker for worker, k in known if k and not k.killed]
    if not draft.state.is_current(event.generation) or not draft.state.scripts_go_on or not living:
        return
    draft.do(ev.DumpStacks(tuple(living)))
    details = {"began_s": draft.time_ago(event.age_s), "status": SIGKILL_STATUS, "note": event.note}
    draft.faults(FaultKind.HUNG, living, event.step, **details)
    draft.kill(living, "does not return from main()")
    fail_closed(draft)


def on_hung(draft: DecisionDraft, event: ev.WorkersHung) -> None:
    """Handle the first report that ranks make no progress: read all stacks, then abort the
    generation."""
    if not draft.state.is_current(event.generation) or not event.workers:
        return
    if stalls.is_debugged(draft):
        draft.why("a rank is in a debugger")
        return
    roster = draft.state.roster
    draft.know(event.step)
    if is_beyond_resume_point(draft, event.step):
        count_step(draft, event.step)
    began_s = draft.time_ago(event.age_s)
    draft.fault(FaultKind.HUNG, event.workers[0], event.step, began_s=began_s, note=event.note)
    draft.do(ev.DumpStacks(tuple(draft.state.workers_of(roster.alive & ~roster.killed))))
    # A process under SIGSTOP cannot leave the generation. To wait for it would only delay the
    # others, so kill it now. But if all ranks inside are stopped, they may have the only copies of
    # the state. Then they get the usual time, because somebody may continue them.
    inside = draft.inside()
    stopped = draft.bits(event.stopped) & inside
    if stopped and stopped != inside:
        kill_hung(draft, stopped, "stopped")
    abort(draft, "no progress during the hang timeout")


def on_still(draft: DecisionDraft, event: ev.WorkersStill) -> None:
    """Handle ranks that have each been in one wait for long."""
    hung = stalls.note(draft, event)
    if draft.state.phase is Phase.STOPPING:
        return
    if (returned := _returned_early(draft, event)) is not None:
        text = (
            f"rank {draft.state.rank_of(returned)} has returned from the train function before "
            "job.protect(), while other ranks wait for it. Let all ranks make this decision "
            "together, or raise an exception"
        )
        draft.fault(FaultKind.RAISED, returned, event.step, error=ErrorInfo(CONFIG_ERROR, "", text))
        abort(draft, "a rank has returned before job.protect()")
    elif hung is not None:
        on_hung(draft, hung)


def on_returned_early(draft: DecisionDraft, event: ev.ReturnedEarly) -> None:
    """Ask the nodes whether their ranks wait for this one. All ranks may rightly return."""
    state = draft.state
    if state.is_current(event.generation) and state.generation.returned_early is None:
        draft.set_generation(returned_early=event.worker)
        draft.do(ev.ReportWaits(event.generation, tuple(state.workers_of(draft.inside()))))


def _returned_early(draft: DecisionDraft, event: ev.WorkersStill) -> Worker | None:
    """Return a worker that has returned without a state, if others wait before the first step."""
    state = draft.state
    if not state.is_current(event.generation) or state.generation.stepped:
        return None
    if not draft.bits(event.waiting) & draft.inside() or stalls.is_debugged(draft):
        return None
    return state.generation.returned_early


def on_hung_stopping(draft: DecisionDraft, event: ev.WorkersHung) -> None:
    """Handle WorkersHung while the generation is being aborted, because another node reported a
    fault first.

    A rank under SIGSTOP cannot leave the generation, so kill it now instead of waiting for the
    interrupt timeout. But do not kill the ranks with the only copies of the state.
    """
    inside = draft.inside()
    stopped = draft.bits(event.stopped) & inside
    if not stopped or not draft.state.is_current(event.generation) or not draft.state.managed:
        return
    if stopped != inside or is_held_outside(draft.state):
        kill_hung(draft, stopped, "stopped")


def on_still_forming(draft: DecisionDraft, event: ev.WorkersStill) -> None:
    """Handle workers that stand still in their preamble, or in an unmodified script."""
    late_workers.note_still(draft, event)
    if not draft.state.managed and (hung := stalls.note_of_script(draft, event)) is not None:
        on_hung_forming(draft, hung)


def on_hung_forming(draft: DecisionDraft, event: ev.WorkersHung) -> None:
    """Handle workers that hang before they reach the train function."""
    known = ((w, draft.state.worker(w)) for w in event.workers)
    living = [w for w, k in known if k and not k.killed and k.status is Status.STARTING]
    if not draft.state.is_current(event.generation) or not living:
        return
    draft.fault(FaultKind.HUNG, living[0], 0, began_s=draft.time_ago(event.age_s), note=event.note)
    draft.set(root_cause=root_cause(draft.state.recovery.faults))
    # The hang of a script may have begun on another node.
    others = () if draft.state.managed else draft.state.workers_of(draft.state.roster.alive)
    draft.do(ev.DumpStacks(tuple(dict.fromkeys([*living, *others]))))
    if not draft.state.managed:
        # A stopped process would not react to the signal that ends the others.
        draft.kill([worker for worker in living if worker in event.stopped], "stopped")
        stop_script(draft, "no progress during the hang timeout")
        return
    kill_late(draft, living, "hung before it reached the train function")


@AtOnce
def on_stacks_read(draft: DecisionDraft, events: Sequence[ev.StacksRead]) -> None:
    """Keep the stacks until the cause of the fault is decided."""
    if not (current := [event for event in events if draft.state.is_current(event.generation)]):
        return
    new = (stack for event in current for stack in event.stacks)
    draft.set_recovery(stacks=(*draft.state.recovery.stacks, *new))
    cause = draft.state.root_cause
    if cause is not None and cause in draft.state.recovery.faults:
        # The cause was decided before the stacks came.
        draft.set(root_cause=explain(draft.state, cause))
