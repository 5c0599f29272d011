"""The rules by which a node without a lease stops its ranks.

**A node without a lease must stop before other nodes may replace its ranks.** The end of the lease
is counted from the time at which the renewal was *sent*, and the node stops a while before. There
is one exception. If the generation also has ranks on other nodes, these ranks still train with this
node, so nobody has replaced it. Then the node continues until it sees a fault. But it does not
continue for longer than `orphan_timeout_s`, because all of these nodes may be cut off together.
The ranks of a node that is cut off alone get no error, and only wait. So it also counts as a fault
if the agent of another node of the generation has been silent for as long as a lease lasts.

If the ranks of a generation are all on this node, or if it sees a fault, the node *fences* itself:
its workers leave the generation and keep their state. Workers that do not leave are killed. Without
a lease, a node enters no generation.

If the job has only one node, its lease has no end, because no other node could take over.
"""

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    Outcome,
)
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.node_policy import (
    Result,
)
from resilient_run.core.decisions.cluster.node_state import (
    Fencing,
    NodeConfig,
    NodeState,
)
from resilient_run.core.decisions.cluster.rules import node_rules

FAULTS = (ev.WorkerExited, ev.WorkerFailed, ev.WorkersHung)
"""A node without a lease stops at the first of these events."""


def fence_if_due(state: NodeState, event: nm.NodeEvent, now_s: float) -> Result | None:
    """Fence a node without a lease if it is alone in its generation, if it sees a fault, or if it
    has continued for too long."""
    if state.lease.fenced or state.lease.incarnation is None:
        return None
    if not node_rules.has_lost_lease(state, now_s):
        return None
    effects: list[nm.NodeEffect] = []
    if state.leadership.own_term is not None:
        # Without a lease, another node may lead from now on.
        state = state.with_leadership(own_term=None)
        effects.append(nm.StepDown())
    generation = node_rules.generation_inside(state)
    fault = _fault_in(state, event)
    assert state.lease.ends_s is not None
    orphaned = now_s >= state.lease.ends_s + state.config.orphan_timeout_s
    if generation is None or not (node_rules.is_alone(state) or fault or orphaned):
        if generation is not None and not state.lease.is_lost:  # else it registers again now
            state, said, _ = node_rules.say_once(state, trains_on_text(state.config))
            effects += said
        why = "without a lease, the node continues to train, but does not lead"
        return (state, effects, why) if effects else None
    if fault:
        reason = f"{fault} while the lease could not be renewed"
    else:
        reason = "the lease is ending" if not orphaned else "without a lease for too long"
    by_s = state.lease.ends_s if node_rules.is_alone(state) else None
    state, more, _ = begin_fence(state, generation, reason, now_s, by_s)
    return state, effects + more, reason


def _fault_in(state: NodeState, event: nm.NodeEvent) -> str:
    """Say which fault of its generation this event shows to a node without a lease; "" if none."""
    if isinstance(event, nm.PeersSilent) and (plan := state.plans.published) is not None:
        for peer, silent_s in event.silent_s.items():
            if silent_s >= state.config.ttl_s and peer.node in plan.ranked:
                return f"no answer from node {peer.node}"
    return "a fault" if isinstance(event, nm.Seen) and isinstance(event.event, FAULTS) else ""


def trains_on_text(config: NodeConfig) -> str:
    return (
        "this node cannot renew its lease in the rendezvous. Its ranks go on until a fault, and "
        f"for {config.orphan_timeout_s:g} s at most"
    )


def begin_fence(
    state: NodeState, generation: int, reason: str, now_s: float, by_s: float | None
) -> Result:
    """Let the workers of this node leave the generation.

    Args:
        by_s: when no worker may be inside any more; None: no other node waits for this. If this
            time has passed already, for example because the machine was suspended, the workers get
            the usual time. Killing them would not help any more, and their copies of the state may
            be needed.
    """
    kill_s = now_s + state.footprint.leave_s(state.config.interrupt_timeout_s, state.usual_step_s)
    if by_s is not None and by_s - state.config.fence_margin_s / 2 > now_s:
        kill_s = min(kill_s, by_s - state.config.fence_margin_s / 2)
    state = replace(state, fence=Fencing(generation, kill_s))
    return state.with_lease(fenced=True), [nm.Fence(generation, reason)], reason


def kill_if_due(state: NodeState, event: nm.NodeEvent, now_s: float) -> Result | None:
    """Kill workers that have not left the generation from which this node has fenced itself."""
    fence = state.fence
    if fence.kill_s is None:
        return None
    inside = node_rules.workers_inside(state, up_to=fence.generation)
    if inside and now_s < fence.kill_s:
        return None
    if not inside:
        return state.with_fence(kill_s=None, has_killed=False), [], ""
    if fence.has_killed:
        # These processes do not end after SIGKILL. Report them, so that the leader continues
        # without them.
        step = max(state.inventory.workers[worker].step for worker in inside)
        note = "does not end after SIGKILL"
        hung = ev.WorkersHung(fence.generation, tuple(inside), step, age_s=0.0, note=note)
        return node_rules.enqueue(state.with_fence(kill_s=None, has_killed=False), hung), [], note
    kills: list[nm.NodeEffect] = [
        nm.CarryOut(ev.KillWorker(worker, "did not stop in time")) for worker in inside
    ]
    by_s = now_s + state.footprint.end_s(state.config.interrupt_timeout_s)
    why = "killing workers that do not stop"
    return state.with_fence(kill_s=by_s, has_killed=True), kills, why


def give_up_if_due(state: NodeState, event: nm.NodeEvent, now_s: float) -> Result | None:
    """End the agent if it has had no lease for too long and none of its workers trains."""
    lost = state.lease.ends_s is not None and node_rules.has_lost_lease(state, now_s)
    if not lost or node_rules.generation_inside(state) is not None:
        return None if state.waits_s is None else (replace(state, waits_s=None), [], "")
    # A machine that was suspended may hear of a lease only after its end, and must try again.
    if state.waits_s is None or isinstance(event, nm.Registered):
        state = replace(state, waits_s=now_s)
    assert state.waits_s is not None
    if now_s < state.waits_s + state.config.give_up_s:
        return state, [], ""
    reason = f"no lease for {state.config.give_up_s:g} s: the rendezvous cannot be reached"
    return node_rules.end_agent(state, nm.End(reason, Outcome.NODE_LOST))
