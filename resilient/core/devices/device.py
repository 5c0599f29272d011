"""Finds out whether a process can still use its device after an error, and frees device memory.

After some errors of a CUDA kernel, every later call in the process fails with the same error. So
the process cannot take part in the next generation, and must be replaced.

The exception alone does not show this. The first exception may come from a collective or from a
library. So the device is queried, too, with a call that does not wait for it.
"""

import gc
import re
import time
from collections.abc import Callable, Iterator

import torch

from resilient.core.protocol.footprint import Footprint
from resilient.core.protocol.model import Harm
from resilient.core.protocol.startup import read_settings
from resilient.core.stderr import say

_UNAVAILABLE = 46
"""The CUDA error of a GPU that gives no context. It may be broken, or in the compute mode
EXCLUSIVE_PROCESS while a dead rank still has it. So a new process first outwaits the dead one."""
_HARDWARE = frozenset({_UNAVAILABLE, 214, 220, 226, 802})
"""CUDA errors of a GPU that cannot be used: it stays unavailable, ECC error, NVLink error,
contained error, and system not ready."""
_MEMORY = 2
"""The CUDA error "out of memory". Torch's allocator raises `OutOfMemoryError` instead. So this is
memory for a context, for a library, or pinned memory."""
_MEMORY_OF_LIBRARY = re.compile(
    r"Cuda failure .*out of memory|Failed to CUDA (host )?[cm]?alloc|_ALLOC(ATION)?_FAILED"
    r"|DefaultCPUAllocator: can't allocate memory"
)
"""NCCL, cuBLAS and cuDNN allocate memory themselves. If they get none, only the text of torch's
error says so. The same holds for torch's allocator of host memory."""
_CONTEXT = frozenset({700, 702, 709, 710, 714, 715, 716, 717, 718, 719, 721, 810, 911, 999})
"""CUDA errors after which every later call fails, such as an illegal address or a device-side
assert. Errors that only refuse one call (708, 720) are not among them."""


TOLERATED_BYTES = 256 << 20
"""Growth of the used memory from one recovery to the next that does not need a garbage
collection."""
SHORT = 0.1
"""If a smaller share of the device's memory is free, a new generation may run out of memory."""
_LOOK_EVERY_S = 0.1


def harm_of(error: BaseException, device: torch.device | None) -> Harm:
    """Return what an error has damaged. The causes of the error count, too.

    Args:
        device: the device of this process; None: it has none yet.
    """
    codes = {code for one in chain(error) if (code := _error_code(one)) is not None}
    if device is not None and device.type != "cpu":
        codes |= ask(device)
    if codes & _HARDWARE:
        return Harm.HARDWARE
    if codes & _CONTEXT:
        return Harm.CONTEXT
    if _MEMORY in codes or any(map(_is_out_of_memory, chain(error))):
        return Harm.MEMORY
    return Harm.NONE


def _is_out_of_memory(error: BaseException) -> bool:
    if isinstance(error, (torch.OutOfMemoryError, MemoryError)):
        return True
    is_of_torch = type(error) is RuntimeError or isinstance(error, torch.distributed.DistError)
    return is_of_torch and bool(_MEMORY_OF_LIBRARY.search(str(error)))


def ask(device: torch.device) -> set[int]:
    """Return the error with which the device now answers each call. The set is empty if the device
    works.

    Do not call this while a CUDA graph is captured, because it would end the capture.
    """
    try:
        torch.accelerator.current_stream(device).query()
    except RuntimeError as error:
        code = _error_code(error)
        return {_UNKNOWN_ERROR} if code is None else {code}
    return set()


_UNKNOWN_ERROR = 999  # the number that CUDA uses for this


def is_capturing(device: torch.device) -> bool:
    """Return whether this thread captures a CUDA graph. It cannot wait for the device then."""
    return device.type == "cuda" and torch.cuda.is_current_stream_capturing()


