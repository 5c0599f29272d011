"""Creates the process groups of a generation, and destroys them at its end.

Each generation has its own TCPStore on its own port, so it can never read a key of an older
generation. After a fault, another thread must be able to end every wait of the training thread in
these groups. It shuts down their connections, see resilient/core/torch_private/gloo.py.

If the host of the store cannot be reached, torch waits for seconds until the connection fails, and
nothing can end this wait. So a separate socket first finds out whether the store accepts
connections.
"""

import copy
import functools
import inspect
import os
import select
import socket
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from resilient.core.devices import nccl, timeouts
from resilient.core.devices.mesh import invalidate_meshes, watch_meshes
from resilient.core.imports import with_group_functions
from resilient.core.patches import around, patch
from resilient.core.protocol.footprint import Footprint
from resilient.core.protocol.startup import read_settings
from resilient.core.resolver import without_name_servers
from resilient.core.state.threads import start_thread
from resilient.core.torch_private import gloo, lazy_gloo, waits
from resilient.core.torch_private.process_groups import (
    backend_of,
    end_interrupted_batches,
    forget_process_groups,
    process_groups,
    replace_default_group,
    unconnected_backend,
)
from resilient.errors import ConfigError, DeviceFault
from resilient.notices import warn

_CONNECT_TRY_S = 5.0
_CONNECT_TIMEOUT_S = 60.0
_CHECK_EVERY_S = 0.02
_DESTROY_TIMEOUT_S = 2.0
_SHARED_KEY = "resilient/shared"
_JOINED_KEY, _ALL_JOINED_KEY = "resilient/joined", "resilient/all-joined"
OWN_DEVICE_VARIABLE = "RESILIENT_OWN_DEVICE"
"""Environment variable that is set if each worker of a node sees only one device, its own."""


@contextmanager
def made_already() -> Iterator[None]:
    """Let a script call `init_process_group()` and `destroy_process_group()`, as with torchrun.

    The default group already exists when the train function begins, and ends with the generation.
    So these calls change no group, in whichever module the script has imported the functions. Only
    `pg_options` needs a new default group.
    """
    with ExitStack() as call, nccl.connecting_as_before():
        for module in _known_importers("init_process_group"):
            patch(module, "init_process_group", lambda _: _init_again, until=call)
        for module in _known_importers("destroy_process_group"):
            patch(module, "destroy_process_group", around(_destroy_if_not_default), until=call)
        yield


def importers(name: str) -> list[Any]:
    """Return the modules that have this function of torch, with or without a library's patch."""
    forms = _FIRST_FORMS[name], getattr(dist, name), getattr(dist.distributed_c10d, name)
    ids = set(map(id, forms))
    modules = {id(module): module for module in with_group_functions.find()}.values()
    return [module for module in modules if id(getattr(module, "__dict__", {}).get(name)) in ids]


_FIRST_FORMS = {
    name: getattr(dist, name) for name in ("init_process_group", "destroy_process_group")
}
_PARAMETERS = tuple(inspect.signature(dist.init_process_group).parameters)
_known_importers = functools.cache(importers)  # the search would slow down each recovery


def note_arguments(*args: Any, **kwargs: Any) -> Any:
    """Note what a call of `init_process_group` asks for, and return its options for NCCL."""
    asked = dict(zip(_PARAMETERS, args, strict=False)) | kwargs
    if asked.get("device_id") is not None:
        nccl.connect_at_once()
    timeouts.note(asked.get("timeout"))
    return asked.get("pg_options")


def _init_again(*args: Any, **kwargs: Any) -> None:
    """Replaces `init_process_group`. A communicator gets its options only at its creation."""
    pg_options = note_arguments(*args, **kwargs)
    old: Any = dist.group.WORLD
    if pg_options is None or backend_of(old, "cuda") not in nccl.communicators():
        return
    # The old group stays. Its destruction would wait for the other ranks, and no abort ends that.
    replace_default_group(_create(dist.new_group, pg_options, group_desc=old.group_desc))


def _create(make_group: Callable[..., Any], pg_options: Any, **kwargs: Any) -> Any:
    """Create a group that has the timeout of the runtime, and the options of the script.

    Torch writes to the options, which the script may pass to further groups. It would also warn
    that their timeout is another one.
    """
    with nullcontext() if pg_options is None else warnings.catch_warnings(action="ignore"):
        options = copy.copy(pg_options)
        return make_group(timeout=timeouts.OF_THE_RUNTIME, pg_options=options, **kwargs)


def _destroy_if_not_default(destroy: Any, group: Any = None) -> None:
    """Replaces `destroy_process_group`. The default group stays until the end of the generation."""
    if group not in (None, dist.group.WORLD):
        destroy(group)


