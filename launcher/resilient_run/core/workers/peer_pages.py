"""Holds the rank-local state of the previous node, so that it survives the loss of that node.

A peer page belongs to a rank, and not to a process. So it stays when the rank moves, or when its
node is lost. The records for the memory checkpoints go to the store of this node.
"""

import asyncio
import os
import socket
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from resilient.core import on_demand
from resilient.core.protocol.model import StateCopy
from resilient.core.protocol.node_memory.loose import RECEIVED, LooseImages
from resilient.core.protocol.page import Page

if TYPE_CHECKING:
    from resilient.core.protocol import peer_page
else:
    peer_page = on_demand.module("resilient.core.protocol.peer_page")

MAX_FORMER = 32
"""The number of pages that are kept for ranks which do not send any more."""


class PeerPages:
    """The peer pages of this node."""

    def __init__(self, store: LooseImages) -> None:
        self._store = store
        self._pages: dict[int, Page] = {}  # by rank, in the order of their newest connections
        self._receivers: dict[int, peer_page.RecordReceiver] = {}

    def receive(self, rank: int, fd: int) -> None:
        """Take the records of a rank from a duplicate of this connection from now on."""
        self._read_all(rank)
        self._disconnect(rank)
        page = self._pages.pop(rank) if rank in self._pages else Page.create("peer")
        self._pages[rank] = page
        connection = socket.socket(fileno=os.dup(fd))
        self._receivers[rank] = peer_page.RecordReceiver(
            connection, page, partial(self._keep, rank)
        )
        asyncio.get_running_loop().add_reader(connection, self._read, rank)
        for former in [sender for sender in self._pages if sender not in self._receivers][
            :-MAX_FORMER
        ]:
            self._pages.pop(former).close()

    def _keep(self, rank: int, label: StateCopy, record: bytes) -> None:
        with suppress(OSError):  # a restore that lacks this record says so
            self._store.keep_record(label, rank, RECEIVED, record)

    def of_step(self, step: int) -> Iterator[Page]:
        """Yield the pages on which rank-local state of this step has arrived. Afterwards, the
        store has all records that have arrived."""
        for rank, page in self._pages.items():
            self._read_all(rank)
            if page.kept(step) is not None:
                yield page

    def close(self) -> None:
        for rank in list(self._receivers):
            self._disconnect(rank)
        while self._pages:
            self._pages.popitem()[1].close()

    def _read(self, rank: int) -> bool:
        """Read once from the connection of a rank. Return whether more may have arrived."""
        try:
            return self._receivers[rank].receive()
        except OSError:  # a rank that still trains connects again
            self._disconnect(rank)
            return False

    def _read_all(self, rank: int) -> None:
        while rank in self._receivers and self._read(rank):
            pass

    def _disconnect(self, rank: int) -> None:
        if (receiver := self._receivers.pop(rank, None)) is not None:
            asyncio.get_running_loop().remove_reader(receiver.connection)
            receiver.connection.close()
