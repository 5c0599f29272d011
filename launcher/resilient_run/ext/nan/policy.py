"""The answer to numbers that are wrong, although no process has failed.

**After an anomaly, only checkpoints count.** Each of them was checked when it was made. Nobody
knows since when the other copies are wrong, so the job gives them all up. It continues or ends
only with a checkpoint, or with its first state.

The ranks then repeat the steps, and name the wrong step and its ranks if it comes again (see
ext/nan/call.py). From there on, it is a symptom like any other error. It counts for the record of
its machine. If it comes twice, the job runs it on other hardware. Only if it follows the work,
or if there is no other hardware, does the user's choice apply: the job ends, or skips the step.
"""

from functools import partial
from typing import ClassVar

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Fault, FaultKind, Outcome, Phase, Plan
from resilient.core.protocol.ranks import from_spans, full, iterate
from resilient.core.protocol.steps import joined_steps
from resilient.ext.nan.messages import (
    NanConfig,
    NanInfo,
    NanPrecautions,
    Poison,
    SkipSteps,
    Spike,
    WrongStep,
    anomaly_of,
)
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.job.orders import abort
from resilient_run.core.decisions.members.waits import describe_nodes
from resilient_run.core.decisions.policy import (
    RETURNED,
    Act,
    BeginAgain,
    Diagnosis,
    FaultVerdict,
    Policy,
    tell,
    with_precautions,
    with_resume_point,
)
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.nan import roll_backs
from resilient_run.ext.nan.messages import NanHistory


def note_anomaly(draft: DecisionDraft, event: ev.WorkerFailed) -> None:
    """Let the job return to a checkpoint, and choose the precautions for the steps after it."""
    state, anomaly, worker = draft.state, NanInfo.of(event.error).anomaly, event.worker
    assert state.plan is not None and anomaly is not None
    if isinstance(anomaly, Spike):
        roll_backs.note_spike(draft, event, anomaly)
        return
    if any(isinstance(anomaly_of(fault), Poison | WrongStep) for fault in state.recovery.faults):
        return  # many ranks report the same one
    if isinstance(anomaly, Poison):
        draft.update(NanHistory, watch_until=max(state[NanHistory].watch_until, anomaly.step))
    else:
        draft.update(NanHistory, wrong_step=anomaly.step)
        if anomaly.ranks and anomaly.ranks[0][0] < state.plan.world_size:
            worker = state.plan.members[anomaly.ranks[0][0]].worker
    draft.fault(FaultKind.FINDING, worker, anomaly.step, error=event.error)
    draft.keep_only_checkpoints()
    if state.phase in (Phase.RUNNING, Phase.RESTORING):
        where = _devices_of(state, anomaly) if isinstance(anomaly, WrongStep) else ""
        abort(draft, f"{anomaly}{where}, so the job returns to its latest checkpoint")


def _devices_of(state: JobState, wrong: WrongStep) -> str:
    """Return in words the hardware of the ranks with wrong bits, or "" for a NaN."""
    assert state.plan is not None
    ranks = iterate(from_spans(wrong.ranks) & full(state.plan.world_size))
    slots = [state.plan.members[rank].slot for rank in ranks]
    if not wrong.is_finite or not slots:
        return ""
    is_one_gpu = len(slots) == 1 and state.footprint.has_device
    gpu = f"GPU {slots[0].local_rank} of " * is_one_gpu
    return f" (see {gpu}{describe_nodes({slot.node for slot in slots})})"


def skip_if_allowed(draft: DecisionDraft, verdict: FaultVerdict) -> FaultVerdict:
    """Return the verdict after the choice of the user, if a wrong step would end the job."""
    state, cause = draft.state, draft.state.root_cause
    wrong = None if cause is None else anomaly_of(cause)
    if verdict.outcome is not Outcome.TRAIN_FUNCTION_FAILED or verdict.repeated is None:
        return verdict
    if not isinstance(wrong, WrongStep) or wrong.is_finite:
        return verdict
    if wrong.was_skipped:
        return verdict._replace(reason=f"{verdict.reason}. It also came in a skipped step")
    if not NanConfig.of(state.config).skips_nan:
        return verdict
    if state[NanHistory].num_skips >= (max_skips := NanConfig.of(state.config).max_skips):
        limit = f"The job has reached --max-skips {max_skips}"
        return verdict._replace(reason=f"{verdict.reason}. {limit}")
    tell(draft, news.SymptomAvoided(verdict.repeated, "the job skips the step"))
    effect = SkipSteps(((wrong.step, wrong.step),), str(wrong))
    skipped = joined_steps(state[NanHistory].skipped, effect.steps)
    draft.update(NanHistory, skipped=skipped)
    draft.update(NanHistory, num_skips=state[NanHistory].num_skips + 1)
    draft.do(effect)
    return FaultVerdict(draft.state, None, effect.text)


