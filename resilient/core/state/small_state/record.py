"""The record with the small state of one rank, and its bytes; see rank_state.py.

A step must not wait for a device, but some values are only there. So the host makes a `Draft` of
the record, in which each of them is a *hole*: a copy of its bytes on the device. The encoded draft
is the *head* of the record, and the bytes of all holes are its *tail*. The device brings the tail
to the host by itself; see record_writer.py.

**Whatever depends on a hole is decided by the reader,** in `record_from`. So a record is the same
whether its writer has waited or not, and also if its writer is dead. A draft without holes becomes
a record at once, which is always so on CPUs. Checkpoints have only such records.
"""

import struct
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple, cast

import msgspec
import torch
from msgspec import Raw
from msgspec.structs import replace
from torch import Tensor

from resilient.core.protocol.page import AREA_BYTES
from resilient.core.state.encoding import Node, decode, encode, open_node_of
from resilient.core.state.fingerprint import digest_of
from resilient.core.state.manifest import Metadata
from resilient.core.state.objects.optimizers import DeviceNumbers
from resilient.core.state.objects.plain import MAX_SMALL_BYTES
from resilient.core.state.objects.values import pack_small, sizes_of
from resilient.core.state.small_state.rng import Generators
from resilient.errors import CheckpointCorrupt

_DRAFT = b"\xc1"  # begins a head. MessagePack never uses this byte.
_HEAD = struct.Struct("<cQ")  # `_DRAFT`, and the length of the encoded draft
_HOLE = struct.Struct("<QQ")  # its start and its end in the tail
_NUMBERS = frozenset({type(None), bool, int, float})

Values = dict[str, bytes]
"""Encoded fields, with keys such as "stats.total". b"" stands for a field whose value is not in the
record, because it is large or begins again."""


class EpochStart(msgspec.Struct, frozen=True, array_like=True):
    """The small state with which the current epoch began.

    Attributes:
        step: the number of committed steps at that time.
        generators: only those from which the code before the batches has drawn numbers.
        schedules: see `ProtectedObjects.read_schedules`, with the tensors.
        peeks: the places at which this code has read a batch without training on it.
        rates: the hyperparameters that this code has set; see settings.py.
    """

    step: int
    generators: Generators
    values: Values
    schedules: bytes
    peeks: tuple[str, ...] = ()
    rates: Values = {}


class StateDigest(NamedTuple):
    """A number for the large tensors of a rank, after a step and some sections."""

    step: int
    num_sections: int
    value: int


class RankRecord(msgspec.Struct, frozen=True, array_like=True):
    """The small state of one rank, after a step.

    Attributes:
        layout: the sizes of the mesh; see `Mesh`.
        differing: the keys of the values that have differed between the ranks.
        num_sections: the number of sections that the rank has ended after the step.
        epoch_start: None outside of the batches of `job.epochs`.
        rank: the place on this mesh for which the record was made.
        generation: the generation that has made or restored the record.
        of_loaders: `Hooks.own_state` of each protected loader.
        digests: of the state that replicas have in common, in the last two versions; see
            committed_step/replicas.py.
        early_hooks: the paths at which the script has changed the hooks between `job.protect` and
            its first commit. The next call must do so again.
    """

    generators: Generators = Generators()
    values: Values = {}
    layout: tuple[int, ...] = ()
    differing: frozenset[str] = frozenset()
    num_sections: int = 0
    epoch_start: EpochStart | None = None
    rank: int = 0
    generation: int = -1
    of_loaders: Values = {}
    digests: tuple[StateDigest, ...] = ()
    early_hooks: tuple[str, ...] = ()

    @property
    def value_bytes(self) -> int:
        """The size of the values. The encoded record is a little larger."""
        at_start = self.epoch_start.values if self.epoch_start else {}
        return sum(map(len, (*self.values.values(), *at_start.values())))


class Outline(msgspec.Struct, frozen=True, array_like=True):
    """The first fields of a `RankRecord`, which say whose it is. The values may have many MiB, so
    they are neither decoded nor copied."""

    generators: Raw = Raw()
    values: Raw = Raw()
    layout: tuple[int, ...] = ()
    differing: Raw = Raw()
    num_sections: int = 0
    epoch_start: Raw = Raw()
    rank: int = 0
    generation: int = -1

    @property
    def version(self) -> tuple[int, int]:
        """A key that is larger for the newer one of two records of the same rank and step."""
        return self.num_sections, self.generation


# ---------------------------------------------------------------- drafts


class OpenValue(msgspec.Struct, frozen=True, array_like=True, eq=False):
    """A field with holes.

    Attributes:
        node: its encoding is the value in the record.
        only_if: the record has this field only if these two have different bytes.
    """

    node: Node
    only_if: tuple[Any, Any] | None = None


OpenValues = dict[str, bytes | OpenValue]


class Draft(msgspec.Struct, frozen=True, array_like=True):
    """A record with holes.

    Attributes:
        record: all that the host knows. It has b"" for each of the open `values`.
        digests: these follow those of `record`. Each has pieces of bytes in place of its value.
        numbers: they belong to the metadata of the commit, and only travel with the record.
    """

    record: RankRecord = RankRecord()
    values: dict[str, OpenValue] = {}
    digests: tuple[tuple[int, int, list[Any]], ...] = ()
    numbers: DeviceNumbers = []

    @property
    def has_holes(self) -> bool:
        kinds = {type(piece) for _, _, pieces in self.digests for piece in pieces}
        return bool(self.values or self.numbers or kinds - {bytes})

    @property
    def all_values(self) -> OpenValues:
        return {**self.record.values, **self.values}


class _DraftOutline(msgspec.Struct, frozen=True, array_like=True):
    """The first field of a `Draft`."""

    record: Outline


