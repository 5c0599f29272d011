"""Host memory for tensors that belongs to a file, and so outlives its process.

A *block* has the bytes of one storage. It returns its memory when the last tensor that uses it is
gone, like any other storage. A script must not notice any other difference either:

* A storage moves into a block only if nothing is known to rely on its address, such as NumPy,
  DLPack or another process.
* A storage leaves its block when the script resizes it.
* A forked child gets a private copy of each block. So it sees no later step of its parent, and its
  writes do not reach the parent.
"""

from __future__ import annotations

import ctypes
import functools
import mmap
import os
import threading
from collections.abc import Callable
from ctypes import c_int, c_int64, c_size_t, c_void_p
from typing import Any
from weakref import WeakSet, WeakValueDictionary, finalize

import torch
from torch import Tensor, UntypedStorage
from torch.utils import dlpack

from resilient.patches import patch
from resilient.state.fingerprint import NUM_SUMS
from resilient.torch_private.interception import plain_storage, swap_memory

HUGE_PAGE_BYTES = 2 << 20

_ROW_BYTES = 8 * NUM_SUMS
_ACCESS, _PRIVATE = mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
# Constants of Linux that Python lacks.
_MAP_FIXED, _MREMAP_TO_FIXED, _PUNCH_HOLE, _MADV_COLLAPSE = 0x10, 3, 3, 25

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = _libc.mremap.restype = ctypes.c_ssize_t
_libc.mmap.argtypes = c_void_p, c_size_t, c_int, c_int, c_int, c_int64
_libc.mremap.argtypes = c_void_p, c_size_t, c_size_t, c_int, c_void_p
_libc.munmap.argtypes = c_void_p, c_size_t
_libc.madvise.argtypes = c_void_p, c_size_t, c_int
_libc.memcmp.argtypes = c_void_p, c_void_p, c_size_t
_libc.fallocate.argtypes = c_int, c_int, c_int64, c_int64

_owned: WeakValueDictionary[int, Block] = WeakValueDictionary()
"""The blocks that belong to this process, by address."""
_fixed: WeakSet[UntypedStorage] = WeakSet()
"""The storages that stay outside, because the script has resized or exported them."""
_for_children: dict[int, _Addresses] = {}
"""A private copy of each block, by the address of the block. All children of a step share it."""
_forking = threading.RLock()  # any thread may fork


class _Addresses:
    """Private memory that begins at a huge page. It takes no memory until it is used."""

    def __init__(self, num_bytes: int) -> None:
        self.num_bytes, with_margin = num_bytes, num_bytes + HUGE_PAGE_BYTES
        first = _checked(_libc.mmap(None, with_margin, _ACCESS, _PRIVATE, -1, 0))
        self.start = rounded_up(first, HUGE_PAGE_BYTES)
        self.unmap = _when_freed(self, _libc.munmap, first, with_margin)


class Block:
    """Some bytes of a file, mapped into this process. It only reads them, until `own`.

    Attributes:
        start: the position in the file, a multiple of HUGE_PAGE_BYTES.
        end: the position after its last page.
        num_bytes: the size of its storage.

    Raises:
        OSError: the file cannot be mapped.
    """

    def __init__(self, fd: int, start: int, num_bytes: int) -> None:
        size = rounded_up(in_rows := rounded_up(num_bytes, _ROW_BYTES), mmap.PAGESIZE)
        self.start, self.end, self.num_bytes = start, start + size, num_bytes
        self._fd, self._addresses = fd, _Addresses(size)
        self.address = self._addresses.start
        _checked(_libc.mmap(self.address, size, _ACCESS, mmap.MAP_SHARED | _MAP_FIXED, fd, start))
        rows = (ctypes.c_char * in_rows).from_address(self.address)
        self._words = torch.frombuffer(rows, dtype=torch.int64).view(-1, NUM_SUMS)

    @classmethod
    def create(cls, fd: int, start: int, num_bytes: int) -> Block:
        """Return an own block of zeros. Raise OSError if there is no memory."""
        block = cls(fd, start, num_bytes)
        block.own()
        # Huge pages make a step, the end of a process and the next mapping faster. Linux 6.1 gives
        # one for each small page, whatever its settings are. Older kernels refuse, without harm.
        os.posix_fallocate(fd, block.end - 1, 1)
        for offset in range(0, block.end - start - HUGE_PAGE_BYTES + 1, HUGE_PAGE_BYTES):
            os.posix_fallocate(fd, start + offset, 1)
            _libc.madvise(block.address + offset, HUGE_PAGE_BYTES, _MADV_COLLAPSE)
        os.posix_fallocate(fd, start, block.end - start)
        return block

    def own(self) -> None:
        """Let this process train in the block, and free it after its last use."""
        _hide_differences()
        with _forking:
            _owned[self.address] = self
        _when_freed(self, _free_in, os.getpid(), self._fd, self.start, self.end)

    def storage(self) -> UntypedStorage:
        """Return a new storage with these bytes, which keeps the block."""
        data: Any = (ctypes.c_char * self.num_bytes).from_address(self.address)
        data.block = self
        return torch.frombuffer(data, dtype=torch.uint8).untyped_storage()

    def column_sums(self) -> Tensor:
        """Return NUM_SUMS sums of the 64-bit words; see fingerprint.py."""
        return self._words.sum(0)


