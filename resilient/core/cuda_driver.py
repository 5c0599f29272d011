"""The calls of the CUDA driver that torch does not offer. This module needs no torch.

Most of them concern GPU memory that lives for as long as any process has a file descriptor or a
mapping of it. The source is the chapter "Virtual Memory Management" of NVIDIA's "CUDA Driver API".
The calls raise OSError if the driver is missing or refuses. A `gpu` is the index of a visible
device. A *page* is one allocation of the driver, which is mapped as a whole.
"""

import ctypes
import functools
import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from ctypes import byref, c_int, c_size_t, c_uint64, c_void_p
from typing import Any

_FILE_DESCRIPTOR = _ON_DEVICE = 1
_READ_AND_WRITE = 3
_NO_DEVICE = 100
_RELAXED = 2  # a CUstreamCaptureMode
_NONE = c_uint64(0)


@functools.cache
def _library() -> ctypes.CDLL:
    return ctypes.CDLL("libcuda.so.1")


def has_gpus() -> bool:
    """Return False if there is no driver or no visible GPU. This starts the driver."""
    try:
        return bool(_library().cuInit(0) != _NO_DEVICE)
    except OSError:
        return False


def call(name: str, *arguments: Any) -> None:
    """Call a function of the driver."""
    if not hasattr(_library(), name):
        raise OSError(f"the CUDA driver has no {name}")
    if error := getattr(_library(), name)(*arguments):
        raise OSError(f"{name} has failed with CUDA error {error}")


def calls_that_wait_for(gpu: int) -> list[tuple[Any, int]]:
    """Return the functions, with their arguments, with which a new thread waits for the work that
    the default stream of a GPU has now."""
    call("cuDeviceGet", byref(device := c_int()), gpu)
    call("cuDevicePrimaryCtxRetain", byref(context := c_void_p()), device)
    driver = _library()
    return [(driver.cuCtxSetCurrent, context.value or 0), (driver.cuStreamSynchronize, 0)]


def record_all_streams(event: int) -> None:
    """Let an event stand for the work that all streams of the current GPU have now. Torch lacks
    this, too. It needs a driver for CUDA 12.5, and no stream may be capturing a graph."""
    call("cuCtxGetCurrent", byref(context := c_void_p()))
    call("cuCtxRecordEvent", context, c_void_p(event))


@contextmanager
def relaxed_capture_mode() -> Iterator[None]:
    """Let this thread allocate memory and wait for events while any thread captures a graph.

    This raises no error, because a process must be able to clean up after it has lost its context.
    """
    exchange, mode = _library().cuThreadExchangeStreamCaptureMode, c_int(_RELAXED)
    exchange(byref(mode))
    try:
        yield
    finally:
        exchange(byref(mode))


def page_of(address: int) -> tuple[int, int]:
    """Return the address and the size of the page that contains an address."""
    start, size = c_uint64(), c_size_t()
    call("cuMemGetAddressRange_v2", byref(start), byref(size), c_uint64(address))
    return start.value, size.value


def export(address: int, num_bytes: int) -> int:
    """Return a file descriptor of the page with this address and this size."""
    if page_of(address) != (address, num_bytes):
        raise OSError("its pages have different sizes")
    handle, fd = c_uint64(), c_int()
    call("cuMemRetainAllocationHandle", byref(handle), c_void_p(address))
    try:
        call("cuMemExportToShareableHandle", byref(fd), handle, _FILE_DESCRIPTOR, _NONE)
    except OSError as error:
        raise OSError(f"{error}, as it does if torch uses fabric handles") from None
    finally:
        call("cuMemRelease", handle)
    os.set_inheritable(fd.value, False)
    return fd.value


def map_pages(fds: Iterable[int], gpu: int, num_bytes: int, num_pages: int) -> int:
    """Return an address at which a GPU finds these pages in a row. This closes the descriptors.

    Args:
        num_bytes: the size of each page.
    """
    first, size, total = c_uint64(), c_size_t(num_bytes), c_size_t(num_bytes * num_pages)
    access = (c_int * 3)(_ON_DEVICE, gpu, _READ_AND_WRITE)  # a CUmemAccessDesc
    call("cuMemAddressReserve", byref(first), total, _NONE, _NONE, _NONE)
    with ExitStack() as always, ExitStack() as undo:
        undo.callback(call, "cuMemAddressFree", first, total)
        for index, handle in enumerate(map(_import, fds)):
            always.callback(call, "cuMemRelease", handle)
            address = c_uint64(first.value + index * num_bytes)
            call("cuMemMap", address, size, _NONE, handle, _NONE)
            undo.callback(call, "cuMemUnmap", address, size)
        call("cuMemSetAccess", first, total, access, c_size_t(1))
        undo.pop_all()
    return first.value


def _import(fd: int) -> c_uint64:
    handle = c_uint64()
    try:
        call("cuMemImportFromShareableHandle", byref(handle), c_void_p(fd), _FILE_DESCRIPTOR)
    finally:
        os.close(fd)
    return handle


def unmap(address: int, num_bytes: int, num_pages: int) -> None:
    """Undo `map_pages`. No queued work may use the memory."""
    for index in range(num_pages):
        call("cuMemUnmap", c_uint64(address + index * num_bytes), c_size_t(num_bytes))
    call("cuMemAddressFree", c_uint64(address), c_size_t(num_bytes * num_pages))
