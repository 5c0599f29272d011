"""The collectives of a large group give the right results, and a rank talks to few other ranks."""

from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch.distributed as dist

from resilient.core.state import gather
from resilient.core.torch_private import lazy_gloo
from tests.components.ranks import run_ranks


def in_a_large_group(rank: int) -> dict[str, object]:
    gather.MAX_EAGER_RANKS = lazy_gloo.MAX_EAGER_RANKS = 2
    lazy_gloo.prepare(dist.get_world_size())
    gather.make_own_group()
    size, own = dist.get_world_size(), bytes([rank % 3]) * (rank % 3 * 5000)
    found = {
        "bytes": gather.gather(own, None),
        "blobs": gather.gather_distinct([own, b"same"], None),
        "broadcast": gather.broadcast(own, 2, None),
        "words": gather.gather_words([rank, -(2**63), True], None),
        "distinct": gather.distinct_words([rank % 2, 7], None),
        "merged": gather.gather_merged(bytes([rank]), None, max),
        "equal": [gather.is_equal_on_all_ranks(number) for number in (5, int(rank == 3))],
        "sums": [gather.is_sum_zero(2**63 * (size - 1 if rank == 0 else -1) + more, None)
                 for more in (0, int(rank == 1))],
    }  # fmt: skip
    received_bytes, pass_on = [], gather._pass_on

    def counting(*args: Any) -> bytes:
        received_bytes.append(len(message := pass_on(*args)))
        return message

    gather._pass_on = counting
    gather.gather_distinct([bytes(5000), bytes([rank % 3]) * 5000], None)
    found["long blobs received"] = sum(received_bytes) // 5000
    distances = {(peer - rank) % size for peer in lazy_gloo.peers_of(gather.group_of(None))}
    dist.barrier()  # no rank may end while another one reads its message
    return found | {"distances": distances, "eager": lazy_gloo.peers_of(dist.group.WORLD)}


@pytest.mark.slow
@pytest.mark.parametrize("size", [4, 7])
def test_the_collectives_of_a_large_group(tmp_path: Path, size: int) -> None:
    of_ranks = [bytes([rank % 3]) * (rank % 3 * 5000) for rank in range(size)]
    expected = {
        "bytes": of_ranks,
        "blobs": [of_ranks, [b"same"] * size],
        "broadcast": of_ranks[2],
        "words": [[rank, -(2**63), 1] for rank in range(size)],
        "distinct": {(0, 7), (1, 7)},
        "merged": [bytes([size - 1])],
        "equal": [True, False],
        "sums": [True, False],
        "distances": {sign * 2**k % size for sign in (1, -1) for k in range(3) if 2**k < size},
        "eager": None,
        "long blobs received": 2,  # the two variants of the second blob that a rank lacks
    }
    assert run_ranks(tmp_path, size, in_a_large_group) == [expected] * size


class Counting(dist.Store):
    """Stands in for the store of a job in which all other ranks have come before this one."""

    def __init__(self, size: int) -> None:
        super().__init__()
        self.size, self.requests = size, []

    def set(self, key: str, value: bytes) -> None:
        self.requests.append(key)

    def get(self, key: str) -> bytes:
        self.requests.append(key)
        raise RuntimeError("there is no such rank")

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        self.requests += keys


def requests_to_create_groups(_: int) -> list[int]:
    lazy_gloo.prepare(64)
    found = []
    for size in 64, 1024:
        dist.destroy_process_group()
        store = Counting(size)
        dist.init_process_group("cpu:gloo,cuda:gloo", store=store, rank=0, world_size=size)
        dist.new_group()
        dist.new_group(backend="gloo", group_desc=lazy_gloo.OWN_GROUP)
        found.append(len(store.requests))
    return found


def test_the_requests_for_a_new_group_do_not_grow_with_its_size(tmp_path: Path) -> None:
    ((small, large),) = run_ranks(tmp_path, 1, requests_to_create_groups)
    assert small == large <= 5