def open_value_of(plain: Any, path: str) -> bytes | OpenValue:
    """Return the same as `dump` for a field, but leave holes for its tensors on a device.

    Returns:
        b"" for a large field. A record with it would not fit on the page, and die with its process.
    """
    if type(plain) not in _NUMBERS:
        array_bytes, num_characters, num_items = sizes_of(plain)
        if array_bytes > MAX_SMALL_BYTES or num_characters + num_items > AREA_BYTES:
            return b""
    if (packed := pack_small(plain, path)) is None:
        return b""
    node = [packed[0], list(map(open_node_of, packed[1]))]
    if packed[1] and not all(tensor.is_cpu for tensor in packed[1]):
        return OpenValue(node)
    data = encode(node)
    # The encoder leaves up to a third of its buffer unused, and the record keeps the result.
    return bytes(memoryview(data)) if len(data) <= AREA_BYTES else b""


def draft_of(record: RankRecord, values: Mapping[str, bytes | OpenValue]) -> Draft:
    """Return the draft for a record with these values."""
    known = {key: value if isinstance(value, bytes) else b"" for key, value in values.items()}
    holes = {key: value for key, value in values.items() if isinstance(value, OpenValue)}
    return Draft(replace(record, values=known), holes)


def with_digest(draft: Draft, step: int, pieces: list[Any]) -> Draft:
    """Return a draft with the digest of its own version, from these bytes and holes."""
    return replace(draft, digests=(*draft.digests[-1:], (step, draft.record.num_sections, pieces)))


def record_from(draft: Draft) -> RankRecord:
    """Return the record for a draft that has bytes in place of all holes."""
    record = draft.record
    if not (draft.values or draft.digests):
        return record
    new = (StateDigest(s, n, digest_of(b"".join(pieces))) for s, n, pieces in draft.digests)
    return replace(
        record,
        values=closed_values(draft.all_values),
        digests=(*record.digests, *new)[-2:],
    )


def closed_values(values: OpenValues) -> Values:
    """Return the encoded fields for values that have bytes in place of all holes."""
    return {
        key: value if isinstance(value, bytes) else encode(value.node)
        for key, value in values.items()
        if isinstance(value, bytes) or not value.only_if or value.only_if[0] != value.only_if[1]
    }


# ---------------------------------------------------------------- bytes

_decoder = msgspec.msgpack.Decoder(RankRecord)


def head_and_tail(draft: Draft) -> tuple[bytes, Tensor]:
    """Encode a draft with holes. The tail stays on the device, and has whole words."""
    holes: list[Tensor] = []
    places: dict[int, msgspec.msgpack.Ext] = {}
    size = 0

    def place_of(hole: Tensor) -> msgspec.msgpack.Ext:
        nonlocal size
        if id(hole) not in places:
            places[id(hole)] = msgspec.msgpack.Ext(0, _HOLE.pack(size, size + hole.nbytes))
            holes.append(hole)
            size += hole.nbytes
        return places[id(hole)]

    body = encode(draft, place_of)
    if len(set(map(Tensor.get_device, holes))) > 1:
        holes = [hole.to(holes[0].device) for hole in holes]
    if size % 8 or not size:
        holes.append(holes[0].new_zeros(8 - size % 8))
    return _HEAD.pack(_DRAFT, len(body)) + body, torch.cat(holes)


def draft_in(data: bytes) -> Draft:
    """Return the draft in the bytes of a record, with bytes in place of its holes.

    Raises:
        CheckpointCorrupt: they are not a record.
    """

    def fill(_: int, place: memoryview) -> bytes:
        start, end = _HOLE.unpack(place)
        if tail + end > len(data):
            raise msgspec.DecodeError("its tail is missing")
        return data[tail + start : tail + end]

    try:
        if not data.startswith(_DRAFT):
            return Draft(_decoder.decode(data))
        tail = _HEAD.size + _HEAD.unpack_from(data)[1]
        return msgspec.msgpack.decode(data[_HEAD.size : tail], type=Draft, ext_hook=fill)
    except (msgspec.MsgspecError, struct.error) as error:
        raise CheckpointCorrupt(f"the state of a rank cannot be read: {error}") from None


def record_of(data: bytes) -> RankRecord:
    """Return the record with these bytes; see `draft_in`."""
    return record_from(draft_in(data))


def _closed(data: bytes) -> bytes:
    """Return the bytes of a record in the form without a tail."""
    return encode(record_of(data)) if data.startswith(_DRAFT) else data


def outline_of(data: bytes) -> Outline:
    """Return the outline of the record with these bytes, or with this head. Raises the same as
    `draft_in`."""
    if not data.startswith(_DRAFT):
        return cast(Outline, decode(data, Outline))
    end = _HEAD.size + int.from_bytes(data[len(_DRAFT) : _HEAD.size], "little")
    return cast(Outline, decode(memoryview(data)[_HEAD.size : end], _DraftOutline).record)


def num_sections_in(metadata: Metadata) -> int:
    """Return the number of sections after the step that a state includes."""
    return outline_of(metadata.record).num_sections


def by_sections(records: Iterable[bytes]) -> dict[int, bytes]:
    """Return the first of these records for each number of sections, without a tail."""
    return {outline_of(data).num_sections: data for data in map(_closed, reversed(list(records)))}


def with_values_of(record: bytes, earlier: bytes) -> bytes:
    """Return a record with the generators and the values of an earlier one."""
    new, old = (decode(_closed(data), list[Raw]) for data in (record, earlier))
    return encode(old[:2] + new[2:])


def without_generators(record: bytes) -> bytes:
    """Return a record for a rank whose generators must get a new seed."""
    return encode(replace(record_of(record), generators=Generators(), of_loaders={}))
