"""Aborts NCCL communicators, and sets the environment variables that an abort needs.

If a rank dies, the NCCL kernels of the other ranks wait for it for ever. An abort of the
communicator ends these kernels. There are four problems:

* An aborted kernel ends without an error, but its results are wrong, also on other ranks. So
  results count only after a vote, see votes.py.
* The creation of a communicator waits for all ranks, and cannot be aborted. Torch does it in the
  training thread. So nccl_hooks.py creates each communicator in a thread that the training
  thread can abandon. A group that nobody uses gets none, because one takes about 500 MB.
* The abort itself can hang, in the driver or because one communicator depends on another one. So
  each abort has its own thread, and `Aborts.wait` has a timeout. If an abort does not end in time,
  the process must be replaced.
* The training thread may keep the GIL while it waits for these kernels, see native_aborts.py.

Torch has an old back end for NCCL, and a new one, which is the default in torch 2.15, and the only
one since torch 2.16. docs/internals/nccl.md lists what we assume of each.
"""

import os
import re
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from resilient.core import on_demand
from resilient.core.protocol.page import Page
from resilient.core.state.threads import beside_captures
from resilient.core.state.verdict import Verdict
from resilient.core.torch_private.process_groups import (
    backend_of,
    num_collectives,
    process_groups,
)
from resilient.notices import warn

if TYPE_CHECKING:
    from resilient.core.devices import libnccl, native_aborts
else:
    libnccl = on_demand.module("resilient.core.devices.libnccl")
    native_aborts = on_demand.module("resilient.core.devices.native_aborts")

SETTINGS = {
    # Torch's watchdog must neither abort communicators nor end the process. The agent decides that.
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    # With this setting, a wait would abort its communicator after an error, beside our own abort.
    "TORCH_NCCL_BLOCKING_WAIT": "0",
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
    # The new back end registers all memory of the GPU, so that NCCL can send from it directly. An
    # abort first undoes this, with blocking requests to threads that may be gone, also of peers.
    "NCCL_LOCAL_REGISTER": "0",
    # Torch would warn that single messages wait for each other. The transfer of the state relies on
    # this order.
    "TORCH_NCCL_SHOW_EAGER_INIT_P2P_SERIALIZATION_WARNING": "0",
}
"""Environment variables for torch and NCCL."""
READ_ONCE = tuple(name for name in SETTINGS if name.startswith("NCCL_"))
"""The variables that NCCL reads once in a process. Torch reads the others for each group."""
FORCED = ("TORCH_NCCL_ASYNC_ERROR_HANDLING", "TORCH_NCCL_BLOCKING_WAIT")
"""Variables whose old values are overwritten. Launchers and scripts set them to enforce
timeouts, which is the task of the agent here."""
_RISKS = {
    "NCCL_NVLS_ENABLE": "an abort can cause errors on other ranks that look like broken GPUs",
    "NCCL_RUNTIME_CONNECT": "a fault during a first collective can cost the ranks that wait in it",
    "NCCL_LOCAL_REGISTER": "an abort can wait for a frozen rank, and then costs its own rank",
    # See proxy.cc in NCCL 2.32. This setting is on by default.
    "NCCL_CUMEM_ENABLE": "an abort waits for the other ranks of the node, also for a frozen one",
}
"""The risk of each unsafe setting. Those in `SETTINGS` are unsafe if on, and the other if off."""
_TRUE = ("1", "t", "true", "y", "yes")  # the values with which torch enables a setting
# A build for CPUs has no back end, and torch 2.13 only the old one. `_connect` refuses others.
_NAMED_NCCL, NEW_BACKENDS = (
    (getattr(dist, name),) if hasattr(dist, name) else ()
    for name in ("ProcessGroupNCCL", "ProcessGroupNCCL2")
)
OLD_BACKENDS = (
    () if _NAMED_NCCL == NEW_BACKENDS else _NAMED_NCCL
)  # torch 2.16 gives the new one both names
BACKENDS = OLD_BACKENDS + NEW_BACKENDS
COMMUNICATOR_BYTES = 500 << 20
"""The usual GPU memory of a communicator (NCCL pull request 2366)."""
_IN_USE_S = 2.0
"""After this time, work on the device is taken to wait for a communicator that was revoked."""
_FAILURE = re.compile(r"NCCL .*(failed|timed out|aborted|Async Error)")
CHECK_EVERY_S = 0.005
_VERDICT_WAIT_S = 10.0
"""How long an abort by the script waits for the verdict about the collectives of its group."""

