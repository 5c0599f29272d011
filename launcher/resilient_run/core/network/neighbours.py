"""Keeps the pings of this agent up to date; decisions/cluster/liveness.py says whom it watches."""

import asyncio
from collections.abc import Callable, Iterable, Mapping

from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.contacts import Contacts
from resilient_run.core.decisions.cluster.liveness import MAX_SMALL_JOB
from resilient_run.core.decisions.cluster.log import NodeArrived
from resilient_run.core.network.peers import AgentHello, Peers

GATHER_PER_NODE_S = 200e-6
"""The leader of a large job chooses its sample only after so long for each of its nodes. So the
many arrivals of a start cause few choices."""
DOUBT_LEASES = 3
"""The leader watches a further node for so many lease times after a report of its silence."""


class Neighbours:
    """The agents that this one watches.

    Args:
        me, key, ttl_s: see `Peers`.
        contacts: returns those of this node.
        max_nodes: that of `--nnodes`.
        feed: takes the events for `node.step`.

    Attributes:
        led: all nodes, as this agent has known them in its last term as the leader.
    """

    def __init__(
        self,
        me: Callable[[], AgentHello],
        key: Callable[[], bytes],
        contacts: Callable[[], Contacts],
        max_nodes: int,
        feed: Callable[[nm.NodeEvent], None],
        ttl_s: float,
    ) -> None:
        self._me, self._contacts, self._feed, self._ttl_s = me, contacts, feed, ttl_s
        self._max_nodes = max_nodes
        self.led: Mapping[str, NodeArrived] = {}
        self._peers = Peers(
            me, key, dead=lambda peer: feed(nm.PeerDied(peer)), silent=self._on_silence, ttl_s=ttl_s
        )
        self._doubts: dict[str, asyncio.TimerHandle] = {}  # each with its end
        self._further: frozenset[str] = frozenset()  # those that are watched only for a doubt
        self._update: asyncio.TimerHandle | None = None
        self._is_closed = False

    def note_change(self) -> None:
        """Note that a node has joined or left, or that the leader or the plan has changed."""
        if self._contacts().leader != self._me().node or len(self.led) <= MAX_SMALL_JOB:
            self._watch()
        elif self._update is None:
            loop = asyncio.get_running_loop()
            self._update = loop.call_later(GATHER_PER_NODE_S * len(self.led), self._watch)

    def doubt(self, nodes: Iterable[str]) -> None:
        """Watch these nodes for a while, because other agents cannot reach them."""
        loop = asyncio.get_running_loop()
        for node in nodes:
            if (end := self._doubts.get(node)) is not None:
                end.cancel()
            self._doubts[node] = loop.call_later(DOUBT_LEASES * self._ttl_s, self._trust, node)
        self.note_change()

    def close(self) -> None:
        self._is_closed = True
        for end in self._doubts.values():
            end.cancel()
        self._peers.close()

    def _trust(self, node: str) -> None:
        del self._doubts[node]
        self.note_change()

    def _watch(self) -> None:
        if self._update is not None:
            self._update.cancel()
        self._update, own = None, self._me().node
        if not self._is_closed:
            usual = self._contacts().watched(own, self._max_nodes, self.led)
            self._further = frozenset(self.led.keys() & self._doubts) - usual.keys() - {own}
            self._peers.watch([*usual.values(), *(self.led[name] for name in self._further)])

    def _on_silence(self, silent_s: dict[NodeArrived, float], num_peers: int) -> None:
        self._feed(nm.PeersSilent(silent_s, num_peers - len(self._further), self._further))
