"""Functions around private names of process groups and meshes."""

import copy
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from datetime import timedelta
from types import FrameType
from typing import Any

import torch
from torch.distributed import distributed_c10d

from resilient.core.patches import around, patch
from resilient.core.torch_private.names import WORLD_TABLES
from resilient.errors import ConfigError

_SEND_AND_RECEIVE = range(12, 15)
"""The values of torch's OpType for sending, receiving, and receiving from any rank."""

_watch_of_groups = ExitStack()


def process_groups() -> list[Any]:
    """Return all process groups of this process, the oldest one first.

    The last one can be incomplete if another thread creates it now.
    """
    return list(distributed_c10d._world.pg_map)


class _Unconnected(distributed_c10d.ProcessGroup):
    """A group that has a rank and a size, but no other members. Only a barrier needs none."""

    def barrier(self, *args: Any, **kwargs: Any) -> Any:
        return None

    def _refuse(self, *args: Any, **kwargs: Any) -> Any:
        raise ConfigError(
            "the script calls a collective before the train function, but this process has started "
            "after the other ranks, which cannot repeat it. Move it into the train function"
        )

    # Torch itself refuses all other collectives, in its own words.
    allgather = allreduce = broadcast = _refuse


def unconnected_backend() -> str:
    """Register the backend whose groups are `_Unconnected`, and return its name."""

    def create(store: Any, rank: int, size: int, timeout: Any) -> Any:
        return _Unconnected(rank, size)  # type: ignore[call-arg, arg-type]

    distributed_c10d.Backend.register_backend("unconnected", create, devices=["cpu", "cuda"])
    return "unconnected"


def is_group_fake() -> bool:
    return distributed_c10d.is_initialized() and distributed_c10d.get_backend() == "fake"


def forget_process_groups() -> None:
    """Remove all process groups from torch's tables, also half-made ones.

    The counter that names groups starts again at 0. Names are part of the keys in the store, so a
    rank that went on counting would wait for ever for ranks that start at 0.
    """
    world = distributed_c10d._world
    for name in WORLD_TABLES:
        getattr(world, name, {}).clear()  # `check_torch` has refused a table with another name
    distributed_c10d._update_default_pg(None)
    distributed_c10d._unregister_all_process_groups()
    world.group_count = 0
    # On a GPU, the first random DTensor of a process makes a broadcast. A new process would make it
    # alone, unless the other ones forget that they have made it.
    if (random := sys.modules.get("torch.distributed.tensor._random")) is not None:
        patch(random, "_rng_tracker", lambda _: None)


def end_interrupted_batches() -> None:
    """End the batches of NCCL operations that an exception has interrupted in this thread.

    `batch_isend_irecv` does not end its batch if the communicator was aborted. With the old back
    end, NCCL would then hold back all later operations of the thread, also those of new groups.
    Each of them would seem to complete, and leave its tensor unwritten. The new back end collects a
    batch by itself, so nothing is left in NCCL.
    """
    for group in distributed_c10d._world.pg_coalesce_state:
        backend = backend_of(group, "cuda")
        if backend is not None and backend.name() == "nccl":
            with suppress(RuntimeError):  # a batch without a device has not begun in NCCL
                backend._group_end()


def is_in_batch(group_name: str) -> bool:
    """Return whether this group collects operations now, as for `batch_isend_irecv`."""
    return any(
        group.group_name == group_name for group in [*distributed_c10d._world.pg_coalesce_state]
    )


def is_making_group() -> bool:
    """Return whether a thread of this process creates a process group now."""
    for frame in sys._current_frames().values():
        caller: FrameType | None = frame
        while caller is not None:
            if caller.f_code.co_name in ("_new_process_group_helper", "split_group"):
                return True
            caller = caller.f_back
    return False


def backend_of(group: Any, device_type: str) -> Any:
    """Return the back end that the group uses for this type of device, or None."""
    try:
        backend = group._get_backend(torch.device(device_type))
    except RuntimeError:
        return None
    return getattr(backend, "wrapped_pg", backend)  # TORCH_DISTRIBUTED_DEBUG=DETAIL wraps it


def communicator_of(backend: Any) -> int:
    """Return the address of the communicator that a back end of NCCL has on the current device.
    0: it has none, or does not show it."""
    with suppress(RuntimeError):  # it was aborted
        if hasattr(type(backend), "comm_ptr"):
            return int(backend.comm_ptr)
        # For a non-blocking communicator that is not ready, this call would wait with the GIL.
        if hasattr(backend, "_comm_ptr") and backend._is_initialized():
            return int(backend._comm_ptr())
    return 0


def replace_default_group(group: Any) -> None:
    """Let a group of all ranks take the place of the default group, which becomes a subgroup."""
    distributed_c10d._update_default_pg(group)


def timeout_of(group: Any) -> timedelta | None:
    """Return the longest timeout among the back ends of a group, or None if they show none."""
    options = (
        getattr(backend_of(group, device.type), "options", None) for device in group._device_types
    )
    return max(
        (of_backend._timeout for of_backend in options if of_backend is not None), default=None
    )


def watch_default_options(note: Callable[[Any], None], until: ExitStack) -> None:
    """Pass a copy of the `pg_options` of each new default group to this function."""

    def make_group(make: Any, /, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("group_desc") == "default_pg":
            note(copy.copy(kwargs.get("backend_options")))
        return make(*args, **kwargs)

    patch(distributed_c10d, "_new_process_group_helper", around(make_group), until=until)


def num_collectives(group: Any) -> int:
    """Return how many collectives this rank has started in a back end, or in the default back end
    of a group. NCCL does not count single messages."""
    return int(group._get_sequence_number_for_group())


def around_each_new_group(before: Callable[[], None], after: Callable[[Any, bool], None]) -> None:
    """Call these functions before and after torch makes a process group that this process joins.
    The second one gets the group, and whether it was asked for with a `device_id`. This replaces
    the functions of an earlier call."""

    def make_group(make: Any, /, *args: Any, **kwargs: Any) -> Any:
        before()
        group, store = make(*args, **kwargs)
        if isinstance(group, distributed_c10d.ProcessGroup):
            after(group, kwargs.get("device_id") is not None)
        return group, store

    _watch_of_groups.close()
    patch(distributed_c10d, "_new_process_group_helper", around(make_group), until=_watch_of_groups)


def is_single_message(work: Any) -> bool:
    """Return whether the operation sends or receives one message, instead of being a collective."""
    return work._get_op_type() in _SEND_AND_RECEIVE


def join_axes(mesh: Any, names: tuple[str, ...]) -> Any:
    """Return a mesh with one axis over the ranks of these axes."""
    return mesh[names]._flatten() if len(names) > 1 else mesh[names]


def split_axis(mesh: Any, sizes: tuple[int, ...], names: tuple[str, ...]) -> Any:
    """Return a mesh with several axes over the same ranks as a mesh with one axis."""
    return mesh._unflatten(0, sizes, names)
