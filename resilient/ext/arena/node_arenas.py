"""Memory that the agent of a node holds, and in which its ranks keep the state that they train.

Each *arena* is a region of this memory (see files.py), and the first region has a record for each
of them. A record with a *seal* says that the arena has a committed step.

Only the *owner* of an arena writes to it. The owner holds a lock on the record, which the kernel
releases when no thread of this process can write any more. An arena without an owner is an *orphan*
if it has a seal. The agent reports it like a memory checkpoint, and ext/arena/arena.py takes it
over.

The host runs ahead of its GPU. So a seal on a GPU counts only after the GPU has written its ticket
into the file. Until then, the seal before it counts, if the owner has kept that one. A reader sees
only the seal that counts.

A block on a GPU has a position in its arena, too, but leaves a hole in the file. The *keeper* in
the agent holds the file descriptor of each of its pages under the position of this page.
"""

import fcntl
import os
import socket
import struct
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import compress
from typing import NamedTuple

from resilient.core.protocol.model import LABEL_WORDS, StateCopy
from resilient.core.protocol.node_memory.files import FLOCK, RegionFiles, has_file_limit
from resilient.core.system_calls import memfd_create

MAX_ARENAS = 256
ARENA_BYTES = 1 << 52
"""The distance between two arenas. It is so large that no position is ever needed twice."""

KEEP, FETCH, FREE = range(3)
REQUEST, DONE = struct.Struct("3q"), b"."
"""A request to the keeper has its kind, a start and an end. An empty answer is a refusal."""
KEEPER_TIMEOUT_S = 10.0

_NAME = "resilient-arenas"


class ArenaRecord(NamedTuple):
    """The record of an arena. The other fields stay when the seal is removed.

    Attributes:
        is_sealed: the arena has this step, and checksums that can prove it.
        pid: of the last process that has used the arena. 0: the arena is empty.
        description_bytes, description_crc: of the description at the start of the arena.
        gpu: the local rank whose GPU has blocks of the arena, or -1.
        side: 0 or 1. Each side has room for a description and for a ticket.
        ticket: the number that the GPU must have written. 0: the seal needs no ticket.
        label: says which state the arena has.
    """

    is_sealed: bool = False
    pid: int = 0
    description_bytes: int = 0
    description_crc: int = 0
    gpu: int = -1
    side: int = 0
    ticket: int = 0
    label: StateCopy = StateCopy(0, "arena")

    def pack(self) -> bytes:
        return _RECORD.pack(*self[:-1], *self.label.words)

    @classmethod
    def from_words(cls, words: Sequence[int]) -> ArenaRecord:
        label = StateCopy.from_words(words[-LABEL_WORDS:], "arena")
        return cls._make((*words[:-LABEL_WORDS], label))


_RECORD = struct.Struct(f"{len(ArenaRecord._fields) - 1 + LABEL_WORDS}q24x")
_PAIR_BYTES = 2 * _RECORD.size  # the newest record and the one before; no pair crosses a page
TICKETS = range(MAX_ARENAS * _PAIR_BYTES, MAX_ARENAS * (_PAIR_BYTES + 16))
"""The positions of the tickets, which are one word for each side of each arena."""


def start_of(index: int) -> int:
    """Return the position of an arena."""
    return (index + 1) * ARENA_BYTES


