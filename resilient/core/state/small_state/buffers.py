"""The buffers of a module as a part of the small state of a rank.

Torch does not keep buffers equal on all ranks. DDP broadcasts them only before a forward pass, and
FSDP2 never does. So the statistics of BatchNorm, for example, differ at each commit. A rank keeps
such buffers in its record; see rank_state.py. A replacement gets all others from another rank.

A record is written and sent in each step, so it leaves out a *constant* buffer, such as a mask.
Such a buffer has been equal on all ranks and unchanged since their first comparison. Its first
change may happen on some ranks only. Their records then also have the old value, for the ranks that
have not changed it. The host cannot know of a change on a device. So there, the tail on the page
has both values, and the reader compares them; see record.py.
"""

import zlib
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from operator import attrgetter, getitem, methodcaller
from typing import Any

import torch
from torch import Tensor, nn

from resilient.core.state.encoding import bytes_or_hole, wait_if_pinned
from resilient.core.state.fingerprint import checksums_of
from resilient.core.state.objects.plain import MAX_SMALL_BYTES, Fields
from resilient.core.state.small_state.record import OpenValue, OpenValues, closed_values
from resilient.core.state.snapshot import Tensors
from resilient.core.torch_private.tensors import is_dtensor, module_buffers, submodules

PREFIX = "buffers of "
"""This text and the name of a protected module are the name of its `ModuleBuffers`."""

_OLD = " before"  # ends the name of the old value of a field that was constant
_SIGNS_OF_MEMORY: Any = methodcaller("const_data_ptr"), attrgetter("nbytes"), Tensor.is_contiguous


class _ByteViews:
    """Views of the small and contiguous fields on the current GPU, which one call copies.

    They keep their memory alive, so no other buffer can get one of their addresses.
    """

    def __init__(self, fields: Mapping[str, list[Tensor]]) -> None:
        gpu = torch.cuda.current_device()
        self._sizes = {
            field: size
            for field, buffers in fields.items()
            if 0 < (size := _size(buffers)) <= MAX_SMALL_BYTES
            and all(b.get_device() == gpu and b.is_contiguous() for b in buffers)
            and not any(b.is_conj() or b.is_neg() for b in buffers)
        }
        flat = (b.detach().as_strided((b.numel(),), (1,)) for f in self._sizes for b in fields[f])
        self._views = [buffer.view(torch.uint8) for buffer in flat]

    def read(self) -> dict[str, Tensor]:
        """Return a hole for each field."""
        sizes = list(self._sizes.values())
        holes = torch.cat(self._views).split_with_sizes(sizes) if sizes else ()
        return dict(zip(self._sizes, holes, strict=True))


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
        self._constants: dict[str, bytes | Tensor] = {}  # the values of the constant fields
        self._is_sorted = False
        self._large: list[str] = []  # the fields that the last call of `encoded` has left out
        self._names = [name for name, some in self._places.values() for _ in some]
        self._owners = [owner for _, some in self._places.values() for owner in some]
        self._memory: list[Any] = []  # the last result of `_find_memory`
        self._views: _ByteViews | None = None  # of this memory

    def _find_memory(self) -> list[Any]:
        """Return where the bytes of all buffers are, or nothing if a buffer is unusual."""
        with suppress(KeyError, RuntimeError):  # a buffer is deleted, or is sparse
            found: list[Any] = list(map(getitem, map(module_buffers, self._owners), self._names))
            if set(map(type, found)) == {Tensor} and any(map(attrgetter("is_cuda"), found)):
                return [list(map(sign, found)) for sign in _SIGNS_OF_MEMORY]
        return []

    def _read_at_once(self) -> dict[str, Tensor]:
        """Return the holes of the usual fields, if the script leaves all buffers in place."""
        before, self._memory = self._memory, self._find_memory()
        if not before or before != self._memory:
            self._views = None
            return {}
        self._views = self._views or _ByteViews({f: self._buffers(f) for f in self._places})
        return self._views.read()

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

    def sort(self, differing: Collection[str]) -> None:
        """Find the constant fields, after the ranks have compared them. This waits."""
        fields = self._constants if self._is_sorted else self._places
        now = {f: _content_of(self._buffers(f)) for f in fields if f not in differing}
        self._constants = {
            field: content
            for field, content in now.items()
            if len(content)
            and (not self._is_sorted or _on_host(content) == _on_host(self._constants[field]))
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

    def encoded(self) -> OpenValues:
        """Return each small field that may differ between the ranks, as `dump` encodes bytes."""
        values: OpenValues = {}
        self._large, holes = [], self._read_at_once()
        for field in self._places:
            buffers = [] if field in holes else self._buffers(field)
            now = holes[field] if field in holes else _content_of(buffers)
            old = self._constants.get(field)
            only_if = None if old is None else (old, now)
            found: OpenValues = {} if old is None else {field + _OLD: OpenValue([old, []], only_if)}
            if field in holes or len(now):
                found[field] = OpenValue([now, []], only_if)
            elif buffers:
                self._large.append(field)
            has_holes = isinstance(now, Tensor) or isinstance(old, Tensor)
            values.update(found if has_holes else closed_values(found))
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


def _content_of(buffers: list[Tensor]) -> bytes | Tensor:
    """Return `bytes_or_hole` for the buffers of a field, or b"" if they are large."""
    if not 0 < _size(buffers) <= MAX_SMALL_BYTES:
        return b""
    kinds = set(map(attrgetter("dtype", "device", "ndim"), buffers))
    if len(kinds) > 1 or buffers[0].is_cpu:
        wait_if_pinned(buffers)
    if len(kinds) > 1:
        parts = [b.detach().reshape(-1).contiguous().view(torch.uint8) for b in buffers]
        buffers = [part.to(parts[0].device) for part in parts]
    if buffers[0].ndim > 1:
        buffers = list(map(torch.flatten, buffers))
    return bytes_or_hole((torch.cat if buffers[0].ndim else torch.stack)(buffers).detach())


def _on_host(content: bytes | Tensor) -> bytes:
    return content if isinstance(content, bytes) else content.cpu().numpy().tobytes()


def _size(buffers: list[Tensor]) -> int:
    return sum(map(attrgetter("nbytes"), buffers))
