"""The end of a job: its outcome, and the end of its processes.

`end` decides the outcome. The job then stays in COLLECTING for as long as a policy needs the state
of its workers, for example to write it to disk. At last, `close` enters CLOSED, and the job
finishes when no process is left.
"""

from collections.abc import Iterable
from math import inf

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    Outcome,
    Phase,
    WaitKind,
)
from resilient.core.protocol.ranks import count as count_ranks
from resilient.core.protocol.ranks import full
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.job.orders import kill_if_late, wait_for_killed
from resilient_run.core.decisions.members import waits
from resilient_run.core.decisions.policy import (
    first_answer,
    policies,
    tell,
)
from resilient_run.core.decisions.state import Drain, Ending, JobState


def has_finished(state: JobState) -> bool:
    """Return whether the train function has returned on every rank."""
    return state.plan is not None and count_ranks(state.roster.finished) == state.plan.world_size


def end(draft: DecisionDraft, outcome: Outcome, reason: str, *, has_time: bool = False) -> None:
    """End the job with this outcome, after the policies have saved its state.

    Args:
        has_time: this may take as long as after a finished training, and not only a grace period.
    """
    # A write that is under way continues, even if the outcome changes.
    ending = draft.state.ending or Ending(outcome)
    draft.set(ending=replace(ending, outcome=outcome, reason=reason))
    draft.enter(Phase.COLLECTING)
    has_time = has_time or outcome is Outcome.DONE
    tell(draft, news.EndBegun(has_time))
    advance_ending(draft)


def save_first(draft: DecisionDraft, reason: str, *, has_time: bool = True) -> None:
    """Try once to save the newest step as at the end of the job, and then continue the recovery.

    For example, the state of a rank is lost if its new process crashes or hangs in the preamble. So
    an attempt with new processes could lose steps that an end without it would have saved.
    """
    draft.set(ending=Ending(Outcome.TRAIN_FUNCTION_FAILED, is_precaution=True))
    end(draft, Outcome.TRAIN_FUNCTION_FAILED, reason, has_time=has_time)


def advance_ending(draft: DecisionDraft) -> None:
    """Close the job, or let it continue after `save_first`, unless a policy still needs time."""
    if any(policy.before_end(draft) for policy in policies(draft.state)):
        return
    ending = draft.state.ending
    assert ending is not None
    if ending.is_precaution:
        draft.set(ending=None, wait=None)
    else:
        close(draft, ending.outcome, ending.reason)


def leave_by_s(state: JobState) -> float:
    """Return the time by which the ranks of a stopping job must have left their generation."""
    return min((policy.leave_by_s(state) for policy in policies(state)), default=inf)


def end_drain(draft: DecisionDraft, drain: Drain) -> None:
    """End a job that was asked to stop, after its ranks have left the generation."""
    state = draft.state
    wait = first_answer(policy.delay_stop(state, drain, draft.now_s) for policy in policies(state))
    draft.set(wait=wait)
    if wait is None:
        end(draft, Outcome.DRAINED, drain.reason)


# ---------------------------------------------------------------- the processes


def close(
    draft: DecisionDraft, outcome: Outcome, reason: str, *, has_returned: bool = False
) -> None:
    """Tell all workers that the job has ended. The agents end when all processes are gone.

    Args:
        has_returned: the train function has returned on every rank, whatever the outcome is.
    """
    scripts_go_on = has_returned or outcome is Outcome.DONE
    draft.set(ending=Ending(outcome, reason, scripts_go_on=scripts_go_on))
    draft.enter(Phase.CLOSED)
    waiting = 0 if draft.drain_is_over else draft.state.roster.waiting
    listening = draft.state.workers_of(waiting & ~draft.state.roster.killed)
    listen = set(listening)
    draft.kill([w for w in draft.living() if w not in listen], "the job has ended")
    if not listening:
        wait_for_killed(draft)
    elif scripts_go_on:
        draft.do(ev.Close(tuple(listening), outcome, reason))
        draft.wait(WaitKind.EXIT, "the scripts to end after the training", None)
    else:
        drain = draft.state.drain
        draft.do(ev.Stop(tuple(listening), outcome, reason, drain.signum if drain else None))
        draft.wait(WaitKind.EXIT, "the processes to end", draft.state.config.grace_s)
    draft.why(reason)


def note_successes(draft: DecisionDraft, events: Iterable[ev.WorkerExited]) -> None:
    """Note the scripts that have got to their end. The later loss of their nodes does no harm."""
    if draft.state.ending is not None:
        ranks = draft.bits(event.worker for event in events if event.status == 0)
        draft.set_ending(succeeded=draft.state.ending.succeeded | ranks)


def advance_closed(draft: DecisionDraft) -> None:
    """Finish the job when all processes have ended, and kill those that do not end in time."""
    if not draft.anyone_living and draft.state.deadline_s is None:
        wait_for_killed(draft)  # all scripts have ended, and the other processes were killed
    kill_if_late(draft)
    if draft.anyone:
        return
    # Nodes that are cut off may still train. Announce the end only when they must have stopped,
    # because their work would be lost otherwise.
    draft.set(wait=waits.for_orphans(draft.state, draft.now_s))
    state, ending = draft.state, draft.state.ending
    assert ending is not None
    if state.wait is None:
        _finish(draft, ending)


def _is_deserted(state: JobState, ending: Ending) -> bool:
    """Return whether all nodes with ranks are lost, and some script may not have got to its end."""
    plan = state.plan
    if plan is None or ending.succeeded == full(plan.world_size):
        return False
    return state.nodes.keys().isdisjoint(plan.nodes)


def _finish(draft: DecisionDraft, ending: Ending) -> None:
    """Announce the end of the job."""
    state, finish = draft.state, ev.Finish(ending.outcome, None, ending.reason)
    if ending.scripts_go_on and ending.outcome is Outcome.DONE and _is_deserted(state, ending):
        reason = "all nodes with ranks were lost after the training, before the end of the script"
        finish = ev.Finish(Outcome.NODE_LOST, None, reason)
    for policy in policies(state):
        finish = policy.annotate_finish(state, finish)
    draft.set_ending(outcome=finish.outcome, reason=finish.reason, finished=True)
    has_cause = finish.outcome not in (Outcome.DONE, Outcome.NOT_SAVED)
    draft.do(replace(finish, root_cause=state.root_cause) if has_cause else finish)
