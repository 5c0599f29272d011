"""The batches of `job.batches`: each global batch yields the microbatches of this rank.

The position in the data is a single number: how many global batches the loop has received. All else
follows from it (see `core.batches`). So after a fault, the loop continues at the right batch, also
with another number of ranks.

`sampling` determines the samples of each microbatch, and `loader` has the data workers.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, Protocol

from torch.utils.data import IterableDataset, default_collate

from resilient.core.batches import BatchSchedule, Microbatch, Span
from resilient.data.microbatch_rng import MicrobatchRandom
from resilient.data.sampling import RankSampling, SamplerOrder
from resilient.data.workers import Loader, LoaderCache, Loading, process_loaders
from resilient.errors import ConfigError
from resilient.state.objects import Replicated
from resilient.state.rng import RandomState

NUM_MICROBATCHES_KEY = "num_parts"
"""The key of the number of microbatches in a `state_dict()`. Existing checkpoints have this key."""


class Hooks(Protocol):
    """The calls from the batches to the job. `BatchHooks` implements these and optional ones."""

    def ask(self) -> None:
        """Handle the request for the next batch. It also comes if there is no batch left.

        This commits the last step. It raises an exception if the loop must not continue.
        """

    def microbatch(
        self,
        index: int,
        is_last: bool,
        num_samples: float,
        num_total: float,
        num_previous: float,
        /,
    ) -> None:
        """Prepare the backward pass of the microbatch that the loop receives now.

        A rank without a microbatch in this batch calls this method once, with the arguments
        (0, True, 0, num_total, 0).

        Args:
            index: number of the microbatch among those of this rank. Numbers can be missing if
                shards of a stream have ended.
            is_last: whether it is the last microbatch of this rank in the batch.
            num_samples: number of samples in the microbatch.
            num_total: number of samples in the global batch.
            num_previous: number of samples in the microbatch before it; 0 for the first one.
        """


class Batch:
    """A global batch. Iterate over it to get the microbatches of this rank, if it has any.

    The script can iterate several times. The data is loaded only once.

    Attributes:
        step: number of global batches before this one.
        num_samples: number of samples in the global batch, over all ranks.
        microbatches: the microbatches of this rank, without their data.
    """

    def __init__(
        self,
        giver: MicrobatchSource,
        step: int,
        num_samples: float,
        microbatches: tuple[Microbatch, ...],
        num_microbatches: int,
        first: int,
        ranks: list[int] | None = None,
    ):
        """Create the batch. Its data is loaded when the script iterates over it.

        Args:
            giver: the object that yields the microbatches.
            num_microbatches: number of microbatches in the batch, over all ranks.
            first: number of the first microbatch that can belong to this rank.
            ranks: the ranks that have a microbatch. None: as many of the first ranks as there are
                microbatches.
        """
        self.step = step
        self.num_samples = num_samples
        self._giver = giver
        self.microbatches = microbatches
        self._num_microbatches, self._first, self._ranks = num_microbatches, first, ranks
        self._loaded: list[Any] = []
        self._num_loops = 0

    def __len__(self) -> int:
        """Return the number of microbatches on this rank."""
        return len(self.microbatches)

    def __iter__(self) -> Iterator[Any]:
        return self._giver._hand_out(self)


class MicrobatchSource(Replicated):
    """Base class of `Batches` and `Stream`: yields the microbatches of a batch, and calls the job's
    hooks for each of them."""

    def __init__(self, job_hooks: Hooks, microbatch_random: MicrobatchRandom | None) -> None:
        """Create the object.

        Args:
            microbatch_random: sets the random number generators for each microbatch. None: the
                generators are not changed.
        """
        self._hooks = job_hooks
        self._microbatch_random = microbatch_random
        self._handed_out: Callable[[], None] | None = getattr(job_hooks, "handed_out", None)
        self._loaded: Callable[[int, int], None] | None = getattr(job_hooks, "loaded", None)
        self._begin_microbatches: Callable[..., None] | None = getattr(
            job_hooks, "begin_microbatches", None
        )
        self._end_microbatches: Callable[[], None] | None = getattr(
            job_hooks, "end_microbatches", None
        )

    def _hand_out(self, batch: Batch) -> Iterator[Any]:
        microbatches, hooks, microbatch_random = (
            batch.microbatches,
            self._hooks,
            self._microbatch_random,
        )
        loop, batch._num_loops = batch._num_loops, batch._num_loops + 1
        if self._begin_microbatches is not None:
            self._begin_microbatches(batch._num_microbatches, len(microbatches), batch._ranks)
        if not microbatches:
            hooks.microbatch(0, True, 0, batch.num_samples, 0)
        previous = 0.0
        try:
            for index, microbatch in enumerate(microbatches):
                if index == len(batch._loaded):
                    batch._loaded.append(self._load(batch.step, microbatch))
                num_samples, number = microbatch.num_samples, microbatch.number - batch._first
                is_last = index == len(microbatches) - 1
                hooks.microbatch(number, is_last, num_samples, batch.num_samples, previous)
                previous = num_samples
                if microbatch_random is not None:
                    microbatch_random.at_microbatch(batch.step, loop, microbatch.number)
                yield batch._loaded[index]
            if self._end_microbatches is not None:
                self._end_microbatches()
        finally:
            if microbatch_random is not None:
                microbatch_random.after_microbatches(batch.step, loop)

    def _load(self, step: int, microbatch: Microbatch) -> Any:
        """Return the data of a microbatch."""
        raise NotImplementedError


class Batches(MicrobatchSource):
    """Iterator over the global batches of a map-style data set.

    Attributes:
        schedule: the division of the data set into global batches and microbatches.
        consumed: number of global batches that the loop has received.
    """

    def __init__(
        self,
        dataset: Any,
        *,
        job_hooks: Hooks,
        rank: int,
        world_size: int,
        global_batch_size: int,
        num_microbatches: int | None = None,
        default_num_microbatches: int | None = None,
        epochs: int | None = 1,
        max_steps: int | None = None,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = True,
        num_workers: int = 0,
        collate_fn: Callable[[list[Any]], Any] | None = None,
        check_interrupted: Callable[[], object] | None = None,
        loaders: LoaderCache | None = None,
        exact: bool = False,
        per_rank: int = 0,
        min_microbatch: int = 1,
        max_microbatch: int | None = None,
        worker_options: dict[str, Any] | None = None,
        sampler: Any = None,
    ) -> None:
        """Create the iterator. `Job.batches` describes the arguments that are not described here.

        Args:
            rank, world_size: number of this replica, and number of all replicas.
            num_microbatches: number of microbatches in a global batch. None: the number in the
                state that is loaded, or else `default_num_microbatches`.
            default_num_microbatches: the default is `world_size`.
            check_interrupted: is called again and again during a wait for data, and ends the wait
                if it raises an exception. The default is the method of `job_hooks`.
            loaders: keeps the data workers between generations. The default is the cache of the
                process.
            exact: whether random numbers depend only on the seed, the step and the microbatch.
            per_rank, min_microbatch, max_microbatch: how samples are divided among the ranks, see
                `BatchSchedule`.
            worker_options: further arguments of the DataLoader that starts the data workers.
            sampler: determines the order of the samples. None: `shuffle` determines it.

        Raises:
            ConfigError: the numbers do not fit together, or the data set is not map-style.
        """
        if isinstance(dataset, IterableDataset) or not hasattr(dataset, "__getitem__"):
            raise ConfigError(
                f"the data set ({type(dataset).__name__}) can only be read from its "
                "beginning: give a map-style data set (with __len__ and __getitem__), or use "
                "job.stream()"
            )
        order = None if sampler is None else SamplerOrder(sampler)
        source = dataset if order is None else sampler
        try:
            num_samples = len(source)
        except TypeError:
            what = "data set" if order is None else "sampler"
            raise ConfigError(
                f"the {what} {type(source).__name__} has no length: give it a __len__ method"
            ) from None
        if not isinstance(num_workers, int) or num_workers < 0:
            raise ConfigError(f"num_workers must be 0 or more, not {num_workers!r}")
        self._may_adopt_microbatches = num_microbatches is None
        if num_microbatches is None:
            num_microbatches = (
                world_size if default_num_microbatches is None else default_num_microbatches
            )
        self.schedule = BatchSchedule(
            num_samples, global_batch_size, num_microbatches, epochs, max_steps, drop_last,
            per_rank, min_microbatch, max_microbatch,
        )  # fmt: skip
        # The default number of microbatches is checked at the first batch, because a state with
        # another number may be loaded before.
        self._is_checked = not self._may_adopt_microbatches
        (self.schedule if self._is_checked else replace(self.schedule, num_microbatches=1)).check()
        super().__init__(job_hooks, MicrobatchRandom(seed) if exact else None)
        self._sampling = RankSampling(self.schedule, rank, world_size, shuffle, seed, order)
        self.consumed = 0
        self._fingerprint = {
            "num_samples": num_samples,
            "global_batch_size": global_batch_size,
            "seed": seed,
            "shuffle": shuffle if order is None else type(sampler).__name__,
            "drop_last": drop_last,
        }
        self._check_interrupted = check_interrupted or getattr(job_hooks, "check_interrupted", None)
        self._loading = Loading(dataset, collate_fn or default_collate, exact)
        self._loader: Loader | None = None
        if num_workers > 0:
            cache = loaders if loaders is not None else process_loaders
            self._loader = cache.claim(self._loading, num_workers, self, worker_options)

    def __len__(self) -> int:
        """Return the number of global batches in the whole job."""
        return self.schedule.num_steps

    @property
    def steps_per_epoch(self) -> int:
        """Number of global batches in one pass over the data set."""
        return self.schedule.steps_per_epoch

    def __iter__(self) -> Batches:
        """Begin a loop. If the batches are not protected, each loop begins at the first batch, as
        with a DataLoader."""
        if not getattr(self._hooks, "protected", True):
            self.consumed = 0
        return self

    def __next__(self) -> Batch:
        self._hooks.ask()
        if not self._is_checked:
            self.schedule.check()
            self._is_checked = True
        step = self.consumed
        if step >= self._end():
            getattr(self._hooks, "verify", lambda: None)()
            raise StopIteration
        self.consumed = step + 1
        if self._handed_out is not None:
            self._handed_out()
        if self._microbatch_random is not None:
            self._microbatch_random.at_step(step)
        return self._batch(step, self.schedule.batch(step))

    def _batch(self, step: int, span: Span) -> Batch:
        """Return the global batch with the microbatches of this rank."""
        microbatches = self.schedule.microbatches(
            span, self._sampling.rank, self._sampling.world_size
        )
        first = microbatches[0].number if microbatches else 0
        return Batch(
            self,
            step,
            span.num_samples,
            microbatches,
            self.schedule.num_microbatches_of(span),
            first,
        )

    def _end(self) -> int:
        """Return the number of global batches after which the loop ends."""
        return self.schedule.num_steps

    def state_dict(self) -> dict[str, Any]:
        """Return the position in the data, and the options that determine the order of the data."""
        return {
            "consumed": self.consumed,
            NUM_MICROBATCHES_KEY: self.schedule.num_microbatches,
            **self._fingerprint,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from the position of this state.

        Raises:
            ConfigError: the state belongs to other data, or to another order of the samples.
        """
        current = self._fingerprint
        saved = {name: state.get(name) for name in current}
        if current != saved:
            changed = ", ".join(
                f"{name} was {saved[name]!r} and is {current[name]!r}"
                for name in current
                if current[name] != saved[name]
            )
            raise ConfigError(
                f"training cannot continue from the saved position in the data: {changed}. Samples "
                "would be skipped or repeated. Use the same values, or start without the old state"
            )
        self.consumed = int(state["consumed"])
        num_microbatches = int(state[NUM_MICROBATCHES_KEY])
        if self._may_adopt_microbatches and num_microbatches != self.schedule.num_microbatches:
            self.schedule = replace(self.schedule, num_microbatches=num_microbatches)
            self._sampling = replace(self._sampling, schedule=self.schedule)

    # ------------------------------------------------------------ microbatches

    def _load(self, step: int, microbatch: Microbatch) -> Any:
        began_ns = time.perf_counter_ns()
        data = self._load_samples(step, microbatch)
        if self._loaded is not None:
            self._loaded(began_ns, microbatch.stop - microbatch.start)
        return data

    def _load_samples(self, step: int, microbatch: Microbatch) -> Any:
        if self._loader is None:
            if self._microbatch_random is not None:
                self._microbatch_random.at_load(step, microbatch.number)
            indices = self._sampling.indices(step, microbatch)
            if step == microbatch.number == 0:
                generators = RandomState()
                now = generators.read()
                self._loading.check_repeats(indices, lambda: generators.write(now))
            return self._loading.load(indices)
        return self._loader.get(step, microbatch.number, self._sampling, self._check_interrupted)
