"""Finds ranks that are slower than the other ranks.

The collectives make all steps equally long, so one slow rank slows down the whole job.
The slow rank shows in the *work* of the ranks: the part of a step in which a rank does not wait for
the other ranks.

Each node sums up the newest steps of its ranks, and the leader compares the ranks. On a busy
machine, every rank has some slow steps. So the comparison uses quartiles: a rank is slow if three
quarters of its steps take longer than three quarters of the steps of the other ranks. An evaluation
or a checkpoint is a single long step, which hardly changes a quartile.

Only ranks with the same work are compared. These are all ranks of a pipeline stage, because data
parallelism, FSDP2 and tensor parallelism divide the work evenly. If most ranks of a stage have more
work than those of the other stages, the stage is *uneven*, and no machine is blamed.

With `--slow-ranks replace`, this module also chooses a remedy, which slow_remedies.py carries out.
A rank first gets a new process, then another node. If it is slow there, too, its work is to blame.
Without a standby node, the slot of a very slow rank is excluded.
"""

import math
from collections import deque
from collections.abc import Container, Iterable, Mapping, Sequence
from statistics import fmean, median, median_high, median_low
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import astuple, replace

from resilient.core.protocol.model import Phase, Plan, Slot, Worker
from resilient.core.protocol.ranks import describe, from_ranks
from resilient.ext.machines.messages import RankWork, Remedy, WorkMeasured
from resilient_run.core.decisions.cluster.analysis import AnalysisNews
from resilient_run.core.decisions.members.standby import standby_nodes
from resilient_run.core.decisions.state import JobState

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
MAX_PAUSE_S = 120.0
"""In a job of any size, a summary that has changed waits at most this long. Slow computations last
ten minutes on average (Wu et al., "FALCON: Pinpointing and Mitigating Stragglers for Large-Scale
Hybrid-Parallel Training", arXiv:2410.12588)."""
COMPARE_PER_NODE_S = 0.005
"""After a comparison, the leader pauses this long for each node but the first. A comparison takes
time for each node, too. So comparisons take the same small share of a core in a job of any size."""
MAX_REPORTED_NODES = 10
"""A comparison reports only so many of the slowest nodes, and leaves the others to the next one."""
CHANGE = 1.1
"""A node only sends a summary if a number in it has changed by this factor, or after `REPEAT_S`."""
REPEAT_S = 60.0
TRY_AGAIN_S = 3600.0
"""If a rank is slow again within this time, its last remedy has not helped."""
VERY_SLOW = 2.5
"""A slot is excluded only if its rank is slower by this factor. A smaller factor would not pay off,
because the remaining ranks may get up to twice as much work."""


# ---------------------------------------------------------------- on each node


class WorkTimes(NamedTuple):
    """The times of one step on one rank; see `resilient.core.protocol.page.StepTimes`.

    Attributes:
        queued_s: the part of the other times in which the rank has waited for a processor.
    """

    data_s: float
    compute_s: float
    wait_s: float
    num_samples: int
    queued_s: float = 0.0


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
        repeat_s = max(num_nodes / MAX_SENT_PER_S, REPEAT_S)
        if now_s < self._sent_s + (pause_s(num_nodes) if is_new else repeat_s):
            return ()
        self._sent, self._sent_s = self.newest, now_s
        return tuple(self.newest.values())


def pause_s(num_nodes: int) -> float:
    """Return the longest time for which a node holds back a summary that has changed."""
    return min(num_nodes / MAX_SENT_PER_S, MAX_PAUSE_S) if num_nodes > 1 else 0.0


def _is_enough(steps: deque[WorkTimes]) -> bool:
    is_long = len(steps) >= NUM_STEPS and sum(map(_length_s, steps)) >= WINDOW_S
    return is_long or len(steps) == MAX_STEPS


def _length_s(step: WorkTimes) -> float:
    return step.data_s + step.compute_s + step.wait_s


def _sum_up(rank: int, steps: Sequence[WorkTimes]) -> RankWork:
    data, compute, wait, num_samples, queued = zip(*steps, strict=True)
    work = sorted(map(sum, zip(data, compute, strict=True)))
    quarter, lengths = len(work) // 4, [*map(_length_s, steps)]
    return RankWork(
        rank,
        work[quarter],
        work[-1 - quarter],
        median(data),
        median(compute),
        median(wait),
        median(num_samples),
        median(lengths),
        min(_skew_s(wait), _skew_s(lengths)),
        min(wait),
        _excess_s(steps),
        median(queued),
    )


