"""Sends a state from the ranks that have it to the ranks that do not.

The sender first sends a manifest: the metadata, and the name, dtype and shape of every tensor. From
the manifest, both sides compute the same *pieces*, one for each message. Small tensors share a
piece, and large ones are divided into slices of 64 MiB, which go directly from and into the memory
of the tensor if possible. At most two messages are in flight, so the extra memory is bounded.

A receiver has only one sender, and a sender does not receive anything at the same time, so there is
no deadlock. If the generation is aborted, both sides raise an error, as in any collective.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from resilient.state.encoding import decode, dtype_name, dtype_of, encode
from resilient.state.snapshot import SECTIONS, StateSnapshot

CHUNK_BYTES = 64 << 20
SMALL_BYTES = 1 << 20  # smaller tensors share a message

Memory = Callable[[str, str, torch.dtype, Sequence[int], str], Tensor]
"""A function (section, key, dtype, shape, device type) that returns the tensor to receive into."""


def new_memory(section: str, key: str, dtype: torch.dtype, shape: Any, kind: str) -> Tensor:
    """Return a new tensor in host memory; see `Memory`."""
    return torch.empty(shape, dtype=dtype, device="cpu")


# ---------------------------------------------------------------- what goes over the wire


@dataclass(frozen=True)
class _Slice:
    """A part of the bytes of one tensor.

    Attributes:
        index: number of the tensor in the manifest.
        start: position of the first byte.
    """

    index: int
    start: int
    num_bytes: int


def _pieces(sizes_bytes: Sequence[int]) -> Iterator[list[_Slice]]:
    """Divide tensors of these sizes into pieces. Both sides call this with the same sizes."""
    together: list[_Slice] = []
    filled = 0
    for index, size in enumerate(sizes_bytes):
        if size >= SMALL_BYTES:
            for start in range(0, size, CHUNK_BYTES):
                yield [_Slice(index, start, min(CHUNK_BYTES, size - start))]
        elif size:
            if filled + size > CHUNK_BYTES:
                yield together
                together, filled = [], 0
            together.append(_Slice(index, 0, size))
            filled += size
    if together:
        yield together


def _is_plain(tensor: Tensor) -> bool:
    """Return whether the memory of a tensor can be sent or received into without a copy."""
    lazy = tensor.is_neg() or tensor.is_conj()
    return tensor.device.type == "cpu" and tensor.is_contiguous() and not lazy


def _as_bytes(tensor: Tensor) -> Tensor:
    """Return a flat uint8 view of a contiguous tensor, which may have no dims."""
    return tensor.detach().reshape(-1).view(torch.uint8)


def _manifest(snapshot: StateSnapshot, tensors: list[tuple[str, str, Tensor]]) -> bytes:
    """Encode the metadata, and the name, dtype and shape of every tensor."""
    entries = [
        [section, key, dtype_name(t.dtype), list(t.shape), t.device.type]
        for section, key, t in tensors
    ]
    return encode([snapshot.step, snapshot.tree, entries])


# ---------------------------------------------------------------- the two sides


def send(
    snapshot: StateSnapshot, ranks: Sequence[int], group: Any, progress: Callable[[], None]
) -> None:
    """Send a snapshot to each of these ranks of the group.

    Nobody may write to the tensors until this returns.

    Args:
        progress: is called after each message.
    """
    if not ranks:
        return
    tensors = [
        (section, key, t) for section in SECTIONS for key, t in snapshot.section(section).items()
    ]
    manifest = torch.frombuffer(bytearray(_manifest(snapshot, tensors)), dtype=torch.uint8)
    length = torch.tensor([manifest.numel()], dtype=torch.int64)
    in_flight = [[group.send([part], rank, 0) for rank in ranks] for part in (length, manifest)]
    staged: dict[int, Tensor] = {}  # bytes of tensors that are not plain, until all are sent
    for piece in _pieces([t.nbytes for _, _, t in tensors]):
        if len(piece) == 1:
            (part,) = piece
            data = _source(tensors[part.index][2], part, staged)
        else:
            data = torch.cat([_source(tensors[part.index][2], part, staged) for part in piece])
        in_flight.append([group.send([data], rank, 0) for rank in ranks])
        while len(in_flight) > 2:
            _wait(in_flight.pop(0))
            progress()
    for works in in_flight:
        _wait(works)
    progress()


def _wait(works: list[Any]) -> None:
    for work in works:
        work.wait()


def _source(tensor: Tensor, part: _Slice, staged: dict[int, Tensor]) -> Tensor:
    """Return the bytes of a slice, from the tensor itself if it is plain."""
    if _is_plain(tensor):
        data = _as_bytes(tensor)
    else:
        if part.start == 0:
            whole = tensor.detach().resolve_conj().resolve_neg().cpu().contiguous()
            staged[part.index] = _as_bytes(whole)
        data = staged[part.index]
        if part.start + part.num_bytes == tensor.nbytes:
            del staged[part.index]
    return data[part.start : part.start + part.num_bytes]


def receive(rank: int, memory: Memory, group: Any, progress: Callable[[], None]) -> StateSnapshot:
    """Receive a snapshot from this rank of the group.

    Args:
        memory: returns the place of each tensor. It is called for all tensors before the first one
            is overwritten, and its errors are raised here.
        progress: is called after each message.
    """
    length = torch.zeros(1, dtype=torch.int64)
    group.recv([length], rank, 0).wait()
    manifest = torch.empty(int(length), dtype=torch.uint8)
    group.recv([manifest], rank, 0).wait()
    step, tree, entries = decode(bytes(manifest.numpy()))
    snapshot = StateSnapshot(step, tree)
    targets: list[Tensor] = []
    for section, key, dtype, shape, kind in entries:
        target = memory(section, key, dtype_of(dtype), shape, kind)
        targets.append(target)
        snapshot.section(section)[key] = target
    staged: dict[int, Tensor] = {}
    for piece in _pieces([t.nbytes for t in targets]):
        if len(piece) == 1 and _is_plain(targets[piece[0].index]):
            (part,) = piece
            view = _as_bytes(targets[part.index])
            group.recv([view[part.start : part.start + part.num_bytes]], rank, 0).wait()
        else:
            data = torch.empty(sum(part.num_bytes for part in piece), dtype=torch.uint8)
            group.recv([data], rank, 0).wait()
            _spread(data, piece, targets, staged)
        progress()
    return snapshot


def _spread(
    data: Tensor, piece: list[_Slice], targets: list[Tensor], staged: dict[int, Tensor]
) -> None:
    """Copy a received piece into its tensors.

    Args:
        staged: the bytes of each tensor until all of its slices have arrived.
    """
    offset = 0
    for part in piece:
        target = targets[part.index]
        received = data[offset : offset + part.num_bytes]
        offset += part.num_bytes
        if part.start == 0:
            staged[part.index] = torch.empty(target.nbytes, dtype=torch.uint8)
        whole = staged[part.index]
        whole[part.start : part.start + part.num_bytes] = received
        if part.start + part.num_bytes == target.nbytes:
            with torch.no_grad():
                target.copy_(whole.view(target.dtype).view(target.shape))
            del staged[part.index]
