"""Starts threads that use only the GPU of this rank, and disturb no capture of a CUDA graph."""

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

import torch

from resilient.core import on_demand

if TYPE_CHECKING:
    from resilient.core import cuda_driver
else:
    cuda_driver = on_demand.module("resilient.core.cuda_driver")


def beside_captures() -> AbstractContextManager[None]:
    """Return a context for calls of CUDA that may come while the script captures a graph.

    By default, torch captures in the mode "global". If any thread then pins memory or asks about an
    event, its call fails, and so does the capture. Even in this context, a thread must not wait for
    the whole device.
    """
    has_driver = torch.version.cuda and torch.cuda.is_initialized()
    return cuda_driver.relaxed_capture_mode() if has_driver else nullcontext()


def start_thread(
    name: str, target: Callable[..., None], *args: Any, daemon: bool = True
) -> threading.Thread:
    """Start a thread whose current GPU is that of the calling thread.

    A new thread has GPU 0 as its current one. Almost any call of CUDA, even in the destructor of an
    event, then creates a context on GPU 0. This takes memory from another rank, and GPU 0 may be
    broken.

    The thread may call CUDA while the script captures a graph.
    """
    index = torch.cuda.current_device() if torch.cuda.is_initialized() else None

    def run() -> None:
        if index is not None:
            torch.cuda.set_device(index)
        with beside_captures():
            target(*args)

    thread = threading.Thread(target=run, name=name, daemon=daemon)
    thread.start()
    return thread
