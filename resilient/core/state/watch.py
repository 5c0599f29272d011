"""The watch for writes: it finds out whether tensors still have the values of an earlier moment.

**Only the bytes show every write.** A version counter misses a write through `.data`, and a fused
kernel. A copy-on-write mark misses everybody who has taken the address before: a view of NumPy or
DLPack, a C++ extension, a CUDA graph or another process. So the watch reads each tensor on its
device, and keeps a checksum there. It waits for the device only when somebody asks.

The checksum of a tensor in host memory is a hash with 128 bits. That of a tensor on a device, and
of its copies on the host, consists of sums; see fingerprint.py.

All that follows from the names and the forms of the tensors is worked out once, in a *reading
plan*. A usual watch only collects the forms and the addresses, for which no Python code runs.
"""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import repeat
from operator import attrgetter, mod
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy
import torch
from torch import Tensor

from resilient.core import on_demand
from resilient.core.state.boxes import Span, joined
from resilient.core.state.fingerprint import WIDTH, hash_of, hashes_at, is_in_host_memory, sums_of
from resilient.core.state.snapshot import ToHost, local_of
from resilient.core.torch_private.tensors import local_tensors, unobserved

if TYPE_CHECKING:
    from resilient.core.state import sums as device_sums
else:
    device_sums = on_demand.module("resilient.core.state.sums")

_MIN_SHARED_BYTES, _MAX_THREADS = 64 << 20, 4
_HASH_BYTES, _MAX_PLANS = 16, 32
_HOST = torch.device("cpu")
_FORM: tuple[Callable[[Tensor], Any], ...] = (
    *(type, attrgetter("dtype"), attrgetter("device")),
    *(Tensor.size, Tensor.stride, Tensor.is_conj, Tensor.is_neg),
)


def addresses_of(tensors: Iterable[Tensor]) -> list[int]:
    """Return the address of each local tensor. Unlike `data_ptr`, this leaves the marks."""
    return list(map(Tensor.const_data_ptr, tensors))  # type: ignore[attr-defined]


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

    @property
    def has_plain_hash(self) -> bool:
        """Whether the checksum is a hash of the elements in row-major order."""
        return self.is_hashed and not self.order and self.end > self.start


