"""Lets glibc's `malloc` keep the freed memory of a rank that trains on the CPU, in huge pages.

By default, `malloc` maps each large tensor separately, and returns its pages when it is freed. So
each step pays a page fault for every 4 KiB of its gradients, and a recovery pays them for the whole
state. On a GPU, torch's caching allocator avoids this. The price is fragmentation: a rank needs
more memory, and stays at its peak.

glibc reads its environment variables when a program starts. But a worker is forked, and only learns
later that it has a train function and no GPU. So the settings are made by calls. They do not reach
the programs that the script starts, and a forked child, such as a data-loader worker, undoes them.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import resource
from contextlib import suppress
from pathlib import Path

_TRIM_THRESHOLD, _MMAP_THRESHOLD, _MMAP_MAX = -1, -3, -4
_KEEPING = {_MMAP_MAX: 0, _TRIM_THRESHOLD: -1}
_USUAL = {_MMAP_MAX: 65536, _MMAP_THRESHOLD: 32 << 20, _TRIM_THRESHOLD: 64 << 20}
"""The values that glibc reaches by itself in a process that frees large blocks."""
_MAX_HUGE_BYTES = 16 << 30


def keep_freed_memory() -> None:
    """Change the settings of this process, unless the user has chosen any, or there is no glibc."""
    if any(name.startswith(("GLIBC_TUNABLES", "MALLOC_")) for name in os.environ):
        return
    with suppress(OSError, AttributeError):
        libc = ctypes.CDLL("libc.so.6")

        def undo() -> None:
            for setting in _USUAL.items():
                libc.mallopt(*setting)
            libc.malloc_trim(0)  # else the child keeps a copy of each page that its parent reuses

        if all(libc.mallopt(*setting) for setting in _KEEPING.items()):
            os.register_at_fork(after_in_child=undo)
            _ask_for_huge_pages(libc)


def _ask_for_huge_pages(libc: ctypes.CDLL) -> None:
    """Enlarge the heap by addresses that get huge pages when they are first used.

    `mallopt` has no setting for huge pages. Addresses cost no memory, but they count against a
    limit of the address space. Linux also refuses to fork if the heap is larger than the memory.
    """
    is_strict = Path("/proc/sys/vm/overcommit_memory").read_text().strip() == "2"
    limits = {resource.getrlimit(its)[0] for its in (resource.RLIMIT_AS, resource.RLIMIT_DATA)}
    if is_strict or limits != {resource.RLIM_INFINITY}:
        return
    size = ctypes.c_size_t(min(os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE // 2, _MAX_HUGE_BYTES))
    libc.malloc.restype = ctypes.c_void_p
    if block := libc.malloc(size):
        libc.madvise(ctypes.c_void_p(block - block % mmap.PAGESIZE), size, mmap.MADV_HUGEPAGE)
        libc.free(ctypes.c_void_p(block))
