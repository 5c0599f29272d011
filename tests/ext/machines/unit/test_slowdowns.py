"""Slowdowns as tables: how the ranks spend each step, and what the leader concludes from it."""

import random
import re
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import (
    Config,
    Member,
    Phase,
    Plan,
    ResumeKind,
    ResumePoint,
    Slot,
    Worker,
    runs_of,
)
from resilient.ext.machines.messages import (
    Delay,
    LinksDoubted,
    MachineConfig,
    PaceChanged,
    WorkMeasured,
)
from resilient_run.core.decisions.state import GenerationState, JobState
from resilient_run.ext.machines.speed.slow_ranks import SlowRanks, WorkSummary, WorkTimes, compare
from resilient_run.ext.machines.speed.slowdowns import PaceWatch, watch

BUSY = Path(__file__).with_name("testdata") / "busy_machine.csv"  # see test_slow_ranks.py
ENTRY_S = 10.0


class Job:
    """One rank on each node, whose steps are given. The leader is woken when it asks for it."""

    def __init__(self, num_nodes: int = 3, *, replaces: bool = False) -> None:
        self.ranks, self.pace = SlowRanks(replaces=replaces), PaceWatch()
        self.now_s, self.step, self.generation = 100.0, 0, -1
        self.lines: list[tuple[int, str]] = []
        self.events: list[tuple[int, PaceChanged | LinksDoubted]] = []
        self.enter(num_nodes)

    def enter(self, num_nodes: int) -> None:
        self.generation += 1
        names = [f"n{rank}" for rank in range(num_nodes)]
        members = [Member(rank, Slot(n, 0), Worker(n, rank)) for rank, n in enumerate(names)]
        plan = Plan(self.generation, runs_of(members), ("", 0), ResumePoint(ResumeKind.INITIAL, 0))
        self.state = JobState(
            Config(extras=extras(MachineConfig(node_test_timeout_s=60))),
            phase=Phase.RUNNING,
            plan=plan,
            generation=GenerationState(entry_s=ENTRY_S),
        )
        self.summaries = [WorkSummary() for _ in names]
        for rank, summary in enumerate(self.summaries):
            summary.begin([rank])

    def train(
        self,
        num_steps: int,
        compute_s: float | Callable[[int], float] = 0.4,
        *,
        link_s: float = 0.05,
        data_s: float = 0.0,
        num_samples: int = 8,
        queued_s: float = 0.0,
    ) -> None:
        """Make these steps, or those up to a pause. A function gives the time of each rank."""
        for _ in range(num_steps):
            if self.state.generation.pause_reason:
                return
            ranks = range(len(self.summaries))
            times_s = [compute_s(rank) if callable(compute_s) else compute_s for rank in ranks]
            longest_s = max(times_s)
            self.now_s, self.step = self.now_s + longest_s + link_s + data_s, self.step + 1
            for rank, summary in enumerate(self.summaries):
                wait_s = longest_s - times_s[rank] + link_s
                summary.add(rank, [WorkTimes(data_s, times_s[rank], wait_s, num_samples, queued_s)])
                if works := summary.take(len(ranks), self.now_s):
                    measured = WorkMeasured(f"n{rank}", self.generation, works, self.step)
                    self.ranks = self.ranks.with_summary(measured)
            if self.ranks.unread or (self.pace.due_s or self.now_s + 1) <= self.now_s:
                self._look()

    def _look(self) -> None:
        self.ranks, _ = compare(self.ranks, self.state, self.now_s)
        self.pace, news = watch(self.pace, self.ranks, self.state, self.now_s)
        self.lines += [(self.step, news.line)] * bool(news.line)
        self.events += [(self.step, event) for event in news.events]
        if any(isinstance(event, LinksDoubted) and event.evidence for event in news.events):
            self.state = replace(self.state, generation=GenerationState(pause_reason="a test"))

    def steps_of_doubts(self, *, has_stayed: bool = False) -> list[int]:
        doubts = (pair for pair in self.events if isinstance(pair[1], LinksDoubted))
        return [step for step, doubt in doubts if doubt.has_stayed == has_stayed]