def pick_device(local_rank: int) -> torch.device:
    """Return the accelerator of this local rank, and make it the current one. Return the CPU if
    there is no accelerator."""
    if torch.cuda.is_available():
        device = torch.device("cuda", local_rank % torch.cuda.device_count())
        torch.cuda.set_device(device)
        return device
    if torch.accelerator.is_available():
        kind = torch.accelerator.current_accelerator()
        if kind is not None and kind.type != "mps":  # "mps" has no collectives
            index = local_rank % torch.accelerator.device_count()
            torch.accelerator.set_device_index(index)
            return torch.device(kind.type, index)
    return torch.device("cpu")


def shares_device() -> bool:
    """Return whether another rank of this node has the same device."""
    if not torch.cuda.is_available() or os.environ.get(OWN_DEVICE_VARIABLE):
        return False
    return int(os.environ.get("LOCAL_WORLD_SIZE", "1")) > torch.cuda.device_count()


def _backend(device: torch.device, *, shared: bool = False) -> str:
    """Return the backend for `init_process_group`.

    Args:
        shared: whether several ranks share a device.
    """
    if device.type == "cpu" or shared:
        return "gloo"
    if device.type == "cuda":
        return "cpu:gloo,cuda:nccl"
    return f"cpu:gloo,{device.type}:{dist.get_default_backend_for_device(device.type)}"


@waits.reported
def connect(host: str, port: int, check: Callable[[], None]) -> dist.TCPStore:
    """Connect to the store of the generation.

    Args:
        check: is called often during the wait, and can end it by raising an exception.

    Raises:
        RuntimeError: the store did not answer in time, or the connection was shut down.
    """
    deadline_s = time.monotonic() + _CONNECT_TIMEOUT_S
    while True:
        while not _answers(host, port, check) and time.monotonic() < deadline_s:
            pass
        try:
            with without_name_servers():
                store = dist.TCPStore(
                    host,
                    port,
                    is_master=False,
                    wait_for_workers=False,
                    timeout=timedelta(seconds=_CONNECT_TRY_S),
                )
        except RuntimeError, ValueError:
            check()
            if time.monotonic() > deadline_s:
                raise
        else:
            store.set_timeout(timeouts.OF_THE_RUNTIME)
            return store


