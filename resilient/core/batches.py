"""The division of the data: which rank trains on which samples in which step.

Everything here depends only on the number of global batches so far. An epoch is one order of the
samples. A global batch is the next `global_batch_size` samples in this order. The number of ranks
only determines which rank computes a sample. So a world of another size trains on the same global
batches, and no sample is skipped or repeated.

Every rank gets the same number of *microbatches* in a step, because each backward pass may have
collectives. A microbatch that a rank gets only for this reason is *padding*, with the weight zero.

A position here is a position in the order of an epoch. The order itself, a permutation with the
seed `epoch_seed`, is made in resilient/data, because this needs torch.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

_MASK_64 = (1 << 64) - 1
_GOLDEN_GAMMA = 0x9E3779B97F4A7C15

LARGEST_SHARE = 1.5
"""A fast rank gets at most this many times as many samples as without `BatchSchedule.rebalance`.
Its device may not have enough memory for more."""

MIN_GAIN = 0.05
"""`BatchSchedule.rebalance` changes nothing if a step would become shorter by less than this
fraction."""


class Microbatch(NamedTuple):
    """A part of a global batch, which one rank computes at a time.

    Attributes:
        number: its number in the global batch, from 0.
        start, stop: its positions start..stop-1 in the order of the epoch. For iterable data,
            `start` is its index on this rank.
        counts_for: the number of samples that the gradients count for, if that is not the number of
            positions.
    """

    number: int
    start: int
    stop: int
    counts_for: float | None = None

    @property
    def num_samples(self) -> float:
        """The weight of the gradients, in samples."""
        return self.stop - self.start if self.counts_for is None else self.counts_for


class Span(NamedTuple):
    """Global batch: the positions start..stop-1 in the order of an epoch."""

    epoch: int
    start: int
    stop: int

    @property
    def num_samples(self) -> int:
        return self.stop - self.start


class GlobalBatch(NamedTuple):
    """The data of one step, as one rank sees it.

    Attributes:
        microbatches: those of this rank, in order.
        num_samples: the gradients of a microbatch are weighted with its number of samples, divided
            by this number. It is the size of the global batch, divided by `accumulate`, because the
            script has already divided the loss by `accumulate`.
        is_last: the epoch has no further global batch.
        seed: depends only on the seed of the loader and on the position in the data.
        runs: with `exact=True`, the length of the run of each rank. The further microbatches of a
            rank are padding.
    """

    microbatches: tuple[Microbatch, ...]
    num_samples: float
    is_last: bool
    seed: int
    runs: tuple[int, ...] = ()


@dataclass(frozen=True)
class BatchSchedule:
    """The division of a data set into global batches and microbatches, for the whole job.

    Attributes:
        num_samples: number of samples in the data set.
        global_batch_size: number of samples in a step, over all ranks.
        drop_last: leave out the shorter batch at the end of an epoch.
        per_rank: each rank gets this number of microbatches of every batch, or more because of
            `max_microbatch`. The samples are divided as evenly as possible.
        min_microbatch: the smallest microbatch if the batch has enough samples.
        max_microbatch: the largest microbatch. With fewer ranks, each rank gets more microbatches.
        min_last: the last batch of an epoch gets samples of the batch before it, if it has fewer
            than this number.
        shares: the number of samples of each rank in a full global batch. Empty: the samples are
            divided as evenly as possible.
        fixed_size: if not 0, the global batch is cut into microbatches of this size, which are the
            same for any number of ranks. Each rank gets a run of neighbouring ones.
    """

    num_samples: int
    global_batch_size: int
    drop_last: bool = False
    per_rank: int = 1
    min_microbatch: int = 1
    max_microbatch: int | None = None
    min_last: int = 0
    shares: tuple[int, ...] = ()
    fixed_size: int = 0

    @property
    def steps_per_epoch(self) -> int:
        whole, rest = divmod(self.num_samples, self.global_batch_size)
        return whole if self.drop_last or rest == 0 else whole + 1

    def batch(self, step: int) -> Span:
        """Return the global batch that comes after this number of others."""
        epoch, index = divmod(step, self.steps_per_epoch)
        size, num_samples = self.global_batch_size, self.num_samples
        start, stop = index * size, min((index + 1) * size, num_samples)
        num_last = num_samples % size
        if not self.drop_last and 0 < num_last < self.min_last and size < num_samples:
            middle = num_samples - (size + num_last) // 2
            last = self.steps_per_epoch - 1
            start, stop = (middle, stop) if index == last else (start, min(stop, middle))
        return Span(epoch, start, stop)

    def microbatches(self, span: Span, rank: int, world_size: int) -> tuple[Microbatch, ...]:
        """Return the microbatches of this rank, in order.

        Invariant: for every world size, the weights of each position of the batch add up to 1.
        """
        if not self.fixed_size:
            return self._even_microbatches(span, rank, world_size)
        size = self.fixed_size
        first, end = run_of(rank, world_size, self.global_batch_size // size)
        microbatches = []
        for number in range(first, first + self.num_microbatches_per_rank(world_size)):
            start = span.start + number * size
            if number < end and start < span.stop:
                microbatches.append(Microbatch(number, start, min(start + size, span.stop)))
            else:
                stop = min(span.start + size, span.stop)
                microbatches.append(Microbatch(number, span.start, stop, counts_for=0.0))
        return tuple(microbatches)

    def num_microbatches_per_rank(self, world_size: int) -> int:
        """Return the number of microbatches that each rank gets of every batch."""
        if self.fixed_size:
            return -(-self.global_batch_size // (self.fixed_size * world_size))
        if self.max_microbatch is None:
            return self.per_rank
        largest_share = -(-self.global_batch_size // world_size)
        return max(self.per_rank, -(-largest_share // self.max_microbatch))

    def largest_microbatch(self, world_size: int) -> int:
        """Return the number of samples in the largest microbatch that any rank gets."""
        return max(
            microbatch.stop - microbatch.start
            for step in (0, self.steps_per_epoch - 1)
            for rank in range(world_size)
            for microbatch in self.microbatches(self.batch(step), rank, world_size)
        )

    def _even_microbatches(self, span: Span, rank: int, world_size: int) -> tuple[Microbatch, ...]:
        """Return the microbatches of a rank if the samples are divided as evenly as possible.

        BatchNorm cannot train on one sample, and the last batch of an epoch may have too few
        samples to avoid that. Then some ranks get padding, and a rank gets the same samples in
        several microbatches, where they count for a fraction.
        """
        num_microbatches = self.num_microbatches_per_rank(world_size)
        num_ranks = min(world_size, max(1, span.num_samples // self.min_microbatch))
        start, stop = run_of(rank, num_ranks, span.num_samples) if rank < num_ranks else (0, 0)
        if self.shares and span.num_samples == self.global_batch_size:
            start = sum(self.shares[:rank])
            stop = start + self.shares[rank]
        num_samples, first = stop - start, rank * num_microbatches
        if not num_samples:
            stop = min(self.min_microbatch, span.num_samples)
        num_runs = min(num_microbatches, max(1, num_samples // self.min_microbatch))
        microbatches = []
        for run in range(num_runs):
            begin, end = run_of(run, num_runs, stop - start)
            positions = span.start + start + begin, span.start + start + end
            numbers = range(*run_of(run, num_runs, num_microbatches))
            weight = (end - begin) / len(numbers) if num_samples else 0.0
            counts_for = None if num_samples and len(numbers) == 1 else weight
            microbatches += [
                Microbatch(first + number, *positions, counts_for) for number in numbers
            ]
        return tuple(microbatches)

    def rebalance(self, times_s: Sequence[float]) -> BatchSchedule:
        """Return a division with which all ranks need about the same time for a step.

        Args:
            times_s: the time that each rank has needed for its samples.
        """
        world_size = len(times_s)
        runs = [run_of(rank, world_size, self.global_batch_size) for rank in range(world_size)]
        even = [stop - start for start, stop in runs]
        shares = self.shares or tuple(even)
        num_microbatches = self.num_microbatches_per_rank(world_size)
        smallest = num_microbatches * self.min_microbatch
        if even[-1] < smallest:  # there are not enough samples to choose from
            return self
        largest = int(LARGEST_SHARE * even[0])
        if self.max_microbatch is not None:
            largest = min(largest, num_microbatches * self.max_microbatch)
        speeds = [share / time_s for share, time_s in zip(shares, times_s, strict=True)]
        new = _divide(self.global_batch_size, speeds, smallest, largest)
        expected_s = max(share / speed for share, speed in zip(new, speeds, strict=True))
        return replace(self, shares=new) if expected_s < (1 - MIN_GAIN) * max(times_s) else self


def run_of(rank: int, world_size: int, num_microbatches: int) -> tuple[int, int]:
    """Return the run start..stop-1 of microbatches that a rank gets. The first rank always has
    one."""
    each, rest = divmod(num_microbatches, world_size)
    start = rank * each + min(rank, rest)
    return start, start + each + (rank < rest)


def runs_of(world_size: int, num_microbatches: int) -> tuple[int, ...]:
    """Return the length of the run of each rank."""
    each, rest = divmod(num_microbatches, world_size)
    return (each + 1,) * rest + (each,) * (world_size - rest)


def _divide(
    num_samples: int, speeds: Sequence[float], smallest: int, largest: int
) -> tuple[int, ...]:
    """Divide the samples in proportion to the speeds of the ranks.

    Args:
        speeds: samples per second of each rank.
        smallest, largest: bounds for the number of samples of a rank. An even division is within
            these bounds.
    """

    def done_in(time_s: float) -> list[int]:
        return [min(max(int(time_s * speed), smallest), largest) for speed in speeds]

    too_short_s, too_long_s = 0.0, (largest + 1) / min(speeds)
    for _ in range(40):
        middle_s = (too_short_s + too_long_s) / 2
        if sum(done_in(middle_s)) <= num_samples:
            too_short_s = middle_s
        else:
            too_long_s = middle_s
    shares = done_in(too_short_s)
    for _ in range(num_samples - sum(shares)):
        free = [rank for rank, share in enumerate(shares) if share < largest]
        shares[min(free, key=lambda rank: (shares[rank] + 1) / speeds[rank])] += 1
    return tuple(shares)


def mix(*numbers: int) -> int:
    """Return a 63-bit seed that depends on all of these integers. Other integers give an unrelated
    seed.

    This chains the output function of SplitMix64 over the numbers (Steele, Lea and Flood, "Fast
    splittable pseudorandom number generators", 2014). The seed has 63 bits, because every random
    number generator accepts such a seed.
    """
    state = 0
    for number in numbers:
        state = (state ^ (number & _MASK_64)) + _GOLDEN_GAMMA & _MASK_64
        state = (state ^ state >> 30) * 0xBF58476D1CE4E5B9 & _MASK_64
        state = (state ^ state >> 27) * 0x94D049BB133111EB & _MASK_64
        state ^= state >> 31
    return state >> 1


def epoch_seed(seed: int, epoch: int) -> int:
    """Return the seed for the order of one epoch. It does not depend on the world size."""
    return mix(0x0DE5, seed, epoch)


def microbatch_seed(seed: int, step: int, microbatch: int) -> int:
    """Return the seed for the random numbers while a microbatch is loaded, for example for random
    crops."""
    return mix(0xDA7A, seed, step, microbatch)


def batch_seed(seed: int, epoch: int, num_before: int) -> int:
    """Return `GlobalBatch.seed`, from which `exact=True` derives the random numbers of a step.

    Args:
        num_before: number of earlier global batches in the epoch. -1: before the batches.
    """
    return mix(0x57E9, seed, epoch, num_before)
