"""Sends the records of a rank to the next node, so that they survive the node of the rank.

The agent of the next node puts each record into its store; see node_memory/loose.py. So a node
sends to one other node, however large the job is. The agents open and authenticate the connection.
It runs over their network, which still works if the link for the training is down.

**A record leaves before the vote on its checkpoint.** The rank gives it to the kernel in the call
of `send`, so even the death of all processes of a node cannot take it back.

**A step never waits for the next node.** Nothing is confirmed, and a thread sends what the kernel
does not take at once. So a lost node can still take a record with it: if the record was too large
for the buffer of the connection, or if the power fails before TCP has repeated a lost packet. The
job then returns to an earlier checkpoint.
"""

import select
import socket
import struct
import threading
import zlib
from collections.abc import Callable, Collection
from contextlib import suppress

import msgspec

from resilient.core.protocol.model import StateCopy, Version

RECONNECT_S = 1.0
"""Time between two attempts to connect."""
SEND_TIMEOUT_S = 1.0
"""The longest wait for unsent records, at the beginning and at the end of a generation."""
MAX_RECORD_BYTES = 16 << 20
"""A larger record stays on its node, because the event loop of an agent would have to take it."""

_HEAD = struct.Struct("!II")  # the length and the checksum of a `_Write`
_MAX_WRITE_BYTES = MAX_RECORD_BYTES + (1 << 16)
_RECEIVE_BYTES = 1 << 16
_NUM_FILES = 16
"""The number of files that a new connection sends again."""


class _Write(msgspec.Struct, frozen=True, array_like=True):
    """The record of a rank for the checkpoint with this label, or a file with this name."""

    label: StateCopy
    rank: int
    data: bytes
    name: str = ""


_Key = tuple[Version, int, int]  # with the generation and the rank


_decoder = msgspec.msgpack.Decoder(_Write)


def _pack(write: _Write) -> bytes:
    body = msgspec.msgpack.encode(write)
    return _HEAD.pack(len(body), zlib.crc32(body)) + body


class RecordSender:
    """Sends the records of one rank in one generation.

    If the next node is slow, the records that this node has freed are not sent any more. So those
    that wait never take more memory than they do in the store.

    Args:
        connect: waits for a new connection to the next node. None: there is none now.
    """

    def __init__(self, connect: Callable[[], socket.socket | None]) -> None:
        self._connect = connect
        self._changed = threading.Condition()
        self._messages: dict[_Key, bytes] = {}  # oldest first
        self._files: dict[str, bytes] = {}  # the newest ones
        self._unsent: dict[_Key | str, bytes] = {}
        self._rest = memoryview(b"")  # of the message that has begun
        self._socket: socket.socket | None = None
        self._has_failed = self._is_closed = False
        threading.Thread(target=self._run, name="resilient-records", daemon=True).start()

    def send(self, label: StateCopy, rank: int, data: bytes, kept: Collection[Version]) -> None:
        """Send the record of a rank for a checkpoint. This never blocks.

        Args:
            kept: the versions whose records this node still has. Only they are ever sent again.
        """
        if len(data) > MAX_RECORD_BYTES:
            return
        key, message = (label.version, label.generation, rank), _pack(_Write(label, rank, data))
        with self._changed:
            for freed in [old for old in self._messages if old[0] not in kept]:
                del self._messages[freed]
                self._unsent.pop(freed, None)
            for by_key in (self._messages, self._unsent):
                by_key.pop(key, None)
                by_key[key] = message
            self._write()
            if self._rest:
                self._changed.notify_all()

    def send_file(self, name: str, data: bytes) -> None:
        """Send a small file for the temporary directory of the next node. This never blocks."""
        if len(data) > MAX_RECORD_BYTES:
            return
        with self._changed:
            self._files.pop(name, None)
            self._files[name] = self._unsent[name] = _pack(_Write(StateCopy(0), 0, data, name))
            self._files = dict([*self._files.items()][-_NUM_FILES:])
            self._write()
            self._changed.notify_all()

    def wait_sent(self) -> None:
        """Wait until the kernel has all records, unless the next node cannot be reached."""
        with self._changed:
            self._changed.wait_for(
                lambda: self._has_failed or not (self._rest or self._unsent), SEND_TIMEOUT_S
            )

    def close(self) -> None:
        """Stop sending. The records that the kernel has still arrive."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
            if self._socket is not None:
                # This also wakes the thread, and ends the connection for forked data workers.
                with suppress(OSError):
                    self._socket.shutdown(socket.SHUT_RDWR)

    def _write(self) -> None:
        """Give the kernel as much as it takes now. The caller holds the lock."""
        while self._socket is not None and not self._has_failed and (self._rest or self._unsent):
            self._rest = self._rest or memoryview(self._unsent.pop(next(iter(self._unsent))))
            try:
                num_bytes = self._socket.send(self._rest, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
            except BlockingIOError:
                return
            except OSError:
                self._has_failed = True
            else:
                self._rest = self._rest[num_bytes:]

    def _run(self) -> None:
        while not self._is_closed:
            if (connection := self._connect()) is not None:
                with connection:
                    self._serve(connection)
            with self._changed:
                self._has_failed = True
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._is_closed, RECONNECT_S)

    def _serve(self, connection: socket.socket) -> None:
        """Send what `send` has left over, until the connection fails or this object is closed."""
        writable = select.poll()
        writable.register(connection, select.POLLOUT)
        with self._changed:
            # It is not known what has arrived through the connection before.
            self._unsent, self._rest = (
                dict([*self._messages.items(), *self._files.items()]),
                memoryview(b""),
            )
            self._socket, self._has_failed = connection, False
        while True:
            with self._changed:
                self._write()
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._rest or self._is_closed)
                if self._has_failed or self._is_closed:
                    self._socket = None
                    return
            writable.poll()


class RecordReceiver:
    """Reads the records that arrive through one connection.

    Args:
        store: takes the label, the rank and the bytes of each record.
        store_file: takes the name and the bytes of each file.
    """

    def __init__(
        self,
        connection: socket.socket,
        store: Callable[[StateCopy, int, bytes], None],
        store_file: Callable[[str, bytes], None] = lambda name, data: None,
    ) -> None:
        self.connection, self._store, self._store_file = connection, store, store_file
        self._received = bytearray()

    def receive(self) -> bool:
        """Read once, without blocking. Return whether more may have arrived.

        Raises:
            OSError: the connection has ended, or has damaged a record.
        """
        try:
            data = self.connection.recv(_RECEIVE_BYTES, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return False
        if not data:
            raise ConnectionError("the rank has closed the connection")
        self._received += data
        while (write := self._next_write()) is not None:
            if write.name:
                self._store_file(write.name, write.data)
            else:
                self._store(write.label, write.rank, write.data)
        return True

    def _next_write(self) -> _Write | None:
        if len(self._received) < _HEAD.size:
            return None
        length, checksum = _HEAD.unpack_from(self._received)
        if length > _MAX_WRITE_BYTES:
            raise ConnectionError("the record is too long")
        if len(self._received) < (end := _HEAD.size + length):
            return None
        body = self._received[_HEAD.size : end]
        del self._received[:end]
        with suppress(msgspec.DecodeError):
            if zlib.crc32(body) == checksum:
                return _decoder.decode(body)
        raise ConnectionError("the record was damaged on its way")
