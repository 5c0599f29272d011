"""Converts changes and reports to bytes and back, for a store that several nodes share.

When data is read, msgspec checks the type of every field, and the classes check their sets of
ranks. Other programs may write to the store, so invalid data only raises `WireError`. Nothing is
pickled.

The first byte is the format: b"1" for MessagePack, b"2" for MessagePack compressed with zlib.
"""

import zlib
from collections.abc import Sequence
from typing import Any

import msgspec

from resilient.core.protocol import installed
from resilient.core.protocol.events import Event
from resilient.core.protocol.wire import WireError
from resilient_run.core.decisions.cluster.leader import Record
from resilient_run.core.decisions.cluster.log import Change
from resilient_run.core.decisions.cluster.parts import NodeChange
from resilient_run.core.serialization import serialize

COMPRESS_FROM_BYTES = 1024
MAX_UNPACKED_BYTES = 16 * 2**20
"""Several times the size of a plan with 80,000 ranks that were all replaced one by one."""
MAX_REPORTS_BYTES = 8 * 2**20
"""Limit for the decompressed reports of one message. The errors of 80 ranks that fail at once fit
into it."""
_PLAIN, _COMPRESSED = b"1", b"2"

Reports = tuple[tuple[int, installed.Event], ...]
"""Events, each with its number."""

_record = msgspec.msgpack.Decoder(Record)
_change = msgspec.msgpack.Decoder(Change)
_node_change = msgspec.msgpack.Decoder(NodeChange)
_reports = msgspec.msgpack.Decoder(Reports)


def encode(value: Change | NodeChange | Sequence[object]) -> bytes:
    """Return a change, reports with their numbers, or the arguments of a request as bytes."""
    data = serialize(value)
    if len(data) < COMPRESS_FROM_BYTES:
        return _PLAIN + data
    return _COMPRESSED + zlib.compress(data, 6)


def in_groups(
    reports: Sequence[tuple[int, Event]], max_bytes: int
) -> list[list[tuple[int, Event]]]:
    """Divide reports into groups that have at most this size. A larger report is alone."""
    groups: list[list[tuple[int, Event]]] = []
    room = -1
    for report in reports:
        if (size := len(serialize(report))) > room:
            groups.append([])
            room = max_bytes
        groups[-1].append(report)
        room -= size
    return groups


def decode(data: bytes) -> Record:
    """Return a plan, an order, or the end of the job. Raise WireError if the data is invalid."""
    return unpack(data, _record, "a record")  # type: ignore[no-any-return]


def decode_change(data: bytes) -> Change:
    """Return the change. Raise WireError if the data is invalid."""
    return unpack(data, _change, "a change")  # type: ignore[no-any-return]


def decode_node_change(data: bytes) -> NodeChange:
    """Return a change in the stream of one node. Raise WireError if the data is invalid."""
    return unpack(data, _node_change, "a node's change")  # type: ignore[no-any-return]


def decode_reports(data: bytes) -> Reports:
    """Return the reports. Raise WireError if the data is invalid."""
    return unpack(data, _reports, "reports", MAX_REPORTS_BYTES)  # type: ignore[no-any-return]


def unpack(
    data: bytes,
    decoder: msgspec.msgpack.Decoder[Any],
    what: str,
    max_bytes: int = MAX_UNPACKED_BYTES,
) -> Any:
    """Return the value that `encode` has made these bytes from.

    Args:
        what: the expected value, in words for the error message.
        max_bytes: the limit for compressed data after its decompression.

    Raises:
        WireError: the data is invalid, or does not have the type of the decoder.
    """
    kind, body = data[:1], data[1:]
    try:
        if kind == _COMPRESSED:
            unpacker = zlib.decompressobj()
            body = unpacker.decompress(body, max_bytes)
            if unpacker.unconsumed_tail:
                raise WireError(f"the record has more than {max_bytes} bytes")
            if not unpacker.eof or unpacker.unused_data:
                raise WireError("the record is not complete, or has more than its own data")
        elif kind != _PLAIN:
            raise WireError("not a record of this release")
        return decoder.decode(body)
    except (msgspec.DecodeError, zlib.error, UnicodeDecodeError, RecursionError) as error:
        raise WireError(f"expected {what}: {error}") from None
