"""Copies the small state of a rank to the next node, so that it survives the node of the rank.

The agent of the next node holds a second page for the rank, the *peer page*. The rank sends each
record that it writes to its own page, and that agent writes the record to the peer page. A record
for a memory checkpoint goes to its store instead. So a node sends to one other node, however large
the job is. The agents open and authenticate the connection. It runs over their network, which still
works if the link for the training is down.

**A record leaves at the commit.** A rank gives it to the kernel in the same call, so even the death
of all processes of a node cannot take it back. On a GPU, it follows as soon as the device has
completed it; see state/small_state/record_writer.py.

**A step never waits for the next node.** Nothing is confirmed, and a thread sends what the kernel
does not take at once. So a lost node can still take a record with it: if the record was too large
for the buffer of the connection, or if the power fails before TCP has repeated a lost packet. Only
a wait for the next node in each step could rule this out. The job then returns to an earlier step.
"""

import select
import socket
import struct
import threading
import zlib
from collections.abc import Callable, Collection
from contextlib import suppress

import msgspec

from resilient.core.protocol.model import StateCopy
from resilient.core.protocol.node_memory.budget import Turn
from resilient.core.protocol.page import AREA_BYTES, Page

RECONNECT_S = 1.0
"""Time between two attempts to connect."""
SEND_TIMEOUT_S = 1.0
"""The longest wait for unsent records, at the beginning and at the end of a generation."""

_HEAD = struct.Struct("!II")  # the length and the checksum of a `_Write`
_MAX_WRITE_BYTES = AREA_BYTES + (1 << 16)
_RECEIVE_BYTES = 1 << 16


class _Write(msgspec.Struct, frozen=True, array_like=True):
    """A call of `Page.keep`, or a record for the checkpoint with this label."""

    step: int
    data: bytes
    label: StateCopy | None


_encoder, _decoder = msgspec.msgpack.Encoder(), msgspec.msgpack.Decoder(_Write)


class RecordSender:
    """Sends the records of one rank in one generation.

    If the next node is slow, a newer record replaces the unsent one from the same area of the page.
    So the records that wait never take more memory than they do on this node.

    Args:
        connect: waits for a new connection to the next node. None: there is none now.
    """

    def __init__(self, connect: Callable[[], socket.socket | None]) -> None:
        self._connect = connect
        self._changed = threading.Condition()
        self._messages: dict[int | Turn, bytes] = {}  # by area or turn, oldest first
        self._unsent: dict[int | Turn, bytes] = {}
        self._rest = memoryview(b"")  # of the message that has begun
        self._socket: socket.socket | None = None
        self._has_failed = self._is_closed = False
        threading.Thread(target=self._run, name="resilient-records", daemon=True).start()

    def send(self, area: int, step: int, data: bytes) -> None:
        """Send the record that was written to this area of the page. This never blocks."""
        self._send(area, _Write(step, data, None))

    def send_stored(self, label: StateCopy, data: bytes, turns: Collection[Turn]) -> None:
        """Send the record for a memory checkpoint. This never blocks.

        Args:
            turns: those whose records this node still has. Only they are ever sent again.
        """
        with self._changed:
            for key in [key for key in self._messages if isinstance(key, tuple)]:
                if key not in turns:
                    del self._messages[key]
                    self._unsent.pop(key, None)
        if len(data) <= AREA_BYTES:
            self._send(label.turn, _Write(label.step, data, label))

    def _send(self, key: int | Turn, write: _Write) -> None:
        body = _encoder.encode(write)
        message = _HEAD.pack(len(body), zlib.crc32(body)) + body
        with self._changed:
            for by_key in (self._messages, self._unsent):
                by_key.pop(key, None)
                by_key[key] = message
            self._write()
            if self._rest:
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
            self._unsent, self._rest = dict(self._messages), memoryview(b"")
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
    """Writes the records that arrive through one connection to a peer page.

    Args:
        store: takes each record for a memory checkpoint, after its label.
    """

    def __init__(
        self, connection: socket.socket, page: Page, store: Callable[[StateCopy, bytes], None]
    ) -> None:
        self.connection, self._page, self._store = connection, page, store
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
            if write.label is None:
                self._page.keep(write.step, write.data)
            else:
                self._store(write.label, write.data)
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
