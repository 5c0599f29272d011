"""The decisions of one agent: when it registers, what it must report, whether it leads, whether its
ranks may train, and when it ends.

Everything is one pure function, `step(state, event, now_s) -> NodeDecision`. The agent carries out
its effects, and passes messages between this function and the rendezvous. A *handler* takes the
event, and then each *rule* checks whether its time has come. Two principles explain most of them:

* No fact is only in the memory of a leader (rules/node_reports.py).
* A node without a lease must stop before other nodes may replace its ranks (rules/node_fence.py).

The events and the effects are in node_messages.py, and the state is in node_state.py. An extension
adds handlers and rules with a `NodePolicy`.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

from resilient.core.protocol import events as ev
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.node_policy import (
    Handler,
    NodePolicy,
    Result,
    Rule,
    node_policies,
)
from resilient_run.core.decisions.cluster.node_state import (
    NodeConfig,
    NodeState,
)
from resilient_run.core.decisions.cluster.parts import OrderPart, PlanPart
from resilient_run.core.decisions.cluster.rules import (
    node_fence,
    node_lease,
    node_orders,
    node_reports,
    node_stop,
)


class NodeDecision(NamedTuple):
    """The result of one step of the node. The attributes are those of `state.Decision`."""

    state: NodeState
    effects: tuple[nm.NodeEffect, ...] = ()
    wake_s: float | None = None
    reason: str = ""


def initial(config: NodeConfig) -> NodeState:
    """Return the state of a new node."""
    config.check()
    return NodeState(config)


def step(state: NodeState, event: nm.NodeEvent, now_s: float) -> NodeDecision:
    """Return the new state and the effects of an event.

    Args:
        now_s: the monotonic clock of this node.

    Returns:
        The effects in their order. wake_s is the next time at which one of the rules may apply.
    """
    if state.closed and not isinstance(event, nm.Signalled):
        return NodeDecision(state, reason="the job has ended")
    policies = node_policies(state.config)
    handler = _HANDLERS.get(type(event)) or _handler_among(policies, event)
    state, effects, reason = handler(state, event, now_s)
    rules: tuple[Rule, ...] = (
        node_lease.register_if_due,
        node_fence.fence_if_due,
        node_fence.kill_if_due,
        node_stop.kill_signalled_if_due,
        node_stop.end_notice_if_due,
        node_stop.stop_if_asked,
        node_fence.give_up_if_due,
        node_reports.report_inventory,
        *(policy.after_event for policy in policies),
    )
    for rule in rules:
        result = None if state.closed else rule(state, event, now_s)
        if result is not None:
            state, more, why = result
            effects, reason = [*effects, *more], why or reason
    if state.closed:
        return NodeDecision(state, tuple(effects), None, reason or "the job has ended")
    state, sends = node_reports.send_due(state, now_s)
    return NodeDecision(state, (*effects, *sends), _wake_s(state, now_s), reason or "noted")


def _handler_among(policies: Sequence[NodePolicy], event: nm.NodeEvent) -> Handler:
    kind = type(event)
    return next(policy.events[kind] for policy in policies if kind in policy.events)


def _changed(state: NodeState, event: nm.Changed, now_s: float) -> Result:
    """Handle a change of the rendezvous."""
    handler = _CHANGES.get(type(event.change))
    return handler(state, event.change, now_s) if handler is not None else (state, [], "")


def _time_passed(state: NodeState, event: ev.TimePassed, now_s: float) -> Result:
    """Do nothing: the rules that run after every event check the time."""
    return state, [], ""


_CHANGES: dict[type[Any], Handler] = {
    ch.NodeGone: node_lease.on_gone,
    ch.LeaderChanged: node_lease.on_leader_changed,
    PlanPart: node_orders.on_published,
    OrderPart: node_orders.on_ordered,
    ch.Closed: node_orders.on_closed,
}


_HANDLERS: dict[type[Any], Handler] = {
    nm.Opened: node_lease.on_opened,
    nm.LeaderProbed: node_lease.on_leader_probed,
    nm.NameRefused: node_lease.on_name_refused,
    nm.RendezvousFailed: node_lease.on_rendezvous_failed,
    nm.Registered: node_lease.on_registered,
    nm.Renewed: node_lease.on_renewed,
    nm.LeaseEnded: node_lease.on_lease_lost,
    nm.Elected: node_lease.on_elected,
    nm.Changed: _changed,
    nm.Seen: node_reports.on_seen,
    nm.ReportsStored: node_reports.on_stored,
    nm.PeerDied: node_lease.on_peer_died,
    nm.PeersSilent: node_lease.on_peers_silent,
    nm.Restarting: node_reports.on_restarting,
    nm.Signalled: node_stop.on_signalled,
    nm.WorkerSignalled: node_stop.on_worker_signalled,
    nm.Preempted: node_stop.on_preempted,
    nm.ScriptHandles: node_stop.on_script_handles,
    nm.Broke: node_stop.on_broke,
    ev.TimePassed: _time_passed,
}


def _wake_s(state: NodeState, now_s: float) -> float | None:
    """Return the next time at which a rule of this module may apply."""
    times: list[float] = []
    if state.outbox.sent_s is not None and not state.lease.is_lost:
        times.append(state.outbox.sent_s + state.config.repeat_s)
    if state.lease.ends_s is not None and not state.lease.fenced:
        ends_s = state.lease.ends_s
        times += [ends_s - state.config.fence_margin_s, ends_s + state.config.orphan_timeout_s]
    if state.waits_s is not None and state.config.give_up_s < math.inf:
        times.append(state.waits_s + state.config.give_up_s)
    times += [time for time in (state.outbox.gather_s, state.fence.kill_s) if time is not None]
    times += state.stop.kills_s.values()
    if state.stop.asked is not None:
        times += node_stop.stop_times(state, state.stop.asked)
    if state.stop.notice is not None:
        times.append(node_stop.notice_due_s(state, state.stop.notice))
    if state.attempts.due_s is not None:
        times.append(state.attempts.due_s)
    for policy in node_policies(state.config):
        times += policy.wake_times_s(state)
    return min([time for time in times if time > now_s], default=None)
