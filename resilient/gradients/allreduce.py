"""Averages the gradients of a module over the ranks, with one all-reduce for each bucket.

This does the work of `DistributedDataParallel`, but without a wrapper around the module. The
gradients are exchanged once for each global batch, during the last backward pass of each rank. The
earlier microbatches only accumulate gradients. When all gradients of a bucket have arrived, they
are copied into a flat tensor and multiplied by their weight. Then an all-reduce of this tensor
begins, while the backward pass continues.

With n_p samples in microbatch p, and N samples in the global batch, the result is the sum of
(n_p / N) * grad_p over all microbatches.

The buckets depend only on the module, so all generations add up the gradients in the same order. As
long as the number of ranks does not change, a recovery therefore does not change any bit of the
results. (`DistributedDataParallel` changes its buckets after its first step, and this changes
bits.)

After the exchange, `p.grad` is a view of the flat tensor, so nothing is copied back. If the script
still uses the gradients of an earlier step, the bucket gets new memory, and these gradients do not
change.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from resilient.errors import ConfigError
from resilient.gradients.backward import ABSENT, VALUES, BackwardHooks
from resilient.gradients.buckets import Bucket, Flat
from resilient.gradients.local_part import mark_of


class AllreduceReducer(BackwardHooks):
    """Averages the gradients of one module over the ranks, during one generation.

    If the script does not loop over microbatches, each backward pass exchanges the gradients with
    the weight 1 / world_size, as `DistributedDataParallel` does.

    `backward()` and `flush` raise ConfigError if the gradients cannot be exchanged, and the error
    of the collective if it fails. After an error, only `detach` may be called.
    """

    def __init__(
        self,
        module: nn.Module,
        *,
        group: Any,
        world_size: int,
        on_last_bucket: Callable[[], None] | None = None,
    ) -> None:
        """Register the hooks. All ranks must create the object together.

        Args:
            group: process group of the ranks that exchange gradients. None: the default group.
            on_last_bucket: is called just before this rank sends the last bucket of a step. From
                then on, other ranks may commit this step.
        """
        self._on_last_bucket = on_last_bucket
        self._armed = True  # the next backward pass exchanges the gradients
        self._weight = 1.0 / world_size
        self._is_batched = False  # the script loops over microbatches
        self._is_partial = False  # some rank has several microbatches, see _take_base
        self._touched = False  # a backward pass has reached the module in this batch
        self._exchanged = False  # the gradients of this batch were exchanged
        self._is_settled = True  # the buffers are equal on all ranks
        self._base: list[torch.Tensor | None] | None = None  # older gradients, see _take_base
        self._marks: list[tuple[int, int] | None] | None = None  # see _mark
        self._sum = dist.AllreduceOptions()
        if hasattr(self._sum, "asyncOp"):
            self._sum.asyncOp = True
        super().__init__(module, group=group, world_size=world_size)

    # ------------------------------------------------------------ in the loop over the microbatches

    def begin_microbatches(self, num_microbatches: int, num_ranks: int) -> None:
        self._is_partial = num_microbatches > num_ranks
        self._is_settled = self._buffers.is_empty

    def settle(self) -> None:
        if self._is_settled or self._group is None:
            return
        self._is_settled = True
        self._buffers.launch(self._group)
        self._buffers.wait()

    def microbatch(
        self, index: int, is_last: bool, num_samples: float, num_global: float, num_previous: float
    ) -> None:
        if num_previous and num_previous != num_samples:
            self.rescale(num_previous / num_samples)
        if is_last:
            self.arm(num_samples / num_global)
        else:
            self.disarm()

    def arm(self, weight: float) -> None:
        """Exchange the gradients during the next backward pass, the last one of this rank for this
        batch.

        Args:
            weight: number of samples in this microbatch, divided by that of the global batch. 0:
                this rank has no microbatch. It takes part in the exchange with zeros, at the latest
                in `flush`.
        """
        self._start_microbatch()
        self._armed = True
        self._weight = weight

    def disarm(self) -> None:
        """Only accumulate gradients in the next backward pass, because this rank has further
        microbatches in this batch."""
        self._start_microbatch()
        self._armed = False

    def hold(self) -> bool:
        """Only accumulate gradients until `release`. Return whether an exchange was due."""
        was_armed, self._armed = self._armed, False
        return was_armed

    def release(self, was_armed: bool) -> None:
        """Make the exchange that `hold` has put off, if there is one."""
        self._armed = was_armed
        self._touched = True  # some pipeline schedules set the gradients without autograd's hooks
        if was_armed:
            self.exchange_now()

    def _start_microbatch(self) -> None:
        """Prepare the next microbatch."""
        is_first = self._armed or not self._is_batched
        self._is_open = False  # an exception may have interrupted the last backward pass
        self._exchanged = False
        self._is_batched = True
        if is_first:
            self._touched = False
            self._base = self._marks = None
            if self._is_partial and any(
                param.grad is not None and bool(param.grad.any()) for param in self._params
            ):
                self._take_base()
        elif self._touched:
            self._mark()
        self._check_frozen()

    def rescale(self, factor: float) -> None:
        """Multiply the gradients that were accumulated in this batch.

        All accumulated gradients get the weight of the last microbatch. So if the next microbatch
        has another size, the gradients of the earlier ones must be corrected.

        Args:
            factor: number of samples in the last microbatch, divided by that of the next one.
        """
        if not self._touched:
            return
        with torch.no_grad():
            if self._base is not None:
                self._add_base(-1)
            torch._foreach_mul_([p.grad for p in self._params if p.grad is not None], factor)
            if self._base is not None:
                self._add_base(1)
        if self._marks is not None:
            self._mark()

    def flush(self, optimizer: torch.optim.Optimizer | None = None) -> None:
        if self._end_uneven is not None:
            self._end_uneven()
        if not self._is_batched or self._exchanged:
            return
        if optimizer is not None and not self.has_any_of(optimizer):
            return
        self.exchange_now()

    def detach(self) -> None:
        super().detach()
        self._on_last_bucket = None
        self._armed = False

    # ------------------------------------------------------------ in the backward pass

    def _counts(self, index: int, param: torch.Tensor) -> bool:
        if self._marks is not None:
            self._check_mark(index, param)
        self._touched = True
        return self._armed

    def _launch_complete(self) -> None:
        if self._world_size > 1:  # a single rank has no communication to overlap
            super()._launch_complete()

    def _launch(self, bucket: Bucket) -> None:
        self._next += 1
        if self._next == len(self._buckets) and self._on_last_bucket is not None:
            self._on_last_bucket()
        # Gradients are usually disabled in a backward pass, and entering `no_grad` takes time.
        with torch.no_grad() if torch.is_grad_enabled() else nullcontext():
            memory = self._fill(bucket)
            if bucket.num_flags:
                self._write_flags(memory.flags)
        if self._group is not None:
            bucket.work = self._group.allreduce([memory.flat], self._sum)

    def _fill(self, bucket: Bucket) -> Flat:
        """Copy the weighted gradients of this rank into the flat tensor of the bucket. The views of
        this tensor become the gradients of the parameters."""
        memory = bucket.memory or Flat(bucket)
        grads = [param.grad for param in bucket.params]
        moved = [i for i, grad in enumerate(grads) if grad is not memory.views[i]]
        if moved and memory.is_held_elsewhere(moved):
            memory = Flat(bucket)
            moved = list(range(len(grads)))
        bucket.memory = memory
        views = memory.views
        if self._weight == 0.0:
            memory.data.zero_()  # a multiplication by 0 would not remove infinite values
        else:
            missing = [views[i] for i in moved if grads[i] is None]
            if missing:
                torch._foreach_zero_(missing)
            if self._is_scaled_while_copied(bucket, memory, len(moved)):
                for i in moved:
                    if (grad := grads[i]) is not None:
                        torch.mul(grad, self._weight, out=views[i])
            else:
                self._copy(bucket, memory, [i for i in moved if grads[i] is not None], grads)
                if self._base is not None:
                    self._add_base(-1, bucket)
                if self._weight != 1.0:
                    memory.data.mul_(self._weight)
        for i in moved:
            if grads[i] is not None:
                bucket.params[i].grad = views[i]
        return memory

    def _is_scaled_while_copied(self, bucket: Bucket, memory: Flat, num_moved: int) -> bool:
        """Return whether to multiply the gradients while they are copied.

        The result is the same. This saves a pass over the memory, but needs a call for each tensor.
        So it is faster for large tensors on the CPU.
        """
        return (
            self._base is None
            and num_moved == len(bucket.params)
            and self._weight != 1.0
            and memory.data.is_cpu
            and memory.data.numel() >= len(bucket.params) << 14
            and all(p.grad is None or p.grad.layout is torch.strided for p in bucket.params)
        )

    def _write_flags(self, flags: torch.Tensor) -> None:
        """Write 1 for each parameter that has a gradient on this rank, and 0 for the others."""
        if self._weight == 0.0:
            flags.zero_()
            return
        flags.fill_(1)
        missing = [i for i, param in enumerate(self._params) if param.grad is None]
        if missing:
            flags[torch.tensor(missing, device=flags.device)] = 0

    def _finish(self) -> None:
        """Exchange the remaining buckets, and wait until all gradients are averaged."""
        if self._announce is not None:
            self._announce(self)
        if self._group is None and self._weight == 1.0 and self._base is None:
            if self._on_last_bucket is not None:
                self._on_last_bucket()
        else:
            self._exchange_rest()
            self._place_missing()
            if self._base is not None:
                with torch.no_grad():
                    self._add_base(1)
            if self._is_partial:
                self._take_base()
        self._is_open = False
        self._exchanged = True
        self._watch()

    def _exchange_rest(self) -> None:
        """Launch the remaining buckets, and wait for all collectives."""
        while self._next < len(self._buckets):
            self._launch(self._buckets[self._next])
        if self._group is None:
            return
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

    def exchange_now(self) -> None:
        older: list[torch.Tensor | None] = []
        if not self._touched:  # gradients of earlier batches must not count
            self._weight = 0.0
            for bucket in self._buckets:
                bucket.memory = None  # the older gradients may be views of this memory
            older = [param.grad for param in self._params]
            for param in self._params:
                param.grad = None
        self._begin()
        self._finish()
        if older and all(param.grad is None for param in self._params):
            # No rank had a new gradient, for example in an evaluation. So keep the older ones.
            for param, grad in zip(self._params, older, strict=True):
                param.grad = grad

    # ------------------------------------------------------------ gradients of earlier batches

    def older(self) -> list[int]:
        if not self._touched:
            return super().older()
        if not self._is_partial:  # the older gradients are already in the sum
            return [VALUES] * len(self._params)
        base = self._base or [None] * len(self._params)
        return [ABSENT if old is None else VALUES for old in base]

    def take_older(self, kinds: Sequence[int]) -> None:
        super().take_older(kinds)
        if self._base is not None:
            self._base = [
                old if kind == VALUES else None for old, kind in zip(self._base, kinds, strict=True)
            ]

    def _take_base(self) -> None:
        """Remember the current gradients, which are already averaged and must not be added up
        again.

        The script may not have cleared the gradients of an earlier backward pass. A GAN, for
        example, clears them late, or calls `backward()` twice. If each rank has one microbatch, the
        weights of the ranks add up to 1. So an older gradient, which is equal on all ranks, does
        not change in an exchange, as with `DistributedDataParallel`. If a rank has several
        microbatches, this is not true. Then each rank subtracts the older gradients before the
        exchange, and adds them again after it.
        """
        self._base = [None if p.grad is None else p.grad.detach().clone() for p in self._params]
        self._mark()

    def _add_base(self, sign: int, bucket: Bucket | None = None) -> None:
        """Add the older gradients to the current ones, or subtract them.

        Args:
            sign: 1 or -1.
            bucket: change only the flat tensor of this bucket. None: change the gradients of all
                parameters.
        """
        assert self._base is not None
        if bucket is None:
            indices: Sequence[int] = range(len(self._params))
            grads: Sequence[torch.Tensor | None] = [param.grad for param in self._params]
        else:  # the gradients are in the flat tensor, but p.grad may not be a view of it yet
            assert bucket.memory is not None
            indices, grads = bucket.indices, bucket.memory.views
        pairs = [
            (grad, base)
            for index, grad in zip(indices, grads, strict=True)
            if grad is not None and (base := self._base[index]) is not None
        ]
        if pairs:
            torch._foreach_add_([g for g, _ in pairs], [b for _, b in pairs], alpha=sign)

    def _mark(self) -> None:
        """Remember the identity and the version of each gradient, so that the next backward pass
        notices a change by the script. References to the tensors would keep their memory in use."""
        self._marks = [mark_of(param) for param in self._params]

    def _check_mark(self, index: int, param: torch.Tensor) -> None:
        """Check whether the script has changed the gradients since the last backward pass.

        This is called for the first gradient of a backward pass only.

        Raises:
            ConfigError: the script has changed them, and this would give wrong gradients.
        """
        assert self._marks is not None and param.grad is not None
        mark, self._marks = self._marks[index], None
        now = mark_of(param)
        if mark is None or now is None or mark == (now[0], now[1] - 1):
            return
        if not self._touched or self._exchanged:
            if now[0] != mark[0]:
                self._base = None  # cleared before this backward
                return
            raise ConfigError(
                "gradients were changed between two backward() calls of one microbatch, with "
                "several microbatches in this batch: clear or clip them after the loop over the "
                "microbatches"
            )
        raise ConfigError(
            "gradients were cleared or changed between the microbatches of a global batch, which "
            "loses those of the microbatches before: call zero_grad() after optimizer.step()"
        )