class NodeArenas(RegionFiles):
    """The arenas of a node, as one process sees them.

    A process loses its locks when it closes any descriptor of the first file. So it must have only
    one such object, and must not use Python's `mmap`, which duplicates the descriptor.

    Attributes:
        keeper_path: the socket of the keeper. "": the arenas have no memory on GPUs.
    """

    REGION_BYTES = ARENA_BYTES

    def __init__(self, fd: int, keeper_path: str = "") -> None:
        super().__init__(fd)
        self.keeper_path = keeper_path
        self._owned: set[int] = set()
        self._sweeping = threading.Lock()  # the locks of the records do not tell threads apart

    @classmethod
    def create(cls, num_ranks: int = 1) -> NodeArenas:
        """Create the empty memory, in the agent. Each of so many ranks may leave an orphan."""
        arenas = cls(memfd_create(_NAME))
        if has_file_limit():
            arenas._add_files(
                _NAME, (range(index + 1, index + 2) for index in range(2 * num_ranks))
            )
        return arenas

    def records(self) -> dict[int, ArenaRecord]:
        """Return the records of the arenas that are not empty, by index."""
        data = os.pread(self.fd, TICKETS.stop, 0).ljust(TICKETS.stop, b"\0")
        words, tickets = memoryview(data).cast("q"), memoryview(data)[TICKETS.start :].cast("q")
        found = {}
        for index in compress(range(MAX_ARENAS), words[1 :: _PAIR_BYTES // 8]):  # those with a pid
            pair = data[index * _PAIR_BYTES : (index + 1) * _PAIR_BYTES]
            newest, before = map(ArenaRecord.from_words, _RECORD.iter_unpack(pair))
            found[index] = newest._replace(is_sealed=False)
            if newest.is_sealed:
                for record in (before, newest):
                    if record.is_sealed and record.ticket in (0, tickets[2 * index + record.side]):
                        found[index] = record._replace(pid=newest.pid)
        return found

    def write(self, index: int, record: ArenaRecord, before: ArenaRecord | None = None) -> None:
        """Replace a record. A signal cannot leave half of it.

        Args:
            before: counts instead, for as long as the ticket of the new record is missing.
        """
        data = record.pack() + (before or ArenaRecord()).pack()
        os.pwrite(self.fd, data, index * _PAIR_BYTES)

    def unseal(self, index: int) -> None:
        """Remove the seals of an arena. Any process may do this."""
        os.pwrite(self.fd, bytes(8), index * _PAIR_BYTES)

    def note_reader(self, index: int) -> None:
        """Let `distrust` find an orphan that this process reads. A bad page kills each reader."""
        os.pwrite(self.fd, struct.pack("q", os.getpid()), index * _PAIR_BYTES + 8)

    def distrust(self, is_doubtful: Callable[[ArenaRecord], bool]) -> None:
        """Let no later process use some arenas."""
        for index, record in self.records().items():
            if is_doubtful(record):
                self.unseal(index)

    def claim(self, index: int, record: ArenaRecord | None) -> bool:
        """Become the owner of an arena, if it has none, and still has this record."""
        try:
            fcntl.lockf(self.fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, index * _PAIR_BYTES)
        except BlockingIOError, PermissionError:
            return False
        self._owned.add(index)
        if self.records().get(index) != record:
            self.disown(index)
        return index in self._owned

    def disown(self, index: int) -> None:
        fcntl.lockf(self.fd, fcntl.LOCK_UN, 1, index * _PAIR_BYTES)
        self._owned.discard(index)

    def abandoned(self) -> dict[int, ArenaRecord]:
        """Return the records of the arenas that have memory and no owner."""
        free = {index for index in self.records() if not self._has_owner(index)}
        # An owner may have changed its record just before its end, so read the records again.
        return {index: record for index, record in self.records().items() if index in free}

    def orphans(self) -> dict[int, ArenaRecord]:
        """Return the records of the sealed arenas without an owner."""
        return {index: record for index, record in self.abandoned().items() if record.is_sealed}

    def _has_owner(self, index: int) -> bool:
        wish = FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, index * _PAIR_BYTES, 1, 0)
        kind, *_ = FLOCK.unpack(fcntl.fcntl(self.fd, fcntl.F_GETLK, wish))
        return index in self._owned or kind != fcntl.F_UNLCK

    # ------------------------------------------------------------ memory

    def sweep(self, is_needed: Callable[[StateCopy], bool] = lambda label: True) -> None:
        """Free the arenas of dead processes, except for the orphans that are still needed."""
        with self._sweeping:
            for index, record in self.abandoned().items():
                if not (record.is_sealed and is_needed(record.label)) and self.claim(index, record):
                    self.unseal(index)
                    self.free(start_of(index), start_of(index + 1))
                    self.write(index, ArenaRecord())
                    self.disown(index)

    def free(self, start: int, end: int) -> None:
        """Return the memory at these positions. Raise OSError if this system cannot."""
        if start >= end:
            return
        self.discard(start, end)
        if self.keeper_path:
            with suppress(OSError):  # the agent has ended, or the driver hangs
                self._ask(FREE, start, end)

    def keep(self, start: int, fd: int) -> None:
        """Let the agent hold a page of a GPU. Raise OSError if it cannot."""
        self._ask(KEEP, start, fds=[fd])

    def fetch(self, start: int) -> int:
        """Return a new descriptor of a page of a GPU. Raise OSError if it is gone."""
        return self._ask(FETCH, start)[0]

    def _ask(self, kind: int, start: int, end: int = 0, fds: Sequence[int] = ()) -> list[int]:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as keeper:
            keeper.settimeout(KEEPER_TIMEOUT_S)
            keeper.connect(self.keeper_path)
            keeper.bind("")  # an address for the answer
            socket.send_fds(keeper, [REQUEST.pack(kind, start, end)], fds)
            answer, received, *_ = socket.recv_fds(keeper, 1, 1)
        if answer != DONE or (kind == FETCH and not received):
            raise OSError("resilient-run could not hold a block of GPU memory")
        return received
