"""Puts hooks into the process groups of torch, so that a job on GPUs can abort them safely.

The hooks create each communicator in a thread that the training thread can abandon. They also note
the operations that a vote must confirm, and the aborts that the script or torch begins. nccl.py
gives the reasons.
"""

import functools
import re
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any

import torch
import torch.distributed as dist

from resilient.core import on_demand
from resilient.core.devices import libnccl
from resilient.core.devices.nccl import (
    BACKENDS,
    CHECK_EVERY_S,
    FORCED,
    NEW_BACKENDS,
    OLD_BACKENDS,
    aborts,
    communicators,
    connects_at_once,
    coverage,
    native_aborts,
    num_started,
    set_up,
)
from resilient.core.patches import patch
from resilient.core.private_names import require
from resilient.core.state.threads import start_thread
from resilient.core.torch_private import symmetric_memory, waits
from resilient.core.torch_private.names import NEEDED_BY_NCCL, NEEDED_BY_OLD_NCCL
from resilient.core.torch_private.process_groups import (
    around_each_new_group,
    backend_of,
    is_in_batch,
    num_collectives,
)
from resilient.errors import ConfigError, Interrupted

_CONNECTED_AT_ONCE = re.compile("^default_pg$|(^|_)(pp|pipeline)(_|$)", re.IGNORECASE)
"""The descriptions of the groups that begin with single messages: the default one in a restore, and
that of a pipeline. Torch would create a communicator for each pair of their ranks."""
_HOOK_ID, _PAIRS_KEY = 0x7265_7369, "resilient/has-pairs"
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
_num_noted = 0


def take_over_groups(device: torch.device, is_aborting: Callable[[], bool]) -> None:
    """Let an abort end each wait for a new communicator, and show the votes each operation.

    Call this once in a process. It also applies to the groups that the script creates.

    Args:
        is_aborting: returns whether the generation is being aborted.

    Raises:
        ConfigError: this release of torch lacks something that an abort needs.
    """

    def in_thread(method: Callable[..., None]) -> Callable[..., None]:
        def create(backend: Any, *args: Any, **kwargs: Any) -> None:
            _create(is_aborting, backend, functools.partial(method, backend, *args, **kwargs))

        return create

    require(NEEDED_BY_NCCL if BACKENDS else {})
    require(NEEDED_BY_OLD_NCCL if OLD_BACKENDS else {})
    on_demand.load(native_aborts)
    aborts.device = device
    for kind in BACKENDS:
        patch(kind, "eager_connect_single_device", in_thread)
    for kind in NEW_BACKENDS:
        patch(kind, "__init__", in_thread)  # it connects since torch 2.15
    # A script may have switched the aborts of the watchdog on again, which no vote would notice.
    around_each_new_group(functools.partial(set_up, FORCED), functools.partial(_connect, device))
    for name in _IN_PLACE:
        patch(dist.ProcessGroup, name, _noting)
    patch(dist.ProcessGroup, "abort", _spoiling_votes)
    patch(dist.ProcessGroup, "shutdown", _releasing)
    patch(dist.ProcessGroup, "split_group", _watching_child)
    patch(dist.Work, "wait", _guarding_votes)
    symmetric_memory.at_first_use(lambda: aborts.end_process_instead("symmetric memory"))
    _watch_captures()


def _guarding_votes(below: Callable[..., bool]) -> Callable[..., bool]:
    """Begin a wait after the queued vote if it may abort, and let the later votes know if it has.

    A wait of the old back end aborts its communicator after its `timeout`, or if a barrier or
    `is_completed` has met an error of NCCL.
    """

    def guarded_wait(work: Any, *args: Any, **kwargs: Any) -> bool:
        if (verdict := coverage.open_verdict()) and (args or kwargs or coverage.has_failure()):
            verdict.wait()
        try:
            return below(work, *args, **kwargs)
        except dist.DistBackendError:
            coverage.spoil()
            for backend in communicators():
                if isinstance(backend, OLD_BACKENDS):  # nothing shows which of them was freed
                    aborts.release(backend)
            raise

    waits.never_compile(guarded_wait, with_callees=True)
    return guarded_wait


