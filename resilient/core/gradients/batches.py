"""The division of a step: which rank trains on which samples, and with which weight.

The data has one *shard* for each rank with which the job began. A shard is the sequence of batches
that this rank gets under torchrun. A *round* is one batch of each shard, and a global batch is
`accumulate` rounds. The number of ranks only determines which rank computes a sample. So a world of
another size trains on the same global batches, and a fault skips or repeats no sample.

As under torchrun, all batches of the shards have the same weight, also the short ones at the end of
an epoch. Every rank gets the same number of *microbatches* in a step, because each backward pass
may have collectives. A microbatch that a rank gets only for this reason is *padding*, with the
weight zero.
"""

from dataclasses import dataclass
from typing import NamedTuple

_MASK_64 = (1 << 64) - 1
_GOLDEN_GAMMA = 0x9E3779B97F4A7C15


class Microbatch(NamedTuple):
    """A part of a global batch, which one rank computes at a time.

    Attributes:
        number: its number in the global batch, from 0.
        start, stop: its positions start..stop-1 among the samples of the global batch. If the
            batches stay whole, a position is that of a batch.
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


class GlobalBatch(NamedTuple):
    """The data of one step, as one rank sees it.

    Attributes:
        microbatches: those of this rank, in order.
        num_samples: the gradients of a microbatch are weighted with its number of samples, divided
            by this number. It is the size of one round, because the script has already divided the
            loss by `accumulate`.
        is_last: the epoch has no further global batch.
        seed: depends only on the seed of the loader and on the position in the data.
        runs: with `whole_batches`, the length of the run of each rank. The further microbatches of
            a rank are padding.
        sizes: the real number of samples for which each microbatch counts, if its weight has
            another unit.
        is_ragged: some rank joins batches of different sizes. One factor for the joined batch
            cannot give each of them the same weight.
        may_be_weighted: the weights would differ on another number of ranks, which the job has or
            may get.
        assumes_mean: they do so, although the script has not said what its loss is.
        num_left: the number of further global batches in the epoch, if all ranks know it.
    """

    microbatches: tuple[Microbatch, ...]
    num_samples: float
    is_last: bool
    seed: int
    runs: tuple[int, ...] = ()
    sizes: tuple[float, ...] = ()
    is_ragged: bool = False
    may_be_weighted: bool = False
    assumes_mean: bool = False
    num_left: int | None = None

    def with_weight(self, weight: float, num_samples: float) -> GlobalBatch:
        """Return this step with the same weight for all microbatches of this rank."""
        own = tuple(microbatch._replace(counts_for=weight) for microbatch in self.microbatches)
        return self._replace(microbatches=own, num_samples=num_samples)


@dataclass(frozen=True)
class Dealer:
    """Deals the batches of the shards out to the ranks.

    Attributes:
        batch_size: number of samples in a full batch of a shard.
        is_whole: the batches are never cut or joined. With fewer ranks, each rank gets more.
        is_equal: all microbatches of a round have the same size and the same weight. The first
            samples of the round are used twice if that is necessary.
        max_microbatch: the largest microbatch. With fewer ranks, each rank gets more microbatches.
        size_multiple: with `is_equal`, this number divides the size of each microbatch.
        is_summed: the script adds up the losses of the samples, so none can count for a fraction.
            A microbatch may then have a single sample, and one that repeats another is padding.
    """

    num_shards: int
    world_size: int
    batch_size: int
    is_whole: bool = False
    is_equal: bool = False
    max_microbatch: int | None = None
    size_multiple: int = 1
    is_summed: bool = False

    @property
    def cuts(self) -> bool:
        """Whether the samples of a round are divided anew. Otherwise the batches stay whole."""
        is_usual = self.world_size == self.num_shards and self._per_round == 1
        return not self.is_whole and not is_usual

    @property
    def _per_round(self) -> int:
        """The number of microbatches into which each rank cuts its samples of a round."""
        largest_share = -(-self.batch_size * self.num_shards // self.world_size)
        return -(-largest_share // (self.max_microbatch or largest_share))

    def num_microbatches(self, num_rounds: int) -> int:
        """Return the number of microbatches that each rank gets in a step of so many rounds."""
        if self.cuts:
            return num_rounds * self._per_round
        return -(-num_rounds * self.num_shards // self.world_size)

    def largest_microbatch(self) -> int:
        """Return the number of samples in the largest microbatch that any rank gets."""
        if not self.cuts:
            return self.batch_size
        parts = self.cut(self.batch_size * self.num_shards, 0)
        return max(part.stop - part.start for part in parts)

    def whole(self, num_rounds: int, rank: int) -> tuple[Microbatch, ...]:
        """Return the microbatches of a rank if the batches stay whole.

        The batches of a step are numbered shard by shard, and each rank gets a run of them. So with
        as many ranks as shards, each rank gets its own shard. Padding repeats the first batch of
        the run, so that the rank needs no further shard.
        """
        num_batches = num_rounds * self.num_shards
        first, end = run_of(rank, self.world_size, num_batches)
        filler = first % num_batches
        return tuple(
            Microbatch(number, number, number + 1)
            if number < end
            else Microbatch(number, filler, filler + 1, counts_for=0.0)
            for number in range(first, first + self.num_microbatches(num_rounds))
        )

    def cut(self, num_samples: int, rank: int) -> tuple[Microbatch, ...]:
        """Return the microbatches of a rank in a round with this number of samples.

        BatchNorm cannot train on one sample, and the last round of an epoch may have too few
        samples to avoid that. Then some ranks get padding, and a rank gets the same samples in
        several microbatches, where they count for a fraction.

        Invariant: the weights of all microbatches add up to `num_samples`. Without `is_equal`, the
        weights of each position add up to 1. With it, the positions after the round wrap around.
        """
        per_round, smallest = self._per_round, self._smallest
        numbers = range(rank * per_round, (rank + 1) * per_round)
        if self.is_equal:
            weight = num_samples / (self.world_size * per_round)
            size = max(smallest, -(-num_samples // (self.world_size * per_round)))
            size += -size % self.size_multiple
            return tuple(Microbatch(i, i * size, (i + 1) * size, weight) for i in numbers)
        num_ranks = min(self.world_size, max(1, num_samples // smallest))
        start, stop = run_of(rank, num_ranks, num_samples) if rank < num_ranks else (0, 0)
        if start == stop:
            return tuple(Microbatch(i, 0, min(smallest, num_samples), 0.0) for i in numbers)
        num_runs = min(per_round, max(1, (stop - start) // smallest))
        microbatches = []
        for run in range(num_runs):
            begin, end = run_of(run, num_runs, stop - start)
            same = numbers[slice(*run_of(run, num_runs, per_round))]
            counted = same[:1] if self.is_summed else same
            weight = (end - begin) / len(counted)
            microbatches += [
                Microbatch(i, start + begin, start + end, weight * (i in counted)) for i in same
            ]
        return tuple(microbatches)

    @property
    def _smallest(self) -> int:
        """The smallest microbatch if the round has enough samples. If a microbatch may have at most
        three samples, some shares cannot be cut into parts of at least two."""
        return 1 if self.is_summed or (self.max_microbatch or 4) < 4 else min(2, self.batch_size)


def run_of(rank: int, world_size: int, num_microbatches: int) -> tuple[int, int]:
    """Return the run start..stop-1 of microbatches that a rank gets. The first rank always has
    one."""
    each, rest = divmod(num_microbatches, world_size)
    start = rank * each + min(rank, rest)
    return start, start + each + (rank < rest)


def runs_of(world_size: int, num_pieces: int, per_piece: int = 1) -> tuple[int, ...]:
    """Return the length of the run of each rank, if each piece has so many microbatches."""
    each, rest = divmod(num_pieces, world_size)
    return ((each + 1) * per_piece,) * rest + (each * per_piece,) * (world_size - rest)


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


def microbatch_seed(seed: int, microbatch: int) -> int:
    """Return the seed for the random numbers while a microbatch is loaded, for example for random
    crops. `seed` is that of its global batch."""
    return mix(0xDA7A, seed, microbatch)


def batch_seed(seed: int, epoch: int, num_before: int) -> int:
    """Return `GlobalBatch.seed`, from which `exact=True` derives the random numbers of a step.

    Args:
        num_before: number of earlier global batches in the epoch. -1: before the batches.
    """
    return mix(0x57E9, seed, epoch, num_before)