_connects_at_once = False
_left_alone: set[str] = set()


def connect_at_once() -> None:
    """Connect each further group at its creation, as torch does after a call with `device_id`.

    A script may rely on this, and begin with a batch of messages between only some of the ranks.
    """
    global _connects_at_once
    _connects_at_once = True


def connects_at_once() -> bool:
    return _connects_at_once


@contextmanager
def connecting_as_before() -> Iterator[None]:
    """Undo `connect_at_once` after the block, so that a survivor connects like a new process."""
    global _connects_at_once
    before = _connects_at_once
    try:
        yield
    finally:
        _connects_at_once = before


def expect_new_processes() -> None:
    """Leave NCCL its defaults where they only make an abort slower, because each rank is a shard
    that continues in a new process anyway. Call this before the first communicator.

    No vote depends on these variables. At worst, a rank stays in its abort until the agent ends it,
    and the job returns to a memory checkpoint, as it does for the shard of a dead rank. NVLS stays
    off, because its errors would blame healthy GPUs. If the user turns it on, the caller must end
    the process at an abort.
    """
    _left_alone.update(("NCCL_RUNTIME_CONNECT", "NCCL_LOCAL_REGISTER"))


def set_up(names: Iterable[str] = SETTINGS) -> None:
    """Set the environment variables, before the first process group is created.

    Values of the user are kept, except those in `FORCED`.
    """
    for name in names:
        if name in FORCED or not (name in os.environ or name in _left_alone):
            os.environ[name] = SETTINGS[name]
    allow_shared_gpu()


def allow_shared_gpu() -> None:
    """Follow `accepts_shared_gpu` before NCCL 2.30, too, which lacks its variable. NCCL compares
    the GPUs only among the ranks of one host, so each process claims to be another one."""
    if accepts_shared_gpu() and torch.cuda.nccl.version() < (2, 30):
        os.environ["NCCL_HOSTID"] = f"{os.uname().nodename}-{os.getpid()}"


def accepts_shared_gpu() -> bool:
    """Return whether the user has asked NCCL to accept several ranks on one GPU."""
    return bool(BACKENDS) and os.environ.get("NCCL_MULTI_RANK_GPU_ENABLE", "").strip() == "1"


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


def unsafe_settings() -> list[str]:
    """Return a line for each setting of the user with which an abort can cost a survivor."""
    lines = []
    for name, risk in () if _left_alone else _RISKS.items():
        value, is_safe_if_off = os.environ.get(name, "").strip(), name in SETTINGS
        if value and (value == "0") != is_safe_if_off:
            lines.append(f"with {name}={value}, {risk}. Leave this variable unset if you can")
    return lines


def communicators() -> list[Any]:
    """Return the NCCL backends of the process groups of this process, the newest group first."""
    backends = (backend_of(group, "cuda") for group in reversed(process_groups()))
    return [backend for backend in backends if isinstance(backend, BACKENDS)]


def why_not_abortable(backend: Any) -> str:
    """Return why a rank may stay blocked in this back end after a fault, or "" if it cannot."""
    name = type(backend).__name__
    if isinstance(backend, NEW_BACKENDS) and not libnccl.can_revoke(backend):
        advice = " (set TORCH_DIST_USE_NCCL2=0)" if OLD_BACKENDS else ""
        return f"{name} of this torch cannot be revoked{advice}"
    return "" if isinstance(backend, BACKENDS) else f"resilient does not know the backend {name}"


def num_started() -> int:
    """Return how many collectives this rank has started over NCCL, in all groups."""
    return sum(map(num_collectives, communicators()))


def num_in_use() -> int:
    """Return in how many groups this rank has started collectives over NCCL."""
    return len(_counts_by_group())


