"""Averages the gradients of a module over the ranks, with one all-reduce for each bucket.

This does the work of the reducer of `DistributedDataParallel`. The gradients are exchanged once for
each global batch, during the last backward pass of each rank. The earlier microbatches only
accumulate gradients. When all gradients of a bucket have arrived, they are copied into a flat
tensor and divided by the number of ranks. Then an all-reduce of this tensor begins, while the
backward pass continues. weights.py has already given each microbatch its weight.

The buckets depend only on the module, so all generations add up the gradients in the same order. As
long as the number of ranks does not change, a recovery therefore does not change any bit of the
results. (`DistributedDataParallel` changes its buckets after its first step, and this changes
bits.)

After the exchange, `p.grad` is a view of the flat tensor, so nothing is copied back. If the script
still uses the gradients of an earlier step, the bucket gets new memory, and these gradients do not
change.
"""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from resilient.core.batches import GlobalBatch
from resilient.errors import ConfigError
from resilient.gradients.backward import BackwardHooks
from resilient.gradients.buckets import Bucket, Flat, async_options
from resilient.gradients.local_part import mark_of
from resilient.torch_private.tensors import call_after_backward


class AllreduceReducer(BackwardHooks):
    """Averages the gradients of one module over the ranks, during one generation.

    If the script draws its own batches, each backward pass exchanges the gradients, as with
    `DistributedDataParallel`.

    `backward()` and `flush` raise ConfigError if the gradients cannot be exchanged, and the error
    of the collective if it fails. After an error, only `detach` may be called.
    """

    def __init__(self, module: nn.Module, **options: Any) -> None:
        """Register the hooks. `BackwardHooks` describes the options."""
        self._armed = True  # the next backward pass exchanges the gradients
        self._is_due = False  # the gradients of a loader's batch were not exchanged yet
        self._touched = False  # a backward pass has reached the module in this batch
        self._has_earlier = False  # the gradients include those of earlier microbatches
        self._is_settled = True  # the buffers are equal on all ranks
        self._marks: list[tuple[int, int] | None] | None = None  # see `_check_mark`
        super().__init__(module, **options)

    # ------------------------------------------------------------ in a step

    def begin_microbatch(self, batch: GlobalBatch, index: int) -> None:
        self._check_frozen()
        self._is_open = False  # an exception may have interrupted the last backward pass
        self._armed, self._is_due = index == len(batch.microbatches) - 1, True
        self._is_settled = self._buffers.is_empty
        self._has_earlier = self._touched = self._touched and index > 0
        self._mark()

    def settle(self) -> None:
        self._has_earlier, self._marks = False, None
        if self._is_settled or self._group is None:
            return
        self._is_settled = True
        self._buffers.launch(self._group)
        self._buffers.wait()

    def hold(self) -> bool:
        """Only accumulate gradients until `release`. Return whether an exchange was due."""
        was_armed, self._armed = self._armed, False
        self._has_earlier = False  # pipeline schedules change the gradients between their passes
        return was_armed

    def release(self, was_armed: bool) -> None:
        """Make the exchange that `hold` has put off, if there is one."""
        self._armed = was_armed
        if was_armed:
            self._exchange_now()

    def flush(self, optimizer: torch.optim.Optimizer) -> None:
        if self._is_due and self.has_any_of(optimizer):
            self._exchange_now()
        self._has_earlier, self._marks = False, None

    def _exchange_now(self) -> None:
        """Exchange the gradients outside of a backward pass. This rank may have none."""
        self._begin()
        self._finish()

    # ------------------------------------------------------------ in the backward pass

    def _counts(self, index: int, param: torch.Tensor) -> bool:
        if self._marks is not None:
            self._check_mark(index, param)
            call_after_backward(self._mark)
        self._touched = True
        return self._armed

    def _launch_complete(self) -> None:
        if self._world_size > 1:  # a single rank has no communication to overlap
            super()._launch_complete()

    def _launch(self, bucket: Bucket) -> None:
        self._next += 1
        if self._next == len(self._buckets):
            self._on_last_bucket()
        # Gradients are usually disabled in a backward pass, and entering `no_grad` takes time.
        with torch.no_grad() if torch.is_grad_enabled() else nullcontext():
            memory = self._fill(bucket)
            if bucket.num_flags:
                self._write_flags(memory.flags)
        bucket.work = self._group.allreduce([memory.flat], async_options(dist.AllreduceOptions))

    def _fill(self, bucket: Bucket) -> Flat:
        """Copy this rank's part of the mean into the flat tensor of the bucket. The views of this
        tensor become the gradients of the parameters."""
        memory = bucket.memory or Flat(bucket)
        grads = [param.grad for param in bucket.params]
        moved = [i for i, grad in enumerate(grads) if grad is not memory.views[i]]
        if moved and memory.is_held_elsewhere(moved):
            memory = Flat(bucket)
            moved = list(range(len(grads)))
        bucket.memory = memory
        self._copy_scaled(bucket, memory, moved, 1.0 / self._world_size)
        for i in moved:
            if grads[i] is not None:
                bucket.params[i].grad = memory.views[i]
        return memory

    def _write_flags(self, flags: torch.Tensor) -> None:
        """Write 1 for each parameter that has a gradient on this rank, and 0 for the others."""
        flags.fill_(1)
        missing = [i for i, param in enumerate(self._params) if param.grad is None]
        if missing:
            flags[torch.tensor(missing, device=flags.device)] = 0

    def _finish(self) -> None:
        """Exchange the remaining buckets, and wait until all gradients are averaged."""
        if self._group is not None:
            self._exchange_rest()
            self._place_missing()
        else:
            self._on_last_bucket()
        self._is_open = self._is_due = False
        self._mark()
        if self.clock is not None:
            self.clock.end_exchange()

    def _exchange_rest(self) -> None:
        """Launch the remaining buckets, and wait for all collectives."""
        while self._next < len(self._buckets):
            self._launch(self._buckets[self._next])
        self._buffers.launch(self._group)
        if self.clock is not None:
            self.clock.begin_wait()
        for bucket in self._buckets:
            bucket.work.wait()
            bucket.work = None
        self._buffers.wait()
        self._is_settled = True

    def _place_missing(self) -> None:
        """Set the gradients of parameters for which only other ranks had a gradient.

        If no rank had a gradient, the flag is 0. Then the gradient stays None, and the optimizer
        does not change the parameter.
        """
        if all(param.grad is not None for param in self._params):
            return
        flats = [bucket.memory for bucket in self._buckets if bucket.memory is not None]
        used = flats[-1].flags.tolist()
        for bucket, memory in zip(self._buckets, flats, strict=True):
            for i, param in enumerate(bucket.params):
                if param.grad is None and used[bucket.indices[i]]:
                    param.grad = memory.views[i]

    def _mark(self) -> None:
        """Remember the identity and the version of each gradient, if a change would lose those of
        earlier microbatches. A reference to the tensor would keep its memory in use."""
        self._marks = [mark_of(param) for param in self._params] if self._has_earlier else None

    def _check_mark(self, index: int, param: torch.Tensor) -> None:
        """Check that the script has not changed the gradients since the last backward pass.

        Only the first gradient of a pass is checked, because the views of a flat tensor have a
        common version.

        Raises:
            ConfigError: the script has changed them, and this would give wrong gradients.
        """
        assert self._marks is not None
        mark, now, self._marks = self._marks[index], mark_of(param), None
        if mark is not None and now is not None and mark != (now[0], now[1] - 1):
            raise ConfigError(
                "gradients were cleared or changed between the batches of one step, which loses "
                "those of the batches before: call zero_grad() after optimizer.step()"
            )
