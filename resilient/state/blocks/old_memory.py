"""Keeps the host memory from which storages have moved, while another thread may still read it.

A thread of the script may save or clone the state between two optimizer steps. Its call into torch
has released the GIL, and uses the old address until it returns. Each later call gets the new one.
A GPU needs none of this, because a move waits for all of its streams.
"""

from __future__ import annotations

import sys
import threading
import time
import traceback
from types import FrameType

from torch import UntypedStorage

from resilient.host_memory import free_memory_bytes

MAX_CALL_S = 60.0
"""Old memory is freed after this time, because a thread in `time.sleep` always looks busy."""


class OldMemory:
    """The old memory of the storages that have moved while another thread was busy."""

    def __init__(self) -> None:
        self._kept: list[UntypedStorage] = []
        self._until_s = 0.0

    def retire(self, old: UntypedStorage) -> None:
        """Take the memory that a storage has just left."""
        if old.device.type == "cpu":
            self._kept.append(old)
            self._until_s = time.monotonic() + MAX_CALL_S
            self.free_unused()

    def free_unused(self) -> None:
        if self._kept and (time.monotonic() > self._until_s or not _is_any_thread_busy()):
            self._kept.clear()

    def is_too_large(self) -> bool:
        """Return whether further storages should move later, because memory is getting scarce."""
        return bool(self._kept) and sum(its.nbytes() for its in self._kept) > free_memory_bytes()


def _is_any_thread_busy() -> bool:
    frames = sys._current_frames()
    del frames[threading.get_ident()]
    return any(map(_may_read, frames.values()))


def _may_read(frame: FrameType) -> bool:
    """Return whether the thread with this innermost frame may have the address of a tensor."""
    modules = [str(its.f_globals.get("__name__")) for its, _ in traceback.walk_stack(frame)]
    package = modules[0].partition(".")[0]
    is_waiting = package in sys.stdlib_module_names or package == "resilient"
    # A thread or a pool calls its task directly, and `torch.save` calls the `write` of any file.
    is_task = frame.f_code.co_name == "run"
    return not is_waiting or is_task or "torch.serialization" in modules
