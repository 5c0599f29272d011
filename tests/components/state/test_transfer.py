"""State between real ranks over gloo: bit by bit, in bounded memory, twins afterwards."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
import torch.distributed as dist

from resilient.state.gather import maxima, reduce_words
from tests.components.ranks import run_ranks
from tests.components.state import rank_checks
from tests.support.forms import slow


@pytest.mark.parametrize(
    ("check", "world_size"),
    [
        ("every_kind_of_tensor", 7),
        slow("memory_is_bounded", 3),
        ("joiners_become_twins", 4),
        ("behind_by_one", 3),
        ("interrupted_in_the_first_collective", 2),
        ("records_follow_their_ranks", 2),
        ("other_model_at_a_joiner", 2),
        ("a_survivor_only_sends", 3),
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


def test_a_reduction_hears_of_six_ranks_in_three_rounds(tmp_path):
    assert run_ranks(tmp_path, 6, reduce_on_rank) == [([1] * 6, 3)] * 6


def reduce_on_rank(rank):
    combine = Mock(wraps=maxima)
    words = reduce_words([int(rank == other) for other in range(6)], combine, None)
    dist.barrier()
    return words, combine.call_count


def on_rank(rank, check, world_size, directory):
    getattr(rank_checks, check)(rank, world_size, directory)
    dist.barrier()  # a rank that ends takes its connections with it