class Coverage:
    """The operations about which the newest vote of this generation decides.

    Attributes:
        verdict: that of this vote, unless it was known to be good.
        is_spoiled: the script or torch has aborted an operation that no vote has confirmed.
        noted_groups: the ids of the groups with an operation since this vote that the counters of
            NCCL may not show, such as a single message.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget the last generation."""
        self.verdict: Verdict | None = None
        self.is_spoiled = False
        self.noted_groups: set[int] = set()
        self._counts: dict[str, int] = {}
        self._watched: list[Any] | None = None  # a step can have hundreds of waits

    def extend(self, verdict: Verdict | None) -> None:
        """Note that this verdict decides about all operations so far."""
        self.verdict, self._counts, self._watched = verdict, _counts_by_group(), None
        self.noted_groups.clear()

    def has_all(self) -> bool:
        """Return whether this rank has started no operation since the vote."""
        return not self.noted_groups and _counts_by_group() == self._counts

    def spoil(self) -> None:
        """Make each verdict of this generation bad whose vote the device has not cast yet."""
        self.is_spoiled = True
        aborts.spoil_votes()

    def open_verdict(self) -> Verdict | None:
        """Return the verdict if the device has not come to it. A capture allows no such query."""
        if (verdict := self.verdict) is None or torch.cuda.is_current_stream_capturing():
            return None
        return verdict if verdict.poll() is None else None

    def has_failure(self) -> bool:
        """Return whether a watchdog of the old back end has found an error or a timeout."""
        if self._watched is None:
            self._watched = [
                backend for backend in communicators() if isinstance(backend, OLD_BACKENDS)
            ]
        return any(int(backend.get_error()) for backend in self._watched)

    def confirms(self, group: Any) -> bool:
        """Return whether a good verdict has followed all operations of the group. This may wait."""
        name, deadline_s = group.group_name, time.monotonic() + _VERDICT_WAIT_S
        if id(group) in self.noted_groups or _counts_by_group().get(name) != self._counts.get(name):
            return False
        verdict = self.verdict
        while verdict is not None and verdict.poll() is None and time.monotonic() < deadline_s:
            time.sleep(CHECK_EVERY_S)
        return verdict is None or bool(verdict.poll())


coverage = Coverage()


def _counts_by_group() -> dict[str, int]:
    """Return the number of collectives of each group that has started any over NCCL."""
    return {
        group.group_name: count
        for group in process_groups()
        if isinstance(backend := backend_of(group, "cuda"), BACKENDS)
        and (count := num_collectives(backend))
    }


def is_failure(error: BaseException) -> bool:
    """Return whether the new back end reports a failed communicator. It has no class for that."""
    return type(error) is RuntimeError and bool(_FAILURE.match(str(error)))


