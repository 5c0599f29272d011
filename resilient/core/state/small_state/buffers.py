"""The buffers of a module as a part of the small state of a rank.

Torch does not keep buffers equal on all ranks. DDP broadcasts them only before a forward pass, and
FSDP2 never does. So the statistics of BatchNorm, for example, differ at each checkpoint. A rank
keeps such buffers in its record; see rank_state.py. A replacement gets all others from a peer.

Each rank stores and sends its record, so it leaves out a *constant* buffer, such as a mask.
Such a buffer has been equal on all ranks and unchanged since their first comparison. Its first
change may happen on some ranks only. Their records then also have the old value, for the ranks that
have not changed it.
"""

import zlib
from collections.abc import Collection, Iterable, Mapping
from operator import attrgetter, methodcaller
from typing import Any

import torch
from torch import Tensor, nn

from resilient.core.state.encoding import contents_of, encode, wait_if_pinned
from resilient.core.state.fingerprint import checksums_of
from resilient.core.state.objects.plain import MAX_SMALL_BYTES, Fields
from resilient.core.state.snapshot import Tensors
from resilient.core.torch_private.tensors import is_dtensor, module_buffers, submodules

PREFIX = "buffers of "
"""This text and the name of a protected module are the name of its `ModuleBuffers`."""

_OLD = " before"  # ends the name of the old value of a field that was constant


class ModuleBuffers(Fields):
    """The buffers of a module. All that have the same name in their submodules are one field.

    So a field needs only one kernel. Its name ends with a checksum of the paths of the submodules,
    because each stage of a pipeline has other ones.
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
        self._is_sorted = False
        self._large: list[str] = []  # the fields that the last call of `encoded` has left out

    def _buffers(self, field: str) -> list[Tensor]:
        """Return the buffers of a field. They are looked up, because scripts may replace them."""
        name, owners = self._places.get(field, ("", ()))
        found = map(methodcaller("get", name), map(module_buffers, owners))
        return list(filter(torch.numel, [buffer for buffer in found if buffer is not None]))

    def _by_name(self, fields: Iterable[str]) -> Tensors:
        """Return the buffers of these fields. Each name ends with its field."""
        return {
            f"{index} {field}": buffer
            for field in fields
            for index, buffer in enumerate(self._buffers(field))
        }

    def _read_small(self, fields: Iterable[str]) -> dict[str, bytes]:
        """Return the bytes of those of these fields that are neither empty nor large."""
        found = {field: self._buffers(field) for field in fields}
        small = {
            f: _joined(some) for f, some in found.items() if 0 < _size(some) <= MAX_SMALL_BYTES
        }
        return dict(zip(small, contents_of(small.values()), strict=True))

    def sort(self, differing: Collection[str]) -> None:
        """Find the constant fields, after the ranks have compared them. This waits."""
        fields = self._constants if self._is_sorted else self._places
        now = self._read_small([field for field in fields if field not in differing])
        self._constants = {
            field: content
            for field, content in now.items()
            if not self._is_sorted or content == self._constants[field]
        }
        self._is_sorted = True

    def large_fields(self) -> list[str]:
        """Return the fields that were too large for the last record."""
        return self._large

    def large(self) -> Tensors:
        """Return the buffers of the `large_fields`."""
        return self._by_name(self._large)

    def checksums(self) -> dict[str, int]:
        """Return a checksum of each field, also of those that `encoded` leaves out."""
        found = {}
        for field in self._places:
            sums = checksums_of({str(i): buffer for i, buffer in enumerate(self._buffers(field))})
            found[field] = hash(tuple(sums.values()))
        return found

    def read(self) -> dict[str, Any]:
        """Return nothing, because these fields need no conversion; see `encoded`."""
        return {}

    def encoded(self) -> dict[str, bytes]:
        """Return each small field that may differ between the ranks, as `dump` encodes bytes."""
        small = self._read_small(self._places)
        values: dict[str, bytes] = {}
        self._large = [f for f in self._places if f not in small and self._buffers(f)]
        for field in self._places:
            now, old = small.get(field), self._constants.get(field)
            if now != old:
                found = {field + _OLD: old, field: now}
                values |= {key: encode([data, []]) for key, data in found.items() if data}
        return values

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


def _joined(buffers: list[Tensor]) -> Tensor:
    """Return one tensor with the bytes of these buffers."""
    kinds = set(map(attrgetter("dtype", "device", "ndim"), buffers))
    if len(kinds) > 1 or buffers[0].is_cpu:
        wait_if_pinned(buffers)
    if len(kinds) > 1:
        parts = [b.detach().reshape(-1).contiguous().view(torch.uint8) for b in buffers]
        buffers = [part.to(parts[0].device) for part in parts]
    if buffers[0].ndim > 1:
        buffers = list(map(torch.flatten, buffers))
    return (torch.cat if buffers[0].ndim else torch.stack)(buffers)


def _size(buffers: list[Tensor]) -> int:
    return sum(map(attrgetter("nbytes"), buffers))
