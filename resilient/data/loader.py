"""The data loader of `job.loader`, which gives each rank its share of every global batch.

It is a real `torch.utils.data.DataLoader`, so scripts and frameworks can read its attributes. Only
the assignment of the samples differs. A global batch keeps its size when the number of ranks
changes. The remaining ranks share its samples as evenly as possible, and their gradients are
weighted by the number of samples.

Here, a *local batch* is what the loop receives on one rank, for one backward pass. An optimizer
step can have several local batches. On a mesh, the samples are divided among the replicas, and all
ranks of a replica get the same local batches.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from enum import Enum
from typing import Any, NamedTuple, Protocol

import torch
from torch.utils.data import DataLoader, DistributedSampler, RandomSampler, SequentialSampler

from resilient.core.batches import Span
from resilient.data.indexed import Batch, Batches, Hooks
from resilient.errors import ConfigError
from resilient.state.checkpoint_reader import saved_batch_size
from resilient.state.objects import Replicated
from resilient.torch_private.data_loader import pin_memory

_ENDLESS = 1 << 40  # a number of global batches; `job.epochs` decides when the training ends
_WORKER_OPTIONS = ("worker_init_fn", "prefetch_factor", "multiprocessing_context")
_OPTIONS = frozenset(inspect.signature(DataLoader.__init__).parameters)


class EpochCounter:
    """The number of epochs that have ended on every rank. All protected loaders share it."""

    def __init__(self) -> None:
        self.num_ended = 0


class LoaderHooks(Hooks, Protocol):
    """The calls from a loader to the job.

    Attributes:
        protected: the script has passed the loader to `job.protect`.
    """

    protected: bool

    @property
    def has_unused_batch(self) -> bool:
        """Whether the loop has received a global batch for which no step was made yet."""

    def begin_pass(self) -> bool:
        """Handle a new iterator. Return False if it may only show the first batch of the epoch."""

    def end_pass(self) -> None:
        """Handle the end of an iterator that has no batch left."""

    def abandon_pass(self) -> None:
        """Handle the end of an iterator that the script has dropped, for example with `break`."""

    def check_accumulating(self) -> None:
        """Raise ConfigError if the optimizer has stepped, although the step has further batches."""

    def begin_microbatches(
        self, num_microbatches: int, num_microbatches_here: int, ranks: list[int] | None = None
    ) -> None:
        """Handle the beginning of the loop over the microbatches of a batch.

        Args:
            num_microbatches: number of microbatches in the batch, over all ranks.
            num_microbatches_here: number of microbatches on this rank.
            ranks: the ranks that have a microbatch. None: as many of the first ranks as there are
                microbatches.
        """


class JobLoader(DataLoader, Replicated):
    """DataLoader that yields the remaining local batches of the current epoch.

    A loader that the script does not pass to `job.protect` is for an evaluation. Then each pass
    covers the whole data set. Every rank gets the same number of batches, because the loop of the
    evaluation may have a collective. So if a batch has fewer samples than there are ranks, some
    ranks read a sample again.

    Attributes:
        first_world_size: number of ranks with which the job began. It stays the same if the job is
            stopped, and later continues with another number of ranks.
        device: if Accelerate has prepared the loader, the device for the batches.
    """

    def __init__(
        self,
        dataset: Any,
        batch_size: int,
        shuffle: bool,
        *,
        accumulate: int,
        max_batch_size: int | None,
        seed: int,
        epochs: EpochCounter,
        first_world_size: int,
        checkpoint_directory: str | None,
        options: dict[str, Any],
        **of_job: Any,
    ) -> None:
        """Create a loader for one rank.

        Args:
            batch_size: number of samples in a local batch if there are `first_world_size` ranks.
            accumulate: number of local batches for each optimizer step.
            max_batch_size: if a local batch would be larger, there are more local batches for each
                optimizer step instead.
            checkpoint_directory: the directory from which the job continues. Its checkpoints show
                with how many ranks the job began. None: the job has no checkpoint yet.
            options: the other arguments of a DataLoader.
            of_job: arguments of `Batches` that the job sets, and not the script.

        Raises:
            ConfigError: an argument is not supported.
        """
        if unknown := sorted(options.keys() - _OPTIONS):
            raise ConfigError(
                f"job.loader() has no argument {unknown[0]}=: it takes those of a DataLoader"
            )
        if options.get("batch_sampler") is not None:
            raise ConfigError(
                "job.loader() does not support batch_sampler: remove "
                f"batch_sampler={type(options['batch_sampler']).__name__}(...), and pass sampler= "
                "to choose the order"
            )
        numbers = {"batch_size": batch_size, "accumulate": accumulate}
        if max_batch_size is not None:
            numbers["max_batch_size"] = max_batch_size
        for name, value in numbers.items():
            if not isinstance(value, int) or isinstance(value, bool) or value < 1:
                raise ConfigError(f"{name} must be a whole number of at least 1, not {value!r}")
        if shuffle and options.get("sampler") is not None:
            raise ConfigError("pass either shuffle=True or sampler= to job.loader(), not both")
        generator = options.get("generator")
        self._epochs = epochs
        order = _Order.of(
            dataset,
            options.get("sampler"),
            shuffle=bool(shuffle),
            seed=seed if generator is None else generator.initial_seed(),
        )
        self.first_world_size = first_world_size
        if checkpoint_directory is not None:
            num_samples = len(dataset if order.sampler is None else order.sampler)
            saved = saved_batch_size(checkpoint_directory, num_samples, batch_size, accumulate)
            if saved is not None:
                self.first_world_size = saved // (batch_size * accumulate)
        self._batches = _EpochBatches(
            dataset,
            epochs_of_job=epochs,
            local_batch=(batch_size, accumulate, max_batch_size),
            global_batch_size=batch_size * accumulate * self.first_world_size,
            shuffle=order.shuffle,
            seed=order.seed,
            sampler=order.sampler,
            drop_last=bool(options.get("drop_last")),
            num_workers=options.get("num_workers", 0),
            collate_fn=options.get("collate_fn"),
            worker_options={
                name: options[name] for name in _WORKER_OPTIONS if options.get(name) is not None
            },
            **of_job,
        )
        self._is_step_due = True
        self._must_ask = max_batch_size is not None
        self._pins_memory = bool(options.get("pin_memory")) and torch.accelerator.is_available()
        self.device: torch.device | None = None
        super().__init__(dataset, batch_size, bool(shuffle), **options)
        if options.get("sampler") is None:
            # Scripts for DDP call `sampler.set_epoch` at the beginning of each epoch.
            self.sampler.set_epoch = lambda epoch: None  # type: ignore[attr-defined]

    @property
    def hooks(self) -> LoaderHooks:
        return self._batches.hooks

    def __len__(self) -> int:
        """Return the number of local batches in an epoch."""
        return self._batches.steps_per_epoch * self._batches.num_per_step

    @property
    def step_due(self) -> bool:
        """Whether the optimizer must step after the current batch.

        This is always True without `accumulate=` and `max_batch_size=`.
        """
        self._must_ask = False
        return self._is_step_due

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        self._batches.prepare(is_evaluation=not self.hooks.protected)
        if not self.hooks.begin_pass():
            yield from map(self._place, self._batches.first_of_epoch())
            raise ConfigError(
                "the script reads the protected loader a second time in the same epoch. Read it "
                "once in each epoch of job.epochs(). To train on two data sets, use "
                "torch.utils.data.ConcatDataset or zip(loader_a, loader_b)"
            )
        try:
            for batch in self._batches:
                for index, data in enumerate(batch):
                    if index:
                        self.hooks.check_accumulating()
                    self._is_step_due = index == len(batch) - 1
                    yield self._place(data)
                self._check_asked()
        except GeneratorExit:
            self.hooks.abandon_pass()
            raise
        self.hooks.end_pass()

    def _place(self, data: Any) -> Any:
        """Move the batch to pinned memory or to the device, if the script has asked for that."""
        if self._pins_memory:
            data = pin_memory(data)
        if self.device is None:
            return data
        return sys.modules["accelerate.utils"].send_to_device(data, self.device, non_blocking=True)

    @property
    def _is_accelerate_prepared(self) -> bool:
        """Whether Accelerate has already prepared the loader. Because this is always True,
        `Accelerator.prepare` returns the loader unchanged."""
        return True

    @_is_accelerate_prepared.setter
    def _is_accelerate_prepared(self, value: bool) -> None:
        """Move the batches to the device from now on. `Accelerator.prepare` sets this attribute."""
        self.device = sys.modules["accelerate.state"].AcceleratorState().device

    def _check_asked(self) -> None:
        """Check that the script reads `step_due` if `max_batch_size` is set.

        Otherwise the optimizer would step too often as soon as there are fewer ranks.

        Raises:
            ConfigError: the script does not read `step_due`.
        """
        if self._must_ask and self.hooks.protected:
            raise ConfigError(
                "with max_batch_size=, the optimizer does not step after every batch: write "
                "`if loader.step_due:` before optimizer.step() and optimizer.zero_grad()"
            )

    def take_back(self) -> None:
        """Return to the position before the last global batch, because no step has used it."""
        self._batches.consumed -= 1

    def state_dict(self) -> dict[str, Any]:
        return self._batches.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._batches.load_state_dict(state)

    @property
    def num_done(self) -> int:
        """Number of local batches of the current epoch for which the optimizer has stepped.

        After a fault, it includes those before the fault: `enumerate(loader, loader.num_done)`.
        """
        if not self.hooks.protected:
            return 0
        num_steps = self._epochs.num_ended * self._batches.steps_per_epoch
        num_steps += self.hooks.has_unused_batch
        return (self._batches.consumed - num_steps) * self._batches.num_per_step

    def rebalance(self, times_s: Sequence[float]) -> tuple[int, ...]:
        """Divide the next global batches by the speed of the ranks. All ranks must call this at the
        same step.

        Args:
            times_s: the time that each rank needs for a step.

        Returns:
            The number of samples of each rank, or () if the division has not changed.
        """
        return self._batches.rebalance(times_s)

    def largest_batch(self, num_replicas: int | None = None) -> int:
        """Return the number of samples in the largest local batch that any replica gets.

        Args:
            num_replicas: the number of replicas that share a global batch. None: the current one.
        """
        return self._batches.schedule.largest_microbatch(
            num_replicas or self._batches._sampling.world_size
        )

    def steps_until(self, num_epochs: int) -> int:
        """Return the number of optimizer steps until `num_epochs` epochs are complete."""
        return num_epochs * self._batches.steps_per_epoch - self._batches.consumed

    def end_epoch(self, num_epochs: int) -> None:
        """Skip the remaining batches, so that `num_epochs` epochs are complete."""
        self._batches.consumed = num_epochs * self._batches.steps_per_epoch


class Normalization(Enum):
    """The samples or tokens over which a framework averages the loss.

    Attributes:
        BATCH: those of one local batch.
        RANK: those of all local batches that this rank has in the optimizer step.
        STEP: those of all ranks in the optimizer step. The framework then multiplies the loss by
            the number of ranks.
    """

    BATCH = "batch"
    RANK = "rank"
    STEP = "step"


class FrameworkLoader(JobLoader):
    """Loader for a training framework, which has its own loop and counts the epochs itself.

    Attributes:
        is_read_ahead: the framework reads several batches before it trains on the first of them.
            Then it must call `begin_backward` before each backward pass.
        mask: function that removes the labels from a batch. It is called if all samples of the
            batch already count in another batch. This happens if the last optimizer step of an
            epoch has fewer samples than batches. None: the framework averages the loss over each
            batch alone, so the labels do no harm.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.is_read_ahead = False
        self.mask: Callable[[Any], Any] | None = None
        self._batch: Batch | None = None
        self._num_begun = 0

    def skip_to(self, num_steps: int, num_epochs: int) -> None:
        """Continue from a checkpoint of the framework.

        Args:
            num_steps: number of optimizer steps before the checkpoint.
            num_epochs: number of complete epochs before the checkpoint.
        """
        self._batches.consumed = num_steps
        self._epochs.num_ended = num_epochs

    @property
    def steps_per_epoch(self) -> int:
        """Number of optimizer steps in an epoch."""
        return self._batches.steps_per_epoch

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        self._batches.prepare(is_evaluation=False)
        for batch in self._batches:
            self._batch, self._num_begun = batch, 0
            known: tuple[int, int] | None = None
            for microbatch in batch.microbatches:
                data = self._batches._load(batch.step, microbatch)
                is_again = not microbatch.num_samples or known == (
                    microbatch.start,
                    microbatch.stop,
                )
                known = microbatch.start, microbatch.stop
                if is_again and self.mask is not None:
                    data = self.mask(data)
                if not self.is_read_ahead:
                    self.begin_backward()
                yield self._place(data)

    def begin_backward(self, normalization: Normalization = Normalization.BATCH) -> None:
        """Set the weight for the gradients of the next backward pass."""
        batch, index = self._batch, self._num_begun
        assert batch is not None
        self._num_begun += 1
        if index == 0:
            self.hooks.begin_microbatches(batch._num_microbatches, len(batch), None)
        weights, total = (
            [microbatch.num_samples for microbatch in batch.microbatches],
            batch.num_samples,
        )
        if normalization is Normalization.RANK:
            weights = [sum(weights) / len(batch)] * len(batch)
        elif normalization is Normalization.STEP:
            weights, total = [1.0] * len(batch), self._batches._sampling.world_size
        previous = weights[index - 1] if index else 0
        self.hooks.microbatch(index, index == len(batch) - 1, weights[index], total, previous)


