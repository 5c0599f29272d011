"""Process groups in this process, for the tests of what torch must do."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest
import torch.distributed as dist


@pytest.fixture
def default_group() -> Iterator[None]:
    """A default process group with one rank."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    if dist.is_initialized():
        dist.destroy_process_group()


@pytest.fixture
def two_ranks() -> Iterator[list[Any]]:
    """Two ranks of a gloo group, both in this process."""
    store = dist.HashStore()

    def create(rank: int) -> Any:
        return dist.ProcessGroupGloo(store, rank, 2, timedelta(seconds=30))

    with ThreadPoolExecutor(2) as pool:
        yield list(pool.map(create, range(2)))
