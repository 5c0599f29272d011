"""Reads the heartbeat pages of the workers, and reports the ranks that hang.

The pages are polled, because a worker that hangs sends nothing. The rules are those of the pure
`Detector`.
"""

import time
from collections.abc import Callable, Mapping
from typing import Any

from resilient.core.protocol import events as ev
from resilient.core.protocol.activity import Activity
from resilient.core.protocol.page import Reading
from resilient.core.protocol.ranks import describe, from_ranks
from resilient_run.core.decisions.cluster.hang_detector import Detector, Limits, LongWork
from resilient_run.core.decisions.cluster.parts import NodePlan
from resilient_run.core.decisions.faults import hangs
from resilient_run.core.workers import probe, stacks
from resilient_run.core.workers.process import WorkerProcess
from resilient_run.core.workers.table import ProcessTable

ENDED = "ended"  # the state of a rank whose process has ended
RANK_STATES = (*(activity.name.lower() for activity in Activity), ENDED)


class HeartbeatMonitor:
    """Watches the ranks of this node, one generation at a time.

    Args:
        see: takes the events for the leader.
        say: prints one line for the user.
    """

    def __init__(
        self,
        limits: Limits,
        processes: ProcessTable,
        see: Callable[[ev.Event], None],
        say: Callable[[str], None],
    ) -> None:
        self.detector = Detector(limits)
        self._processes, self._see, self._say = processes, see, say
        self._plan: NodePlan | None = None
        self._hung_ranks: set[int] = set()  # the ranks that began a hang in this generation

    def watch(self, plan: NodePlan) -> None:
        """Watch the members of a plan, which have been told to enter its generation."""
        self._plan, members = plan, plan.members
        suspects = [member.worker for member in members if member.rank in self._hung_ranks]
        workers = [member.worker for member in members]
        now_s = time.monotonic()
        self.detector.watch(plan.generation, workers, now_s, suspects=suspects)
        self._hung_ranks = set()

    def watch_unmanaged(self, plan: NodePlan) -> None:
        """Watch the members of a plan that have not reached a train function."""
        self._plan, workers = plan, [member.worker for member in plan.members]
        self.detector.watch(plan.generation, workers, time.monotonic(), managed=False)

    def stop(self) -> None:
        """Stop watching, because the generation is aborted."""
        self.detector.stop()

    def watch_rest_of_script(self) -> None:
        """Note that the workers return from the train function."""
        self.detector.close(time.monotonic())

    def poll(self) -> None:
        """Read all pages, and report what is new."""
        pulses = (probe.pulse(process) for process in self._processes.values())
        findings = self.detector.observe(pulses, time.monotonic())
        if findings.pace is not None:
            self._see(findings.pace)
        if findings.still is not None:
            self._see(findings.still)
        if findings.long_work is not None and self._plan is not None:
            self._say(_long_work_text(findings.long_work, self._plan))
        if findings.hung is not None:
            self._see(probe.with_stopped(findings.hung, self._processes))

    async def read_stacks(
        self, workers: list[WorkerProcess], plan: NodePlan, timeout_s: float
    ) -> ev.StacksRead:
        """Return where these workers are, and remember which ranks have begun the hang."""
        found = await stacks.read(workers, plan, timeout_s)
        for group in hangs.suspects(found, has_mesh=plan.mesh is not None):
            self._hung_ranks.update(group.ranks)
        return ev.StacksRead(plan.generation, found)

    @property
    def newest_step(self) -> int:
        """The highest number of committed steps of any worker of this node."""
        return max((process.page.read().step for process in self._processes.values()), default=0)

    def living_ranks(self) -> dict[int, WorkerProcess]:
        """Return the processes of the watched members that have not ended, by rank."""
        members, processes = self._plan.members if self._plan else (), self._processes
        return {m.rank: processes[m.worker] for m in members if m.worker in processes}

    def describe(self) -> dict[str, Any]:
        """Return the progress of the ranks as JSON values. Dictionaries have the ranks as keys."""
        plan, living = self._plan, self.living_ranks()
        readings = {rank: process.page.read() for rank, process in living.items()}
        members = plan.members if plan is not None else ()
        return {
            **_progress(readings),
            "generation": plan.generation if plan is not None else -1,
            "world_size": plan.world_size if plan is not None else 0,
            "mesh": plan.mesh_text if plan is not None else "",
            "usual_step_s": self.detector.usual_step_s,
            "states": {member.rank: _state(readings.get(member.rank)) for member in members},
            "spares": sum(process.slot is None for process in self._processes.values()),
            "pids": {rank: process.pid for rank, process in living.items()},
        }


def _progress(readings: Mapping[int, Reading]) -> dict[str, Any]:
    """Return the part of `describe` that the heartbeat pages of the ranks show."""
    now_ns = time.monotonic_ns()
    losses = [reading.loss for reading in readings.values() if reading.loss is not None]
    return {
        "total_steps": max((reading.total_steps for reading in readings.values()), default=0),
        "loss": sum(loss / len(losses) for loss in losses) if losses else None,
        "steps": {
            rank: reading.ticks if reading.generation < 0 else reading.step
            for rank, reading in readings.items()
        },
        "last_step_s": {
            rank: (now_ns - reading.step_ns) / 1e9 if reading.step_ns else None
            for rank, reading in readings.items()
        },
    }


def _state(reading: Reading | None) -> str:
    """Return one of RANK_STATES."""
    if reading is None:
        return ENDED
    # The page of an unmodified script only shows that its optimizer makes steps.
    is_training = reading.generation < 0 and reading.ticks
    return (Activity.TRAINING if is_training else reading.activity).name.lower()


def _long_work_text(work: LongWork, plan: NodePlan) -> str:
    ranks = [rank for rank in map(plan.rank_of, work.workers) if rank is not None]
    who = f"{describe(from_ranks(ranks))} {'has' if len(ranks) == 1 else 'have'}"
    where = f", now in {work.sight.place}" if work.sight.place else ""
    return (
        f"step {work.step}: {who} worked for {work.stall_s:.0f} s without a step{where}. "
        f"Other ranks wait for up to {work.sight.timeout_s:.0f} s, as with torchrun. "
        "--hang-timeout sets a limit"
    )