class Aborts:
    """The aborts of communicators that are in progress. All methods are thread-safe.

    The abort of the new back end is not safe beside another call. It waits for a call that is
    blocked in NCCL, and a call that waits for the abort then uses the freed communicator. So such a
    communicator is revoked at once, and aborted when the training thread has left, or if the device
    stays busy. No abort runs beside another abort of the same communicator, or beside its creation.

    Attributes:
        device: the current device of each abort. Otherwise NCCL may create a context on GPU 0.
        alive: the array in pinned memory that the votes of this generation read, or None. It is 1
            until the first abort of a communicator that may have been used.
        has_graph: a CUDA graph may use NCCL. Nothing is revoked then, because NCCL would free what
            the graph still uses. An abort alone waits until the graph is gone.
        ends_process: the device may wait for other ranks in a way that no abort ends. So an abort
            ends this process, which the agent then counts as a victim.
    """

    def __init__(self) -> None:
        self.device: torch.device | None = None
        self.alive: Any = None
        self.has_graph = self.ends_process = False
        self._semaphore = 0  # see `enter`
        self._native: native_aborts.NativeAborts | None = None
        self._lock = threading.Lock()
        # id of a backend -> the backend and its thread. The reference keeps the id unique.
        self._threads: dict[int, tuple[Any, threading.Thread]] = {}
        self._spared: set[int] = set()
        self._others: dict[int, Any] = {}  # see `including`
        self._has_left = threading.Event()

    def enter(self, page: Page) -> None:
        """Until `leave`, let `page.post_abort` abort the communicators without the GIL."""
        # A further training enters its first generation twice, and threads wait there already.
        self._semaphore = self._semaphore or page.new_abort_semaphore()

    def leave(self) -> None:
        with self._lock:
            self._semaphore, native, self._native = 0, self._native, None
        if native is not None:
            native.close()

    def watch(self, backend: Any) -> None:
        """Note that a back end may have got its communicator."""
        with self._lock:
            if not self._semaphore or id(backend) in self._threads:
                return
            if self._native is None:
                self._native = native_aborts.NativeAborts(self._semaphore)
                self._configure()
            self._native.watch(backend)

    def release(self, backend: Any) -> None:
        """Note that the communicator of a back end is about to be freed."""
        if (native := self._native) is not None:
            native.release(backend)

    def use_alive(self, alive: Any) -> None:
        self.alive = alive
        self._configure()

    def note_graph(self, has_graph: bool) -> None:
        self.has_graph = has_graph
        self._configure()

    def end_process_instead(self, back_end: str) -> None:
        """Set `ends_process`, because the script uses the back end with this name."""
        self.ends_process = True
        self._configure()
        warn(
            "kernels without abort",
            f"no abort ends the kernels of {back_end}. So after a fault, all ranks get new "
            "processes at once, and the job may return to its latest memory checkpoint",
        )

    def _configure(self) -> None:
        if (native := self._native) is not None:
            native.configure(self.alive, may_revoke=not (self.has_graph or self.ends_process))

    def begin(self, *backends: Any, is_in_use: bool = False) -> None:
        """Begin to abort these communicators, or else all, unless they are being aborted already.
        Return at once.

        Args:
            backends: communicators that were never used, perhaps of an earlier generation.
            is_in_use: the training thread may still start operations.
        """
        if not backends:
            self.spoil_votes()
        if not is_in_use:
            self._has_left.set()
        with self._lock:
            for backend in backends or [*communicators(), *self._others.values()]:
                if id(backend) in self._threads or id(backend) in self._spared:
                    continue
                thread = threading.Thread(
                    target=self._abort, args=(backend,), name="resilient-abort", daemon=True
                )
                self._threads[id(backend)] = backend, thread
                thread.start()

    def spoil_votes(self) -> None:
        """Make each verdict bad whose vote the device has not cast yet. This needs no driver."""
        if self.alive is not None:
            self.alive.fill(0)

    @contextmanager
    def sparing(self, backend: Any) -> Iterator[None]:
        """Begin no abort of this communicator during the block."""
        with self._lock:
            self._spared.add(id(backend))
        try:
            yield
        finally:
            self._spared.discard(id(backend))

    @contextmanager
    def including(self, abort: Callable[[], None]) -> Iterator[None]:
        """Let an abort of all communicators also call this function, during the block."""
        other = SimpleNamespace(abort=abort)
        with self._lock:
            self._others[id(other)] = other
        try:
            yield
        finally:
            with self._lock:
                del self._others[id(other)]

    def wait(self, timeout_s: float) -> bool:
        """Wait for all aborts that have begun. Return False if one does not end in this time."""
        self._has_left.set()
        deadline_s = time.monotonic() + timeout_s
        with self._lock:
            threads = {key: thread for key, (_, thread) in self._threads.items()}
        for thread in threads.values():
            thread.join(max(0.0, deadline_s - time.monotonic()))
        if any(thread.is_alive() for thread in threads.values()):
            return False
        with self._lock:
            self._threads = {
                key: entry for key, entry in self._threads.items() if key not in threads
            }
            self._has_left.clear()
        return True

    def _abort(self, backend: Any) -> None:
        with suppress(RuntimeError), beside_captures():  # if the device is lost, the process ends
            if self.device is not None:
                torch.cuda.set_device(self.device)
            may_revoke = isinstance(backend, NEW_BACKENDS) and libnccl.can_revoke(backend)
            # Nothing that releases the GIL may come between this line and the call of NCCL.
            self.release(backend)
            if may_revoke and not self.has_graph:
                libnccl.revoke(backend)
                while backend.comm_ptr and not self._has_left.wait(_IN_USE_S):
                    # A kernel whose launch was blocked can start late, and then needs the abort.
                    if backend not in communicators() or not self._is_idle():
                        break
            backend.abort()

    def _is_idle(self) -> bool:
        with suppress(RuntimeError):  # a graph is being captured, or the device is lost
            return bool(torch.cuda.default_stream(self.device).query())
        return False


aborts = Aborts()
"""The aborts of this process."""
