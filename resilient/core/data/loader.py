"""The data loader of `job.loader`, which gives each rank its share of every global batch.

It is a real `torch.utils.data.DataLoader`, so scripts and frameworks can read its attributes. On
the first number of ranks, it yields what a DataLoader with a `DistributedSampler` would. A global
batch keeps its samples when the number of ranks changes. The remaining ranks share them, and their
gradients are weighted by the number of samples. The loader keeps the position in the data, and a
`Source` turns it into batches.

Here, a *local batch* is what the loop receives on one rank, for one backward pass. An optimizer
step can have several local batches. On a mesh, the samples are divided among the replicas, and all
ranks of a replica get the same local batches.
"""

import functools
import inspect
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from enum import Enum
from itertools import islice
from typing import TYPE_CHECKING, Any, Protocol

import torch
from torch.utils.data import BatchSampler, DataLoader

from resilient.core.data.base import (
    NOT_PREPARED,
    READ_TWICE,
    SAME_DATA,
    BaseLoader,
    LoaderContext,
    PassIterator,
    WithPrefetcher,
    check_lookahead,
    check_numbers,
    num_in_sight,
)
from resilient.core.data.beside.passes import NO_CYCLE
from resilient.core.data.interfaces import (
    FOLLOWED,
    PASS,
    SAMPLES,
    SHARING,
    UNEQUAL_BATCHES,
    Division,
    Position,
    Source,
)
from resilient.core.data.kinds import arguments_of, is_stream, places_of_loaders, starts_over
from resilient.core.data.libraries import is_stateful, refuse_rebuilding
from resilient.core.data.sampling import EpochSampler, Shuffler
from resilient.core.data.variables import parts_in
from resilient.core.gradients.batches import GlobalBatch, Microbatch
from resilient.core.state.training.settings import differences
from resilient.core.torch_private.iterators import pin_memory
from resilient.errors import ConfigError
from resilient.notices import warn

if TYPE_CHECKING:
    from resilient.core.data.indexed import Indexed
    from resilient.core.data.prefetch import Prefetcher

_OPTIONS = frozenset(inspect.signature(DataLoader.__init__).parameters)
_PASSES = "passes"  # a key of the state, which only a loader beside another one has
_OTHER_SAMPLES = "data has other samples or another order"
_KEEP = ": pass your own DataLoader with rebuild=False, which keeps it"


class Normalization(Enum):
    """The samples or tokens over which a script or a framework averages the loss.

    Attributes:
        BATCH: those of one local batch.
        RANK: those of all local batches that this rank has in the optimizer step.
        STEP: those of all ranks in the optimizer step. The loss is then multiplied by the number
            of ranks.
    """

    BATCH = "batch"
    RANK = "rank"
    STEP = "step"


