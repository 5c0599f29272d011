"""Finds out whether all ranks come to a place that only some of them may reach.

A collective would wait for ever there, or would meet another one. So the ranks use the store.
"""

import time
from collections.abc import Callable

import torch.distributed as dist


def all_arrive(
    store: dist.Store, name: str, world_size: int, timeout_s: float, wait: Callable[[float], object]
) -> bool:
    """Return whether all ranks call this within the timeout. They all get the same answer.

    Args:
        name: no other meeting in this store has it.
        wait: sleeps for some seconds, and raises an exception after an abort.
    """
    answer, until_s = f"resilient/{name}/answer", time.monotonic() + timeout_s
    are_all = store.add(f"resilient/{name}/arrived", 1) == world_size
    while not are_all and time.monotonic() < until_s and not store.check([answer]):
        wait(0.01 * world_size**0.5)  # the ranks of a large job must not flood the store
    return bool(store.compare_set(answer, "", "all" if are_all else "some") == b"all")
