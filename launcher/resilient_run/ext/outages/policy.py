"""Lets a job outlast an outage: it keeps its state, and tries again after growing back-offs.

An *attempt* fails if an error of an outage (`ErrorInfo.is_transient`) ends a generation, a worker
in its preamble, or the look at the disk. **Such an attempt uses up time, and nothing else.** It is
no repeated error, no death of a slot, no fault of a node, and no generation without progress. The
outage is over when the job passes its step. The job ends if it has stood still for
`Config.outage_timeout_s` before that, or much earlier if it has never made a step.

Each plan carries the time that is used up. So a new leader only repeats the back-offs since the
last plan. origin.py finds out whether an old process or one machine only looks like an outage.
"""

from functools import partial
from math import inf
from typing import ClassVar

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import ErrorInfo, Fault, Outcome, Phase, Plan, Wait, WaitKind
from resilient.ext.machines.messages import NEXT_TEST_WAIT
from resilient.ext.outages.messages import NEXT_START_WAIT, OUTAGE_WAIT
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.faults.verdict import explained_cause
from resilient_run.core.decisions.job.ending import end
from resilient_run.core.decisions.job.orders import staff
from resilient_run.core.decisions.policy import Act, FaultVerdict, Policy, with_resume_point
from resilient_run.core.decisions.roster import WorkerState
from resilient_run.core.decisions.state import GenerationPart, JobState, RecoveryPart
from resilient_run.ext.outages import origin, restarts
from resilient_run.ext.outages.back_offs import (
    FIRST_BACK_OFF_S,
    MAX_BACK_OFF_S,
    back_off_after,
    in_words,
    timeout_s,
)
from resilient_run.ext.outages.messages import Outage, OutageState
from resilient_run.ext.outages.origin import SCOUTED

NUM_TRIAL_ATTEMPTS = 7
"""The number of failed attempts after which the trials of origin.py have replaced a node."""
_STARTING_WORKERS = (
    WaitKind.WORKERS,
    WaitKind.RETURNED,
    WaitKind.SCAN,
    WaitKind.NEWER_STEP,
    WaitKind.ORPHANS,
)
"""The waits in which a dead worker would be started again at once."""


class BackOff(RecoveryPart, frozen=True):
    """failed_s, back_off_s: when the last attempt has failed in an outage, and its back-off."""

    failed_s: float | None = None
    back_off_s: float = 0.0


class FailedStarts(GenerationPart, frozen=True):
    """The workers without a rank that an outage has ended while the job trains.

    Attributes:
        num_failed_starts: how often this has happened.
        staff_s: when they are started again.
    """

    num_failed_starts: int = 0
    staff_s: float = inf


# ---------------------------------------------------------------- failed attempts


def note_failed_generation(draft: DecisionDraft, cause: Fault) -> None:
    """Begin a back-off, because an outage has ended the generation. Before a trial, it is short."""
    assert cause.error is not None
    _count_failure(draft, in_words(cause.error))
    if _is_time_over(draft.state):
        origin.conclude(draft)
    elif origin.after_generation(draft, cause):
        draft.update(BackOff, back_off_s=FIRST_BACK_OFF_S)


def note_failed_start(draft: DecisionDraft, node: str, error: ErrorInfo) -> None:
    """Start the next worker after a back-off, because an outage has ended one in its preamble."""
    state = draft.state
    if state.waits_for(*_STARTING_WORKERS):
        note_failed_node(draft, node, in_words(error))
    elif state.phase is Phase.RUNNING and state[FailedStarts].staff_s == inf:
        # The job trains, so it has no reason to give up, and little reason to hurry.
        number = state[FailedStarts].num_failed_starts + 1
        back_off_s = back_off_after(number, max(state.config.outage_timeout_s, MAX_BACK_OFF_S))
        draft.update(FailedStarts, num_failed_starts=number, staff_s=draft.now_s + back_off_s)


def _note_provisional(draft: DecisionDraft) -> None:
    """Let the next generation find out whether there is an outage. A provisional one must not end
    the job, so its failure is no attempt."""
    state, generation = draft.state, draft.state.generation
    if (
        state[OutageState].outage
        or state.drain
        or generation.is_rejected
        or not generation.is_step_known
    ):
        return
    cause = explained_cause(state)
    if cause is not None and cause.error is not None and cause.is_transient:
        draft.update(OutageState, outage=Outage(in_words(cause.error), state.committed_step))


