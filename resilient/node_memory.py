"""Memory that the agent of a node holds, for checkpoints that outlive the workers.

The memory has a pair of slots for each shard of the state that the node has. A new checkpoint
replaces the older one of its pair, so a complete checkpoint is always there, even if the rank that
copies is killed. The record of a slot says which checkpoint the slot contains. It is erased before
the slot is written, and written when the checkpoint is complete.

A rank *submits* a slot to have it written to disk. The writer process of the node writes the slot,
and then *releases* it. No rank changes the slot in between. The submission is one word in this
memory, so it survives the death of the rank and of the writer process.

The agent only reads the records and never maps the slots. Otherwise the kernel would count the
checkpoints as memory of the agent when it looks for a process to kill.
"""

from __future__ import annotations

import mmap
import os
import time
import zlib
from typing import NamedTuple

MAX_SLOTS = 512
WRITER_SILENCE_S = 10.0
"""No worker waits for a writer process that has shown no sign of life for this long."""

_HEADER_BYTES = 1 << 16
_SLOT_BYTES = 1 << 40  # from slot to slot. The file is sparse: only written parts take memory.
_RECORD_WORDS = 8  # the fields of a `MemoryCheckpoint`, with a checksum in place of the slot

# Indexes of the words in the header. Three single words are followed by three arrays, which have
# one entry for each slot.
_PERSISTED, _STALE_NS, _HEARTBEAT_NS, _SUBMITTED = range(4)
_RESERVED = _SUBMITTED + MAX_SLOTS
_RECORDS = _RESERVED + MAX_SLOTS


class MemoryCheckpoint(NamedTuple):
    """A complete checkpoint of one shard in the memory of a node.

    Attributes:
        number: grows with each checkpoint.
        step: committed steps.
        generation: the one that committed the step.
        num_bytes: size of the checkpoint.
        shard, num_shards, sharding_id: see `StateCopy`.
        slot: index of its slot.
    """

    number: int
    step: int
    generation: int
    num_bytes: int
    shard: int
    num_shards: int
    sharding_id: int
    slot: int


class NodeMemory:
    """The memory behind a file descriptor, which this object owns."""

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self._map = mmap.mmap(fd, _HEADER_BYTES)
        self._words = memoryview(self._map).cast("q")

    @classmethod
    def create(cls) -> NodeMemory:
        """Create the memory, in the agent. It is empty, and takes a few pages."""
        fd = os.memfd_create("resilient-checkpoints", os.MFD_CLOEXEC)
        os.ftruncate(fd, _HEADER_BYTES)
        return cls(fd)

    def close(self) -> None:
        self._words.release()
        self._map.close()
        os.close(self.fd)

    # ------------------------------------------------------------ slots

    def _slots(self) -> range:
        """Return the slots up to the last one that has memory."""
        return range(-(-(os.fstat(self.fd).st_size - _HEADER_BYTES) // _SLOT_BYTES))

    def checkpoints(self) -> list[MemoryCheckpoint]:
        """Return the complete checkpoints, newest first."""
        found = []
        for slot in self._slots():
            start = _RECORDS + _RECORD_WORDS * slot
            *fields, checksum = self._words[start : start + _RECORD_WORDS]
            checkpoint = MemoryCheckpoint._make((*fields, slot))
            if checkpoint.number and checksum == _checksum(checkpoint):
                found.append(checkpoint)
        return sorted(found, reverse=True)

    def num_reserved_bytes(self, slot: int) -> int:
        """Return how many bytes the kernel has already provided for a slot."""
        return self._words[_RESERVED + slot]

    def reserve(self, slot: int, num_bytes: int) -> mmap.mmap:
        """Map a slot for writing, and let the kernel provide its memory now.

        Raises:
            OSError: there is not enough memory.
        """
        start = _HEADER_BYTES + slot * _SLOT_BYTES
        os.posix_fallocate(self.fd, start, num_bytes)
        self._words[_RESERVED + slot] = max(num_bytes, self.num_reserved_bytes(slot))
        return mmap.mmap(self.fd, num_bytes, offset=start)

    def read(self, slot: int, num_bytes: int) -> mmap.mmap:
        """Map a checkpoint. What this process writes to the map stays in this process."""
        start = _HEADER_BYTES + slot * _SLOT_BYTES
        return mmap.mmap(self.fd, num_bytes, access=mmap.ACCESS_COPY, offset=start)

    def erase(self, slot: int) -> None:
        """Forget the checkpoint in this slot, before another one is written to it."""
        self._words[_RECORDS + _RECORD_WORDS * slot] = 0

    def complete(self, checkpoint: MemoryCheckpoint) -> None:
        """Record that the checkpoint is complete."""
        start = _RECORDS + _RECORD_WORDS * checkpoint.slot
        for index, value in enumerate((*checkpoint[1:-1], _checksum(checkpoint)), start + 1):
            self._words[index] = value
        self._words[start] = checkpoint.number

    # ------------------------------------------------------------ the writer process

    def submit(self, checkpoint: MemoryCheckpoint) -> None:
        """Have the writer process write a checkpoint to disk."""
        self._words[_SUBMITTED + checkpoint.slot] = checkpoint.num_bytes

    def release(self, slot: int) -> None:
        """Allow the ranks to use a submitted slot again."""
        self._words[_SUBMITTED + slot] = 0

    def submitted(self) -> dict[int, int]:
        """Return the size of the checkpoint in each submitted slot."""
        return {slot: size for slot in self._slots() if (size := self._words[_SUBMITTED + slot])}

    @property
    def persisted_step(self) -> int:
        """The step of the last checkpoint that the writer process has published, or 0."""
        return self._words[_PERSISTED]

    def set_persisted(self, step: int) -> None:
        self._words[_PERSISTED] = step

    def mark_stale(self) -> None:
        """Record that files which are missing in the checkpoints begun so far may never come."""
        self._words[_STALE_NS] = time.monotonic_ns()

    def is_stale(self, began_ns: int) -> bool:
        """Return whether `mark_stale` was called after this value of `time.monotonic_ns()`."""
        return self._words[_STALE_NS] > began_ns

    def heartbeat(self) -> None:
        """Record a sign of life of the writer process."""
        self._words[_HEARTBEAT_NS] = time.monotonic_ns()

    @property
    def is_writer_alive(self) -> bool:
        return time.monotonic_ns() - self._words[_HEARTBEAT_NS] < 1e9 * WRITER_SILENCE_S


def _checksum(checkpoint: MemoryCheckpoint) -> int:
    return zlib.crc32(repr(tuple(checkpoint)).encode())
