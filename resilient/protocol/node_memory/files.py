"""Sparse files in memory, which the agent holds, and which the other processes of its node open.

The memory is one range of *positions*, which is divided into large *regions*. Only the written
pages take memory. Region 0 has the table that describes the other regions.

One file usually has all regions. But `ulimit -f` also limits the offsets in such a file. Under this
limit, each region that is likely to be used begins at the start of a file of its own. A *directory*
in region 0 then names the descriptors of the agent.
"""

from __future__ import annotations

import ctypes
import os
import resource
import struct
from collections.abc import Iterable
from itertools import islice
from typing import ClassVar

TABLE_BYTES = 3 << 17
"""The room for the table at the start of region 0. The directory follows."""

FLOCK = struct.Struct("hhqqi4x")
"""The `struct flock` of Linux: the kind of a lock, whence, its start, its length, and a pid."""

_MAX_FILES = 512
_PUNCH_HOLE = 3
_libc = ctypes.CDLL(None, use_errno=True)
_ENTRY = struct.Struct("3i")  # a region, the pid of the agent, and its descriptor


class RegionFiles:
    """The files of one range of positions, as one process sees them. It owns their descriptors.

    Attributes:
        fd: the file that begins with region 0.
    """

    REGION_BYTES: ClassVar[int]

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self._further: dict[int, int] = {}  # the other files that are open, by their region
        self._paths = self._read_directory()

    def _read_directory(self) -> dict[int, str]:
        entries = _ENTRY.iter_unpack(os.pread(self.fd, _MAX_FILES * _ENTRY.size, TABLE_BYTES))
        return {region: f"/proc/{pid}/fd/{fd}" for region, pid, fd in entries if pid}

    def _add_files(self, name: str, regions: Iterable[int]) -> None:
        """Give these regions their own files, if the size of files is limited."""
        if resource.getrlimit(resource.RLIMIT_FSIZE)[0] == resource.RLIM_INFINITY:
            return
        for index, region in enumerate(islice(regions, _MAX_FILES)):
            fd = self._further[region] = os.memfd_create(name, os.MFD_CLOEXEC)
            entry = _ENTRY.pack(region, os.getpid(), fd)
            os.pwrite(self.fd, entry, TABLE_BYTES + index * _ENTRY.size)
        self._paths = self._read_directory()

    def locate(self, position: int) -> tuple[int, int]:
        """Return the descriptor of the file that has a position, and the offset in this file.

        Raises:
            OSError: the file cannot be opened.
        """
        region, offset = divmod(position, self.REGION_BYTES)
        if region not in self._paths:
            return self.fd, position
        if region not in self._further:
            fd = os.open(self._paths[region], os.O_RDWR | os.O_CLOEXEC)
            if self._further.setdefault(region, fd) != fd:  # another thread was faster
                os.close(fd)
        return self._further[region], offset

    def discard(self, start: int, end: int) -> None:
        """Return the memory at these positions of a region. Raise OSError if this system cannot."""
        fd, offset = self.locate(start)
        if _libc.fallocate(fd, _PUNCH_HOLE, ctypes.c_int64(offset), ctypes.c_int64(end - start)):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))

    def close(self) -> None:
        while self._further:
            os.close(self._further.popitem()[1])
        os.close(self.fd)
