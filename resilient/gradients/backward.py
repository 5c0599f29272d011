"""Base class of the gradient exchanges: finds out when the buckets of a module are complete.

A *bucket* is a group of gradients that the ranks exchange together. An autograd hook of each
parameter reports that its gradient is there. When all gradients of a bucket are there, the subclass
exchanges the bucket, while the backward pass continues.

The order of the buckets depends only on the module, and not on the order in which the gradients
arrive. So all ranks make the same exchanges in the same order.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from resilient.core.batches import GlobalBatch
from resilient.devices.step_clock import StepClock
from resilient.errors import ConfigError
from resilient.gradients.buckets import Bucket, Buffers, Flat, assign
from resilient.gradients.local_part import part_of
from resilient.torch_private import gloo
from resilient.torch_private.tensors import call_after_backward, current_backward, running_node


class BackwardHooks:
    """Follows the backward passes of one module during one generation.

    Attributes:
        ids: identities of the parameters that are trained.
        clock: measures how long this rank waits for the other ranks.
    """

    def __init__(
        self,
        module: nn.Module,
        *,
        group: Any,
        world_size: int,
        on_last_bucket: Callable[[], None] = lambda: None,
        follow_buffers: bool = False,
    ) -> None:
        """Register the hooks. All ranks must create the object together.

        Args:
            group: process group of the ranks that exchange gradients. None: the default group, or
                none if there is only one rank.
            on_last_bucket: is called just before this rank sends the last bucket of a step. From
                then on, other ranks may commit this step.
            follow_buffers: whether to handle the buffers of the module also if there is only one
                rank.

        Raises:
            ConfigError: the module has nothing to train, or it differs between the ranks.
        """
        self.module = module
        self._world_size, self._on_last_bucket = world_size, on_last_bucket
        self._group: Any = None
        if world_size > 1:
            self._group = dist.group.WORLD if group is None else group
        parameters = list(module.named_parameters())
        self._frozen = [(name, p) for name, p in parameters if not p.requires_grad]
        trained = [(name, p) for name, p in reversed(parameters) if p.requires_grad]
        if not trained:
            raise ConfigError("DistributedDataParallel needs a parameter that requires a gradient")
        self._names = [name for name, _ in trained]
        self._params: list[Any] = [part_of(param) for _, param in trained]
        self.ids = frozenset(id(param) for _, param in trained)
        self._buckets = assign(self._params)
        self._buckets[-1].num_flags = len(self._params)
        self._buffers = Buffers(module if world_size > 1 or follow_buffers else nn.Module())
        self.clock: StepClock | None = None
        self._is_open = False  # a backward pass with an exchange has begun, and is not complete
        self._backward = -1  # autograd's number of the newest backward pass
        self._next = 0  # the next bucket to exchange
        self._seen = bytearray(len(self._params))  # 1: the gradient has arrived
        self._check_ranks_agree()
        self._handles = [
            param.register_post_accumulate_grad_hook(self._hook(index, bucket))
            for bucket in self._buckets
            for index, param in zip(bucket.indices, bucket.params, strict=True)
        ]

    def named_params(self) -> list[tuple[str, nn.Parameter]]:
        """Return the parameters whose gradients are exchanged, with their names."""
        return list(zip(self._names, self._params, strict=True))

    @property
    def device(self) -> torch.device:
        """Device of the first parameter."""
        return self._params[0].device

    # ------------------------------------------------------------ in a step

    def begin_microbatch(self, batch: GlobalBatch, index: int) -> None:
        """Prepare the backward pass of the microbatch with this index among those of this rank."""
        raise NotImplementedError

    def flush(self, optimizer: torch.optim.Optimizer) -> None:
        """Exchange the gradients now if this optimizer needs them, and the last microbatch of this
        rank had no backward pass. Every rank calls this method before a protected optimizer steps.
        """
        raise NotImplementedError

    def settle(self) -> None:
        """Make the buffers equal on all ranks again, if forward passes without an exchange have
        changed them. This is called before a commit."""
        raise NotImplementedError

    # ------------------------------------------------------------ methods of the subclass

    def _counts(self, index: int, param: torch.Tensor) -> bool:
        """Handle a gradient that has just arrived. Return whether this backward pass exchanges
        it."""
        raise NotImplementedError

    def _launch(self, bucket: Bucket) -> None:
        """Begin to exchange the bucket with the number `_next`, and increase this number.

        All gradients of the bucket are there, and all earlier buckets were launched.
        """
        raise NotImplementedError

    def _finish(self) -> None:
        """Complete the exchange at the end of the backward pass.

        The buckets from `_next` on have not been launched, because gradients are missing.
        """
        raise NotImplementedError

    def detach(self) -> None:
        """Remove the hooks, and release the process group. Parameters and gradients stay."""
        for handle in self._handles:
            handle.remove()
        self._handles = []
        self._group, self._on_last_bucket = None, lambda: None
        self._is_open = False
        for bucket in self._buckets:
            bucket.work = bucket.memory = None

    def has_any_of(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether the optimizer trains a parameter of this module."""
        return any(
            id(param) in self.ids for group in optimizer.param_groups for param in group["params"]
        )

    # ------------------------------------------------------------ in the backward pass

    def _hook(self, index: int, bucket: Bucket) -> Callable[[torch.Tensor], None]:
        """Return the autograd hook of one parameter."""
        seen = self._seen

        def gradient_is_there(param: torch.Tensor) -> None:
            if not self._counts(index, param):
                return
            backward = current_backward()
            if backward != self._backward or not self._is_open:
                self._begin_backward(backward)
            if seen[index]:
                raise ConfigError(
                    f"the gradient of {self._names[index]} arrived twice in one backward: with "
                    "torch.utils.checkpoint pass use_reentrant=False"
                )
            seen[index] = 1
            bucket.pending -= 1
            if bucket.pending == 0:
                self._launch_complete()

        return gradient_is_there

    def _begin_backward(self, number: int) -> None:
        """Handle the first gradient of a backward pass.

        The pass can also be nested in another one, with reentrant activation checkpointing.
        """
        if not self._is_open:
            self._begin()
        self._backward = number
        call_after_backward(self._backward_ended)

    def _backward_ended(self) -> None:
        if not self._is_open:
            return
        nested = running_node() is not None
        if nested and not all(self._seen):
            return  # the outer backward pass continues, and computes the other gradients
        self._finish()

    def _begin(self) -> None:
        """Begin an exchange, in which no gradient has arrived yet."""
        self._is_open = True
        self._next = 0
        for bucket in self._buckets:
            bucket.pending = len(bucket.params)
            bucket.work = None
        self._seen[:] = bytes(len(self._seen))

    def _launch_complete(self) -> None:
        """Launch the next buckets as long as they are complete. The order never changes."""
        while self._next < len(self._buckets) and self._buckets[self._next].pending == 0:
            self._launch(self._buckets[self._next])

    # ------------------------------------------------------------ helpers of the subclasses

    def _copy_scaled(
        self, bucket: Bucket, memory: Flat, moved: Sequence[int], weight: float
    ) -> None:
        """Fill flat memory with the gradients of a bucket, multiplied by a weight.

        Args:
            moved: indices of the gradients that are not in this memory yet. A missing gradient
                counts as zeros.
        """
        views, grads = [], []
        for i in moved:
            grad = bucket.params[i].grad
            if grad is None:
                memory.views[i].zero_()
            elif grad.layout is torch.strided:
                views.append(memory.views[i])
                grads.append(grad)
            else:
                raise ConfigError(
                    f"the gradient of {self._names[bucket.indices[i]]} is sparse, which is not "
                    "supported: build the embedding with sparse=False"
                )
        # Both ways give the same bits. The first one saves a pass over the memory, but needs a call
        # for each tensor. So it is faster for large tensors on the CPU.
        data = memory.data
        if len(moved) == len(bucket.params) and data.is_cpu and data.numel() >= len(moved) << 14:
            for view, grad in zip(views, grads, strict=True):
                torch.mul(grad, weight, out=view)
            return
        if grads:
            torch._foreach_copy_(views, grads)
        if weight != 1.0:
            data.mul_(weight)

    def _check_frozen(self) -> None:
        """Raise ConfigError if a parameter is trained now, but was frozen when the hooks were
        registered."""
        for name, param in self._frozen:
            if param.requires_grad:
                raise ConfigError(
                    f"{name} was frozen when the module was wrapped, and requires a gradient now: "
                    "set requires_grad before DistributedDataParallel"
                )

    def _check_ranks_agree(self) -> None:
        """Check that all ranks have the same buckets. Otherwise they would add up gradients of
        different parameters.

        Raises:
            ConfigError: the modules differ.
        """
        if self._world_size == 1:
            return
        layout = [
            (name, tuple(param.shape), str(param.dtype))
            for name, param in zip(self._names, self._params, strict=True)
        ]
        digest = hashlib.sha256(repr((layout, self._buffers.layout)).encode()).digest()
        number = int.from_bytes(digest[:7], "big")
        both = torch.tensor([number, -number])
        gloo.wait(dist.all_reduce(both, dist.ReduceOp.MAX, self._group, async_op=True))
        if both.tolist() != [number, -number]:
            raise ConfigError(
                "the ranks have different modules (names, shapes, dtypes or requires_grad of the "
                "parameters, or the buffers); build the same on every rank"
            )
