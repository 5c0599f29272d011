"""The records of a rank arrive on its peer page, and a step never waits for that."""

import queue
import socket
from collections.abc import Iterator

import pytest

from resilient.core.protocol import peer_page
from resilient.core.protocol.model import StateCopy
from resilient.core.protocol.page import NUM_RECORDS, Page
from resilient.core.protocol.peer_page import RecordReceiver, RecordSender
from tests.support.waiting import ENDLESS_S, wait_until


class Pair:
    """A rank with its page, and the next node with the peer page."""

    def __init__(self) -> None:
        self.page, self.peer_page = Page.create(), Page.create()
        self.stored: dict[StateCopy, bytes] = {}
        self._connections: queue.SimpleQueue[socket.socket | None] = queue.SimpleQueue()
        self.sender = RecordSender(self._connections.get)

    def connect(self) -> None:
        ours, theirs = socket.socketpair()
        self.receiver = RecordReceiver(theirs, self.peer_page, self.stored.__setitem__)
        self._connections.put(ours)

    def keep(self, step: int, data: bytes) -> None:
        self.sender.send(self.page.keep(step, data), step, data)

    def arrived(self, step: int) -> bytes | None:
        while self.receiver.receive():
            pass
        return self.peer_page.kept(step)

    def close(self) -> None:
        self.sender.close()
        self._connections.put(None)
        for its in (self.receiver.connection, self.page, self.peer_page):
            its.close()


@pytest.fixture
def pair(monkeypatch) -> Iterator[Pair]:
    monkeypatch.setattr(peer_page, "SEND_TIMEOUT_S", ENDLESS_S)
    monkeypatch.setattr(peer_page, "RECONNECT_S", 0.0)
    found = Pair()
    found.connect()
    found.keep(0, b"before the connection")
    found.sender.wait_sent()
    assert found.arrived(0) == b"before the connection"
    yield found
    found.close()


def test_a_record_has_left_when_the_call_returns(pair):
    """So it is on its way before the gradients, and no thread has to run for that."""
    label = StateCopy(0, "memory", 3, 1, 2, 77)
    pair.sender.send_stored(label, b"of a checkpoint", [label.turn])
    with pair.sender._changed:
        for step in range(1, 20):
            pair.keep(step, bytes([step]) * 10_000)
            assert pair.arrived(step) == bytes([step]) * 10_000
    assert pair.stored == {label: b"of a checkpoint"} and pair.arrived(1) is None


def test_a_node_that_does_not_read_stops_no_step(pair):
    for step in range(1, 50):
        pair.keep(step, bytes([step]) * 1_000_000)
    assert len(pair.sender._unsent) <= NUM_RECORDS
    assert wait_until(lambda: pair.arrived(49), "the newest record") == bytes([49]) * 1_000_000
    assert pair.arrived(48) is not None


def test_a_new_connection_repeats_what_may_be_lost(pair):
    pair.keep(1, b"never read")
    first, _, third = labels = [StateCopy(step, "memory", 0) for step in (4, 8, 12)]
    for label in labels:  # the node frees the second record before the third one leaves
        pair.sender.send_stored(label, b"stored", [first.turn, label.turn])
    pair.receiver.connection.close()
    pair.keep(2, b"refused")
    pair.sender.wait_sent()  # it does not wait for a node that cannot be reached
    pair.connect()
    wait_until(lambda: pair.arrived(2), "the records")
    assert (pair.arrived(1), pair.arrived(2)) == (b"never read", b"refused")
    assert pair.stored.keys() == {first, third}


@pytest.mark.parametrize("position", [0, -2])
def test_a_damaged_record_ends_the_connection(pair, position):
    pair.keep(1, b"intact")
    message = bytearray(pair.receiver.connection.recv(1000))
    message[position] ^= 0x80
    ours, theirs = socket.socketpair()
    with ours, theirs, pytest.raises(ConnectionError, match=r"too long|damaged"):
        ours.sendall(message)
        RecordReceiver(theirs, pair.peer_page, pair.stored.__setitem__).receive()
    assert pair.arrived(1) is None
