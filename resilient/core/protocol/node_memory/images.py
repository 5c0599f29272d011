"""The store of a node: memory that the agent holds, for copies that outlive the workers.

Each copy is an *image* in a *slot*. One table has an entry for each slot, with the label of its
image. The entry is erased before the slot is written, and is *published* when the image is
complete. budget.py decides which images the node keeps.

The store has a pair of slots for the checkpoints of each shard that the node has. A new checkpoint
replaces the older one of its pair, so a complete checkpoint is always there, even if the rank that
copies is killed. These slots keep their memory, because a GPU needs it pinned. All other kinds of
images take any free slot, and return its memory; see loose.py.

The replicas on a node divide a copy into *shares*. Each slot has a *mark* for each share, and **its
image counts only while all marks are equal.** A rank changes its mark before it writes, and sets it
to a number that stands for the new image when its share is complete. So no rank waits for another
one, and any of them may die at any moment.

A rank *submits* a slot to have it written to disk. The writer process of the node writes the slot,
and then *releases* it. No rank changes a submitted slot. The submission is one word in this memory,
so it survives the death of the rank and of the writer process.

Each shard has further slots; see `ShardSlots`. A rank can ask the writer process to send a
checkpoint to the next node. This request is one word, too.

The agent never maps a slot. Otherwise the kernel would count the checkpoints as memory of the agent
when it looks for a process to kill.
"""

import enum
import mmap
import os
import struct
import time
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

from resilient.core.protocol.model import LABEL_WORDS, StateCopy
from resilient.core.protocol.node_memory import huge_pages
from resilient.core.protocol.node_memory.files import TABLE_BYTES, RegionFiles, has_file_limit
from resilient.core.protocol.node_memory.ledger import LOOSE_SLOTS, MAX_SLOTS, NUM_WORDS, Ledger
from resilient.core.protocol.setbacks import CopyInterval
from resilient.core.system_calls import memfd_create

SLOTS_PER_SHARD = 7
MAX_SHARDS = MAX_SLOTS // SLOTS_PER_SHARD
MAX_SHARES = 8
WRITING, BROKEN = -1, -2
"""The marks of a share that is not complete."""
_LARGE_PER_RANK = 3  # a result, a continuation, and an image that is being freed
LARGE_SLOTS = LOOSE_SLOTS[: _LARGE_PER_RANK * MAX_SHARDS]
RECORD_SLOTS = LOOSE_SLOTS[len(LARGE_SLOTS) :]
_RECORDS_PER_RANK = len(RECORD_SLOTS) // MAX_SHARDS
_RANKS_OF_FULL_NODE = 16
WRITER_SILENCE_S = 10.0
"""No worker waits for a writer process that has shown no sign of life for this long."""

_NAME = "resilient-checkpoints"
_INTERVAL_FORMAT = struct.Struct("qddd")

# Indexes of the words that follow the ledger. Single words are followed by arrays, which have one
# entry for each slot. _TO_SEND, _SENT and _ARRIVED contain numbers of checkpoints.
_DURABLE_STEP, _STALE_NS, _HEARTBEAT_NS, _PID, _GENERATION, _STALLED_NS, _INTERVAL = (
    NUM_WORDS + index for index in range(7)
)
_WRITE_NS = _INTERVAL + len(CopyInterval._fields)
_COPIED_STEP, _SCHEDULE_NOTE = _WRITE_NS + 1, _WRITE_NS + 2
_ARRAYS = _SCHEDULE_NOTE + 3
_SUBMITTED, _TO_SEND, _SENT, _ARRIVED, _FROZEN_ID, _FROZEN_BYTES, _NUM_CLEARS, _MARKS = (
    _ARRAYS + index * MAX_SLOTS for index in range(8)
)
_PROPOSALS = _MARKS + MAX_SHARES * MAX_SLOTS  # one for each share of each shard
_TABLE = _PROPOSALS + MAX_SHARES * MAX_SHARDS


class ShardSlots(NamedTuple):
    """The slots that a node has for one of its shards.

    Attributes:
        own: the pair to which a rank of this node copies.
        received: the pair for a peer checkpoint. It receives the shard that has the same position
            among the shards of the previous node.
        durable: one slot for durable checkpoints, if the state is sharded. A separate one is needed
            because the pairs of all nodes must keep the same step, even if one node writes its
            files slowly.
        extra: further slots like `own`. They get memory if checkpoints have to wait for a slot,
            because an older one is being sent or written to disk.
    """

    own: range
    received: range
    durable: range
    extra: range


