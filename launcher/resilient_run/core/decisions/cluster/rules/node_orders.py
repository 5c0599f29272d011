"""The rules by which a node follows the plans and the orders of the leader."""

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.messages import Audience
from resilient.core.protocol.model import (
    INSIDE,
    Outcome,
    Status,
    Worker,
    WorkerReport,
)
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.node_policy import (
    Result,
    node_policies,
)
from resilient_run.core.decisions.cluster.node_state import (
    NodeState,
)
from resilient_run.core.decisions.cluster.parts import NodePlan, OrderPart, PlanPart
from resilient_run.core.decisions.cluster.rules import node_fence, node_rules, node_stop


def on_published(state: NodeState, change: PlanPart, now_s: float) -> Result:
    """Remove answered reports, and enter the new generation."""
    effects: list[nm.NodeEffect] = []
    incarnation, answered = change.answered
    # This answer is about an earlier incarnation of the node. The reports in the outbox are sent
    # for the current one, so they are not answered yet.
    if incarnation != state.lease.incarnation:
        answered = 0
    kept = tuple(r for r in state.outbox.reports if r.number > answered)
    if len(kept) < len(state.outbox.reports):
        effects.append(nm.Forget(answered))
    state = state.with_outbox(reports=kept)
    last = state.plans.published
    if last is not None and change.plan.generation <= last.generation:
        return state, effects, "the plan is not newer than the last one"
    meant = change.incarnation == state.lease.incarnation
    state = state.with_plans(published=change.plan, is_meant=meant)
    state = node_rules.doubt_durable(state, change.doubted_step)
    older = node_rules.generation_inside(state)
    if older is not None and older > state.fence.generation:
        # The other nodes have begun a new generation while workers of this node are still in an old
        # one.
        was_fenced = state.lease.fenced
        state, more, _ = node_fence.begin_fence(
            state, older, "the job has continued without them", now_s, None
        )
        state = state.with_lease(fenced=was_fenced)
        effects += more
    state, more, reason = enter_if_due(state, now_s)
    return state, effects + more, reason


def plan_to_enter(state: NodeState) -> NodePlan | None:
    """Return the newest plan, unless it was entered or aborted already."""
    plan = state.plans.published
    is_new = plan is not None and plan.generation > max(state.plans.entered, state.plans.aborted)
    return plan if is_new else None


def enter_if_due(state: NodeState, now_s: float) -> Result:
    """Enter the newest plan, if this node has a lease."""
    plan = plan_to_enter(state)
    if plan is None:
        return state, [], ""
    if not (node_rules.own_members(state) or _donors(state)) or not state.plans.is_meant:
        return state, [], "stands by"
    if not node_rules.may_enter(state, now_s) or state.lease.fenced:
        return state, [], "no lease: starts no ranks"
    workers = dict(state.inventory.workers)
    for member in plan.members:
        known = workers.get(member.worker)
        if known is not None and known.status not in INSIDE:
            workers[member.worker] = replace(
                known, status=Status.ENTERED, slot=member.slot, generation=plan.generation,
                step=plan.resume_point.step, state_copies=(),
            )  # fmt: skip
    state = state.with_reentry(workers_before=state.inventory.workers, entered_s=now_s)
    state = state.with_inventory(workers=workers).with_plans(entered=plan.generation)
    enter = nm.EnterGeneration(plan, state.reentry.enters_once or plan.in_new_processes)
    return state, [enter], f"start {plan.generation} of the ranks"


def _donors(state: NodeState) -> list[Worker]:
    """Return the workers of this node that have no rank in the newest plan, but give their state to
    one."""
    plan = state.plans.published
    hand_overs = plan.hand_overs if plan is not None else ()
    return [donor for _, donor, _ in hand_overs if donor.node == state.config.node]


def on_ordered(state: NodeState, change: OrderPart, now_s: float) -> Result:
    """Carry out this node's part of an order."""
    known = state.leadership
    if change.term < known.newest_term or (change.term, change.number) <= known.last_order:
        return state, [], ""
    if change.announced is not None:  # a later incarnation of this node needs it, too
        state = state.with_plans(announced=change.announced)
    if change.effects and change.effects[0].audience is Audience.SIGNAL:  # it is always alone
        return state, [nm.CarryOut(change.effects[0])], ""
    if change.incarnation is None or change.incarnation != state.lease.incarnation:
        return state, [], "the order does not concern this node"
    state = state.with_leadership(last_order=(change.term, change.number))
    effects: list[nm.NodeEffect] = []
    for effect in change.effects:
        if isinstance(effect, ev.AbortGeneration):
            state = note_abort(state, effect.generation)
        match effect:
            case ev.AbortGeneration(workers=()):
                pass  # no worker has anything to do
            case _ if effect.audience is Audience.ANNOUNCEMENT:
                pass  # the policies read it, whichever incarnation it was meant for
            case ev.Release():
                end = nm.End(effect.reason, Outcome.DRAINED, by_command=effect.by_command)
                state, more, reason = node_rules.end_agent(state, end)
                return state, effects + more, reason
            case ev.NotifyScripts():
                state, more, _ = node_stop.pass_on_signal(state)
                effects += more
            case _ if effect.needs_lease and not node_rules.may_enter(state, now_s):
                # The leader may already have replaced the ranks of this node. So do nothing before
                # the lease is renewed.
                state = state.with_lease(deferred=(*state.lease.deferred, effect))
            case _:
                state, more = carry_out(state, effect, now_s)
                effects += more
    return state, effects, f"order {change.term}/{change.number}"


def carry_out(
    state: NodeState, effect: ev.Effect, now_s: float
) -> tuple[NodeState, list[nm.NodeEffect]]:
    """Carry out an effect, and add a new worker to the inventory."""
    for policy in node_policies(state.config):
        state = policy.note_order(state, effect, now_s)
    workers = state.inventory.workers
    if isinstance(effect, ev.StartWorker):
        if effect.worker in workers:
            return state, []
        report = WorkerReport(effect.worker, Status.STARTING, effect.slot)
        state = state.with_inventory(workers={**workers, effect.worker: report})
    return state, [nm.CarryOut(effect)]


def note_abort(state: NodeState, generation: int) -> NodeState:
    """Note that a generation was aborted. If this node has not entered it, its members are outside
    already, and the node reports this for them."""
    plan = state.plans.published
    state = state.with_plans(aborted=max(state.plans.aborted, generation))
    if plan is None or plan.generation != generation or state.plans.entered >= generation:
        return state
    for member in node_rules.own_members(state):
        known = state.inventory.workers.get(member)
        if known is not None and known.status in (Status.READY, Status.FINISHED):
            left = ev.WorkerInterrupted(member, generation, known.step, known.state_copies)
            state = node_rules.enqueue(state, left)
    return state


def on_closed(state: NodeState, change: ch.Closed, now_s: float) -> Result:
    """End the agent, because the job has ended."""
    end = nm.End(change.reason, change.outcome, change.cause, change.signum)
    return node_rules.end_agent(state, replace(end, extras=change.extras))
