"""Buckets of gradients and copies of module buffers, in the flat tensors of `exact=True`.

The position of a parameter in these tensors depends only on the module, and not on the order in
which the gradients arrive. So all generations add up the gradients in the same order.
"""

import functools
import sys
from collections.abc import Iterable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from resilient.core.torch_private.tensors import module_buffers, num_storage_uses

FIRST_BUCKET_BYTES = 1 << 20  # small, so that the exchange begins early in the backward pass
BUCKET_BYTES = 25 << 20


class Flat:
    """A flat tensor for all gradients of a bucket.

    Attributes:
        flat: the gradients, then the flags (see `Bucket.num_flags`), then padding.
        data: the gradients in `flat`.
        flags: the flags in `flat`.
        views: a view of each gradient, with the shape and the strides of its parameter.
        free_refs, free_uses: number of references to a view, and of tensors that share the memory,
            if only this object uses them.
    """

    __slots__ = ("data", "flags", "flat", "free_refs", "free_uses", "views")

    def __init__(self, bucket: Bucket, multiple: int) -> None:
        """Allocate the tensor.

        Args:
            multiple: the number of elements becomes a multiple of this number.
        """
        sizes = [param.numel() for param in bucket.params]
        like = bucket.params[0]
        num_used = sum(sizes) + bucket.num_flags
        num_all = -(-num_used // multiple) * multiple
        self.flat = torch.empty(num_all, dtype=like.dtype, device=like.device)
        self.flat[num_used:] = 0
        self.data = self.flat[: sum(sizes)]
        self.flags = self.flat[sum(sizes) : num_used]
        self.views: list[torch.Tensor] = []
        offset = 0
        for param, size in zip(bucket.params, sizes, strict=True):
            # The optimizer is faster if a gradient has the same strides as its parameter.
            strides = param.stride() if _is_dense(param) else _contiguous_strides(param.shape)
            self.views.append(self.flat.as_strided(param.shape, strides, offset))
            offset += size
        self.free_refs = self._num_refs()
        self.free_uses = num_storage_uses(self.flat)

    def _num_refs(self) -> int:
        """Return the largest number of references to one of the views."""
        return max(map(sys.getrefcount, self.views))

    def is_held_elsewhere(self) -> bool:
        """Return whether the script still uses one of the gradients, or a view of it. Then the
        memory must not be overwritten."""
        return num_storage_uses(self.flat) > self.free_uses or self._num_refs() > self.free_refs


class Bucket:
    """A group of parameters with the same dtype and device, whose gradients are exchanged together.

    Attributes:
        indices: indices of the parameters, in the order of `BackwardHooks`.
        params: the parameters.
        pending: number of gradients that have not arrived yet in this backward pass.
        num_flags: number of flags in the last bucket; 0 in the others. There is a flag for each
            parameter of the module. It says whether this rank has a gradient for the parameter.
        work: the collective that exchanges the bucket now.
    """

    __slots__ = ("indices", "num_flags", "params", "pending", "work")

    def __init__(self, indices: list[int], params: list[nn.Parameter]) -> None:
        self.indices = indices
        self.params = params
        self.pending = len(params)
        self.num_flags = 0
        self.work: Any = None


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


def _is_dense(param: torch.Tensor) -> bool:
    """Return whether the strides of the parameter leave no gaps in its memory."""
    return param.is_contiguous() or (
        (param.dim() == 4 and param.is_contiguous(memory_format=torch.channels_last))
        or (param.dim() == 5 and param.is_contiguous(memory_format=torch.channels_last_3d))
    )


def _contiguous_strides(shape: Iterable[int]) -> tuple[int, ...]:
    strides: list[int] = []
    step = 1
    for size in reversed(tuple(shape)):
        strides.append(step)
        step *= size
    return tuple(reversed(strides))


@functools.cache
def async_options(kind: Any) -> Any:
    """Return the default options of this kind for a collective that runs in the background."""
    options = kind()
    options.asyncOp = True
    return options


class Buffers:
    """Gives every rank the module buffers of rank 0, such as the statistics of BatchNorm.

    Rank 0 first copies its buffers into flat tensors. These copies are called the *kept* buffers.
    The ranks broadcast the kept buffers, and then copy them back into the module.

    Attributes:
        layout: shapes and dtypes of the buffers.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._start: list[torch.Tensor] = []
        self._find()

    def _find(self) -> None:
        """Find the buffers of the module, and allocate flat tensors for them."""
        self._places = [
            (module_buffers(owner), name, buffer, buffer.data)
            for owner in self._module.modules()
            for name, buffer in module_buffers(owner).items()
            if buffer is not None
        ]
        # Autograd may have saved a buffer for a second backward pass, as it does for BatchNorm. It
        # refuses this pass after a write that increases the version counter. `.data` does not.
        buffers = [buffer.data for buffer in self._module.buffers() if buffer.numel()]
        self.layout = [(tuple(b.shape), str(b.dtype)) for b in buffers]
        self._flats: list[tuple[torch.Tensor, list[torch.Tensor], list[torch.Tensor]]] = []
        for device in dict.fromkeys(buffer.device for buffer in buffers):
            mine = [buffer for buffer in buffers if buffer.device == device]
            starts, end = [], 0
            for buffer in mine:
                starts.append(end)
                end += -(-buffer.numel() * buffer.element_size() // 16) * 16  # aligned to 16 bytes
            flat = torch.zeros(end, dtype=torch.uint8, device=device)
            views = [
                flat[start : start + buffer.numel() * buffer.element_size()]
                .view(buffer.dtype)
                .view(buffer.shape)
                for start, buffer in zip(starts, mine, strict=True)
            ]
            self._flats.append((flat, views, mine))

    def _refresh(self) -> None:
        """Find the buffers again if a buffer has got another tensor or other memory."""
        if any(
            buffers.get(name) is not buffer or (buffer.numel() and not buffer.is_set_to(data))
            for buffers, name, buffer, data in self._places
        ):
            layout, flats = self.layout, self._flats
            self._find()
            if self.layout == layout:  # the kept buffers must stay
                self._flats = [
                    (flat, views, mine)
                    for (flat, views, _), (_, _, mine) in zip(flats, self._flats, strict=True)
                ]

    def keep(self) -> None:
        """Copy the current buffers into the flat tensors."""
        self._refresh()
        for _, views, buffers in self._flats:
            torch._foreach_copy_(views, buffers)

    def broadcast_kept(self, group: Any) -> None:
        """Give all ranks the kept buffers of rank 0."""
        for flat, _, _ in self._flats:
            dist.broadcast(flat, group=group, group_src=0)

    def take_kept(self) -> None:
        """Write the kept buffers into the module."""
        self._refresh()
        for _, views, buffers in self._flats:
            torch._foreach_copy_(buffers, views)

    def keep_start(self) -> None:
        """Remember the current buffers, so that each microbatch can begin with them."""
        self._refresh()
        self._start = [buffer.clone() for _, _, buffers in self._flats for buffer in buffers]

    def go_to_start(self) -> None:
        """Write the buffers of `keep_start` into the module."""
        self._refresh()
        if buffers := [buffer for _, _, buffers in self._flats for buffer in buffers]:
            torch._foreach_copy_(buffers, self._start)
