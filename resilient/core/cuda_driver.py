"""The calls of the CUDA driver that torch does not offer. This module needs no torch.

The calls raise OSError if the driver is missing or refuses. A `gpu` is the index of a visible
device.
"""

import ctypes
import functools
from collections.abc import Iterator
from contextlib import contextmanager
from ctypes import byref, c_int, c_void_p
from typing import Any

_RELAXED = 2  # a CUstreamCaptureMode


@functools.cache
def _library() -> ctypes.CDLL:
    return ctypes.CDLL("libcuda.so.1")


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
