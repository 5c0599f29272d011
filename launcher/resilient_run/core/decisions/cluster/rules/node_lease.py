"""The rules by which a node gets its lease and keeps it, begins and ceases to lead, and ends the
leases of other nodes.
"""

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    Outcome,
)
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.liveness import judge_silence
from resilient_run.core.decisions.cluster.node_policy import (
    Result,
)
from resilient_run.core.decisions.cluster.node_state import (
    Attempts,
    NodeLease,
    NodeState,
)
from resilient_run.core.decisions.cluster.rules import node_fence, node_orders, node_rules

RETRY_S = 0.5
"""Time between two attempts to register."""


NAME_MARGIN_S = 5.0
"""A dead agent keeps its name until its lease ends. If the name is still taken this long after
that, the other agent is alive."""


_OF_THE_NODE = (ev.DrainRequested,)
"""Events that a new incarnation must report again. The inventory contains everything else."""


def on_opened(state: NodeState, event: nm.Opened, now_s: float) -> Result:
    """Begin to register."""
    state = state.with_arrival(opened_s=now_s, serves=event.serves, extras=event.extras)
    return replace(state, attempts=Attempts(due_s=now_s)), [], ""


def register_if_due(state: NodeState, event: nm.NodeEvent, now_s: float) -> Result | None:
    """Begin the next attempt to register."""
    due_s = state.attempts.due_s
    if due_s is None or now_s < due_s:
        return None
    return state.with_attempts(due_s=None), [nm.ProbeLeader()], ""


def on_leader_probed(state: NodeState, event: nm.LeaderProbed, now_s: float) -> Result:
    """Register only if the leader answers. A node that is cut off from the leader would only
    disturb the other nodes."""
    if event.silent:
        state = state.with_attempts(due_s=now_s + RETRY_S, taken=None)
        return node_rules.say_once(
            state, f"cannot reach the agent of the leader, {event.silent}: waiting"
        )
    return state.with_attempts(sent_s=now_s), [nm.Register()], ""


def on_name_refused(state: NodeState, event: nm.NameRefused, now_s: float) -> Result:
    """Take the name of a dead agent at once, wait for the name of any other agent, and give up if
    the other agent is alive.

    The living agent may belong to this job, like a pod that Kubernetes has replaced too early. So
    only this node ends, and a scheduler must not fail the job because of it.
    """
    if event.is_dead:
        state = state.with_attempts(sent_s=now_s)
        return state, [nm.Register(evict=event.incarnation)], "evicts"
    taken = state.attempts.taken
    if taken is None or taken[0] != event.incarnation:
        taken = event.incarnation, now_s
    # A dead agent would have lost its lease before the last request was sent. The time of the
    # answer proves nothing, because this machine may have been suspended since the request.
    is_renewed = state.attempts.sent_s > taken[1] + state.config.ttl_s + NAME_MARGIN_S
    if is_renewed and event.incarnation != state.lease.incarnation:
        advice = "end it first, or give this job another --rdzv-id if it is another job"
        reason = f"{event.problem}, and it is alive: {advice}"
        return node_rules.end_agent(state, nm.End(reason, Outcome.NODE_LOST))
    state = state.with_attempts(due_s=now_s + RETRY_S, taken=taken)
    return node_rules.say_once(
        state, f"{event.problem}; waiting until its lease ends, because it may be dead"
    )


def on_rendezvous_failed(state: NodeState, event: nm.RendezvousFailed, now_s: float) -> Result:
    """Try again, or give up if the node has never been part of the job.

    After the node has registered once, a mistake is only printed. For example, the password of the
    rendezvous may change while the job runs. If the agent ended then, the state in the memory of
    this node would be lost.
    """
    assert state.arrival.opened_s is not None
    took_s = now_s - state.arrival.opened_s
    if event.is_done:
        state, effects, reason = node_rules.end_agent(state, nm.End(event.problem, Outcome.DONE))
        return state, [nm.Say(reason), *effects], reason
    if state.lease.incarnation is None and event.is_mistake:
        return node_rules.end_agent(state, nm.End(event.problem, Outcome.MISCONFIGURED))
    if state.lease.incarnation is None and took_s > state.config.connect_timeout_s:
        reason = (
            f"no rendezvous after {took_s:.0f} s: {event.problem}. Check the address and the port, "
            "and whether a firewall is in the way"
        )
        return node_rules.end_agent(state, nm.End(reason, Outcome.NODE_LOST))
    if event.answers_register:
        # A rendezvous that has been down gives each lease its full time again, even a dead one.
        state = state.with_attempts(due_s=now_s + RETRY_S, taken=None)
    return (
        node_rules.say_once(state, event.problem)
        if event.is_mistake
        else (state, [], event.problem)
    )


def on_registered(state: NodeState, event: nm.Registered, now_s: float) -> Result:
    """Handle a new lease, which makes this node a new incarnation."""
    again = state.lease.incarnation is not None
    # The rendezvous has removed the reports of the last incarnation. The new inventory contains
    # what they said.
    kept = tuple(
        replace(r, stored=False)
        for r in state.outbox.reports
        if not again or isinstance(r.event, _OF_THE_NODE)
    )
    state = state.with_outbox(reports=kept, sent_s=None)
    state = replace(state, lease=NodeLease(event.incarnation, event.ends_s), said=frozenset())
    effects: list[nm.NodeEffect] = [nm.Campaign()]
    generation = node_rules.generation_inside(state)
    if generation is not None:
        # The other nodes have replaced the ranks of this node. Its workers must leave the old
        # generation.
        state, more, _ = node_fence.begin_fence(state, generation, "registered anew", now_s, None)
        state = state.with_lease(fenced=False)
        effects += more
    return state, effects, f"registered with the number {event.incarnation}"


