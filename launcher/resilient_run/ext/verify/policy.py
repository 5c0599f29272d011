"""Connects `--verify-every` to the coordinator. findings.py has the decisions.

Each leader has this policy, because another node may have the option.
"""

from typing import TYPE_CHECKING, ClassVar

from msgspec.structs import replace

from resilient.core import on_demand
from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Fault, Plan
from resilient.ext.nan.messages import NanInfo, Poison, Spike, WrongStep, anomaly_of
from resilient.ext.verify.messages import (
    VerifyInfo,
    VerifyPoint,
    VerifyPrecautions,
)
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.policy import (
    RETURNED,
    Diagnosis,
    FaultVerdict,
    Policy,
    with_point_extra,
    with_precautions,
)
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.verify.messages import UNVERIFIED, VerifyHistory

if TYPE_CHECKING:
    from resilient_run.ext.verify import findings
else:
    findings = on_demand.module("resilient_run.ext.verify.findings")


def _note_first_step(draft: DecisionDraft, first: news.FirstStep) -> None:
    if not first.is_assumed:
        draft.update(VerifyHistory, mismatch=None)


class VerifyPolicy(Policy):
    """The returns after a mismatch, and the generations that compute a step again."""

    routine_kills = (UNVERIFIED,)
    observers: ClassVar = {news.FirstStep: _note_first_step}

    def obstacle(self, state: JobState) -> str | None:
        return RETURNED if state[VerifyHistory].mismatch else None

    def note_finding(self, draft: DecisionDraft, event: ev.WorkerFailed) -> bool:
        error = event.error
        if VerifyInfo.of(error).mismatch is not None:
            findings.discard_state(draft, event)
            return True
        if (first_result := VerifyInfo.of(error).first_result) is not None:
            findings.note_first_result(draft, first_result)
            return True
        # Others answer the following findings. But the job goes back, which ends the check.
        if error.lost_records is not None:
            draft.update(VerifyHistory, first_result=None)
        elif isinstance((anomaly := NanInfo.of(error).anomaly), Poison | WrongStep):
            findings.note_anomaly(draft, anomaly)
        return False

    def diagnose(self, state: JobState, fault: Fault) -> Diagnosis | None:
        """The slots of the wrong ranks are excluded, so the next generation may succeed."""
        mismatch = VerifyInfo.of(fault.error).mismatch if fault.error else None
        return None if mismatch is None else Diagnosis(is_cured=bool(mismatch.wrong_ranks))

    def has_requested_end(self, state: JobState) -> bool:
        """The second run of a step is the attempt."""
        assert state.plan is not None
        planned = VerifyPrecautions.of(state.plan.resume_point.precautions).first_result
        return state[VerifyHistory].first_result not in (None, planned)

    def review(self, draft: DecisionDraft, verdict: FaultVerdict) -> FaultVerdict:
        if draft.state[VerifyHistory].first_result is not None:
            findings.review_check(draft, verdict)
        if any(isinstance(anomaly_of(fault), Spike) for fault in draft.state.recovery.faults):
            draft.update(VerifyHistory, first_result=None)
        cause = draft.state.root_cause
        wrong = None if cause is None else anomaly_of(cause)
        is_outvoted = isinstance(wrong, WrongStep) and wrong.is_outvoted
        return findings.review_outvoted(draft, verdict) if is_outvoted else verdict

    def annotate_plan(self, draft: DecisionDraft, plan: Plan) -> Plan:
        last, history = draft.state.plan, draft.state[VerifyHistory]
        assert last is not None
        if (mismatch := history.mismatch) is not None and plan.mesh is None:
            if [member.slot for member in plan.members] != [member.slot for member in last.members]:
                mismatch = replace(mismatch, checksums=())  # they would accuse the wrong slots
            draft.update(VerifyHistory, mismatch=mismatch)
            plan = with_point_extra(plan, VerifyPoint(mismatch))
        orders = VerifyPrecautions(
            first_result=history.first_result,
            verifies_at_once=history.verifies_at_once,
            partners=history.partners,
        )
        return with_precautions(plan, orders)
