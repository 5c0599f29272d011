"""Blocks in host memory, which are parts of the file of the arenas.

The file is mapped over the whole pages of a storage, at the same address and with the same values.
The first and the last page may also have other allocations. They stay private, and each seal copies
the bytes of the storage from there. Three rules keep this mapping from doing harm:

* **No write is lost.** The kernel suspends each thread that writes to the pages while they change
  their place. If the kernel cannot do this, the storage stays outside of the arena.
* **`malloc` never gets a shared page.** The block takes the allocation from the storage. After the
  last use, it makes the pages private again, and frees the allocation only then.
* **No child shares a page.** The kernel leaves the pages out of each fork, unless the hooks of this
  module run. The child then gets a private copy, or no access if there is no memory for a copy.
"""

import ctypes
import fcntl
import functools
import mmap
import os
import struct
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from ctypes import c_int, c_int64, c_size_t, c_ulong, c_void_p
from functools import partial
from operator import attrgetter, methodcaller
from types import SimpleNamespace
from typing import Any
from weakref import WeakSet

import torch
from torch import UntypedStorage

from resilient.core.host_memory import free_memory_bytes
from resilient.core.protocol.node_memory import huge_pages
from resilient.core.protocol.node_memory.huge_pages import HUGE_PAGE_BYTES
from resilient.core.state.copies import pinning
from resilient.core.stderr import say_directly
from resilient.core.system_calls import memfd_create
from resilient.ext.arena.node_arenas import TICKETS, NodeArenas
from resilient.ext.arena.storages import Block, Span, after_last_use, exchange, rounded_up
from resilient.notices import warn

HOST = torch.device("cpu")

_CHUNK_BYTES = 2 << 20
_ACCESS, _ANONYMOUS = mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
# Constants of Linux that Python lacks.
_PROT_NONE, _MAP_FIXED, _MREMAP_TO_FIXED = 0, 0x10, 3
_MADV_POPULATE_READ, _MADV_POPULATE_WRITE = 22, 23
_USERFAULTFD = {"x86_64": 323, "aarch64": 282}.get(os.uname().machine, -1)
_UFFD_USER_MODE_ONLY = 1
_UFFDIO_API, _UFFDIO_REGISTER, _UFFDIO_WRITEPROTECT = 0xC018AA3F, 0xC020AA00, 0xC018AA06

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_ssize_t
_libc.mmap.argtypes = c_void_p, c_size_t, c_int, c_int, c_int, c_int64
_libc.munmap.argtypes = c_void_p, c_size_t
_libc.madvise.argtypes = c_void_p, c_size_t, c_int
_libc.memcmp.argtypes = c_void_p, c_void_p, c_size_t
_with_gil = ctypes.PyDLL(None, use_errno=True)
_with_gil.mremap.restype = ctypes.c_ssize_t
_with_gil.ioctl.argtypes = c_int, c_ulong, c_void_p
_FIRST_ITEM: Any = SimpleNamespace(from_param=next)  # the argument is an iterator
_with_gil.mremap.argtypes = c_void_p, c_size_t, c_size_t, c_int, _FIRST_ITEM


