"""Measures how long the ranks of this node work in each step, so that slow ones are found."""

import math
import time
from collections.abc import Mapping

from resilient.core.protocol.activity import Activity
from resilient.core.protocol.model import Worker
from resilient.ext.machines.messages import WorkMeasured
from resilient_run.core.decisions.cluster.parts import NodePlan
from resilient_run.core.workers import diagnostics
from resilient_run.core.workers.process import WorkerProcess
from resilient_run.ext.machines.speed.slow_ranks import WorkSummary, WorkTimes


class WorkMeter:
    """Reads the times of the steps from the heartbeat pages."""

    def __init__(self, node: str) -> None:
        self._node, self._summary = node, WorkSummary()
        self.plan: NodePlan | None = None
        self._steps_read: dict[int, int] = {}  # by rank, in the newest generation
        # The time of the last look at the steps of a rank, and its `diagnostics.queued_s` then.
        self._queue_readings: dict[Worker, tuple[float, float]] = {}

    def enter(self, plan: NodePlan) -> None:
        self.plan = plan
        self._steps_read = {member.rank: plan.resume_point.step for member in plan.members}
        self._summary.begin(self._steps_read)
        known = self._queue_readings.items()
        self._queue_readings = {w: reading for w, reading in known if plan.rank_of(w) is not None}

    def measure(self, plan: NodePlan, ranks: Mapping[int, WorkerProcess]) -> WorkMeasured | None:
        """Read the newest steps of these living ranks, and return a report if one is due."""
        if not self._steps_read:
            return None
        for rank, process in ranks.items():
            if steps := self.work_times(process, plan.generation, self._steps_read[rank]):
                self._steps_read[rank] = max(steps)
                self._summary.add(rank, steps.values())
        if not (work := self._summary.take(plan.num_nodes, time.monotonic())):
            return None
        return WorkMeasured(self._node, plan.generation, work, min(self._steps_read.values()))

    def work_times(
        self, process: WorkerProcess, generation: int, after: int
    ) -> dict[int, WorkTimes]:
        """Return how the worker has spent the steps after that one, by step."""
        reading = process.page.read()
        is_current = reading.generation == generation and reading.activity >= Activity.TRAINING
        if not is_current and reading.generation >= 0:
            return {}  # the page still shows the last generation
        new, found = process.page.step_times(after), {}
        share = self._queued_share(process) if new else 0.0
        for times in new:
            data_s, compute_s, wait_s = (
                times.data_ns / 1e9,
                times.compute_ns / 1e9,
                times.wait_ns / 1e9,
            )
            queued_s = share * (data_s + compute_s + wait_s)
            found[times.step] = WorkTimes(data_s, compute_s, wait_s, times.num_samples, queued_s)
        return found

    def _queued_share(self, process: WorkerProcess) -> float:
        """Return which share of the time since the last call the worker has waited for a
        processor."""
        then_s, before_s = self._queue_readings.get(process.worker, (-math.inf, 0.0))
        now_s, queued_s = time.monotonic(), diagnostics.queued_s(process.pid)
        self._queue_readings[process.worker] = now_s, queued_s
        # The sum begins anew in a new process, and the kernel adds a wait only when it ends.
        return min(max(0.0, queued_s - before_s) / (now_s - then_s), 1.0)

    def describe(self) -> dict[int, dict[str, float]]:
        """Return the parts of the newest step of each rank, in seconds."""
        return {
            rank: {"data": work.data_s, "compute": work.compute_s, "wait": work.wait_s}
            for rank, work in self._summary.newest.items()
        }
