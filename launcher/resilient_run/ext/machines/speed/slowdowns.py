"""Notices that the whole job has become slower than its own best pace, whatever the cause.

slow_ranks.py compares the ranks with each other, so it cannot see what delays all of them, such as
a slow link. This module compares the job with its own past, from the same summaries.

**Only steps with about the same work, or less, are compared.** The *work* of a step is the time for
which the usual rank computes, times the number of ranks. Longer sequences and larger batches raise
it. Waits for other ranks, for data or for a processor do not. The job remembers its best paces: "it
has done this much work in this time". The *expected* time of a step follows from them in proportion
to the work. So if most devices lower their clocks at once, this looks like more work, and is no
slowdown. If only some batches have become longer, all ranks wait for them, and this time is
expected, too.

Each pace is a median over some steps, so an evaluation or a checkpoint does not change it. But lost
packets *stall* only some steps, which a median would hide. So a pace also has the mean of the waits
that all ranks have on top of their medians. It counts as best or as slow only if it *lasts*,
because a busy machine has short moments of both.

With `--slow-ranks replace`, the job tests its links if the slowdown is in the waits of all ranks.
The test stops the training, and the slowdown may end by itself. So the job tests only when it has
lost as much time as the test takes. This is the rule for renting skis, as FALCON applies it (Wu et
al., arXiv:2410.12588). slow_links.py carries the test out.
"""

from collections.abc import Collection
from math import inf
from statistics import median, median_low
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from resilient.core.protocol.model import Phase
from resilient.ext.machines.messages import (
    Delay,
    LinksDoubted,
    MachineConfig,
    PaceChanged,
    RankWork,
)
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.machines.speed import slow_ranks
from resilient_run.ext.machines.speed.slow_ranks import CHANGE, MIN_DIFFERENCE_S, SLOW, SlowRanks

LASTING_STEPS, LASTING_S = slow_ranks.NUM_STEPS, 5.0
"""A pace lasts if it holds for as many steps as a summary covers, and for this time."""
OTHER_WORK = 1.5
"""A step with this many times more work has a best pace of its own. Its waits may well grow faster
than its work, for example because longer sequences differ more between the ranks."""
SMALL_SHARE = 0.1
"""`OTHER_WORK` does not apply if the additional computation is less than this share of the
additional time. A short computation may take longer after a long wait, when the caches are cold."""
QUEUED_SHARE = 0.2
"""Busy processors are the cause if the wait for them is this share of the additional time. Only the
main thread is measured. The threads of the collectives wait, too, which looks like a slow link."""
MAX_BEST = 16
"""The number of best paces that the job remembers, each for another amount of work."""
TEST_S = 5.0
"""The usual time of a node test. The start of the next generation comes on top of it."""
BACK_OFF = 4
"""After a test that has not helped, the job must lose this many times more before the next one."""


class JobPace(NamedTuple):
    """The times of the newest steps of the whole job.

    Attributes:
        step_s: the time of a step.
        compute_s, data_s: for how long the usual rank computes, and loads its data.
        link_s: the wait of the rank that waits least. No slower rank explains it.
        num_samples: of all ranks together.
        least_wait_s: the shortest wait of any rank in any step.
        uneven_s: how much longer a step takes if some rank has a long batch. A slow rank does not
            raise this, because it is slow in all steps.
        queued_s: for how long the usual rank waits for a processor. `compute_s` leaves this out.
    """

    step_s: float
    compute_s: float
    data_s: float
    link_s: float
    num_samples: float
    world_size: int
    least_wait_s: float = 0.0
    uneven_s: float = 0.0
    queued_s: float = 0.0

    @classmethod
    def of(cls, works: Collection[RankWork]) -> JobPace:
        """Return the pace from the summaries of all ranks."""
        stall_s = min(work.stall_s for work in works)
        return cls(
            median(work.step_s for work in works) + stall_s,
            median_low(max(0.0, work.compute_s - work.queued_s) for work in works),
            median_low(work.data_s for work in works),
            min(work.wait_s for work in works) + stall_s,
            sum(work.num_samples for work in works),
            len(works),
            min(work.least_wait_s for work in works),
            max(work.excess_s for work in works),
            median(work.queued_s for work in works),
        )

    @property
    def work_s(self) -> float:
        """The work of all ranks. The noise in a very short computation does not count as work."""
        return max(self.compute_s, MIN_DIFFERENCE_S) * self.world_size

    def time_for(self, other: JobPace) -> float:
        """Return the longest time that the step of another pace should take, judged by this one.
        It is infinite if that pace has other work."""
        more_samples = other.num_samples / self.num_samples if self.num_samples else 1.0
        factor = max(1.0, other.work_s / self.work_s, more_samples)
        is_small = other.compute_s - self.compute_s < SMALL_SHARE * (other.step_s - self.step_s)
        # Longer sequences may cost far more in the loader than in the computation.
        loads_longer = other.data_s - factor * self.data_s > (CHANGE - 1) * self.step_s
        is_other = factor >= (CHANGE if loads_longer else OTHER_WORK)
        if more_samples >= OTHER_WORK or (is_other and not is_small):
            return inf
        even_s = self.compute_s + self.data_s + self.least_wait_s  # a step in which no rank is late
        return max(factor * self.step_s, factor * even_s + other.uneven_s)


