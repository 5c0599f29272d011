"""Gives files in memory huge pages, which most systems do only on request.

With pages of 4 KiB, the kernel needs several times as long to provide, map and free the memory of a
state as a process needs to copy it. A file gets huge pages, and a mapping uses them, only where the
position in the file and the address have the same remainder.
"""

import ctypes
import mmap
import os
from contextlib import suppress
from ctypes import c_int, c_int64, c_size_t, c_void_p

HUGE_PAGE_BYTES = 2 << 20

_ACCESS = mmap.PROT_READ | mmap.PROT_WRITE
_MAP_FIXED, _MAP_NORESERVE, _MADV_COLLAPSE = 0x10, 0x4000, 25  # Python lacks these names

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_ssize_t
_libc.mmap.argtypes = c_void_p, c_size_t, c_int, c_int, c_int, c_int64
_libc.madvise.argtypes = c_void_p, c_size_t, c_int


def map_file(fd: int, position: int, num_bytes: int, flags: int) -> memoryview:
    """Map a part of a file for reading and writing, until the last use of the result.

    Args:
        flags: `mmap.MAP_SHARED` or `mmap.MAP_PRIVATE`.

    Raises:
        OSError: the file is too short, or there are no addresses for it.
    """
    if os.fstat(fd).st_size < position + num_bytes:  # an access would end with SIGBUS
        raise OSError("the file is too short")
    # Python cannot choose an address. So it owns a larger range, and the file replaces a part.
    size = num_bytes + HUGE_PAGE_BYTES
    room = memoryview(mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | _MAP_NORESERVE))
    first = _address_of(room)
    offset = (position - first) % HUGE_PAGE_BYTES
    if _libc.mmap(first + offset, num_bytes, _ACCESS, flags | _MAP_FIXED, fd, position) == -1:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return room[offset : offset + num_bytes]


def provide(fd: int, position: int, num_bytes: int) -> None:
    """Give a part of a file in memory its pages now, or raise OSError."""
    if num_bytes >= HUGE_PAGE_BYTES:
        with suppress(OSError):  # `ulimit -v` may leave no room for the mapping
            os.posix_fallocate(fd, position + num_bytes - 1, 1)
            data = map_file(fd, position, num_bytes, mmap.MAP_SHARED)
            provide_mapped(fd, position, _address_of(data), num_bytes)
            return
    os.posix_fallocate(fd, position, num_bytes)


def provide_mapped(fd: int, position: int, address: int, num_bytes: int) -> None:
    """Do the same as `provide`, for a part that is mapped at a fitting address."""
    # Linux 6.1 turns one small page into a huge one, whatever its settings are. Older kernels
    # refuse, without harm.
    os.posix_fallocate(fd, position + num_bytes - 1, 1)
    first, size = -position % HUGE_PAGE_BYTES, HUGE_PAGE_BYTES
    for offset in range(first, num_bytes - size + 1, size):
        os.posix_fallocate(fd, position + offset, 1)
        _libc.madvise(address + offset, size, _MADV_COLLAPSE)
    os.posix_fallocate(fd, position, num_bytes)


def _address_of(data: memoryview) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(data))