def _excess_s(steps: Sequence[WorkTimes]) -> float:
    """Return `RankWork.excess_s`.

    If the batches differ in their lengths, the ranks take turns. A rank computes longer in one
    step, and waits about as long for another rank in the next one.
    """
    own = [(max(0.0, step.compute_s - step.queued_s), step.wait_s) for step in steps]
    usual_s = median(compute_s for compute_s, _ in own)
    longest_wait_s = max(wait_s for _, wait_s in own)
    excesses_s = sorted(
        min(compute_s - usual_s, longest_wait_s - wait_s)
        for compute_s, wait_s in own
        if compute_s + wait_s <= usual_s + SLOW * longest_wait_s  # a longer step is no such turn
    )
    # Many short steps always have some outliers, such as those of the garbage collector.
    return max(0.0, excesses_s[-1 - len(excesses_s) // (2 * NUM_STEPS)])


def _skew_s(times_s: Sequence[float]) -> float:
    """Return how far the mean exceeds the median. The longest time is left out of the mean."""
    return max(0.0, fmean(sorted(times_s)[:-1]) - median(times_s))


def _has_changed(old: RankWork, new: RankWork) -> bool:
    return any(
        max(pair) > CHANGE * min(pair) and max(pair) - min(pair) > MIN_DIFFERENCE_S / 2
        for pair in zip(_watched_s(old), _watched_s(new), strict=True)
    )


def _watched_s(work: RankWork) -> tuple[float, ...]:
    """Return the times of a summary whose changes the leader must learn soon."""
    with_step = (work.step_s + part_s for part_s in (work.stall_s, work.excess_s))
    return work.low_s, work.high_s, work.data_s, *with_step


# ---------------------------------------------------------------- the comparison


class SlownessReport(AnalysisNews, frozen=True):
    """Ranks of a node that have become slow or normal again, or the ranks of an uneven stage.

    Attributes:
        ranks: empty if the report is about the whole job (slowdowns.py).
        text: one sentence for people.
        slowest: the process of the slowest of these ranks; None if they are normal again.
        exclude: a slot that the job should not use any more.
        has_followed: see `WorkerSlow`.
    """

    ranks: tuple[int, ...]
    text: str
    slowest: Worker | None = None
    remedy: Remedy | None = None
    exclude: Slot | None = None
    has_followed: bool = False


class Attempt(NamedTuple):
    """A remedy that was tried for a rank, which had this process then."""

    remedy: Remedy
    worker: Worker
    at_s: float


class SlowRanks(Struct, frozen=True):
    """The memory of a leader that compares the ranks of its job.

    Attributes:
        replaces: whether the job tries remedies for slow ranks.
        work: the newest summary of each rank in `generation`, at the last comparison.
        step: the newest committed step of these summaries.
        unread: the summaries that have come since.
        pause_until_s: the earliest time for the next comparison.
        slow: the newest generation in which each slow rank was reported.
        attempts: the last remedy for each rank.
        excluded_in: the generation of the last exclusion, until it is known to have helped. The
            script may give one rank more work, and then the job must not lose one slot after the
            other.
        uneven: the last mesh of which an uneven stage was reported.
    """

    replaces: bool = False
    generation: int = -1
    work: Mapping[int, RankWork] = {}
    step: int = 0
    slow: Mapping[int, int] = {}
    attempts: Mapping[int, Attempt] = {}
    excluded_in: int | None = None
    uneven: tuple[int, int, int] | None = None
    unread: tuple[WorkMeasured, ...] = ()
    pause_until_s: float = -math.inf

    def with_summary(self, measured: WorkMeasured) -> SlowRanks:
        """Return this memory with the summary of a node, for the next comparison."""
        return replace(self, unread=(*self.unread, measured))

    @property
    def due_s(self) -> float | None:
        """The time for the next call of `compare`; None if no summary has come since the last."""
        return self.pause_until_s if self.unread else None


def compare(
    known: SlowRanks, job: JobState, now_s: float
) -> tuple[SlowRanks, list[SlownessReport]]:
    """Take in the new summaries, and compare the ranks that do the same work.

    A slow rank is reported once in each generation, and once when it is normal again. It is also
    reported when a standby node has become ready to take over.
    """
    plan = job.plan
    summaries = [measured for measured in known.unread if job.is_current(measured.generation)]
    if plan is None or not summaries:
        return replace(known, unread=()), []
    work = _newest_work(known, summaries, plan)
    pause_until_s = now_s + COMPARE_PER_NODE_S * (plan.num_nodes - 1)
    known = replace(known, generation=plan.generation, work=work, step=summaries[-1].step)
    known = replace(known, unread=(), pause_until_s=pause_until_s)
    if not job.is_training:
        return known, []
    stages = _stages(work, plan)
    slow, normal = _slow_and_normal(stages.values(), known.slow)
    known = replace(known, slow=_without(known.slow, normal))
    is_even = len(work) == plan.world_size and not slow
    if is_even and known.excluded_in != plan.generation:
        known = replace(known, excluded_in=None)
    reports = [_normal_again(node, ranks) for node, ranks in _by_node(normal, plan).items()]
    if known.uneven != plan.mesh and (uneven := _uneven_stage(stages, plan)):
        known = replace(known, uneven=plan.mesh)
        reports.append(uneven)
    # A remedy would cost an unmodified script the steps since its checkpoint.
    allowed = replace(known, replaces=known.replaces and job.phase is Phase.RUNNING)
    allowed, of_nodes = _report_slow_nodes(allowed, slow, stages, job, now_s)
    return replace(allowed, replaces=known.replaces), reports + of_nodes


def _report_slow_nodes(
    known: SlowRanks,
    slow: Mapping[int, float],
    stages: Mapping[int, Sequence[RankWork]],
    job: JobState,
    now_s: float,
) -> tuple[SlowRanks, list[SlownessReport]]:
    """Report the nodes of these slow ranks, and choose their remedies."""
    plan, reports = job.plan, list[SlownessReport]()
    assert plan is not None
    has_standby = bool(slow) and known.replaces and _has_standby(job)
    for ranks in _by_node(slow, plan).values():
        is_new = any(known.slow.get(rank) != plan.generation for rank in ranks)
        remedy = _choose_remedy(known, ranks, plan, now_s, has_standby=has_standby)
        if (is_new and len(reports) < MAX_REPORTED_NODES) or remedy is Remedy.OTHER_NODE:
            others = [work for work in stages[_stage_of(ranks[0], plan)] if work.rank not in slow]
            known, report = _relieve(known, ranks, others, remedy, job, now_s)
            reports.append(report)
            if report.exclude or remedy:
                break  # the generation ends, and the next one reports the other nodes
    return known, reports


def _newest_work(
    known: SlowRanks, summaries: Iterable[WorkMeasured], plan: Plan
) -> dict[int, RankWork]:
    """Return the newest summary of each rank in this generation."""
    work = dict(known.work) if known.generation == plan.generation else {}
    new = (of_rank for measured in summaries for of_rank in measured.ranks)
    return work | {of_rank.rank: of_rank for of_rank in new if 0 <= of_rank.rank < plan.world_size}


def _stage_of(rank: int, plan: Plan) -> int:
    return rank * plan.mesh[0] // plan.world_size if plan.mesh else 0


def _stages(work: Mapping[int, RankWork], plan: Plan) -> dict[int, list[RankWork]]:
    """Return the summaries of each pipeline stage of which most ranks have one. A job without a
    pipeline has one stage."""
    stages: dict[int, list[RankWork]] = {}
    for rank, summary in work.items():
        stages.setdefault(_stage_of(rank, plan), []).append(summary)
    size = plan.world_size // (plan.mesh[0] if plan.mesh else 1)
    return {number: stage for number, stage in stages.items() if 2 * len(stage) > size}


def _usual(works: Sequence[RankWork]) -> RankWork:
    """Return the medians of these summaries. Of two ranks, the faster one counts."""
    _, low, high, data, compute, wait, samples, step, *_ = zip(*map(astuple, works), strict=True)
    low_s, high_s, data_s, compute_s = map(median_low, (low, high, data, compute))
    wait_s, num_samples, step_s = median_high(wait), median_low(samples), median_low(step)
    return RankWork(-1, low_s, high_s, data_s, compute_s, wait_s, num_samples, step_s)


def _limit_s(work: RankWork, usual: RankWork) -> float:
    """Return the time that the work may take. A rank with more samples may need longer."""
    more = max(1.0, work.num_samples / usual.num_samples) if usual.num_samples else 1.0
    return max(SLOW * usual.high_s * more, usual.high_s * more + MIN_DIFFERENCE_S)


def _is_slow(work: RankWork, usual: RankWork) -> bool:
    """Return whether a rank works longer than is usual, and the other ranks wait for it.

    The summaries come from different moments. If the steps of all ranks become longer, the first
    new summary has more work than the others, but they show no wait for it.
    """
    are_waiting = usual.wait_s - work.wait_s > (work.low_s - usual.high_s) / 2
    return are_waiting and work.low_s > _limit_s(work, usual)


def _slow_and_normal(
    stages: Iterable[Sequence[RankWork]], reported: Container[int]
) -> tuple[dict[int, float], list[int]]:
    """Return the slow ranks with their additional work, the slowest first, and the reported ranks
    that are normal again."""
    slow, normal = [], []
    for stage in stages:
        usual = _usual(stage)
        for work in stage:
            if _is_slow(work, usual):
                slow.append((work.rank, _work_s(work) - _work_s(usual)))
            elif work.rank in reported and work.high_s <= _limit_s(work, usual):
                normal.append(work.rank)
    return dict(sorted(slow, key=lambda pair: (-pair[1], pair[0]))), sorted(normal)


def _normal_again(node: str, ranks: Sequence[int]) -> SlownessReport:
    who, verb = describe(from_ranks(ranks)), "slows" if len(ranks) == 1 else "slow"
    return SlownessReport(tuple(ranks), f"{who} on {node} no longer {verb} down the other ranks")


def _uneven_stage(stages: Mapping[int, Sequence[RankWork]], plan: Plan) -> SlownessReport | None:
    """Return the report on the stage with the most work, if the other stages wait for it."""
    if plan.mesh is None or not 1 < len(stages) == plan.mesh[0]:
        return None
    usual = {number: _usual(stage) for number, stage in sorted(stages.items())}
    number = max(usual, key=lambda number: usual[number].low_s)
    work, others = usual.pop(number), _usual(list(usual.values()))
    if not _is_slow(work, others):
        return None
    ranks = sorted(work.rank for work in stages[number])
    text = (
        f"stage {number} of the pipeline is uneven: {1000 * _work_s(work):.0f} ms of work in a "
        f"step, the other stages need {1000 * _work_s(others):.0f} ms. Give it fewer layers"
    )
    node, *more = _by_node(ranks, plan)
    if not more and (len(ranks) == 1 or plan.num_nodes > 1):
        text += f", or check {node}: no other hardware runs this stage, so it cannot be compared"
    slowest = max(stages[number], key=_work_s)
    return SlownessReport(tuple(ranks), text, plan.members[slowest.rank].worker)


# ---------------------------------------------------------------- the choice of a remedy


def _choose_remedy(
    known: SlowRanks, ranks: Sequence[int], plan: Plan, now_s: float, *, has_standby: bool
) -> Remedy | None:
    """Return the cheapest remedy that was not tried yet for these ranks of one node.

    Args:
        ranks: the slowest one comes first.
    """
    if not known.replaces or _has_followed(known, ranks[0], plan):
        return None
    last = known.attempts.get(ranks[0])
    tried = last.remedy if last is not None and now_s < last.at_s + TRY_AGAIN_S else None
    is_machine = len(ranks) > 1 and plan.num_nodes > 1
    if tried is None and not is_machine and _may_have_replicas(plan):
        return Remedy.NEW_PROCESS
    return Remedy.OTHER_NODE if tried is not Remedy.OTHER_NODE and has_standby else None


def _has_followed(known: SlowRanks, rank: int, plan: Plan) -> bool:
    """Return whether a rank is slow on another node, too. Its work is to blame then, so no further
    remedy is ever tried."""
    last = known.attempts.get(rank)
    if last is None or last.remedy is not Remedy.OTHER_NODE:
        return False
    return last.worker.node != plan.members[rank].slot.node


def _may_have_replicas(plan: Plan) -> bool:
    """Return False if it is known that each rank has the only copy of its shard."""
    if plan.mesh is None or plan.parallel is None:
        return not plan.resume_point.sharding_id
    return plan.parallel.shards_of(*plan.mesh) < plan.mesh[1]


def _has_standby(job: JobState) -> bool:
    return any(standby.ready and not standby.num_excluded for standby in standby_nodes(job))


def _relieve(
    known: SlowRanks,
    ranks: Sequence[int],
    others: Sequence[RankWork],
    remedy: Remedy | None,
    job: JobState,
    now_s: float,
) -> tuple[SlowRanks, SlownessReport]:
    """Report the slow ranks of a node, and note the remedy. Without one, exclude a very slow slot.

    Args:
        ranks: the slowest one comes first.
        others: the normal ranks in the stage of the slowest one.
    """
    plan = job.plan
    assert plan is not None
    member, last = plan.members[ranks[0]], known.attempts.get(ranks[0])
    is_new_process = last is not None and last.worker != member.worker
    notes = _notes(known, ranks, remedy, plan)
    text = _describe([known.work[rank] for rank in ranks], others, plan, notes)
    report = SlownessReport(tuple(sorted(ranks)), text, member.worker, remedy)
    known = replace(known, slow={**known.slow, **dict.fromkeys(ranks, plan.generation)})
    if _has_followed(known, member.rank, plan):
        return known, replace(report, has_followed=True)
    if remedy is not None:
        moved = ranks if remedy is Remedy.OTHER_NODE else ranks[:1]
        new = {rank: Attempt(remedy, plan.members[rank].worker, now_s) for rank in moved}
        return replace(known, attempts={**known.attempts, **new}), report
    is_very_slow = known.work[member.rank].compute_s > VERY_SLOW * _work_s(_usual(others))
    can_shrink = _can_do_without(job, member.slot)
    if not (is_new_process and is_very_slow and can_shrink and known.excluded_in is None):
        return known, report
    known = replace(
        known,
        excluded_in=plan.generation,
        slow=_without(known.slow, [member.rank]),
        attempts=_without(known.attempts, [member.rank]),
    )
    return known, replace(report, exclude=member.slot)


def _notes(known: SlowRanks, ranks: Sequence[int], remedy: Remedy | None, plan: Plan) -> list[str]:
    """Return what the earlier remedies have shown about the slow ranks of a node."""
    last, notes = known.attempts.get(ranks[0]), []
    if last is not None and _has_followed(known, ranks[0], plan):
        return [f"it was slow on {last.worker.node}, too, so its work is to blame"]
    is_new_process = last is not None and last.worker != plan.members[ranks[0]].worker
    if len(ranks) > 1 and plan.num_nodes > 1:
        notes.append(f"{len(ranks)} ranks of this node are slow, so check the machine")
    elif is_new_process and remedy is not Remedy.NEW_PROCESS:
        notes.append("a new process has not helped")
    if known.replaces and remedy is None and plan.num_nodes > 1:
        notes.append("no standby node can take over")
    return notes


def _can_do_without(job: JobState, slot: Slot) -> bool:
    """Return whether the job has enough ranks and nodes without this slot, and keeps its state."""
    plan = job.plan
    assert plan is not None
    if plan.mesh is not None or not _may_have_replicas(plan):
        return False
    num_nodes = plan.num_nodes - (len(plan.ranks_on(slot.node)) == 1)
    return plan.world_size > job.min_world_size and num_nodes >= job.config.min_nodes


def _describe(
    slow: Sequence[RankWork], others: Sequence[RankWork], plan: Plan, notes: Sequence[str]
) -> str:
    """Return the evidence against the slow ranks of a node. The arguments are those of
    `_relieve`."""
    work, usual, slot = slow[0], _usual(others), plan.members[slow[0].rank].slot
    if work.data_s or usual.data_s:
        is_data = work.data_s - usual.data_s > (_work_s(work) - _work_s(usual)) / 2
        notes = ["mostly data loading" if is_data else "mostly computing", *notes]
    who = f"{describe(from_ranks([one.rank for one in slow]))} on {slot.node}"
    if len(slow) == 1 and slot.local_rank != work.rank:
        who += f" (local rank {slot.local_rank})"  # this names the GPU
    stage = f" of stage {_stage_of(work.rank, plan)}" if plan.mesh and plan.mesh[0] > 1 else ""
    return (
        f"{who} {'is' if len(slow) == 1 else 'are'} slow: {1000 * _work_s(work):.0f} ms of work in "
        f"a step, the other ranks{stage} need {1000 * _work_s(usual):.0f} ms"
    ) + (f" ({'; '.join(notes)})" if notes else "")


# ---------------------------------------------------------------- helpers


def _work_s(work: RankWork) -> float:
    return work.data_s + work.compute_s


def _by_node(ranks: Iterable[int], plan: Plan) -> dict[str, list[int]]:
    found: dict[str, list[int]] = {}
    for rank in ranks:
        found.setdefault(plan.members[rank].slot.node, []).append(rank)
    return found


def _without[Value](by_rank: Mapping[int, Value], ranks: Sequence[int]) -> dict[int, Value]:
    gone = set(ranks)
    return {rank: value for rank, value in by_rank.items() if rank not in gone}
