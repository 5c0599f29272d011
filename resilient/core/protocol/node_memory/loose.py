"""The images that take any free slot of the store; see images.py.

* **The records of a checkpoint.** A checkpoint has a shard only once, but each rank has its own
  small state. So each rank stores its record under the same label, and so does the agent with the
  records from the previous node. They stay with their checkpoint; see `retain_records`.
* **The result of a training,** and **the state for a new process.** They stay for as long as a
  process claims them.

A *claim* is a lock on an open file description. Unlike the lock of a process, it passes to a new
process with the descriptor, and it ends with the last descriptor or mapping. So the kernel knows
who needs an image, whichever process is killed. A slot is written and freed only under a claim.
"""

import errno
import fcntl
import os
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from operator import attrgetter
from typing import NamedTuple

from resilient.core.protocol.model import StateCopy, Version
from resilient.core.protocol.node_memory.budget import retain_records
from resilient.core.protocol.node_memory.files import FLOCK
from resilient.core.protocol.node_memory.images import (
    LARGE_SLOTS,
    RECORD_SLOTS,
    Image,
    ImageKind,
    NodeMemory,
)

RECEIVED = -1
"""The local rank in the records of the previous node."""

_F_OFD_GETLK, _F_OFD_SETLK = 36, 37  # some builds of Python lack these names
_ADMISSION_S, _RETRY_S = 1.0, 0.001


class Claim(NamedTuple):
    """A slot that belongs to whoever has the descriptor `fd`. It begins at `start` in that file."""

    slot: int
    fd: int
    start: int


