"""The expected plan of a large simulated cluster, with which every plan of the coordinator is
compared.

Of 80,000 members only a few change from one plan to the next, and those that do not change remain
the same objects. So the checks look only at the members that differ. What concerns all of them is
done with sets of ranks and slots.
"""

from __future__ import annotations

import operator
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import compress, count

from resilient.core.model import Config, Member, Plan, ResumeKind, ResumePoint, Slot, Worker
from resilient.core.ranks import Ranks, bit, from_ranks, full, has, iterate


@dataclass
class ActualGeneration:
    """The real condition of the current generation.

    Attributes:
        state_of: the generation from which the current state of the ranks comes.
        source_ranks: ranks that have the state from which the generation resumes. First these are
            the ranks that the plan names, and later all ranks.
        gone: ranks whose process has ended, whether the coordinator knows it or not.
        stuck: ranks that do not leave the generation.
        left: ranks that have left their train function, or are leaving it.
        began_s: when the training began.
        stopped_s: since when no step completes any more.
        reported: what the ranks that left have reported: the ranks, the step, and the generation
            from which the state comes.
    """

    plan: Plan
    state_of: int
    source_ranks: Ranks
    gone: Ranks
    stuck: Ranks = 0
    left: Ranks = 0
    began_s: float | None = None
    stopped_s: float | None = None
    reported: list[tuple[Ranks, int, int]] = field(default_factory=list)

    @property
    def well(self) -> bool:
        return self.stopped_s is None and not self.gone

    def step(self, now_s: float, step_s: float) -> int:
        """Return the number of committed steps."""
        if self.began_s is None:
            return self.plan.resume_point.step
        until_s = now_s if self.stopped_s is None else self.stopped_s
        return self.plan.resume_point.step + int((until_s - self.began_s) / step_s)


class FleetOracle:
    """The members of the current plan, and the checks of the next one.

    Attributes:
        rank_of: the rank of each worker in the current plan.
        dead: workers whose end was reported to the coordinator.
        unreachable: nodes whose loss was reported to the coordinator.
        kept: the copies of living workers that have lost their rank: the step, and the generation
            from which the state comes.
    """

    def __init__(self, config: Config) -> None:
        self.config = config
        self.members: tuple[Member, ...] = ()
        self.generation = -1
        self.rank_of: dict[Worker, int] = {}
        self.slots: set[Slot] = set()
        self.num_on: dict[str, int] = {}
        self.dead: set[Worker] = set()
        self.unreachable: set[str] = set()
        self.excluded: set[Slot] = set()
        self.kept: dict[Worker, tuple[int, int]] = {}

    def enter(self, plan: Plan, last: ActualGeneration | None) -> tuple[Ranks, int]:
        """Check a plan, and make it the current one.

        Returns:
            The ranks that have the state from which it resumes, and the generation from which this
            state comes.

        Raises:
            ValueError: the plan is wrong.
        """
        if plan.generation <= self.generation:
            raise ValueError(f"generation {plan.generation} after {self.generation}")
        old, new = self.members, plan.members
        both = min(len(old), len(new))
        changed = list(compress(count(), map(operator.is_not, new, old)))
        leaving = [old[rank] for rank in (*changed, *range(both, len(old)))]
        coming = [new[rank] for rank in (*changed, *range(both, len(new)))]
        rank_before = {member.worker: member.rank for member in leaving}
        self._move(leaving, coming)
        if any(map(operator.ne, (new[rank].rank for rank in changed), changed)) or any(
            map(operator.ne, (member.rank for member in new[both:]), count(both))
        ):
            raise ValueError("ranks are not 0..n-1")
        self._check_members(plan)
        same = full(both) & ~from_ranks(changed)
        resume_point, state_of = self._expected_resume_point(last, same, coming, rank_before)
        if plan.resume_point != resume_point:
            raise ValueError(
                f"resumes from {plan.resume_point.kind.value} {plan.resume_point.step} with "
                f"{len(plan.resume_point.source_ranks)} sources, where "
                f"{len(resume_point.source_ranks)} hold {resume_point.kind.value} "
                f"{resume_point.step}"
            )
        self._keep(last, rank_before, resume_point.step)
        self.members, self.generation = new, plan.generation
        return from_ranks(resume_point.source_ranks), state_of

    def _move(self, leaving: Sequence[Member], coming: Sequence[Member]) -> None:
        for member in leaving:
            del self.rank_of[member.worker]
            self.slots.remove(member.slot)
            self.num_on[member.slot.node] -= 1
            if not self.num_on[member.slot.node]:
                del self.num_on[member.slot.node]
        for member in coming:
            if member.slot in self.slots or member.worker in self.rank_of:
                raise ValueError(f"{member} shares its slot or its worker with another rank")
            if member.slot.node != member.worker.node:
                raise ValueError(f"{member} is not on its slot's node")
            self.rank_of[member.worker] = member.rank
            self.slots.add(member.slot)
            self.num_on[member.slot.node] = self.num_on.get(member.slot.node, 0) + 1

    def _check_members(self, plan: Plan) -> None:
        config = self.config
        if not config.min_nodes <= len(self.num_on) <= config.max_nodes:
            raise ValueError(f"{len(self.num_on)} nodes")
        if plan.world_size < (config.min_world_size or 1):
            raise ValueError(f"{plan.world_size} ranks")
        if not self.num_on.keys().isdisjoint(self.unreachable):
            raise ValueError(f"is on {min(self.num_on.keys() & self.unreachable)}, which has left")
        if not self.slots.isdisjoint(self.excluded):
            raise ValueError(f"is on {min(self.slots & self.excluded)}, which is excluded")
        if not self.rank_of.keys().isdisjoint(self.dead):
            raise ValueError(f"has {min(self.rank_of.keys() & self.dead)}, which is gone")

    def _expected_resume_point(
        self,
        last: ActualGeneration | None,
        same: Ranks,
        coming: Sequence[Member],
        rank_before: dict[Worker, int],
    ) -> tuple[ResumePoint, int]:
        """Return the newest step that members of the new plan have reported, with all members that
        have it."""
        held = [(ranks & same, step, of) for ranks, step, of in last.reported] if last else []
        for member in coming:
            before = rank_before.get(member.worker)
            if before is not None and last is not None:
                reported = next(
                    ((s, of) for ranks, s, of in last.reported if has(ranks, before)), None
                )
            else:
                reported = self.kept.get(member.worker)
            if reported is not None:
                held.append((bit(member.rank), *reported))
        held = [group for group in held if group[0]]
        if not held:
            return ResumePoint(ResumeKind.INITIAL, 0), -1
        newest = max(step for _, step, _ in held)
        source_ranks = 0
        for ranks, step, _ in held:
            source_ranks |= ranks if step == newest else 0
        state_of = max(of for _, step, of in held if step == newest)
        return ResumePoint(ResumeKind.MEMORY, newest, tuple(iterate(source_ranks))), state_of

    def _keep(
        self, last: ActualGeneration | None, rank_before: dict[Worker, int], resume_point: int
    ) -> None:
        """Remember the copies of workers without a rank. Copies beyond the resume point are
        dropped, because no later generation continues from them."""
        for worker, rank in rank_before.items():
            if worker in self.rank_of or worker in self.dead or last is None:
                continue
            for ranks, step, of in last.reported:
                if has(ranks, rank):
                    self.kept[worker] = step, of
        self.kept = {
            worker: (step, of)
            for worker, (step, of) in self.kept.items()
            if step <= resume_point and worker not in self.rank_of and worker not in self.dead
        }
