"""Sums up how the ranks of one node have waited for services (`job.wait`).

The sums cover the whole life of the agent, and each report has all of them. So a lost report or a
new leader loses nothing. A node reports less often in a larger job, and once more at the end.
"""

import math
import time
from collections.abc import Callable, Mapping

from resilient.core.protocol.model import Worker
from resilient.core.protocol.ranks import describe, from_ranks
from resilient.ext.services.messages import ServicesUsed, ServiceUse, ServiceWait
from resilient_run.core.decisions.cluster.parts import NodePlan

REPORT_S = 10.0
"""The time between two reports of the node with rank 0, and between any two of all other nodes."""
LONG_S = 30.0


class NodeServices:
    """The numbers of one node.

    Args:
        restarts: returns how often the instances of each service were lost.

    Attributes:
        waits: the waits in progress, by rank.
    """

    def __init__(self, node: str, restarts: Callable[[], Mapping[str, int]] = dict) -> None:
        self._restarts = restarts
        self.waits: Mapping[int, ServiceWait] = {}
        self._source = f"{node}/{time.time_ns()}"
        self._read: dict[tuple[Worker, str], ServiceUse] = {}
        self._sums: dict[str, dict[int, ServiceUse]] = {}  # by name and local rank
        self._reported: dict[str, ServiceUse] = {}
        self._due_s: float | None = None
        self._longest_s: dict[str, float] = {}  # of the waits that have got a line
        self._named: set[str] = set()  # the services whose wait in progress has got one

    def add(self, worker: Worker, local_rank: int, uses: Mapping[str, ServiceUse]) -> None:
        """Take in what is new on the heartbeat page of a worker."""
        for name, use in uses.items():
            sums, read = (
                self._sums.setdefault(name, {}),
                self._read.get((worker, name), ServiceUse()),
            )
            old, self._read[worker, name] = sums.get(local_rank, ServiceUse()), use
            sums[local_rank] = ServiceUse(
                old.num_waits + (use.num_waits - read.num_waits),
                old.num_errors + (use.num_errors - read.num_errors),
                old.waited_s + (use.waited_s - read.waited_s),
            )

    @property
    def uses(self) -> dict[str, ServiceUse]:
        uses = {name: ServiceUse.of_all(sums.values()) for name, sums in self._sums.items()}
        for name, number in self._restarts().items():
            uses[name] = uses.get(name, ServiceUse())._replace(num_restarts=number)
        return uses

    def take_if_due(self, plan: NodePlan, first_rank: int, now_s: float) -> ServicesUsed | None:
        """Call `take` if it is the turn of this node, whose lowest rank is `first_rank`."""
        round_s = REPORT_S * (plan.num_nodes if first_rank else 1)
        if self._due_s is None:
            self._due_s = now_s + round_s * first_rank / plan.world_size
        if now_s < self._due_s:
            return None
        self._due_s = now_s + round_s
        return None if self.uses == self._reported else self.take()

    def take(self) -> ServicesUsed | None:
        """Return the report for the leader, unless no rank has ever waited."""
        self._reported = self.uses
        return ServicesUsed(self._source, tuple(self._reported.items())) if self._reported else None

    def note_waits(self, waits: Mapping[int, ServiceWait]) -> list[str]:
        """Note the waits in progress, and return a line for each service that takes long.

        Long waits may be usual. So a further one gets a line only if it takes twice as long, or
        half of its limit.
        """
        self.waits, lines = waits, []
        self._named &= {wait.name for wait in waits.values()}
        for name, waited_s, limit_s in waits.values():
            long_s = min(max(LONG_S, 2 * self._longest_s.get(name, 0.0)), limit_s / 2)
            if waited_s < long_s or name in self._named:
                continue
            self._named.add(name)
            self._longest_s[name] = waited_s
            ranks = [rank for rank, wait in waits.items() if wait.name == name]
            who = f"{describe(from_ranks(ranks))} {'has' if len(ranks) == 1 else 'have'}"
            limit = f". The limit is {limit_s:g} s" if limit_s < math.inf else ""
            lines.append(f"{who} waited for the service {name} for {waited_s:.0f} s{limit}")
        return lines