class Slowdown(Struct, frozen=True):
    """The time since which the job is slower than expected.

    Attributes:
        seen_s: when the first slow pace came.
        lost_s: the time that slow links have cost since their last test, up to `PaceWatch.at_s`.
        began_s: when the steps have become slow, as far as a median tells.
        is_named: it has lasted, or a slow rank explains it. Only then it counts.
        has_line: the user has got a line about it. A slow rank has a line of its own.
        normal_s: since when the pace is normal again; None while it is slow.
        num_tests: how often the job has tested its links for it.
        tested: the generation and the time of a step before the last test, until the next pace.
    """

    seen_s: float
    lost_s: float
    began_s: float
    is_named: bool = False
    has_line: bool = False
    normal_s: float | None = None
    num_tests: int = 0
    tested: tuple[int, float] | None = None


class PaceWatch(Struct, frozen=True):
    """The memory of a leader that watches the pace of its job.

    Attributes:
        best: the best paces, the oldest first.
        pace, at_s, generation: the newest pace, when it was last looked at, and where it was seen.
        faster: the slowest of the paces that have been better than expected since this time.
        told: by which factor the last `PaceChanged` of this generation was slower than expected.
        due_s: when to call `watch` again, even if no summary comes.
    """

    best: tuple[JobPace, ...] = ()
    pace: JobPace | None = None
    at_s: float = 0.0
    generation: int = -1
    faster: tuple[JobPace, float] | None = None
    slowdown: Slowdown | None = None
    told: float | None = None
    due_s: float | None = None

    def best_for(self, pace: JobPace) -> JobPace:
        """Return the best pace that expects the shortest step for the work of this one."""
        return min(self.best, key=lambda best: best.time_for(pace))

    def expected_s(self, pace: JobPace) -> float:
        return min(pace.step_s, self.best_for(pace).time_for(pace))

    @property
    def lost_share(self) -> float:
        """The share of the time that the job loses at the newest pace."""
        return 1 - self.expected_s(self.pace) / self.pace.step_s if self.pace else 0.0


class PaceNews(NamedTuple):
    """The result of `watch`: events for the coordinator, and a line for people or ""."""

    events: tuple[PaceChanged | LinksDoubted, ...] = ()
    line: str = ""


