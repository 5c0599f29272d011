"""GPU memory that lives for as long as any process has a file descriptor or a mapping of it.

Torch cannot allocate such memory, so this module calls the CUDA driver. It needs no torch. The
source is the chapter "Virtual Memory Management" of NVIDIA's "CUDA Driver API". The calls raise
OSError if the driver is missing or refuses. A `gpu` is the index of a visible device.
"""

from __future__ import annotations

import ctypes
import functools
import os
from contextlib import ExitStack
from ctypes import byref, c_int, c_size_t, c_uint64, c_void_p
from typing import Any

_PINNED = _FILE_DESCRIPTOR = _ON_DEVICE = 1
_READ_AND_WRITE = 3
_NO_DEVICE = 100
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


def _properties(gpu: int) -> Any:
    return (c_int * 8)(_PINNED, _FILE_DESCRIPTOR, _ON_DEVICE, gpu)  # a CUmemAllocationProp


@functools.cache
def page_bytes(gpu: int) -> int:
    """Return the number of which each size must be a multiple."""
    call("cuMemGetAllocationGranularity", byref(size := c_size_t()), _properties(gpu), 0)
    return size.value


def allocate(gpu: int, num_bytes: int) -> int:
    """Return the file descriptor of new memory."""
    handle, fd = c_uint64(), c_int()
    call("cuMemCreate", byref(handle), c_size_t(num_bytes), _properties(gpu), _NONE)
    try:
        call("cuMemExportToShareableHandle", byref(fd), handle, _FILE_DESCRIPTOR, _NONE)
    finally:
        call("cuMemRelease", handle)
    os.set_inheritable(fd.value, False)
    return fd.value


def map_memory(fd: int, gpu: int, num_bytes: int) -> int:
    """Return an address at which a GPU can read and write the memory of a file descriptor."""
    handle, address, size = c_uint64(), c_uint64(), c_size_t(num_bytes)
    access = (c_int * 3)(_ON_DEVICE, gpu, _READ_AND_WRITE)  # a CUmemAccessDesc
    call("cuMemImportFromShareableHandle", byref(handle), c_void_p(fd), _FILE_DESCRIPTOR)
    with ExitStack() as always, ExitStack() as undo:
        always.callback(call, "cuMemRelease", handle)
        call("cuMemAddressReserve", byref(address), size, _NONE, _NONE, _NONE)
        undo.callback(call, "cuMemAddressFree", address, size)
        call("cuMemMap", address, size, _NONE, handle, _NONE)
        undo.callback(call, "cuMemUnmap", address, size)
        call("cuMemSetAccess", address, size, access, c_size_t(1))
        undo.pop_all()
    return address.value


def unmap(address: int, num_bytes: int) -> None:
    """Undo `map_memory`. No queued work may use the memory."""
    call("cuMemUnmap", c_uint64(address), c_size_t(num_bytes))
    call("cuMemAddressFree", c_uint64(address), c_size_t(num_bytes))