def free_memory(device: torch.device | None, *, all_of_it: bool, has_cycles: bool = False) -> None:
    """Free the device memory of the old generation, if the next one could need it.

    Most of this memory is already free for new tensors of this process. There are two exceptions:

    * Reference cycles keep their tensors until a garbage collection. The graphs of
      `torch.cuda.make_graphed_callables` are an example. A collection takes longer than the rest of
      the recovery. So it runs only if clearly more memory is in use than after the last recovery.
    * Communicators and other processes can only use memory that torch's allocator has returned to
      the driver. So the allocator returns it if little memory is free.

    Args:
        all_of_it: do both in any case, because the device has run out of memory.
        has_cycles: collect the garbage in any case. The modules of FSDP2 are in cycles.
    """
    if device is None or device.type == "cpu":
        if has_cycles:
            gc.collect()  # else the heap would grow by the buffers of the interrupted step
        return
    used_bytes = torch.accelerator.memory_allocated(device)
    if all_of_it or has_cycles or used_bytes > _used_bytes.get(device, 0) + TOLERATED_BYTES:
        gc.collect()
        used_bytes = torch.accelerator.memory_allocated(device)
    _used_bytes[device] = used_bytes
    if all_of_it or _is_short(device):
        torch.accelerator.empty_cache()


_used_bytes: dict[torch.device, int] = {}
"""Memory that was in use after the last recovery."""


def _is_short(device: torch.device) -> bool:
    """Return whether little memory of the device is free."""
    free_bytes, total_bytes = torch.accelerator.get_memory_info(device)
    return free_bytes < SHORT * total_bytes


def needed_bytes(device: torch.device, outside_bytes: int) -> int:
    """Return how much free memory a process like this one needs on its device.

    It is never more than the end of this process would leave free.

    Args:
        outside_bytes: an estimate of what it has taken outside of torch's allocator.
    """
    free_bytes, _ = torch.accelerator.get_memory_info(device)
    return torch.accelerator.memory_reserved(device) + min(outside_bytes, free_bytes)


def wait_for_memory(
    pick: Callable[[], torch.device], num_bytes: int, progress: Callable[[], None]
) -> None:
    """Wait until this process has a context, and this much memory is free. The driver is slow to
    free the context and the memory of a dead rank.

    The wait ends when a killed process of this size must be gone. Another program then has the
    GPU, and the rank starts anyway.

    Args:
        pick: returns the device. This creates its context.
        progress: is called often, and can end the wait by raising an exception.
    """
    limit_s = Footprint(True, num_bytes).end_s(read_settings().kill_timeout_s)
    deadline_s, has_said = time.monotonic() + limit_s, False
    while (lack := _what_lacks(pick, num_bytes)) and time.monotonic() < deadline_s:
        if not has_said:
            has_said = True
            say(f"a new process waits up to {limit_s:.0f} s for {lack}")
        progress()
        time.sleep(_LOOK_EVERY_S)


def _what_lacks(pick: Callable[[], torch.device], num_bytes: int) -> str:
    try:
        free_bytes, _ = torch.accelerator.get_memory_info(device := pick())
    except RuntimeError as error:
        if _error_code(error) != _UNAVAILABLE and harm_of(error, None) is not Harm.MEMORY:
            raise
        return "its GPU, which is full, or reserved for another process"
    if (room_bytes := free_bytes + torch.accelerator.memory_reserved(device)) >= num_bytes:
        return ""
    return (
        f"the GPU memory of the last one: it needs {num_bytes >> 20} MiB, and "
        f"{room_bytes >> 20} MiB are free"
    )


def _error_code(error: BaseException) -> int | None:
    """Return the number of the CUDA error, if it is one."""
    if not isinstance(error, torch.AcceleratorError):
        return None
    code = getattr(error, "error_code", None)
    return code if isinstance(code, int) else None


def chain(error: BaseException) -> Iterator[BaseException]:
    """Yield the error, and all errors that have caused it."""
    pending: list[BaseException] = [error]
    seen: set[int] = set()
    while pending:
        one = pending.pop()
        if id(one) in seen:
            continue
        seen.add(id(one))
        yield one
        pending += [other for other in (one.__cause__, one.__context__) if other is not None]
        pending += getattr(one, "exceptions", ())  # of an ExceptionGroup
