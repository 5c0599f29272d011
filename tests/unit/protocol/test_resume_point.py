"""The cut where the state is sharded: tables, and every interleaving of a small protocol."""

import itertools
import random

import pytest

from resilient.core.protocol import resume_point
from resilient.core.protocol.model import (
    Group,
    ResumeKind,
    ResumePoint,
    SourceName,
    StateCopy,
    Version,
)
from resilient.core.protocol.ranks import from_ranks
from resilient.core.protocol.resume_point import alone


def held(*told: str) -> list[Group]:
    """By rank: "0/2:41,40" holds steps 41 and 40 of shard 0 of 2."""
    groups = []
    for rank, text in enumerate(told):
        part, _, steps = text.partition(":")
        shard, _, num_shards = part.partition("/")
        state_copies = tuple(
            StateCopy(int(s), shard=int(shard), num_shards=int(num_shards))
            for s in steps.split(",")
            if s
        )
        groups.append(alone(rank, state_copies))
    return groups


@pytest.mark.parametrize(
    ("told", "step", "source_ranks"),
    [
        (["0/2:40", "1/2:40"], 40, (0, 1)),
        (["0/2:41,40", "1/2:40"], 40, (0, 1)),
        (["0/3:41", "1/3:40", "2/3:40"], None, ()),
        (["0/3:41,40", "1/3:40", "2/3:40"], 40, (0, 1, 2)),
        (["0/2:41,40", "1/2:39"], None, ()),
        (["0/2:40", "1/2:41", "0/2:41"], 41, (1, 2)),  # the replica gives it
        (["0/2:41"], None, ()),
        (["0/1:41", "0/1:40"], 41, (0,)),
        (["0/2:41", "2/2:41"], None, ()),  # no such shard
    ],
)
def test_the_newest_step_that_is_whole(
    told: list[str], step: int | None, source_ranks: tuple[int, ...]
) -> None:
    found = resume_point.newest_resume_point(held(*told), committed_step=41, durable_step=None)
    expected = None if step is None else ResumePoint.in_memory(step, source_ranks)
    assert found == expected


def test_a_lost_shard_is_named() -> None:
    told = held("0/3:41,40", "2/3:41", "2/3:40")
    assert resume_point.lost_shards(told) == ((1,), 3)
    found = resume_point.newest_resume_point(told, committed_step=41, durable_step=30)
    assert found == ResumePoint(ResumeKind.DURABLE, 30, lost=((1, 1),), num_shards=3)
    assert resume_point.lost_shards([]) == ((), 1)
    assert resume_point.lost_text((1,), 3) == "shard 1 of 3 is lost"
    assert resume_point.lost_text((0, 2), 3) == "shards 0, 2 of 3 are lost"


def test_a_shard_that_is_a_step_behind_is_not_lost() -> None:
    assert resume_point.lost_shards(held("0/3:40", "2/3:41,40")) == ((1,), 3)
    assert resume_point.lost_shards(held("0/3:39", "1/3:41", "2/3:41,40")) == ((0,), 3)


def test_the_state_of_a_worker_is_never_mixed_with_a_memory_checkpoint() -> None:
    for live_step, expected in ((7, (8, (0,))), (8, (8, (1,)))):
        groups = [alone(0, (StateCopy(8, "memory"),)), alone(1, (StateCopy(live_step),))]
        point = resume_point.newest_resume_point(groups, committed_step=8, durable_step=None)
        assert point == ResumePoint.in_memory(*expected)


