"""Gives the gradients of each microbatch the right weight if FSDP2 averages the gradients.

FSDP2 averages over the ranks, and gives each rank the same weight. But the microbatches can have
different sizes. So the gradient of each parameter is multiplied by a factor before FSDP2 gets it.
For a microbatch with n of the N samples of the global batch, and w ranks, this factor is w * n / N.
The sum over all microbatches is then the gradient of the whole batch. If each rank has one
microbatch, and all of them have the same size, the factor is 1, and nothing changes.

The factor cannot be applied to the gradients of module outputs instead. If one module used the
output of another one, the parameters of the latter would get the factor twice.

At each commit, all ranks get the module buffers of the first rank, such as the statistics of
BatchNorm.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from resilient.gradients.buckets import Buffers
from resilient.torch_private.tensors import is_dtensor, local_tensor, with_local_tensor


class LossWeights:
    """Applies the weights to the gradients of modules, during one generation."""

    def __init__(self, group: Any, world_size: int) -> None:
        """Create the object, without a module.

        Args:
            group: process group of the ranks that average gradients. None: there is only one rank.
            world_size: number of these ranks.
        """
        self._factor = 1.0
        self._group, self._world_size = group, world_size
        self._buffers: list[Buffers] = []
        self._handles: list[Any] = []
        self._weighed: dict[int, Any] = {}  # id of a parameter -> handle of its hook

    def add(self, module: nn.Module) -> None:
        """Add a module, after `fully_shard` and before its first forward pass."""
        from torch.distributed.fsdp import FSDPModule

        if self._group is not None:
            self._buffers.append(Buffers(module))
        # Autograd uses the gathered parameters of FSDP2. A hook of FSDP2 sets them at the beginning
        # of the forward pass of each sharded module, before this hook. They are the same objects
        # each time.
        hook = torch.compiler.disable(self._weigh_parameters)
        for part in module.modules():
            if part is module or isinstance(part, FSDPModule):
                self._handles.append(part.register_forward_pre_hook(hook))

    def weigh(self, num_samples: float, num_global: float) -> None:
        """Set the weight for the next backward pass.

        Args:
            num_samples: number of samples in the microbatch.
            num_global: number of samples in the global batch.
        """
        share = self._world_size * num_samples
        self._factor = 1.0 if share == num_global else share / num_global

    def _weigh_parameters(self, module: nn.Module, args: Any) -> None:
        """Register hooks for the gradients of the parameters that this module uses now."""
        if self._factor == 1.0:
            return
        # Parameters of a submodule may not be gathered yet. Autograd does not use these shards, so
        # their hooks never run, and no gradient is multiplied twice.
        for param in module.parameters():
            if param.requires_grad and id(param) not in self._weighed:
                self._weighed[id(param)] = param.register_hook(self._scale)

    def _scale(self, grad: Any) -> Any:
        """Return the gradient, multiplied by the factor."""
        if self._factor == 1.0:
            return grad
        if not is_dtensor(grad):
            return grad * self._factor
        # A product of the DTensor itself would first add up partial sums over the ranks.
        return with_local_tensor(grad, local_tensor(grad) * self._factor)

    def settle(self) -> None:
        """Give all ranks the module buffers of the first rank, before a commit."""
        for buffers in self._buffers:
            if not buffers.is_empty:
                buffers.launch(self._group)
                buffers.wait()

    def detach(self) -> None:
        """Remove all hooks, because the generation has ended."""
        for handle in (*self._handles, *self._weighed.values()):
            handle.remove()
        self._handles, self._weighed, self._buffers, self._group = [], {}, [], None
