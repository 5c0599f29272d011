"""Every sample exactly once, in an order no world size can change."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from resilient.core.batches import BatchSchedule, epoch_seed, microbatch_seed, mix, runs_of
from tests.forms import examples


@st.composite
def schedules(draw: st.DrawFn) -> BatchSchedule:
    """Draw a schedule whose microbatches have a fixed size."""
    size, drop_last = draw(st.integers(1, 5)), draw(st.booleans())
    global_batch_size = size * draw(st.integers(1, 6))
    least = global_batch_size if drop_last else 1
    num_samples = draw(st.integers(least, 70 + least))
    return BatchSchedule(num_samples, global_batch_size, drop_last, fixed_size=size)


@examples(60, 300, schedules(), st.booleans(), st.integers(1, 3), st.data())
def test_every_sample_exactly_once_through_changes_of_the_world(
    schedule: BatchSchedule, is_fixed: bool, num_epochs: int, data: st.DataObject
):
    schedule = schedule if is_fixed else replace(schedule, fixed_size=0)
    seen: list[tuple[int, int]] = []
    for step in range(num_epochs * schedule.steps_per_epoch):
        world_size = data.draw(st.integers(1, 8), label=f"world size of step {step}")
        span = schedule.batch(step)
        positions = [
            position
            for rank in range(world_size)
            for microbatch in schedule.microbatches(span, rank, world_size)
            for position in range(microbatch.start, microbatch.stop)
            if microbatch.num_samples
        ]
        assert positions == list(range(span.start, span.stop))
        seen += [(span.epoch, position) for position in positions]
    per_epoch = schedule.num_samples
    if schedule.drop_last:
        per_epoch -= schedule.num_samples % schedule.global_batch_size
    assert seen == [(e, p) for e in range(num_epochs) for p in range(per_epoch)]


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
    schedule = replace(
        schedule, fixed_size=0, per_rank=per_rank, min_microbatch=least, max_microbatch=most
    )
    if times_s:
        world_size = len(times_s)
        schedule = schedule.rebalance(times_s).rebalance(times_s[::-1])
    num_microbatches = schedule.num_microbatches_per_rank(world_size)
    assert num_microbatches == per_rank if most is None else num_microbatches >= per_rank
    for step in range(schedule.steps_per_epoch):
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
    schedule = BatchSchedule(1000, 128, min_microbatch=2)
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
    schedule = replace(schedule, fixed_size=0, min_last=world_size, drop_last=False)
    seen: list[int] = []
    for step in range(schedule.steps_per_epoch):
        span = schedule.batch(step)
        assert span.num_samples <= schedule.global_batch_size
        for rank in range(world_size):
            (microbatch,) = schedule.microbatches(span, rank, world_size)
            assert microbatch.stop > microbatch.start
            if microbatch.num_samples:
                seen += range(microbatch.start, microbatch.stop)
            else:
                assert schedule.global_batch_size < 2 * world_size or schedule.steps_per_epoch == 1
    assert seen == list(range(schedule.num_samples))


@examples(40, 200, schedules(), st.integers(1, 9))
def test_a_microbatch_of_a_fixed_size_holds_the_same_samples_in_every_world(
    schedule: BatchSchedule, world_size: int
):
    size = schedule.fixed_size
    for step in range(schedule.steps_per_epoch):
        span = schedule.batch(step)
        assert [
            (microbatch.number, microbatch.start, microbatch.stop)
            for rank in range(world_size)
            for microbatch in schedule.microbatches(span, rank, world_size)
            if microbatch.num_samples
        ] == [
            (number, start, min(start + size, span.stop))
            for number, start in enumerate(range(span.start, span.stop, size))
        ]


@examples(40, 200, schedules(), st.integers(1, 9))
def test_padding_follows_the_run_of_a_rank_until_all_have_as_many_microbatches(
    schedule: BatchSchedule, world_size: int
):
    runs = runs_of(world_size, schedule.global_batch_size // schedule.fixed_size)
    assert runs[0] == max(runs) <= min(runs) + 1
    for step in range(schedule.steps_per_epoch):
        span = schedule.batch(step)
        for rank, run in enumerate(runs):
            microbatches = schedule.microbatches(span, rank, world_size)
            assert len(microbatches) == runs[0]
            assert all(span.start <= its.start < its.stop <= span.stop for its in microbatches)
            is_real = [its.num_samples > 0 for its in microbatches]
            assert is_real == sorted(is_real, reverse=True)
            assert is_real[0] or rank > 0
            is_full = span.num_samples == schedule.global_batch_size
            assert sum(is_real) == run if is_full else sum(is_real) <= run


def test_the_short_batch_is_the_last_of_its_epoch():
    schedule = BatchSchedule(31, 8)
    assert [schedule.batch(step).num_samples for step in range(8)] == [8, 8, 8, 7, 8, 8, 8, 7]
    by_rank = [schedule.microbatches(schedule.batch(3), rank, 4) for rank in range(4)]
    assert [microbatch.num_samples for (microbatch,) in by_rank] == [2, 2, 2, 1]
    assert (schedule.steps_per_epoch, replace(schedule, drop_last=True).steps_per_epoch) == (4, 3)


def test_a_data_set_smaller_than_a_batch_is_one_short_batch_without_drop_last():
    schedule = BatchSchedule(10, 64)
    assert [schedule.batch(step) for step in range(2)] == [(0, 0, 10), (1, 0, 10)]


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