class HostBlock(Block):
    """A block whose position in the file lies in a huge page as its address does.

    Attributes:
        shared: the addresses at which the file is mapped.
    """

    def __init__(self, node: NodeArenas, span: Span, address: int) -> None:
        super().__init__(node, span, HOST, address)
        self.shared = range(address, address)

    def own(self) -> None:
        super().own()
        with _forks.lock:
            _forks.blocks.add(self)

    def unshared(self) -> list[tuple[range, int]]:
        end = self.address + self.span.num_bytes
        ends = range(self.address, self.shared.start), range(self.shared.stop, end)
        return [(private, self._position_of(private)) for private in ends if private]

    def leave(self) -> None:
        """Make the pages private. Another thread may write meanwhile, because no byte changes."""
        super().leave()
        with _forks.lock:
            if pages := self.shared:
                _map_at(pages, _ACCESS, mmap.MAP_PRIVATE, *self._place_of(pages))
                _advise(pages, _MADV_POPULATE_WRITE)  # this copies each page
                self.shared = pages[:0]

    def share(self, pages: range) -> None:
        """Map the file over these pages of the storage."""
        fd, position = self._place_of(pages)
        with _forks.lock, ExitStack() as undo:
            new = _map_file(fd, position, len(pages))
            undo.callback(_libc.munmap, new.start, len(new))
            # A lack of memory would later be SIGBUS.
            huge_pages.provide_mapped(fd, position, new.start, len(new))
            _replace(pages, new)
            self.shared = pages
            undo.pop_all()

    def _position_of(self, addresses: range) -> int:
        return self.span.start + addresses.start - self.address

    def _place_of(self, addresses: range) -> tuple[int, int]:
        return self._node.locate(self._position_of(addresses))


def block_beside(node: NodeArenas, after: int, storage: UntypedStorage) -> HostBlock:
    """Return a block that gets all bytes of a storage at each seal. The caller keeps the storage.

    Args:
        after: a position from which on the arena is empty.
    """
    address = storage.data_ptr()
    start = rounded_up(after, HUGE_PAGE_BYTES) + address % HUGE_PAGE_BYTES
    block = HostBlock(node, Span(start, storage.nbytes(), mmap.PAGESIZE, False), address)
    block.own()
    return block


def block_around(node: NodeArenas, after: int, storage: UntypedStorage) -> HostBlock:
    """Share the pages of a storage with the agent, and return their block; see `block_beside`.

    Raises:
        OSError: there is no memory, or the kernel refuses.
    """
    if problem := _problem_of_kernel():
        raise OSError(problem)
    block = block_beside(node, after, storage)
    end = block.address + storage.nbytes()
    pages = range(rounded_up(block.address, mmap.PAGESIZE), end - end % mmap.PAGESIZE)
    if not pages:
        raise OSError("it has no whole page")
    allocation = block.storage()  # after the exchange, this one owns the memory
    after_last_use(block, _give_back, pages, allocation)
    exchange(storage, allocation)
    try:
        block.share(pages)
    except OSError:
        block.leave()
        node.free(block.span.pages.start, block.span.pages.stop)
        raise
    return block


def open_block(node: NodeArenas, span: Span) -> HostBlock:
    """Map a block of a dead process. Raise OSError if there are no addresses for it."""
    pages = _map_file(*node.locate(span.pages.start), len(span.pages) * span.page_bytes)
    block = HostBlock(node, span, pages.start + span.start % span.page_bytes)
    block.shared = pages
    after_last_use(block, _libc.munmap, pages.start, len(pages))
    return block


def map_tickets(node: NodeArenas) -> torch.Tensor:
    """Return the tickets by arena and side, in pinned memory, or raise OSError."""
    size = rounded_up(len(TICKETS), mmap.PAGESIZE)
    os.posix_fallocate(node.fd, TICKETS.start, size)
    address = _map_file(node.fd, TICKETS.start, size).start
    pinning.pin(address, size)
    memory = (ctypes.c_char * size).from_address(address)
    return torch.frombuffer(memory, dtype=torch.int64).view(-1, 2)


# ---------------------------------------------------------------- pages

_never_freed: list[UntypedStorage] = []


def _give_back(pages: range, allocation: UntypedStorage) -> None:
    """Give an allocation empty private pages. It is freed when this function returns."""
    _never_freed.append(allocation)
    with suppress(OSError):
        _map_at(pages, _ACCESS, _ANONYMOUS)
        _never_freed.remove(allocation)
        _advise(pages, mmap.MADV_HUGEPAGE)  # as devices/heap.py wishes


