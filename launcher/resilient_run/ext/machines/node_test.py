"""Chooses the pairs of a node test, and finds the bad nodes from its results.

The nodes form a ring, and each node runs a short collective with both of its neighbours, one after
the other. So the test has two rounds, or three for an odd number of nodes, however large the job
is. A failed pair does not say which of its nodes is bad. But the good one passes with its other
neighbour. The idea of two rounds in pairs comes from the node check of DLRover
(https://github.com/intelligent-machine-learning/dlrover).
"""

from collections.abc import Container, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from resilient.ext.machines.messages import NodeResult

SLOW_S = 2.0


class Limit(NamedTuple):
    """A link is slow if it needs `factor` times as long as the fastest quarter of the links, and
    also at least `time_s`."""

    factor: float
    time_s: float


BROKEN = Limit(10.0, SLOW_S)
"""The limit of a link over which a job could hardly train."""
SLOWED = Limit(factor=1.5, time_s=0.0)
"""A link with half of the usual speed exceeds this, for example if one of two ports is down."""


class NodeFindings(NamedTuple):
    """The result of a node test. A node that is in neither set may be good or bad.

    Attributes:
        good: the nodes that have passed with a partner, and whose devices are known to work.
        bad: the evidence against each bad node, as a sentence for people.
        outage: one of the problems, if most nodes have failed, or if the network has fallen into
            parts. No node is bad then.
        doubtful: the bad nodes whose partners have passed only after they had failed with them. So
            the whole network may have been down, and have come back during the test.
    """

    good: frozenset[str]
    bad: Mapping[str, str]
    outage: str = ""
    doubtful: frozenset[str] = frozenset()


def rounds(
    ring: Sequence[str], guests: Sequence[str] = ()
) -> tuple[tuple[tuple[str, str], ...], ...]:
    """Return the pairs of each round. The ring needs at most three rounds.

    Args:
        guests: excluded nodes. Each meets one node of the ring in a further round. Within the ring,
            it would leave its neighbours with one partner.
    """
    links = list(pairwise(ring))
    closing = [(ring[-1], ring[0])] if len(ring) > 2 else []
    found = [links[::2], links[1::2], closing]
    firsts = range(0, len(guests), len(ring)) if ring else ()
    found += [list(zip(ring, guests[first:], strict=False)) for first in firsts]
    if len(ring) % 2 == 0:  # the first and the last node are both free in the second round
        found[1] += found.pop(2)
    return tuple(tuple(pairs) for pairs in found if pairs)


def judge(
    results: Mapping[str, NodeResult], excluded: Container[str] = (), limit: Limit = BROKEN
) -> NodeFindings:
    """Return which nodes are good and which are bad.

    Args:
        results: by node. A pair counts only if both of its nodes have tested it.
        excluded: nodes that are known to be bad, so that their failures say nothing about others.
    """
    problems = _problems(results, limit)
    linked = {node for pair, problem in problems.items() if not problem for node in pair}
    failures = _failures(problems, linked, excluded)
    bad = {
        node: f"it has failed the node test with {' and '.join(why)}: {next(iter(why.values()))}"
        for node, why in failures.items()
        if linked & why.keys() and len(why) > 1
    }
    doubtful = frozenset(node for node in bad if _may_be_outage(results, node))
    wrong = {node: result.problem for node, result in sorted(results.items()) if result.problem}
    if 2 * len(wrong) <= len(results):  # otherwise the test is at fault, and not the devices
        bad |= {node: f"it has failed the node test: {problem}" for node, problem in wrong.items()}
    good = frozenset(node for node in linked - bad.keys() if not results[node].has_untested_devices)
    failed = [node for node in failures if node not in excluded]
    if failed and len(failed) >= len(linked):
        return NodeFindings(good, {}, next(iter(failures[failed[0]].values())))
    if split := _split(results, linked):
        return NodeFindings(good, {}, split)
    return NodeFindings(good, bad, doubtful=doubtful)


def _split(results: Mapping[str, NodeResult], linked: Container[str]) -> str:
    """Return a problem if the network has fallen into parts, as after the loss of a switch between
    racks. It then cuts the ring at least twice, between nodes that pass with other partners."""
    cuts = {
        tuple(sorted((node, link.partner))): link.problem
        for node, result in sorted(results.items())
        for link in result.links
        if link.problem and node in linked and link.partner in linked
    }
    if len(cuts) < 2:
        return ""
    return (
        f"{', '.join(' with '.join(pair) for pair in list(cuts)[:3])}: {next(iter(cuts.values()))}"
    )


def _failures(
    problems: Mapping[tuple[str, str], str], linked: Container[str], excluded: Container[str]
) -> dict[str, dict[str, str]]:
    """Return for each node that has passed with nobody its problem with each partner."""
    failures: dict[str, dict[str, str]] = {}
    for (one, other), problem in sorted(problems.items()):
        for node, partner in ((one, other), (other, one)):
            if problem and node not in linked and partner not in excluded:
                failures.setdefault(node, {})[partner] = problem
    return failures


def _may_be_outage(results: Mapping[str, NodeResult], node: str) -> bool:
    """Return whether nothing shows that the network has worked while this node failed."""
    partners = (results[link.partner] for link in results[node].links if link.partner in results)
    return not results[node].problem and all(
        result.links and result.links[0].problem for result in partners
    )


def _problems(results: Mapping[str, NodeResult], limit: Limit) -> dict[tuple[str, str], str]:
    """Return the problem of each pair, or "" if it has passed."""
    links = {
        (node, link.partner): link for node, result in results.items() for link in result.links
    }
    pairs = {(a, b): (links[a, b], links[b, a]) for a, b in links if a < b and (b, a) in links}
    problems = {pair: one.problem or other.problem for pair, (one, other) in pairs.items()}
    # The node that begins first also waits for the other one.
    times_s = {
        pair: min(link.time_s for link in both)
        for pair, both in pairs.items()
        if not problems[pair]
    }
    for on_devices in (False, True):
        alike_s = {
            pair: time_s for pair, time_s in times_s.items() if links[pair].on_devices == on_devices
        }
        problems |= _too_slow(alike_s, limit)
    return problems


def _too_slow(times_s: Mapping[tuple[str, str], float], limit: Limit) -> dict[tuple[str, str], str]:
    """Return the problem of each pair that is far slower than the others."""
    usual_s = sorted(times_s.values())[len(times_s) // 4] if times_s else 0.0
    return {
        pair: f"it took {time_s:.1f} s, and other pairs took {usual_s:.2f} s"
        for pair, time_s in times_s.items()
        if time_s > max(limit.factor * usual_s, limit.time_s)
    }