class Wrapper(Protocol):
    """The changes that Accelerate makes to a loader."""

    def length(self, usual: int) -> int:
        """Return the length that the script expects."""

    def evaluation(self) -> Iterator[Any] | None:
        """Return the iterator of Accelerate's own loader, if this one is for an evaluation."""

    def wrap(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Return the iterator that the script gets."""


def _followed(name: str) -> Any:
    """Return an attribute that a built loader shares with the script's own DataLoader."""
    return property(
        lambda self: getattr(self._shared, name),
        lambda self, value: setattr(self._shared, name, value),
    )


class JobLoader(WithPrefetcher, DataLoader, BaseLoader):
    """DataLoader that yields the remaining local batches of the current epoch.

    A loader that the script does not pass to `job.protect` is for an evaluation. Then each pass
    covers the whole dataset. Every rank gets the same number of batches, because the loop of the
    evaluation may have a collective.

    Attributes:
        is_at_end: the loop has received the last global batch of the epoch.
        seed: the argument of `Job.loader`.
        source: turns the position into batches.
        would_read_ahead: the loader whose place this one takes loads each batch one step early.
        wrapper: is set if the script uses Accelerate.
    """

    num_workers, prefetch_factor, pin_memory = map(_followed, FOLLOWED)

    def __init__(
        self,
        context: LoaderContext,
        dataset: Any,
        batch_size: int | None,
        *,
        accumulate: int = 1,
        lookahead: int | None = None,
        max_batch_size: int | None = None,
        whole_batches: bool = False,
        equal_batches: bool = False,
        normalization: str | None = None,
        num_replicas: int | None = None,
        seed: int = 0,
        state_every: int = 100,
        fills_steps: bool = False,
        seeds_each_load: bool = False,
        **options: Any,
    ) -> None:
        """Create a loader for one rank. `Job.loader` and `Division` describe the arguments."""
        kind, prefetcher = DataLoader, _prefetcher_of(dataset)
        if prefetcher is not None:
            dataset = prefetcher.plain
        refuse_rebuilding(dataset, parts_in(dataset).values())
        self._given: DataLoader | None = None
        if isinstance(dataset, DataLoader):
            kind, self._given = _class_of(dataset), dataset
            dataset, batch_size, options = arguments_of(dataset)
        self._shared = DataLoader(()) if self._given is None else self._given  # type: ignore[arg-type]
        _check_options(options)
        num_later = _largest_num_later(lookahead, prefetcher)
        check_numbers(
            batch_size=batch_size,
            accumulate=accumulate,
            max_batch_size=max_batch_size,
            num_replicas=num_replicas,
            state_every=state_every,
        )
        has_sampler = any(options.get(name) is not None for name in ("sampler", "batch_sampler"))
        if is_stream(dataset):
            from resilient.core.data.streams.splitting import Splitter

            splitter = Splitter(dataset, options, kind)
            if has_sampler:
                raise ConfigError("iterable data has its own order: remove batch_sampler=")
        elif not has_sampler:
            if not hasattr(dataset, "__len__"):
                raise ConfigError(f"{type(dataset).__name__} has no length: give it __len__")
            rank, world_size = context.replica
            shuffle = bool(options.pop("shuffle", False))
            options["sampler"] = EpochSampler(dataset, world_size, rank, shuffle, seed)
        try:
            super().__init__(dataset, batch_size, **options)
        except ValueError as error:
            raise ConfigError(f"job.loader(): {error}") from None
        self._share_batch_sampler()
        self.seed, self._normalization = seed, _normalization_of(normalization)
        num_replicas = self._given_shards(num_replicas, context)
        size = (batch_size or 1) * accumulate * (num_replicas or context.first_world_size)
        division = Division(
            batch_size=self.batch_size,
            accumulate=accumulate,
            max_batch_size=max_batch_size,
            global_batch_size=size,
            seed=seed,
            replica=context.replica[0],
            num_replicas=context.replica[1],
            whole_batches=whole_batches or batch_size is None,
            equal_batches=equal_batches,
            is_shared=context.is_shared,
            is_summed=self._normalization is Normalization.STEP,
            fills_steps=fills_steps,
            seeds_each_load=seeds_each_load,
            lookahead=num_later,
        )
        context.hooks.passes.has_seeded_loads = seeds_each_load
        _check_division(division, is_stream(dataset))
        self._pin = functools.partial(_pin, self._shared)
        # A stream reads its batches together with the other ranks. If each load has a seed, the
        # work of the prefetcher must follow the seed of its own microbatch.
        self._reads_ahead = prefetcher is not None and not (is_stream(dataset) or seeds_each_load)
        self.source: Source
        self._indexed: Indexed | None = None  # the source, unless the data is iterable
        if is_stream(dataset):
            from resilient.core.data.streams.stream import Stream

            self.source = Stream(
                splitter,
                division,
                context.hooks,
                state_every=state_every,
                is_first_of_replica=context.is_first_of_replica,
                claim_shards=context.claim_shards,
            )
            # Scripts for DDP call `sampler.set_epoch` at the beginning of each epoch.
            self.sampler.set_epoch = lambda epoch: None  # type: ignore[attr-defined]
        else:
            from resilient.core.data.indexed import Indexed

            ahead = prefetcher if self._reads_ahead else None
            self.source = self._indexed = Indexed(
                self, self._shared, division, context.hooks, ahead, self._pin
            )
        self._hooks, self._is_size_given = context.hooks, num_replicas is not None
        self._note_changes = context.note_changes
        # A training in which an older release has accepted different data must be able to go on.
        self._was_never_compared = any(
            isinstance(state, dict) and "num_taken" in state and state.get(SAMPLES, 0) is None
            for state in context.saved.values()
        )
        if num_replicas is None and (saved := self._saved_size(context.saved)):
            self.source.division = replace(division, global_batch_size=saved)
        self._num_taken = 0  # number of global batches of this epoch that the loop has received
        self._num_earlier = 0  # those that it had received when the newest iterator began
        self._batch_weight, self._knows_padding, self.is_at_end = 0.0, False, False
        # See `Source.batch`. These are for the first global batch of the epoch, and the newest one.
        self._first_substitute: int | None = None
        self._substitute: int | None = None
        self._gives_lists = lookahead is not None
        self._first_num_later = 0  # see `_num_later`; this is for the first batch of the epoch
        self._is_step_due, self._must_ask = True, division.needs_step_due
        self._has_read = self._has_given_step = False
        self._given_init_fn = self.worker_init_fn
        self.wrapper: Wrapper | None = None
        self.would_read_ahead, self._settings = False, self._read_settings()
        self._loop: object = None  # stands for the iterator on which the script trains
        self.prefetcher = prefetcher

    def _share_batch_sampler(self) -> None:
        """Let the script change the size of the batches through its own loader, too."""
        given = getattr(self._given, "batch_sampler", None)
        if self.batch_size and type(given) is BatchSampler:
            vars(self)["batch_sampler"] = given  # torch refuses an assignment

    def _given_shards(self, num_replicas: int | None, context: LoaderContext) -> int | None:
        """Return the argument `num_replicas`, unless it only repeats that of a sampler which gives
        several ranks the same samples. Each of these ranks must get the whole batch."""
        smallest = min(context.replica[1], context.first_world_size)
        if num_replicas is None or num_replicas >= smallest:
            return num_replicas
        sampler = self.sampler if self.batch_sampler is None else self.batch_sampler
        is_same = Shuffler(sampler, None, self.dataset).nums_of_replicas == {num_replicas}
        return None if is_same else num_replicas

    def __len__(self) -> int:
        """Return the number of local batches in an epoch. For iterable data, it is an estimate.

        Raises:
            TypeError: the data is iterable, and has no length.
        """
        if self._indexed is not None:
            length = len(self._indexed)
            return length if self.wrapper is None else self.wrapper.length(length)
        size = self.source.division.global_batch_size
        return -(-len(self.dataset) // size) * self.source.num_per_step  # type: ignore[arg-type]

    @property
    def first_world_size(self) -> int:
        """The number of replicas on which each local batch has `batch_size` samples. It stays the
        same if the job is stopped, and later continues with another number of ranks."""
        return self.source.division.num_shards

    @property
    def is_beside(self) -> bool:
        return self._hooks.passes.is_beside

    @property
    def has_prepared_order(self) -> bool:
        return self._indexed is not None and self._indexed.is_prepared

    @property
    def is_padded_stream(self) -> bool:
        return self._indexed is None

    @property
    def batch_weight(self) -> float:
        """Number of samples for which the current batch counts. It is 0 for padding, which a rank
        gets if it has fewer batches in a step than another rank."""
        self._knows_padding = True
        return self._batch_weight

    @property
    def step_due(self) -> bool:
        """Whether the optimizer must step after the current batch, because it is the last one of
        its global batch."""
        self._must_ask = False
        return self._is_step_due

    @property
    def is_last_batch(self) -> bool:
        """Whether the current batch is the last one of the epoch."""
        return self.is_at_end and self._is_step_due

    @property
    def num_done(self) -> int:
        """Number of local batches of the current epoch for which the optimizer has stepped.

        After a fault, it includes those before the fault: `enumerate(loader, loader.num_done)`.
        """
        if not self._hooks.protected:
            return self.num_restored
        num_done = (self._num_taken - self._hooks.has_unused_batch) * self.source.num_per_step
        return min(num_done, len(self._indexed)) if self._indexed is not None else num_done

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        if self._gives_lists and self.would_read_ahead:
            raise ConfigError(NOT_PREPARED)
        if self.wrapper is not None and (batches := self.wrapper.evaluation()):
            return batches
        self._hooks.open_pass()
        if not self._hooks.passes.open() or self._hooks.passes.is_repeated:
            self._draw_seed()
        batches = self._batches() if self.wrapper is None else self.wrapper.wrap(self._batches())
        return self._hooks.passes.watch(PassIterator(batches, self._hooks))

    def _draw_seed(self) -> None:
        """Draw the seed of the data workers, as each iterator of torch does, also without data
        workers. Otherwise dropout would get other random numbers than under torchrun."""
        if self.persistent_workers and not self._hooks.is_first_pass():
            return
        generator = self.generator or torch.default_generator
        seed = torch.empty((), dtype=torch.int64, device=generator.device)
        seed.random_(generator=generator)
        if self._indexed is not None:
            self._indexed.base_seed = int(seed)

    def _batches(self) -> Iterator[Any]:
        hooks = self._hooks
        if not hooks.protected:
            self.end_epoch()
        is_further = self._loop is not None and (self.num_done or hooks.is_in_loop())
        if is_further or not hooks.begin_pass():
            yield from self._peek_at_epoch()
            return
        loop = self._loop = object()
        self._num_earlier = self._num_taken
        try:
            for position, batch in self._global_batches():
                weighted = self._weighted(batch, self._normalization)
                if self._has_given_step:  # so the job can end before the update
                    self._check_padding(batch)
                for index, microbatch in enumerate(batch.microbatches):
                    data = self._load(position, microbatch, index)
                    hooks.begin_microbatch(weighted, index)
                    self._is_step_due = index == len(batch.microbatches) - 1
                    data = data if self._reads_ahead else self._place(data)
                    data, self._batch_weight = hooks.deliver(data, batch.sizes[index])
                    yield data
                self._check_asked()
                self._check_padding(batch)
                self._has_given_step = True
        except GeneratorExit:
            if self._loop is loop:  # else the script has kept the iterator of a peek
                hooks.abandon_pass()
            raise
        finally:
            if self._loop in (loop, None):
                self._loop = None
                self.close(is_final=False)
        hooks.end_pass()

    def _peek_at_epoch(self) -> Iterator[Any]:
        """Yield the batches of the epoch for an evaluation. The position stays as it is."""
        hooks, moments = self._hooks, dict(self._hooks.writes.moments)
        try:
            yield self._place(self._peek())
            if self._gives_lists or self._indexed is None:
                raise ConfigError(READ_TWICE)
            later = self._indexed.peek_further()
            while True:
                hooks.ask_to_peek()
                with hooks.writes.reading():
                    found = list(islice(later, 1))
                if not found:
                    return
                yield self._place(found[0])
        finally:
            if self._loop is not None:  # its data workers begin again with the values of its pass
                hooks.writes.moments |= moments

    def _peek(self) -> Any:
        """Return the first item of the epoch, on which the script does not train."""
        substitute, num_later = self._first_substitute, self._first_num_later
        if not self._num_taken:
            substitute, num_later = self._next_substitute(), self._num_later(0)
        with self._hooks.writes.reading():
            batches = self.source.peek(self._hooks.newest_epoch, substitute, num_later)
        return batches if self._gives_lists else batches[0]

    def _global_batches(self) -> Iterator[tuple[Position, GlobalBatch]]:
        """Yield the remaining global batches of the epoch. Each request ends the last step."""
        for name, value in self._read_settings().items():
            if value != self._settings[name]:
                raise ConfigError(f"a built loader cannot get another {name}{_KEEP}")
        if self._indexed is not None:  # Lightning sets it after the loader is created
            self._follow_worker_init_fn(self._indexed)
            self._indexed.looks_for_sharing = self.would_read_ahead
        while self._hooks.ask() and not self.is_at_end:
            position = Position(self._hooks.epoch, self._num_taken)
            batch = self._batch_at(position)
            if batch is None:
                return
            self._num_taken, self.is_at_end = self._num_taken + 1, batch.is_last
            self._hooks.begin_step(batch)
            yield position, batch

    def _follow_worker_init_fn(self, source: "Indexed") -> None:
        if self._given is not None and self._given.worker_init_fn is not self._given_init_fn:
            self.worker_init_fn = self._given_init_fn = self._given.worker_init_fn
        source.use_worker_init_fn(self.worker_init_fn)

    def _read_settings(self) -> dict[str, Any]:
        """Return the settings that decide the batches, but whose changes are not followed."""
        loaders = [self] if self._given is None else [self, self._given]
        found: dict[str, Any] = {"collate_fn": [loader.collate_fn for loader in loaders]}
        if self.batch_size:
            batches: Any = self.batch_sampler
            found["sampler"] = id(batches.sampler)
            if self._indexed is None:
                found["batch size"] = batches.batch_size
        if self._indexed is None:
            found["num_workers for a stream"] = self.num_workers
        elif self.persistent_workers:  # torch ignores any other number after the first pass
            found["num_workers with persistent_workers=True"] = bool(self.num_workers)
        return found

    def _batch_at(self, position: Position) -> GlobalBatch | None:
        self._substitute = self._next_substitute()
        if not position.num_before:
            self._first_substitute, self._first_num_later = self._substitute, self._num_later(0)
        writes, is_indexed = self._hooks.writes, self._indexed is not None
        is_resumed, self._has_read = not self._has_read, self._hooks.protected
        with writes.reading(is_batch=not is_indexed):
            if not position.num_before or writes.missing:
                earlier = {} if writes.missing else writes.moments
                writes.moments = earlier | {PASS: writes.copied()}
            elif is_resumed and not is_indexed:  # each shard copies the data set
                with writes.as_at(writes.moments.get(PASS, {})):
                    return self.source.batch(position, self._substitute)
            else:
                self._check_late_writes()
            return self.source.batch(position, self._substitute)

    def _load(self, position: Position, microbatch: Microbatch, index: int) -> Any:
        """Return the item of the loop for the local batch with this index in its step."""
        with self._hooks.writes.reading():
            if self._gives_lists:
                return self.source.load_list(position, microbatch, self._num_later(index))
            data = self.source.load(position, microbatch)
        shares_generator = self._indexed is not None and self._indexed.shares_generator
        if shares_generator and self.would_read_ahead and not self.source.division.seeds_each_load:
            self._hooks.refuse_unless_handled(
                "the data would get other random numbers than under torchrun, because it shares a "
                f"generator with the training, and Accelerate loads a batch one step early{_KEEP}"
            )
        return data

    def _num_later(self, index: int) -> int:
        """Return how many batches may follow the one with this index of the step in its list."""
        if not (lookahead := self.source.division.lookahead):
            return 0
        return num_in_sight(lookahead, self._hooks.next_skips, index, self.source.num_per_step)

    def _check_late_writes(self) -> None:
        """Raise ConfigError if a step has changed what torch would still read in this pass."""
        writes, source = self._hooks.writes, self._indexed
        parts = {key: writes.watch.place_of(key)[0] for key in writes.changed_since(PASS)}
        if ".batch_sampler.batch_size" in parts and self.batch_size and not self.drop_last:
            raise ConfigError(f"a built loader gets another batch size only between epochs{_KEEP}")
        if source is not None:
            late = [key for key, part in parts.items() if source.reads_early(part)]
        else:
            late = [
                key for key, part in parts.items() if part is self.dataset and not self.num_workers
            ]
        if late:
            self._hooks.refuse_unless_handled(
                f"a step has changed {writes.listed(late)}, but a built loader sees this only in "
                f"the next epoch{_KEEP}"
            )

    def _next_substitute(self) -> int | None:
        """Return the number of the global batch that replaces the next one, if that is skipped."""
        if 0 not in (skips := self._hooks.next_skips):
            return None
        if not self._num_taken:
            return skips.stop
        return self._num_taken - 1 if self._substitute is None else self._substitute

    def _place(self, data: Any) -> Any:
        """Pin the batch and pass it through the prefetcher, if the script has asked for that."""
        data = self._pin(data)
        if self.prefetcher is None:
            return data
        with self._hooks.writes.reading(is_batch=False):
            return self.prefetcher.apply(data)

    def _weighted(self, batch: GlobalBatch, normalization: Normalization | None) -> GlobalBatch:
        """Return a step with the weights for this kind of loss. None: it is probably a mean."""
        division, is_iterable = self.source.division, self._indexed is None
        if normalization is Normalization.STEP:
            return batch.with_weight(1.0, division.num_replicas)
        weights = [microbatch.num_samples for microbatch in batch.microbatches]
        if batch.is_ragged and self._hooks.protected:
            self._check_joined(batch)
        if normalization is Normalization.RANK:
            weight = max(weights) if is_iterable else sum(weights) / len(weights)
            return batch.with_weight(weight, batch.num_samples)
        is_resized = division.num_replicas != division.num_shards
        if division.equal_batches or not (is_resized or self._hooks.may_resize):
            return batch
        return batch._replace(may_be_weighted=True, assumes_mean=normalization is None)

    def _check_joined(self, batch: GlobalBatch) -> None:
        """Accept that the ranks join batches of different sizes only where the data runs out.

        Raises:
            ConfigError: a batch sampler gives such batches within the epoch.
        """
        if self._indexed is not None and not batch.is_last:
            self._hooks.refuse(f"the job has another number of ranks, but {UNEQUAL_BATCHES}")
        warn(
            "joined batches",
            "the ranks join a short batch at the end of the data with a longer one, so all their "
            "samples have the same weight. whole_batches=True of job.loader() keeps them apart",
        )

    def _check_padding(self, batch: GlobalBatch) -> None:
        """Check that the script leaves out the tokens of padding. Only it knows them.

        Raises:
            ConfigError: this step has padding, and the script has never asked for it.
        """
        division = self.source.division
        if not division.is_summed or self._knows_padding or not self._hooks.protected:
            return
        why = (
            'with normalization="step", the samples of a batch that is only padding would count '
            "twice: mask all labels of a batch if loader.batch_weight is 0"
        )
        if not all(batch.sizes):
            self._hooks.refuse(why)
        if division.needs_step_due:
            self._hooks.keep_size(why)

    def _check_asked(self) -> None:
        """Keep the size of the job if its optimizer would step too often on fewer ranks.

        Raises:
            ConfigError: a step has more batches already, and the script does not read `step_due`.
        """
        if (
            not self._must_ask
            or not self._hooks.protected
            or self._hooks.is_tentative
            or self.is_beside
        ):
            return
        why = (
            "with exact=True, max_batch_size=, whole_batches=True or batch_size=None, a step has "
            "more batches on fewer ranks: write `if loader.step_due:` before optimizer.step() and "
            "optimizer.zero_grad()"
        )
        if self.source.num_per_step != self.source.division.accumulate:
            raise ConfigError(why)
        self._hooks.keep_size(why)

    # ------------------------------------------------------------ the calls of the job

    def close(self, *, is_final: bool = True) -> None:
        """Stop the data workers of map-style data. Persistent ones stop only if `is_final`."""
        if self._indexed is not None:
            self._indexed.end_pass(is_final=is_final)

    def watch_writes(self, name: str, protected: dict[int, Any]) -> None:
        names = "dataset", "collate_fn", "sampler", "batch_sampler"
        pipeline = {key: getattr(self, key) for key in names}
        pipeline["prefetcher"] = self.prefetcher and self.prefetcher.iterable
        self._hooks.writes.is_stream = self._indexed is None
        if self._indexed is not None:
            pipeline["settings"] = self._shared
            self._indexed.watch_writes()
        self._hooks.writes.begin(name, pipeline, protected)

    def begin_training(self, name: str, *, is_over: bool = False) -> None:
        if self._indexed is not None and not is_over:
            self._follow_worker_init_fn(self._indexed)
            self._indexed.resume(Position(self._hooks.epoch, self._num_taken), self._note_changes)

    def starts_over(self) -> bool:
        return starts_over(self)

    def release(self) -> None:
        self.close()

    def take_back(self) -> None:
        self._num_taken, self.is_at_end = self._num_taken - 1, False
        if self._indexed is not None:
            self._indexed.take_back()

    def describe_batch(self, name: str) -> str:
        position = Position(self._hooks.epoch, self._num_taken - 1)
        return f"{self.source.describe(position)} of {name} in epoch {position.epoch}"

    def why_fixed(self) -> str:
        # A sampler may have to draw other shards, which is worth its time only at a start.
        is_start = not self._hooks.step or self._note_changes is not None
        tries = is_start and self._hooks.may_resize
        return self._indexed.why_fixed(tries=tries) if self._indexed is not None else ""

    def compare_data(self) -> None:
        # A stream compares its batches instead.
        if self._indexed is None or not self._indexed.has_other_data_than_peers():
            return
        name = self._hooks.writes.name
        is_given = self._indexed.is_divided_by_script and type(self.sampler) is not EpochSampler
        is_of_framework = self.is_of_framework or self.has_prepared_order
        if not (is_given or is_of_framework or self._was_never_compared):
            raise ConfigError(
                f"the ranks have given {name} different data, but job.loader() divides "
                "the data itself, so an epoch would skip or repeat samples. Pass the whole data on "
                f"each rank, or a DataLoader of this rank's share with rebuild=False. {SAME_DATA}"
            )
        # The data is divided as under torchrun, but no other rank could take over a share.
        self._hooks.keep_size(f"{name} has other data on each rank")

    def end_epoch(self) -> None:
        if not self._hooks.passes.end_epoch():
            self.restart()
        self._hooks.writes.end_epoch()

    def restart(self) -> None:
        if self._indexed is not None and self._num_taken:
            with self._hooks.writes.reading(is_batch=False):
                self._indexed.load_prefetched(self._num_taken)
        self._num_taken, self.is_at_end, self._loop = 0, False, None
        self.source.end_epoch()

    def check_cycled(self) -> None:
        is_plain = not (self._gives_lists or self.prefetcher or self.wrapper)
        if not is_plain or self._indexed is None or self._indexed.has_lost_draws:
            raise ConfigError(
                f"a recovery could not load the batches of {self._hooks.writes.name} again that a "
                f"cycle has kept. Either {NO_CYCLE}, or pass your own DataLoader with rebuild=False"
            )

    def earlier_batches(self) -> list[Any]:
        assert self._indexed is not None
        with self._hooks.writes.reading(is_batch=False):
            return [self._pin(data) for data in self._indexed.load_earlier(self._num_earlier)]

    def steps_until(self, num_epochs: int) -> int | None:
        per_epoch = self.source.steps_per_epoch
        return per_epoch and (num_epochs - self._hooks.epoch) * per_epoch - self._num_taken

    def largest_batch(self, num_replicas: int | None = None) -> int:
        if self.source.division.batch_size is None:
            raise ConfigError("job.pipeline() needs a loader with a batch_size")
        return self.source.largest_batch(num_replicas or self.source.division.num_replicas)

    def _identity(self) -> dict[str, Any]:
        """Return the values that determine which samples a step has."""
        division = self.source.division
        return {
            "global_batch_size": division.global_batch_size,
            "batch_size": division.batch_size,
            "accumulate": division.accumulate,
            **self.source.identity(),
        }

    def _saved_size(self, tree: Mapping[str, Any]) -> int | None:
        """Return the global batch size that this loader has in a checkpoint, or None.

        The job may have begun with another number of ranks. Scripts read the length of the loader,
        and plan the learning rates with it, before the checkpoint is loaded.
        """
        own = self._identity()
        states = [
            state for state in tree.values() if isinstance(state, dict) and "num_taken" in state
        ]
        fitting = [state for state in states if _per_replica(state) == _per_replica(own)]
        best = min(
            fitting, key=lambda state: len(differences(state, self.source.identity())), default=None
        )
        return None if best is None or best.get(SHARING) else int(best["global_batch_size"])

    def state_dict(self) -> dict[str, Any]:
        """Return the position in the epoch, and the options that determine the samples."""
        return {
            "num_taken": self._num_taken,
            "first_substitute": self._first_substitute if self._num_taken else None,
            "first_num_later": self._first_num_later if self._num_taken else 0,
            "substitute": self._substitute if self._num_taken else None,
            **self._identity(),
            **self.source.state_dict(),
            **({_PASSES: passes} if (passes := self._hooks.passes.encode()) else {}),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from the position of this state.

        Raises:
            ConfigError: the state belongs to other data, or to another order of the samples.
        """
        if "num_taken" not in state:
            raise ConfigError(
                "the saved position is that of a loader that job.loader() has kept: pass "
                "rebuild=False to it"
            )
        if not self._is_size_given and not state.get(SHARING):
            self._adopt_size(state)
        if self._indexed is not None and not state.get(SHARING):
            self._indexed.keep_first_sampler(state)
        changes = _changes(state, self._identity())
        has_same_data = not _changes(state, self.source.identity())
        may_change = not state["num_taken"] or (has_same_data and self._has_same_steps(state))
        if changes and (self._note_changes is None or not may_change):
            advice = "The function must build the same loader in each call"
            if self._note_changes is not None:
                advice = "Change these values between two epochs"
            if state.get("sampler_class") != self._identity().get("sampler_class"):
                advice += ". Use the same sampler on any number of ranks, and call its set_epoch"
            if _OTHER_SAMPLES in changes:
                advice += f". {SAME_DATA}"
            raise ConfigError(
                f"training cannot continue from the saved position in the data: "
                f"{', '.join(changes)}. Samples would be skipped or repeated. {advice}"
            )
        if changes and self._note_changes is not None:
            self._note_changes([f"the loader's {change}" for change in changes])
        self._num_taken, self.is_at_end = state["num_taken"], False
        self._first_substitute, self._substitute = state["first_substitute"], state["substitute"]
        self._first_num_later = state["first_num_later"]
        self._hooks.passes.restore(state.get(_PASSES, b""))
        # The saved positions of iterable data count batches, so other batches begin without them.
        if not changes or (has_same_data and self._indexed is not None):
            self.source.load_state_dict(state)

    def _has_same_steps(self, state: dict[str, Any]) -> bool:
        """Return whether each step has the same samples as with the saved batch sizes."""
        division = self.source.division
        if state["global_batch_size"] != division.global_batch_size:
            return False
        if state["batch_size"] is None or division.batch_size is None:
            return False
        has_same_shards = _per_replica(state) == _per_replica(self._identity())
        if self._indexed is not None:
            return has_same_shards or self._indexed.is_even
        return has_same_shards and self.num_workers <= 1  # several workers take turns by batches

    def _adopt_size(self, state: dict[str, Any]) -> None:
        """Keep the size of the global batch, because the job may have begun with other ranks.

        Many scripts compute `batch_size` from the number of ranks. So another `batch_size` is
        allowed if it leads to the same global batch. The script may have rounded both of them.
        """
        old = new = self.source.division
        size, batch_size = state["global_batch_size"], state["batch_size"]
        if _per_replica(state) == _per_replica(self._identity()):
            new = replace(old, global_batch_size=size)
        elif old.batch_size and batch_size and old.accumulate == state["accumulate"]:
            per_sample = old.accumulate * old.num_replicas
            if abs(old.batch_size * per_sample - size) < max(per_sample, size // batch_size):
                new = replace(old, global_batch_size=size, batch_size=batch_size)
        if new != old:
            self.source.division = new


def _changes(saved: Mapping[str, Any], identity: Mapping[str, Any]) -> list[str]:
    """Return in words how the identity of a loader differs from the saved one."""
    ignored = (SAMPLES, SHARING) if saved.get(SHARING) == "" else (SAMPLES,)
    changes = differences(saved, {k: value for k, value in identity.items() if k not in ignored})
    is_compared = saved.get(SAMPLES) is not None and saved["num_samples"] == identity["num_samples"]
    return changes + [_OTHER_SAMPLES] * (is_compared and saved[SAMPLES] != identity.get(SAMPLES))


def _pin(settings: DataLoader, data: Any) -> Any:
    return pin_memory(data) if settings.pin_memory and torch.accelerator.is_available() else data


def _per_replica(identity: Mapping[str, Any]) -> int:
    """Return the number of samples that one of the first replicas gets in a step."""
    return int((identity["batch_size"] or 1) * identity["accumulate"])


def _prefetcher_of(data: Any) -> Prefetcher | None:
    if next(places_of_loaders(data), None) is None:
        return None
    from resilient.core.data.prefetch import Prefetcher

    return Prefetcher.find(data)


def _class_of(loader: DataLoader) -> type[DataLoader]:
    """Return the class for the loaders of shards, or raise ConfigError if there is none."""
    kind = type(loader) if is_stateful(loader) else DataLoader
    added = sorted(set(dir(type(loader))) - {*dir(DataLoader), "state_dict", "load_state_dict"})
    lost = [name for name in added if name[0] != "_" and callable(getattr(type(loader), name))]
    if type(loader).__iter__ is not kind.__iter__:
        lost = ["__iter__"]
    if lost:
        raise ConfigError(
            f"job.loader() cannot rebuild this {type(loader).__name__}, which has its own "
            f"{lost[0]}: pass it without rebuild=True, exact=True and the options for fewer ranks, "
            "or pass its dataset and its arguments"
        )
    return kind


def _check_options(options: dict[str, Any]) -> None:
    if unknown := sorted(options.keys() - _OPTIONS):
        raise ConfigError(
            f"job.loader() has no argument {unknown[0]}=: it takes those of a DataLoader"
        )
    num_workers = options.get("num_workers", 0)
    if not isinstance(num_workers, int) or num_workers < 0:
        raise ConfigError(f"num_workers must be 0 or more, not {num_workers!r}")


def _largest_num_later(lookahead: int | None, prefetcher: Prefetcher | None) -> int:
    """Return how many batches may follow the current one in a list, or raise ConfigError."""
    check_lookahead(lookahead)
    if lookahead is not None and prefetcher is not None:
        raise ConfigError(
            f"job.loader() cannot rebuild this {type(prefetcher.iterable).__name__} with "
            "lookahead=, because both read ahead: pass its DataLoader, and do its work in the loop"
        )
    return lookahead or 0


def _check_division(division: Division, is_iterable: bool) -> None:
    is_whole = division.whole_batches
    if division.equal_batches and (is_whole or is_iterable or division.batch_size is None):
        raise ConfigError(
            "equal_batches=True needs a map-style dataset and a batch_size, and works neither "
            "with whole_batches=True nor with exact=True"
        )
    if division.max_batch_size and division.batch_size is None and not is_whole:
        raise ConfigError("with batch_sampler=, pass whole_batches=True instead of max_batch_size=")


def _normalization_of(name: str | None) -> Normalization | None:
    """Return the meaning of this argument of `Job.loader`, or raise ConfigError."""
    if name not in (None, "batch", "step"):
        raise ConfigError(f'normalization must be "batch" or "step", not {name!r}')
    return None if name is None else Normalization(name)


class FrameworkLoader(JobLoader):
    """Loader for a training framework, which has its own loop and counts the epochs itself.

    Attributes:
        is_read_ahead: the framework reads several batches before it trains on the first of them.
            Then it must call `begin_backward` before each backward pass.
        mask: function that removes the labels from a batch. It is called if all samples of the
            batch already count in another batch. This happens if the last optimizer step of an
            epoch has fewer samples than batches. None: the framework averages the loss over each
            batch alone, so the labels do no harm.
        to_device: function that moves a batch, if the framework's own loader would do so.
    """

    is_of_framework = True

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, fills_steps=True, **options)
        self.is_read_ahead = False
        self.mask: Callable[[Any], Any] | None = None
        self.to_device: Callable[[Any], Any] = lambda data: data
        self._batch: GlobalBatch | None = None
        self._num_begun = 0

    def skip_to(self, num_steps: int) -> None:
        """Continue after this number of steps of the current epoch."""
        self._num_taken = num_steps

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        if not self._hooks.protected:
            return  # Lightning reads ahead before the position is restored, and starts again then
        for position, batch in self._global_batches():
            self._batch, self._num_begun = batch, 0
            last_start = -1
            for index, microbatch in enumerate(batch.microbatches):
                data = self._load(position, microbatch, index)
                is_again = not microbatch.num_samples or microbatch.start == last_start
                last_start = microbatch.start
                self._is_step_due = index == len(batch.microbatches) - 1
                if is_again and self.mask is not None:
                    data = self.mask(data)
                if not self.is_read_ahead:
                    self.begin_backward()
                yield self._hooks.deliver(self.to_device(self._place(data)))[0]

    def _batch_at(self, position: Position) -> GlobalBatch | None:
        # The frameworks create further iterators after a fault, so these must not draw the seed.
        if not position.num_before:
            self._draw_seed()
        return super()._batch_at(position)

    def begin_backward(self, normalization: Normalization = Normalization.BATCH) -> None:
        """Set the weight for the gradients of the next backward pass."""
        assert self._batch is not None
        self._hooks.begin_microbatch(self._weighted(self._batch, normalization), self._num_begun)
        self._num_begun += 1
