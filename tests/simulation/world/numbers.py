"""The causes of NaN in a simulated job, and what the ranks find in a step.

As in resilient/ext/nan/call.py, nobody looks at an ordinary step. Its NaN poisons the state, and
each state that is made from it. Only a copy or the end of the training shows the poison.
"""

from collections import Counter
from typing import TYPE_CHECKING

from msgspec.structs import replace

from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import ErrorInfo, Plan, Slot
from resilient.core.protocol.ranks import from_ranks, spans
from resilient.core.protocol.steps import has_step
from resilient.ext.nan.messages import NanInfo, NanPrecautions, Poison, WrongStep
from resilient.ext.verify.messages import FirstResult, NextRun, VerifyInfo, VerifyPrecautions

if TYPE_CHECKING:
    from tests.simulation.world.cluster import Cluster


class Numbers:
    """The faults that put NaN into a gradient.

    Attributes:
        once: the slots that do so in the next step.
        devices: the number of faults of each slot that does so in each step.
        batches: for each step whose data does so, the rank that gets the bad sample.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.once: set[Slot] = set()
        self.devices: Counter[Slot] = Counter()
        self.batches: dict[int, int] = {}

    def poison_in(self, content: int) -> Poison | None:
        """Return what a scan of this state finds."""
        lineage = self._cluster.lineage
        return Poison(lineage.steps[content], "weight") if content in lineage.poisoned else None

    def compute(self, plan: Plan, before: int) -> ErrorInfo | None:
        """Compute the step after this state. Return why no rank commits it, or None."""
        lineage, precautions = self._cluster.lineage, plan.resume_point.precautions
        step = lineage.steps[before]
        if (result := self._first_result(plan, step)) is not None:
            return ErrorInfo("", "", extras=extras(VerifyInfo(first_result=result)))
        is_skipped, ranks = (
            has_step(NanPrecautions.of(precautions).skipped, step),
            self._ranks_with_nan(plan, step),
        )
        self.once.clear()
        if before in lineage.poisoned:
            ranks = list(range(plan.world_size))
        elif is_skipped or not ranks:
            return None
        if step < NanPrecautions.of(precautions).watch_until:
            wrong = WrongStep(step, spans(from_ranks(ranks)), "a gradient", was_skipped=is_skipped)
            return ErrorInfo("", "", extras=extras(NanInfo(anomaly=wrong)))
        if before not in lineage.poisoned:
            self._cluster.note("world", f"step {step} poisons the state")
            lineage.poisoned[lineage.commit(before, plan.generation)] = plan.generation
        return None

    def _ranks_with_nan(self, plan: Plan, step: int) -> list[int]:
        """Return the ranks on which a NaN begins, with their tensor-parallel groups."""
        if not (self.once or self.devices or self.batches):
            return []
        ranks = [m.rank for m in plan.members if self.devices[m.slot] or m.slot in self.once]
        if step in self.batches:
            ranks.append(self.batches[step] % plan.world_size)
        tp = plan.mesh[2] if plan.mesh else 1
        return sorted({rank - rank % tp + t for rank in ranks for t in range(tp)})

    def _first_result(self, plan: Plan, step: int) -> FirstResult | None:
        """Return the result of this step if the ranks must compute it once more."""
        every = self._cluster.settings.verify_steps
        first = VerifyPrecautions.of(plan.resume_point.precautions).first_result
        if not every or (step + 1) % every or (first is not None and step < first.step):
            return None
        result = FirstResult(step, plan.mesh or (1, plan.world_size, 1), 0)
        if first is None or replace(first, then=NextRun.LAST) != result:
            return replace(result, then=NextRun.FIRST_PARTNER) if result.mesh[1] > 1 else result
        return None if result == first else result