def note_failed_node(
    draft: DecisionDraft, node: str, text: str, *, hides_disk: bool = False
) -> None:
    """Begin a back-off, because this node could not do its part for the next plan."""
    _count_failure(draft, text, hides_disk=hides_disk)
    if not _is_time_over(draft.state) and origin.after_node(draft, node):
        draft.update(BackOff, back_off_s=FIRST_BACK_OFF_S)


def _count_failure(draft: DecisionDraft, text: str, *, hides_disk: bool = False) -> None:
    state = draft.state
    last = with_time(state, draft.now_s) or Outage(text, state.committed_step)
    step = max(last.step, state.committed_step)
    outage = replace(last, text=text, step=step, num_failures=last.num_failures + 1)
    outage = replace(outage, hides_disk=hides_disk or last.hides_disk)
    left_s = max(limit_s(state, outage) - outage.waited_s, FIRST_BACK_OFF_S)
    back_off_s = back_off_after(outage.num_failures, min(left_s, MAX_BACK_OFF_S))
    draft.update(OutageState, outage=outage)
    draft.update(BackOff, failed_s=draft.now_s, back_off_s=back_off_s)
    # The replacements must not get their whole time anew, although each back-off ends their wait.
    faults = state.recovery.faults
    waited_s = draft.now_s - faults[0].seen_s if faults else 0.0
    draft.set_recovery(are_workers_late=waited_s >= state.config.rendezvous_timeout_s)
    if not _is_time_over(draft.state):
        draft.why(f"attempt {outage.num_failures} has failed in an outage")


# ---------------------------------------------------------------- questions


def with_time(state: JobState, now_s: float) -> Outage | None:
    """Return the outage, with the time since the last failure or plan. A generation with steps has
    not stood still, so its time does not count."""
    outage, since_s = state[OutageState].outage, state[BackOff].failed_s
    if outage is None or (since_s is None and state.generation.stepped):
        return outage
    since_s = state.generation.began_s if since_s is None else since_s
    return replace(outage, waited_s=outage.waited_s + now_s - since_s)


def limit_s(state: JobState, outage: Outage) -> float:
    """Return for how long the job waits for the end of this outage."""
    return timeout_s(state.config, has_trained=outage.step > 0 or outage.hides_disk)


def _is_time_over(state: JobState) -> bool:
    outage = state[OutageState].outage
    if outage is None or outage.waited_s < limit_s(state, outage):
        return False
    # Even if each attempt has a long setup, the job finds out whether other nodes would work.
    is_local = state.plan is not None and 0 < len(outage.nodes) < state.plan.num_nodes
    has_trials = is_local and outage.num_failures < NUM_TRIAL_ATTEMPTS
    return outage.waited_s >= state.config.outage_timeout_s or not has_trials


def before_attempt(state: JobState, now_s: float) -> Wait | Act | None:
    """Return the back-off, or the end of the job. Return None if the job may try to continue."""
    outage, back_off = state[OutageState].outage, state[BackOff]
    if outage is None or back_off.failed_s is None:
        return None
    if _is_time_over(state):
        reason = (
            f"an outage has lasted for {outage.waited_s:.0f} s, in which {outage.num_failures} "
            f"attempts have failed ({outage.text})"
        )
        if outage.waited_s < state.config.outage_timeout_s:
            reason += ". The job has made no step yet, so check the names of its hosts and paths"
        # The outage may hit the last write, too, so the job gives it much time.
        give_up = partial(end, outcome=Outcome.OUTAGE, reason=reason, has_time=True)
        return Act(give_up, asks_again=False)
    # A node that leaves has little time, and needs a generation to hand its state over.
    is_urgent = state.records.preempted
    until_s = back_off.failed_s + min(back_off.back_off_s, FIRST_BACK_OFF_S if is_urgent else inf)
    text = f"the next attempt in an outage ({outage.text})"
    return Wait(OUTAGE_WAIT, text, until_s) if now_s < until_s else None