def _answers(host: str, port: int, check: Callable[[], None]) -> bool:
    """Try once whether the store accepts connections.

    If the host is not a numerical address, return True, so that torch tries it.
    """
    try:
        info = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except OSError:
        return True
    give_up_s = time.monotonic() + _CONNECT_TRY_S
    with socket.socket(info[0][0], socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        probe.connect_ex(info[0][4])
        poll = select.poll()
        poll.register(probe, select.POLLOUT)
        while not poll.poll(1000 * _CHECK_EVERY_S):
            check()
            if time.monotonic() > give_up_s:
                return False
        if probe.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == 0:
            return True
    check()
    time.sleep(_CHECK_EVERY_S)  # the connection was refused at once, so wait before the next try
    return False


@waits.reported
def join(
    store: dist.Store, rank: int, world_size: int, device: torch.device, pg_options: Any = None
) -> None:
    """Create the default process group of the generation, and wait until all ranks do so.

    Raises:
        RuntimeError: another rank or the store is lost, or the connections were shut down.
        ConfigError: see `_agree_on_sharing`.
    """
    watch_meshes()
    shared = False
    if device.type == "cuda":
        if setting := nccl.undone_by():
            warn(
                "watchdog of NCCL",
                f"with {setting}, torch ends each process whose collective fails. After a fault, "
                "these processes are replaced, which takes longer",
            )
        for text in nccl.unsafe_settings():
            warn(text.partition(",")[0], text)
        shared = _agree_on_sharing(store, rank, shares_device() and not nccl.accepts_shared_gpu())
    _unstack_excepthook()
    backend = _backend(device, shared=shared)
    place = {"store": store, "rank": rank, "world_size": world_size}
    options = pg_options if "nccl" in backend else None
    _create(dist.init_process_group, options, backend=backend, **place)
    _hooks[1] = sys.excepthook
    if lazy_gloo.peers_of(dist.group.WORLD) is not None:  # else gloo has waited for all ranks
        if store.add(_JOINED_KEY, 1) == world_size:
            store.set(_ALL_JOINED_KEY, "")
        store.wait([_ALL_JOINED_KEY])


def describe(device: torch.device) -> str:
    """Return the kind of a device, and the back end that the default group uses for it."""
    name = f" ({torch.cuda.get_device_name(device)})" if device.type == "cuda" else ""
    backend = backend_of(dist.group.WORLD, device.type) if dist.is_initialized() else None
    parts = [f"torch {torch.__version__}"]
    parts.append("no backend" if backend is None else f"backend {type(backend).__name__}")
    if backend in nccl.communicators():
        parts.append("NCCL " + ".".join(map(str, torch.cuda.nccl.version())))
    return f"{device.type}{name}: {', '.join(parts)}"


def warn_if_not_abortable(device: torch.device) -> None:
    """Warn if this machine cannot abort a blocked collective. The check takes milliseconds.

    In this case, the agent replaces the ranks that do not leave the generation in time.
    """
    backend = backend_of(dist.group.WORLD, device.type)
    if not gloo.can_find_connections():
        why = "/proc does not show the connections of gloo"
    elif isinstance(backend, dist.ProcessGroupGloo) or not (why := nccl.why_not_abortable(backend)):
        return
    warn(
        "no abort",
        f"this machine cannot abort a blocked collective, because {why}. After a fault, blocked "
        "ranks are replaced, which takes some seconds longer",
    )


def _agree_on_sharing(store: dist.Store, rank: int, shared: bool) -> bool:
    """Return whether rank 0 shares its device, because all ranks must have the same backend.

    Args:
        shared: whether this rank shares its device.

    Raises:
        ConfigError: this rank shares its device, and rank 0 does not.
    """
    if rank == 0:
        store.set(_SHARED_KEY, "1" if shared else "0")
        if shared:
            warn(
                "shared device",
                f"{os.environ['LOCAL_WORLD_SIZE']} ranks share "
                f"{torch.cuda.device_count()} device(s) here: they exchange gradients through "
                "gloo, because NCCL needs NCCL_MULTI_RANK_GPU_ENABLE=1 for two ranks on one device",
            )
        return shared
    agreed = store.get(_SHARED_KEY) == b"1"
    if shared and not agreed:
        raise ConfigError(
            f"rank {rank} shares its device with another rank, and rank 0 does not: start at most "
            "as many ranks on each node (--nproc-per-node) as it has devices"
        )
    return agreed


_hooks: list[Any] = [None, None]
"""`sys.excepthook` before the last call of `init_process_group`, and after it."""


def _unstack_excepthook() -> None:
    """Remove the wrapper that torch has put around `sys.excepthook` in the last generation.

    Each call of `init_process_group` adds a wrapper, which writes a prefix such as "[rank0]: ".
    """
    if sys.excepthook is _hooks[1]:
        patch(sys, "excepthook", lambda _: _hooks[0])
    _hooks[0] = sys.excepthook


def join_alone(device: torch.device) -> None:
    """Create a default group that has only this process."""
    watch_meshes()
    if device.type == "cuda":
        nccl.set_up()
    dist.init_process_group(_backend(device), store=dist.HashStore(), rank=0, world_size=1)


def join_unconnected(
    init: Callable[..., None], rank: int, world_size: int, pg_options: Any = None
) -> None:
    """Create a default group whose barriers return at once, and whose other collectives raise."""
    store, backend = dist.HashStore(), unconnected_backend()
    init(backend, store=store, rank=rank, world_size=world_size, pg_options=pg_options)


def join_from_environment(device: torch.device) -> None:
    """Create the default group that another launcher, such as torchrun, describes in the
    environment."""
    watch_meshes()
    dist.init_process_group(_backend(device), init_method="env://")


def _abort_timeout_s() -> float:
    return Footprint(has_device=True).leave_s(read_settings().interrupt_timeout_s, 0.0)


def leave(*, orderly: bool = False) -> None:
    """Destroy all process groups of this process, and make its device meshes unusable.

    Call this after the connections were shut down, or if no thread is blocked in a collective. A
    second call does nothing.

    Args:
        orderly: other ranks may still be in their last collective, so do not abort it.

    Raises:
        DeviceFault: a communicator could not be aborted in time, so this process must end.
    """
    invalidate_meshes()
    groups = process_groups()
    aborted = not orderly and bool(nccl.communicators())
    if aborted:
        nccl.aborts.begin()
    if not nccl.aborts.wait(timeout_s := _abort_timeout_s()):
        raise DeviceFault(f"an NCCL communicator could not be aborted within {timeout_s:g} s")
    end_interrupted_batches()
    if dist.is_initialized() and not aborted:
        with suppress(Exception):  # torch may not be able to destroy a broken or incomplete group
            dist.destroy_process_group()
    forget_process_groups()
    lazy_gloo.forget()
    if groups:
        delay_s = timeouts.OF_THE_RUNTIME.total_seconds() if gloo.forget_lost_operation() else 0.0
        destroyer = start_thread("resilient-undertaker", _destroy, groups, delay_s)
        if not delay_s:
            destroyer.join(_DESTROY_TIMEOUT_S)


def _destroy(groups: list[Any], delay_s: float) -> None:
    """Drop the last references to the groups. Their destructors wait for the threads of gloo, so
    this must not happen in the training thread.

    Args:
        delay_s: how long to keep the groups. A thread of gloo may wait for a lost operation for
            this time.
    """
    time.sleep(delay_s)
    groups.clear()
