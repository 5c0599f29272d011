"""Reads a trace of a cluster of spot machines.

Each row has the time in milliseconds, `add` or `remove`, and a node, as in `2040000,remove,node7`.
This is the format of the traces of Bamboo (Thorpe et al., NSDI 2023).
"""

import csv
import sys
from collections import Counter
from collections.abc import Sequence
from itertools import accumulate
from math import inf
from typing import NamedTuple


class Change(NamedTuple):
    time_s: float
    is_added: bool
    node: str


def read(path: str) -> list[Change]:
    try:
        with open(path, newline="") as file:
            rows = [[cell.strip() for cell in row] for row in csv.reader(file) if row]
        kinds = {"add": True, "remove": False}
        changes = [Change(float(ms) / 1000, kinds[kind], node) for ms, kind, node in rows]
    except (OSError, ValueError, KeyError) as error:
        sys.exit(f"{path} must have rows such as 2040000,remove,node7: {error!r}")
    if not changes:
        sys.exit(f"{path} is empty")
    changes.sort(key=lambda change: change.time_s)
    lives = Counter[str]()
    for index, change in enumerate(changes):  # a name that returns is another machine
        lives[change.node] += change.is_added
        changes[index] = change._replace(node=f"{change.node}-{lives[change.node]}")
    return changes


def excerpt(
    trace: Sequence[Change], max_nodes: float = inf, first_s: float = 0.0, last_s: float = inf
) -> list[Change]:
    """Return a part of the trace, which begins at 0, for a job that rents at most so many nodes.

    The job takes the nodes that have come last before the beginning, and later each new one for
    which it has room.
    """
    first_s, before = max(first_s, trace[0].time_s), dict[str, bool]()
    for change in trace:
        if change.time_s <= first_s:
            before.pop(change.node, None)
            before[change.node] = change.is_added
    there = [Change(first_s, True, node) for node in reversed(before) if before[node]]
    rented, found = set[str](), []
    for change in (*there, *(change for change in trace if first_s < change.time_s <= last_s)):
        is_rented = change.node in rented
        if not is_rented and len(rented) < max_nodes if change.is_added else is_rented:
            rented ^= {change.node}
            found.append(change._replace(time_s=change.time_s - first_s))
    return found


def most_nodes(trace: Sequence[Change]) -> int:
    return max(accumulate(1 if change.is_added else -1 for change in trace))


def rented_s(trace: Sequence[Change], end_s: float) -> float:
    """Return the sum of the times for which the nodes are there until the end."""
    return sum((1 if its.is_added else -1) * max(end_s - its.time_s, 0.0) for its in trace)
