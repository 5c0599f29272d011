"""Sparse files in memory, which the agent holds, and which the other processes of its node open.

The memory is one range of *positions*, which is divided into large *regions*. Only the written
pages take memory. Region 0 has the records that describe the other regions.

One file usually has all regions. But `ulimit -f` also limits the offsets in such a file. Under this
limit, each region that is likely to be used begins at the start of a file of its own. A *directory*
in region 0 then names the descriptors of the agent.
"""

from __future__ import annotations

import ctypes
import os
import resource
import struct
from typing import ClassVar

RECORDS_BYTES = 1 << 17
"""The room for records at the start of region 0. The directory follows."""

_MAX_FILES = 256
_PUNCH_HOLE = 3
_libc = ctypes.CDLL(None, use_errno=True)
_ENTRY = struct.Struct("2i")  # the pid of the agent, and its descriptor


class RegionFiles:
    """The files of one range of positions, as one process sees them. It owns their descriptors.

    Attributes:
        fd: the file that begins with region 0.
    """

    REGION_BYTES: ClassVar[int]

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self._further: dict[int, int] = {}  # the other files that are open, by their index
        self._paths = self._read_directory()

    def _read_directory(self) -> list[str]:
        data = os.pread(self.fd, _MAX_FILES * _ENTRY.size, RECORDS_BYTES)
        return [f"/proc/{pid}/fd/{fd}" for pid, fd in _ENTRY.iter_unpack(data) if pid]

    def _add_files(self, name: str, num_regions: int) -> None:
        """Give so many regions after region 0 their own files, if the size of files is limited."""
        if resource.getrlimit(resource.RLIMIT_FSIZE)[0] == resource.RLIM_INFINITY:
            return
        for index in range(min(num_regions, _MAX_FILES)):
            fd = self._further[index] = os.memfd_create(name, os.MFD_CLOEXEC)
            os.pwrite(self.fd, _ENTRY.pack(os.getpid(), fd), RECORDS_BYTES + index * _ENTRY.size)
        self._paths = self._read_directory()

    def locate(self, position: int) -> tuple[int, int]:
        """Return the descriptor of the file that has a position, and the offset in this file.

        Raises:
            OSError: the file cannot be opened.
        """
        region, offset = divmod(position, self.REGION_BYTES)
        if not 0 <= (index := region - 1) < len(self._paths):
            return self.fd, position
        if index not in self._further:
            fd = os.open(self._paths[index], os.O_RDWR | os.O_CLOEXEC)
            if self._further.setdefault(index, fd) != fd:  # another thread was faster
                os.close(fd)
        return self._further[index], offset

    def discard(self, start: int, end: int) -> None:
        """Return the memory at these positions of a region. Raise OSError if this system cannot."""
        fd, offset = self.locate(start)
        if _libc.fallocate(fd, _PUNCH_HOLE, ctypes.c_int64(offset), ctypes.c_int64(end - start)):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))

    def close(self) -> None:
        while self._further:
            os.close(self._further.popitem()[1])
        os.close(self.fd)
