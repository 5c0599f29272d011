"""Sends memory checkpoints to the memory of another node, so that they survive their own node.

This code runs in the writer processes. Each node sends to the next one in `Plan.ring`. So a shard
is lost only if two neighbours fail at the same time. The agents open and authenticate a connection
for each checkpoint, and pass it to their writer processes; see agent/next_node.py.

The sender sends the entry, the content and a checksum. The receiver confirms the entry and the
checksum with one byte each. The receiver only fills empty slots. The ranks decide which checkpoints
are erased, because only they know which step is complete on all nodes; see memory_checkpoint.py.

If the receiver has the frozen parameters from an earlier checkpoint, the content comes without
them.

Both sides pass the content through one small buffer, which stays in the processor's cache for the
checksum. The receiver does not receive into the slot itself, because a connection that is out of
date could then still write to it.
"""

import math
import socket
import struct
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress

import numpy as np

from resilient.core.protocol.node_memory.budget import Use
from resilient.core.protocol.node_memory.images import (
    IMAGE_WORDS,
    MAX_SHARDS,
    SLOTS_PER_SHARD,
    FrozenPrefix,
    Image,
    ImageKind,
    NodeMemory,
    is_received,
    slots_of,
)

TIMEOUT_S = 10.0
"""A transfer fails after this time without progress.
Retries end as long after the first failure, once for each of the two interfaces."""

_RETRY_S = 0.02
_MAX_WORLD_SIZE = 1 << 20
_ROW_WORDS = 1021  # a prime, because faults often repeat at a distance that is a power of two
_CHUNK_BYTES = 128 * 8 * _ROW_WORDS
_ENTRY = struct.Struct(f"!{IMAGE_WORDS}q")
_PREFIX = struct.Struct("!2q")  # a `FrozenPrefix`, which follows the entry
_CONTINUE, _HAS_FROZEN, _WAIT, _STORED, _NO_MEMORY = b"c", b"f", b"w", b"s", b"m"


def send(memory: NodeMemory, checkpoint: Image, connect: Callable[[], socket.socket]) -> str:
    """Send a checkpoint to the next node. Return the reason for a failure, or ""."""
    deadline_s, has_stalled = math.inf, False
    while checkpoint in memory.unsent():
        try:
            with connect() as connection:
                has_arrived = _send_once(memory, checkpoint, connection)
            problem = "" if has_arrived else "that node has too little free memory"
        except OSError as error:
            problem = str(error) or type(error).__name__
            is_late = isinstance(error, TimeoutError) or time.monotonic() >= deadline_s
            if is_late and not has_stalled and checkpoint in memory.unsent():
                memory.note_stall()  # the agent then chooses another interface
                deadline_s, has_stalled = math.inf, True
            deadline_s = min(deadline_s, time.monotonic() + TIMEOUT_S)
            if time.monotonic() < deadline_s:
                time.sleep(_RETRY_S)
                continue
        if checkpoint in memory.unsent():
            memory.end_sending(checkpoint, has_arrived=not problem)
            return problem
    return ""


def _send_once(memory: NodeMemory, checkpoint: Image, connection: socket.socket) -> bool:
    """Return whether the other node has stored the checkpoint."""
    connection.settimeout(TIMEOUT_S)
    frozen = memory.frozen(checkpoint.slot)
    entry = _ENTRY.pack(*checkpoint.words) + _PREFIX.pack(*frozen)
    connection.sendall(entry)
    while (answer := _read(connection, 1)) == _WAIT:
        pass
    if answer not in (_CONTINUE, _HAS_FROZEN):
        return answer == _STORED
    checksum, first = zlib.crc32(entry), frozen.num_bytes if answer == _HAS_FROZEN else 0
    for start, chunk in _chunks(first, checkpoint.num_bytes):
        memory.read_into(checkpoint.slot, start, chunk)
        checksum = _checksum(chunk, checksum)
        connection.sendall(chunk)
    if checkpoint not in memory.unsent():
        raise ConnectionError("a rank may have overwritten the checkpoint during the transfer")
    connection.sendall(checksum.to_bytes(4, "big"))
    return _read(connection, 1) == _STORED


