"""A record and a snapshot whose holes the host fills only if somebody reads them; see record.py.

Such a read waits for the device. A usual step reads neither of them.
"""

import dataclasses
import mmap
import threading
from functools import cached_property
from typing import NamedTuple

import torch
from msgspec.structs import replace
from torch import Tensor

from resilient.core.protocol.page import NO_TICKET, TICKET_BYTES
from resilient.core.state.encoding import encode
from resilient.core.state.manifest import Metadata
from resilient.core.state.objects.optimizers import with_numbers
from resilient.core.state.parts import Part
from resilient.core.state.small_state.record import (
    Draft,
    RankRecord,
    draft_in,
    head_and_tail,
    record_from,
)
from resilient.core.state.snapshot import StateSnapshot
from resilient.core.state.verdict import Verdict

TAIL = "job.record"
"""The name of the tail among the tensors of a snapshot; see `without_waiting`."""


class TailDelivery(NamedTuple):
    """A ticket and a tail on their way to an area of the page."""

    area: mmap.mmap
    num_bytes: int
    arrival: torch.cuda.Event

    @property
    def has_arrived(self) -> bool:
        """Whether the ticket is there. The event could not tell after an error of the device."""
        return self.area[:TICKET_BYTES] != NO_TICKET

    def wait(self) -> None:
        if not self.has_arrived:
            self.arrival.synchronize()


class OpenRecord:
    """A record of this process. Any thread may read it.

    Attributes:
        verdict: the record counts only if this is good. None: it counts in any case.
        delivery: is set from the write to the page until `take_delivery`.
    """

    def __init__(self, draft: Draft, verdict: Verdict | None = None) -> None:
        self.has_holes = draft.has_holes
        self.draft = draft if self.has_holes else Draft(record_from(draft))
        self.verdict = None if verdict is None or verdict.poll() else verdict
        self.delivery: TailDelivery | None = None
        self._delivered = self._data = b""
        self._lock = threading.Lock()
        self._filled = None if self.has_holes else self.draft

    @property
    def needs_device(self) -> bool:
        return self.has_holes or self.verdict is not None

    def encoded(self) -> tuple[bytes, Tensor | None]:
        """Return the head, and the tail on its device. This does not wait."""
        if self.has_holes:
            return self._head_and_tail
        return self._data or encode(self.draft.record), None

    @cached_property
    def _head_and_tail(self) -> tuple[bytes, Tensor]:
        return head_and_tail(self.draft)

    def take_delivery(self) -> bytes:
        """Wait for the ticket and the tail, and return them. Their area is free afterwards."""
        with self._lock:
            if (delivery := self.delivery) is not None:
                delivery.wait()
                self._delivered, self.delivery = delivery.area[: delivery.num_bytes], None
        return self._delivered

    def counts(self) -> bool:
        """Wait for the device, and return whether the record is whole and confirmed."""
        try:
            if delivered := self.take_delivery():
                return any(delivered[:TICKET_BYTES])
            self.filled()
            return self.verdict is None or self.verdict.wait()
        except RuntimeError:  # the device has failed
            return False

    def filled(self) -> Draft:
        """Wait for the device, and return the draft with bytes in place of its holes."""
        if self._filled is None:
            head, tail = self._head_and_tail
            data = self.take_delivery()[TICKET_BYTES:] or tail.cpu().numpy().tobytes()
            draft = draft_in(head + data)
            self._filled = Draft(record_from(draft), numbers=draft.numbers)
        return self._filled

    def record(self) -> RankRecord:
        """Wait for the device, and return the record."""
        return self.filled().record

    def data(self) -> bytes:
        """Wait for the device, and return the encoded record. It is kept, because a checkpoint asks
        several times. It is one more copy of all values, so a usual step encodes its own."""
        self._data = self._data or encode(self.record())
        return self._data


class OpenSnapshot(StateSnapshot):
    """A snapshot whose `metadata` waits for the device when it is first read.

    Attributes:
        known: the metadata, without what is still in `record`.
    """

    known: Metadata
    record: OpenRecord | None

    @property
    def metadata(self) -> Metadata:
        if (record := self.record) is not None:
            known = with_numbers(self.known, record.filled().numbers)
            self.metadata = replace(known, record=record.data())
        return self.known

    @metadata.setter
    def metadata(self, metadata: Metadata) -> None:
        self.known, self.record = metadata, None


def without_waiting(snapshot: StateSnapshot) -> StateSnapshot:
    """Return a snapshot for a place to which the device copies the tensors by itself.

    Its record may be only a head. The tail is then one more tensor, until `closed_part`.
    """
    if not isinstance(snapshot, OpenSnapshot) or snapshot.record is None:
        return snapshot
    head, tail = snapshot.record.encoded()
    others = snapshot.others if tail is None else snapshot.others | {TAIL: tail}
    metadata = replace(snapshot.known, record=head)
    return dataclasses.replace(snapshot, metadata=metadata, others=others)


def closed_part(part: Part) -> Part:
    """Return the usual form of a part that was made from a result of `without_waiting`."""
    if TAIL not in part.tensors:
        return part
    draft = draft_in(part.metadata.record + part.tensors[TAIL].cpu().numpy().tobytes())
    metadata = with_numbers(part.metadata, draft.numbers)
    metadata = replace(metadata, record=encode(record_from(draft)))
    return part._replace(metadata=metadata).select(lambda name: name != TAIL)
