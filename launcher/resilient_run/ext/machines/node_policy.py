"""The decisions of a node about the results of its own health checks."""

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from resilient.core.protocol import events as ev
from resilient.core.protocol.messages import Extra
from resilient.core.protocol.model import (
    Outcome,
    Slot,
)
from resilient.ext.machines.messages import DrainEvidence, HealthCheckFailed, HealthRestored
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.node_policy import (
    Handler,
    NodePolicy,
    Result,
)
from resilient_run.core.decisions.cluster.node_state import (
    NodeState,
    StopRequest,
)
from resilient_run.core.decisions.cluster.rules import node_rules, node_stop

SIGTERM = 15


class Unfit(nm.PolicyEvent, frozen=True):
    """A health check says that this node should not train. Before Opened, the event comes again
    while this is so."""

    why: str


class NodeHealth(Extra[NodeState], frozen=True):
    """The health checks that have failed on this node.

    Attributes:
        unfit: the slots that a health check has excluded, and why.
        unfit_s: when a health check first kept this node from joining the job.
    """

    unfit: Mapping[Slot, str] = {}
    unfit_s: float | None = None


def _unfit(state: NodeState, event: Unfit, now_s: float) -> Result:
    """Leave the job as after SIGTERM, although the next signal still counts as the first one.

    Before the start, the node waits for a while until it is healthy, unless the job has no other
    node.
    """
    reason = f"this node should not train: {event.why}"
    if state.arrival.opened_s is not None:
        cause = f"a health check has failed on node {state.config.node}: {event.why}"
        asked = StopRequest(now_s, SIGTERM, reason, extras=(DrainEvidence(event.why),), cause=cause)
        state, effects, _ = node_stop.leave(state, asked, at_once=False)
        return (
            state,
            [nm.Say(f"this node should not train, and leaves: {event.why}"), *effects],
            reason,
        )
    known = NodeHealth.of(state)
    since_s = now_s if known.unfit_s is None else known.unfit_s
    if not state.config.has_peers or now_s > since_s + state.config.give_up_s:
        return node_rules.end_agent(state, nm.End(reason, Outcome.UNFIT))
    state = NodeHealth.update(state, unfit_s=since_s)
    return node_rules.say_once(state, f"this node should not train, and waits: {event.why}")


class HealthPolicy(NodePolicy):
    """Tells each leader the excluded slots, and takes an unfit node out of the job."""

    events: ClassVar[Mapping[type[Any], Handler]] = {Unfit: _unfit}
    restated = (HealthCheckFailed, HealthRestored)

    def note_seen(self, state: NodeState, event: ev.Event) -> NodeState:
        if not isinstance(event, (HealthCheckFailed, HealthRestored)):
            return state
        unfit = dict(NodeHealth.of(state).unfit)
        if isinstance(event, HealthCheckFailed):
            unfit[event.slot] = event.note
        else:
            unfit.pop(event.slot, None)
        return NodeHealth.update(state, unfit=unfit)

    def restate(self, state: NodeState) -> Sequence[ev.Event]:
        unfit = NodeHealth.of(state).unfit
        return [HealthCheckFailed(slot, note) for slot, note in sorted(unfit.items())]
