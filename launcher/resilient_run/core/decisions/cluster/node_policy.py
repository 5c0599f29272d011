"""The interface through which an extension takes part in the decisions of each node.

A `NodePolicy` is as pure as node.py. It keeps its state in an `Extra[NodeState]`. The factory
`create_node_policy(config)` of its extension returns it, or None if the extension is off.
"""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar, TypeAlias

from resilient.core import extensions
from resilient.core.protocol import events as ev
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.node_state import NodeConfig, NodeState

Result: TypeAlias = tuple[NodeState, list[nm.NodeEffect], str]
"""The new state, the effects, and the reason for people."""
Handler: TypeAlias = Callable[[NodeState, Any, float], Result]
Rule: TypeAlias = Callable[[NodeState, nm.NodeEvent, float], Result | None]


class NodePolicy:
    """The decisions of one extension on a node. No hook does anything unless it is overridden."""

    events: ClassVar[Mapping[type[Any], Handler]] = {}
    """The handler of each `PolicyEvent` of the extension."""
    restated: ClassVar[Sequence[type[ev.Event]]] = ()
    """The reports that `restate` makes obsolete. They are removed from the outbox."""

    def note_seen(self, state: NodeState, event: ev.Event) -> NodeState:
        """Note an event of this node, before it is reported to the leader."""
        return state

    def note_order(self, state: NodeState, effect: ev.Effect, now_s: float) -> NodeState:
        """Note an effect of the leader, before the agent carries it out."""
        return state

    def after_event(self, state: NodeState, event: nm.NodeEvent, now_s: float) -> Result | None:
        """Apply the rules of the extension, after those of the node. None: none of them applies."""
        return None

    def wake_times_s(self, state: NodeState) -> Sequence[float]:
        """Return the times at which `after_event` must run, even without an event."""
        return ()

    def add_to_inventory(self, state: NodeState, joined: ev.NodeJoined) -> ev.NodeJoined:
        """Return the inventory for a new leader, with the fields of the extension."""
        return joined

    def restate(self, state: NodeState) -> Sequence[ev.Event]:
        """Return the events that follow the inventory, because a new leader must know them."""
        return ()


@functools.lru_cache(maxsize=256)
def node_policies(config: NodeConfig) -> tuple[NodePolicy, ...]:
    """Return the policies of a node with these options, in their order."""
    return tuple(extensions.create(extensions.LAUNCHER, "create_node_policy", config))
