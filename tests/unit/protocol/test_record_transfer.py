"""The records of a rank arrive on the next node, and a step never waits for that."""

import queue
import socket
from collections.abc import Iterator

import pytest

from resilient.core.protocol import record_transfer
from resilient.core.protocol.model import StateCopy, Version
from resilient.core.protocol.record_transfer import RecordReceiver, RecordSender
from tests.support.waiting import ENDLESS_S, wait_until


class Pair:
    """A rank whose node keeps the records of two steps, and the next node."""

    def __init__(self) -> None:
        self.stored: dict[int, tuple[StateCopy, int, bytes]] = {}
        self._connections: queue.SimpleQueue[socket.socket | None] = queue.SimpleQueue()
        self.sender = RecordSender(self._connections.get)

    def store(self, label: StateCopy, rank: int, data: bytes) -> None:
        self.stored[label.step] = label, rank, data

    def connect(self) -> None:
        ours, theirs = socket.socketpair()
        self.receiver = RecordReceiver(theirs, self.store)
        self._connections.put(ours)

    def keep(self, step: int, data: bytes) -> None:
        self.sender.send(StateCopy(step, "memory", 0), 5, data, [Version(step - 1), Version(step)])

    def arrived(self, step: int) -> bytes | None:
        while self.receiver.receive():
            pass
        return self.stored[step][2] if step in self.stored else None

    def close(self) -> None:
        self.sender.close()
        self._connections.put(None)
        self.receiver.connection.close()


@pytest.fixture
def pair(monkeypatch) -> Iterator[Pair]:
    monkeypatch.setattr(record_transfer, "SEND_TIMEOUT_S", ENDLESS_S)
    monkeypatch.setattr(record_transfer, "RECONNECT_S", 0.0)
    found = Pair()
    found.connect()
    found.keep(0, b"before the connection")
    found.sender.wait_sent()
    assert found.arrived(0) == b"before the connection"
    yield found
    found.close()


def test_a_record_has_left_when_the_call_returns(pair):
    """So it is on its way before the vote, and no thread has to run for that."""
    label = StateCopy(30, "memory", 3, 1, 2, 77, num_sections=4)
    pair.sender.send(label, 9, b"of a checkpoint", [label.version])
    with pair.sender._changed:
        for step in range(1, 20):
            pair.keep(step, bytes([step]) * 10_000)
            assert pair.arrived(step) == bytes([step]) * 10_000
    assert pair.stored[30] == (label, 9, b"of a checkpoint")


def test_a_node_that_does_not_read_stops_no_step(pair):
    for step in range(1, 50):
        pair.keep(step, bytes([step]) * 1_000_000)
    assert len(pair.sender._unsent) <= 2
    assert wait_until(lambda: pair.arrived(49), "the newest record") == bytes([49]) * 1_000_000
    assert pair.arrived(48) is not None


def test_a_new_connection_repeats_what_may_be_lost(pair):
    pair.stored.clear()
    pair.keep(1, b"never read")
    pair.receiver.connection.close()
    pair.keep(2, b"refused")
    pair.sender.wait_sent()  # it does not wait for a node that cannot be reached
    pair.connect()
    wait_until(lambda: pair.arrived(2), "the records")
    assert (pair.arrived(1), pair.arrived(2)) == (b"never read", b"refused")
    assert pair.stored.keys() == {1, 2}, "the node has freed the record of step 0"


@pytest.mark.parametrize("position", [0, -2])
def test_a_damaged_record_ends_the_connection(pair, position):
    pair.keep(1, b"intact")
    message = bytearray(pair.receiver.connection.recv(1000))
    message[position] ^= 0x80
    ours, theirs = socket.socketpair()
    with ours, theirs, pytest.raises(ConnectionError, match=r"too long|damaged"):
        ours.sendall(message)
        RecordReceiver(theirs, pair.store).receive()
    assert pair.arrived(1) is None
