"""State between real ranks over gloo: bit by bit, in bounded memory, twins afterwards."""

from functools import partial
from unittest.mock import patch

import pytest
import torch.distributed as dist

from resilient.core.state.gather import add_words, maxima, reduce_words
from resilient.core.torch_private import gloo
from tests.components.ranks import run_ranks
from tests.components.state import rank_checks
from tests.support.forms import slow


@pytest.mark.slow
@pytest.mark.parametrize(
    ("check", "world_size"),
    [
        ("every_kind_of_tensor", 7),
        slow("memory_is_bounded", 3),
        ("joiners_become_twins", 4),
        ("ahead_by_one", 3),
        ("interrupted_in_the_first_collective", 2),
        ("records_follow_their_ranks", 2),
        ("other_model_at_a_joiner", 2),
        ("a_survivor_only_sends", 3),
        ("gloo_serves_if_the_kernel_refuses", 3),
        slow("gloo_serves_another_container", 3),
        ("a_wrong_transfer_is_noticed", 2),
        ("a_source_dies_in_the_middle", 2),
        ("a_borrowed_state_outlives_a_transfer", 2),
        ("generators_come_late", 3),
        ("other_numbers_of_optimizers", 2),
        ("other_orders_of_parameters", 2),
    ],
)
def test_on_ranks(check, world_size, tmp_path):
    run_ranks(tmp_path, world_size, on_rank, check, world_size, tmp_path)


def test_the_newest_record_reaches_its_rank(tmp_path):
    assert run_ranks(tmp_path, 3, rank_checks.gets_its_newest_record, 3) == [True] * 3


@pytest.mark.slow
def test_a_reduction_hears_of_each_rank_in_a_logarithmic_number_of_rounds(tmp_path):
    run_ranks(tmp_path, 7, reduce_on_rank)


def reduce_on_rank(rank):
    for size, num_rounds in (4, 2), (5, 3), (6, 3), (7, 3):
        group, words = dist.new_group(range(size)), [int(rank == other) for other in range(size)]
        for reduce in (partial(reduce_words, combine=maxima), add_words) if rank < size else ():
            with patch.object(gloo, "wait_for_message", wraps=gloo.wait_for_message) as wait:
                assert reduce(words, group=group) == [1] * size
            assert wait.call_count == 2 * num_rounds  # one message leaves, and one arrives
    dist.barrier()


def on_rank(rank, check, world_size, directory):
    getattr(rank_checks, check)(rank, world_size, directory)
    dist.barrier()  # a rank that ends takes its connections with it
