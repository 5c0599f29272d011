"""Starts threads that use the GPU of this rank, and no other one."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import torch


def start_thread(
    name: str, target: Callable[..., None], *args: Any, daemon: bool = True
) -> threading.Thread:
    """Start a thread whose current GPU is that of the calling thread.

    A new thread has GPU 0 as its current one. Almost any call of CUDA, even in the destructor of an
    event, then creates a context on GPU 0. This takes memory from another rank, and GPU 0 may be
    broken.
    """
    index = torch.cuda.current_device() if torch.cuda.is_initialized() else None

    def run() -> None:
        if index is not None:
            torch.cuda.set_device(index)
        target(*args)

    thread = threading.Thread(target=run, name=name, daemon=daemon)
    thread.start()
    return thread