@pytest.mark.parametrize(
    ("change", "delay"),
    [
        ({"link_s": 1.2}, Delay.LINKS),
        ({"data_s": 1.15}, Delay.DATA),
        ({"compute_s": 1.55, "queued_s": 1.15}, Delay.PROCESSORS),
        ({"compute_s": 0.7, "link_s": 0.9, "queued_s": 0.3}, Delay.PROCESSORS),
        ({"compute_s": 0.5, "link_s": 1.1, "queued_s": 0.1}, Delay.LINKS),
    ],
)
def test_a_lasting_slowdown_gets_one_line_and_so_does_its_end(change, delay) -> None:
    job = Job()
    job.train(40)
    job.train(500, **change)
    ((step, line),) = job.lines
    assert step <= 40 + 30
    assert re.search("slowed down.* 1600 ms.* 450 ms", line) and delay.value in line
    ((_, begun),) = job.events
    assert begun.age_s == pytest.approx(1.6 * (step - 40), abs=1.6), "it counts from its first step"
    job.train(40)
    assert "normal: 450 ms" in job.lines[1][1]
    assert job.events[-1][1].step_s == job.events[-1][1].expected_s


@pytest.mark.slow
@pytest.mark.parametrize("factor", [1.1, 1.3, 1.6, 4])
@pytest.mark.parametrize("link_s", [0.0, 0.05, 2.0], ids=["no waits", "short waits", "long waits"])
@pytest.mark.parametrize("has_more_samples", [False, True])
def test_more_work_is_no_slowdown(factor: float, link_s: float, has_more_samples: bool) -> None:
    job = Job(replaces=True)
    job.train(40, link_s=link_s)
    num_samples = round(8 * factor) if has_more_samples else 8
    job.train(100, 0.4 * factor, link_s=link_s * factor, num_samples=num_samples)
    job.train(100, link_s=link_s)
    assert job.events == []


def test_longer_sequences_may_take_longer_to_load_and_hide_no_slow_storage() -> None:
    job = Job()
    job.train(40, 0.33, data_s=0.13)
    job.train(100, 0.4, data_s=0.52)
    assert job.events == []
    job.train(40, 0.4, data_s=1.0)
    assert [Delay.DATA.value in line for _, line in job.lines] == [True]


def test_longer_sequences_may_differ_between_the_ranks() -> None:
    job, lengths = Job(8, replaces=True), random.Random(0)
    job.train(40)
    job.train(500, lambda rank: lengths.uniform(0.6, 1.8))
    assert job.events == []


@pytest.mark.slow
@pytest.mark.parametrize(("num_ranks", "share"), [(2, 0.4), (3, 0.25), (8, 0.1), (64, 0.02)])
def test_single_long_batches_are_no_slowdown_and_hide_no_slow_link(num_ranks, share) -> None:
    job, lengths = Job(num_ranks, replaces=True), random.Random(0)
    job.train(40)
    job.train(500, lambda rank: 1.2 if lengths.random() < share else 0.4)
    assert job.events == []
    job.train(40, lambda rank: 1.2 if lengths.random() < share else 0.4, link_s=2.0)
    assert [Delay.LINKS.value in line for _, line in job.lines] == [True]


# With 64 nodes, each of them holds a new summary back for up to 32 s, which are 20 steps.
STEPS_UNTIL_THE_LINE = [(3, 30), (8, 30), (64, 50)]


