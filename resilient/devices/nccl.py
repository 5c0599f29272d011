"""Creates and aborts NCCL communicators, and sets the environment variables that an abort needs.

If a rank dies, the NCCL kernels of the other ranks wait for it for ever. An abort of the
communicator ends these kernels. There are three problems:

* An aborted kernel ends without an error, but its results are wrong, also on other ranks. So
  results count only after a vote, see votes.py.
* The creation of a communicator waits for all ranks, and cannot be aborted. By default, torch does
  it in the training thread, at the first collective. So `take_over_groups` creates each
  communicator together with its process group, in a thread that the training thread can abandon.
* The abort itself can hang, in the driver or because one communicator depends on another one. So
  each abort has its own thread, and `Aborts.wait` has a timeout. If an abort does not end in time,
  the process must be replaced.
"""

from __future__ import annotations

import functools
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any

import torch
import torch.distributed as dist
from torch.multiprocessing.reductions import StorageWeakRef

from resilient.errors import Interrupted
from resilient.patches import patch
from resilient.state.threads import start_thread
from resilient.torch_private import waits
from resilient.torch_private.process_groups import (
    after_each_new_group,
    backend_of,
    num_collectives,
    process_groups,
)

SETTINGS = {
    # Torch's watchdog must neither abort communicators nor end the process. The agent decides that.
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    # The monitoring thread must not end the process either. An abort can delay the watchdog, which
    # this thread would take for a hang.
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    # After an error of a CUDA kernel, only the watchdog ends. The worker can still report the
    # error.
    "TORCH_NCCL_RETHROW_CUDA_ERRORS": "0",
    # The monitoring thread would send a request to the store once a second, even after the
    # generation and its store have ended.
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    # When NCCL reports an error, the watchdog sleeps for four times this time, by default for a
    # minute, even if there is nothing to dump. It holds a lock that new collectives and the
    # destructor of the group need.
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "0",
    # If the NVSwitches add up the data of a collective (NVLS), an abort causes device errors on
    # other ranks (Xid 137 and 94), which look like broken hardware. The in-process restart that
    # NVIDIA's Resiliency Extension had before 0.7.1 needed the same setting.
    "NCCL_NVLS_ENABLE": "0",
    # NCCL must connect the ranks when it creates a communicator. By default, it does so at the
    # first collective of each kind, and the training thread cannot be freed from this wait.
    "NCCL_RUNTIME_CONNECT": "0",
    # Torch would warn that single messages wait for each other. The transfer of the state relies on
    # this order.
    "TORCH_NCCL_SHOW_EAGER_INIT_P2P_SERIALIZATION_WARNING": "0",
}
"""Environment variables for torch and NCCL."""
_FORCED = ("TORCH_NCCL_ASYNC_ERROR_HANDLING",)
"""Variables whose old values are overwritten. A launcher such as torchrun sets them although the
user has not asked for it."""
_TRUE = ("1", "t", "true", "y", "yes")  # the values with which torch enables a setting
_BACKENDS = tuple(
    getattr(dist, name)
    for name in ("ProcessGroupNCCL", "ProcessGroupNCCL2", "ProcessGroupNCCLLazy")  # of torch 2.15
    if hasattr(dist, name)
)
_CHECK_EVERY_S = 0.005
_IN_PLACE = (
    "allreduce",
    "allreduce_coalesced",
    "broadcast",
    "reduce",
    "scatter",
    "allgather",
    "all_gather_single",
    "send",
    "recv",
)
"""The methods of a process group whose first argument may be a parameter, or a single message."""

unconfirmed: set[StorageWeakRef] = set()
"""The storages on the device that these methods were given since the last vote. Neither the
version counters of the tensors nor, for single messages, the counters of NCCL show this."""


def set_up() -> None:
    """Set the environment variables, before the first process group is created.

    Values of the user are kept, except those in `_FORCED`.
    """
    for name, value in SETTINGS.items():
        if name in _FORCED:
            os.environ[name] = value
        else:
            os.environ.setdefault(name, value)


