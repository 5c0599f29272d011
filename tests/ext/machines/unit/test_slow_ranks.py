"""Slow ranks as tables: how long each rank works in each step, and who is reported when."""

import re
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.model import (
    Config,
    Member,
    Phase,
    Plan,
    ResumeKind,
    ResumePoint,
    Slot,
    Status,
    Worker,
    runs_of,
)
from resilient.ext.machines.messages import Remedy, WorkMeasured
from resilient_run.core.decisions.roster import WorkerState
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.machines.speed.slow_ranks import (
    SlownessReport,
    SlowRanks,
    WorkSummary,
    WorkTimes,
    compare,
)

BUSY = Path(__file__).with_name("testdata") / "busy_machine.csv"
"""Work of four ranks in milliseconds, a line for each step. A healthy step needs 35 ms. The machine
had two processors, and 20 other processes that wanted one."""

Work = Callable[[int, int], WorkTimes]
"""Returns the step of a rank: `work(rank, step)`."""


def ms(data: float, compute: float, num_samples: int = 16) -> WorkTimes:
    return WorkTimes(data / 1000, compute / 1000, 0.0, num_samples)


class Job:
    """Ranks whose work is given, on one or several nodes. All ranks of a node have new processes in
    each generation."""

    def __init__(
        self,
        *ranks_on: int,
        replaces: bool = False,
        mesh: tuple[int, int, int] | None = None,
        shard_data: bool | int = False,
    ) -> None:
        self.nodes = {f"n{node}": count for node, count in enumerate(ranks_on)}
        self.mesh, self.parallel = mesh, mesh and Parallel(shard_data=shard_data)
        self.has_standby = False
        self.slow_ranks = SlowRanks(replaces=replaces)
        self.config = Config(min_world_size=1)
        self.now_s, self.step, self.num_sent = 100.0, 0, 0
        self.enter(0)

    def enter(self, generation: int) -> None:
        slots = [Slot(node, i) for node, count in self.nodes.items() for i in range(count)]
        self.members = tuple(
            Member(rank, slot, Worker(slot.node, 100 * generation + rank))
            for rank, slot in enumerate(slots)
        )
        plan = Plan(generation, runs_of(self.members), ("", 0), ResumePoint(ResumeKind.INITIAL, 0))
        self.plan = replace(plan, mesh=self.mesh, parallel=self.parallel)
        self.summaries = {node: WorkSummary() for node in self.nodes}
        for node, summary in self.summaries.items():
            summary.begin(self.plan.ranks_on(node))

    def exchange(self, old: str, new: str) -> None:
        """Begin the next generation, in which a new node has the ranks of an old one."""
        self.nodes = {new if node == old else node: count for node, count in self.nodes.items()}
        self.enter(self.plan.generation + 1)

    @property
    def state(self) -> JobState:
        ready = {Worker("standby", 0): WorkerState(Status.READY, Slot("standby", 0))}
        return JobState(
            self.config,
            phase=Phase.RUNNING,
            plan=self.plan,
            nodes={**self.nodes, "standby": 1},
            unranked=ready if self.has_standby else {},
        )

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
                        self.slow_ranks.with_summary(measured), self.state, self.now_s
                    )
                    found += [(number, finding) for finding in findings]
        return found


@pytest.mark.parametrize(
    ("slow", "why"),
    [
        (ms(130, 50), "data loading"),
        (ms(2, 178), "computing"),
    ],
)
def test_a_slow_rank_is_named_once_and_once_when_it_is_normal_again(
    slow: WorkTimes, why: str
) -> None:
    job = Job(4)
    assert job.train(40, lambda *_: ms(2, 50)) == []
    ((after, finding),) = job.train(100, lambda rank, _: slow if rank == 2 else ms(2, 50))
    assert after <= 20
    assert finding == SlownessReport((2,), finding.text, Worker("n0", 2))
    assert re.search(f"rank 2 on n0 is slow: 180 ms .* 52 ms .*{why}", finding.text)
    ((_, finding),) = job.train(100, lambda *_: ms(2, 50))
    assert finding == SlownessReport((2,), finding.text) and "2 on n0 no longer" in finding.text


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
    assert re.fullmatch("rank 0 on n0 is slow: 90 ms .* 50 ms", finding.text)


def test_all_ranks_of_a_slow_node() -> None:
    job = Job(2, 2, 2, replaces=True)
    ((_, finding),) = job.train(200, lambda rank, _: ms(1, 99 if rank in (2, 3) else 49))
    assert re.search(
        "2 and 3 on n1 .*100 ms .* 50 ms .*computing.*machine.*no standby", finding.text
    )
    assert finding.remedy is None  # a new process would run on the same machine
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
        actions.append((finding.ranks, finding.slowest, finding.remedy, finding.exclude))
    assert actions == [
        ((0, 1), Worker("n0", 1), Remedy.NEW_PROCESS, None),
        ((0, 1), Worker("n0", 101), None, Slot("n0", 1)),
    ]


@pytest.mark.parametrize(("min_world_size", "min_nodes"), [(4, 1), (1, 2)])
def test_no_slot_is_excluded_below_the_minimum_of_ranks_or_nodes(min_world_size, min_nodes) -> None:
    job = Job(3, 1, replaces=True)
    job.config = Config(min_world_size=min_world_size, min_nodes=min_nodes)
    for generation in range(2):
        job.enter(generation)
        ((_, finding),) = job.train(40, lambda rank, _: ms(1, 199 if rank == 3 else 49))
        assert finding.exclude is None