class LooseImages:
    """The loose slots of a store. Any thread of any process of the node may use them."""

    def __init__(self, memory: NodeMemory) -> None:
        self._memory = memory

    # ------------------------------------------------------------ records

    def keep_record(self, label: StateCopy, rank: int, local_rank: int, record: bytes) -> None:
        """Store the record of a rank for the checkpoints with the version of this label.

        As soon as it is complete, it replaces an earlier one of this rank, version and generation.
        Each restore stores the version again, maybe for another mesh. The record of the generation
        that has made the version then stays, too, because the job may return to that mesh.

        Raises:
            OSError: the node has no memory or no slot for it.
        """
        memory = self._memory
        claim = self._claim_first(RECORD_SLOTS, lambda slot: memory.kind_in(slot) is None)
        with _releasing(claim.fd):
            memory.write_bytes(claim.slot, 0, memoryview(record))
            image = Image(time.monotonic_ns(), label, len(record), claim.slot, ImageKind.RECORD)
            memory.publish(image._replace(rank=rank, local_rank=local_rank, crc=zlib.crc32(record)))
        self._free_surplus()

    def _free_surplus(self) -> None:
        memory, records = self._memory, self.records()
        of_checkpoints = {image.label.version for image in memory.checkpoints()}
        versions = [image.label.version for image in records]
        # A large copy takes long, and the ranks may read their state after each step meanwhile.
        of_checkpoints.update(one for one in versions if 0 < one.step == memory.copied_step)
        retained = retain_records(versions, of_checkpoints, *memory.ledger.read())
        by_place: dict[tuple[Version, int, int], list[Image]] = {}
        for image in records:
            if (version := image.label.version) in retained:
                by_place.setdefault((version, image.rank, image.local_rank), []).append(image)
        kept = {same[0].slot for same in by_place.values()}
        kept |= {min(same, key=attrgetter("label.generation")).slot for same in by_place.values()}
        self._free(image for image in records if image.slot not in kept)

    def free_abandoned(self, version: Version, generation: int) -> None:
        """Free the older records after the version with which this generation begins. It makes
        these versions again, maybe with other values or on another mesh."""
        older = (image for image in self.records() if image.label.generation < generation)
        self._free(image for image in older if image.label.version > version)

    def free_records(self) -> None:
        """Free all records, because the training is complete."""
        self._free(self.records())

    def records(self) -> list[Image]:
        """Return the entries of the records, newest first: by generation, and then by version."""
        images = self._memory.images(self._memory.ledger.held())
        records = (image for image in images if image.kind == ImageKind.RECORD)
        return sorted(records, key=attrgetter("label.generation", "label.version"), reverse=True)

    def read_record(self, image: Image) -> bytes | None:
        """Return a record, or None if it has been freed meanwhile."""
        data = bytearray(image.num_bytes)
        with suppress(OSError):
            self._memory.read_into(image.slot, 0, memoryview(data))
        return bytes(data) if zlib.crc32(data) == image.crc else None

    def records_of(self, step: int, local_rank: int | None = None) -> list[bytes]:
        """Return the records of a step, newest first. With a local rank, return only its own."""
        images = (image for image in self.records() if image.step == step)
        found = (
            self.read_record(image) for image in images if local_rank in (None, image.local_rank)
        )
        return [record for record in found if record is not None]

    def _free(self, records: Iterable[Image]) -> None:
        memory = self._memory
        for image in records:
            if claim := self._claim(image.slot):
                with _releasing(claim.fd):
                    if memory.images([image.slot]) == [image]:  # else the slot has a new image
                        memory.clear(image.slot)

    # ------------------------------------------------------------ results and continuations

    def reserve(self, num_bytes: int) -> Claim | None:
        """Claim a slot for an image of this size. The caller writes it, and closes the descriptor.

        Returns:
            None if the budget of the node has no room.

        Raises:
            OSError: no file can be opened, or all slots are in use.
        """
        self.sweep()
        ledger = self._memory.ledger
        with self._admitting() as is_alone:
            if not (is_alone and ledger.has_room(num_bytes)):
                return None
            claim = self._claim_first(LARGE_SLOTS, lambda slot: not ledger.taken_bytes(slot))
            ledger.set_taken(claim.slot, num_bytes)
        return claim

    def publish(self, claim: Claim, kind: ImageKind, label: StateCopy) -> None:
        """Enter the image in a reserved slot into the table."""
        num_bytes = self._memory.ledger.taken_bytes(claim.slot)
        self._memory.publish(Image(time.monotonic_ns(), label, num_bytes, claim.slot, kind))

    def abandoned(self) -> list[int]:
        """Return the slots that have memory, but neither a claim nor a complete record."""
        held = self._memory.ledger.held()
        slots = (slot for slot in held if self._memory.kind_in(slot) != ImageKind.RECORD)
        return [slot for slot in slots if not _is_locked(*self._memory.place_of(slot))]

    def sweep(self) -> None:
        """Free the abandoned slots. A large one takes seconds."""
        for claim in filter(None, map(self._claim, self.abandoned())):
            with _releasing(claim.fd):
                if self._memory.kind_in(claim.slot) != ImageKind.RECORD:
                    self._memory.clear(claim.slot)

    # ------------------------------------------------------------ claims

    def _claim(self, slot: int) -> Claim | None:
        fd, start = self._memory.place_of(slot)
        return None if (own := _lock(fd, start)) is None else Claim(slot, own, start)

    def _claim_first(self, slots: range, is_empty: Callable[[int], bool]) -> Claim:
        for slot in filter(is_empty, slots):
            if claim := self._claim(slot):
                if is_empty(slot):
                    return claim
                os.close(claim.fd)
        raise OSError(errno.ENOSPC, "all buffers in the memory of this node are in use")

    @contextmanager
    def _admitting(self) -> Iterator[bool]:
        """Let only one process at a time take from the budget, because all ranks ask at once.

        Yields:
            False if another process keeps the lock for too long. A signal may have stopped it.
        """
        deadline_s = time.monotonic() + _ADMISSION_S
        while (fd := _lock(self._memory.fd, 0)) is None:
            if time.monotonic() > deadline_s:
                yield False
                return
            time.sleep(_RETRY_S)
        with _releasing(fd):
            yield True


def _lock(fd: int, start: int) -> int | None:
    """Return a new descriptor of a file with a lock on this byte. None: another one has it."""
    own = os.open(f"/proc/self/fd/{fd}", os.O_RDWR | os.O_CLOEXEC)
    try:
        fcntl.fcntl(own, _F_OFD_SETLK, FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, start, 1, 0))
    except OSError as error:
        os.close(own)
        if error.errno in (errno.EAGAIN, errno.EACCES):
            return None
        raise
    return own


def _is_locked(fd: int, start: int) -> bool:
    wish = FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, start, 1, 0)
    return bool(FLOCK.unpack(fcntl.fcntl(fd, _F_OFD_GETLK, wish))[0] != fcntl.F_UNLCK)


@contextmanager
def _releasing(fd: int) -> Iterator[None]:
    """End the lock of a descriptor afterwards, even if another thread has forked meanwhile."""
    try:
        yield
    finally:
        fcntl.fcntl(fd, _F_OFD_SETLK, FLOCK.pack(fcntl.F_UNLCK, os.SEEK_SET, 0, 0, 0))
        os.close(fd)