def undone_by() -> str:
    """Return the user's setting that makes torch's watchdog end processes in spite of `SETTINGS`.

    Two settings make torch change TORCH_NCCL_ASYNC_ERROR_HANDLING from 0 to 3, see
    ProcessGroupNCCL.cpp. Return "" if neither of them is set.
    """
    if os.environ.get("TORCH_DISTRIBUTED_DEBUG", "").upper() == "DETAIL":
        return "TORCH_DISTRIBUTED_DEBUG=DETAIL"
    if os.environ.get("TORCH_NCCL_DESYNC_DEBUG", "").lower() in _TRUE:
        return "TORCH_NCCL_DESYNC_DEBUG"
    return ""


def communicators() -> list[Any]:
    """Return the NCCL backends of the process groups of this process, the newest group first."""
    backends = (backend_of(group, "cuda") for group in reversed(process_groups()))
    return [backend for backend in backends if isinstance(backend, _BACKENDS)]


def num_started() -> int:
    """Return how many collectives this rank has started over NCCL, in all groups."""
    return sum(map(num_collectives, communicators()))


def take_over_groups(device: torch.device, is_aborting: Callable[[], bool]) -> None:
    """Create the communicator of each new process group at once, and fill `unconfirmed`.

    Call this once in a process. It also applies to the groups that the script creates.

    Args:
        is_aborting: returns whether the generation is being aborted.
    """
    after_each_new_group(functools.partial(_connect, device, is_aborting))
    for name in _IN_PLACE:
        patch(dist.ProcessGroup, name, _noting)


def _noting(method: Callable[..., Any]) -> Callable[..., Any]:
    def note_and_call(group: Any, *args: Any, **kwargs: Any) -> Any:
        _note(args[:1])
        return method(group, *args, **kwargs)

    return note_and_call


def _note(value: Any) -> None:
    if isinstance(value, list | tuple):
        for item in value:
            _note(item)
    elif isinstance(value, torch.Tensor) and not value.is_cpu and not value.is_sparse:
        unconfirmed.add(StorageWeakRef(value.untyped_storage()))


@waits.reported
def _connect(device: torch.device, is_aborting: Callable[[], bool], group: Any) -> None:
    """Create the communicator of a group. Single messages in the group then use it, too.

    Raises:
        Interrupted: the generation was aborted. If a rank has died, the thread may wait for ever.
    """
    backend = backend_of(group, "cuda")
    # A single rank waits for nobody. With a bound device, torch has created the communicator.
    if not isinstance(backend, _BACKENDS) or group.size() == 1 or group.bound_device_id:
        return
    created: Future[None] = Future()
    is_abandoned = threading.Event()

    def create() -> None:
        try:
            backend.eager_connect_single_device(device)
            created.set_result(None)
        except Exception as error:
            created.set_exception(error)
        if is_aborting() or is_abandoned.is_set():  # the abort may have come too early for it
            _abort(backend)

    start_thread("resilient-connect", create)
    while not wait([created], _CHECK_EVERY_S).done:
        if is_aborting():
            is_abandoned.set()
            raise Interrupted("the generation was aborted while a communicator was created")
    created.result()


class Aborts:
    """The aborts of communicators that are in progress. All methods are thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # id of a backend -> the backend and its thread. The reference keeps the id unique.
        self._threads: dict[int, tuple[Any, threading.Thread]] = {}

    def begin(self) -> None:
        """Begin to abort every communicator that is not being aborted yet. Return at once."""
        with self._lock:
            for backend in communicators():
                if id(backend) in self._threads:
                    continue
                thread = threading.Thread(
                    target=_abort, args=(backend,), name="resilient-abort", daemon=True
                )
                self._threads[id(backend)] = backend, thread
                thread.start()

    def wait(self, timeout_s: float) -> bool:
        """Wait for all aborts that have begun. Return False if one does not end in this time."""
        deadline_s = time.monotonic() + timeout_s
        with self._lock:
            threads = [thread for _, thread in self._threads.values()]
        for thread in threads:
            thread.join(max(0.0, deadline_s - time.monotonic()))
        if any(thread.is_alive() for thread in threads):
            return False
        with self._lock:
            self._threads.clear()
        return True


def _abort(backend: Any) -> None:
    """Abort one communicator."""
    try:
        backend.abort()
    except RuntimeError:  # the device is lost, so this process will end
        pass


aborts = Aborts()
"""The aborts of this process."""