def _symptom_of(anomaly: Poison | WrongStep) -> tuple[str, str, str]:
    """Return the kind of an anomaly, and the two parts of its reason; see `Diagnosis`."""
    if isinstance(anomaly, Poison):  # the second time, the ranks have watched the steps before it
        what = f"the state after {anomaly.step} steps was not finite again"
        return "poison", what, ", so the cause is in code between the steps"
    if anomaly.is_outvoted:
        what = (
            f"the devices got different gradients for the same batch in step {anomaly.step} again"
        )
        return (
            "outvoted",
            what,
            ", so one computes wrongly, or the gradients of the script depend on the rank",
        )
    if anomaly.is_finite:
        what = f"two runs of step {anomaly.step} gave different gradients again"
        return (
            "other bits",
            what,
            ", so a device computes wrongly, or a kernel is not deterministic",
        )
    what = f"the result of step {anomaly.step} was not finite again"
    return "not finite", what, ", so the cause is in its batch or in the model"


class NanPolicy(Policy):
    """The returns after wrong numbers and on request, and the steps that the job skips."""

    observers: ClassVar = {news.FirstStep: roll_backs.end}

    def obstacle(self, state: JobState) -> str | None:
        return RETURNED if state[NanHistory].roll_back else None

    def note_finding(self, draft: DecisionDraft, event: ev.WorkerFailed) -> bool:
        error = event.error
        if (empty_pass := NanInfo.of(error).empty_pass) and roll_backs.note_empty_pass(
            draft, event, empty_pass
        ):
            return True
        if NanInfo.of(error).anomaly is not None:
            note_anomaly(draft, event)
        return NanInfo.of(error).anomaly is not None

    def diagnose(self, state: JobState, fault: Fault) -> Diagnosis | None:
        anomaly = anomaly_of(fault)
        if anomaly is None:
            return None
        if isinstance(anomaly, Spike):
            return Diagnosis()
        assert state.plan is not None
        began = from_spans(anomaly.ranks) if isinstance(anomaly, WrongStep) else 0
        ranks = frozenset(iterate(began & full(state.plan.world_size)))
        kind, what, blame = _symptom_of(anomaly)
        return Diagnosis(ranks, (fault.step, kind, ""), what, blame)

    def has_requested_end(self, state: JobState) -> bool:
        """`--max-skips` limits the requests for a roll-back."""
        return state.root_cause is not None and isinstance(anomaly_of(state.root_cause), Spike)

    def review(self, draft: DecisionDraft, verdict: FaultVerdict) -> FaultVerdict:
        return roll_backs.review(draft, skip_if_allowed(draft, verdict))

    def without_resume_point(self, state: JobState) -> Act | BeginAgain | None:
        if (roll_back := state[NanHistory].roll_back) is None:
            return None
        assert state.plan is not None
        if state.plan.resume_point.step or state.generation.stepped:
            return Act(partial(roll_backs.give_up, roll_back=roll_back))
        return BeginAgain()  # a request that is repeated before the first step discards nothing

    def trusts_old_steps(self, state: JobState) -> bool:
        return bool(roll_backs.requests(state))

    def annotate_plan(self, draft: DecisionDraft, plan: Plan) -> Plan:
        state, history = draft.state, draft.state[NanHistory]
        assert state.plan is not None
        spike = history.roll_back.spike if history.roll_back else None
        if spike is not None and state.resumed_from:  # more frequent copies would not have helped
            plan = with_resume_point(plan, faults=state.plan.resume_point.faults)
        plan = with_resume_point(
            plan,
            precautions=replace(
                plan.resume_point.precautions,
                is_at_limit=history.num_skips + bool(spike and spike.is_new)
                >= NanConfig.of(state.config).max_skips,
            ),
        )
        orders = NanPrecautions(
            watch_until=history.watch_until,
            wrong_step=history.wrong_step,
            skipped=joined_steps(history.skipped, NanConfig.of(state.config).skipped_steps),
            spike=spike,
            unreachable_step=history.unreachable_step,
        )
        return with_precautions(plan, orders)

    def may_save(self, state: JobState, step: int) -> bool:
        """In a roll-back, newer checkpoints may be in the way, and the next start has an older
        one."""
        roll_back = state[NanHistory].roll_back
        return roll_back is None or not roll_back.has_disk