@pytest.mark.slow
@pytest.mark.parametrize(("num_ranks", "num_steps"), STEPS_UNTIL_THE_LINE)
@pytest.mark.parametrize("interval", [10, 20])
def test_an_evaluation_on_all_ranks_hides_no_slow_link(num_ranks, num_steps, interval) -> None:
    job = Job(num_ranks)
    for link_s in (0.05, 1.2):
        for _ in range(100 // interval):
            job.train(interval - 1, link_s=link_s)
            job.train(1, 5.0, link_s=link_s)
    ((step, line),) = job.lines
    assert 100 < step <= 100 + num_steps and re.search("1600 ms.* 450 ms", line)


@pytest.mark.slow
@pytest.mark.parametrize(("num_ranks", "num_steps"), STEPS_UNTIL_THE_LINE)
def test_batches_of_all_lengths_hide_no_slow_link(num_ranks: int, num_steps: int) -> None:
    job, lengths = Job(num_ranks), random.Random(0)
    for link_s in (0.05, 1.05):
        job.train(100, lambda rank: lengths.uniform(0.6, 1.8), link_s=link_s)
    ((step, line),) = job.lines
    assert 100 < step <= 100 + num_steps and Delay.LINKS.value in line


def test_rare_pauses_in_short_steps_hide_no_slow_link() -> None:
    job, pauses = Job(2), random.Random(0)
    for link_s in (0.001, 0.011):
        job.train(1000, lambda rank: 0.05 if pauses.random() < 0.01 else 0.005, link_s=link_s)
    assert [Delay.LINKS.value in line for _, line in job.lines] == [True]


def test_a_slowdown_is_found_at_each_amount_of_work() -> None:
    job = Job()
    for compute_s in (0.4, 1.6, 0.8):
        job.train(60, compute_s)
    for compute_s in (0.8, 1.6, 0.4):
        job.train(60, compute_s, link_s=1.0)
        job.train(60, compute_s)
    assert sum("has slowed down" in line for _, line in job.lines) == 3


def test_evaluations_and_short_moments_are_no_slowdown() -> None:
    job = Job(replaces=True)
    for _ in range(20):
        job.train(20)
        job.train(1, lambda rank: 60.0 if rank == 0 else 0.4)
        job.train(20)
        job.train(3, link_s=1.0)
    assert job.events == []


def test_lost_packets_stall_only_some_steps() -> None:
    job = Job(replaces=True)
    job.train(40)
    for step in ("x..x.x..." * 4 + "." * 14) * 4:  # a short calm does not end the slowdown
        job.train(1, link_s=0.65 if step == "x" else 0.05)
    ((_, line),) = job.lines
    assert line.endswith(f"({Delay.LINKS.value})") and job.steps_of_doubts()


def test_frequent_evaluations_of_one_rank_are_no_stalls() -> None:
    job = Job(replaces=True)
    job.train(40)
    for _ in range(50):
        job.train(4)
        job.train(1, lambda rank: 5.0 if rank == 0 else 0.4)
    assert job.events == []


def test_a_lucky_moment_is_not_the_best_pace() -> None:
    job = Job()
    job.train(40, link_s=0.3)
    job.train(10, link_s=0.0)
    job.train(100, link_s=0.3)
    assert job.events == []
    job.train(100, link_s=0.0)
    job.train(100, link_s=0.3)
    assert len(job.lines) == 1


def test_a_slow_rank_counts_at_once_but_has_only_its_own_line() -> None:
    job = Job(replaces=True)
    job.train(40)
    job.train(15, lambda rank: 1.6 if rank == 1 else 0.4)
    ((_, begun),) = job.events
    assert begun.cause == Delay.RANKS.value
    job.train(500, lambda rank: 1.6 if rank == 1 else 0.4)
    job.train(40)
    assert job.lines == job.steps_of_doubts() == []


def test_the_same_batch_on_fewer_ranks_is_a_slowdown() -> None:
    job = Job(4)
    job.train(40)
    job.enter(2)
    job.train(40, 0.8, num_samples=16)
    assert [line.endswith("fewer ranks)") for _, line in job.lines] == [True]


@pytest.mark.slow
@pytest.mark.parametrize("num_nodes", [3, 64, 300])
def test_the_links_are_tested_when_the_loss_exceeds_the_cost(num_nodes: int) -> None:
    job = Job(num_nodes, replaces=True)
    job.train(40, 4.0)
    job.train(100, 4.0, link_s=1.05)  # each step loses 1 s, and a test costs 15 s
    (step,) = job.steps_of_doubts()
    assert 40 + 15 <= step <= 40 + (30 if num_nodes < 100 else 60)
    job.enter(num_nodes)
    job.train(100, 4.0)
    assert job.steps_of_doubts(has_stayed=True) == [] and "back to normal" in job.lines[-1][1]


def test_a_congested_network_is_tested_ever_more_rarely() -> None:
    job = Job(replaces=True)
    job.train(40, 4.0)
    while job.step < 2000:
        job.train(2000 - job.step, 4.0, link_s=1.05)
        job.enter(3)
    assert len(job.lines) == 1
    assert len(job.steps_of_doubts()) == len(job.steps_of_doubts(has_stayed=True)) == 4


def test_the_loss_to_busy_processors_does_not_pay_for_a_test_of_the_links() -> None:
    job = Job(replaces=True)
    job.train(40)
    job.train(200, 0.7, link_s=0.3, queued_s=0.3)
    job.train(100, link_s=0.55)  # each step loses 0.5 s, and a test costs 15 s
    (step,) = job.steps_of_doubts()
    assert step >= 240 + 30


def test_without_the_option_no_link_is_tested() -> None:
    job = Job()
    job.train(40)
    job.train(500, link_s=5.0)
    assert job.lines and not job.steps_of_doubts()


def test_a_busy_machine_is_no_slowdown() -> None:
    job = Job(4, replaces=True)
    for line in BUSY.read_text().split() * 7:
        job.train(1, lambda rank, line=line: int(line.split(",")[rank]) / 1000, link_s=0.002)
    assert job.step >= 2000 and job.steps_of_doubts() == []
