"""State between real ranks over gloo: bit by bit, in bounded memory, twins afterwards."""

from __future__ import annotations

import pytest
import torch.distributed as dist

from resilient.state.transfer import _pieces
from tests.forms import slow
from tests.state import rank_checks
from tests.worker.ranks import run_ranks


@pytest.mark.parametrize(
    ("check", "world_size"),
    [
        ("every_kind_of_tensor", 7),
        slow("memory_is_bounded", 3),
        ("joiners_become_twins", 4),
        ("behind_by_one", 3),
        ("other_model_at_a_joiner", 2),
        ("late_collective", 2),
        ("a_source_dies_in_the_middle", 2),
        ("generators_come_late", 3),
        ("other_numbers_of_optimizers", 2),
        ("other_orders_of_parameters", 2),
    ],
)
def test_on_ranks(check, world_size, tmp_path):
    run_ranks(tmp_path, world_size, on_rank, check, world_size, tmp_path)


def on_rank(rank, check, world_size, directory):
    getattr(rank_checks, check)(rank, world_size, directory)
    dist.barrier()  # a rank that ends takes its connections with it


def test_pieces_cover_every_byte_once(monkeypatch):
    monkeypatch.setattr("resilient.state.transfer.CHUNK_BYTES", 100)
    monkeypatch.setattr("resilient.state.transfer.SMALL_BYTES", 30)
    sizes = [0, 1, 29, 30, 100, 101, 250, 0, 7, 20, 20, 20, 20, 20, 20, 99]
    seen = {index: [] for index in range(len(sizes))}
    for piece in _pieces(sizes):
        assert 0 < sum(part.num_bytes for part in piece) <= 100
        for part in piece:
            seen[part.index] += range(part.start, part.start + part.num_bytes)
    assert all(sorted(got) == list(range(sizes[i])) for i, got in seen.items())
