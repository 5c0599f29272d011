"""Buckets of gradients and copies of module buffers, for `exact=True`.

The position of a parameter in the buckets depends only on the module, and not on the order in
which the gradients arrive. So all generations add up the gradients in the same order.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import Tensor, nn

from resilient.state.snapshot import BufferCopies

FIRST_BUCKET_BYTES = 1 << 20  # small, so that the exchange begins early in the backward pass
BUCKET_BYTES = 25 << 20


@dataclass(eq=False)
class Bucket:
    """A group of parameters with the same dtype and device, whose gradients are exchanged together.

    A *row* is a flat tensor with the gradients of the bucket, then its flags, and then padding.

    Attributes:
        indices: indices of the parameters, in the order of `BackwardHooks`.
        params: the parameters.
        num_flags: number of flags in the last bucket; 0 in the others. There is a flag for each
            parameter of the module. It says whether this rank has a gradient for the parameter.
        pending: number of gradients that have not arrived yet in this backward pass.
    """

    indices: list[int]
    params: list[nn.Parameter]
    num_flags: int = 0
    pending: int = 0

    def new_row(self, multiple: int) -> Tensor:
        """Allocate a row whose length is a multiple of this number. Only its padding is set."""
        num_used = sum(param.numel() for param in self.params) + self.num_flags
        row = self.params[0].new_empty(num_used + -num_used % multiple)
        row[num_used:] = 0
        return row

    def split(self, row: Tensor) -> tuple[list[Tensor], Tensor]:
        """Return a view of each gradient in a row, and a view of the flags."""
        sizes = [*(param.numel() for param in self.params), self.num_flags]
        *parts, flags = row[: sum(sizes)].split(sizes)
        return list(map(_shaped_like, parts, self.params)), flags


def _shaped_like(part: Tensor, param: Tensor) -> Tensor:
    """Return a view with the shape of the parameter, and with its strides if these leave no gaps.

    The optimizer is faster if a gradient has the same strides as its parameter.
    """
    formats = (torch.contiguous_format, torch.channels_last, torch.channels_last_3d)
    is_dense = any(param.is_contiguous(memory_format=its) for its in formats)
    return part.as_strided(param.shape, param.stride()) if is_dense else part.view(param.shape)


def assign(params: Sequence[nn.Parameter]) -> list[Bucket]:
    """Divide the parameters into buckets.

    Args:
        params: the parameters, from the last one to the first. This is roughly the order in which
            the gradients arrive.

    Returns:
        The buckets, in the order in which they are exchanged.
    """
    done: list[list[int]] = []
    filling: dict[tuple[torch.dtype, torch.device], list[int]] = {}
    filled_bytes: dict[tuple[torch.dtype, torch.device], int] = {}
    for index, param in enumerate(params):
        key = (param.dtype, param.device)
        bucket = filling.setdefault(key, [])
        bucket.append(index)
        filled_bytes[key] = filled_bytes.get(key, 0) + param.numel() * param.element_size()
        if filled_bytes[key] >= (BUCKET_BYTES if done else FIRST_BUCKET_BYTES):
            done.append(filling.pop(key))
            filled_bytes[key] = 0
    done.extend(filling.values())
    return [Bucket(indices, [params[i] for i in indices]) for indices in done]


# ---------------------------------------------------------------- buffers


def copy_buffers(module: nn.Module) -> list[Tensor]:
    """Return a copy of each buffer of the module, such as the statistics of BatchNorm."""
    return [its.detach().clone(memory_format=torch.contiguous_format) for its in module.buffers()]


def broadcast_copies(copies: list[Tensor]) -> None:
    """Give all ranks the values that a result of `copy_buffers` has on rank 0."""
    parts = [copy.view(-1).view(torch.uint8) for copy in copies if copy.numel()]
    for device in dict.fromkeys(part.device for part in parts):
        alike = [part for part in parts if part.device == device]
        flat = torch.cat(alike)
        dist.broadcast(flat, src=0)
        torch._foreach_copy_(alike, flat.split([len(part) for part in alike]))


def write_buffers(module: nn.Module, copies: list[Tensor]) -> None:
    """Write a result of `copy_buffers` into the module, also between two backward passes.

    Autograd may have saved a buffer for a second backward pass, as it does for BatchNorm. It
    refuses this pass if the version counter of the buffer has increased. A write through `.data`
    does not increase the counter. But for large buffers, the counter decides whether a commit
    copies them again, so it must increase. Small buffers are copied at each commit.

    Large buffers are written only if the values differ. Otherwise a constant buffer, such as a
    causal mask, would count as changed, and be copied at each commit.
    """
    for buffer, copy in zip(module.buffers(), copies, strict=True):
        if buffer.nbytes <= BufferCopies.SMALL_BYTES:
            buffer.data.copy_(copy)
        elif not torch.equal(buffer, copy):
            buffer.detach().copy_(copy)