class Protocol:
    """Ranks of one shard each that compute and step, and are interrupted anywhere.

    A rank moves from "computes" to "has sent" its gradients, to the optimizer step when all ranks
    have sent theirs, and to the commit. It keeps the state before a step until it makes the next.
    """

    def __init__(self, num_ranks: int) -> None:
        self.num_ranks = num_ranks
        self.step = [0] * num_ranks
        self.stage = ["computes"] * num_ranks

    def may_move(self, rank: int) -> bool:
        if self.stage[rank] == "computes":  # its collectives need that nobody is behind
            return min(self.step) == self.step[rank]
        if self.stage[rank] == "has sent":
            return all(
                step > self.step[rank] or stage != "computes"
                for step, stage in zip(self.step, self.stage, strict=True)
            )
        return True

    def move(self, rank: int) -> None:
        after = {"computes": "has sent", "has sent": "steps", "steps": "computes"}
        self.stage[rank] = after[self.stage[rank]]
        if self.stage[rank] == "computes":
            self.step[rank] += 1

    def state_copies(self, rank: int) -> tuple[StateCopy, ...]:
        step, stage = self.step[rank], self.stage[rank]
        part = (0, rank, self.num_ranks)
        if stage == "steps":  # cut in its middle
            return (StateCopy(step, "copy", *part),)
        found = [StateCopy(step, "live", *part)]
        if step:
            found.append(StateCopy(step - 1, "copy", *part))
        return tuple(found)


@pytest.mark.parametrize("num_ranks", [2, 3, 5])
def test_an_interruption_repeats_at_most_one_step(num_ranks: int) -> None:
    num_repeated = set()
    for seed in range(300):
        draw = random.Random(seed)
        protocol = Protocol(num_ranks)
        for _ in range(draw.randrange(40)):
            able = [rank for rank in range(num_ranks) if protocol.may_move(rank)]
            protocol.move(draw.choice(able))
        told = [alone(rank, protocol.state_copies(rank)) for rank in range(num_ranks)]
        newest = max(protocol.step)
        found = resume_point.newest_resume_point(told, committed_step=newest, durable_step=None)
        assert found == ResumePoint.in_memory(min(protocol.step), tuple(range(num_ranks)))
        num_repeated.add(newest - found.step)
    assert num_repeated == {0, 1}


def test_against_a_search_through_all_steps() -> None:
    for told in itertools.product([("41", "40"), ("41",), ("40",), ()], repeat=3):
        groups = held(*(f"{rank}/3:{','.join(steps)}" for rank, steps in enumerate(told)))
        whole = [step for step in (40, 41) if all(str(step) in steps for steps in told)]
        found = resume_point.choose_copies(groups)
        assert (found.step if found else None) == max(whole, default=None), told


def label(shard: int, source: SourceName = "live", num_sections: int = 0) -> StateCopy:
    return StateCopy(8, source, 1, shard, 2, 7, num_sections)


IN_MEMORY = label(0, "memory"), label(1, "memory")


@pytest.mark.parametrize(
    ("told", "givers"),
    [
        pytest.param(
            [(label(0), *IN_MEMORY), (label(1), *IN_MEMORY)],
            [{0: label(0)}, {1: label(1)}],
            id="no checkpoint is read if the processes have everything",
        ),
        pytest.param(
            [(label(0), *IN_MEMORY), ()],
            [{0: IN_MEMORY[0]}, {0: IN_MEMORY[1]}],
            id="a checkpoint that is needed gives all its shards",
        ),
        pytest.param(
            [(label(0), IN_MEMORY[1]), ()],
            [{0: label(0)}, {0: IN_MEMORY[1]}],
            id="a process gives the shard that the checkpoint lacks",
        ),
        pytest.param(
            [(label(0, "live", 1), IN_MEMORY[1]), ()],
            None,
            id="a shard with a section is not mixed with one without it",
        ),
        pytest.param(
            [(label(0, "memory", 1), label(1, "memory", 1), *IN_MEMORY)],
            [{0: label(0, "memory", 1)}, {0: label(1, "memory", 1)}],
            id="of two checkpoints of a step, the one after the section is read",
        ),
        pytest.param(
            [(label(0), label(0, "copy")), (label(0, "copy"), label(1))],
            [{0: label(0), 1: label(0, "copy")}, {1: label(1)}],
            id="a process keeps its own tensors",
        ),
    ],
)
def test_the_copies_that_belong_together_are_chosen(told, givers) -> None:
    choice = resume_point.choose_copies(alone(rank, its) for rank, its in enumerate(told))
    assert (choice and [choice.givers(shard) for shard in range(2)]) == givers


def test_a_repeated_step_does_not_come_from_the_branch_that_was_given_up() -> None:
    point = ResumePoint(ResumeKind.MEMORY, 8, first_generation=2)
    found = [point.is_in(StateCopy(8, generation=generation)) for generation in (1, 2, 3)]
    assert found == [False, True, True]


