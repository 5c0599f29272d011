"""The record with the small state of one rank, and its bytes; see rank_state.py.

Checkpoints contain these records, so their encoding must not change.
"""

from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any, NamedTuple, cast

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from resilient.core.state.encoding import decode, encode, nodes_of_tensors
from resilient.core.state.manifest import Metadata
from resilient.core.state.objects.plain import MAX_SMALL_BYTES
from resilient.core.state.objects.values import pack_small, sizes_of
from resilient.core.state.small_state.rng import Generators
from resilient.errors import CheckpointCorrupt

MAX_FIELD_BYTES = 16 << 20
"""A field whose encoding is longer counts as large, even if it has no large tensor."""

_NUMBERS = frozenset({type(None), bool, int, float})

Values = dict[str, bytes]
"""Encoded fields, with keys such as "stats.total". b"" stands for a field whose value is not in the
record, because it is large or begins again."""


class EpochStart(msgspec.Struct, frozen=True, array_like=True):
    """The small state with which the current epoch began.

    Attributes:
        step: the number of steps at that time.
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
        digests: of the state that replicas have in common; see training/replicas.py.
            Earlier releases have also kept that of the version before.
        files: the files that the script has used on this rank; see files/known.py.
        next_step: what an extension knows about the step after this one. It is the only field that
            may grow after the checkpoint; see `RecordLog.amend`.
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
    files: bytes = b""
    next_step: bytes = b""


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


def dump_fields(plains: Mapping[str, Any]) -> Values:
    """Return the same as `dump` for each field, but read the tensors of all of them together.

    A large field gets b"", because it belongs into the snapshot.
    """
    packed = {
        key: found
        for key, plain in plains.items()
        if not _is_large(plain) and (found := pack_small(plain, key))
    }
    nodes = iter(nodes_of_tensors([tensor for _, some in packed.values() for tensor in some]))
    values = dict.fromkeys(plains, b"")
    for key, (node, tensors) in packed.items():
        if len(data := encode([node, list(islice(nodes, len(tensors)))])) <= MAX_FIELD_BYTES:
            # The encoder leaves up to a third of its buffer unused, and the record is kept.
            values[key] = bytes(memoryview(data))
    return values


def _is_large(plain: Any) -> bool:
    if type(plain) in _NUMBERS:
        return False
    array_bytes, num_characters, num_items = sizes_of(plain)
    return array_bytes > MAX_SMALL_BYTES or num_characters + num_items > MAX_FIELD_BYTES


_decoder = msgspec.msgpack.Decoder(RankRecord)


def record_of(data: bytes) -> RankRecord:
    """Return the record with these bytes.

    Raises:
        CheckpointCorrupt: they are not a record.
    """
    try:
        return _decoder.decode(data)
    except msgspec.MsgspecError as error:
        raise CheckpointCorrupt(f"the state of a rank cannot be read: {error}") from None


def outline_of(data: bytes) -> Outline:
    """Return the outline of the record with these bytes. Raises the same as `record_of`."""
    return cast(Outline, decode(data, Outline))


def num_sections_in(metadata: Metadata) -> int:
    """Return the number of sections after the step that a state includes."""
    return outline_of(metadata.record).num_sections


def by_sections(records: Iterable[bytes]) -> dict[int, bytes]:
    """Return the first of these records for each number of sections."""
    return {outline_of(data).num_sections: data for data in reversed(list(records))}


def as_amended(record: bytes, others: Iterable[bytes]) -> bytes:
    """Return the one of the others that `RecordLog.amend` has made of a record, or else the
    record."""
    longer = (data for data in others if len(data) > len(record))
    return next((data for data in longer if outline_of(data) == outline_of(record)), record)


def with_values_of(record: bytes, earlier: bytes) -> bytes:
    """Return a record with the generators and the values of an earlier one."""
    new, old = (decode(data, list[Raw]) for data in (record, earlier))
    return encode(old[:2] + new[2:])


def without_generators(record: bytes) -> bytes:
    """Return a record for a rank whose generators must get a new seed."""
    return encode(replace(record_of(record), generators=Generators(), of_loaders={}))
