"""Defines `StateSnapshot`, the complete state at one committed step, and functions that copy
tensors.

A snapshot has two parts. It refers to the tensor state (parameters and optimizer state), so
creating a snapshot costs nothing. These tensors are valid until somebody writes to them, which
their version counters show. The metadata (buffers, schedulers, gradient scalers, the position in
the data) is copied.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import get_args

import torch
from torch import Tensor

from resilient.state.boxes import Box
from resilient.state.manifest import Entry, Kind, Metadata
from resilient.torch_private.tensors import local_tensor, version_of

KINDS: tuple[Kind, ...] = get_args(Kind)

Tensors = dict[str, Tensor]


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


def versions_of(tensors: Iterable[Tensor]) -> list[int]:
    """Return the version counters of the tensors, with which autograd counts in-place writes. Fused
    optimizers do not increase them, so the hooks of the optimizers are needed, too."""
    return list(map(version_of, tensors))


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

    A large buffer that nobody changes, such as a causal mask, is copied only once.
    The version counter shows whether a buffer was changed, with two exceptions. Batch
    norm kernels do not increase it, so `always` names their buffers. Nor does a write through
    `.data`, with which some quantizers update their codebook. So all bits of a buffer are compared
    in the first steps, and a few of them at each later commit. If they differ, the buffer is copied
    at each commit from then on.
    """

    SMALL_BYTES = 1 << 16
    NUM_COMPARED = 64

    def __init__(self) -> None:
        self._copies: list[Tensor] = []  # of the buffers that change
        self._layout: list[tuple[object, ...]] = []
        self._static: dict[str, tuple[Tensor, int, Tensor]] = {}  # tensor, its version, the copy
        self._changed_silently: set[str] = set()  # without increasing the version counter

    def take(
        self,
        step: int,
        tensors: Tensors,
        always: set[str],
        *,
        compare: bool,
        is_apart: bool = False,
    ) -> Tensors:
        """Copy the buffers at a step.

        Args:
            always: keys of buffers that are copied even if their version counter is the same.
            compare: compare all bits of a buffer that seems to be unchanged, instead of a few.
            is_apart: the last result stays valid, and no later call overwrites this one.
        """
        moving: list[str] = []
        copies: Tensors = {}
        for key in self._static.keys() - tensors.keys():
            del self._static[key]
        if not tensors:
            return copies
        for key, tensor in tensors.items():
            small = tensor.nbytes <= self.SMALL_BYTES
            if small or key in always or key in self._changed_silently:
                moving.append(key)
                continue
            seen, version, copy = self._static.get(key, (None, -1, tensor))
            if seen is tensor and version == version_of(tensor):
                if self._differs(step, tensor, copy, compare):
                    self._changed_silently.add(key)
                    self._static.pop(key)
                    moving.append(key)
                    continue
            else:
                copy = local_of(tensor).clone()
                self._static[key] = (tensor, version_of(tensor), copy)
            copies[key] = copy
        sources = [local_of(tensors[key]) for key in moving]
        taken = [its.clone() for its in sources] if is_apart else self._copy_all(sources)
        copies.update(zip(moving, taken, strict=True))
        return copies

    def _copy_all(self, tensors: list[Tensor]) -> list[Tensor]:
        """Copy the tensors into the memory of the last call, if their shapes are the same."""
        layout: list[tuple[object, ...]] = [
            (t.shape, t.dtype, t.device, t.stride()) for t in tensors
        ]
        if layout != self._layout:
            self._copies = []  # free the old memory first
            self._copies, self._layout = [t.clone() for t in tensors], layout
        elif tensors:
            torch._foreach_copy_(self._copies, tensors)
        return self._copies

    def _differs(self, step: int, tensor: Tensor, copy: Tensor, compare: bool) -> bool:
        """Return whether a buffer differs from its copy, although its version counter is the
        same."""
        if compare:
            return local_of(tensor).shape != copy.shape or not same_bits(tensor, copy)
        tensor = local_of(tensor)
        if tensor.device.type != "cpu" or not tensor.is_contiguous():
            return False  # the comparison would have to wait for the device
        stride = max(1, tensor.numel() // self.NUM_COMPARED)
        start = step * 7919 % stride
        mine, kept = (t.detach().view(-1)[start::stride] for t in (tensor, copy))
        return not same_bits(mine, kept)
