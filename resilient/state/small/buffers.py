"""The buffers of a module as a part of the small state of a rank.

Torch does not keep buffers equal on all ranks. DDP broadcasts them only before a forward pass, and
FSDP2 never does. So the statistics of BatchNorm, for example, differ at each commit. A rank keeps
such buffers in its record; see rank_state.py. A replacement gets all others from another rank.

Reading a buffer waits for the device, so a record has only those that may differ. The comparisons
of the ranks sort the buffers into three kinds:

* They have differed. They are in each record.
* They were written, and are still equal, as with SyncBatchNorm. They are in no record.
* They were not written, like a constant mask. After the first write to one of them, they are in the
  records until the next comparison.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection
from typing import Any

import torch
from torch import Tensor, nn

from resilient.state.fingerprint import checksums_of
from resilient.state.objects.plain import MAX_SMALL_BYTES, Fields
from resilient.torch_private.tensors import (
    is_dtensor,
    is_saved,
    module_buffers,
    submodules,
    version_of,
)

PREFIX = "buffers of "
"""This text and the name of a protected module are the name of its `ModuleBuffers`."""


class ModuleBuffers(Fields):
    """The buffers of a module. All that have the same name in their submodules are one field.

    So a field needs only one copy from the device. Its name ends with a checksum of the paths of
    the submodules, because each stage of a pipeline has other ones.
    """

    def __init__(self, module: nn.Module) -> None:
        owners: dict[str, dict[str, nn.Module]] = {}
        for path, owner in submodules(module).items():
            for name, buffer in module_buffers(owner).items():
                if buffer is not None and not is_dtensor(buffer):
                    owners.setdefault(name, {})[path] = owner
        self._places = {
            f"{name} #{zlib.crc32(' '.join(by_path).encode()):08x}": (name, [*by_path.values()])
            for name, by_path in owners.items()
        }
        self._differing: list[str] = []
        self._marks: dict[str, Any] = dict.fromkeys(self._places)  # of the unwritten fields

    def _buffers(self, field: str) -> list[Tensor]:
        """Return the buffers of a field. They are looked up, because scripts may replace them."""
        name, owners = self._places.get(field, ("", ()))
        found = (module_buffers(owner).get(name) for owner in owners)
        return [buffer for buffer in found if buffer is not None and buffer.numel()]

    def _read_marks(self) -> dict[str, Any]:
        return {
            field: [(id(buffer), version_of(buffer)) for buffer in self._buffers(field)]
            for field in self._marks
        }

    def sort(self, differing: Collection[str]) -> None:
        """Sort the fields into the three kinds, after the ranks have compared them."""
        self._differing = [field for field in self._places if field in differing]
        self._marks = {
            field: marks
            for field, marks in self._read_marks().items()
            if field not in differing and self._marks[field] in (None, marks)
        }

    def ignore_writes(self) -> None:
        """Ignore the writes since `sort`, because they have been undone."""
        self._marks = self._read_marks()

    def large_fields(self) -> dict[str, bool]:
        """Return for each field that is too large for a record whether `state_dict()` has it."""
        return {
            field: is_saved(owners[0], name)
            for field, (name, owners) in self._places.items()
            if _size(self._buffers(field)) > MAX_SMALL_BYTES
        }

    def checksums(self) -> dict[str, int]:
        """Return a checksum of each field, also of those that `read` leaves out."""
        found = {}
        for field in self._places:
            sums = checksums_of({str(i): buffer for i, buffer in enumerate(self._buffers(field))})
            found[field] = hash(tuple(sums.values()))
        return found

    def read(self) -> dict[str, Any]:
        """Return the bytes of each small field that may differ between the ranks."""
        found, is_written = {}, self._marks != self._read_marks()
        for field in [*self._differing, *self._marks] if is_written else self._differing:
            buffers = self._buffers(field)
            if 0 < _size(buffers) <= MAX_SMALL_BYTES:
                parts = [its.detach().reshape(-1).contiguous().view(torch.uint8) for its in buffers]
                data = torch.cat([part.to(parts[0].device) for part in parts])
                found[field] = data.cpu().numpy().tobytes()
        return found

    def write(self, values: dict[str, Any]) -> None:
        for field, data in values.items():
            buffers = self._buffers(field)
            if _size(buffers) != len(data):  # the rank has another stage now, for example
                continue
            flat = torch.frombuffer(bytearray(data), dtype=torch.uint8)
            for buffer, part in zip(buffers, flat.split([b.nbytes for b in buffers]), strict=True):
                buffer.detach().copy_(part.clone().view(buffer.dtype).view(buffer.shape))


def _size(buffers: list[Tensor]) -> int:
    return sum(buffer.nbytes for buffer in buffers)
