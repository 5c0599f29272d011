"""The decisions of a node about code versions: which one it reports, and when it obtains one."""

from resilient.core.protocol import events as ev
from resilient.core.protocol.messages import Extra
from resilient.ext.updates.messages import AnnounceUpdate, RunsCode, Update
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.node_policy import (
    NodePolicy,
    Result,
)
from resilient_run.core.decisions.cluster.node_state import (
    NodeState,
)
from resilient_run.core.decisions.cluster.parts import OrderPart, PlanPart


class FollowUpdate(nm.PolicyEffect, frozen=True):
    """Tell a waiting command this revision of an update.

    obtains: also get its code, and answer with the event CodeObtained.
    """

    update: Update
    obtains: bool


class KnownCode(Extra[NodeState], frozen=True):
    """The code versions of which this node knows.

    Attributes:
        code: the first code version that a worker has reported.
        newest: the newest revision of an update that this node has read.
    """

    code: str = ""
    newest: Update | None = None


class CodePolicy(NodePolicy):
    """Tells each leader the code version of this node, and follows the revisions of updates."""

    def note_seen(self, state: NodeState, event: ev.Event) -> NodeState:
        if isinstance(event, ev.WorkerReady) and not KnownCode.of(state).code:
            return KnownCode.update(state, code=RunsCode.of(event).code)
        return state

    def add_to_inventory(self, state: NodeState, joined: ev.NodeJoined) -> ev.NodeJoined:
        return RunsCode(KnownCode.of(state).code).into(joined)

    def after_event(self, state: NodeState, event: nm.NodeEvent, now_s: float) -> Result | None:
        """Note each new revision of an update. Each incarnation reports once that it has the
        code."""
        known = KnownCode.of(state).newest
        match event:
            case nm.Changed(OrderPart(effects=orders) | PlanPart(announcements=orders)):
                found = [order.update for order in orders if isinstance(order, AnnounceUpdate)]
            case nm.Registered() if known is not None:
                return state, [FollowUpdate(known, not known.is_over)], ""
            case _:
                return None
        effects: list[nm.NodeEffect] = []
        for update in found:
            if known is None or known.revision < update.revision:
                is_new = known is None or known.token != update.token
                is_member = state.lease.incarnation is not None
                effects.append(FollowUpdate(update, is_new and is_member and not update.is_over))
                state, known = KnownCode.update(state, newest=update), update
        return state, effects, ""
