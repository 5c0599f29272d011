"""The questions and the small changes that the rules of a node share."""

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    INSIDE,
    Worker,
)
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.node_policy import (
    Result,
)
from resilient_run.core.decisions.cluster.node_state import (
    NodeState,
    Report,
)


def may_enter(state: NodeState, now_s: float) -> bool:
    """Return whether this node may enter a generation or write a checkpoint now."""
    lease = state.lease
    return lease.incarnation is not None and not lease.is_lost and not is_lease_ending(state, now_s)


def is_lease_ending(state: NodeState, now_s: float) -> bool:
    """Return whether the lease is about to end, so that the node must act as if it had none."""
    ends_s = state.lease.ends_s
    return ends_s is not None and now_s >= ends_s - state.config.fence_margin_s


def has_lost_lease(state: NodeState, now_s: float) -> bool:
    """Return whether the node has no lease, or must act as if it had none."""
    return state.lease.is_lost or is_lease_ending(state, now_s)


def own_members(state: NodeState) -> list[Worker]:
    """Return the workers of this node that are members of the newest plan."""
    plan = state.plans.published
    return [member.worker for member in plan.members] if plan is not None else []


def workers_inside(state: NodeState, up_to: int | None = None) -> list[Worker]:
    """Return the workers that are in a generation.

    Args:
        up_to: only those that are in this generation or an older one.
    """
    return [
        worker
        for worker, known in sorted(state.inventory.workers.items())
        if known.status in INSIDE and (up_to is None or known.generation <= up_to)
    ]


def generation_inside(state: NodeState) -> int | None:
    """Return the newest generation that a worker is in. A worker that does not die may be in an
    older one."""
    workers = state.inventory.workers
    return max((workers[worker].generation for worker in workers_inside(state)), default=None)


def is_alone(state: NodeState) -> bool:
    """Return whether all ranks of the newest plan are on this node."""
    plan = state.plans.published
    return plan is None or plan.num_nodes == int(plan.own is not None)


def say_once(state: NodeState, text: str, occasion: str = "") -> Result:
    """Print the line, unless the user has already got it on this occasion."""
    if text + occasion in state.said:
        return state, [], text
    return replace(state, said=state.said | {text + occasion}), [nm.Say(text)], text


def end_agent(state: NodeState, end: nm.End) -> Result:
    """End the agent."""
    state = state.with_outbox(reports=()).with_leadership(own_term=None)
    return replace(state, closed=True), [end], end.reason


_OF_ONE_RANK = (ev.WorkerStepped, ev.SizeFixed, ev.ReturnedEarly)


def enqueue(state: NodeState, event: ev.Event) -> NodeState:
    """Add a report to the outbox. A step is reported for one rank only, because no rank commits a
    step alone. The same holds for a fixed size, and for an early return."""
    outbox = state.outbox
    if isinstance(event, _OF_ONE_RANK):
        earlier = (r.event for r in outbox.reports if isinstance(r.event, _OF_ONE_RANK))
        if any(replace(other, worker=event.worker) == event for other in earlier):
            return state
    report = Report(outbox.next_number, event)
    return state.with_outbox(reports=(*outbox.reports, report), next_number=report.number + 1)


def with_durable_step(state: NodeState, step: int | None) -> NodeState:
    """Note a step that is complete on disk, unless a newer one is known."""
    if step is None or step <= (state.inventory.durable_step or -1):
        return state
    return state.with_inventory(durable_step=step)


def doubt_durable(state: NodeState, step: int) -> NodeState:
    """Forget a checkpoint that could not be used, or this node would take it for saved work."""
    if 0 < (state.inventory.durable_step or 0) <= step:
        state = state.with_inventory(durable_step=None)
    return state.with_inventory(doubted_step=max(state.inventory.doubted_step, step))
