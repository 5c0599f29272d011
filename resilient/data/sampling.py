"""The samples of each microbatch, and the order in which a rank loads its microbatches.

The order of the samples depends only on the seed and the epoch. Which microbatches a rank gets
depends only on its rank and the world size. So data workers can load data ahead from any step.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy
import torch

from resilient.core.batches import BatchSchedule, Microbatch, epoch_seed, microbatch_seed
from resilient.errors import ConfigError
from resilient.state.rng import RandomState, set_seed


class LoadRequest(NamedTuple):
    """A request to load one microbatch.

    Attributes:
        microbatch: number of the microbatch in its global batch.
        seed: seed for the random numbers that are drawn while it is loaded.
        indices: indices of its samples in the data set.
    """

    step: int
    microbatch: int
    seed: int
    indices: list[int]


@dataclass(frozen=True)
class RankSampling:
    """Determines what one rank loads in one generation, and in which order.

    The object does not refer to its loader, because the data workers keep it for longer than the
    loader exists.
    """

    schedule: BatchSchedule
    rank: int
    world_size: int
    shuffle: bool
    seed: int
    sampler: SamplerOrder | None = None

    def requests(self, step: int, first_microbatch: int) -> Iterator[LoadRequest]:
        """Yield the requests for all microbatches of this rank from this step on.

        Args:
            first_microbatch: number of the first microbatch to load in this step.
        """
        for later in itertools.count(step):
            for microbatch in self.schedule.microbatches(
                self.schedule.batch(later), self.rank, self.world_size
            ):
                if later > step or microbatch.number >= first_microbatch:
                    seed = microbatch_seed(self.seed, later, microbatch.number)
                    yield LoadRequest(
                        later, microbatch.number, seed, self.indices(later, microbatch)
                    )

    def indices(self, step: int, microbatch: Microbatch) -> list[int]:
        """Return the indices of the samples of a microbatch."""
        if self.sampler is not None:
            order = self.sampler.of_epoch(self.seed, self.schedule.batch(step).epoch)
        elif self.shuffle:
            order = order_of_epoch(
                self.schedule.num_samples, self.seed, self.schedule.batch(step).epoch
            )
        else:
            return list(range(microbatch.start, microbatch.stop))
        return order[microbatch.start : microbatch.stop].tolist()


class SamplerOrder:
    """The order of the samples, if a sampler of the script determines it.

    The order must be the same on every rank and after a fault. So the random numbers that the
    sampler draws depend only on the seed and the epoch.
    """

    def __init__(self, sampler: Any) -> None:
        self._sampler = sampler
        self._orders: dict[int, numpy.ndarray] = {}  # by epoch

    def __len__(self) -> int:
        return len(self._sampler)

    def of_epoch(self, seed: int, epoch: int) -> numpy.ndarray:
        """Return the indices of the samples of one epoch.

        Raises:
            ConfigError: the sampler gives another number of indices than its length.
        """
        if epoch not in self._orders:
            order = torch.tensor(self._draw(epoch_seed(seed, epoch), epoch), dtype=torch.int64)
            if len(order) != len(self):
                raise ConfigError(
                    f"the length of {type(self._sampler).__name__} is {len(self)}, but it gave "
                    f"{len(order)} indices: correct its __len__ method"
                )
            # Keep the order of the last epoch, because data workers load the next epoch ahead.
            self._orders = {old: kept for old, kept in self._orders.items() if old >= epoch - 1}
            self._orders[epoch] = order.numpy()
        return self._orders[epoch]

    def _draw(self, seed: int, epoch: int) -> list[int]:
        """Return the indices that the sampler gives with this seed."""
        if hasattr(self._sampler, "set_epoch"):
            self._sampler.set_epoch(epoch)
        generator = getattr(self._sampler, "generator", None)
        if isinstance(generator, torch.Generator):
            generator.manual_seed(seed)
        generators = RandomState()
        before = generators.read()
        set_seed(seed)
        try:
            return list(self._sampler)
        finally:
            generators.write(before)


@functools.lru_cache(maxsize=4)  # enough for two data sets, and two epochs of each
def order_of_epoch(num_samples: int, seed: int, epoch: int) -> numpy.ndarray:
    """Return the order of the samples in one epoch.

    Returns:
        A permutation of the indices (int64). It is cached, so the caller must not change it. It
        is a NumPy array, because slicing a tensor is much slower.
    """
    generator = torch.Generator()
    generator.manual_seed(epoch_seed(seed, epoch))
    return torch.randperm(num_samples, generator=generator).numpy()