class _Order(NamedTuple):
    """The order of the samples. If `sampler` is None, `shuffle` and `seed` determine the order."""

    shuffle: bool
    seed: int
    sampler: Any = None

    @classmethod
    def of(cls, dataset: Any, sampler: Any, *, shuffle: bool, seed: int) -> _Order:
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


class _EpochBatches(Batches):
    """Iterator over the global batches of the current epoch, for `JobLoader`.

    Every rank gets the same number of local batches from each global batch.
    """

    hooks: LoaderHooks

    def __init__(
        self,
        dataset: Any,
        *,
        epochs_of_job: EpochCounter,
        local_batch: tuple[int, int, int | None],
        **options: Any,
    ) -> None:
        """Create the iterator.

        Args:
            local_batch: the arguments `batch_size`, `accumulate` and `max_batch_size` of
                `JobLoader`.
            options: the other arguments of `Batches`.
        """
        batch_size, accumulate, max_batch_size = local_batch
        # BatchNorm cannot train on a single sample, so a local batch has at least two. If it may
        # have at most three, some shares of the samples cannot be divided in this way.
        self._min_microbatch = 1 if max_batch_size is not None and max_batch_size < 4 else 2
        self._min_microbatch = min(self._min_microbatch, batch_size)
        super().__init__(
            dataset,
            num_microbatches=1,
            per_rank=accumulate,
            min_microbatch=self._min_microbatch,
            max_microbatch=max_batch_size,
            epochs=None,
            max_steps=_ENDLESS,
            **options,
        )
        self.hooks = options["job_hooks"]
        self._epochs_of_job = epochs_of_job
        self._fingerprint |= {"batch_size": batch_size, "accumulate": accumulate}
        # `Batches` checks at the end of the loop over the microbatches that the script has not
        # changed the gradients. But here, the script may clip them in this loop, before step().
        self._end_microbatches = None

    @property
    def num_per_step(self) -> int:
        """Number of local batches for each optimizer step, on each rank."""
        return self.schedule.num_microbatches_per_rank(self._sampling.world_size)

    def prepare(self, *, is_evaluation: bool) -> None:
        """Set the smallest size of a local batch. In an evaluation, every rank needs a sample of
        each global batch."""
        min_microbatch, min_last = (
            (1, self._sampling.world_size) if is_evaluation else (self._min_microbatch, 0)
        )
        if (min_microbatch, min_last) != (self.schedule.min_microbatch, self.schedule.min_last):
            self.schedule = replace(self.schedule, min_microbatch=min_microbatch, min_last=min_last)
            self._sampling = replace(self._sampling, schedule=self.schedule)

    def rebalance(self, times_s: Sequence[float]) -> tuple[int, ...]:
        """See `JobLoader.rebalance`."""
        schedule = self.schedule.rebalance(times_s)
        if schedule is self.schedule:
            return ()
        self.schedule = schedule
        self._sampling = replace(self._sampling, schedule=schedule)
        return schedule.shares

    def first_of_epoch(self) -> Iterator[Any]:
        """Return the local batches of the epoch's first step, without advancing the loader."""
        step = self._epochs_of_job.num_ended * self.steps_per_epoch
        microbatches = self.schedule.microbatches(
            self.schedule.batch(step), self._sampling.rank, self._sampling.world_size
        )
        return (self._load(step, microbatch) for microbatch in microbatches)

    def _end(self) -> int:
        num_ended = self._epochs_of_job.num_ended if self.hooks.protected else 0
        return (num_ended + 1) * self.steps_per_epoch

    def _batch(self, step: int, span: Span) -> Batch:
        schedule, sampling = self.schedule, self._sampling
        microbatches = schedule.microbatches(span, sampling.rank, sampling.world_size)
        # The gradients are divided by `num_samples`. The script has already divided the loss by
        # `accumulate`, so `num_samples` is smaller by this factor.
        num_samples = span.num_samples / schedule.per_rank
        num_microbatches = self.num_per_step * sampling.world_size
        return Batch(
            self,
            step,
            num_samples,
            microbatches,
            num_microbatches,
            self.num_per_step * sampling.rank,
        )

    def load_state_dict(self, state: dict[str, Any]) -> None:
        # The job may have begun with another number of ranks. The global batch keeps its size.
        size = int(state["global_batch_size"])
        self.schedule = replace(self.schedule, global_batch_size=size)
        self._sampling = replace(self._sampling, schedule=self.schedule)
        self._fingerprint["global_batch_size"] = size
        # Many scripts compute `batch_size` from the number of ranks, which may have changed. So
        # another `batch_size` is allowed if it leads to the same global batch. The script may have
        # rounded both the old and the new `batch_size`.
        per_sample = int(self._fingerprint["accumulate"]) * self._sampling.world_size
        rounding = max(per_sample, size // int(state["batch_size"]))
        if abs(int(self._fingerprint["batch_size"]) * per_sample - size) < rounding:
            self._fingerprint["batch_size"] = state["batch_size"]
        super().load_state_dict(state)