def _map_file(fd: int, position: int, num_bytes: int) -> range:
    """Return new addresses for a part of a file. They can get huge pages, and no child has them."""
    size = num_bytes + HUGE_PAGE_BYTES
    first = _checked(_libc.mmap(None, size, _PROT_NONE, _ANONYMOUS, -1, 0))
    start = first + (position - first) % HUGE_PAGE_BYTES
    pages = range(start, start + num_bytes)
    try:
        _map_at(pages, _ACCESS, mmap.MAP_SHARED, fd, position)
        _advise(pages, mmap.MADV_DONTFORK)
    except OSError:
        _libc.munmap(first, size)
        raise
    _libc.munmap(first, start - first)
    _libc.munmap(pages.stop, first + size - pages.stop)
    return pages


def _replace(pages: range, new: range) -> None:
    """Copy some pages to a new mapping, and put this mapping in their place.

    A thread that writes to the pages meanwhile waits until the descriptor is closed. If this thread
    held the GIL, nobody could close it. So no Python code may run from the protection to the close.

    Each call through ctypes begins with the audit hooks, which may be Python
    code. So the pages are protected and copied while ctypes converts the last argument of `mremap`.
    If the protection fails, this argument is -1, which `mremap` refuses.
    """
    _advise(pages, _MADV_POPULATE_READ)  # the kernel protects only the pages that exist
    size, call = len(pages), methodcaller("__call__")
    source, target = _view_of(pages), _view_of(new)
    fd = _watch_writes(pages)
    steps = (
        partial(_with_gil.ioctl, fd, _UFFDIO_WRITEPROTECT, struct.pack("3Q", pages.start, size, 1)),
        partial(target.__setitem__, slice(None), source),
        partial(c_void_p, pages.start),
    )
    address = filter(None, map(call, steps))
    move = partial(_with_gil.mremap, new.start, size, size, _MREMAP_TO_FIXED, address)
    result, _ = map(call, (move, partial(os.close, fd)))
    _checked(result)


def _watch_writes(pages: range) -> int:
    """Return a descriptor with which these pages can be protected; see userfaultfd(2)."""
    fd = _libc.syscall(_USERFAULTFD, os.O_CLOEXEC)
    if fd == -1:  # without privileges, a system call that writes to the pages fails instead
        fd = _checked(_libc.syscall(_USERFAULTFD, os.O_CLOEXEC | _UFFD_USER_MODE_ONLY))
    try:
        fcntl.ioctl(fd, _UFFDIO_API, struct.pack("3Q", 0xAA, 0, 0))
        fcntl.ioctl(fd, _UFFDIO_REGISTER, struct.pack("4Q", pages.start, len(pages), 2, 0))
    except OSError:
        os.close(fd)
        raise
    return int(fd)


@functools.cache
def _problem_of_kernel() -> str:
    """Return why `_replace` cannot work on this system, or "" if it can."""
    start = _checked(_libc.mmap(None, mmap.PAGESIZE, _ACCESS, _ANONYMOUS, -1, 0))
    try:
        _advise(page := range(start, start + mmap.PAGESIZE), _MADV_POPULATE_READ)
        os.close(_watch_writes(page))
    except OSError as error:
        return f"this needs Linux 5.14 and the system call userfaultfd ({error.strerror})"
    finally:
        _libc.munmap(start, mmap.PAGESIZE)
    return ""


def _map_at(pages: range, access: int, flags: int, fd: int = -1, position: int = 0) -> None:
    _checked(_libc.mmap(pages.start, len(pages), access, flags | _MAP_FIXED, fd, position))


def _advise(pages: range, advice: int) -> None:
    _checked(_libc.madvise(pages.start, len(pages), advice))


def _write(fd: int, addresses: range, position: int) -> None:
    while addresses:
        num_bytes = os.pwrite(fd, _view_of(addresses), position)
        addresses, position = addresses[num_bytes:], position + num_bytes


_AnyBytes = ctypes.c_char * (1 << 48)


