"""Slow ranks as tables: how long each rank works in each step, and who is reported when."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from resilient.control.events import WorkMeasured
from resilient.control.job.slow_ranks import (
    SlownessReport,
    SlowRanks,
    WorkSummary,
    WorkTimes,
    compare,
)
from resilient.control.model import Member, Plan, ResumeKind, ResumePoint, Slot, Worker, runs_of

BUSY = Path(__file__).with_name("testdata") / "busy_machine.csv"
"""Work of four ranks in milliseconds, a line for each step. A healthy step needs 35 ms. The machine
had two processors, and 20 other processes that wanted one."""

Work = Callable[[int, int], WorkTimes]
"""Returns the step of a rank: `work(rank, step)`."""


def ms(data: float, compute: float, num_samples: int = 16) -> WorkTimes:
    return WorkTimes(data / 1000, compute / 1000, 0.0, num_samples)


class Job:
    """Ranks whose work is given, on one or several nodes."""

    def __init__(self, *ranks_on: int, replaces: bool = False) -> None:
        slots = [Slot(f"n{node}", i) for node, count in enumerate(ranks_on) for i in range(count)]
        self.members = tuple(
            Member(rank, slot, Worker(slot.node, rank)) for rank, slot in enumerate(slots)
        )
        self.summaries = {f"n{node}": WorkSummary() for node in range(len(ranks_on))}
        self.slow_ranks = SlowRanks(replaces=replaces)
        self.min_world_size = 1
        self.now_s, self.step, self.num_sent = 100.0, 0, 0
        self.enter(0)

    def enter(self, generation: int) -> None:
        self.plan = Plan(
            generation, runs_of(self.members), ("", 0), ResumePoint(ResumeKind.INITIAL, 0)
        )
        for node, summary in self.summaries.items():
            summary.begin(self.plan.ranks_on(node))

    def train(self, num_steps: int, work: Work) -> list[tuple[int, SlownessReport]]:
        """Return what is found, and after how many of these steps."""
        found = []
        for number in range(1, num_steps + 1):
            steps = [work(rank, self.step) for rank in range(len(self.members))]
            length_s = max(step.data_s + step.compute_s for step in steps)
            self.step += 1
            self.now_s += length_s
            for node, summary in self.summaries.items():
                for rank in self.plan.ranks_on(node):
                    wait_s = length_s - steps[rank].data_s - steps[rank].compute_s
                    summary.add(rank, [steps[rank]._replace(wait_s=wait_s)])
                ranks = summary.take(len(self.summaries), self.now_s)
                if ranks:
                    self.num_sent += 1
                    measured = WorkMeasured(node, self.plan.generation, ranks)
                    self.slow_ranks, findings = compare(
                        self.slow_ranks, measured, self.plan, self.now_s, self.min_world_size
                    )
                    found += [(number, finding) for finding in findings]
        return found


@pytest.mark.parametrize(
    ("slow", "why"),
    [
        (ms(130, 50), "180 ms of work in a step, the other ranks need 52 ms (mostly data loading)"),
        (ms(2, 178), "180 ms of work in a step, the other ranks need 52 ms (mostly computing)"),
    ],
)
def test_a_slow_rank_is_named_once_and_once_when_it_is_normal_again(
    slow: WorkTimes, why: str
) -> None:
    job = Job(4)
    assert job.train(40, lambda *_: ms(2, 50)) == []
    ((after, finding),) = job.train(100, lambda rank, _: slow if rank == 2 else ms(2, 50))
    assert after <= 20
    assert finding == SlownessReport((2,), True, f"rank 2 on n0 is slow: {why}", ())
    ((_, finding),) = job.train(100, lambda *_: ms(2, 50))
    assert finding == SlownessReport(
        (2,), False, "rank 2 on n0 no longer slows down the other ranks", ()
    )


@pytest.mark.parametrize(
    "work",
    [
        lambda rank, step: ms(50, 2) if rank == 1 else ms(2, 50),
        lambda rank, step: ms(2, 20 * (3 - rank // 2), 16 * (3 - rank // 2)),
        lambda rank, step: ms(2, 5000 if rank == 0 and step % 10 == 9 else 50),
        lambda rank, step: ms(2, 50 + 100 * ((step + rank) % 2)),
        lambda rank, step: ms(0, 1 + 2 * rank),
        lambda rank, step: ms(2, 50 + 3 * rank),
    ],
    ids=[
        "one rank waits for data while the others compute",
        "the ranks have different numbers of samples",
        "rank 0 evaluates or writes a checkpoint after each tenth step",
        "the batches differ",
        "all steps are short",
        "the ranks differ a little",
    ],
)
def test_nobody_is_slow(work: Work) -> None:
    assert Job(4).train(200, work) == []


def test_the_slower_one_of_two_ranks() -> None:
    ((_, finding),) = Job(2).train(60, lambda rank, _: ms(0, 90 if rank == 0 else 50))
    # The script does not use a loader of the job, so nobody knows how long the data took.
    assert finding.text == (
        "rank 0 on n0 is slow: 90 ms of work in a step, the other ranks need 50 ms"
    )


def test_all_ranks_of_a_slow_node() -> None:
    job = Job(2, 2, 2, replaces=True)
    ((_, finding),) = job.train(200, lambda rank, _: ms(1, 99 if rank in (2, 3) else 49))
    assert finding.text == (
        "ranks 2 and 3 on n1 are slow: 100 ms of work in a step, the other ranks need 50 ms "
        "(mostly computing; 2 ranks of this node are slow, so check the machine)"
    )
    assert not finding.replace  # a new process would run on the same machine
    assert job.num_sent == 3  # one for each node, because nothing has changed


@pytest.mark.parametrize("has_helped", [False, True])
def test_a_second_slot_is_excluded_only_if_the_first_exclusion_has_helped(has_helped: bool) -> None:
    job = Job(4, replaces=True)
    excluded = []
    for generation in range(4):
        job.enter(generation)
        if generation == 2 and has_helped:
            assert not job.train(40, lambda *_: ms(1, 49))
        (_, finding), *_ = job.train(40, lambda rank, _: ms(1, 199 if rank == 3 else 49))
        excluded.append(finding.exclude)
    assert excluded == [None, Slot("n0", 3), None, Slot("n0", 3) if has_helped else None]


def test_the_slowest_of_several_slow_ranks_is_replaced_and_excluded() -> None:
    job, actions = Job(8, replaces=True), []
    for generation in range(2):
        job.enter(generation)
        (_, finding), *_ = job.train(40, lambda rank, _: ms(1, {0: 69, 1: 499}.get(rank, 49)))
        actions.append((finding.replace, finding.exclude))
    assert actions == [((Worker("n0", 1),), None), ((), Slot("n0", 1))]


def test_no_slot_is_excluded_below_the_minimum_number_of_ranks() -> None:
    job = Job(4, replaces=True)
    job.min_world_size = 4
    for generation in range(2):
        job.enter(generation)
        ((_, finding),) = job.train(40, lambda rank, _: ms(1, 199 if rank == 3 else 49))
        assert finding.exclude is None


def test_a_process_is_not_replaced_twice_within_an_hour() -> None:
    job = Job(4, replaces=True)
    slow = lambda rank, _: ms(1, 99 if rank == 3 else 49)  # noqa: E731
    ((_, finding),) = job.train(40, slow)
    assert finding.replace == (Worker("n0", 3),)
    job.enter(1)
    ((_, finding),) = job.train(40, slow)
    assert not finding.replace
    assert finding.text.endswith("(mostly computing; a new process has not helped)")
    job.now_s += 3600
    job.enter(2)
    ((_, finding),) = job.train(40, slow)
    assert finding.replace == (Worker("n0", 3),)


def test_on_a_busy_machine() -> None:
    lines = [list(map(int, line.split(","))) for line in BUSY.read_text().split()]
    assert Job(4).train(len(lines), lambda rank, step: ms(0, lines[step][rank])) == []
    for begin in range(20, len(lines) - 20, 20):
        job, slow_rank = Job(4), begin // 20 % 4
        job.step = begin - 20

        def work(rank: int, step: int, begin: int = begin, slow: int = slow_rank) -> WorkTimes:
            return ms(0, lines[step][rank] + 130 * (rank == slow and step >= begin))

        assert job.train(20, work) == []
        ((_, finding),) = job.train(20, work)
        assert finding.ranks == (slow_rank,)
