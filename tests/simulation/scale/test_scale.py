"""An event costs as much as it is large. These tests count the work at two sizes of a job."""

import tracemalloc
from collections.abc import Callable, Sequence
from itertools import chain

import pytest

from resilient_run.core.decisions.cluster import leader
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.ext.machines.speed import slow_ranks
from tests.simulation.scale.allocations import counting_bytes
from tests.simulation.scale.large_job import LargeJob
from tests.simulation.scale.large_restore import SHAPES, LargeRestore
from tests.simulation.scale.lines import counting_lines

SMALL, LARGE = 40, 160
BEGINNING = ("start", "send_summaries", "kill_rank", "lose_rack")
ENDS = {"FSDP2": ("fail_everywhere", "change_leader", "stop"), "HSDP": ("finish",)}


def work_by_event(num_nodes: int, layout: str) -> dict[str, tuple[float, int, int]]:
    """Return for each thing that happens how many lines of Python the leader runs, how many
    states the coordinator returns, and how many records are written."""
    with counting_lines() as count:
        job, found = LargeJob(num_nodes, layout, count), {}
        job.num_portions = 3
        for name in *BEGINNING, *ENDS[layout]:
            job.spent, job.num_states, num_before = 0, 0, len(job.records)
            getattr(job, name)()
            found[name] = job.spent, job.num_states, len(job.records) - num_before
    return found


@pytest.mark.slow
@pytest.mark.parametrize("layout", ENDS)
def test_the_work_of_the_leader_grows_linearly(layout: str) -> None:
    small, large = (work_by_event(num_nodes, layout) for num_nodes in (SMALL, LARGE))
    growth = {name: round(large[name][0] / small[name][0], 1) for name in small}
    assert max(growth.values()) <= 1.1 * LARGE / SMALL, growth
    # Each state takes time for all nodes, so their number must not grow at all.
    assert not [name for name in small if large[name][1] > small[name][1]], (small, large)
    # The same holds for the records, because each of them costs all nodes a message.
    assert not [name for name in small if large[name][2] > small[name][2]], (small, large)


class ProbedJob(LargeJob):
    """A job that finds out how many bytes the leader allocates for 12 more nodes in a batch.

    The work that a batch causes once is not in this difference. A copy for each report is.
    """

    num_slots, num_portions = 4, 3

    def __init__(self, num_nodes: int) -> None:
        super().__init__(num_nodes, "FSDP2", lambda: 0)
        self.extra_bytes: dict[str, int] = {}
        self._name = ""

    def probe(self, *happenings: Callable[[], None]) -> None:
        for happen in happenings:
            self._name = happen.__name__
            happen()

    def feed_portion(self, portion: int, parts: Sequence[Sequence[ch.Reported]]) -> None:
        if portion == 1 and len(parts) >= 16:
            self._bytes_of(parts[:4])  # this fills the caches of the plan
            extra = self._bytes_of(parts[:16]) - self._bytes_of(parts[:4])
            self.extra_bytes.setdefault(f"{self._name}: {type(parts[0][-1].event).__name__}", extra)
        super().feed_portion(portion, parts)

    def _bytes_of(self, parts: Sequence[Sequence[ch.Reported]]) -> int:
        batch = leader.ChangeBatch(tuple(chain(*parts)))
        with counting_bytes() as count:
            leader.step(self.state, batch, self.now_s)
            return count()


@pytest.mark.slow
def test_a_further_report_allocates_no_more_in_a_larger_job() -> None:
    small, large = ProbedJob(60), ProbedJob(1200)
    for job in small, large:
        job.probe(job.start, job.fail_everywhere, job.change_leader, job.stop)
    assert small.extra_bytes.keys() == large.extra_bytes.keys()
    growth = {name: round(large.extra_bytes[name] / n, 1) for name, n in small.extra_bytes.items()}
    assert max(growth.values()) <= 1.5, growth


def test_the_bookkeeping_of_a_restore_grows_linearly() -> None:
    found = []
    for size in 8 * SMALL, 8 * LARGE:
        restore, lines = LargeRestore(size), {}
        for part in restore.parts:
            with counting_lines() as count:
                part()
            lines[part.__name__] = count()
        found.append(lines)
    growth = {name: round(found[1][name] / found[0][name], 1) for name in found[0]}
    assert max(growth.values()) <= 1.1 * LARGE / SMALL, growth
    per_rank = (sum(found[1].values()) - sum(found[0].values())) / (8 * LARGE - 8 * SMALL)
    assert per_rank < len(SHAPES), "no part goes through all tensors for each rank"


def test_the_bookkeeping_of_a_restore_takes_few_bytes_for_each_rank() -> None:
    """At 32,000 ranks, 20 MB are 625 bytes for each rank."""
    peaks = []
    for size in 8 * SMALL, 8 * SMALL, 16 * LARGE:  # the first run fills the caches of Python
        restore = LargeRestore(size)
        tracemalloc.start()
        try:
            for part in restore.parts:
                part()
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
    assert (peaks[2] - peaks[1]) / (16 * LARGE - 8 * SMALL) < 625


def test_a_comparison_on_the_timer_finds_a_slow_rank() -> None:
    job = LargeJob(LARGE, "FSDP2", lambda: 0)
    job.start()
    job.send_summaries(slow_rank=777)
    assert [finding.ranks for finding in job.findings] == [(777,)]


def test_a_node_of_a_very_large_job_soon_tells_of_a_slow_rank() -> None:
    summary, sent_s = slow_ranks.WorkSummary(), []
    summary.begin([0])
    for now_s in range(0, 3600, 5):
        compute_s = 8.0 if 1000 <= now_s < 1600 else 4.0
        summary.add(0, [slow_ranks.WorkTimes(0.0, compute_s, 1.0, 4)])
        sent_s += [(now_s, work.low_s) for work in summary.take(12_000, now_s)]
    slow_from_s = min(now_s for now_s, low_s in sent_s if low_s == 8)
    assert slow_from_s < 1200 and len(sent_s) < 8, sent_s