def _spoiling_votes(abort: Callable[[Any], None]) -> Callable[[Any], None]:
    """Let the votes know of an abort by the script, if it can make a result of the job wrong."""

    def spoil_and_abort(group: Any) -> None:
        if backend_of(group, "cuda") in communicators() and (
            aborts.has_graph or not coverage.confirms(group)  # nobody counts the replays of a graph
        ):
            coverage.spoil()
        _releasing(abort)(group)

    return spoil_and_abort


def _releasing(free: Callable[[Any], None]) -> Callable[[Any], None]:
    def release_and_free(group: Any) -> None:
        aborts.release(backend_of(group, "cuda"))
        free(group)

    return release_and_free


def _watching_child(split: Callable[..., Any]) -> Callable[..., Any]:
    """Torch creates the communicator of a split in C++, where the other hooks do not see it."""

    def split_and_watch(*args: Any, **kwargs: Any) -> Any:
        child = split(*args, **kwargs)
        if child is not None and isinstance(backend := backend_of(child, "cuda"), BACKENDS):
            aborts.watch(backend)
        return child

    return split_and_watch


def _watch_captures() -> None:
    """Set `aborts.has_graph` during a capture, and for ever if it has recorded any use of NCCL."""
    had_graph, counts = False, (0, 0)

    def capture_begin(graph: Any, *args: Any, **kwargs: Any) -> None:
        nonlocal had_graph, counts
        had_graph, counts = aborts.has_graph, (num_started(), _num_noted)
        aborts.note_graph(True)
        begin(graph, *args, **kwargs)

    def capture_end(graph: Any) -> None:
        end(graph)
        aborts.note_graph(had_graph or counts != (num_started(), _num_noted))

    begin = patch(torch.cuda.CUDAGraph, "capture_begin", lambda _: capture_begin)
    end = patch(torch.cuda.CUDAGraph, "capture_end", lambda _: capture_end)


def _noting(method: Callable[..., Any]) -> Callable[..., Any]:
    def note_and_call(group: Any, *args: Any, **kwargs: Any) -> Any:
        _note(group, args[:1])
        return method(group, *args, **kwargs)

    return note_and_call


def _note(group: Any, value: Any) -> None:
    global _num_noted
    if isinstance(value, list | tuple):
        for item in value:
            _note(group, item)
    elif isinstance(value, torch.Tensor) and not value.is_cpu and not value.is_sparse:
        _num_noted += 1
        coverage.noted_groups.add(id(group))


def _connect(device: torch.device, group: Any, is_bound: bool) -> None:
    """Create the communicator of a new group, now or at its first use. Single messages in the group
    then use it, too.

    Args:
        is_bound: the script has passed `device_id`, for this group or for the default one.

    Raises:
        ConfigError: the group has a back end for NCCL whose collectives we cannot count or abort.
    """
    backend = backend_of(group, "cuda")
    if backend is not None and "nccl" in backend.name() and not isinstance(backend, BACKENDS):
        advice = ", or set TORCH_DIST_USE_NCCL2=0 if you have done so" if OLD_BACKENDS else ""
        raise ConfigError(
            f"a job could not recover safely with the backend {type(backend).__name__}: ask for "
            f'"nccl" instead{advice}'
        )
    if isinstance(backend, NEW_BACKENDS):  # it ignores a second call
        backend.eager_connect_single_device(group.bound_device_id or device)
        # Torch 2.15 binds each group, and would then split all further communicators from the
        # default one. A split cannot be abandoned, and after a failed one nobody frees the parent.
        if not is_bound:
            group.bound_device_id = None
    # A single rank waits for nobody. With a bound device, torch has created the communicator.
    elif isinstance(backend, OLD_BACKENDS) and group.size() > 1 and not is_bound:
        has_hooks = hasattr(group, "register_pre_hook")  # since torch 2.14
        if has_hooks and not connects_at_once() and not _CONNECTED_AT_ONCE.search(group.group_desc):
            group.register_pre_hook(_HOOK_ID, _FirstUse(group, device).connect)
        else:
            backend.eager_connect_single_device(device)


