"""Averages the gradients of one part of a model over the replicas of a mesh.

Torch has no reducer for this case: `DistributedDataParallel` takes no tensor-parallel parameters,
and a script does not wrap the stages of its pipeline. The gradients are exchanged in place, after
the last backward pass of a step. weights.py has already given each microbatch its weight.

The replicas of a part have the same local tensors, so they can exchange these. But a gradient may
have another placement than its parameter. For example, the gradient of a replicated parameter can
be a partial sum. Then it is redistributed first.
"""

from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from resilient.core.gradients.backward import BackwardHooks
from resilient.core.gradients.batches import GlobalBatch
from resilient.core.torch_private.tensors import is_dtensor, local_tensor


class AllreduceReducer(BackwardHooks):
    """Averages the gradients of one module over its replicas, during one generation.

    If the script draws its own batches, each backward pass exchanges the gradients. `backward()`
    and `flush` raise the error of the collective if it fails. Then only `detach` may be called.

    Args:
        group: process group of the replicas. None: there is only one.
    """

    def __init__(self, module: nn.Module, group: Any) -> None:
        super().__init__(module)
        self._group = group
        self._armed = True  # the next backward pass exchanges the gradients
        self._is_due = False  # the gradients of a loader's batch were not exchanged yet

    def begin_microbatch(self, batch: GlobalBatch, index: int) -> None:
        super().begin_microbatch(batch, index)
        self._armed, self._is_due = index == len(batch.microbatches) - 1, True

    def hold(self) -> bool:
        """Only accumulate gradients until `release`. Return whether an exchange was due."""
        was_armed, self._armed = self._armed, False
        self._earlier = []  # pipeline schedules change the gradients between their passes
        return was_armed

    def release(self, was_armed: bool) -> None:
        """Make the exchange that `hold` has put off, if there is one."""
        self._armed = was_armed
        if was_armed:
            self._finish()

    def flush(self, optimizer: torch.optim.Optimizer) -> None:
        super().flush(optimizer)
        if (self._is_due or self._is_open) and self.has_any_of(optimizer):
            self._finish()

    def detach(self) -> None:
        super().detach()
        self._group = None

    def _counts(self) -> bool:
        return self._armed

    @torch.no_grad()
    def _finish(self) -> None:
        self._is_open = self.has_exchanged = False
        for param in self._params:
            grad: Any = param.grad
            if is_dtensor(grad) and grad.placements != (wanted := param.placements):  # type: ignore[attr-defined]
                param.grad = grad.redistribute(placements=wanted)
        if self._group is not None:
            self._add_missing()
            grads = [local_tensor(param.grad) for param in self._params if param.grad is not None]
            for dtype in dict.fromkeys(grad.dtype for grad in grads):
                alike = [grad for grad in grads if grad.dtype == dtype]
                torch._foreach_div_(alike, self._group.size())
                self._group.allreduce_coalesced(alike).wait()
        self._is_due, self.has_exchanged = False, True

    def _add_missing(self) -> None:
        """Give zeros to the parameters for which only other replicas have a gradient.

        If no replica has a gradient, it stays None, and the optimizer skips the parameter. Like
        DDP, a rank waits for the flags of the others only if it lacks a gradient itself.
        """
        flags = [param.grad is not None for param in self._params]
        if not flags:
            return
        device = local_tensor(self._params[0]).device
        used = torch.tensor(flags, dtype=torch.int32, device="cpu", pin_memory=device.type != "cpu")
        dist.all_reduce(used := used.to(device, non_blocking=True), group=self._group)
        if all(flags):
            return
        for param, is_used in zip(self._params, used.tolist(), strict=True):
            if is_used and param.grad is None:
                param.grad = torch.zeros_like(param)
