"""Each sample of a step has the same weight on any number of ranks."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from resilient.core.gradients.batches import Dealer, microbatch_seed, mix, runs_of
from tests.support.forms import examples

dealers = st.builds(
    Dealer,
    num_shards=st.integers(1, 6),
    world_size=st.integers(1, 9),
    batch_size=st.integers(1, 6),
    max_microbatch=st.sampled_from([None, 1, 3, 4, 7]),
)


@given(st.integers(1, 9), st.integers(1, 4))
def test_on_the_first_number_of_ranks_each_rank_gets_its_own_shard(num_ranks: int, num_rounds: int):
    dealer = Dealer(num_ranks, num_ranks, 4)
    assert not dealer.cuts
    for rank in range(num_ranks):
        found = [
            (*divmod(its.start, num_rounds), its.num_samples)
            for its in dealer.whole(num_rounds, rank)
        ]
        assert found == [(rank, index, 1) for index in range(num_rounds)]


@examples(60, 300, dealers, st.integers(1, 4))
def test_whole_batches_are_dealt_out_once_and_padding_follows_them(dealer: Dealer, num_rounds: int):
    dealer, num_batches = replace(dealer, is_whole=True), num_rounds * dealer.num_shards
    runs, seen = runs_of(dealer.world_size, num_batches), []
    for rank, run in enumerate(runs):
        microbatches = dealer.whole(num_rounds, rank)
        assert len(microbatches) == dealer.num_microbatches(num_rounds) == runs[0]
        assert [its.num_samples for its in microbatches] == [1] * run + [0] * (runs[0] - run)
        assert all(0 <= its.start < num_batches for its in microbatches)
        seen += [(its.number, its.start) for its in microbatches[:run]]
    assert seen == [(number, number) for number in range(num_batches)]


@examples(100, 400, dealers, st.integers(1, 6))
def test_ranks_with_as_many_microbatches_each_weigh_every_sample_once(dealer: Dealer, size: int):
    """Each rank runs the same number of backwards, and none on too few or too many samples."""
    num_samples, most = dealer.num_shards * min(size, dealer.batch_size), dealer.max_microbatch
    least = min(2, dealer.batch_size, num_samples) if (most or 4) >= 4 else 1
    by_rank = [dealer.cut(num_samples, rank) for rank in range(dealer.world_size)]
    microbatches = [its for own in by_rank for its in own]
    assert {len(own) for own in by_rank} == {dealer.num_microbatches(1)}
    assert [its.number for its in microbatches] == list(range(len(microbatches)))
    weights = [0.0] * num_samples
    for its in microbatches:
        assert least <= its.stop - its.start <= (most or 999)
        for position in range(its.start, its.stop):
            weights[position] += its.num_samples / (its.stop - its.start)
    assert weights == pytest.approx([1] * num_samples)
    if num_samples >= least * dealer.world_size:
        shares = [sum(its.num_samples for its in own) for own in by_rank]
        assert max(shares) - min(shares) < 1 + 1e-9


@examples(60, 300, dealers, st.integers(1, 6))
def test_equal_microbatches_cover_the_round_with_one_size_and_one_weight(dealer: Dealer, size: int):
    dealer, num_samples = (
        replace(dealer, is_equal=True),
        dealer.num_shards * min(size, dealer.batch_size),
    )
    found = [its for rank in range(dealer.world_size) for its in dealer.cut(num_samples, rank)]
    ((size, weight),) = {(its.stop - its.start, its.num_samples) for its in found}
    assert weight * len(found) == pytest.approx(num_samples)
    assert [its.start for its in found] == list(range(0, size * len(found), size))
    assert num_samples <= size * len(found) and size <= (dealer.max_microbatch or 999)
    assert size <= 2 or (size - 1) * len(found) < num_samples


@given(st.integers(-(2**63), 2**63), st.integers(0, 1000))
def test_seeds_fit_every_generator_and_differ(seed: int, microbatch: int):
    assert 0 <= microbatch_seed(seed, microbatch) < 2**63
    assert microbatch_seed(seed, microbatch) != microbatch_seed(seed, microbatch + 1)
    assert microbatch_seed(seed, microbatch) != microbatch_seed(seed + 1, microbatch)


def test_seeds_are_those_of_splitmix64():
    assert mix(0) == 0xE220A8397B1DCDAF >> 1  # its first output from state 0
