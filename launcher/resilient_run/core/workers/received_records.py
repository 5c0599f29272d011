"""Puts the records of the previous node into the store, so that they survive that node."""

import asyncio
import os
import re
import socket
from contextlib import suppress
from typing import TYPE_CHECKING

from resilient.core import on_demand
from resilient.core.protocol.model import StateCopy
from resilient.core.protocol.node_memory.loose import RECEIVED, LooseImages

if TYPE_CHECKING:
    from resilient.core import places
    from resilient.core.protocol import record_transfer
else:
    places = on_demand.module("resilient.core.places")
    record_transfer = on_demand.module("resilient.core.protocol.record_transfer")


class ReceivedRecords:
    """The connections on which the ranks of the previous node send their records.

    Args:
        directory: the temporary one of the job, which gets the files that they send, or "".
    """

    def __init__(self, store: LooseImages, directory: str) -> None:
        self._store, self._directory = store, directory
        self._receivers: dict[int, record_transfer.RecordReceiver] = {}  # by rank

    def receive(self, rank: int, fd: int) -> None:
        """Take the records of a rank from a duplicate of this connection from now on."""
        self._read_all(rank)
        self._disconnect(rank)
        connection = socket.socket(fileno=os.dup(fd))
        self._receivers[rank] = record_transfer.RecordReceiver(
            connection, self._keep, self._keep_file
        )
        asyncio.get_running_loop().add_reader(connection, self._read, rank)

    def _keep(self, label: StateCopy, rank: int, record: bytes) -> None:
        with suppress(OSError):  # a restore that lacks this record says so
            self._store.keep_record(label, rank, RECEIVED, record)

    def _keep_file(self, name: str, data: bytes) -> None:
        if self._directory and re.fullmatch(r"\.[\w-]+/[\w-]+", name):
            with suppress(OSError):
                places.DiskPlace(self._directory).put(name, data, is_durable=False)

    def flush(self) -> None:
        """Store all records that have arrived, because a worker is about to read the store."""
        for rank in list(self._receivers):
            self._read_all(rank)

    def close(self) -> None:
        for rank in list(self._receivers):
            self._disconnect(rank)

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
