"""The division of the data: which rank trains on which samples in which step.

Everything here depends only on the number of global batches so far. An epoch is one order of the
samples. A global batch is the next `global_batch_size` samples in this order, and it is cut into
`num_microbatches` equal microbatches. The number of ranks only determines which rank computes a
microbatch: each rank gets a run of neighbouring microbatches, and if they cannot be divided evenly,
the first ranks get one more. So a world of another size trains on the same microbatches, and no
sample is skipped or repeated.

A position here is a position in the order of an epoch. The order itself, a permutation with the
seed `epoch_seed`, is made in resilient/data, because this needs torch.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from resilient.errors import ConfigError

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
        start, stop: its positions start..stop-1 in the order of the epoch.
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


@dataclass(frozen=True)
class BatchSchedule:
    """The division of a data set into global batches and microbatches, for the whole job.

    Attributes:
        num_samples: number of samples in the data set.
        global_batch_size: number of samples in a step, over all ranks.
        num_microbatches: number of microbatches in a full global batch.
        epochs: number of passes over the data set; None: until max_steps.
        max_steps: number of global batches after which the data ends; None: only the epochs count.
        drop_last: leave out the shorter batch at the end of an epoch.
        per_rank: if not 0, each rank gets this number of microbatches of every batch, or
            more because of `max_microbatch`. The samples are divided as evenly as possible, and
            `num_microbatches` is not used.
        min_microbatch: with `per_rank`, the smallest microbatch if the batch has enough samples.
        max_microbatch: with `per_rank`, the largest microbatch. With fewer ranks, each rank gets
            more microbatches.
        min_last: the last batch of an epoch gets samples of the batch before it, if it has fewer
            than this number.
        shares: with `per_rank`, the number of samples of each rank in a full global batch. Empty:
            the samples are divided as evenly as possible.
    """

    num_samples: int
    global_batch_size: int
    num_microbatches: int
    epochs: int | None = 1
    max_steps: int | None = None
    drop_last: bool = True
    per_rank: int = 0
    min_microbatch: int = 1
    max_microbatch: int | None = None
    min_last: int = 0
    shares: tuple[int, ...] = ()

    def check(self) -> None:
        """Raise ConfigError if the options do not fit together. The message says what would fit."""
        for name, value in (
            ("global_batch_size", self.global_batch_size),
            ("num_microbatches", self.num_microbatches),
            ("epochs", self.epochs),
            ("max_steps", self.max_steps),
        ):
            if value is None and name in ("epochs", "max_steps"):
                continue
            if not isinstance(value, int) or isinstance(value, bool) or value < 1:
                raise ConfigError(f"{name} must be a whole number of at least 1, not {value!r}")
        if self.epochs is None and self.max_steps is None:
            raise ConfigError("epochs=None never ends: give max_steps as well")
        if self.num_samples < 1:
            raise ConfigError("the data set is empty")
        if self.global_batch_size % self.num_microbatches:
            raise ConfigError(_what_fits(self.global_batch_size, self.num_microbatches))
        if self.drop_last and self.num_samples < self.global_batch_size:
            raise ConfigError(
                f"the data set has {self.num_samples} samples, fewer than one global batch of "
                f"{self.global_batch_size}: lower global_batch_size, or pass drop_last=False"
            )

    @property
    def microbatch_size(self) -> int:
        """The number of samples in a microbatch. The last one of a shorter batch may have fewer."""
        return self.global_batch_size // self.num_microbatches

    @property
    def steps_per_epoch(self) -> int:
        whole, rest = divmod(self.num_samples, self.global_batch_size)
        return whole if self.drop_last or rest == 0 else whole + 1

    @property
    def num_steps(self) -> int:
        """The number of global batches in the whole job."""
        if self.epochs is None:
            assert self.max_steps is not None  # check() has made sure of this
            return self.max_steps
        of_epochs = self.epochs * self.steps_per_epoch
        return of_epochs if self.max_steps is None else min(of_epochs, self.max_steps)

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

    def num_microbatches_of(self, span: Span) -> int:
        """Return the number of microbatches with samples. A shorter batch at the end of an epoch
        may have fewer than num_microbatches."""
        return -(-span.num_samples // self.microbatch_size)

    def microbatches(self, span: Span, rank: int, world_size: int) -> tuple[Microbatch, ...]:
        """Return the microbatches of this rank, in order. There may be none.

        Invariant: for every world size, each position of the batch is in exactly one microbatch of
        one rank, and the microbatches are the same. This does not hold with `per_rank`.
        """
        if self.per_rank:
            return self._microbatches_per_rank(span, rank, world_size)
        size, num_microbatches = self.microbatch_size, self.num_microbatches_of(span)
        return tuple(
            Microbatch(
                index, span.start + index * size, min(span.start + (index + 1) * size, span.stop)
            )
            for index in range(*run_of(rank, world_size, num_microbatches))
        )

    def num_microbatches_per_rank(self, world_size: int) -> int:
        """Return the number of microbatches that each rank gets of every batch, with `per_rank`."""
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

    def _microbatches_per_rank(
        self, span: Span, rank: int, world_size: int
    ) -> tuple[Microbatch, ...]:
        """Return the microbatches of a rank if every rank gets the same number of them.

        Every rank must run the same number of backwards, and BatchNorm cannot train on one sample.
        The last batch of an epoch may have too few samples for that. Then some ranks get samples
        that count for nothing, and a rank gets the same samples in several microbatches, where they
        count for a fraction.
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

        Only possible with `per_rank`.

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


def _what_fits(global_batch_size: int, num_microbatches: int) -> str:
    """Say which batch sizes and which numbers of microbatches would be possible."""
    below = global_batch_size // num_microbatches * num_microbatches
    sizes = [str(size) for size in (below, below + num_microbatches) if size > 0]
    near = _nearest_divisors(global_batch_size, num_microbatches)
    counts = [str(count) for count in near if count > 0]
    return (
        f"global_batch_size={global_batch_size} cannot be cut into {num_microbatches} equal "
        f"microbatches: use global_batch_size={' or '.join(sizes)}, or "
        f"num_microbatches={' or '.join(counts)}"
    )


def _nearest_divisors(number: int, near: int) -> list[int]:
    """Return the largest divisor of the number that is at most `near`, and the smallest one that is
    at least `near`, if they exist."""
    below = next((d for d in range(min(near, number), 0, -1) if number % d == 0), 0)
    above = next((d for d in range(near, number + 1) if number % d == 0), 0)
    return [below, above] if above else [below]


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


def stream_seed(seed: int, step: int, loop: int, microbatch: int) -> int:
    """Return the seed for random numbers in the train function, for example for dropout. It does
    not depend on the world size.

    Args:
        loop: the number of the loop over the microbatches of this step, from 0.
        microbatch: the microbatch; -1: after this loop. With loop -1: before the first loop.
    """
    return mix(0x57E9, seed, step, loop + 1, microbatch + 1)
