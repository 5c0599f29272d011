"""Sparse files in memory, which the agent holds, and which the other processes of its node open.

The memory is one range of *positions*, which is divided into large *regions*. Only the written
pages take memory. Region 0 has the table that describes the other regions.

Some regions have files of their own, and a *directory* in region 0 names the descriptors of the
agent. The first file has all other regions. There are two reasons for a further file:

* The kernel locks a whole file while it provides or frees memory, which takes a minute for a large
  copy. Each write to this file waits meanwhile.
* `ulimit -f` also limits the offsets in a file. Under this limit, each region that is likely to be
  used must begin at the start of a file.
"""

import ctypes
import os
import resource
import struct
import weakref
from collections.abc import Iterable
from itertools import islice
from typing import ClassVar

from resilient.core.system_calls import memfd_create

TABLE_BYTES = 5 << 17
"""The room for the table at the start of region 0. The directory follows."""

FLOCK = struct.Struct("hhqqi4x")
"""The `struct flock` of Linux: the kind of a lock, whence, its start, its length, and a pid."""

_MAX_FILES = 512
_PUNCH_HOLE = 3
_libc = ctypes.CDLL(None, use_errno=True)
_ENTRY = struct.Struct("4i")  # a range of regions, the pid of the agent, and its descriptor


def has_file_limit() -> bool:
    """Return whether `ulimit -f` limits the size of files."""
    return resource.getrlimit(resource.RLIMIT_FSIZE)[0] != resource.RLIM_INFINITY


class RegionFiles:
    """The files of one range of positions, as one process sees them. It owns their descriptors.

    Attributes:
        fd: the file that begins with region 0.
    """

    REGION_BYTES: ClassVar[int]

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self._further: dict[int, int] = {}  # the other files that are open, by their first region
        self._paths = self._read_directory()

    def _read_directory(self) -> dict[int, tuple[int, str]]:
        """Return for each region in a further file the first region of this file, and its path."""
        entries = _ENTRY.iter_unpack(os.pread(self.fd, _MAX_FILES * _ENTRY.size, TABLE_BYTES))
        found: dict[int, tuple[int, str]] = {}
        for first, end, pid, fd in entries:
            found |= dict.fromkeys(range(first, end), (first, f"/proc/{pid}/fd/{fd}"))
        return found

    def _add_files(self, name: str, groups: Iterable[range]) -> None:
        """Give each of these groups of regions a file, as far as `ulimit -n` leaves room. Only the
        agent does so, and only once."""
        most = min(_MAX_FILES, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4)
        for index, regions in enumerate(islice(groups, most)):
            fd = self._further[regions.start] = memfd_create(name)
            entry = _ENTRY.pack(regions.start, regions.stop, os.getpid(), fd)
            os.pwrite(self.fd, entry, TABLE_BYTES + index * _ENTRY.size)
        self._paths = self._read_directory()

    def locate(self, position: int) -> tuple[int, int]:
        """Return the descriptor of the file that has a position, and the offset in this file.

        Raises:
            OSError: the file cannot be opened.
        """
        if (found := self._paths.get(position // self.REGION_BYTES)) is None:
            return self.fd, position
        first, path = found
        if first not in self._further:
            fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
            if self._further.setdefault(first, fd) != fd:  # another thread was faster
                os.close(fd)
        return self._further[first], position - first * self.REGION_BYTES

    def discard(self, start: int, end: int) -> None:
        """Return the memory at these positions of a region. Raise OSError if this system cannot."""
        fd, offset = self.locate(start)
        if _libc.fallocate(fd, _PUNCH_HOLE, ctypes.c_int64(offset), ctypes.c_int64(end - start)):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))

    def close(self) -> None:
        _close(self.fd, self._further)

    def close_when_unused(self) -> None:
        """Close the files when this object is freed. Until then, a thread may still use them."""
        weakref.finalize(self, _close, self.fd, self._further)


def _close(fd: int, further: dict[int, int]) -> None:
    while further:
        os.close(further.popitem()[1])
    os.close(fd)
