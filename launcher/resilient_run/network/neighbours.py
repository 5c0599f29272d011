"""Keeps the pings of this agent up to date; decisions/cluster/liveness.py says whom it watches."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping

from resilient_run.decisions.cluster import node_messages as nm
from resilient_run.decisions.cluster.liveness import NUM_NEAR_LEADER, watched_by
from resilient_run.decisions.cluster.log import NodeArrived
from resilient_run.network.peers import AgentHello, Peers

GATHER_PER_NODE_S = 200e-6
"""A large job lets its arrivals and departures wait so long for each node, and then sorts all."""
DOUBT_LEASES = 3
"""The leader watches a further node for so many lease times after a report of its silence."""


class Neighbours:
    """The agents that this one watches.

    Args:
        me, key, ttl_s: see `Peers`.
        members: returns the nodes that have a lease, and the name of the leader.
        feed: takes the events for `node.step`.
    """

    def __init__(
        self,
        me: Callable[[], AgentHello],
        key: Callable[[], bytes],
        members: Callable[[], tuple[Mapping[str, NodeArrived], str | None]],
        feed: Callable[[nm.NodeEvent], None],
        ttl_s: float,
    ) -> None:
        self._me, self._members, self._feed, self._ttl_s = me, members, feed, ttl_s
        self._peers = Peers(
            me, key, dead=lambda peer: feed(nm.PeerDied(peer)), silent=self._on_silence, ttl_s=ttl_s
        )
        self._doubts: dict[str, asyncio.TimerHandle] = {}  # each with its end
        self._further: frozenset[str] = frozenset()  # those that are watched only for a doubt
        self._update: asyncio.TimerHandle | None = None
        self._is_closed = False

    def note_change(self) -> None:
        """Note that a node has joined or left, or that the leader has changed."""
        num_nodes = len(self._members()[0])
        if num_nodes <= NUM_NEAR_LEADER:
            self._watch()
        elif self._update is None:
            loop = asyncio.get_running_loop()
            self._update = loop.call_later(GATHER_PER_NODE_S * num_nodes, self._watch)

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
        self._update, (nodes, leader) = None, self._members()
        if not self._is_closed:
            usual = watched_by(self._me().node, leader, nodes)
            self._further = frozenset(nodes.keys() & self._doubts) - usual - {self._me().node}
            self._peers.watch(nodes[name] for name in usual | self._further)

    def _on_silence(self, silent_s: dict[NodeArrived, float], num_peers: int) -> None:
        self._feed(nm.PeersSilent(silent_s, num_peers - len(self._further), self._further))