def watch(
    known: PaceWatch, ranks: SlowRanks, job: JobState, now_s: float
) -> tuple[PaceWatch, PaceNews]:
    """Look at the pace. Call this after each `slow_ranks.compare`, and at `PaceWatch.due_s`."""
    plan = job.plan
    is_training = job.phase is Phase.RUNNING and not job.generation.pause_reason
    is_measured = job.is_current(ranks.generation) and plan and len(ranks.work) == plan.world_size
    if plan is None or not is_training or not is_measured:
        return replace(known, due_s=None), PaceNews()
    pace, is_first = JobPace.of(ranks.work.values()), known.generation != plan.generation
    if pace.step_s <= 0:
        return replace(known, due_s=None), PaceNews()
    lasting_s = max(LASTING_STEPS * pace.step_s, LASTING_S, slow_ranks.pause_s(plan.num_nodes))
    if is_first:
        known = _in_generation(known, plan.generation)
    known = _with_best(_with_loss(known, now_s), pace, now_s, lasting_s)
    known = replace(known, pace=pace, at_s=now_s, due_s=None)
    # A median changes when half of its steps have changed. The first one covers all of them.
    age_s = max(slow_ranks.NUM_STEPS * pace.step_s, slow_ranks.WINDOW_S) / (1 if is_first else 2)
    known, news = _follow(known, ranks, now_s, age_s, lasting_s)
    if ranks.replaces and plan.num_nodes > 1 and MachineConfig.of(job.config).node_test_timeout_s:
        known, doubts = _doubt_links(known, job, now_s)
        news = news._replace(events=(*news.events, *doubts))
    return known, news


def _in_generation(known: PaceWatch, generation: int) -> PaceWatch:
    """Keep only the best paces and a slowdown that counts. No pace has held during the pause."""
    slowdown = known.slowdown if known.slowdown and known.slowdown.is_named else None
    return PaceWatch(known.best, generation=generation, slowdown=slowdown)


def _with_loss(known: PaceWatch, now_s: float) -> PaceWatch:
    """Add what the last pace has cost since the last look."""
    if known.slowdown is None:
        return known
    lost_s = known.slowdown.lost_s + _lost_to_links_s(known, now_s - known.at_s)
    return replace(known, slowdown=replace(known.slowdown, lost_s=lost_s))


def _lost_to_links_s(known: PaceWatch, span_s: float) -> float:
    """Return how much of a time at the newest pace is lost, if a test of the links may help."""
    share = known.lost_share
    return share * span_s if share and _delay(known) is Delay.LINKS else 0.0


def _with_best(known: PaceWatch, pace: JobPace, now_s: float, lasting_s: float) -> PaceWatch:
    """Remember a pace that has been better than expected for long enough, or that has new work."""
    best, faster, slowdown = known.best, known.faster, known.slowdown
    if faster is not None and now_s >= faster[1] + lasting_s:
        best, faster = _with_pace(best, faster[0]), None
    expected_s = min((old.time_for(pace) for old in best), default=inf)
    if expected_s == inf:  # a slowdown ends here, but nobody knows whether its cause is gone
        best, faster = _with_pace(best, pace), None
        slowdown = slowdown and replace(slowdown, has_line=False)
    elif pace.step_s >= expected_s:
        faster = None
    elif faster is None or pace.step_s > faster[0].step_s:
        faster = pace, now_s if faster is None else faster[1]
    return replace(known, best=best, faster=faster, slowdown=slowdown)


def _with_pace(best: tuple[JobPace, ...], new: JobPace) -> tuple[JobPace, ...]:
    """Add a best pace, and drop those that it beats at their own work."""
    return (*(old for old in best if old.step_s < new.time_for(old)), new)[-MAX_BEST:]


def _follow(
    known: PaceWatch, ranks: SlowRanks, now_s: float, age_s: float, lasting_s: float
) -> tuple[PaceWatch, PaceNews]:
    """Begin, name or end a slowdown.

    Args:
        age_s: for how long the job has had the pace, if it is new.
    """
    pace, slowdown = known.pace, known.slowdown
    assert pace is not None
    expected_s = known.expected_s(pace)
    change = PaceChanged(known.generation, ranks.step, pace.step_s, expected_s, age_s)
    factor = SLOW if slowdown is None else CHANGE  # so that it does not end with the first noise
    if pace.step_s < max(factor * expected_s, expected_s + MIN_DIFFERENCE_S):
        return _end_if_lasting(known, replace(change, expected_s=pace.step_s), now_s, lasting_s)
    slowdown = slowdown or Slowdown(now_s, _lost_to_links_s(known, age_s), now_s - age_s)
    known = replace(known, slowdown=replace(slowdown, normal_s=None))
    if slowdown.is_named:
        return _tell_change(known, change)
    has_slow_rank = known.generation in ranks.slow.values()  # it has got a line already
    if now_s < slowdown.seen_s + lasting_s and not has_slow_rank:
        return replace(known, due_s=slowdown.seen_s + lasting_s), PaceNews()
    cause = _delay(known).value
    slowdown = replace(slowdown, is_named=True, has_line=not has_slow_rank)
    line = (
        f"the job has slowed down: a step takes {_ms(pace.step_s)}, and the same work has taken "
        f"{_ms(expected_s)} before ({cause})"
    )
    change = replace(change, age_s=now_s - slowdown.began_s, cause=cause)
    known = replace(known, slowdown=slowdown, told=pace.step_s / expected_s)
    return known, PaceNews((change,), line * slowdown.has_line)


