"""Sends the state of an idle worker to a rank.

A worker gets no rank if its slot is idle or excluded. But it may have the only copy of a
part of the state. So before the ranks create their process groups, each such worker (the *donor*)
sends its part to one rank. The donor also sends the parts and the small state that are in the
memory of its node. For the transfer, the two processes create a process group of their own, in the
store of the generation.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta

import torch
import torch.distributed as dist

from resilient.core.protocol.model import ResumePoint
from resilient.core.state.manifest import Manifest, Metadata
from resilient.core.state.moving.routes import Route
from resilient.core.state.moving.transfer import Link, copy_parts
from resilient.core.state.parts import Part
from resilient.core.state.protect import Protected

_TIMEOUT = timedelta(minutes=30)
"""Timeout of the process group. If there is a fault, an abort ends the transfer much earlier."""


_ROUTES = {0: Route([0], [1])}
_RECORDS = "records of ranks"  # the only object in the last message


def _pair(store: dist.Store, donor: int, rank: int, state: Protected) -> Link:
    """Return the link of a donor, which is rank 0, and its receiver."""
    prefixed = dist.PrefixStore(f"resilient/donor{donor}", store)
    return Link(dist.ProcessGroupGloo(prefixed, rank, 2, _TIMEOUT), progress=state.progress)


def give(store: dist.Store, donor: int, resume_point: ResumePoint, state: Protected) -> None:
    """Send the state of this donor. Return when the receiver has everything.

    Args:
        donor: number of this donor in this generation.
        resume_point: the resume point of the generation.
    """
    pair = _pair(store, donor, 0, state)
    parts = state.parts_of(resume_point)
    log = state.records
    offered = Metadata({_RECORDS: log.offer(resume_point.step)})
    records = Part(Manifest(resume_point.step), offered, {})
    log.borrowed.clear()  # the agent lends them again
    for part in [*parts, records]:
        copy_parts({0: part}, _ROUTES, pair)
    pair.host.recv([torch.zeros(1, dtype=torch.uint8)], 1, 1).wait()


def take(store: dist.Store, donor: int, state: Protected, check: Callable[[], None]) -> None:
    """Receive the state of a donor, as a rank.

    Args:
        donor: number of the donor in this generation.
        check: raises an exception if the generation was aborted.
    """
    check()
    pair = _pair(store, donor, 1, state)
    while list((part := copy_parts({}, _ROUTES, pair)[0]).metadata.objects) != [_RECORDS]:
        state.borrow_parts([part])
    records = part.metadata.objects[_RECORDS]
    state.borrow_records((part.manifest.step, data) for data in records)
    pair.host.send([torch.ones(1, dtype=torch.uint8)], 0, 1).wait()
    check()
