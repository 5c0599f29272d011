"""The watch for writes: it finds out whether tensors still have the values of an earlier moment.

**Only the bytes show every write.** A version counter misses a write through `.data`, and a fused
kernel. A copy-on-write mark misses everybody who has taken the address before: a view of NumPy or
DLPack, a C++ extension, a CUDA graph or another process. So the watch reads each tensor on its
device, and keeps a checksum there. It waits for the device only when somebody asks.

The checksum of a tensor in host memory is a hash with 128 bits. That of a tensor on a device, and
of its copies on the host, consists of sums; see fingerprint.py.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import torch
from torch import Tensor

from resilient.state.fingerprint import WIDTH, hash_of, is_in_host_memory, sums_of
from resilient.state.snapshot import ToHost, local_of

_MIN_SHARED_BYTES, _MAX_THREADS = 256 << 20, 4


class _WatchedTensor(NamedTuple):
    """The form of a watched tensor, and the place of its checksum.

    Attributes:
        order: its dimensions in the order in which they were read, or () for the usual one.
        is_hashed: its checksum is a hash, and not sums.
    """

    dtype: torch.dtype
    shape: torch.Size
    order: tuple[int, ...]
    is_hashed: bool
    device: torch.device
    start: int
    end: int


class WriteWatch:
    """The checksums of some tensors at one moment. It keeps no tensor alive.

    A device reads its tensors in the order of its current stream. The checksums take at most 48 kB
    of its memory for each tensor.

    Attributes:
        on_devices: the bytes of all checksums of each device, on this device; see `place_of`.

    Args:
        tensors: by name. Of a DTensor, the part on this rank is watched.
        like: read each tensor in the same way as this watch has done.
        may_use_cores: hash a large state in several threads, because other ranks wait for it.
    """

    def __init__(
        self,
        tensors: Mapping[str, Tensor],
        like: WriteWatch | None = None,
        *,
        may_use_cores: bool = False,
    ) -> None:
        self._places: dict[str, _WatchedTensor] = {}
        pieces: dict[torch.device, list[Tensor]] = {}
        ends: dict[torch.device, int] = {}
        parts = {name: local_of(tensors[name]) for name in sorted(tensors)}
        ways = {k: _way_of(parts[k]) if like is None else like._places[k][2:4] for k in parts}
        hashes = _hash_in_threads(parts, ways) if may_use_cores else {}
        for name, local in parts.items():
            checksum = hashes.get(name) or _checksum_of(local, *ways[name])
            device = checksum[0].device
            pieces.setdefault(device, []).extend(checksum)
            start = ends.get(device, 0)
            end = ends[device] = start + sum(map(Tensor.numel, checksum))
            self._places[name] = _WatchedTensor(
                local.dtype, local.shape, *ways[name], device, start, end
            )
        self.on_devices = {device: torch.cat(some) for device, some in pieces.items()}
        self._sums = dict(self.on_devices)
        self._to_host = ToHost()

    def __contains__(self, name: str) -> bool:
        return name in self._places

    def place_of(self, name: str, tensor: Tensor) -> tuple[int, int] | None:
        """Return the start and the end of a checksum in `on_devices`, if a new watch would read
        this tensor in the same way as this watch has read its namesake."""
        local = local_of(tensor)
        place, form = self._places.get(name), (local.dtype, local.shape, *_way_of(local))
        return place[-2:] if place and place[:5] == (*form, local.device) else None

    def written(self, tensors: Mapping[str, Tensor], *, may_use_cores: bool = False) -> set[str]:
        """Return the names of those tensors that do not have the bits of their watched namesakes.

        They may be copies, with other strides and on another device. This reads each of them, and
        waits for the devices.
        """
        if not tensors:
            return set()
        alike = {name: tensor for name, tensor in tensors.items() if self._has_form(name, tensor)}
        watch = WriteWatch(alike, self, may_use_cores=may_use_cores)
        others = tensors.keys() - alike.keys()
        if watch._places == self._places and all(
            torch.equal(sums, self.on_devices[device]) for device, sums in watch.on_devices.items()
        ):
            return others  # usually, no checksum has to leave its device
        now, before = watch.checksums(), self.checksums(alike)
        return others | {name for name in alike if now[name] != before[name]}

    def _has_form(self, name: str, tensor: Tensor) -> bool:
        place, local = self._places.get(name), local_of(tensor)
        return place is not None and (place.dtype, place.shape) == (local.dtype, local.shape)

    def fetch(self) -> None:
        """Begin to copy the checksums to the host, so that another thread can call `written`.

        That thread then need not wait for the later work of the device.
        """
        pairs = {
            device: (torch.empty_like(sums, device="cpu", pin_memory=True), sums)
            for device, sums in self._sums.items()
            if not sums.is_cpu
        }
        self._to_host.start(list(pairs.values()))
        self._sums |= {device: copy for device, (copy, _) in pairs.items()}

    def checksums(self, names: Iterable[str] | None = None) -> dict[str, bytes]:
        """Return the checksums of these tensors, or of all. This waits for their devices."""
        places = self._places if names is None else {name: self._places[name] for name in names}
        devices = {place.device for place in places.values()}
        if any(device.type != "cpu" for device in devices):
            self.fetch()
            self._to_host.wait()
        data = {device: self._sums[device].numpy().tobytes() for device in devices}
        return {name: data[device][start:end] for name, (*_, device, start, end) in places.items()}

    def digests(self) -> list[Tensor]:
        """Return some bytes on each device, which replicas have in common. This does not wait."""
        return [torch.cat(_checksum_of(sums, *_way_of(sums))) for sums in self.on_devices.values()]

    def digest(self) -> bytes:
        """Return all bytes of `digests`. This waits for the devices."""
        return b"".join(piece.cpu().numpy().tobytes() for piece in self.digests())


def _way_of(tensor: Tensor) -> tuple[tuple[int, ...], bool]:
    """Return `order` and `is_hashed`. In the order of its memory, a dense tensor needs no copy."""
    dims = () if tensor.is_contiguous() else range(tensor.ndim)
    return tuple(sorted(dims, key=tensor.stride, reverse=True)), is_in_host_memory(tensor)


def _hash_in_threads(
    tensors: Mapping[str, Tensor], ways: Mapping[str, tuple[tuple[int, ...], bool]]
) -> dict[str, tuple[Tensor, ...]]:
    """Return the checksums of the large tensors in host memory, or nothing if there are few."""
    names = [k for k, t in tensors.items() if t.is_cpu and ways[k][1] and t.nbytes >= 1 << 20]
    if sum(tensors[name].nbytes for name in names) < _MIN_SHARED_BYTES:
        return {}
    with ThreadPoolExecutor(min(_MAX_THREADS, len(os.sched_getaffinity(0)))) as pool:
        return dict(pool.map(lambda k: (k, _checksum_of(tensors[k], *ways[k])), names))


def _checksum_of(tensor: Tensor, order: tuple[int, ...], is_hashed: bool) -> tuple[Tensor, ...]:
    """Return the pieces of a checksum, as tensors of bytes. Sums stay on their device."""
    if not tensor.numel() or not tensor.untyped_storage().nbytes():  # a script may free the memory
        return (tensor.new_empty(0, dtype=torch.uint8),)
    dense = (tensor.permute(order) if order else tensor).contiguous()
    if dense.is_conj() or dense.is_neg():
        dense = dense.resolve_conj().resolve_neg()
    if is_hashed:
        return (torch.frombuffer(bytearray(hash_of(dense.cpu())), dtype=torch.uint8),)
    data = dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)
    if len(data) < 2 * 8 * WIDTH:
        return (data,)
    words, rest = data.split_with_sizes((len(data) - len(data) % 8, len(data) % 8))
    if is_copied := words.storage_offset() % 8:  # torch cannot read words there
        words = words.clone()
    pieces = *(sums.view(torch.uint8) for sums in sums_of(words.view(torch.int64))), rest
    # A view would keep a temporary copy of the whole tensor alive.
    return pieces if dense is tensor and not is_copied else (torch.cat(pieces),)