def slots_of(index: int) -> ShardSlots:
    """Return the slots for the shard with this position among the shards of its node."""
    slots = range(index * SLOTS_PER_SHARD, (index + 1) * SLOTS_PER_SHARD)
    return ShardSlots(slots[:2], slots[2:4], slots[4:5], slots[5:])


def is_received(slot: int) -> bool:
    """Return whether a slot is for a shard of the previous node."""
    return slot in slots_of(slot // SLOTS_PER_SHARD).received


class ImageKind(enum.IntEnum):
    """The content of an image."""

    CHECKPOINT = 0  # a shard of this node or of the previous one
    RECORD = 1  # the small state of one rank, for the checkpoints of the same version
    RESULT = 2  # the parameters that a training has left; see state/training/result.py
    CONTINUATION = 3  # the state for a new process; see process/new_process.py


class Image(NamedTuple):
    """The entry of a complete image in the table.

    Attributes:
        number: a sequence number, which is larger for each newer image.
        rank, local_rank: of the rank that has written a record. The local rank is -1 if the record
            has come from the previous node.
        crc: the checksum of a record.
    """

    number: int
    label: StateCopy
    num_bytes: int
    slot: int
    kind: int = ImageKind.CHECKPOINT
    rank: int = -1
    local_rank: int = -1
    crc: int = 0

    @property
    def step(self) -> int:
        return self.label.step

    @property
    def turn(self) -> tuple[int, int]:
        return self.label.turn

    @property
    def words(self) -> tuple[int, ...]:
        """The IMAGE_WORDS numbers that stand for this entry, in the table and between nodes."""
        return self.number, self.kind, *self.label.words, self.num_bytes, self.slot, *self[-3:]

    @classmethod
    def from_words(cls, words: Sequence[int]) -> Image:
        label = StateCopy.from_words(words[2 : 2 + LABEL_WORDS], "memory")
        num_bytes, slot, rank, local_rank, crc = words[2 + LABEL_WORDS :]
        return cls(words[0], label, num_bytes, slot, words[1], rank, local_rank, crc)


IMAGE_WORDS = len(Image._fields) - 1 + LABEL_WORDS
_ENTRY = struct.Struct(f"{IMAGE_WORDS}q")
_ENTRY_WORDS = IMAGE_WORDS + 1  # a checksum follows
assert 8 * (_TABLE + _ENTRY_WORDS * LOOSE_SLOTS.stop) <= TABLE_BYTES


class FrozenPrefix(NamedTuple):
    """The beginning of a checkpoint, which has its frozen parameters; see `Manifest.frozen_id`."""

    frozen_id: int = 0
    num_bytes: int = 0


def _slots_by_file(num_ranks: int) -> list[range]:
    """Return the slots that get further files; see files.py.

    **A record never shares a file with a large image,** because the agent and the training thread
    write records, and must not wait. The large images of the ranks do not wait for each other.
    """
    is_limited = has_file_limit()
    number = num_ranks if is_limited else min(num_ranks, _RANKS_OF_FULL_NODE)
    slots = [*range(SLOTS_PER_SHARD * number), *LARGE_SLOTS[: _LARGE_PER_RANK * number]]
    if is_limited:  # half of the records come from the previous node, which may have more ranks
        slots += RECORD_SLOTS[: _RECORDS_PER_RANK * max(num_ranks, _RANKS_OF_FULL_NODE // 2)]
    return ([] if is_limited else [RECORD_SLOTS]) + [range(slot, slot + 1) for slot in slots]


class NodeMemory(RegionFiles):
    """The store of a node. Each slot is a region.

    Attributes:
        ledger: says which slots may have memory. Ask it before a slot grows.
    """

    REGION_BYTES = 1 << 40

    def __init__(self, fd: int) -> None:
        super().__init__(fd)
        self._map = mmap.mmap(fd, TABLE_BYTES)
        self._words = memoryview(self._map).cast("q")
        self.ledger = Ledger(self._words)

    @classmethod
    def create(cls, num_ranks: int = 0) -> NodeMemory:
        """Create the store, in the agent. It is empty, and takes a few pages.

        Args:
            num_ranks: the number of ranks whose slots get files of their own.
        """
        fd = memfd_create(_NAME)
        os.ftruncate(fd, TABLE_BYTES)
        groups = (range(slots.start + 1, slots.stop + 1) for slots in _slots_by_file(num_ranks))
        (memory := cls(fd))._add_files(_NAME, groups)
        return memory

    def close(self) -> None:
        self._words.release()
        self._map.close()
        super().close()

    @property
    def interval(self) -> CopyInterval | None:
        """The interval that the ranks have chosen in this generation. It is only for people."""
        found = CopyInterval._make(_INTERVAL_FORMAT.unpack_from(self._map, 8 * _INTERVAL))
        return found if found.num_steps else None

    def set_interval(self, interval: CopyInterval) -> None:
        _INTERVAL_FORMAT.pack_into(self._map, 8 * _INTERVAL, *interval)

    # ------------------------------------------------------------ slots

    def place_of(self, slot: int, start: int = 0) -> tuple[int, int]:
        """Return the descriptor and the offset for a byte of a slot."""
        return self.locate((slot + 1) * self.REGION_BYTES + start)

    def images(self, slots: Iterable[int]) -> list[Image]:
        """Return the complete images in these slots, newest first."""
        found = []
        for slot in slots:
            start = _TABLE + _ENTRY_WORDS * slot
            *words, checksum = self._words[start : start + _ENTRY_WORDS].tolist()
            if words[0] and checksum == zlib.crc32(_ENTRY.pack(*words)) and self._has_shares(slot):
                found.append(Image.from_words(words))
        return sorted(found, key=lambda image: image.number, reverse=True)

    def checkpoints(self) -> list[Image]:
        """Return the complete checkpoints, newest first."""
        return self.images(self.ledger.slots())

    def labels(self) -> list[StateCopy]:
        """Return the labels of the `checkpoints`."""
        return [checkpoint.label for checkpoint in self.checkpoints()]

    def erase_if(self, is_useless: Callable[[StateCopy], bool]) -> None:
        """Erase the checkpoints with such labels, so that their slots are used first."""
        for checkpoint in self.checkpoints():
            if is_useless(checkpoint.label):
                self.erase(checkpoint.slot)

    def kind_in(self, slot: int) -> int | None:
        """Return the kind of the image in a slot, or None. This is much faster than `images`."""
        start = _TABLE + _ENTRY_WORDS * slot
        return self._words[start + 1] if self._words[start] else None

    def num_clears(self, slot: int) -> int:
        """Return a number that changes when a slot of a shard is freed. A GPU would go on writing
        to the freed pages through an older mapping."""
        return self._words[_NUM_CLEARS + slot]

    def reserve(self, slot: int, num_bytes: int) -> mmap.mmap:
        """Map a slot for writing, and let the kernel provide its memory now.

        Raises:
            OSError: there is not enough memory.
        """
        with self._growing(slot, num_bytes):
            huge_pages.provide(*self.place_of(slot), num_bytes)
        return self.map(slot, num_bytes)

    def map(self, slot: int, num_bytes: int) -> mmap.mmap:
        """Map a slot that has its memory, for writing."""
        fd, offset = self.place_of(slot)
        return mmap.mmap(fd, num_bytes, offset=offset)

    @contextmanager
    def _growing(self, slot: int, num_bytes: int) -> Iterator[None]:
        before_bytes = self.ledger.taken_bytes(slot)
        self.ledger.set_taken(slot, max(num_bytes, before_bytes))
        try:
            yield
        except OSError:
            self.ledger.set_taken(slot, before_bytes)
            raise

    def read(self, slot: int, num_bytes: int) -> memoryview:
        """Map a checkpoint. What this process writes to the map stays in this process."""
        fd, offset = self.place_of(slot)
        return huge_pages.map_file(fd, offset, num_bytes, mmap.MAP_PRIVATE)

    def read_into(self, slot: int, start: int, buffer: memoryview) -> None:
        """Fill a buffer from a slot. Raise OSError if the slot is too short."""
        fd, offset = self.place_of(slot, start)
        if os.preadv(fd, [buffer], offset) != len(buffer):
            raise OSError("the buffer is too short")

    def write_bytes(self, slot: int, start: int, data: memoryview) -> None:
        """Write to a slot, which grows if necessary. Raise OSError if there is no memory."""
        end = start + len(data)
        fd, offset = self.place_of(slot, start)
        with self._growing(slot, end):
            if end > self.REGION_BYTES or os.pwrite(fd, data, offset) != len(data):
                raise OSError("the buffer cannot grow")

    def free_except(self, used: Collection[int]) -> None:
        """Free all other slots of shards, because the node has no use for them any more."""
        self.free(set(self.ledger.slots()).difference(used))
        self.ledger.forget_except(used)

    def free(self, slots: Collection[int]) -> None:
        """Return the memory of these slots to the kernel, unless they are submitted."""
        for slot in set(slots).difference(self.submitted()):
            if self.ledger.taken_bytes(slot):
                self.erase(slot)
                self.set_frozen(slot, FrozenPrefix())
                self._words[_NUM_CLEARS + slot] += 1
                self.clear(slot)
                self._words[_NUM_CLEARS + slot] += 1  # a rank may have mapped it meanwhile

    def clear(self, slot: int) -> None:
        """Erase the image in a slot of any kind, and return its memory."""
        self.erase(slot)
        start = (slot + 1) * self.REGION_BYTES
        with suppress(OSError):  # some sandboxes do not support this call
            self.discard(start, start + self.REGION_BYTES)
            self.ledger.set_taken(slot, 0)

    def erase(self, slot: int) -> None:
        """Forget the image in this slot, before another one is written to it."""
        self._words[_TABLE + _ENTRY_WORDS * slot] = 0

    def publish(self, image: Image) -> None:
        """Enter a complete image into the table."""
        start, words = _TABLE + _ENTRY_WORDS * image.slot, image.words
        for index, value in enumerate((*words[1:], zlib.crc32(_ENTRY.pack(*words))), start + 1):
            self._words[index] = value
        self._words[start] = image.number

    def frozen(self, slot: int) -> FrozenPrefix:
        """Return the frozen parameters that a slot has. They stay when its checkpoint is erased."""
        frozen_id = self._words[_FROZEN_ID + slot]
        return FrozenPrefix(frozen_id, self._words[_FROZEN_BYTES + slot] if frozen_id else 0)

    def keep_frozen(self, slot: int, wanted: FrozenPrefix) -> int:
        """Return the first byte that a new checkpoint with this prefix must write to a slot.

        Other frozen parameters are forgotten, because they will be overwritten.
        """
        if self.frozen(slot) != wanted:
            self.set_frozen(slot, FrozenPrefix())
        return self.frozen(slot).num_bytes

    def set_frozen(self, slot: int, prefix: FrozenPrefix) -> None:
        """Record the prefix of a slot, when all of its bytes are there."""
        self._words[_FROZEN_ID + slot] = 0
        self._words[_FROZEN_BYTES + slot] = prefix.num_bytes
        self._words[_FROZEN_ID + slot] = prefix.frozen_id

    # ------------------------------------------------------------ shares

    def marks(self, slot: int) -> list[int]:
        start = _MARKS + MAX_SHARES * slot
        return self._words[start : start + MAX_SHARES].tolist()

    def set_marks(self, slot: int, shares: Iterable[int], mark: int) -> None:
        for share in shares:
            self._words[_MARKS + MAX_SHARES * slot + share] = mark

    def _has_shares(self, slot: int) -> bool:
        return slot >= MAX_SLOTS or len(set(self.marks(slot))) == 1

    def propose(self, index: int, share: int, word: int) -> None:
        """Leave a word for the other replicas of the shard with this position; see shares.py."""
        self._words[_PROPOSALS + MAX_SHARES * index + share] = word

    def proposals(self, index: int, num_shares: int) -> list[int]:
        start = _PROPOSALS + MAX_SHARES * index
        return self._words[start : start + num_shares].tolist()

    # ------------------------------------------------------------ other nodes

    @property
    def generation(self) -> int:
        """The only generation whose checkpoints are sent and received."""
        return self._words[_GENERATION]

    def enter(self, generation: int) -> None:
        """Begin a generation. The agent calls this before any rank enters it."""
        self._words[_GENERATION] = generation
        self._words[_STALLED_NS] = self._words[_INTERVAL] = 0
        self.ledger.note_recovery()

    def end_transfers(self) -> None:
        """Send and receive no further checkpoint, because the job is over."""
        self.enter(-1)

    def request_sending(self, checkpoint: Image) -> None:
        """Have the writer process send a checkpoint to the next node, once it is complete."""
        self._words[_TO_SEND + checkpoint.slot] = checkpoint.number

    def unsent(self) -> list[Image]:
        """Return the checkpoints that the writer process still has to send."""
        words = self._words
        if all(words[_TO_SEND + slot] == words[_SENT + slot] for slot in self.ledger.slots()):
            return []
        return [
            image
            for image in self.checkpoints()
            if words[_TO_SEND + image.slot] == image.number != words[_SENT + image.slot]
            if image.label.generation == self.generation
        ]

    def end_sending(self, checkpoint: Image, *, has_arrived: bool) -> None:
        """Record that a transfer is complete, or was abandoned."""
        self._words[_ARRIVED + checkpoint.slot] = checkpoint.number if has_arrived else 0
        self._words[_SENT + checkpoint.slot] = checkpoint.number

    def has_arrived(self, checkpoint: Image) -> bool:
        return self._words[_ARRIVED + checkpoint.slot] == checkpoint.number

    def note_stall(self) -> None:
        """Record that a connection to the next node has not delivered in this generation."""
        self._words[_STALLED_NS] = time.monotonic_ns()

    def has_stalled(self, within_s: float) -> bool:
        stalled_ns = self._words[_STALLED_NS]
        return stalled_ns != 0 and time.monotonic_ns() - stalled_ns < 1e9 * within_s

    # ------------------------------------------------------------ the writer process

    def submit(self, checkpoint: Image) -> None:
        """Have the writer process write a checkpoint to disk."""
        self._words[_SUBMITTED + checkpoint.slot] = checkpoint.num_bytes

    def release(self, slot: int) -> None:
        """Allow the ranks to use a submitted slot again."""
        self._words[_SUBMITTED + slot] = 0

    def submitted(self) -> dict[int, int]:
        """Return the size of the checkpoint in each submitted slot that has all of its shares."""
        sizes = ((slot, self._words[_SUBMITTED + slot]) for slot in self.ledger.slots())
        return {slot: size for slot, size in sizes if size and self._has_shares(slot)}

    @property
    def copied_step(self) -> int:
        """The step of the newest memory checkpoint that has begun, or 0. It may be incomplete."""
        return self._words[_COPIED_STEP]

    def set_copied_step(self, step: int) -> None:
        self._words[_COPIED_STEP] = step

    @property
    def durable_step(self) -> int:
        """The step of the last checkpoint that the writer process has published, or 0."""
        return self._words[_DURABLE_STEP]

    def set_durable_step(self, step: int) -> None:
        self._words[_DURABLE_STEP] = step

    @property
    def schedule_note(self) -> tuple[int, ...]:
        """Three numbers that outlive the ranks, for the extension that decides when they submit a
        slot. They are 0 at first."""
        return tuple(self._words[_SCHEDULE_NOTE:_ARRAYS])

    def set_schedule_note(self, note: tuple[int, int, int]) -> None:
        for index, value in enumerate(note, _SCHEDULE_NOTE):
            self._words[index] = value

    @property
    def write_ns(self) -> int:
        """The time that the last submitted slot has taken, or 0."""
        return self._words[_WRITE_NS]

    def set_write_ns(self, write_ns: int) -> None:
        """Record the time from the beginning of a copy for the disk to the end of its write."""
        self._words[_WRITE_NS] = write_ns

    def mark_stale(self) -> None:
        """Record that the checkpoints in progress may never get their missing files.

        The publisher then waits only briefly for these files.
        """
        self._words[_STALE_NS] = time.monotonic_ns()

    def is_stale(self, began_ns: int) -> bool:
        """Return whether `mark_stale` was called after this value of `time.monotonic_ns()`."""
        return self._words[_STALE_NS] > began_ns

    def heartbeat(self, pid: int = 0) -> None:
        """Record a sign of life of the writer process. Only this process passes a pid."""
        self._words[_HEARTBEAT_NS] = time.monotonic_ns()
        self._words[_PID] = pid

    @property
    def writer_pid(self) -> int:
        """The pid of the writer process, or 0 while it starts."""
        return self._words[_PID]

    @property
    def writer_silence_s(self) -> float:
        """The time since the last sign of life of the writer process."""
        return (time.monotonic_ns() - self._words[_HEARTBEAT_NS]) / 1e9

    @property
    def is_writer_alive(self) -> bool:
        return self.writer_silence_s < WRITER_SILENCE_S
