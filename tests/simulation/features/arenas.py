"""The arenas of a simulated job, after resilient/ext/arena/arena.py.

A rank without a replica has a seal from each commit to the next optimizer step. If its process ends
in this time, the node has an orphan. The checks treat a reported orphan like a memory checkpoint.
Only the process that reads an orphan finds out whether its checksums are right.
"""

import signal
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from resilient.core.protocol.model import ErrorInfo, Plan, Slot
from resilient.core.protocol.resume_point import alone, choose_copies
from resilient_run.core.decisions.faults.verdict import MISSING_COPY

if TYPE_CHECKING:
    from tests.simulation.world.agent import SimulatedAgent
    from tests.simulation.world.cluster import Cluster
    from tests.simulation.world.generation_model import GenerationModel
    from tests.simulation.world.processes import Process, SimulatedCopy

FIRST_SEALED_STEP = 2
MISSING = ErrorInfo(MISSING_COPY, "train.py:5 in main")


@dataclass
class Orphan:
    """The arena of a process that has ended.

    Attributes:
        is_sealed: False if it was given up. A plan that is on its way may still count on it.
    """

    copy: SimulatedCopy
    slot: Slot | None
    is_intact: bool
    is_sealed: bool = True


class Arenas:
    """The arenas of all nodes.

    Attributes:
        scribblers: the processes that write to their state just before they die.
        has_failed_early: an arena was wrong when the first memory checkpoint had some of its
            shards, but not all.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.scribblers: set[Process] = set()
        self.has_failed_early = False
        self._unfit: set[Slot] = set()

    def leave_behind(self, process: Process, status: int = 0) -> bool:
        """Make an orphan of the arena of a process that ends. Return whether it had a seal."""
        cluster, copy = self._cluster, process.live
        if not cluster.settings.has_arenas or copy is None or process.dirty or process.is_behind:
            return False
        has_replica = cluster.checks.plans[copy.generation].world_size > copy.num_shards
        is_doubted = status == -signal.SIGBUS or process.slot in self._unfit
        if has_replica or is_doubted or cluster.lineage.steps[copy.content] < FIRST_SEALED_STEP:
            return False
        orphan = Orphan(copy._replace(is_arena=True), process.slot, process not in self.scribblers)
        process.agent.orphans.append(orphan)
        return True

    def distrust(self, agent: SimulatedAgent, slot: Slot) -> None:
        """Give up the arenas on a device that fails its health check."""
        if self._cluster.settings.has_arenas and self._cluster.settings.has_devices:
            self._unfit.add(slot)
            for orphan in agent.orphans:
                orphan.is_sealed &= orphan.slot != slot
            agent.report_memory()

    def sweep(self, agent: SimulatedAgent, is_needed: Callable[[SimulatedCopy], bool]) -> None:
        agent.orphans = [orphan for orphan in agent.orphans if is_needed(orphan.copy)]

    def passes(self, process: Process, copy: SimulatedCopy) -> bool:
        """Compare the checksums if the copy is an orphan, and remove its seal if they differ."""
        for orphan in process.agent.orphans:
            if orphan.copy == copy:
                if not orphan.is_intact:
                    orphan.is_sealed = False
                    self.has_failed_early |= self._has_only_part_of_a_checkpoint()
                    process.agent.note("an arena has wrong checksums")
                    process.agent.poll_memory()
                return orphan.is_sealed
        return True

    def _has_only_part_of_a_checkpoint(self) -> bool:
        copied = self._cluster.copied
        sizes = Counter((copy.content, copy.num_shards) for copy in copied)
        return len(sizes) == 1 and all(size < whole for (_, whole), size in sizes.items())

    def open(self, model: GenerationModel, readers: list[Process]) -> bool:
        """Let these ranks and donors read the orphans of the plan. Return False if ranks fail."""
        if not self._cluster.settings.has_arenas:
            return True
        point, offers = model.plan.resume_point, []
        ranks = [process for process in readers if process.inside]
        for process in readers:
            void = [orphan.copy for orphan in process.agent.orphans if not orphan.is_sealed]
            offers.append(
                {
                    label: copy
                    for label, copy in process.readable().items()
                    if point.is_in(label) and copy not in void
                    if process in ranks or self.passes(process, copy)  # a donor reads them all
                }
            )
        choice = choose_copies(alone(index, tuple(offer)) for index, offer in enumerate(offers))
        failing = ranks if choice is None else []
        for shard in range(choice.num_shards if choice else 0):
            assert choice is not None
            givers = choice.givers(shard).items()
            arenas = {
                readers[i]: offers[i][label] for i, label in givers if label.source == "arena"
            }
            if not arenas:
                continue
            heirs = [p for p in arenas if p in ranks and model.wants_alone(p, arenas[p])]
            reader = [*heirs, *arenas][0]
            if not self.passes(reader, arenas[reader]):
                failing.append(reader)
            elif heirs and reader.live is None:  # it adopts the orphan
                reader.live = arenas[reader]
                self.sweep(reader.agent, reader.live.__ne__)
        for process in failing:
            process.fail(MISSING, in_collective=False)
        return not failing

    def check_plan(self, plan: Plan, base: int | None) -> None:
        """Check that a calm job loses no step that its processes and its arenas have together."""
        cluster, checks = self._cluster, self._cluster.checks
        if cluster.settings.is_calm and cluster.settings.has_arenas:
            copies = [copy for _, process in cluster.living() for copy in process.copies()]
            for agent in cluster.agents.values():
                copies += [orphan.copy for orphan in agent.orphans if orphan.is_intact]
            step = checks.newest(list(filter(checks.is_trusted, copies)), base)
            text = f"plan {plan.generation} resumes from {plan.resume_point.step}, not from {step}"
            checks.ensure(plan.resume_point.step >= step, "arenas", text)
