"""Defines `StateSnapshot`, the complete state at one committed step, and functions that copy
tensors.

A snapshot has two parts. It refers to the tensor state (parameters and optimizer state), so
creating a snapshot costs nothing. These tensors are valid until somebody writes to them; see
committed.py. The metadata (buffers, schedulers, gradient scalers, the position in the data) is
copied.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter, eq, methodcaller
from typing import Any, get_args

import torch
from torch import Tensor

from resilient.core.state.boxes import Box
from resilient.core.state.encoding import wait_if_pinned
from resilient.core.state.manifest import Entry, Kind, Metadata
from resilient.core.state.verdict import Verdict
from resilient.core.torch_private.tensors import local_tensor, local_tensors

KINDS: tuple[Kind, ...] = get_args(Kind)

Tensors = dict[str, Tensor]

MAX_DOUBLED_BYTES = 1 << 20
"""A larger buffer has only one copy, also at a provisional commit."""

_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


@dataclass
class StateSnapshot:
    """The state at one committed step, in the form in which the protected objects give and take it.

    Attributes:
        step: the number of committed steps.
        parameters, states: the parameters and the optimizer state, by reference.
        buffers: copies of the buffers of modules.
        others: copies of the tensors in the `state_dict()` of all other objects.
        entries: those that the objects have made for their tensors. `as_part` adds the rest.
    """

    step: int
    metadata: Metadata = field(default_factory=Metadata)
    parameters: Tensors = field(default_factory=dict)
    buffers: Tensors = field(default_factory=dict)
    states: Tensors = field(default_factory=dict)
    others: Tensors = field(default_factory=dict)
    entries: Mapping[str, Entry] = field(default_factory=dict)

    def of_kind(self, kind: Kind) -> Tensors:
        tensors: Tensors = getattr(self, kind)
        return tensors

    def tensors(self) -> Tensors:
        """Return the tensors of all kinds."""
        return {**self.parameters, **self.buffers, **self.states, **self.others}


def narrow(tensor: Tensor, box: Box) -> Tensor:
    """Return a view of a box in a tensor."""
    for dim, (start, stop) in enumerate(box):
        if stop - start != tensor.shape[dim]:
            tensor = tensor.narrow(dim, start, stop - start)
    return tensor


def local_of(tensor: Tensor) -> Tensor:
    """Return the part of a DTensor that this rank has, or the whole of any other tensor.

    The result has the same memory, but no autograd history. This also works after the mesh of the
    DTensor is gone.
    """
    local: Tensor = local_tensor(tensor)
    return local.detach()


def on_device(tensor: Tensor, kind: str) -> Tensor:
    """Return a restored tensor on the current device, if it was on a device of this type."""
    if kind == "cpu" or not torch.accelerator.is_available():
        return tensor
    return tensor.to(torch.accelerator.current_accelerator())


class ToHost:
    """Copies tensors from devices to host memory.

    Each device copies on a separate stream, while it continues to compute. Copies to pinned memory
    take no CPU time. The other streams of a device must not write to a source before
    `wait_for_copies`. Nobody may read a copy before `wait`.
    """

    def __init__(self) -> None:
        self._pending: list[tuple[torch.Event, list[Tensor]]] = []

    def start(self, pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
        """Start to copy. Tensors on the CPU are copied before this returns.

        Args:
            pairs: (copy, source) for each tensor. A device copies after the work that is already
                queued on its current stream.
        """
        by_device: dict[torch.device, list[tuple[Tensor, Tensor]]] = {}
        for copy, source in pairs:
            by_device.setdefault(source.device, []).append((copy, source))
        with torch.no_grad():
            for device, some in by_device.items():
                if device.type == "cpu":
                    for copy, source in some:
                        copy.copy_(source)
                    continue
                stream = _stream_of(device)
                stream.wait_stream(torch.accelerator.current_stream(device))
                with stream:
                    for copy, source in some:
                        copy.copy_(source, non_blocking=True)
                # Keep the sources alive, so that their memory is not reused during the copy.
                sources = [source for _, source in some]
                self._pending.append((stream.record_event(), sources))

    def wait_for_copies(self) -> None:
        """Make the current stream of each device wait for the pending copies, so that the sources
        may be modified. This does not block the CPU thread."""
        for event, sources in self._pending:
            torch.accelerator.current_stream(sources[0].device).wait_event(event)

    def wait(self) -> None:
        """Block until all copies are complete."""
        for event, _ in self._pending:
            event.synchronize()
        self._pending = []


_streams: dict[torch.device, torch.Stream] = {}


def _stream_of(device: torch.device) -> torch.Stream:
    """Return the stream on which a device copies to host memory."""
    if device not in _streams:
        _streams[device] = torch.Stream(device)
    return _streams[device]


def same_bits(a: Tensor, b: Tensor) -> bool:
    """Return whether two tensors are equal bit by bit. Unlike in `torch.equal`, a NaN is equal to
    itself."""
    a, b = (local_of(t).contiguous().view(-1).view(torch.uint8) for t in (a, b))
    if a.device != b.device:  # Lightning, for example, moves the model to the CPU at its end
        a, b = a.cpu(), b.cpu()
    # `torch.equal` takes the same time for an element of any size, so compare long words.
    positions = len(a) | len(b) | int(a.storage_offset()) | int(b.storage_offset())
    word = torch.int64 if positions % 8 == 0 else torch.int32 if positions % 4 == 0 else torch.uint8
    return torch.equal(a.view(word), b.view(word))


class BufferCopies:
    """Copies of the buffers at the last commit. Each commit uses the same memory again.

    Each commit copies every buffer, also a constant one. To know that it is unchanged, the commit
    would have to read it anyway, and to wait for the device; see watch.py.

    A provisional commit must keep the copies of the commit before. Small buffers have a second set
    for this. A full GPU has no room for that of a large one, so its copy is gated like an update.
    """

    def __init__(self) -> None:
        self._forms: list[Any] = []  # of the last sources
        self._sets = [_CopySet({})]  # the newest one first

    def take(
        self, tensors: Tensors, verdict: Verdict | None = None, *, is_apart: bool = False
    ) -> Tensors:
        """Return copies of the buffers. Python loops over small ones only if a form has changed.

        Args:
            verdict: if it is bad, the last result stays valid, and this one is not.
            is_apart: the last result stays valid, and no later call overwrites this one.
        """
        wait_if_pinned(filter(attrgetter("is_cpu"), tensors.values()))
        if is_apart:
            return {key: local_of(tensor).clone() for key, tensor in tensors.items()}
        sources = local_tensors(tensors.values())
        forms = _forms_of(tensors, sources)
        if len(sources) != len(self._forms) or not all(map(eq, forms, self._forms)):
            self._allocate(tensors, sources)
        if verdict is not None:
            if len(self._sets) == 1:
                self._sets.append(self._sets[0].doubled())
            self._sets.reverse()
        if sources:
            self._sets[0].fill(sources, verdict)
        return dict(self._sets[0].copies)

    @torch.inference_mode(False)  # a section may commit in this mode, and later commits write here
    def _allocate(self, tensors: Tensors, sources: list[Tensor]) -> None:
        forms = list(_forms_of(tensors, sources))
        # Memory that does not fit any more is freed first.
        kept = {key: self._sets[0].copies[key] for key, *_ in {*forms}.intersection(self._forms)}
        self._forms, self._sets = [], [_CopySet({})]
        pairs = zip(tensors, sources, strict=True)
        copies = {key: kept[key] if key in kept else new.detach().clone() for key, new in pairs}
        self._forms, self._sets = forms, [_CopySet(copies)]


class _CopySet:
    """The memory for one copy of each buffer."""

    def __init__(self, copies: Tensors) -> None:
        self.copies = copies
        self._large: dict[str, int] = {}  # their positions
        # On a device, one kernel copies many tensors, if they have the same type.
        self._groups: dict[tuple[torch.device, torch.dtype], tuple[list[Tensor], list[int]]] = {}
        for position, (key, copy) in enumerate(copies.items()):
            if copy.numel() * copy.element_size() > MAX_DOUBLED_BYTES:
                self._large[key] = position
            else:
                group, positions = self._groups.setdefault((copy.device, copy.dtype), ([], []))
                group.append(copy)
                positions.append(position)

    @torch.inference_mode(False)
    def doubled(self) -> _CopySet:
        """Return a set that shares only the large copies with this one."""
        copies = self.copies.items()
        return _CopySet({key: old if key in self._large else old.clone() for key, old in copies})

    def fill(self, sources: list[Tensor], verdict: Verdict | None) -> None:
        with torch.no_grad():
            for group, positions in self._groups.values():
                torch._foreach_copy_(group, list(map(sources.__getitem__, positions)))
            for key, position in self._large.items():
                _copy_if_good(self.copies[key], sources[position], verdict)


def _copy_if_good(copy: Tensor, source: Tensor, verdict: Verdict | None) -> None:
    """Copy a tensor unless the verdict is bad. A plain tensor on its device needs no wait."""
    is_plain = type(copy) is Tensor and copy.layout is torch.strided
    is_plain &= not (copy.is_quantized or source.is_conj() or source.is_neg())
    if verdict is not None and is_plain and copy.device == verdict.on_device.device:
        bits = copy.view(_INTEGERS.get(copy.element_size(), copy.dtype))  # `where` lacks some types
        torch.where(verdict.on_device.bool(), source.view(bits.dtype), bits, out=bits)
    elif verdict is None or verdict.wait():
        copy.copy_(source)


def _forms_of(tensors: Tensors, sources: list[Tensor]) -> Iterator[Any]:
    """Yield the key, the form and the strides of each source."""
    forms = map(attrgetter("shape", "dtype", "device"), sources)
    return zip(tensors, forms, map(methodcaller("stride"), sources), strict=True)
