"""Lets glibc's `malloc` keep the freed memory of a rank that trains on the CPU, in huge pages.

By default, `malloc` maps each large tensor separately, and returns its pages when it is freed. So
each step pays a page fault for every 4 KiB of its gradients, and a recovery pays them for the whole
state. On a GPU, torch's caching allocator avoids this. The price is fragmentation: a rank needs
more memory, and stays at its peak. So a rank with a limit first trains without these settings.

glibc reads its environment variables when a program starts. But a worker is forked, and only learns
later that it has a train function and no GPU. So the settings are made by calls. They do not reach
the programs that the script starts, and a forked child, such as a data-loader worker, undoes them.

A replacement would pay for all these pages in its first step, while the other ranks wait. So a
thread takes them while the process builds its model. It takes them only when the dead rank has
freed as many, so the node needs no more memory. They are also cheapest then, because a virtual
machine soon returns free pages to its host.
"""

import ctypes
import functools
import mmap
import os
import resource
import threading
from contextlib import suppress
from pathlib import Path

import psutil

from resilient.core.host_memory import free_memory_bytes, private_bytes, total_and_free_bytes

_TRIM_THRESHOLD, _TOP_PAD, _MMAP_THRESHOLD, _MMAP_MAX = -1, -2, -3, -4
_KEEPING = {_MMAP_MAX: 0, _TRIM_THRESHOLD: -1}
_USUAL = {_MMAP_MAX: 65536, _MMAP_THRESHOLD: 32 << 20, _TRIM_THRESHOLD: 64 << 20, _TOP_PAD: 1 << 17}
"""The values that glibc reaches by itself in a process that frees large blocks."""
_THREAD_HEAP_BYTES = 64 << 20
"""Other threads, such as those in which gloo gathers the parameters of FSDP2, have heaps of this
size. glibc unmaps an empty one whatever the threshold is, unless the padding is as large."""
_MAX_HUGE_BYTES = 16 << 30
_CHUNK_BYTES, _MIN_WARM_BYTES = 4 << 20, 64 << 20
_MADV_POPULATE_WRITE = 23  # Linux 5.14


def keep_freed_memory(expected_bytes: int = 0) -> None:
    """Change the settings of this process, unless the user has chosen any, or there is no glibc.

    Args:
        expected_bytes: the `private_bytes` of the process that this one replaces.
    """
    if (libc := _own_malloc()) is None or not all(
        libc.mallopt(*setting) for setting in _KEEPING.items()
    ):
        return
    with suppress(OSError):
        if _are_addresses_limited():
            return
        libc.mallopt(_TOP_PAD, _THREAD_HEAP_BYTES)
        unused = _ask_for_huge_pages(libc)
        if (num_bytes := expected_bytes - private_bytes()) > _MIN_WARM_BYTES:
            arguments = libc, unused[: min(num_bytes, free_memory_bytes() // 2)]
            threading.Thread(None, _take_pages, "resilient-heap", arguments, daemon=True).start()


def has_room(further_bytes: int | None) -> bool:
    """Return whether a rank may keep freed memory. In a cgroup with a limit, half must stay free.

    Args:
        further_bytes: what the rank will still take. None: its first steps must show this.
    """
    total_bytes, free_bytes = total_and_free_bytes()
    if total_bytes >= psutil.virtual_memory().total:
        return True
    return further_bytes is not None and free_bytes - further_bytes >= total_bytes / 2


def return_freed_memory() -> None:
    """Give the freed memory to the kernel, because the training in this process is over.

    The end of Python needs some: it writes to the pages that a worker shares with the zygote.
    """
    with suppress(OSError, AttributeError):  # there is no glibc
        ctypes.CDLL("libc.so.6").malloc_trim(0)


@functools.cache
def _own_malloc() -> ctypes.CDLL | None:
    """Return glibc if its settings may be changed, and let forked children undo them."""

    def undo() -> None:
        for setting in _USUAL.items():
            libc.mallopt(*setting)
        libc.malloc_trim(0)  # else the child keeps a copy of each page that its parent reuses

    if not any(name.startswith(("GLIBC_TUNABLES", "MALLOC_")) for name in os.environ):
        with suppress(OSError):
            if hasattr(libc := ctypes.CDLL("libc.so.6"), "mallopt"):
                os.register_at_fork(after_in_child=undo)
                return libc
    return None


def _are_addresses_limited() -> bool:
    """Return whether unused addresses, which cost no memory, could make an allocation fail."""
    is_strict = Path("/proc/sys/vm/overcommit_memory").read_text().strip() == "2"
    limits = {resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA)}
    return is_strict or limits != {resource.RLIM_INFINITY}


@functools.cache
def _ask_for_huge_pages(libc: ctypes.CDLL) -> range:
    """Enlarge the heap by addresses that get huge pages when they are first used, and return them.

    `mallopt` has no setting for huge pages. Linux refuses to fork if the heap is larger than the
    memory.
    """
    size = ctypes.c_size_t(min(os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE // 2, _MAX_HUGE_BYTES))
    libc.malloc.restype = ctypes.c_void_p
    if not (block := libc.malloc(size)):
        return range(0)
    start = block - block % mmap.PAGESIZE
    libc.madvise(ctypes.c_void_p(start), size, mmap.MADV_HUGEPAGE)
    libc.free(ctypes.c_void_p(block))
    return range(start, start + size.value)


def _take_pages(libc: ctypes.CDLL, addresses: range) -> None:
    """Let the kernel provide these pages. This changes no byte, so they may be in use already."""
    for start in addresses[::_CHUNK_BYTES]:  # a long call would block `mmap` in other threads
        if libc.madvise(
            ctypes.c_void_p(start), ctypes.c_size_t(_CHUNK_BYTES), _MADV_POPULATE_WRITE
        ):
            return
