"""Memory that the agent of a node holds, and in which its ranks keep the state that they train.

The memory is one sparse file. It is divided into *arenas*, and begins with a record for each of
them. A record with a *seal* says that the arena has a committed step.

Only the *owner* of an arena writes to it. The owner holds a lock on the record, which the kernel
releases when no thread of this process can write any more. A sealed arena without an owner is an
*orphan*. The agent reports it like a memory checkpoint, and state/places/arena.py takes it over.
"""

from __future__ import annotations

import fcntl
import os
import struct
from typing import NamedTuple

from resilient.protocol.model import StateCopy

MAX_ARENAS = 256
ARENA_BYTES = 1 << 52
"""The distance between two arenas. It is so large that no position is ever needed twice."""

_LOCK = struct.Struct("hhqqi4x")  # `struct flock` of Linux


class ArenaRecord(NamedTuple):
    """The record of an arena. All fields but `is_sealed` stay when the seal is removed.

    Attributes:
        pid: of the last process that has used the arena. 0: the arena is empty.
        description_crc, description_bytes: of the description at the start of the arena.
        checksum: of the tensors.
        step, generation, shard, num_shards, sharding_id, num_sections: see `StateCopy`.
    """

    is_sealed: int = 0
    pid: int = 0
    description_crc: int = 0
    checksum: int = 0
    description_bytes: int = 0
    step: int = 0
    generation: int = -1
    shard: int = 0
    num_shards: int = 0
    sharding_id: int = 0
    num_sections: int = 0

    @property
    def label(self) -> StateCopy:
        shard = self.shard, self.num_shards, self.sharding_id
        return StateCopy(self.step, "arena", self.generation, *shard, self.num_sections)


_RECORD = struct.Struct(f"{len(ArenaRecord._fields)}q40x")  # no record crosses a page


def start_of(index: int) -> int:
    """Return the position of an arena in the file."""
    return (index + 1) * ARENA_BYTES


class NodeArenas:
    """The arenas of a node, as one process sees them.

    A process loses its locks when it closes any descriptor of the file. So it must have only one
    such object, and must not use Python's `mmap`, which duplicates the descriptor.
    """

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self._owned: set[int] = set()

    @classmethod
    def create(cls) -> NodeArenas:
        """Create the empty memory, in the agent."""
        return cls(os.memfd_create("resilient-arenas", os.MFD_CLOEXEC))

    def records(self) -> dict[int, ArenaRecord]:
        """Return the records of the arenas that are not empty, by index."""
        data = os.pread(self.fd, MAX_ARENAS * _RECORD.size, 0)
        return {i: ArenaRecord(*its) for i, its in enumerate(_RECORD.iter_unpack(data)) if its[1]}

    def write(self, index: int, record: ArenaRecord) -> None:
        """Replace a record. A signal cannot leave half of it."""
        os.pwrite(self.fd, _RECORD.pack(*record), index * _RECORD.size)

    def unseal(self, index: int) -> None:
        """Remove a seal. Any process may do this."""
        os.pwrite(self.fd, bytes(8), index * _RECORD.size)

    def note_reader(self, index: int) -> None:
        """Let `distrust` find an orphan that this process reads. A bad page kills each reader."""
        os.pwrite(self.fd, struct.pack("q", os.getpid()), index * _RECORD.size + 8)

    def distrust(self, pid: int) -> None:
        """Remove the seal of a process whose end casts doubt on its memory."""
        for index, record in self.records().items():
            if record.pid == pid:
                self.unseal(index)

    def claim(self, index: int) -> bool:
        """Become the owner of an arena, unless another process is. Return whether this one is."""
        try:
            fcntl.lockf(self.fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, index * _RECORD.size)
        except (BlockingIOError, PermissionError):
            return False
        self._owned.add(index)
        return True

    def disown(self, index: int) -> None:
        fcntl.lockf(self.fd, fcntl.LOCK_UN, 1, index * _RECORD.size)
        self._owned.discard(index)

    def abandoned(self) -> dict[int, ArenaRecord]:
        """Return the records of the arenas that have memory and no owner."""
        free = {index for index in self.records() if not self._has_owner(index)}
        # An owner may have changed its record just before its end, so read the records again.
        return {index: its for index, its in self.records().items() if index in free}

    def orphans(self) -> dict[int, ArenaRecord]:
        """Return the records of the sealed arenas without an owner."""
        return {index: its for index, its in self.abandoned().items() if its.is_sealed}

    def _has_owner(self, index: int) -> bool:
        wish = _LOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, index * _RECORD.size, 1, 0)
        kind, *_ = _LOCK.unpack(fcntl.fcntl(self.fd, fcntl.F_GETLK, wish))
        return index in self._owned or kind != fcntl.F_UNLCK