def block_of(storage: UntypedStorage) -> Block | None:
    """Return the own block that has the bytes of a storage, or None."""
    if not _owned or storage.resizable():  # `data_ptr` would remove a mark of `mark_memory`
        return None
    block = _owned.get(storage.data_ptr())
    return block if block is not None and block.num_bytes == storage.nbytes() else None


def may_move(storage: UntypedStorage) -> bool:
    """Return whether a storage may get another address."""
    return storage.resizable() and not storage.is_shared() and storage not in _fixed


def is_own_memory(tensor: Tensor) -> bool:
    """Return whether this process may train in the memory of a tensor. Other memory belongs to
    something else, such as a checkpoint."""
    storage = tensor.untyped_storage()
    return storage.resizable() or block_of(storage) is not None


def free(fd: int, start: int, end: int) -> None:
    """Return the memory of these bytes of a file to the kernel."""
    if start < end:
        _checked(_libc.fallocate(fd, _PUNCH_HOLE, start, end - start))


def trim_heap() -> None:
    """Return the memory from which storages have moved, because `malloc` would keep it."""
    if hasattr(_libc, "malloc_trim"):
        _libc.malloc_trim(0)


def drop_copies_for_children() -> None:
    """Free the copies of the last fork in this process, because the blocks are about to change."""
    with _forking:
        _for_children.clear()


def rounded_up(number: int, unit: int) -> int:
    return number + -number % unit


def _free_in(pid: int, fd: int, start: int, end: int) -> None:
    if pid == os.getpid():
        free(fd, start, end)


def _when_freed(value: object, function: Callable[..., object], *arguments: int) -> Any:
    """Call a function after the last use of a value, but not at the end of the process."""
    call = finalize(value, function, *arguments)
    call.atexit = False
    return call


def _checked(result: int) -> int:
    if result == -1:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


# ---------------------------------------------------------------- exporting, resizing and forking


@functools.cache
def watch_exports() -> None:
    """Keep the storages from moving that DLPack exports from now on. Torch does so for NumPy."""

    def fixing(export: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(export)
        def fix_and_export(data: Any, *args: Any, **kwargs: Any) -> Any:
            if (storage := plain_storage(data)) is not None:
                _fixed.add(storage)
            return export(data, *args, **kwargs)

        return fix_and_export

    for owner, name in (Tensor, "__dlpack__"), (torch, "to_dlpack"), (dlpack, "to_dlpack"):
        patch(owner, name, fixing)


@functools.cache
def _hide_differences() -> None:
    patch(UntypedStorage, "resize_", _leaving_blocks)
    os.register_at_fork(
        before=_copy_for_child, after_in_parent=_forking.release, after_in_child=_use_copies
    )


def _leaving_blocks(resize: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(resize)
    def resize_(storage: UntypedStorage, size: int) -> Any:
        if block_of(storage) is not None:
            swap_memory(storage, storage.clone())
            _fixed.add(storage)
        return resize(storage, size)

    return resize_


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
