"""Sends the state of an idle worker to another worker.

A worker gets no rank if its slot is idle or excluded. But it may have the only copy of a
part of the state. So before the ranks create their process groups, each such worker (the *donor*)
sends its part to one rank. The donor also sends the parts and the small state that are in the
memory of its node. For the transfer, the two processes create a process group of their own, in the
store of the generation.

A node that leaves cannot wait for the next generation. Its workers give their state to waiting ones
in the same way (`hand_over_state` and `keep_state`). No abort reaches such a transfer, so it runs
in a thread, which the worker leaves behind as soon as it has another order.
"""

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from datetime import timedelta

import torch
import torch.distributed as dist

from resilient.core.devices import groups
from resilient.core.host_memory import free_memory_bytes
from resilient.core.protocol import events as ev
from resilient.core.protocol.model import ResumePoint
from resilient.core.state.manifest import Manifest, Metadata
from resilient.core.state.moving.routes import Route
from resilient.core.state.moving.transfer import Link, copy_parts
from resilient.core.state.parts import Part
from resilient.core.state.protect import Protected
from resilient.errors import Interrupted

_TIMEOUT_S = 1800.0
"""Timeout of the process group. If there is a fault, an abort ends the transfer much earlier."""


_ROUTES = {0: Route([0], [1])}
_RECORDS = "records of ranks"  # the only object in the last message
_MAX_SHARE = 0.8
"""The share of its free memory that a node gives to the shards of leaving nodes."""
_POLL_S = 0.01

_Check = Callable[[], None]
"""Raises an exception if the transfer is not wanted any more."""


def _pair(store: dist.Store, rank: int, state: Protected, timeout_s: float = _TIMEOUT_S) -> Link:
    """Return the link of a donor, which is rank 0, and its receiver."""
    group = dist.ProcessGroupGloo(store, rank, 2, timedelta(seconds=timeout_s))
    return Link(group, progress=state.context.progress)


def _records_of(state: Protected, step: int) -> Part:
    return Part(Manifest(step), Metadata({_RECORDS: state.records.offer(step)}), {})


def _send(pair: Link, parts: Sequence[Part], check: _Check = lambda: None) -> None:
    for part in parts:
        check()
        copy_parts({0: part}, _ROUTES, pair)
    pair.host.recv([torch.zeros(1, dtype=torch.uint8)], 1, 1).wait()


def _receive(pair: Link) -> list[Part]:
    """Return the parts of a donor. The last one has the records."""
    parts = [copy_parts({}, _ROUTES, pair)[0]]
    while list(parts[-1].metadata.objects) != [_RECORDS]:
        parts.append(copy_parts({}, _ROUTES, pair)[0])
    pair.host.send([torch.ones(1, dtype=torch.uint8)], 0, 1).wait()
    return parts


def _borrow(state: Protected, received: Sequence[Part]) -> None:
    *parts, last = received
    state.sources.borrowed.extend(parts)
    state.records.borrow((last.manifest.step, data) for data in last.metadata.objects[_RECORDS])


# ---------------------------------------------------------------- at the beginning of a generation


def give(store: dist.Store, donor: int, resume_point: ResumePoint, state: Protected) -> None:
    """Send the state of this donor. Return when the receiver has everything.

    Args:
        donor: number of this donor in this generation.
        resume_point: the resume point of the generation.
    """
    pair = _pair(dist.PrefixStore(f"resilient/donor{donor}", store), 0, state)
    _send(pair, [*state.sources.parts_of(resume_point), _records_of(state, resume_point.step)])


def take(store: dist.Store, donor: int, state: Protected, check: _Check) -> None:
    """Receive the state of a donor, as a rank.

    Args:
        donor: number of the donor in this generation.
        check: raises an exception if the generation was aborted.
    """
    check()
    _borrow(state, _receive(_pair(dist.PrefixStore(f"resilient/donor{donor}", store), 1, state)))
    check()


# ---------------------------------------------------------------- between two generations


def hand_over_state(order: ev.GiveState, state: Protected, has_order: Callable[[], bool]) -> None:
    """Send the state of this worker, whose node leaves.

    Raises:
        RuntimeError, Interrupted: the transfer has failed, or was given up.
    """
    hand_over = order.hand_over
    parts = state.sources.parts_of(hand_over.resume_point) if hand_over.has_shards else []
    records = _records_of(state, hand_over.resume_point.step)

    def send(check: _Check) -> None:
        store = _store_of(hand_over, order.worker.number, check)
        store.set("bytes", str(sum(its.nbytes for part in parts for its in part.tensors.values())))
        wanted = parts if int(store.get("fits")) else []
        _send(_pair(store, 0, state, hand_over.timeout_s), [*wanted, records], check)

    _run_aside(send, hand_over, has_order)


def keep_state(order: ev.KeepState, state: Protected, has_order: Callable[[], bool]) -> None:
    """Receive the state of workers whose nodes leave. Shards for which this node has no memory are
    left out.

    Raises:
        RuntimeError, Interrupted: a transfer has failed, or was given up.
    """
    room_bytes = _MAX_SHARE * free_memory_bytes() / order.num_on_node
    received: list[list[Part]] = []

    def receive(check: _Check) -> None:
        for donor in order.donors:
            store = _store_of(order.hand_over, donor, check)
            store.set("fits", str(int(int(store.get("bytes")) <= room_bytes)))
            received.append(_receive(_pair(store, 1, state, order.hand_over.timeout_s)))

    try:
        _run_aside(receive, order.hand_over, has_order)
    finally:
        for parts in received.copy():
            _borrow(state, parts)


def _store_of(hand_over: ev.HandOver, donor: int, check: _Check) -> dist.Store:
    store = groups.connect(*hand_over.store, check)
    store.set_timeout(timedelta(seconds=hand_over.timeout_s))
    return dist.PrefixStore(f"resilient/hand-over{hand_over.number}/{donor}", store)


def _run_aside(
    transfer: Callable[[_Check], None], hand_over: ev.HandOver, has_order: Callable[[], bool]
) -> None:
    """Run a transfer in a thread, until it ends, its time is over, or the worker has an order."""
    done: Future[None] = Future()
    is_given_up, until_s = threading.Event(), time.monotonic() + hand_over.timeout_s

    def check() -> None:
        if is_given_up.is_set():  # the next generation may already have changed the tensors
            raise Interrupted("the transfer was given up")

    def run() -> None:
        try:
            transfer(check)
            done.set_result(None)
        except (Exception, Interrupted) as error:
            done.set_exception(error)

    threading.Thread(target=run, name="resilient-hand-over", daemon=True).start()
    while not wait([done], _POLL_S).done:
        if has_order() or time.monotonic() > until_s:
            is_given_up.set()
            check()
    done.result()