class PeerReceiver:
    """Stores the checkpoints that the previous node sends. Each connection has its own thread."""

    def __init__(self, memory: NodeMemory) -> None:
        self._memory = memory
        self._lock = threading.Lock()
        # The only connection that may write to each pair of slots. A new connection does not wait
        # for the old one, whose sender may be gone.
        self._owners: dict[range, socket.socket] = {}

    def receive(self, connection: socket.socket) -> None:
        """Receive one checkpoint. After an error, the sender sees a closed connection."""
        with connection, suppress(OSError):
            connection.settimeout(TIMEOUT_S)
            connection.sendall(self._store(connection))

    def keep_budget(self) -> None:
        """Free the slots for which the node has no room, once the ranks have erased them."""
        memory = self._memory
        if surplus := set(filter(is_received, memory.ledger.surplus())):
            with self._lock:
                for slot in surplus:  # this ends the transfers in progress
                    self._owners.pop(slots_of(slot // SLOTS_PER_SHARD).received, None)
                memory.free(surplus - {image.slot for image in memory.checkpoints()})

    def _store(self, connection: socket.socket) -> bytes:
        memory, entry = self._memory, _read(connection, _ENTRY.size + _PREFIX.size)
        sent, frozen = _unpack(entry)
        generation = sent.label.generation
        if generation != memory.generation:
            raise ConnectionError("the checkpoint is from before the last recovery")
        pair = slots_of(sent.slot // SLOTS_PER_SHARD).received
        with self._lock:
            self._owners[pair] = connection
        held = {image.slot: image.turn for image in memory.checkpoints() if image.slot in pair}
        if sent.turn in held.values():
            return _STORED  # the sender has missed the earlier confirmation
        slot = next((slot for slot in pair if slot not in held), None)
        if slot is None:
            raise ConnectionError("the ranks of this node have not erased the older checkpoint yet")
        memory.ledger.wish(Use.RECEIVED, pair, sent.num_bytes)
        if Use.RECEIVED in memory.ledger.refused():
            return _NO_MEMORY

        @contextmanager
        def as_owner() -> Iterator[None]:
            with self._lock:
                if self._owners.get(pair) is not connection or generation != memory.generation:
                    raise ConnectionError("the transfer is out of date")
                yield

        first = self._take_frozen(pair, slot, frozen, connection, as_owner)
        connection.sendall(_HAS_FROZEN if first else _CONTINUE)
        checksum = zlib.crc32(entry)
        for start, chunk in _chunks(first, sent.num_bytes):
            _read_into(connection, chunk)
            checksum = _checksum(chunk, checksum)
            with as_owner():
                memory.write_bytes(slot, start, chunk)
        if _read(connection, 4) != checksum.to_bytes(4, "big"):
            raise ConnectionError("the checkpoint was damaged on its way")
        with as_owner():
            memory.set_frozen(slot, frozen)
            memory.publish(sent._replace(number=time.monotonic_ns(), slot=slot))
        return _STORED

    def _take_frozen(
        self,
        pair: range,
        slot: int,
        frozen: FrozenPrefix,
        connection: socket.socket,
        as_owner: Callable[[], AbstractContextManager[None]],
    ) -> int:
        """Give a slot the frozen parameters if its pair has them. Return its first missing byte."""
        memory, (other,) = self._memory, set(pair) - {slot}
        with as_owner():
            if (first := memory.keep_frozen(slot, frozen)) or memory.frozen(other) != frozen:
                return first
        for start, chunk in _chunks(0, frozen.num_bytes):
            with as_owner():
                memory.read_into(other, start, chunk)
                memory.write_bytes(slot, start, chunk)
            connection.sendall(_WAIT)
        return frozen.num_bytes if memory.frozen(other) == frozen else 0  # else it was freed


def _unpack(entry: bytes) -> tuple[Image, FrozenPrefix]:
    """Return what a sender announces. Raise ConnectionError if this is impossible."""
    sent = Image.from_words(_ENTRY.unpack_from(entry))
    frozen = FrozenPrefix._make(_PREFIX.unpack_from(entry, _ENTRY.size))
    index, label = sent.slot // SLOTS_PER_SHARD, sent.label
    is_shard = 1 < label.num_shards <= _MAX_WORLD_SIZE and 0 <= label.shard < label.num_shards
    is_shard &= sent.kind == ImageKind.CHECKPOINT
    has_size = 0 <= frozen.num_bytes < sent.num_bytes
    if not (is_shard and 0 <= index < MAX_SHARDS and has_size and sent.step >= 0):
        raise ConnectionError("the entry is malformed")
    return sent, frozen


def _chunks(first: int, end: int) -> Iterator[tuple[int, memoryview]]:
    """Yield the start of each chunk of these bytes, and a buffer of its size, which is reused."""
    buffer = memoryview(bytearray(min(_CHUNK_BYTES, end - first)))
    return ((start, buffer[: end - start]) for start in range(first, end, _CHUNK_BYTES))


def _checksum(chunk: memoryview, before: int) -> int:
    """Continue a checksum with a chunk.

    A CRC of all bytes would take as long as the rest of the transfer. So the 64-bit words are read
    as a matrix, and the CRC covers the sums of its rows and of its columns. These sums change if up
    to three words are wrong, and if words or rows have changed their places, which TCP overlooks.
    """
    num_rows = len(chunk) // (8 * _ROW_WORDS)
    words = np.frombuffer(chunk, np.uint64, num_rows * _ROW_WORDS).reshape(num_rows, _ROW_WORDS)
    sums = words.sum(0).tobytes() + words.sum(1).tobytes()
    return zlib.crc32(chunk[words.nbytes :], zlib.crc32(sums, before))


def _read(connection: socket.socket, num_bytes: int) -> bytes:
    _read_into(connection, buffer := memoryview(bytearray(num_bytes)))
    return bytes(buffer)


def _read_into(connection: socket.socket, buffer: memoryview) -> None:
    while buffer:
        if not (num_bytes := connection.recv_into(buffer)):
            raise ConnectionError("that node has closed the connection")
        buffer = buffer[num_bytes:]
