"""Takes the real `Gradients` of one rank through the steps of a schedule, without a job."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple
from unittest.mock import Mock

import torch
import torch.distributed as dist
from torch import nn

from resilient.core.devices.generation import GenerationContext
from resilient.core.devices.step_clock import StepClock
from resilient.core.gradients.averaging import Gradients
from resilient.core.gradients.batches import Dealer, GlobalBatch, Microbatch, batch_seed, runs_of
from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.ext.exact.call import ExactAveraging

CPU = torch.device("cpu")


class Span(NamedTuple):
    """The samples start..stop-1 of a global batch."""

    start: int
    stop: int

    @property
    def num_samples(self) -> int:
        return self.stop - self.start


@dataclass(frozen=True)
class BatchSchedule:
    """Steps over samples that are in order. All samples of a step have the same weight.

    Attributes:
        fixed_size: if not 0, the microbatches have this size in any world.
    """

    num_samples: int
    global_batch_size: int
    max_microbatch: int | None = None
    fixed_size: int = 0

    @property
    def steps_per_epoch(self) -> int:
        return -(-self.num_samples // self.global_batch_size)

    def batch(self, step: int) -> Span:
        start = step % self.steps_per_epoch * self.global_batch_size
        return Span(start, min(start + self.global_batch_size, self.num_samples))

    def microbatches(self, span: Span, rank: int, world_size: int) -> tuple[Microbatch, ...]:
        size = self.fixed_size or 1
        dealer = Dealer(
            self.global_batch_size // size, world_size, size, is_whole=bool(self.fixed_size),
            max_microbatch=self.max_microbatch,
        )  # fmt: skip
        if not self.fixed_size:
            parts = dealer.cut(span.num_samples, rank)
            return tuple(
                its._replace(start=span.start + its.start, stop=span.start + its.stop)
                for its in parts
            )
        found = []
        for its in dealer.whole(1, rank):
            start = span.start + its.start * size
            is_real = its.num_samples and start < span.stop
            start = start if is_real else span.start
            stop = min(start + size, span.stop)
            found.append(Microbatch(its.number, start, stop, None if is_real else 0.0))
        return tuple(found)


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
            clock=StepClock(Mock(), CPU, world_size),
        )
        if exact:
            self.gradients.custom = ExactAveraging(context, CPU)
        group = dist.group.WORLD
        for module in modules:
            if exact:
                ranks = Mock(size=lambda: world_size)
                self.gradients.add(
                    Mock(module=module, process_group=ranks, parameters_to_ignore=())
                )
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
