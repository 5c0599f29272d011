"""Decides what a leader does about agents that keep their leases but do not answer its pings.

Either these nodes are cut off, or the leader is. All of them reach the rendezvous, so the leases do
not show which is true. The leader believes the majority.

Peers that are cut off at the same moment miss their pings at slightly different times. So the
leader never judges one peer alone. If it did, it would expel them one after the other, and those
that are left would always seem to be the majority.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple


class Liveness(NamedTuple):
    """The decision of a leader about the agents that do not answer its pings.

    Attributes:
        expelled: the nodes without which the job continues.
        abstains: the leader lets its own lease end, because it is the one that is cut off.
    """

    expelled: tuple[str, ...] = ()
    abstains: bool = False


def judge_silence(silent_s: Mapping[str, float], num_peers: int, limit_s: float) -> Liveness:
    """Decide about all peers at once.

    Args:
        silent_s: for each peer that has missed its last ping, how long it has not answered.
        num_peers: the number of all other nodes. Of two nodes, the leader is the one that stays.
        limit_s: after this time, a peer counts as cut off.
    """
    cut_off = tuple(sorted(node for node, its_s in silent_s.items() if its_s >= limit_s))
    if 2 * len(silent_s) > num_peers > 1:
        # The leader waits while some of these peers may only be late.
        return Liveness(abstains=2 * len(cut_off) > num_peers)
    return Liveness(cut_off)
