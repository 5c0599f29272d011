"""What torch must do for resilient/core/torch_private/process_groups.py."""

import threading
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.testing._internal.distributed.fake_pg import FakeStore

from resilient.core.torch_private import process_groups as groups
from tests.support.waiting import wait_until


def test_groups_are_listed_and_forgotten(default_group: None) -> None:
    first_name = dist.group.WORLD.group_name  # type: ignore[union-attr]
    other = dist.new_group([0])
    assert groups.process_groups() == [dist.group.WORLD, other]
    groups.forget_process_groups()
    assert groups.process_groups() == []
    assert not dist.is_initialized()
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    assert dist.group.WORLD.group_name == first_name  # type: ignore[union-attr]


def test_the_creation_of_a_group_is_seen() -> None:
    seen = []

    class Store(dist.Store):
        def __init__(self) -> None:
            super().__init__()
            self._store = dist.HashStore()

        def set(self, key: str, value: Any) -> None:
            seen.append(groups.is_making_group())
            self._store.set(key, value)

        def get(self, key: str) -> bytes:
            return self._store.get(key)

        def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
            self._store.wait(keys)

        def set_timeout(self, timeout: timedelta) -> None:
            pass

    assert not groups.is_making_group()
    dist.init_process_group("gloo", store=Store(), rank=0, world_size=1)
    dist.destroy_process_group()
    assert seen and all(seen)
    assert not groups.is_making_group()


def test_back_ends_and_collectives(default_group: None) -> None:
    group = dist.group.WORLD
    assert isinstance(groups.backend_of(group, "cpu"), dist.ProcessGroupGloo)
    assert groups.backend_of(group, "xpu") is None
    before = groups.num_collectives(group)
    dist.all_reduce(torch.ones(1))
    assert groups.num_collectives(group) == before + 1


def test_single_messages(two_ranks: list[Any]) -> None:
    """Both ranks are in this process."""
    one, other = two_ranks
    received = torch.zeros(1)
    works = [one.send([torch.ones(1)], 1, 0), other.recv([received], 0, 0)]
    assert all(map(groups.is_single_message, works))
    for work in works:
        work.wait()
    assert received == 1
    works = []
    threads = [
        threading.Thread(target=lambda rank=rank: works.append(rank.allreduce([torch.ones(1)])))
        for rank in two_ranks
    ]
    for thread in threads:
        thread.start()
    wait_until(lambda: not any(its.is_alive() for its in threads), "both return", timeout_s=10)
    assert len(works) == 2 and not any(map(groups.is_single_message, works))
    for work in works:
        work.wait()


def test_an_axis_is_split() -> None:
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=4)
    try:
        mesh = dist.init_device_mesh("cpu", (4,), mesh_dim_names=("dp",))
        split = groups.split_axis(mesh, (2, 2), ("dp_replicate", "dp_shard"))
        assert split.mesh.tolist() == [[0, 1], [2, 3]]
        assert split.mesh_dim_names == ("dp_replicate", "dp_shard")
    finally:
        dist.destroy_process_group()
