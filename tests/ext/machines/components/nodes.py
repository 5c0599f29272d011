"""Runs a node test between processes of this machine, each of which may have a fault."""

import os
import signal
import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from resilient.core.resolver import without_name_servers
from resilient.ext.machines.messages import NodeResult, RunNodeTest
from resilient_run.ext.machines.node_test import rounds
from resilient_run.ext.machines.node_testing import handover as messages
from resilient_run.ext.machines.node_testing import program as node_test
from resilient_run.ext.machines.node_testing import workloads
from tests.support.waiting import ENDLESS_S, wait_until
from tests.support.warm import WarmServer

LOOPBACK = {"GLOO_SOCKET_IFNAME": "lo"}


def open_store() -> dist.TCPStore:
    with without_name_servers():
        return dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)


def run_test(
    warm: WarmServer,
    directory: Path,
    store: dist.TCPStore,
    slots: Mapping[str, Mapping[int, Mapping[str, str]]],
    faults: Mapping[str, str] | None = None,
    *,
    busy: tuple[str, ...] = (),
    number: int = 1,
) -> dict[str, NodeResult]:
    """Return the result of each node. The test has no time limit, so it must end by itself.

    Args:
        slots: the environment of each slot of each node.
        faults: see `run_node`. The node with the fault "gone" does not run.
    """
    faults = faults or {}
    order = RunNodeTest(number, rounds(list(slots)), (store.host, store.port), ENDLESS_S, busy)
    gone = [node for node, fault in faults.items() if fault == "gone"]
    channels, pids, log = {}, [], directory / "nodes.log"
    try:
        for node in (node for node in slots if node not in gone):
            channels[node], theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            its = {local_rank: {**LOOPBACK, **its} for local_rank, its in slots[node].items()}
            part = messages.part_of(order, node, its, LOOPBACK, time.monotonic())
            channels[node].send(messages.encode(part))
            if gone:
                channels[node].send(messages.encode(gone))
            with theirs, open(log, "a") as file:
                fds = [file.fileno(), file.fileno(), theirs.fileno()]
                pids.append(warm.fork(f"{__name__}:run_node", [faults.get(node, "")], fds))
        wait_until(
            lambda: all(warm.status_of(pid) is not None for pid in pids),
            "the end of the node test",
            log.read_text,
            timeout_s=60,
            wakes=warm,
        )
        assert {warm.status_of(pid) for pid in pids} == {0}, log.read_text()
        assert not any(map(warm.descendants_of, pids))
        return {node: _last_result(channel) for node, channel in channels.items()}
    finally:
        for pid in pids:
            if warm.status_of(pid) is None:
                os.killpg(pid, signal.SIGKILL)
        for channel in channels.values():
            channel.close()


def _last_result(channel: socket.socket) -> NodeResult:
    result = NodeResult()
    with suppress(ConnectionResetError):  # the node has not read all messages
        channel.recv(1, socket.MSG_PEEK)
    while data := channel.recv(messages.MAX_BYTES):
        result = messages.decode_result(data)
    return result


def run_node(fault: str, channel_fd: int) -> None:
    """Run the test in this process. A fault concerns only the slots with the variable FAULTY."""
    workloads.ON_PROCESSORS = workloads.ON_PROCESSORS._replace(patience_s=ENDLESS_S)
    workloads.ON_DEVICES = workloads.ON_DEVICES._replace(patience_s=ENDLESS_S)
    if fault == "hangs":
        node_test.MEASURE_S = 0.0
        workloads.ON_PROCESSORS = workloads.ON_PROCESSORS._replace(patience_s=1.0)
    if fault:
        owner, name, replacement = _FAULTS[fault]
        right = getattr(owner, name)

        def call(*args: Any, **kwargs: Any) -> Any:
            if "FAULTY" in os.environ:
                return replacement(right, *args, **kwargs)
            return right(*args, **kwargs)

        setattr(owner, name, call)
    node_test.main(channel_fd)


def _off_by_one(right: Any, *args: Any) -> torch.Tensor:
    product = right(*args)
    product[3, 5] += 1
    return product


def _garbled(right: Any, values: torch.Tensor) -> None:
    values[-1] += 1
    right(values)


def _full(*args: Any, **kwargs: Any) -> NoReturn:
    raise torch.OutOfMemoryError("out of memory")


def _cuda_error(code: int) -> Any:
    def fail(*args: Any, **kwargs: Any) -> NoReturn:
        error = torch.AcceleratorError(f"CUDA error {code}")
        error.error_code = code
        raise error

    return fail


_FAULTS = {
    "wrong product": (torch, "mm", _off_by_one),
    "ecc error": (torch, "mm", _cuda_error(214)),
    "exclusive": (torch, "zeros", _cuda_error(46)),
    "full for the product": (torch, "mm", _full),
    "full for the collective": (dist, "all_reduce", _full),
    "garbles": (dist, "all_reduce", _garbled),
    "crashes": (dist, "all_reduce", lambda *args: os.kill(os.getpid(), signal.SIGKILL)),
    "has a bug": (dist, "all_reduce", lambda *args: {}["bug"]),
    "hangs": (dist, "all_reduce", lambda *args: time.sleep(ENDLESS_S)),
}