def _view_of(addresses: range) -> memoryview:
    return memoryview(_AnyBytes.from_address(addresses.start)).cast("B")[: len(addresses)]


def _checked(result: int) -> int:
    if result == -1:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


# ---------------------------------------------------------------- forking


class _Forks:
    """Gives a child the values that the blocks have at its fork, as private memory would.

    The copy is a file in memory, which has the blocks in a row. So the copy needs no further
    addresses. All children share it while the values stay the same.

    Attributes:
        blocks: those that belong to this process.
        lock: is held during a fork, and while a block gets or loses its shared pages.
    """

    def __init__(self) -> None:
        self.blocks: WeakSet[HostBlock] = WeakSet()
        self.lock = threading.RLock()
        self._copy: int | None = None
        self._passing: list[HostBlock] = []  # the blocks that the fork in progress passes on

    def prepare(self) -> None:
        self.lock.acquire()
        self._passing = [block for block in self.blocks if block.shared]
        try:
            if self._passing and not self._has_current_copy():
                self._make_copy()
        except BaseException as error:  # Python would ignore it, and the copy may be an old one
            self.drop_copy()
            warn(
                "fork without parameters",
                "a forked child ends with SIGSEGV if it uses the parameters or the optimizer "
                f"state, because they cannot be copied for it: {error}. Use --arena no",
            )
        # The child must inherit the addresses. Otherwise Python could use them before `in_child`.
        for block in self._passing:
            _advise(block.shared, mmap.MADV_DOFORK)

    def in_parent(self) -> None:
        for block in self._passing:
            _libc.madvise(block.shared.start, len(block.shared), mmap.MADV_DONTFORK)
        self._passing = []
        self.lock.release()

    def in_child(self) -> None:
        try:
            for pages, position in self._places():
                if self._copy is None:
                    _map_at(pages, _PROT_NONE, _ANONYMOUS)
                else:
                    _map_at(pages, _ACCESS, mmap.MAP_PRIVATE, self._copy, position)
        except BaseException as error:  # Python would ignore it, and the child would go on
            try:
                say_directly(
                    f"a forked child ends, because it cannot get its own parameters: {error}"
                )
            finally:
                os._exit(os.EX_OSERR)
        self._passing, self.blocks, self.lock = [], WeakSet(), threading.RLock()
        self.drop_copy()

    def drop_copy(self) -> None:
        with self.lock:
            if (fd := self._copy) is not None:
                self._copy = None
                os.close(fd)

    def _places(self) -> Iterator[tuple[range, int]]:
        """Yield the pages of each block that is passed on, with their position in the copy."""
        position = 0
        for pages in sorted((block.shared for block in self._passing), key=attrgetter("start")):
            yield pages, position
            position += len(pages)

    def _chunks(self) -> Iterator[tuple[range, int]]:
        for pages, position in self._places():
            for offset in range(0, len(pages), _CHUNK_BYTES):
                yield pages[offset : offset + _CHUNK_BYTES], position + offset

    def _has_current_copy(self) -> bool:
        if self._copy is None:
            return False
        for chunk, position in self._chunks():
            data = os.pread(self._copy, len(chunk), position)
            if len(data) < len(chunk) or _libc.memcmp(data, chunk.start, len(chunk)):
                return False
        return True

    def _make_copy(self) -> None:
        self.drop_copy()
        if sum(len(block.shared) for block in self._passing) > free_memory_bytes():
            raise OSError("there is not enough memory")
        self._copy = memfd_create("resilient-fork")
        for chunk, position in self._chunks():
            _write(self._copy, chunk, position)


_forks = _Forks()
# The zygote imports this module. So these hooks run nearer to the fork than those of any script.
os.register_at_fork(
    before=_forks.prepare, after_in_parent=_forks.in_parent, after_in_child=_forks.in_child
)


def drop_copy_for_children() -> None:
    """Free the copy of the last fork in this process, because the blocks are about to change."""
    _forks.drop_copy()
