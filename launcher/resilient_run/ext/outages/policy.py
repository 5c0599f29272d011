"""Lets a job outlast an outage: it keeps its state, and tries again after growing back-offs.

An *attempt* fails if an error of an outage (`ErrorInfo.is_outage`) ends a generation, a worker in
its preamble, or the look at the disk. **Such an attempt uses up time, and nothing else.** It is no
repeated error, no death of a slot, no fault of a node, and no generation without progress. The
outage is over when the job passes its step. The job ends if it has stood still for
`Config.outage_timeout_s` before that.

Each plan carries the time that is used up. So a new leader only repeats the back-offs since the
last plan. origin.py finds out whether an old process or one machine only looks like an outage.
"""

from __future__ import annotations

from math import inf

from msgspec.structs import replace

from resilient.protocol.model import ErrorInfo, Fault, Outcome, Phase, Wait, WaitKind
from resilient_run.decisions.draft import DecisionDraft
from resilient_run.decisions.job.orders import staff
from resilient_run.decisions.state import Ending, JobState, Outage
from resilient_run.ext.outages import origin

FIRST_BACK_OFF_S, MAX_BACK_OFF_S = 1.0, 30.0

_STARTING_WORKERS = (
    WaitKind.WORKERS,
    WaitKind.RETURNED,
    WaitKind.SCAN,
    WaitKind.NEWER_STEP,
    WaitKind.ORPHANS,
)
"""The waits in which a dead worker would be started again at once."""


# ---------------------------------------------------------------- failed attempts


def note_failed_generation(draft: DecisionDraft, cause: Fault) -> None:
    """Begin a back-off, because an outage has ended the generation. Before a trial, it is short."""
    assert cause.error is not None
    _count_failure(draft, _in_words(cause.error))
    if _is_time_over(draft.state):
        origin.conclude(draft)
    elif origin.after_generation(draft, cause):
        draft.set_recovery(back_off_s=FIRST_BACK_OFF_S)


def note_failed_start(draft: DecisionDraft, node: str, error: ErrorInfo) -> None:
    """Start the next worker after a back-off, because an outage has ended one in its preamble."""
    state = draft.state
    if state.waits_for(*_STARTING_WORKERS):
        note_failed_node(draft, node, _in_words(error))
    elif state.phase is Phase.RUNNING and state.generation.staff_s == inf:
        # The job trains, so it has no reason to give up, and little reason to hurry.
        number = state.generation.num_failed_starts + 1
        back_off_s = _back_off_s(number, max(state.config.outage_timeout_s, MAX_BACK_OFF_S))
        draft.set_generation(num_failed_starts=number, staff_s=draft.now_s + back_off_s)


def note_failed_probation(draft: DecisionDraft, error: ErrorInfo) -> None:
    """Let the old code find out whether there is an outage. New code must not end the job, so its
    failure is no attempt."""
    if draft.state.outage is None:
        draft.set(outage=Outage(_in_words(error), draft.state.committed_step))


def note_failed_node(draft: DecisionDraft, node: str, text: str) -> None:
    """Begin a back-off, because this node could not do its part for the next plan."""
    _count_failure(draft, text)
    if not _is_time_over(draft.state) and origin.after_node(draft, node):
        draft.set_recovery(back_off_s=FIRST_BACK_OFF_S)


def _count_failure(draft: DecisionDraft, text: str) -> None:
    state = draft.state
    last = with_time(state, draft.now_s) or Outage(text, state.committed_step)
    step = max(last.step, state.committed_step)
    outage = replace(last, text=text, step=step, num_failures=last.num_failures + 1)
    left_s = max(state.config.outage_timeout_s - outage.waited_s, FIRST_BACK_OFF_S)
    back_off_s = _back_off_s(outage.num_failures, min(left_s, MAX_BACK_OFF_S))
    draft.set(outage=outage)
    draft.set_recovery(failed_s=draft.now_s, back_off_s=back_off_s)
    if not _is_time_over(draft.state):
        draft.why(f"attempt {outage.num_failures} has failed in an outage")


def _back_off_s(num_failures: int, max_s: float) -> float:
    return min(FIRST_BACK_OFF_S * 2.0 ** min(num_failures - 1, 20), max_s)


def _in_words(error: ErrorInfo) -> str:
    what = error.outage or error.type_name.removeprefix("builtins.")
    return f"the service {error.service!r}: {what}" if error.service else what


# ---------------------------------------------------------------- questions


def with_time(state: JobState, now_s: float) -> Outage | None:
    """Return the outage, with the time since the last failure or plan. A generation with steps has
    not stood still, so its time does not count."""
    since_s = state.recovery.failed_s
    if state.outage is None or (since_s is None and state.generation.stepped):
        return state.outage
    since_s = state.generation.began_s if since_s is None else since_s
    return replace(state.outage, waited_s=state.outage.waited_s + now_s - since_s)


def _is_time_over(state: JobState) -> bool:
    return state.outage is not None and state.outage.waited_s >= state.config.outage_timeout_s


def before_attempt(state: JobState, now_s: float) -> Wait | Ending | None:
    """Return the back-off, or the end of the job. Return None if the job may try to continue."""
    outage, recovery = state.outage, state.recovery
    if outage is None or recovery.failed_s is None:
        return None
    if _is_time_over(state):
        return Ending(
            Outcome.OUTAGE,
            f"an outage has lasted for {outage.waited_s:.0f} s, in which {outage.num_failures} "
            f"attempts have failed ({outage.text})",
        )
    # A node that leaves has little time, and needs a generation to hand its state over.
    is_urgent = state.records.asked - state.records.released - state.records.drained
    until_s = recovery.failed_s + min(recovery.back_off_s, FIRST_BACK_OFF_S if is_urgent else inf)
    text = f"the next attempt in an outage ({outage.text})"
    return Wait(WaitKind.OUTAGE, text, until_s) if now_s < until_s else None


def has_waited_for_workers(state: JobState) -> bool:
    """Return whether replacements have had their time, although each back-off ends their wait."""
    if state.outage is None or state.recovery.failed_s is None:
        return False
    faults = state.recovery.faults
    waited_s = state.recovery.failed_s - faults[0].seen_s if faults else 0.0
    return waited_s >= state.config.rendezvous_timeout_s


# ---------------------------------------------------------------- while the job trains


def end_if_passed(draft: DecisionDraft) -> None:
    """End the outage if the job has passed its step."""
    state = draft.state
    is_passed = state.outage is not None and state.generation.step > state.outage.step
    if is_passed and state.recovery.failed_s is None:
        origin.end(draft)
        draft.set(outage=None)
        draft.why("the outage is over")


def restart_workers(draft: DecisionDraft) -> None:
    """Start the workers without a rank that an outage has ended, or wait for this time."""
    state = draft.state
    due_s = state.generation.staff_s
    if state.phase is not Phase.RUNNING or due_s == inf:
        return
    if draft.now_s >= due_s:
        draft.set_generation(staff_s=inf)
        staff(draft)
    elif state.wait is None or (state.waits_for(WaitKind.NEXT_TEST) and _ends_after(state, due_s)):
        draft.set(wait=Wait(WaitKind.NEXT_START, "the next start of workers without a rank", due_s))


def _ends_after(state: JobState, time_s: float) -> bool:
    return state.deadline_s is None or state.deadline_s > time_s
