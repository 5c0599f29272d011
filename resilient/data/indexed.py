"""The global batches of a map-style data set.

Everything follows from the position in the data; see `core.batches`. So after a fault, the loop
continues at the right batch, also with another number of ranks. `sampling` determines the samples
of each microbatch, and `workers` has the data workers.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from torch.utils.data import DistributedSampler, RandomSampler, SequentialSampler, default_collate

from resilient.core.batches import (
    BatchSchedule,
    GlobalBatch,
    Microbatch,
    batch_seed,
    microbatch_seed,
    runs_of,
)
from resilient.data.interfaces import Division, Hooks, Position
from resilient.data.sampling import RankSampling, SamplerOrder
from resilient.data.workers import Loader, LoaderCache, Loading
from resilient.errors import ConfigError
from resilient.state.rng import RandomState, set_seed

_WORKER_OPTIONS = ("worker_init_fn", "prefetch_factor", "multiprocessing_context")


class Indexed:
    """Implements `Source` for a data set with `__len__` and `__getitem__`.

    Args:
        options: the arguments of a DataLoader, with `shuffle`.
        loaders: keeps the data workers between generations.

    Raises:
        ConfigError: an argument is not supported.
    """

    def __init__(
        self,
        dataset: Any,
        division: Division,
        options: dict[str, Any],
        hooks: Hooks,
        loaders: LoaderCache,
    ) -> None:
        if division.batch_size is None:
            raise ConfigError("batch_size=None needs iterable data: pass a number")
        if options.get("shuffle") and options.get("sampler") is not None:
            raise ConfigError("pass either shuffle=True or sampler= to job.loader(), not both")
        self._order = _Order.of(
            dataset, options.get("sampler"), bool(options.get("shuffle")), division.seed
        )
        counted = dataset if self._order.sampler is None else self._order.sampler
        try:
            self._num_samples = len(counted)
        except TypeError:
            raise ConfigError(
                f"{type(counted).__name__} has no length: give it a __len__ method"
            ) from None
        if not self._num_samples:
            raise ConfigError("the data set is empty")
        self._hooks, self._drop_last = hooks, bool(options.get("drop_last"))
        self.division = division
        collate_fn = options.get("collate_fn") or default_collate
        self._loading = Loading(dataset, collate_fn, division.exact)
        self._workers: Loader | None = None
        if num_workers := options.get("num_workers"):
            given = {key: options[key] for key in _WORKER_OPTIONS if options.get(key) is not None}
            self._workers = loaders.claim(self._loading, num_workers, self, given)

    @property
    def division(self) -> Division:
        return self._division

    @division.setter
    def division(self, division: Division) -> None:
        size, largest = division.batch_size or 1, division.max_batch_size
        plain = BatchSchedule(
            self._num_samples,
            division.global_batch_size,
            self._drop_last,
            per_rank=division.accumulate,
            max_microbatch=largest,
        )
        if not plain.steps_per_epoch:
            raise ConfigError(
                f"the data set has {self._num_samples} samples, fewer than one global batch of "
                f"{division.global_batch_size}: lower batch_size, or pass drop_last=False"
            )
        # BatchNorm cannot train on a single sample, so a local batch has at least two. If it may
        # have at most three, some shares of the samples cannot be divided in this way.
        smallest = 1 if largest is not None and largest < 4 else min(2, size)
        training = replace(plain, min_microbatch=smallest, fixed_size=size if division.exact else 0)
        shuffle, seed, sampler = self._order
        self._division = division
        self._training = RankSampling(
            training,
            division.replica,
            division.num_replicas,
            shuffle,
            seed,
            None if sampler is None else SamplerOrder(sampler),
        )
        # Padding would count in the result of an evaluation, so every rank needs a real sample.
        evaluation = replace(plain, min_last=division.num_replicas)
        self._evaluation = replace(self._training, schedule=evaluation)
        self._runs = runs_of(division.num_replicas, division.global_batch_size // size)

    @property
    def _sampling(self) -> RankSampling:
        return self._training if self._hooks.protected else self._evaluation

    @property
    def num_per_step(self) -> int:
        sampling = self._training if self._hooks.trains else self._evaluation
        return sampling.schedule.num_microbatches_per_rank(sampling.world_size)

    @property
    def steps_per_epoch(self) -> int:
        return self._training.schedule.steps_per_epoch

    def _step_of(self, position: Position) -> int:
        return position.epoch * self.steps_per_epoch + position.num_before

    def batch(self, position: Position) -> GlobalBatch | None:
        num_left, sampling = self.steps_per_epoch - position.num_before, self._sampling
        if num_left <= 0:
            return None
        span = sampling.schedule.batch(self._step_of(position))
        return GlobalBatch(
            sampling.schedule.microbatches(span, sampling.rank, sampling.world_size),
            span.num_samples / self._division.accumulate,
            num_left == 1,
            batch_seed(sampling.seed, *position),
            self._runs,
        )

    def load(self, position: Position, microbatch: Microbatch) -> Any:
        began_ns, step = time.perf_counter_ns(), self._step_of(position)
        if self._workers is None:
            data = self._load_here(step, microbatch)
        else:
            check = self._hooks.check_interrupted
            data = self._workers.get(step, microbatch.number, self._sampling, check)
        self._hooks.loaded(began_ns, microbatch.stop - microbatch.start)
        return data

    def _load_here(self, step: int, microbatch: Microbatch) -> Any:
        sampling = self._sampling
        if sampling.schedule.fixed_size:  # a data worker uses the same seed
            set_seed(microbatch_seed(sampling.seed, step, microbatch.number))
        indices = sampling.indices(step, microbatch)
        if step == microbatch.number == 0:
            generators = RandomState()
            now = generators.read()
            self._loading.check_repeats(indices, lambda: generators.write(now))
        return self._loading.load(indices)

    def peek(self, epoch: int) -> Any:
        position = Position(epoch, 0)
        batch = self.batch(position)
        assert batch is not None
        return self.load(position, batch.microbatches[0])

    def rebalance(self, times_s: Sequence[float]) -> tuple[int, ...]:
        schedule = self._training.schedule.rebalance(times_s)
        if schedule is self._training.schedule:
            return ()
        self._training = replace(self._training, schedule=schedule)
        return schedule.shares

    def largest_batch(self, num_replicas: int) -> int:
        return self._training.schedule.largest_microbatch(num_replicas)

    def end_epoch(self) -> None:
        pass

    def identity(self) -> dict[str, Any]:
        shuffle, seed, sampler = self._order
        return {
            "num_samples": self._num_samples,
            "seed": seed,
            "shuffle": shuffle if sampler is None else type(sampler).__name__,
            "drop_last": self._drop_last,
        }

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        pass


class _Order(NamedTuple):
    """The order of the samples. If `sampler` is None, `shuffle` and `seed` determine the order."""

    shuffle: bool
    seed: int
    sampler: Any = None

    @classmethod
    def of(cls, dataset: Any, sampler: Any, shuffle: bool, seed: int) -> _Order:
        """Return the order that a DataLoader with these arguments would use.

        Raises:
            ConfigError: the sampler gives each rank only a part of the samples.
        """
        if type(sampler) is DistributedSampler:
            return cls(sampler.shuffle, sampler.seed)
        if isinstance(sampler, DistributedSampler):
            raise ConfigError(
                f"{type(sampler).__name__} divides the samples among the ranks itself: pass a "
                "sampler for a single process, which gives all indices"
            )
        is_whole = sampler is not None and getattr(sampler, "data_source", None) is dataset
        if is_whole and type(sampler) is SequentialSampler:
            return cls(False, seed)
        is_random = is_whole and isinstance(sampler, RandomSampler) and not sampler.replacement
        if is_random and sampler.num_samples == len(dataset):
            return cls(True, seed)
        return cls(shuffle, seed, sampler)
