"""The simulated machines that are broken although their agents live, the bugs of a script that look
like them, and the node test."""

from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING

from resilient.core.protocol.model import SIGKILL_STATUS, ErrorInfo, Plan
from resilient.ext.machines.messages import LinkResult, NodeResult, NodeTested, RunNodeTest

if TYPE_CHECKING:
    from tests.simulation.faults.endless import EndlessFault
    from tests.simulation.world.agent import SimulatedAgent
    from tests.simulation.world.cluster import Cluster
    from tests.simulation.world.processes import Process

MOUNT_ERROR = ErrorInfo("builtins.OSError", "data.py:3 in load")
RACE_ERROR = ErrorInfo("builtins.KeyError", "train.py:21 in main")
SIGSEGV_STATUS = -11
FLAKY_STEPS = 12
"""A flaky device or a leak kills its rank whenever the job has made this many new steps."""


class Machines:
    """The faults of the machines in a simulated job.

    Attributes:
        broken: the number of faults of each kind on each node.
        bugs: for each kind of bug, the step from which it shows, and its rank.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.broken: Counter[tuple[str, str]] = Counter()
        self.bugs: dict[str, tuple[int, int]] = {}
        self.endless: EndlessFault | None = None
        self._killed_step = 0
        self._num_deaths: Counter[str] = Counter()

    def error_of(self, process: Process) -> ErrorInfo | None:
        """Return the error that this rank raises in its next step."""
        return MOUNT_ERROR if self.broken["mount", process.worker.node] or process.is_worn else None

    def status_of(self, process: Process, rank: int) -> int:
        """Return the exit status with which this rank ends in its next step, or 0."""
        node, step = process.worker.node, process.step
        if self.broken["device", node] or self.bugs.get("crashbug") == (step, rank):
            self._num_deaths[node] += 1
            return SIGSEGV_STATUS
        if self.broken["erratic", node]:
            self._num_deaths[node] += 1
            return 100 + self._num_deaths[node]
        leaks = self.bugs.get("leak", (0, -1))[1] == rank
        if (leaks or self.broken["flaky", node]) and step >= self._killed_step + FLAKY_STEPS:
            self._killed_step = step
            self._num_deaths[node] += 1
            return SIGKILL_STATUS
        return 0

    def has_shown_enough(self, node: str) -> bool:
        """Return whether a job can know that this node is bad. A mesh may leave it idle after its
        first death, because other workers are ready sooner."""
        needed = 3 if self.broken["flaky", node] else 2 if self.broken["device", node] else 0
        if self.broken["erratic", node]:
            needed = 1 + self._cluster.settings.config.max_generations_without_progress
        return self._num_deaths[node] >= needed

    def telling_step(self) -> int:
        """Return the step by which a leak has killed its rank three times on each of two nodes.
        Until then, nobody can tell it from a flaky machine."""
        return self.bugs["leak"][0] + 6 * FLAKY_STEPS if "leak" in self.bugs else 0

    def fails_in(self, plan: Plan) -> bool:
        """Return whether a node of this plan cannot make a step."""
        if any(self._cluster.numbers.devices[member.slot] for member in plan.members):
            return True
        kinds = "mount", "device", "erratic"
        return any(self.broken[kind, node] for kind in kinds for node in plan.nodes)

    def races(self, ranks: Mapping[int, Process]) -> bool:
        """Let all ranks raise an error if the next step has this bug, and return whether it has.

        The last node is the fastest. The others reach no collective before the error.
        """
        if self.bugs.get("race", (-1, 0))[0] != ranks[0].step:
            return False
        fastest = max(process.worker.node for process in ranks.values())
        for _, process in sorted(ranks.items()):
            self._cluster.checks.raised(process.step, RACE_ERROR)
            process.fail_later(RACE_ERROR, 0.0 if process.worker.node == fastest else 1.0)
        return True

    def deadlocks(self, process: Process) -> bool:
        """Return whether all ranks wait for each other in the next step of this one."""
        return self.bugs.get("deadlock", (-1, 0))[0] == process.step

    def test(self, agent: SimulatedAgent, order: RunNodeTest) -> None:
        """Run the part of a node in a node test. A pair fails if a partner is away at this time."""
        cluster, links = self._cluster, []
        for name in filter(None, order.partners(agent.name)):
            host = cluster.host_of(name)
            is_there = host is not None and host.is_up and not host.is_frozen
            passes = is_there and cluster.network.can_train(agent.name, name)
            links.append(LinkResult(name, "" if passes else "no answer", 0.1))
        took_s = order.timeout_s if any(its.problem for its in links) else 3.0
        answer = NodeTested(agent.name, order.number, NodeResult(tuple(links)))
        agent.host.later(cluster.rng.uniform(0.1, took_s), lambda: agent.see(answer))
