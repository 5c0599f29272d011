"""The buffers of a module as a part of the small state of a rank.

Torch does not keep buffers equal on all ranks. DDP broadcasts them only before a forward pass, and
FSDP2 never does. So the statistics of BatchNorm, for example, differ at each commit. A rank keeps
such buffers in its record; see rank_state.py. A replacement gets all others from another rank.

A record is written and sent in each step, so it leaves out a *constant* buffer, such as a mask.
Such a buffer has been equal on all ranks and unchanged since their first comparison. A `WriteWatch`
shows its first change, which may happen on some ranks only. Their records then also have the old
value, for the ranks that have not changed it.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from resilient.state.fingerprint import checksums_of
from resilient.state.objects.plain import MAX_SMALL_BYTES, Fields
from resilient.state.snapshot import Tensors
from resilient.state.watch import WriteWatch
from resilient.torch_private.tensors import is_dtensor, module_buffers, submodules

PREFIX = "buffers of "
"""This text and the name of a protected module are the name of its `ModuleBuffers`."""

_OLD = " before"  # ends the name of the old value of a field that was constant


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
        self._constants: dict[str, bytes] = {}  # the values of the constant fields
        self._watch: WriteWatch | None = None  # of these fields, from the first comparison on

    def _buffers(self, field: str) -> list[Tensor]:
        """Return the buffers of a field. They are looked up, because scripts may replace them."""
        name, owners = self._places.get(field, ("", ()))
        found = (module_buffers(owner).get(name) for owner in owners)
        return [buffer for buffer in found if buffer is not None and buffer.numel()]

    def _by_name(self, fields: Iterable[str]) -> Tensors:
        """Return the buffers of these fields. Each name ends with its field."""
        return {
            f"{index} {field}": buffer
            for field in fields
            for index, buffer in enumerate(self._buffers(field))
        }

    def _changed(self) -> set[str]:
        """Return the constant fields that have other values now. This waits for the device."""
        written = self._watch.written(self._by_name(self._constants)) if self._watch else ()
        return {name.partition(" ")[2] for name in written}

    def sort(self, differing: Collection[str]) -> None:
        """Find the constant fields, after the ranks have compared them."""
        if self._watch is None:
            self._constants = self._bytes_of(self._places)
        for field in self._changed().union(differing):
            self._constants.pop(field, None)
        self._watch = WriteWatch(self._by_name(self._constants))

    def large_fields(self) -> list[str]:
        """Return the fields that are too large for a record."""
        return [field for field in self._places if _size(self._buffers(field)) > MAX_SMALL_BYTES]

    def large(self) -> Tensors:
        """Return the buffers of the `large_fields`."""
        return self._by_name(self.large_fields())

    def checksums(self) -> dict[str, int]:
        """Return a checksum of each field, also of those that `read` leaves out."""
        found = {}
        for field in self._places:
            sums = checksums_of({str(i): buffer for i, buffer in enumerate(self._buffers(field))})
            found[field] = hash(tuple(sums.values()))
        return found

    def read(self) -> dict[str, Any]:
        """Return the bytes of each small field that may differ between the ranks."""
        changed = self._changed()
        fields = (f for f in self._places if f in changed or f not in self._constants)
        return self._bytes_of(fields) | {f + _OLD: self._constants[f] for f in sorted(changed)}

    def _bytes_of(self, fields: Iterable[str]) -> dict[str, bytes]:
        """Return the bytes of those fields that are small."""
        found = {}
        for field in fields:
            buffers = self._buffers(field)
            if 0 < _size(buffers) <= MAX_SMALL_BYTES:
                parts = [b.detach().reshape(-1).contiguous().view(torch.uint8) for b in buffers]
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


def old_values_in(values: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the values that a rank has, if a record of another rank has these changes alone."""
    buffers = (key for key in values if key.startswith(PREFIX) and key.endswith(_OLD))
    return {key.removesuffix(_OLD): values[key] for key in buffers}


def _size(buffers: list[Tensor]) -> int:
    return sum(buffer.nbytes for buffer in buffers)
