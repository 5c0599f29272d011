"""Finds out which small values differ between the ranks.

**A rank never gets a value that is known to differ between the ranks.** To know these values, the
ranks compare them from time to time, and after each fault. A value that has differed once counts as
different from then on.
"""

import zlib
from collections import Counter
from collections.abc import Collection
from typing import Any

import msgspec
import torch.distributed as dist
from msgspec.structs import replace

from resilient.core.protocol.ranks import Spans, from_spans, spans
from resilient.core.state.encoding import encode
from resilient.core.state.fingerprint import with_checksums
from resilient.core.state.gather import gather_merged
from resilient.core.state.owners import object_of
from resilient.core.state.small_state.buffers import PREFIX
from resilient.core.state.small_state.fields import ProtectedFields, fields_in, without_buffers


class ValueSummary(msgspec.Struct, frozen=True, array_like=True):
    """The description of its values that a rank sends to all other ranks, or that of several ranks.

    Attributes:
        checksums: of each value, on one of these ranks. None: none has a record.
        differing: see `RankRecord`.
        buffers: the checksum of each field of buffers. Other pipeline stages have other fields.
        large: the values and buffers that are too large for a record.
        gone: the ranks whose records are gone.
    """

    checksums: dict[str, int] | None
    differing: frozenset[str]
    buffers: dict[str, int] = {}
    large: frozenset[str] = frozenset()
    gone: Spans = ()


EMPTY = ValueSummary({}, frozenset())


class RankComparison:
    """What this rank knows about the differences.

    Attributes:
        differing: the keys of the fields that have differed.
        of_some: the names of the objects that only some ranks have or had.
    """

    def __init__(self, fields: ProtectedFields) -> None:
        self._fields = fields
        self.differing: frozenset[str] = frozenset()
        self.of_some: Collection[str] = ()

    def compare(self, group: Any) -> list[str]:
        """Find out which values differ between the ranks. Return the large ones. Collective."""
        values, large = self._fields.read()
        self._fields.check_sizes(large)
        checksums = {key: zlib.crc32(data) for key, data in without_buffers(values).items()}
        for key, value in large.items():
            checksums[key] = zlib.crc32(encode(with_checksums(value, key)))
        modules = self._fields.buffers().items()
        buffers = [f"{name}.{key}" for name, module in modules for key in module.large_fields()]
        own = ValueSummary(checksums, self.differing, large=frozenset([*large, *buffers]))
        of_all = self.exchange(own if checksums or buffers else None, group)
        return sorted(self.differing & of_all.large)

    def exchange(self, own: ValueSummary | None, group: Any) -> ValueSummary:
        """Return one summary of all ranks, and add the values that differ to `differing`.

        Args:
            own: None: this rank has no values. If no rank has any values or buffers, this needs one
                small collective.
        """
        modules = self._fields.buffers().items()
        sums = {
            f"{name}.{key}": n for name, module in modules for key, n in module.checksums().items()
        }
        if sums:  # no other rank could give the buffers of a module that only some ranks have
            alone = {key for key in sums if object_of(key.removeprefix(PREFIX)) in self.of_some}
            own = replace(own or EMPTY, buffers=sums, differing=self.differing | alone)
        found = [b"" if own is None else encode(own)]
        if group is not None and dist.is_initialized():
            found = gather_merged(found[0], group, lambda some: encode(_merged(some)))
        of_all = _merged(found)
        self.differing |= of_all.differing
        for name, module in modules:
            module.sort(fields_in(dict.fromkeys(self.differing), name))
        return of_all


def _summary_of(data: bytes) -> ValueSummary:
    return msgspec.msgpack.decode(data, type=ValueSummary) if data else EMPTY


def _merged(encoded: Collection[bytes]) -> ValueSummary:
    """Return one summary that stands for these. It does not matter if they share some ranks."""
    summaries = list(map(_summary_of, encoded))
    gone = from_spans(span for summary in summaries for span in summary.gone)
    return ValueSummary(
        next((summary.checksums for summary in summaries if summary.checksums is not None), None),
        _differing_in(summaries),
        {key: number for summary in summaries for key, number in summary.buffers.items()},
        frozenset[str]().union(*(summary.large for summary in summaries)),
        spans(gone),
    )


def _differing_in(summaries: Collection[ValueSummary]) -> frozenset[str]:
    """Return the keys of the values that differ between these summaries, or have done so before."""
    complete = [summary.checksums for summary in summaries if summary.checksums is not None]
    variants = {item for summary in summaries for item in summary.buffers.items()}
    buffers = Counter(key for key, _ in variants)
    return frozenset[str]().union(
        (key for key, num_variants in buffers.items() if num_variants > 1),
        *(summary.differing for summary in summaries),
        (key for checksums in complete for key, _ in checksums.items() ^ complete[0].items()),
    )
