"""Takes the real `Gradients` of one rank through the steps of a schedule, without a job."""

from __future__ import annotations

from collections.abc import Iterator
from unittest.mock import Mock

import torch
import torch.distributed as dist
from torch import nn

from resilient.core.batches import BatchSchedule, GlobalBatch, batch_seed, runs_of
from resilient.core.model import ResumeKind, ResumePoint
from resilient.devices.generation import GenerationContext
from resilient.devices.step_clock import StepClock
from resilient.gradients.averaging import Gradients

CPU = torch.device("cpu")


def in_microbatches(num_samples: int, global_batch_size: int, number: int) -> BatchSchedule:
    """Return a schedule that cuts a full global batch into so many microbatches, in any world."""
    return BatchSchedule(num_samples, global_batch_size, fixed_size=global_batch_size // number)


class Stepper:
    """Makes the calls of a job and of its loader on one rank. All ranks must create it together.

    Without `exact`, the modules are averaged like the parts of a model on a mesh.

    Attributes:
        is_first, is_padding: these describe the current microbatch of this rank.
    """

    def __init__(
        self,
        rank: int,
        world_size: int,
        schedule: BatchSchedule,
        *modules: nn.Module,
        exact: bool = False,
    ) -> None:
        self.schedule, self._rank, self._world_size = schedule, rank, world_size
        context = GenerationContext(0, rank, rank, world_size, ResumePoint(ResumeKind.INITIAL, 0))
        self.gradients = Gradients(
            context,
            CPU,
            exact=exact,
            clock=StepClock(Mock(), CPU, world_size),
            before_sending=lambda: None,
        )
        group = dist.group.WORLD
        for module in modules:
            if exact:
                self.gradients.add(Mock(module=module, process_group=Mock(size=lambda: world_size)))
            else:
                self.gradients.add_protected({"model": module}, Mock(get_group=lambda: group))
        self.is_first = self.is_padding = False

    def microbatches(self, step: int = 0) -> Iterator[slice]:
        """End the last step, as its commit does, and yield the samples of each microbatch."""
        self.gradients.settle()
        schedule, span = self.schedule, self.schedule.batch(step)
        size = schedule.fixed_size
        batch = GlobalBatch(
            schedule.microbatches(span, self._rank, self._world_size),
            span.num_samples,
            is_last=False,
            seed=batch_seed(0, 0, step),
            runs=runs_of(self._world_size, schedule.global_batch_size // size) if size else (),
        )
        for index, microbatch in enumerate(batch.microbatches):
            self.gradients.begin_microbatch(batch, index)
            self.is_first, self.is_padding = index == 0, not microbatch.num_samples
            yield slice(microbatch.start, microbatch.stop)

    def step(self, *optimizers: torch.optim.Optimizer) -> None:
        """Step these optimizers as if they were protected."""
        for optimizer in optimizers:
            self.gradients.flush(optimizer)
            optimizer.step()
