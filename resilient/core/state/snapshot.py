"""Defines `StateSnapshot`, the complete state after one step, and functions that copy
tensors.

A snapshot has two parts. It refers to the tensor state (parameters and optimizer state), so
creating a snapshot costs nothing. These tensors are valid until somebody writes to them; see
checkpoint_state.py. The metadata (buffers, schedulers, gradient scalers, the position in the data)
is copied.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, get_args

import torch
from torch import Tensor

from resilient.core.state.boxes import Box
from resilient.core.state.encoding import wait_if_pinned
from resilient.core.state.manifest import Entry, Kind, Metadata
from resilient.core.torch_private.tensors import local_tensor, local_tensors

KINDS: tuple[Kind, ...] = get_args(Kind)

Tensors = dict[str, Tensor]


@dataclass
class StateSnapshot:
    """The state after one step, in the form in which the protected objects give and take it.

    Attributes:
        step: the number of steps.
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
    """Copies of the buffers, which a forward pass may change while a checkpoint is written.

    Each call uses the same memory again, because a full GPU has no room for a second set.
    """

    def __init__(self) -> None:
        self._copies: Tensors = {}
        self._forms: dict[str, Any] = {}  # of their sources

    def take(self, tensors: Tensors, *, is_apart: bool = False) -> Tensors:
        """Return copies of the buffers.

        Args:
            is_apart: the last result stays valid, and no later call overwrites this one.
        """
        wait_if_pinned(filter(attrgetter("is_cpu"), tensors.values()))
        if is_apart:
            return {key: local_of(tensor).clone() for key, tensor in tensors.items()}
        sources = dict(zip(tensors, local_tensors(tensors.values()), strict=True))
        forms = {key: (t.shape, t.dtype, t.device, t.stride()) for key, t in sources.items()}
        if forms != self._forms:
            self._allocate(sources, forms)
        # On a device, one kernel copies many tensors, if they have the same type.
        groups: dict[Any, list[str]] = {}
        for key, (_, dtype, device, _) in forms.items():
            groups.setdefault((dtype, device), []).append(key)
        with torch.no_grad():
            for keys in groups.values():
                torch._foreach_copy_([self._copies[k] for k in keys], [sources[k] for k in keys])
        return {key: self._copies[key] for key in sources}

    @torch.inference_mode(False)  # a section may run in this mode, and later calls write here
    def _allocate(self, sources: Tensors, forms: dict[str, Any]) -> None:
        # Memory that does not fit any more is freed first.
        self._forms = {key: form for key, form in self._forms.items() if forms.get(key) == form}
        self._copies = {key: self._copies[key] for key in self._forms}
        for key, source in sources.items():
            if key not in self._copies:
                self._copies[key], self._forms[key] = source.detach().clone(), forms[key]