def test_any_copies_give_the_newest_whole_version_from_the_nearest_places() -> None:
    def whole(copies: list[StateCopy]) -> list[Version]:
        there = {(its.version, its.sharding_id, its.shard) for its in copies}
        return [
            its.version
            for its in copies
            if all((its.version, its.sharding_id, i) in there for i in range(its.num_shards))
        ]

    for seed in range(2000):
        draw, groups = random.Random(seed), []
        for _ in range(draw.randrange(20)):
            step, num_sections, generation = (draw.randrange(2) for _ in range(3))
            size, source = draw.choice([2, 3]), draw.choice(["live", "copy", "memory"])
            shard = draw.randrange(size), size, size
            its = StateCopy(step, source, generation, *shard, num_sections)
            groups.append((tuple(sorted(draw.choices(range(3), k=2))), (its,)))
        copies, choice = [its for _, (its,) in groups], resume_point.choose_copies(groups)
        assert (choice and choice.version) == max(whole(copies), default=None), seed
        if choice is None:
            continue
        in_processes = whole([its for its in copies if its.source != "memory"])
        assert (choice.distance == 0) == (choice.version in in_processes), seed
        # The ranks see only the copies of the resume point, in another order.
        point = resume_point.newest_resume_point(groups, committed_step=1, durable_step=None)
        again = resume_point.choose_copies(its for its in groups[::-1] if point.is_in(its[1][0]))
        shards = range(choice.num_shards)
        assert all(again.givers(shard) == choice.givers(shard) for shard in shards), seed


def test_runs_of_shards_say_the_same_as_a_label_for_each_rank() -> None:
    num_spread = 0
    for seed in range(1000):
        draw = random.Random(seed)
        size, period = draw.randrange(1, 24), draw.randrange(1, 12)
        by_rank = {
            rank: (
                StateCopy(8 + (draw.random() < 0.05), "live", 1, rank % period, period, 7),
                *[StateCopy(7, "copy", 1, rank // period % period, period, 7)] * (seed % 2),
            )
            for rank in range(size)
            if draw.random() < 0.9
        }
        groups = resume_point.groups_of(by_rank.items())
        num_spread += any(label.is_spread for _, copies in groups for label in copies)
        gone = draw.sample(range(size), draw.randrange(size) // 3)
        groups = resume_point.without_ranks(groups, from_ranks(gone))
        for rank in range(size):
            expected = () if rank in gone else by_rank.get(rank, ())
            assert resume_point.copies_of(groups, (rank, rank)) == expected, seed
        shift = draw.randrange(size)
        new_ranks = [(rank + shift) % size if draw.random() < 0.9 else None for rank in range(size)]
        moved = ((new_ranks[rank], by_rank[rank]) for rank in by_rank.keys() - gone)
        single = [alone(rank, copies) for rank, copies in moved if rank is not None]
        compact = resume_point.renumbered(groups, new_ranks)
        assert resume_point.lost_shards(compact) == resume_point.lost_shards(single), seed
        found, expected = map(resume_point.choose_copies, (compact, single))
        assert (found and found.version) == (expected and expected.version), seed
        if found is not None:
            shards, low = range(period), draw.randrange(size)
            assert [*map(found.givers, shards)] == [*map(expected.givers, shards)], seed
            holders = {shard: [*expected.givers(shard)] for shard in shards}
            lacking = {shard: ranks for shard, ranks in holders.items() if ranks[0] > low}
            assert (found.holders(), found.holders(low)) == (holders, lacking), seed
    assert num_spread > 500


def test_a_node_reports_one_label_for_each_run_of_shards() -> None:
    labels = [
        StateCopy(step, "memory", 1, shard, 9, 7) for step in (8, 4) for shard in (3, 0, 4, 1)
    ]
    runs = resume_point.in_runs(labels)
    assert [(run.step, [*run.shards]) for run in runs] == [
        *[(8, [0, 1]), (8, [3, 4])],
        *[(4, [0, 1]), (4, [3, 4])],
    ]
    assert {run.of_shard(shard) for run in runs for shard in run.shards} == set(labels)
