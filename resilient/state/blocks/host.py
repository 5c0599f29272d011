"""Blocks in host memory, which are parts of the file of the arenas.

A forked child gets a private copy of each block. So it sees no later step of its parent, and its
writes do not reach the parent.
"""

from __future__ import annotations

import ctypes
import functools
import mmap
import os
import threading
from ctypes import c_int, c_int64, c_size_t, c_void_p
from weakref import WeakValueDictionary, finalize

import torch

from resilient.protocol.arenas import NodeArenas
from resilient.state.blocks.storages import Block, rounded_up

HUGE_PAGE_BYTES = 2 << 20

_ACCESS, _PRIVATE = mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
# Constants of Linux that Python lacks.
_MAP_FIXED, _MREMAP_TO_FIXED, _MADV_COLLAPSE = 0x10, 3, 25

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = _libc.mremap.restype = ctypes.c_ssize_t
_libc.mmap.argtypes = c_void_p, c_size_t, c_int, c_int, c_int, c_int64
_libc.mremap.argtypes = c_void_p, c_size_t, c_size_t, c_int, c_void_p
_libc.munmap.argtypes = c_void_p, c_size_t
_libc.madvise.argtypes = c_void_p, c_size_t, c_int
_libc.memcmp.argtypes = c_void_p, c_void_p, c_size_t

_owned: WeakValueDictionary[int, Block] = WeakValueDictionary()
"""The blocks that belong to this process, by address."""
_for_children: dict[int, _Addresses] = {}
"""A private copy of each block, by the address of the block. All children of a step share it."""
_forking = threading.RLock()  # any thread may fork


class _Addresses:
    """Private memory that begins at a huge page. It takes no memory until it is used."""

    def __init__(self, num_bytes: int) -> None:
        self.num_bytes, with_margin = num_bytes, num_bytes + HUGE_PAGE_BYTES
        first = _checked(_libc.mmap(None, with_margin, _ACCESS, _PRIVATE, -1, 0))
        self.start = rounded_up(first, HUGE_PAGE_BYTES)
        self.unmap = finalize(self, _libc.munmap, first, with_margin)
        self.unmap.atexit = False


class HostBlock(Block):
    """A block whose `start` is its position in the file, a multiple of HUGE_PAGE_BYTES.

    Args:
        is_new: allocate an own block of zeros.

    Raises:
        OSError: there is no memory.
    """

    device = torch.device("cpu")

    def __init__(self, node: NodeArenas, start: int, num_bytes: int, *, is_new: bool) -> None:
        super().__init__(node, start, num_bytes, mmap.PAGESIZE)
        self._addresses = _Addresses(size := self.end - start)
        self.address, fd = self._addresses.start, node.fd
        _checked(_libc.mmap(self.address, size, _ACCESS, mmap.MAP_SHARED | _MAP_FIXED, fd, start))
        if not is_new:
            return
        self.own()
        # Huge pages make a step, the end of a process and the next mapping faster. Linux 6.1 gives
        # one for each small page, whatever its settings are. Older kernels refuse, without harm.
        os.posix_fallocate(fd, self.end - 1, 1)
        for offset in range(0, size - HUGE_PAGE_BYTES + 1, HUGE_PAGE_BYTES):
            os.posix_fallocate(fd, start + offset, 1)
            _libc.madvise(self.address + offset, HUGE_PAGE_BYTES, _MADV_COLLAPSE)
        os.posix_fallocate(fd, start, size)

    def own(self) -> None:
        super().own()
        _watch_forks()
        with _forking:
            _owned[self.address] = self


def trim_heap() -> None:
    """Return the memory from which storages have moved, because `malloc` would keep it."""
    if hasattr(_libc, "malloc_trim"):
        _libc.malloc_trim(c_size_t(1 << 60))  # the unused end keeps its wish for huge pages


def drop_copies_for_children() -> None:
    """Free the copies of the last fork in this process, because the blocks are about to change."""
    with _forking:
        _for_children.clear()


def _checked(result: int) -> int:
    if result == -1:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


# ---------------------------------------------------------------- forking


@functools.cache
def _watch_forks() -> None:
    os.register_at_fork(
        before=_copy_for_child, after_in_parent=_forking.release, after_in_child=_use_copies
    )


def _copy_for_child() -> None:
    """Make the copy that the kernel would make when the parent next writes to private memory."""
    _forking.acquire()
    for address, block in list(_owned.items()):
        size, copy = block.end - block.start, _for_children.get(address)
        if copy is None or copy.num_bytes != size or _libc.memcmp(copy.start, address, size):
            copy = _for_children[address] = _Addresses(size)
            _libc.madvise(copy.start, size, mmap.MADV_HUGEPAGE)
            ctypes.memmove(copy.start, address, size)


def _use_copies() -> None:
    _forking.release()
    for address in list(_owned):
        copy = _for_children.pop(address)
        copy.unmap.detach()  # other memory may get these addresses
        _checked(
            _libc.mremap(copy.start, copy.num_bytes, copy.num_bytes, _MREMAP_TO_FIXED, address)
        )
    _owned.clear()
    _for_children.clear()
