"""Lets the gradient exchange handle DTensor parameters like ordinary ones (`LocalPart`).

With tensor parallelism, each rank has only a local part of a parameter. The ranks that average
their gradients have the same part. So they can exchange the local tensors.

A gradient may have another placement than its parameter. For example, the gradient of a replicated
parameter can be a partial sum. Then it is redistributed first. This is a collective of the
tensor-parallel ranks, which make these collectives in the same order.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from resilient.torch_private.tensors import (
    is_dtensor,
    local_tensor,
    version_of,
    with_local_tensor,
)


class LocalPart:
    """The local part of a DTensor parameter on this rank.

    It has those attributes and methods of a parameter that the gradient exchange uses.

    Attributes:
        param: the DTensor parameter.
    """

    def __init__(self, param: Any) -> None:
        self.param = param
        local = local_tensor(param)
        self.shape, self.dtype, self.device = local.shape, local.dtype, local.device
        self._local = local

    @property
    def requires_grad(self) -> bool:
        return bool(self.param.requires_grad)

    @property
    def grad(self) -> torch.Tensor | None:
        grad = self.param.grad
        if grad is None:
            return None
        if grad.placements != self.param.placements:
            with torch.no_grad():
                grad = grad.redistribute(placements=self.param.placements)
                self.param.grad = grad
        local: torch.Tensor = local_tensor(grad)
        return local

    @grad.setter
    def grad(self, value: torch.Tensor | None) -> None:
        if value is None:
            self.param.grad = None
            return
        # Do not copy the value: the exchange checks whether the gradient is its own memory.
        self.param.grad = with_local_tensor(self.param, value)

    def numel(self) -> int:
        return int(self._local.numel())

    def element_size(self) -> int:
        return int(self._local.element_size())

    def stride(self) -> tuple[int, ...]:
        return tuple(self._local.stride())

    def is_contiguous(self, **kwargs: Any) -> bool:
        return bool(self._local.is_contiguous(**kwargs))

    def dim(self) -> int:
        return int(self._local.dim())

    def register_post_accumulate_grad_hook(self, hook: Callable[[Any], None]) -> Any:
        return self.param.register_post_accumulate_grad_hook(lambda _: hook(self))


def mark_of(param: Any) -> tuple[int, int] | None:
    """Return the identity and the version of a gradient. They show whether the script has changed
    it. Return None if there is no gradient.

    Args:
        param: a parameter, or a `LocalPart`.
    """
    grad = getattr(param, "param", param).grad
    return None if grad is None else (id(grad), version_of(grad))


def part_of(param: nn.Parameter) -> Any:
    """Return the `LocalPart` of a DTensor parameter, and any other parameter itself."""
    return LocalPart(param) if is_dtensor(param) else param