def test_a_process_is_not_replaced_twice_within_an_hour() -> None:
    job = Job(4, replaces=True)
    slow = lambda rank, _: ms(1, 99 if rank == 3 else 49)  # noqa: E731
    ((_, finding),) = job.train(40, slow)
    assert finding.remedy is Remedy.NEW_PROCESS
    job.enter(1)
    ((_, finding),) = job.train(40, slow)
    assert finding.remedy is None
    assert "not helped" in finding.text
    job.now_s += 3600
    job.enter(2)
    ((_, finding),) = job.train(40, slow)
    assert finding.remedy is Remedy.NEW_PROCESS


@pytest.mark.parametrize("factor", [0.5, 2])
def test_nobody_is_slow_if_all_ranks_change_together(factor: float) -> None:
    """Many nodes report seldom, so the leader has summaries from before and after the change."""
    job = Job(*[1] * 16)
    assert job.train(100, lambda *_: ms(0, 50)) == []
    assert job.train(200, lambda *_: ms(0, 50 * factor)) == []
    assert job.num_sent > 16


def test_a_slow_node_is_named_although_it_reports_first() -> None:
    ((after, finding),) = Job(1, 1).train(40, lambda rank, _: ms(0, 90 if rank == 0 else 50))
    assert after == 15 and finding.ranks == (0,)


def test_a_rank_that_becomes_slow_is_named_with_its_device() -> None:
    job = Job(2, 2, 2)
    job.train(40, lambda *_: ms(0, 100))
    ((after, finding),) = job.train(40, lambda rank, _: ms(0, 200 if rank == 3 else 100))
    assert after <= 25 and finding.text.startswith("rank 3 on n1 (local rank 1) is slow: 200 ms")


# ---------------------------------------------------------------- pipelines


def test_an_uneven_stage_is_named_once_and_no_machine_is_blamed() -> None:
    job = Job(*[2] * 6, replaces=True, mesh=(3, 2, 2))
    job.has_standby = True
    uneven = lambda rank, _: ms(0, 90 if rank >= 8 else 50)  # noqa: E731
    ((_, finding),) = job.train(100, uneven)
    assert re.search("stage 2 .*uneven: 90 ms .* 50 ms.*fewer layers", finding.text)
    assert finding.remedy is finding.exclude is None
    job.enter(1)
    assert job.train(100, uneven) == []


def test_a_stage_on_one_node_cannot_be_compared() -> None:
    job = Job(2, 2, replaces=True, mesh=(2, 1, 2))
    job.has_standby = True
    ((_, finding),) = job.train(100, lambda rank, _: ms(0, 90 if rank >= 2 else 50))
    assert re.search("stage 1 .*uneven.*check n1", finding.text)
    assert finding.remedy is None


def test_a_rank_is_compared_with_its_own_stage() -> None:
    """Rank 1 has less work than the ranks of the other stage."""
    job = Job(2, 2, mesh=(2, 1, 2))
    found = job.train(100, lambda rank, _: ms(0, (40, 80, 90, 90)[rank]))
    slow, uneven = (finding.text for _, finding in found)
    assert re.fullmatch("rank 1 on n0 is slow: 80 ms .*stage 0 .*40 ms", slow)
    assert re.match("stage 1 .*uneven", uneven)


# ---------------------------------------------------------------- standby nodes


def first_remedy(job: Job, *slow: int) -> Remedy | None:
    """Return the remedy for these slow ranks."""
    for _ in range(100):
        for _, finding in job.train(1, lambda rank, _: ms(1, 199 if rank in slow else 49)):
            assert finding.ranks == slow and finding.exclude is None
            return finding.remedy
    raise AssertionError("nobody was reported")


@pytest.mark.parametrize(
    ("mesh", "shard_data", "slow", "remedy"),
    [
        (None, False, (3,), Remedy.NEW_PROCESS),
        (None, False, (2, 3), Remedy.OTHER_NODE),
        ((1, 4, 1), True, (3,), Remedy.OTHER_NODE),
        ((1, 4, 1), 2, (3,), Remedy.NEW_PROCESS),
        ((1, 2, 2), False, (3,), Remedy.NEW_PROCESS),
        ((2, 1, 2), False, (3,), Remedy.OTHER_NODE),
    ],
    ids=["DDP", "a whole node", "FSDP2", "HSDP", "replicas of a mesh", "one replica"],
)
def test_a_new_process_comes_first_if_the_rank_has_a_replica(
    mesh, shard_data, slow, remedy
) -> None:
    job = Job(2, 2, replaces=True, mesh=mesh, shard_data=shard_data)
    job.has_standby = True
    assert first_remedy(job, *slow) is remedy


def test_the_job_stops_swapping_if_the_slowness_follows_the_rank() -> None:
    job = Job(2, 2, replaces=True)
    job.has_standby = True
    assert first_remedy(job, 3) is Remedy.NEW_PROCESS
    job.enter(1)
    assert first_remedy(job, 3) is Remedy.OTHER_NODE
    job.exchange("n1", "n2")
    ((_, finding),) = job.train(400, lambda rank, _: ms(1, 199 if rank == 3 else 49))
    assert finding.has_followed and finding.remedy is finding.exclude is None
    assert re.search("on n1, too.*its work", finding.text)
    job.now_s += 1e6
    job.enter(3)
    ((_, finding),) = job.train(400, lambda rank, _: ms(1, 199 if rank == 3 else 49))
    assert finding.has_followed and finding.remedy is None


def test_a_standby_node_that_comes_later_is_tried_once() -> None:
    job = Job(2, 2, replaces=True, mesh=(1, 4, 1), shard_data=True)
    assert first_remedy(job, 3) is None
    job.has_standby = True
    job.now_s += 60
    assert first_remedy(job, 3) is Remedy.OTHER_NODE
    job.enter(1)  # the standby node could not take over
    assert first_remedy(job, 3) is None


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