# ---------------------------------------------------------------- while the job trains


def end_if_passed(draft: DecisionDraft) -> None:
    """End the outage if the job has passed its step."""
    state, outage = draft.state, draft.state[OutageState].outage
    is_passed = outage is not None and state.generation.step > outage.step
    if is_passed and state[BackOff].failed_s is None:
        origin.end(draft)
        draft.update(OutageState, outage=None)
        draft.why("the outage is over")


def restart_workers(draft: DecisionDraft) -> None:
    """Start the workers without a rank that an outage has ended, or wait for this time."""
    state = draft.state
    due_s = state[FailedStarts].staff_s
    if state.phase is not Phase.RUNNING or due_s == inf:
        return
    if draft.now_s >= due_s:
        draft.update(FailedStarts, staff_s=inf)
        staff(draft)
    elif state.wait is None or (state.waits_for(NEXT_TEST_WAIT) and _ends_after(state, due_s)):
        draft.set(wait=Wait(NEXT_START_WAIT, "the next start of workers without a rank", due_s))


def _ends_after(state: JobState, time_s: float) -> bool:
    return state.deadline_s is None or state.deadline_s > time_s


class OutagesPolicy(Policy):
    """The back-offs in an outage."""

    routine_kills = (SCOUTED,)
    waits: ClassVar = {
        Phase.FORMING: {OUTAGE_WAIT},
        Phase.RUNNING: {NEXT_START_WAIT},
        Phase.COLLECTING: {OUTAGE_WAIT},
    }

    def after_event(self, draft: DecisionDraft) -> None:
        end_if_passed(draft)

    def after_transitions(self, draft: DecisionDraft) -> None:
        restart_workers(draft)

    def excuse_exit(self, draft: DecisionDraft, event: ev.WorkerExited, known: WorkerState) -> bool:
        if event.error is None or not event.error.is_transient:
            return False
        if known.slot is not None or draft.state.phase is Phase.RUNNING:
            note_failed_start(draft, event.worker.node, event.error)
        return True

    def obstacle(self, state: JobState) -> str | None:
        if state[OutageState].outage is None:
            return None
        return (
            "the old code has got past an outage, which resilient status shows. If only the new "
            "code can do so, stop the job, and start it anew"
        )

    def compares_ranks(self, state: JobState) -> bool:
        return state[OutageState].outage is not None and any(
            map(self.excuses, state.recovery.faults)
        )

    def excuses(self, fault: Fault) -> bool:
        return fault.is_transient

    def before_verdict(self, draft: DecisionDraft) -> bool:
        if draft.state.is_provisional:
            _note_provisional(draft)
        return False

    def judge(self, state: JobState) -> FaultVerdict | None:
        is_outage = state.root_cause is not None and state.root_cause.is_transient
        return FaultVerdict(state, None, "trying again after an outage") if is_outage else None

    def review(self, draft: DecisionDraft, verdict: FaultVerdict) -> FaultVerdict:
        cause = draft.state.root_cause
        if verdict.outcome is None and cause is not None and cause.is_transient:
            note_failed_generation(draft, cause)
            return verdict._replace(reason="", is_final=True)
        origin.interrupt(draft)
        return verdict

    def retry_later(self, draft: DecisionDraft, node: str, problem: str) -> bool:
        note_failed_node(draft, node, problem, hides_disk=True)
        return True

    def delay_attempt(self, state: JobState, now_s: float) -> Wait | Act | None:
        return before_attempt(state, now_s)

    def excuse_restart(self, draft: DecisionDraft, *, has_progressed: bool) -> bool:
        return restarts.excuse(draft, has_progressed=has_progressed)

    def delay_restart(self, state: JobState, now_s: float) -> Wait | None:
        return restarts.back_off(state, now_s)

    def annotate_plan(self, draft: DecisionDraft, plan: Plan) -> Plan:
        if (outage := with_time(draft.state, draft.now_s)) is None:
            return plan
        draft.update(OutageState, outage=outage)
        report_step = max(plan.resume_point.report_step, outage.step + 1)
        return with_resume_point(plan, report_step=report_step)