class _ReadingPlan:
    """Says how to read any tensors with certain names and forms. It has no tensor and no address.

    Dense tensors are read at their addresses, all at once. Torch reads the others one by one.
    """

    def __init__(self, tensors: Mapping[str, Tensor], like: _ReadingPlan | None) -> None:
        self.places: dict[str, _WatchedTensor] = {}
        self._sizes: dict[torch.device, int] = {}
        self._singles: list[tuple[int, _WatchedTensor]] = []
        self._spans: dict[tuple[str, ...], list[tuple[torch.device, tuple[Span, ...]]]] = {}
        dense: dict[torch.device, list[tuple[int, int, int]]] = {}
        shapes: dict[torch.Size, torch.Size] = {}  # many tensors have the same one
        for name, index in sorted(zip(tensors, range(len(tensors)), strict=True)):
            local = local_of(tensors[name])
            order, is_hashed = _way_of(local) if like is None else like.places[name][2:4]
            device = _HOST if is_hashed else local.device
            start = end = self._sizes.get(device, 0)
            if local.numel() and local.untyped_storage().nbytes():  # a script may free the memory
                end += _HASH_BYTES if is_hashed else device_sums.sums_bytes(local.nbytes)
            shape = shapes.setdefault(local.shape, local.shape)
            place = _WatchedTensor(local.dtype, shape, order, is_hashed, device, start, end)
            self.places[name], self._sizes[device] = place, end + -end % 8
            if end > start and _is_read_at_address(local, place):
                dense.setdefault(device, []).append((index, local.nbytes, start))
            elif end > start:
                self._singles.append((index, place))
        self._hashed = numpy.array(dense.pop(_HOST, []), numpy.int64).reshape(-1, 3).T
        self._summed: list[tuple[torch.device, Sequence[int], device_sums.SumTasks]] = []
        for device, rows in dense.items():
            (indices, sizes, starts), kernel = (
                zip(*rows, strict=True),
                device_sums.kernel_of(device),
            )
            assert kernel is not None
            self._summed.append((device, indices, device_sums.SumTasks(kernel, sizes, starts)))

    def spans_without(
        self, objects: tuple[str, ...]
    ) -> list[tuple[torch.device, tuple[Span, ...]]]:
        """Return each device with checksums of other objects than these, and where they are."""
        if objects not in self._spans:
            found: dict[torch.device, list[Span]] = {}
            for name, (*_, device, start, end) in self.places.items():
                if end > start and name.partition(".")[0] not in objects:
                    found.setdefault(device, []).append((start, end + -end % 8))
            self._spans[objects] = [(device, joined(spans)) for device, spans in found.items()]
        return self._spans[objects]

    def read(
        self,
        tensors: Sequence[Tensor],
        addresses: Sequence[int],
        num_threads: int,
        hashes: Mapping[str, bytes] | None,
    ) -> dict[torch.device, Tensor]:
        """Return the bytes of all checksums of each device, in new memory; see `WriteWatch`."""
        found = {
            device: torch.zeros(size, dtype=torch.uint8, device=device)
            for device, size in self._sizes.items()
        }
        for device, indices, tasks in self._summed:
            tasks.launch(list(map(addresses.__getitem__, indices)), found[device])
        for index, place in self._singles:
            pieces = _checksum_of(tensors[index].detach(), place.order, place.is_hashed)
            torch.cat(pieces, out=found[place.device][place.start : place.end])
        unknown = self._hashed
        if hashes and unknown.size:
            unknown = self._take_hashes(hashes, found[_HOST].numpy().data)
        if unknown.size:
            self._hash(unknown, addresses, found[_HOST].numpy(), num_threads)
        return found

    def _take_hashes(self, hashes: Mapping[str, bytes], result: memoryview) -> Any:
        """Put these hashes into the result, and return the other columns of `_hashed`."""
        starts = set()
        for name, place in self.places.items():
            if name in hashes and place.has_plain_hash:
                result[place.start : place.end] = hashes[name]
                starts.add(place.start)
        return self._hashed[:, [start not in starts for start in self._hashed[2].tolist()]]

    @staticmethod
    def _hash(hashed: Any, addresses: Sequence[int], result: Any, num_threads: int) -> None:
        def hash_some(columns: Any) -> None:
            indices, sizes, starts = columns
            hashes = hashes_at(list(map(addresses.__getitem__, indices.tolist())), sizes.tolist())
            positions = starts[:, None] + numpy.arange(_HASH_BYTES)
            result[positions.ravel()] = numpy.frombuffer(hashes, numpy.uint8)

        ends = hashed[1].cumsum()
        if num_threads == 1 or ends[-1] < _MIN_SHARED_BYTES:
            hash_some(hashed)
            return
        cuts = ends.searchsorted(ends[-1] * numpy.arange(1, num_threads) // num_threads, "right")
        with ThreadPoolExecutor(num_threads) as pool:
            list(pool.map(hash_some, numpy.split(hashed, cuts, axis=1)))


_plans: dict[object, _ReadingPlan] = {}


class WriteWatch:
    """The checksums of some tensors at one moment. It keeps no tensor alive.

    A device reads its tensors in the order of its current stream. The checksums take at most 48 kB
    of its memory for each tensor.

    Attributes:
        on_devices: the bytes of all checksums of each device, on this device.
        plan: watches with the same plan have their checksums in the same places.

    Args:
        tensors: by name. Of a DTensor, the part on this rank is watched.
        like: read each tensor in the same way as this watch has done.
        may_use_cores: hash a large state in several threads, because other ranks wait for it.
            Otherwise a first reading has as many threads as torch.
        hashes: what `hashes` has returned for tensors with the same values. These are not read.
    """

    def __init__(
        self,
        tensors: Mapping[str, Tensor],
        like: WriteWatch | None = None,
        *,
        may_use_cores: bool = False,
        hashes: Mapping[str, bytes] | None = None,
    ) -> None:
        num_threads = 1 if like else torch.get_num_threads()
        num_threads = len(os.sched_getaffinity(0)) if may_use_cores else num_threads
        with unobserved():
            parts, model = local_tensors(tensors.values()), like.plan if like else None
            addresses = addresses_of(parts)
            sizes = tuple(map(torch.UntypedStorage.nbytes, map(Tensor.untyped_storage, parts)))
            forms = sizes, *[tuple(map(read, parts)) for read in _FORM]
            key = model, tuple(tensors), forms, bytes(map(mod, addresses, repeat(8)))
            if (plan := _plans.get(key)) is None:
                if len(_plans) >= _MAX_PLANS:
                    _plans.clear()
                # The key is kept for long, so its equal values become one object.
                forms = tuple(tuple(map({}.setdefault, column, column)) for column in forms)
                key = *key[:2], forms, key[3]
                plan = _plans[key] = _ReadingPlan(tensors, model)
            self.on_devices = plan.read(parts, addresses, min(num_threads, _MAX_THREADS), hashes)
        self.plan: _ReadingPlan = plan
        self._places = plan.places
        self._sums = dict(self.on_devices)
        self._to_host = ToHost()

    def __contains__(self, name: str) -> bool:
        return name in self._places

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

    def hashes(self, names: Iterable[str]) -> dict[str, bytes]:
        """Return those checksums of these tensors that the watch of a copy can take over.

        The sums of a device are left out. They are larger, and it computes them again faster than
        they could travel.
        """
        places = self._places
        return self.checksums(
            name for name in names if name in places and places[name].has_plain_hash
        )

    def digests(self, without: tuple[str, ...] = ()) -> list[Tensor]:
        """Return some bytes on each device, which replicas have in common. This does not wait.

        Args:
            without: the names of objects that only some replicas have.
        """
        found = []
        for device, spans in self.plan.spans_without(without):
            pieces = [self.on_devices[device][start:end] for start, end in spans]
            sums = torch.cat(pieces) if len(pieces) > 1 else pieces[0]
            found.append(WriteWatch({"": sums}).on_devices[device])
        return found


def _way_of(tensor: Tensor) -> tuple[tuple[int, ...], bool]:
    """Return `order` and `is_hashed`. In the order of its memory, a dense tensor needs no copy."""
    dims = () if tensor.is_contiguous() else range(tensor.ndim)
    return tuple(sorted(dims, key=tensor.stride, reverse=True)), is_in_host_memory(tensor)


def _is_read_at_address(tensor: Tensor, place: _WatchedTensor) -> bool:
    ordered = tensor.permute(place.order) if place.order else tensor
    is_plain = type(tensor) is Tensor and not (tensor.is_conj() or tensor.is_neg())
    if not (is_plain and ordered.is_contiguous()):
        return False
    if place.is_hashed:
        return tensor.is_cpu
    return addresses_of([tensor])[0] % 8 == 0 and device_sums.kernel_of(tensor.device) is not None


def _checksum_of(tensor: Tensor, order: tuple[int, ...], is_hashed: bool) -> tuple[Tensor, ...]:
    """Return the pieces of a checksum, as tensors of bytes. Sums stay on their device."""
    dense = (tensor.permute(order) if order else tensor).contiguous()
    if dense.is_conj() or dense.is_neg():
        dense = dense.resolve_conj().resolve_neg()
    if is_hashed:
        return (torch.frombuffer(bytearray(hash_of(dense.cpu())), dtype=torch.uint8),)
    data = dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)
    if len(data) < 2 * 8 * WIDTH:
        return (data,)
    words, rest = data.split_with_sizes((len(data) - len(data) % 8, len(data) % 8))
    if words.storage_offset() % 8:  # torch cannot read words there
        words = words.clone()
    return *(sums.view(torch.uint8) for sums in sums_of(words.view(torch.int64))), rest
