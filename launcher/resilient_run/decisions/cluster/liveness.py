"""Decides who pings whom, and what a leader does about agents that keep their leases but do not
answer its pings.

**No agent watches more than a few others.** The leader and a sample of the nodes watch each other.
In a small job, these are all nodes. Each further node is watched by the nodes before it in a fixed
order. They tell the leader if it is silent, and the leader then watches this node, too.

Either the silent nodes are cut off, or the leader is. All of them reach the rendezvous, so the
leases do not show which is true. The leader believes the majority of its sample.

Peers that are cut off at the same moment miss their pings at slightly different times. So the
leader never judges one peer alone. If it did, it would expel them one after the other, and those
that are left would always seem to be the majority.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Container, Mapping
from typing import NamedTuple

NUM_NEAR_LEADER = 32
"""The size of the sample."""
NUM_WATCHERS = 3
"""The number of agents that watch a node outside of the sample."""


def watched_by(own: str, leader: str | None, nodes: Collection[str]) -> set[str]:
    """Return the nodes whose agents this node pings.

    The order of the nodes is that of the hashes of their names. So the sample is random, and the
    nodes of one rack hardly ever watch each other.
    """
    if leader is None or leader not in nodes:
        return set()
    order = sorted(nodes, key=_place)
    first = order.index(leader)
    order = order[first:] + order[:first]
    if own == leader:
        return set(order[1 : 1 + NUM_NEAR_LEADER])
    if own not in nodes:
        return {leader}
    place = order.index(own)
    following = range(max(place, NUM_NEAR_LEADER) + 1, place + 1 + NUM_WATCHERS)
    found = {order[other] for other in following if other < len(order)}
    return found | {leader} if place <= NUM_NEAR_LEADER or not found else found


def _place(node: str) -> bytes:
    return hashlib.blake2b(node.encode(errors="backslashreplace"), digest_size=8).digest()


class Liveness(NamedTuple):
    """The decision of a leader about the agents that do not answer its pings.

    Attributes:
        expelled: the nodes without which the job continues.
        abstains: the leader lets its own lease end, because it is the one that is cut off.
    """

    expelled: tuple[str, ...] = ()
    abstains: bool = False


def judge_silence(
    silent_s: Mapping[str, float], num_peers: int, limit_s: float, doubted: Container[str] = ()
) -> Liveness:
    """Decide about all peers at once.

    Args:
        silent_s: for each peer that has missed its last ping, how long it has not answered.
        num_peers: the size of the sample. Of two nodes, the leader is the one that stays.
        limit_s: after this time, a peer counts as cut off.
        doubted: the peers outside of the sample, which say nothing about the majority.
    """
    cut_off = tuple(sorted(node for node, its_s in silent_s.items() if its_s >= limit_s))
    if 2 * sum(node not in doubted for node in silent_s) > num_peers > 1:
        # The leader waits while some of these peers may only be late.
        return Liveness(abstains=2 * sum(node not in doubted for node in cut_off) > num_peers)
    return Liveness(cut_off)
