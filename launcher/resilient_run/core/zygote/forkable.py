"""Keeps a process fit for a fork while it imports packages: no threads, and no open GPU.

Many packages ask for the GPUs at their import. CUDA would be useless in a fork afterwards, so torch
must ask NVML instead. But NVML, too, keeps files of the driver open, and neither torch nor
DeepSpeed ever shuts it down. So **the zygote shuts NVML down after its imports, and each worker
opens it again,** because a package may expect it to be open.

With new drivers, NVML also starts a thread that outlasts the shutdown. A fork can do without it,
which is why torch asks NVML at all. The zygote opens NVML by itself before the imports, so that it
can tell this thread from those of a package.
"""

import contextlib
import ctypes
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from resilient.core.imports import import_all
from resilient_run.core.visible_gpus import may_see_gpus

_GPU_FILES = ("/dev/nvidia", "/dev/kfd", "/dev/dri/", "/dev/accel")
_NVML = "libnvidia-ml.so.1"
_UNINITIALIZED = 1  # an error of NVML

_num_users = 0
"""The calls of `nvmlInit` that `close_nvml` has undone."""
_threads_of_nvml: set[str] = set()


def import_safely(names: Iterable[str]) -> str:
    """Import modules. Return the first one after which a fork is not safe, or else ""."""
    with open_nvml():
        harmless = _obstacles()
        for name in names:
            import_all([name])
            if _obstacles() - harmless:
                close_nvml()  # NVML opens a file for each GPU about which it is asked
                if _obstacles():
                    return name
                reopen_nvml()
                harmless = _obstacles()
    return ""


@contextlib.contextmanager
def open_nvml() -> Iterator[None]:
    """Keep NVML open during the imports of this block, if the job has GPUs. Then close it."""
    global _num_users
    reopen_nvml()
    has_opened = False
    with contextlib.suppress(OSError):  # the machine has no driver
        has_opened = may_see_gpus() and _init_nvml()
    try:
        yield
    finally:
        close_nvml()
        _num_users = max(0, _num_users - has_opened)  # a worker repeats only the packages' calls


def thread_names() -> list[str]:
    """Return the names of the threads of this process besides the main thread and NVML's."""
    return [Path(f"/proc/self/task/{task}/comm").read_text().strip() for task in sorted(_threads())]


def _threads() -> set[str]:
    return set(os.listdir("/proc/self/task")) - {str(os.getpid())} - _threads_of_nvml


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
    count = ctypes.byref(ctypes.c_uint())
    while nvml.nvmlDeviceGetCount_v2(count) != _UNINITIALIZED and not nvml.nvmlShutdown():
        _num_users += 1


def reopen_nvml() -> None:
    """Undo `close_nvml`."""
    global _num_users
    for _ in range(_num_users):
        _init_nvml()
    _num_users = 0


def _init_nvml() -> bool:
    """Call `nvmlInit`, note the threads that it starts, and return whether it has succeeded."""
    before = _threads()
    error = ctypes.CDLL(_NVML).nvmlInit_v2()
    _threads_of_nvml.update(_threads() - before)
    return not error
