"""Sends the state of an idle worker to a rank.

If the mesh has no place for a worker, this worker gets no rank. But it may have the only copy of a
part of the state. So before the ranks create their process groups, each such worker (the *donor*)
sends its part to one rank. It also sends the parts that are in the memory of its node. For
the transfer, the two processes create a process group of their own, in the store of the generation.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from resilient.core.model import ResumePoint
from resilient.state.sharded import ShardedState

_TIMEOUT = timedelta(minutes=30)
"""Timeout of the process group. If there is a fault, an abort ends the transfer much earlier."""


class _Pair:
    """An end of the connection between a donor and its receiver.

    Args:
        donor: number of the donor in this generation.
        rank: 0 for the donor, 1 for the receiver.
    """

    def __init__(self, store: dist.Store, donor: int, rank: int) -> None:
        prefixed = dist.PrefixStore(f"resilient/donor{donor}", store)
        self._group: Any = dist.ProcessGroupGloo(prefixed, rank, 2, _TIMEOUT)
        self._other = 1 - rank
        self._tag = 0

    def put(self, data: torch.Tensor) -> None:
        self._tag += 1
        self._group.send([data], self._other, self._tag).wait()

    def get(self, data: torch.Tensor) -> None:
        self._tag += 1
        self._group.recv([data], self._other, self._tag).wait()


def give(store: dist.Store, donor: int, resume_point: ResumePoint, state: ShardedState) -> None:
    """Send the state of this donor. Return when the receiver has everything.

    Args:
        donor: number of this donor in this generation.
        resume_point: the resume point of the generation.
    """
    pair = _Pair(store, donor, 0)
    state.give(resume_point, pair.put)
    pair.get(torch.zeros(1, dtype=torch.uint8))


def take(store: dist.Store, donor: int, state: ShardedState, check: Callable[[], None]) -> None:
    """Receive the state of a donor, as a rank.

    Args:
        donor: number of the donor in this generation.
        check: raises an exception if the generation was aborted.
    """
    check()
    pair = _Pair(store, donor, 1)
    state.take(pair.get)
    pair.put(torch.ones(1, dtype=torch.uint8))
    check()
