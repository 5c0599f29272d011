"""Decides who pings whom, and what a leader does about agents that keep their leases but do not
answer its pings.

**No agent watches more than a few others.** The leader watches a sample of the nodes, and about as
many nodes watch the leader. In a small job, these are all nodes. In a large job, each node is also
watched by its *neighbours*, which each plan names. They tell the leader if it is silent, and the
leader then watches this node, too. A node that has come since the last plan has only its lease.

Either the silent nodes are cut off, or the leader is. All of them reach the rendezvous, so the
leases do not show which is true. The leader believes the majority of its sample.

Peers that are cut off at the same moment miss their pings at slightly different times. So the
leader never judges one peer alone. If it did, it would expel them one after the other, and those
that are left would always seem to be the majority.
"""

import hashlib
import heapq
from collections.abc import Collection, Container, Iterable, Mapping
from typing import NamedTuple

NUM_NEAR_LEADER = 32
"""The size of the sample."""
MAX_SMALL_JOB = NUM_NEAR_LEADER + 1
"""Up to this number of nodes, the leader and all other nodes watch each other."""
NUM_WATCHERS = 3
"""The number of neighbours that watch a node of a large job."""


def sample_of(leader: str, nodes: Iterable[str]) -> set[str]:
    """Return the nodes whose agents the leader always pings."""
    others = (node for node in nodes if node != leader)
    return set(heapq.nsmallest(NUM_NEAR_LEADER, others, key=_place))


def watches_leader(node: str, num_nodes: int) -> bool:
    """Return whether this node pings the leader of a job with so many nodes."""
    return _place(node) * num_nodes < MAX_SMALL_JOB * _NUM_PLACES


def neighbours(nodes: Collection[str]) -> dict[str, tuple[str, ...]]:
    """Return the nodes that each node watches besides the leader. A small job needs none."""
    if len(nodes) <= MAX_SMALL_JOB:
        return {}
    ring = sorted(nodes, key=_place)
    twice = ring + ring
    return {node: tuple(twice[i + 1 : i + 1 + NUM_WATCHERS]) for i, node in enumerate(ring)}


_NUM_PLACES = 1 << 64


def _place(node: str) -> int:
    """Return the hash of a name. So the sample is random, and the nodes of one rack hardly ever
    watch each other."""
    name = node.encode(errors="backslashreplace")
    return int.from_bytes(hashlib.blake2b(name, digest_size=8).digest(), "big")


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