def _end_if_lasting(
    known: PaceWatch, change: PaceChanged, now_s: float, lasting_s: float
) -> tuple[PaceWatch, PaceNews]:
    """Note a normal pace. Within a generation, it must last, so that a slowdown gets one line."""
    slowdown, is_first = known.slowdown, known.told is None
    if slowdown is None or not slowdown.is_named:
        return replace(known, slowdown=None), PaceNews()
    known, news = _tell_change(known, change)
    normal_s = now_s if slowdown.normal_s is None else slowdown.normal_s
    if not is_first and now_s < normal_s + lasting_s:
        slowdown = replace(slowdown, normal_s=normal_s)
        return replace(known, slowdown=slowdown, due_s=normal_s + lasting_s), news
    line = f"the step time is back to normal: {_ms(change.step_s)}" * slowdown.has_line
    return replace(known, slowdown=None, told=None), news._replace(line=line)


def _tell_change(known: PaceWatch, change: PaceChanged) -> tuple[PaceWatch, PaceNews]:
    """Give the journal the pace of a slowdown, if it has become normal or has changed much."""
    told, factor = known.told, change.step_s / change.expected_s
    if told is not None and (told == 1) == (factor == 1) and 1 / CHANGE < factor / told < CHANGE:
        return known, PaceNews()
    return replace(known, told=factor), PaceNews((change,))


def _delay(known: PaceWatch) -> Delay:
    """Return where most of the additional time goes."""
    pace = known.pace
    assert pace is not None
    best, expected_s = known.best_for(pace), known.expected_s(pace)
    scale, half_s = expected_s / best.step_s, (pace.step_s - expected_s) / 2
    if pace.queued_s - scale * best.queued_s > QUEUED_SHARE * (pace.step_s - expected_s):
        return Delay.PROCESSORS
    if pace.link_s - scale * best.link_s > half_s:
        return Delay.LINKS
    if pace.world_size < best.world_size:
        return Delay.SIZE
    return Delay.DATA if pace.data_s - scale * best.data_s > half_s else Delay.RANKS


def _doubt_links(
    known: PaceWatch, job: JobState, now_s: float
) -> tuple[PaceWatch, tuple[LinksDoubted, ...]]:
    """Ask for a test of the links if it pays off, or say that the last one has not helped."""
    pace, slowdown = known.pace, known.slowdown
    if pace is None or slowdown is None or not slowdown.is_named or slowdown.normal_s is not None:
        return known, ()
    if slowdown.tested is not None:
        generation, step_s = slowdown.tested
        known = replace(known, slowdown=replace(slowdown, tested=None), due_s=now_s)
        has_stayed = generation < known.generation and CHANGE * pace.step_s > step_s
        return known, (LinksDoubted(known.generation, has_stayed=True),) * has_stayed
    if _delay(known) is not Delay.LINKS:
        return known, ()
    cost_s = (TEST_S + job.generation.entry_s) * BACK_OFF**slowdown.num_tests
    if slowdown.lost_s < cost_s:
        due_s = now_s + (cost_s - slowdown.lost_s) / known.lost_share
        return replace(known, due_s=due_s), ()
    tested = known.generation, pace.step_s
    slowdown = replace(slowdown, lost_s=0.0, num_tests=slowdown.num_tests + 1, tested=tested)
    evidence = f"a step took {_ms(pace.step_s)} instead of {_ms(known.expected_s(pace))}"
    return replace(known, slowdown=slowdown), (LinksDoubted(known.generation, evidence),)


def _ms(time_s: float) -> str:
    return f"{1000 * time_s:.0f} ms"