def on_renewed(state: NodeState, event: nm.Renewed, now_s: float) -> Result:
    """Handle the renewal of the lease. If the node was about to stop, it continues."""
    if state.lease.is_lost or state.lease.ends_s is None:
        return state, [], ""
    was_ending = node_rules.is_lease_ending(state, now_s)
    state = state.with_lease(ends_s=max(state.lease.ends_s, event.ends_s))
    if not was_ending or node_rules.is_lease_ending(state, now_s):
        return state, [], ""
    state = replace(state, said=state.said - {node_fence.trains_on_text(state.config)})
    deferred = state.lease.deferred
    state, effects, _ = node_orders.enter_if_due(state.with_lease(fenced=False, deferred=()), now_s)
    for effect in deferred:
        state, more = node_orders.carry_out(state, effect, now_s)
        effects += more
    return state, [nm.Campaign(), *effects], "the lease was renewed after all"


def on_lease_lost(state: NodeState, event: nm.LeaseEnded, now_s: float) -> Result:
    """Stop leading, and ask for a new lease."""
    if state.lease.is_lost or state.lease.incarnation is None:
        return state, [], ""
    effects: list[nm.NodeEffect] = [nm.StepDown()] if state.leadership.own_term is not None else []
    ends_s = now_s if state.lease.ends_s is None else min(state.lease.ends_s, now_s)
    state = state.with_lease(is_lost=True, ends_s=ends_s).with_leadership(own_term=None)
    return replace(state, attempts=Attempts(due_s=now_s)), effects, "the lease has ended"


def on_gone(state: NodeState, change: ch.NodeGone, now_s: float) -> Result:
    """Handle the news that the lease of this node has ended."""
    if (change.node, change.incarnation) != (state.config.node, state.lease.incarnation):
        return state, [], ""
    return on_lease_lost(state, nm.LeaseEnded(), now_s)


def on_peer_died(state: NodeState, event: nm.PeerDied, now_s: float) -> Result:
    """Remove a node whose agent has ended, without waiting for the end of its lease."""
    return state, [nm.Expel(event.peer, None)], f"the agent of {event.peer.node} is gone"


def on_peers_silent(state: NodeState, event: nm.PeersSilent, now_s: float) -> Result:
    """Let the leader remove the nodes that keep their leases but cannot be reached, or else its own
    node. Any other node tells the leader of them."""
    if state.leadership.own_term is None:
        return _tell_of_silence(state, event, now_s)
    if state.lease.abstains:
        return state, [], ""
    by_name = {peer.node: silent_s for peer, silent_s in event.silent_s.items()}
    verdict = judge_silence(by_name, event.num_peers, state.config.ttl_s, event.doubted)
    if verdict.abstains:
        why = "most other nodes cannot be reached: it is this one that is cut off"
        return state.with_lease(abstains=True), [nm.Say(why), nm.Abstain()], why
    effects: list[nm.NodeEffect] = []
    for peer in event.silent_s:
        if peer.node in verdict.expelled:  # this is repeated until the lease has ended
            line = f"node {peer.node} cannot be reached: continuing without it"
            state, said, _ = node_rules.say_once(state, line, str(peer.incarnation))
            effects += [*said, nm.Expel(peer, state.leadership.own_term)]
    return state, effects, ""


def _tell_of_silence(state: NodeState, event: nm.PeersSilent, now_s: float) -> Result:
    """Name the silent nodes to the leader. They are repeated once in each lease time."""
    silent = {peer.node for peer in event.silent_s} - {state.leadership.leader}
    told = {n: at_s for n, at_s in state.told_silent.items() if now_s < at_s + state.config.ttl_s}
    new = tuple(sorted(silent - told.keys()))
    if (
        not new
        or state.leadership.leader == state.config.node
        or node_rules.has_lost_lease(state, now_s)
    ):
        return state, [], ""
    state = replace(state, told_silent=told | dict.fromkeys(new, now_s))
    return state, [nm.Advise(ev.NodesSilent(new))], "tells the leader of silent nodes"


def on_elected(state: NodeState, event: nm.Elected, now_s: float) -> Result:
    """Begin to lead, unless the lease or the term is already over."""
    if not node_rules.may_enter(state, now_s):
        return state, [], "elected without a lease, so the election is ignored"
    own_term = state.leadership.own_term
    if event.term < state.leadership.newest_term or event.term == own_term:
        # This answer has ended the campaign. The newer term may be of this node, too, and nobody
        # would lead if its answer was lost.
        return state, [nm.Campaign()] if own_term is None else [], "elected for a term that is over"
    state = state.with_leadership(own_term=event.term)
    return state, [nm.Lead(event.term)], f"leads, term {event.term}"


def on_leader_changed(state: NodeState, change: ch.LeaderChanged, now_s: float) -> Result:
    """Note which leader is the newest, and stop leading if it is another node."""
    if change.term > state.leadership.newest_term:
        # The new leader gets the inventory of this node, and decides again.
        state = state.with_leadership(newest_term=change.term).with_lease(deferred=())
    if change.node is not None:
        state = state.with_leadership(leader=change.node)
    own_term = state.leadership.own_term
    mine = change.node == state.config.node and change.term == own_term
    if own_term is None or mine or change.term < own_term:
        return state, [], ""
    state = state.with_leadership(own_term=None)
    return state, [nm.StepDown(), nm.Campaign()], "does not lead any more"
