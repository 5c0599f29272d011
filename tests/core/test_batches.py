"""Every sample exactly once, in an order no world size can change."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from resilient.core.batches import BatchSchedule, epoch_seed, microbatch_seed, mix
from resilient.errors import ConfigError
from tests.forms import examples


@st.composite
def schedules(draw: st.DrawFn) -> BatchSchedule:
    num_microbatches = draw(st.integers(1, 6))
    global_batch_size = num_microbatches * draw(st.integers(1, 5))
    drop_last = draw(st.booleans())
    least = global_batch_size if drop_last else 1
    return BatchSchedule(
        num_samples=draw(st.integers(least, 70 + least)),
        global_batch_size=global_batch_size,
        num_microbatches=num_microbatches,
        epochs=draw(st.integers(1, 4)),
        drop_last=drop_last,
    )


def positions(
    schedule: BatchSchedule, step: int, rank: int, world_size: int
) -> list[tuple[int, int]]:
    span = schedule.batch(step)
    return [
        (span.epoch, position)
        for microbatch in schedule.microbatches(span, rank, world_size)
        for position in range(microbatch.start, microbatch.stop)
    ]


@examples(60, 300, schedules(), st.data())
def test_every_sample_exactly_once_through_changes_of_the_world(
    schedule: BatchSchedule, data: st.DataObject
):
    schedule.check()
    seen: list[tuple[int, int]] = []
    for step in range(schedule.num_steps):
        world_size = data.draw(st.integers(1, 8), label=f"world size of step {step}")
        batch: list[tuple[int, int]] = []
        for rank in range(world_size):
            batch += positions(schedule, step, rank, world_size)
        span = schedule.batch(step)
        assert sorted(batch) == [(span.epoch, p) for p in range(span.start, span.stop)]
        seen += batch
    per_epoch = schedule.num_samples
    if schedule.drop_last:
        per_epoch -= schedule.num_samples % schedule.global_batch_size
    assert sorted(seen) == [(e, p) for e in range(schedule.epochs or 0) for p in range(per_epoch)]


@examples(
    60,
    300,
    schedules(),
    st.integers(1, 4),
    st.integers(1, 9),
    st.sampled_from([(1, None), (1, 1), (1, 3), (2, None), (2, 4), (2, 7)]),
    st.lists(st.floats(0.01, 10), max_size=9),
)
def test_ranks_with_as_many_microbatches_each_weigh_every_sample_once(
    schedule: BatchSchedule,
    per_rank: int,
    world_size: int,
    limits: tuple[int, int | None],
    times_s: list[float],
):
    """Each rank runs the same number of backwards, and none on too few or too many samples.

    The same holds after the samples were divided by the speed of the ranks.
    """
    least, most = limits
    schedule = replace(schedule, per_rank=per_rank, min_microbatch=least, max_microbatch=most)
    if times_s:
        world_size = len(times_s)
        schedule = schedule.rebalance(times_s).rebalance(times_s[::-1])
    num_microbatches = schedule.num_microbatches_per_rank(world_size)
    assert num_microbatches == per_rank if most is None else num_microbatches >= per_rank
    for step in range(schedule.num_steps):
        span = schedule.batch(step)
        weights = dict.fromkeys(range(span.start, span.stop), 0.0)
        shares = []
        for rank in range(world_size):
            microbatches = schedule.microbatches(span, rank, world_size)
            assert [microbatch.number for microbatch in microbatches] == [
                rank * num_microbatches + i for i in range(num_microbatches)
            ]
            assert all(
                microbatch.stop - microbatch.start <= (most or 999) for microbatch in microbatches
            )
            assert all(
                microbatch.stop - microbatch.start >= min(least, span.num_samples)
                for microbatch in microbatches
            )
            shares.append(sum(microbatch.num_samples for microbatch in microbatches))
            for microbatch in microbatches:
                for position in range(microbatch.start, microbatch.stop):
                    weights[position] += microbatch.num_samples / (
                        microbatch.stop - microbatch.start
                    )
        assert all(abs(weight - 1) < 1e-9 for weight in weights.values())
        if span.num_samples >= least * world_size and not schedule.shares:
            assert max(shares) - min(shares) < 1 + 1e-9


def test_a_slow_rank_gets_fewer_samples_until_all_ranks_need_the_same_time():
    schedule = BatchSchedule(1000, 128, 1, per_rank=1, min_microbatch=2)
    speeds, fixed_s = [100, 100, 50, 100], 0.05  # samples in a second, and time without them
    shares = (32, 32, 32, 32)
    for _ in range(8):
        schedule = schedule.rebalance(
            [fixed_s + share / speed for share, speed in zip(shares, speeds, strict=True)]
        )
        shares = schedule.shares
    assert sum(shares) == 128 and 18 <= shares[2] <= 20 and max(shares) - min(shares[:2]) <= 1
    assert schedule.rebalance([0.1, 0.1, 0.102, 0.1]) is schedule  # this would gain too little
    schedule = replace(schedule, shares=())
    assert schedule.rebalance([0.1, 1]).shares == (96, 32)  # more might not fit into the memory
    limited = replace(schedule, max_microbatch=70).rebalance([0.1, 1])
    assert limited.shares == (70, 58)


@examples(60, 300, schedules(), st.integers(1, 9))
def test_every_rank_reads_in_each_batch_of_an_evaluation(schedule: BatchSchedule, world_size: int):
    schedule = replace(schedule, per_rank=1, min_last=world_size, epochs=1, drop_last=False)
    seen: list[int] = []
    for step in range(schedule.num_steps):
        span = schedule.batch(step)
        assert span.num_samples <= schedule.global_batch_size
        for rank in range(world_size):
            (microbatch,) = schedule.microbatches(span, rank, world_size)
            assert microbatch.stop > microbatch.start
            if microbatch.num_samples:
                seen += range(microbatch.start, microbatch.stop)
            else:
                assert schedule.global_batch_size < 2 * world_size or schedule.num_steps == 1
    assert seen == list(range(schedule.num_samples))


@examples(40, 200, schedules(), st.integers(1, 9), st.integers(1, 9))
def test_a_microbatch_holds_the_same_samples_in_every_world(
    schedule: BatchSchedule, one: int, other: int
):
    for step in range(schedule.num_steps):
        span = schedule.batch(step)

        def assigned(world_size: int, span=span) -> list:
            return sorted(
                p
                for rank in range(world_size)
                for p in schedule.microbatches(span, rank, world_size)
            )

        assert assigned(one) == assigned(other)
        assert [microbatch.number for microbatch in assigned(one)] == list(
            range(schedule.num_microbatches_of(span))
        )
        assert all(
            0 < microbatch.num_samples <= schedule.microbatch_size for microbatch in assigned(one)
        )
        assert all(
            microbatch.num_samples == schedule.microbatch_size for microbatch in assigned(one)[:-1]
        )


def test_rank_zero_always_has_a_microbatch_and_microbatches_are_spread_evenly():
    schedule = BatchSchedule(
        num_samples=64, global_batch_size=12, num_microbatches=6, drop_last=False
    )
    for step in range(schedule.num_steps):
        span = schedule.batch(step)
        for world_size in range(1, 10):
            counts = [
                len(schedule.microbatches(span, rank, world_size)) for rank in range(world_size)
            ]
            assert counts[0] >= 1
            assert max(counts) - min(counts) <= 1
            assert counts == sorted(counts, reverse=True)


@pytest.mark.parametrize(
    ("epochs", "max_steps", "drop_last", "steps"),
    [
        (1, None, True, 3),
        (1, None, False, 4),
        (2, None, True, 6),
        (2, 5, True, 5),
        (2, 50, True, 6),
        (None, 50, True, 50),
        (None, 50, False, 50),
    ],
)
def test_number_of_steps(epochs, max_steps, drop_last, steps):
    schedule = BatchSchedule(31, 8, 4, epochs, max_steps, drop_last)
    schedule.check()
    assert schedule.num_steps == steps


def test_the_short_batch_is_the_last_of_its_epoch():
    schedule = BatchSchedule(31, 8, 4, 2, None, False)
    assert [schedule.batch(step).num_samples for step in range(8)] == [8, 8, 8, 7, 8, 8, 8, 7]
    assert [
        p.num_samples for r in range(4) for p in schedule.microbatches(schedule.batch(3), r, 4)
    ] == [
        2,
        2,
        2,
        1,
    ]


@pytest.mark.parametrize(
    ("schedule", "words"),
    [
        (
            BatchSchedule(100, 64, 3),
            ["64", "3 equal microbatches", "63 or 66", "num_microbatches=2 or 4"],
        ),
        (BatchSchedule(100, 2, 3), ["global_batch_size=3", "num_microbatches=2"]),
        (
            BatchSchedule(10, 64, 4),
            ["10 samples", "64", "lower global_batch_size", "drop_last=False"],
        ),
        (BatchSchedule(0, 64, 4), ["empty"]),
        (BatchSchedule(0, 64, 4, drop_last=False), ["empty"]),
        (BatchSchedule(100, 0, 4), ["global_batch_size", "at least 1"]),
        (BatchSchedule(100, 8, 0), ["num_microbatches", "at least 1"]),
        (BatchSchedule(100, 8, 4, 0), ["epochs"]),
        (BatchSchedule(100, 8, 4, 1, -1), ["max_steps"]),
        (BatchSchedule(100, 8, 4, None), ["epochs=None", "max_steps"]),
        (BatchSchedule(100, 8.0, 4), ["global_batch_size", "8.0"]),  # type: ignore[arg-type]
    ],
)
def test_what_does_not_fit_is_refused_with_what_would(schedule: BatchSchedule, words: list[str]):
    with pytest.raises(ConfigError) as raised:
        schedule.check()
    message = str(raised.value)
    assert "\n" not in message
    for word in words:
        assert word in message


def test_a_data_set_smaller_than_a_batch_is_one_short_batch_without_drop_last():
    schedule = BatchSchedule(10, 64, 4, drop_last=False)
    schedule.check()
    assert schedule.num_steps == 1
    assert schedule.num_microbatches_of(schedule.batch(0)) == 1


@given(st.integers(-(2**63), 2**63), st.integers(0, 2**40), st.integers(0, 1000))
def test_seeds_fit_every_generator_and_differ(seed: int, step: int, microbatch: int):
    assert 0 <= epoch_seed(seed, step) < 2**63
    assert 0 <= microbatch_seed(seed, step, microbatch) < 2**63
    assert microbatch_seed(seed, step, microbatch) != microbatch_seed(seed, step, microbatch + 1)
    assert epoch_seed(seed, step) != epoch_seed(seed, step + 1)


def test_seeds_are_what_they_always_were():
    """Another value here would give every job another order of its samples when it is resumed."""
    assert mix(0) == 0xE220A8397B1DCDAF >> 1  # SplitMix64's first output from state 0
    assert (epoch_seed(0, 0), epoch_seed(0, 1)) == EPOCH_SEEDS
    assert microbatch_seed(7, 3, 1) == MICROBATCH_SEED


EPOCH_SEEDS = (8470263088557978857, 5148516027729422207)
MICROBATCH_SEED = 3674238844226601970
