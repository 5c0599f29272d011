"""Lets glibc's `malloc` keep the freed memory of a rank that trains on the CPU, in huge pages.

By default, `malloc` maps each large tensor separately, and returns its pages when it is freed. So
each step pays a page fault for every 4 KiB of its gradients, and a recovery pays them for the whole
state. On a GPU, torch's caching allocator avoids this. The price is fragmentation: a rank needs
more memory, and stays at its peak.

glibc reads its environment variables when a program starts. But a worker is forked, and only learns
later that it has a train function and no GPU. So the settings are made by calls. They do not reach
the programs that the script starts, and a forked child, such as a data-loader worker, undoes them.

A replacement would still pay for all of its pages in the recovery. So a spare fills its heap while
it waits. It only borrows these pages: the kernel takes them back when it needs memory.
"""

from __future__ import annotations

import ctypes
import functools
import mmap
import os
import resource
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from resilient.health.host import free_memory_bytes

_TRIM_THRESHOLD, _MMAP_THRESHOLD, _MMAP_MAX = -1, -3, -4
_KEEPING = {_MMAP_MAX: 0, _TRIM_THRESHOLD: -1}
_USUAL = {_MMAP_MAX: 65536, _MMAP_THRESHOLD: 32 << 20, _TRIM_THRESHOLD: 64 << 20}
"""The values that glibc reaches by itself in a process that frees large blocks."""
_MAX_HUGE_BYTES = 16 << 30
_CHUNK_BYTES = 4 << 20
MIN_WARM_BYTES = 1 << 29
"""A smaller rank consists mostly of Python and torch, which a spare has already."""


@functools.cache
def keep_freed_memory() -> bool:
    """Change the settings of this process, unless the user has chosen any, or there is no glibc.

    Returns:
        Whether they were changed.
    """
    if any(name.startswith(("GLIBC_TUNABLES", "MALLOC_")) for name in os.environ):
        return False
    with suppress(OSError, AttributeError):
        libc = _libc()

        def undo() -> None:
            for setting in _USUAL.items():
                libc.mallopt(*setting)
            libc.malloc_trim(0)  # else the child keeps a copy of each page that its parent reuses

        if all(libc.mallopt(*setting) for setting in _KEEPING.items()):
            os.register_at_fork(after_in_child=undo)
            _ask_for_huge_pages(libc)
            return True
    return False


def warm(num_bytes: int, stop: Callable[[], bool]) -> None:
    """Give the heap this much free memory that has its pages already, or less if `stop` is True."""
    if not MIN_WARM_BYTES <= num_bytes <= free_memory_bytes() / 2 or not keep_freed_memory():
        return
    libc = _libc()
    if block := libc.malloc(num_bytes):
        first = block + -block % _CHUNK_BYTES
        for address in range(first, block + num_bytes - _CHUNK_BYTES, _CHUNK_BYTES):
            if stop():
                break
            ctypes.memset(address, 0, _CHUNK_BYTES)
            libc.madvise(address, _CHUNK_BYTES, mmap.MADV_FREE)  # until the next write
        libc.free(block)


def _libc() -> ctypes.CDLL:
    libc = ctypes.CDLL("libc.so.6")
    libc.malloc.argtypes, libc.malloc.restype = [ctypes.c_size_t], ctypes.c_void_p
    libc.madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
    libc.free.argtypes = [ctypes.c_void_p]
    return libc


def _ask_for_huge_pages(libc: ctypes.CDLL) -> None:
    """Enlarge the heap by addresses that get huge pages when they are first used.

    `mallopt` has no setting for huge pages. Addresses cost no memory, but they count against a
    limit of the address space. Linux also refuses to fork if the heap is larger than the memory.
    """
    is_strict = Path("/proc/sys/vm/overcommit_memory").read_text().strip() == "2"
    limits = {resource.getrlimit(its)[0] for its in (resource.RLIMIT_AS, resource.RLIMIT_DATA)}
    if is_strict or limits != {resource.RLIM_INFINITY}:
        return
    size = min(os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE // 2, _MAX_HUGE_BYTES)
    if block := libc.malloc(size):
        libc.madvise(block - block % mmap.PAGESIZE, size, mmap.MADV_HUGEPAGE)
        libc.free(block)
