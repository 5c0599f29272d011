"""Finds ranks that are slower than the other ranks.

The exchange of gradients makes all steps equally long, so one slow rank slows down the whole job.
The slow rank shows in the *work* of the ranks: the part of a step in which a rank does not wait for
the other ranks.

Each node sums up the newest steps of its ranks, and the leader compares the ranks. On a busy
machine, every rank has some slow steps. So the comparison uses quartiles: a rank is slow if three
quarters of its steps take longer than three quarters of the steps of the other ranks. An evaluation
or a checkpoint is a single long step, which hardly changes a quartile.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from statistics import median, median_low
from typing import NamedTuple, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from resilient.control.events import RankWork, WorkMeasured
from resilient.control.model import Plan, Slot, Worker
from resilient.control.ranks import describe, from_ranks

SLOW = 1.2
"""A rank is slow only if its steps take at least this many times as long as those of the others."""
MIN_DIFFERENCE_S = 0.005
"""A rank is slow only if each step takes at least this much longer."""
NUM_STEPS, WINDOW_S = 15, 1.0
"""A summary covers at least this number of steps, and at least this time."""
MAX_STEPS = 256
"""Short steps fill a summary even if they do not take `WINDOW_S` together."""
INTERVAL_S = 0.25
"""Time between two summaries."""
MAX_SENT_PER_S = 2.0
"""Number of summaries that all nodes together send to the leader. etcd may store all of them."""
CHANGE = 1.1
"""A node only sends a summary if a number in it has changed by this factor, or after `REPEAT_S`."""
REPEAT_S = 60.0
REPLACE_AGAIN_S = 3600.0
"""If a new process is slow within this time, the cause is somewhere else."""
VERY_SLOW = 2.5
"""A slot is excluded only if its rank is slower by this factor. A smaller factor would not pay off,
because the remaining ranks may get up to twice as much work."""

_Value = TypeVar("_Value")


class WorkTimes(NamedTuple):
    """The times of one step on one rank; see `resilient.ipc.page.StepTimes`."""

    data_s: float
    compute_s: float
    wait_s: float
    num_samples: int


class WorkSummary:
    """Sums up the newest steps of the ranks of one node."""

    def __init__(self) -> None:
        self.newest: dict[int, RankWork] = {}  # by rank
        self._steps: dict[int, deque[WorkTimes]] = {}
        self._sent: dict[int, RankWork] = {}
        self._sent_s = self._summed_up_s = -math.inf

    def begin(self, ranks: Iterable[int]) -> None:
        """Forget everything: a generation begins, in which this node has these ranks."""
        self._steps = {rank: deque(maxlen=MAX_STEPS) for rank in ranks}
        self.newest, self._sent = {}, {}

    def add(self, rank: int, steps: Iterable[WorkTimes]) -> None:
        """Add steps of a rank, and remove those that are older than the window."""
        known = self._steps[rank]
        known.extend(steps)
        length_s = sum(map(_length_s, known))
        while len(known) > NUM_STEPS and length_s - _length_s(known[0]) >= WINDOW_S:
            length_s -= _length_s(known.popleft())

    def take(self, num_nodes: int, now_s: float) -> tuple[RankWork, ...]:
        """Return a summary if it should be sent to the leader now, otherwise ()."""
        if now_s < self._summed_up_s + INTERVAL_S or not self._steps:
            return ()
        if not all(map(_is_enough, self._steps.values())):
            return ()
        self._summed_up_s = now_s
        self.newest = {rank: _sum_up(rank, steps) for rank, steps in self._steps.items()}
        is_new = not self._sent or any(
            _has_changed(self._sent[rank], work) for rank, work in self.newest.items()
        )
        pause_s = num_nodes / MAX_SENT_PER_S if num_nodes > 1 else 0.0
        if now_s < self._sent_s + max(pause_s, 0.0 if is_new else REPEAT_S):
            return ()
        self._sent, self._sent_s = self.newest, now_s
        return tuple(self.newest.values())


def _is_enough(steps: deque[WorkTimes]) -> bool:
    is_long = len(steps) >= NUM_STEPS and sum(map(_length_s, steps)) >= WINDOW_S
    return is_long or len(steps) == MAX_STEPS


def _length_s(step: WorkTimes) -> float:
    return step.data_s + step.compute_s + step.wait_s


def _sum_up(rank: int, steps: Iterable[WorkTimes]) -> RankWork:
    data, compute, wait, num_samples = zip(*steps, strict=True)
    work = sorted(map(sum, zip(data, compute, strict=True)))
    quarter = len(work) // 4
    return RankWork(
        rank,
        work[quarter],
        work[-1 - quarter],
        median(data),
        median(compute),
        median(wait),
        median(num_samples),
    )


def _has_changed(old: RankWork, new: RankWork) -> bool:
    pairs = (old.low_s, new.low_s), (old.high_s, new.high_s), (old.data_s, new.data_s)
    return any(
        max(pair) > CHANGE * min(pair) and max(pair) - min(pair) > MIN_DIFFERENCE_S / 2
        for pair in pairs
    )


class SlownessReport(NamedTuple):
    """Ranks that have become slow, or normal again.

    Attributes:
        text: one sentence for people.
        replace: the processes that should be replaced.
        exclude: a slot that the job should not use any more.
    """

    ranks: tuple[int, ...]
    is_slow: bool
    text: str
    replace: tuple[Worker, ...] = ()
    exclude: Slot | None = None


class SlowRanks(Struct, frozen=True):
    """The memory of a leader that compares the ranks of its job.

    Attributes:
        replaces: whether the process of a slow rank should be replaced. If the new process computes
            very slowly, too, its slot is excluded.
        work: the newest summary of each rank in `generation`.
        slow: the newest generation in which each slow rank was reported.
        replaced_s: when a rank was to get a new process.
        excluded_in: the generation of the last exclusion, until it is known to have helped. The
            script may give one rank more work, and then the job must not lose one slot after the
            other.
    """

    replaces: bool = False
    generation: int = -1
    work: Mapping[int, RankWork] = {}
    slow: Mapping[int, int] = {}
    replaced_s: Mapping[int, float] = {}
    excluded_in: int | None = None


def compare(
    known: SlowRanks, measured: WorkMeasured, plan: Plan, now_s: float, min_world_size: int = 1
) -> tuple[SlowRanks, list[SlownessReport]]:
    """Take in the summary of a node, and compare its ranks with all others.

    A slow rank is reported once in each generation, and once when it is normal again.

    Args:
        min_world_size: no exclusion leaves fewer ranks than this.
    """
    generation = plan.generation
    if measured.generation != generation:
        return known, []
    work = dict(known.work) if known.generation == generation else {}
    work |= {its.rank: its for its in measured.ranks}
    known = replace(known, generation=generation, work=work)
    if 2 * len(work) <= plan.world_size:
        return known, []
    slow, normal = _changed_ranks(known, measured.ranks)
    reported = _without(known.slow, normal) | {its.rank: generation for its in slow}
    known = replace(known, slow=reported)
    is_even = len(work) == plan.world_size and generation not in reported.values()
    if is_even and known.excluded_in != generation:
        known = replace(known, excluded_in=None)
    findings = []
    if slow:
        known, finding = _relieve(known, slow, measured.node, plan, now_s, min_world_size)
        findings.append(finding)
    if normal:
        who, verb = describe(from_ranks(normal)), "slows" if len(normal) == 1 else "slow"
        text = f"{who} on {measured.node} no longer {verb} down the other ranks"
        findings.append(SlownessReport(tuple(normal), False, text))
    return known, findings


def _changed_ranks(
    known: SlowRanks, measured: Iterable[RankWork]
) -> tuple[list[RankWork], list[int]]:
    """Return the summaries of the ranks that have become slow, and the ranks that are normal
    again."""
    usual_s = median_low(work.high_s for work in known.work.values())
    usual_samples = median_low(work.num_samples for work in known.work.values())
    slow, normal = [], []
    for work in measured:
        # A rank with more samples may need longer.
        more = max(1.0, work.num_samples / usual_samples) if usual_samples else 1.0
        limit_s = max(SLOW * usual_s * more, usual_s * more + MIN_DIFFERENCE_S)
        if known.slow.get(work.rank) != known.generation and work.low_s > limit_s:
            slow.append(work)
        elif work.rank in known.slow and work.high_s <= limit_s:
            normal.append(work.rank)
    return slow, normal


def _relieve(
    known: SlowRanks,
    slow: Sequence[RankWork],
    node: str,
    plan: Plan,
    now_s: float,
    min_world_size: int,
) -> tuple[SlowRanks, SlownessReport]:
    """Describe the slow ranks of a node, and decide what happens to the slowest one. The others are
    reported again in the next generation."""
    ranks = tuple(work.rank for work in slow)
    others = list(_without(known.work, ranks).values())
    data_s, usual_data_s = _median(slow, "data_s"), _median(others, "data_s")
    work_s = data_s + _median(slow, "compute_s")
    usual_s = usual_data_s + _median(others, "compute_s")
    causes = []
    if any(work.data_s for work in known.work.values()):
        is_data = data_s - usual_data_s > (work_s - usual_s) / 2
        causes.append("mostly data loading" if is_data else "mostly computing")
    num_slow = len(known.slow.keys() & set(plan.ranks_on(node)))
    is_machine = num_slow > 1 and plan.num_nodes > 1
    if is_machine:
        causes.append(f"{num_slow} ranks of this node are slow, so check the machine")
    slowest = max(slow, key=lambda work: work.data_s + work.compute_s)
    member = plan.members[slowest.rank]
    was_replaced = now_s < known.replaced_s.get(slowest.rank, -math.inf) + REPLACE_AGAIN_S
    if was_replaced:
        causes.append("a new process has not helped")
    text = (
        f"{describe(from_ranks(ranks))} on {node} {'is' if len(ranks) == 1 else 'are'} slow: "
        f"{1000 * work_s:.0f} ms of work in a step, the other ranks need "
        f"{1000 * usual_s:.0f} ms" + (f" ({'; '.join(causes)})" if causes else "")
    )
    if known.replaces and not is_machine and not was_replaced:
        known = replace(known, replaced_s={**known.replaced_s, slowest.rank: now_s})
        return known, SlownessReport(ranks, True, text, replace=(member.worker,))
    is_very_slow = slowest.compute_s > VERY_SLOW * usual_s
    can_shrink = plan.mesh is None and plan.world_size > min_world_size
    if was_replaced and is_very_slow and can_shrink and known.excluded_in is None:
        known = replace(
            known,
            excluded_in=plan.generation,
            slow=_without(known.slow, [slowest.rank]),
            replaced_s=_without(known.replaced_s, [slowest.rank]),
        )
        return known, SlownessReport(ranks, True, text, exclude=member.slot)
    return known, SlownessReport(ranks, True, text)


def _without(by_rank: Mapping[int, _Value], ranks: Sequence[int]) -> dict[int, _Value]:
    return {rank: value for rank, value in by_rank.items() if rank not in ranks}


def _median(works: Iterable[RankWork], name: str) -> float:
    found: float = median(getattr(work, name) for work in works)
    return found