class _FirstUse:
    """Connects a group of the old back end before the first operation that all its ranks make.

    Torch calls the hook for DDP and for compiled code, too. The hook stays, because torch cannot
    remove it while any thread uses the group. It must not refer to the group, which owns it.

    A single message before that operation gets a communicator of its own from torch, because the
    other ranks may never come. Its receiver may look for it only later, so such a group is left to
    torch altogether.
    """

    def __init__(self, group: Any, device: torch.device) -> None:
        self._backend, self._device = backend_of(group, "cuda"), device
        self._name, self._store = group.group_name, group.get_group_store()
        self._has_gloo = backend_of(group, "cpu") is not None
        self._is_over = self._has_pair = False

    def connect(self, operation: Any) -> None:
        if self._is_over or not self._is_on_device(operation):
            return
        backend = self._backend
        is_single = operation.name.name in ("SEND", "RECV") and not is_in_batch(self._name)
        if is_single and backend.size() > 2:
            self._has_pair = True
            return
        # A barrier with `device_ids` may have connected the group.
        if not num_collectives(backend) and not self._has_any_rank_a_pair():
            backend.eager_connect_single_device(self._device)
        aborts.watch(backend)
        self._is_over = True

    def _is_on_device(self, operation: Any) -> bool:
        tensors = operation.input_tensors or operation.output_tensors
        return tensors[0].is_cuda if tensors else not self._has_gloo  # a barrier prefers gloo

    @waits.reported
    def _has_any_rank_a_pair(self) -> bool:
        store, size = self._store, self._backend.size()
        if self._has_pair:
            store.set(_PAIRS_KEY, "1")
        elif store.add(f"{_PAIRS_KEY}/none", 1) == size:
            store.set(_PAIRS_KEY, "0")
        return bool(store.get(_PAIRS_KEY) == b"1")


waits.never_compile(_FirstUse.connect, with_callees=True)


@waits.reported
def _create(is_aborting: Callable[[], bool], backend: Any, call: Callable[[], None]) -> None:
    """Make a call that may create the communicator of a backend, in a thread of its own.

    Raises:
        Interrupted: the generation was aborted. If a rank has died, the thread may wait for ever.
    """
    created: Future[None] = Future()
    is_abandoned = threading.Event()

    def create() -> None:
        try:
            with aborts.sparing(backend):
                if is_aborting() or is_abandoned.is_set():  # its abort may be in progress
                    raise Interrupted("the job was interrupted before a communicator existed")
                call()
                aborts.watch(backend)
        except BaseException as error:
            created.set_exception(_with_cause(error))
            return
        created.set_result(None)
        if is_aborting() or is_abandoned.is_set():
            aborts.begin(backend, is_in_use=True)

    start_thread("resilient-connect", create)
    try:
        while not wait([created], CHECK_EVERY_S).done:
            if is_aborting():
                raise Interrupted("the job was interrupted while a communicator was created")
    except BaseException:  # also that of a signal handler
        is_abandoned.set()
        raise
    if (error := created.exception()) is not None:
        raise error


def _with_cause(error: BaseException) -> BaseException:
    """Add NCCL's own text to an error of a creation, which only the old back end does.

    Without this text, a full memory looks like a broken link.
    """
    if type(error) is not RuntimeError or "NCCL_DEBUG" not in str(error):
        return error
    return dist.DistBackendError(f"{error}\nLast error:\n{libnccl.last_error()}")
