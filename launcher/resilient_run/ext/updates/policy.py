"""Chooses the code version of a job, and passes its updates on to switching.py."""

from collections import Counter
from collections.abc import Mapping, Sequence
from functools import reduce
from typing import TYPE_CHECKING, ClassVar

from msgspec.structs import replace

from resilient.core import on_demand
from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    Phase,
    Plan,
)
from resilient.ext.updates.messages import (
    PROBATION_WAIT,
    AnnounceUpdate,
    CodeObtained,
    RunsCode,
    Update,
    UpdatePoint,
    UpdateRequested,
    UpdateStage,
)
from resilient_run.core.decisions import news
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.job.failover import FailoverInputs
from resilient_run.core.decisions.policy import (
    Handling,
    Policy,
    with_resume_point,
)
from resilient_run.core.decisions.state import JobState, TermPart
from resilient_run.ext.updates.history import (
    OTHER_CODE,
    FreeSize,
    adopt,
    announce,
    is_in_stage,
    with_standing,
)
from resilient_run.ext.updates.messages import AnnouncedUpdates, CodeHistory

if TYPE_CHECKING:
    from resilient_run.ext.updates import switching
else:
    switching = on_demand.module("resilient_run.ext.updates.switching")


class CodeChoice(TermPart, frozen=True):
    """What the leader knows about the code of its next plan.

    Attributes:
        first_code: the code version that each node has taken, until the job has chosen one.
        change: the revision of the update that is announced after this plan.
    """

    first_code: Mapping[str, str] = {}
    change: Update | None = None


def _note_code(draft: DecisionDraft, event: ev.NodeJoined | ev.WorkerReady) -> None:
    """Note the code version that a node has taken, unless the job has chosen one."""
    node = event.node if isinstance(event, ev.NodeJoined) else event.worker.node
    if (code := RunsCode.of(event).code) and not draft.state[CodeHistory].code:
        draft.put_entry(CodeChoice, "first_code", node, code)


def _chosen_code(state: JobState, plan: Plan) -> str:
    """Return the job's code version. The first one is that of most nodes, so that a single odd node
    cannot keep all others out. In a tie, the lowest rank decides."""
    if code := state[CodeHistory].code:
        return code
    first_code = state[CodeChoice].first_code
    digests = [first_code[node] for node in plan.nodes if node in first_code]
    return max(digests, key=Counter(first_code.values()).__getitem__, default="")


def _inherit(draft: DecisionDraft, inputs: FailoverInputs) -> None:
    draft.state = reduce(adopt, AnnouncedUpdates.of(inputs).announced, with_standing(draft.state))


def _note_fixed_size(draft: DecisionDraft, event: ev.SizeFixed) -> None:
    draft.update(FreeSize, config=draft.state.config)


def adapt(state: JobState, plan: Plan) -> tuple[Plan, Update | None]:
    """Return the next plan with its part in the update, and the change to announce after it."""
    change = None
    if is_in_stage(state, UpdateStage.READY, UpdateStage.SWITCHING):
        plan, change = switching.next_stage(state, plan)
    after, point = state if change is None else adopt(state, change), plan.resume_point
    if (
        UpdatePoint.of(point).probation is not None
        or 0 < point.step <= after[CodeHistory].updated_step
    ):
        plan = replace(
            plan,
            resume_point=UpdatePoint.update(replace(point, is_start=True), follows_update=True),
        )
    return plan, change


def _note_plan(draft: DecisionDraft, published: news.PlanPublished) -> None:
    """Announce the change that goes with the plan. A new leader must read it after this plan."""
    change, step = draft.state[CodeChoice].change, published.plan.resume_point.step
    draft.state = with_standing(draft.state.updated(CodeChoice, change=None))
    if change is not None:
        announce(draft, change)
    draft.update(CodeHistory, updated_step=min(draft.state[CodeHistory].updated_step, step))


def _handle_request(draft: DecisionDraft, event: UpdateRequested) -> None:
    switching.handle_request(draft, event)


def _note_obtained(draft: DecisionDraft, event: CodeObtained) -> None:
    switching.note_obtained(draft, event)


def _has_had_update(state: JobState) -> bool:
    return state[CodeHistory].newest is not None


class UpdatesPolicy(Policy):
    """The choice of the job's code version, and its updates."""

    routine_kills = (OTHER_CODE,)
    events: ClassVar = {
        UpdateRequested: Handling(_handle_request, set(Phase) - {Phase.FORMING, Phase.CLOSED}),
        CodeObtained: Handling(_note_obtained, is_fact=True),
    }
    observers: ClassVar = {
        ev.NodeJoined: _note_code,
        ev.WorkerReady: _note_code,
        ev.SizeFixed: _note_fixed_size,
        news.PlanPublished: _note_plan,
        FailoverInputs: _inherit,
    }
    waits: ClassVar = {Phase.RESTORING: {PROBATION_WAIT}, Phase.RUNNING: {PROBATION_WAIT}}

    def before_transition(self, draft: DecisionDraft) -> None:
        if _has_had_update(draft.state):
            switching.advance(draft)

    def after_transitions(self, draft: DecisionDraft) -> None:
        if _has_had_update(draft.state):
            switching.limit_generation(draft)

    def inherit(self, announcements: Sequence[ev.Effect]) -> AnnouncedUpdates:
        orders = (order for order in announcements if isinstance(order, AnnounceUpdate))
        return AnnouncedUpdates(tuple(order.update for order in orders))

    def annotate_start(self, state: JobState, order: ev.StartWorker) -> ev.StartWorker:
        return RunsCode.update(order, code=state[CodeHistory].code)

    def withholds_steps(self, state: JobState) -> bool:
        return state.is_provisional

    def before_verdict(self, draft: DecisionDraft) -> bool:
        return _has_had_update(draft.state) and switching.conclude(draft)

    def annotate_plan(self, draft: DecisionDraft, plan: Plan) -> Plan:
        assert draft.state.plan is not None
        last, code = draft.state.plan.resume_point, _chosen_code(draft.state, plan)
        if UpdatePoint.of(last).probation is not None:
            # More frequent copies would not shorten this return.
            plan = with_resume_point(plan, faults=last.faults)
        draft.update(CodeHistory, code=code)
        plan, change = adapt(draft.state, RunsCode.update(plan, code=code))
        draft.update(CodeChoice, first_code={}, change=change)
        return plan
