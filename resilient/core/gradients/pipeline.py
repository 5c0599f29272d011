"""Runs a pipeline schedule of torch on local batches of any size (`job.pipeline`).

A schedule of torch cuts its input into a fixed number of microbatches, which must have the same
shape in every step. But the size of a local batch depends on the number of replicas, and the last
batch of an epoch is shorter. So each local batch is padded with copies of its own samples, and the
loss function gets only the samples before the padding. The padding then has the weight zero.

All replicas run the same number of microbatches, because FSDP2 has collectives in each of them.
"""

from collections.abc import Callable
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor

from resilient.core.data.base import BaseLoader
from resilient.core.gradients.averaging import Gradients
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.torch_private.tensors import tree_leaves, tree_map
from resilient.errors import ConfigError


class Pipeline:
    """The part of a pipeline that runs on this rank. `Job.pipeline` describes the arguments."""

    def __init__(
        self,
        schedule: Callable[..., Any],
        stage: Any,
        loss_fn: Callable[[Any, Any], Tensor],
        loader: BaseLoader,
        *,
        parallel: Parallel,
        gradients: Gradients,
    ) -> None:
        self._make_schedule, self._stage, self._loss_fn = schedule, stage, loss_fn
        self._stages = stage if isinstance(stage, list) else [stage]
        self._loader, self._parallel, self._gradients = loader, parallel, gradients
        self._target: Any = None  # of the local batch that is in the pipeline, without padding
        self._num_samples = 0  # of this batch
        self._factor = 1.0  # of the gradients of its losses

    def step(self, *inputs: Any, target: Any, **options: Any) -> Tensor:
        """Run the forward and backward passes of a local batch, like `loss.backward()` with DDP.

        All stages pass the same arguments. The first dimension of each tensor counts the samples.

        Args:
            inputs: arguments for the module of the first stage.
            target: second argument for the loss function.
            options: keyword arguments for the modules of all stages.

        Returns:
            The mean loss of the local batch on the last stage, and zero on the other stages.
        """
        with self._gradients.accumulating() as self._factor:
            return self._run(self._schedule.step, inputs, target, options)

    def eval(self, *inputs: Any, target: Any, **options: Any) -> Tensor:
        """Return the loss like `step`, but run only the forward passes.

        Raises:
            ConfigError: the batch is larger than those of the training.
        """
        with torch.no_grad():
            return self._run(self._schedule.eval, inputs, target, options)

    @cached_property
    def _shape(self) -> tuple[int, int]:
        """The number of microbatches, and the number of samples in each of them.

        Only `job.protect` tells the loader its global batch, so the first batch computes the shape.
        """
        largest, num_ranks = self._loader.largest_batch(), self._stages[0].group_size
        usual = self._loader.largest_batch(self._parallel.max_replicas)
        size = min(-(-usual // self._parallel.pipeline_microbatches), -(-largest // num_ranks))
        # 1F1B needs a microbatch for each rank. Interleaved schedules need whole rounds of them.
        number = max(-(-largest // size), num_ranks)
        return number + (-number % num_ranks if len(self._stages) > 1 else 0), size

    @cached_property
    def _schedule(self) -> Any:
        number, _ = self._shape
        return self._make_schedule(self._stage, number, loss_fn=self._loss, scale_grads=False)

    def _run(
        self, run: Callable[..., Any], inputs: Any, target: Any, options: dict[str, Any]
    ) -> Tensor:
        number, size = self._shape
        leaves = tree_leaves((inputs, target, options))
        num_samples = next(len(leaf) for leaf in leaves if _has_samples(leaf))
        if num_samples > number * size:
            raise ConfigError(
                f"a batch has {num_samples} samples, but the pipeline takes at most "
                f"{number * size}: use the batch_size of the loader that job.pipeline() was given"
            )
        self._target, self._num_samples = target, num_samples
        positions = torch.arange(number * size)
        if not any(stage.is_first for stage in self._stages):
            inputs = ()
        if num_samples < len(positions):
            inputs, options = _select((inputs, options), positions % num_samples)
        # The schedule cuts the positions in place of the target. So `_loss` learns which samples
        # a microbatch has, in whatever order and however often the schedule asks for its loss.
        losses: list[Tensor] = []
        run(*inputs, target=positions, losses=losses, return_outputs=False, **options)
        self._target = None
        zero = torch.zeros((), device=self._stages[0].device)
        return sum((loss.detach() for loss in losses), zero)

    def _loss(self, output: Any, positions: Tensor) -> Tensor:
        """Return the part of a microbatch in the mean loss of the local batch."""
        first = int(positions[0])
        num_real = min(max(self._num_samples - first, 0), len(positions))
        # A microbatch of mere padding needs a backward pass, too. It uses one sample for its loss.
        start, count = first % self._num_samples, max(num_real, 1)
        if count < len(positions):
            output = _select(output, slice(count))
        target = _select(self._target, slice(start, start + count))
        loss = self._loss_fn(output, target) * (num_real / self._num_samples)
        if self._factor != 1.0 and loss.requires_grad:
            loss.register_hook(partial(torch.mul, other=self._factor))
        return loss


def _has_samples(value: Any) -> bool:
    return isinstance(value, Tensor) and value.dim() > 0


def _select(values: Any, samples: Tensor | slice) -> Any:
    """Return these samples of each tensor in a nested container."""
    return tree_map(lambda value: value[samples] if _has_samples(value) else value, values)
