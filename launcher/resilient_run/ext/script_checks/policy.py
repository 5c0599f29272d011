"""Lets the ranks repeat their first step, and saves no step of a script that they have refused.

The ranks compare the repetitions and draw the conclusion; see resilient/ext/script_checks/
first_step/comparison.py. The leader only passes each request on to the next generation, and gives
it new processes. A request is no fault. It cannot come for ever, because the ranks count the runs.
"""

from typing import ClassVar

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Outcome, Plan, ResumeKind
from resilient.ext.script_checks.messages import StepRepetitionInfo, StepRepetitionPrecautions
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.job.orders import end_without_fault
from resilient_run.core.decisions.policy import FaultVerdict, Policy, with_precautions
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.script_checks.messages import StepRepetitionState

NUM_CHECKED_STEPS = 2
"""The ranks check the script in this many steps."""


def _forget_request(draft: DecisionDraft, _: news.FirstStep) -> None:
    draft.update(StepRepetitionState, step_repetition=None)


def _is_refused_at_once(state: JobState, step: int) -> bool:
    """Return whether the checks of the first steps have ended the job. Its state lacks what the
    corrected script will protect, so that script must make these steps again."""
    is_refused = state.ending is not None and state.ending.outcome is Outcome.MISCONFIGURED
    if not is_refused or state.plan is None:
        return False
    point = state.plan.resume_point
    return point.kind is not ResumeKind.MEMORY and step <= point.step + NUM_CHECKED_STEPS


class ScriptChecksPolicy(Policy):
    """The repetition of a first step, and the end after the refusal of a script."""

    observers: ClassVar = {news.FirstStep: _forget_request}

    def note_finding(self, draft: DecisionDraft, event: ev.WorkerFailed) -> bool:
        if (request := StepRepetitionInfo.of(event.error).step_repetition) is not None:
            draft.update(StepRepetitionState, step_repetition=request)
            end_without_fault(draft, str(request))
        return request is not None

    def has_requested_end(self, state: JobState) -> bool:
        if (request := state[StepRepetitionState].step_repetition) is None:
            return False
        assert state.plan is not None
        precautions = state.plan.resume_point.precautions
        return request != StepRepetitionPrecautions.of(precautions).step_repetition

    def review(self, draft: DecisionDraft, verdict: FaultVerdict) -> FaultVerdict:
        """The request has told people why the generation ends."""
        is_told = self.has_requested_end(draft.state) and not verdict.outcome
        return verdict._replace(reason="") if is_told else verdict

    def annotate_plan(self, draft: DecisionDraft, plan: Plan) -> Plan:
        """A lost value may outlive a call of the train function, so use new processes."""
        if (request := draft.state[StepRepetitionState].step_repetition) is None:
            return plan
        plan = replace(plan, in_new_processes=True)
        return with_precautions(plan, StepRepetitionPrecautions(request))

    def may_save(self, state: JobState, step: int) -> bool:
        return not _is_refused_at_once(state, step)
