"""Keeps a process fit for a fork while it imports packages: no threads, and no open GPU.

Many packages ask for the GPUs at their import. CUDA would be useless in a fork afterwards, so torch
must ask NVML instead. But NVML, too, keeps files of the driver open, and has a thread with new
drivers. Neither torch nor DeepSpeed ever shuts it down. So **the zygote shuts NVML down after its
imports, and each worker opens it again,** because a package may expect it to be open.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import time
from collections.abc import Iterable
from pathlib import Path

from resilient.core.imports import import_all

_GPU_FILES = ("/dev/nvidia", "/dev/kfd", "/dev/dri/", "/dev/accel")
_NVML = "libnvidia-ml.so.1"
_UNINITIALIZED = 1  # an error of NVML
_THREAD_END_S = 1.0

_num_users = 0
"""The calls of `nvmlInit` that `close_nvml` has undone."""


def import_safely(names: Iterable[str]) -> str:
    """Import modules. Return the first one after which a fork is not safe, or else ""."""
    reopen_nvml()
    of_nvml = _obstacles()
    for name in names:
        import_all([name])
        if _obstacles() - of_nvml:
            close_nvml()
            if _obstacles():
                return name
            reopen_nvml()
            of_nvml = _obstacles()
    close_nvml()
    return ""


def thread_names() -> list[str]:
    """Return the names of the threads of this process besides the main thread."""
    return [Path(f"/proc/self/task/{task}/comm").read_text().strip() for task in sorted(_threads())]


def _threads() -> set[str]:
    return set(os.listdir("/proc/self/task")) - {str(os.getpid())}


def _obstacles() -> set[str]:
    """Return the further threads of this process, and its open files of a GPU."""
    found = _threads()
    for fd in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            path = os.readlink(f"/proc/self/fd/{fd}")
            if any(name in path for name in _GPU_FILES):
                found.add(f"{fd} {path}")
    return found


def close_nvml() -> None:
    """Undo each call of `nvmlInit` in this process."""
    global _num_users
    try:
        nvml = ctypes.CDLL(_NVML, os.RTLD_NOLOAD)
    except OSError:
        return  # nobody has loaded it
    # A shutdown too many is no error, so only another call can tell which one was the last.
    before, count = _num_users, ctypes.byref(ctypes.c_uint())
    while nvml.nvmlDeviceGetCount_v2(count) != _UNINITIALIZED and not nvml.nvmlShutdown():
        _num_users += 1
    # The kernel lists a thread for a moment after it has been joined.
    deadline_s = time.monotonic() + _THREAD_END_S
    while _num_users > before and _threads() and time.monotonic() < deadline_s:
        time.sleep(0.001)


def reopen_nvml() -> None:
    """Undo `close_nvml`."""
    global _num_users
    for _ in range(_num_users):
        ctypes.CDLL(_NVML).nvmlInit_v2()
    _num_users = 0
