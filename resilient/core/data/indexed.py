"""The global batches of a map-style data set.

Everything follows from the order of the epoch and the position in it. So after a fault, the loop
continues at the right batch, also with another number of ranks. `sampling` has the shards,
`gradients.batches` deals them out to the ranks, `workers` has the data workers, and `prefetch` the
script's prefetcher.

A rank without data workers loads its newest batch again after a fault. This lets the data set
create its generators, and shows whether its samples follow a counter, which a recovery resets.

An evaluation has no position to keep. So it has as many shards as the job has ranks now, and each
rank gets what a DataLoader with a `DistributedSampler` would give it.
"""

import bisect
import functools
import inspect
import itertools
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from resilient.core import on_demand
from resilient.core.data.base import SAME_DATA
from resilient.core.data.contents import BatchChecksum, describe_samples, own_copy
from resilient.core.data.interfaces import (
    FOLLOWED,
    PASS,
    SAMPLES,
    SHARING,
    UNEQUAL_BATCHES,
    Division,
    Hooks,
    LoadInputs,
    Position,
    TooFewBatches,
)
from resilient.core.data.kinds import variant_of
from resilient.core.data.order import set_epoch
from resilient.core.data.processes import FORK, Loading, LoadRequest, Requests, WorkerRandom
from resilient.core.data.samples import checksum_of_samples
from resilient.core.data.sampling import OR_KEEP, UNEQUAL_SHARDS, DrawStart, EpochSampler, Shuffler
from resilient.core.data.variables import Values
from resilient.core.gradients.batches import (
    Dealer,
    GlobalBatch,
    Microbatch,
    batch_seed,
    microbatch_seed,
    mix,
    runs_of,
)
from resilient.core.state.gather import gather_words, is_equal_on_all_ranks
from resilient.core.state.objects.values import dump, load
from resilient.core.state.small_state.rng import Generators, RandomState, set_seed
from resilient.core.transient_errors import transient_cause_of
from resilient.errors import CheckpointCorrupt, ConfigError

if TYPE_CHECKING:
    from resilient.core.data import workers as data_workers
    from resilient.core.data.lookahead import Window
    from resilient.core.data.prefetch import Prefetcher, ReadAhead
else:
    data_workers = on_demand.module("resilient.core.data.workers")

_FIXED = ("worker_init_fn", "multiprocessing_context")
_VARIANT = "variant"  # among the saved attributes of the sampler, unless `variant_of` gives b""
_OWN_ORDER = b"own order"
"""The variant of a sampler whose next orders only the script knows, because it has a generator of
the script, or has not got the number of the epoch."""
_OWN_DRAWS = "draws other random numbers on each rank: let it use a seed and the epoch"
_State = tuple[dict[str, bytes], DrawStart | None, bool]


class _Random(NamedTuple):
    """The random state of a loader on one rank, after the newest batch that the loop has received.

    Attributes:
        workers: None if there are no data workers.
        ahead: see `ReadAhead.generators`.
        draw: the generators of the `DrawStart`, if it `is_own`.
        later: see `Window.inputs`.
    """

    workers: WorkerRandom | None = None
    ahead: Sequence[Generators] = ()
    draw: Generators | None = None
    later: Sequence[LoadInputs] = ()


class _Newest(NamedTuple):
    """The newest batch that a rank has loaded, with all that it has depended on.

    Attributes:
        place: the epoch, the replica, and the number of data workers.
        request: the number, the seed and the indices, as a result of `dump`.
        workers, generators, variables: those before the load. Only older releases have `workers`.
    """

    place: tuple[int, int, int]
    request: bytes
    workers: WorkerRandom | None
    generators: Generators
    variables: Values
    checksum: int = 0


class _Own(NamedTuple):
    """The small state of a loader. `columns` is the whole checksum of its samples."""

    random: _Random
    newest: _Newest | None
    columns: int | None


@dataclass(frozen=True, eq=False)
class _Pass:
    """The microbatches of one rank in one pass over the data.

    Attributes:
        shard: returns the batches of a shard.
        num_batches: number of batches in each shard.
        accumulate: number of rounds in a step. The last step may have fewer.
        is_even, is_batched: see `Shuffler` and `Loading`.
        trains: the loader is protected.
        substitute: see `Source.batch`.
        stop: nothing is requested ahead from this step on. None: the end of the pass.
    """

    shard: Callable[[int], Sequence[Any]]
    num_batches: int
    dealer: Dealer
    accumulate: int
    division: Division
    epoch: int
    is_even: bool
    is_batched: bool
    trains: bool
    substitute: int | None = None
    stop: int | None = None

    @property
    def num_steps(self) -> int:
        return -(-self.num_batches // self.accumulate)

    @property
    def has_unequal_batches(self) -> bool:
        """Whether fewer ranks would join batches of different sizes, even before the last one."""
        dealer = self.dealer
        if dealer.is_whole or self.is_even or dealer.world_size != dealer.num_shards:
            return False
        batches = self.shard(self.division.replica)
        return len(set(map(len, itertools.islice(batches, max(len(batches) - 1, 0))))) > 1

    def step(self, step: int) -> tuple[GlobalBatch, list[LoadRequest]]:
        """Return a global batch of the pass, and the request for each microbatch of this rank."""
        dealer, first = self.dealer, step * self.accumulate
        rounds = range(first, min(first + self.accumulate, self.num_batches))
        unit, found = self._cut(rounds) if dealer.cuts else self._deal(rounds)
        microbatches, sizes, indices = zip(*found, strict=True)
        if self.substitute is not None:
            indices = self._replaced(indices, min(self.substitute, self.num_steps - 1))
        seed, is_last = batch_seed(self.division.seed, self.epoch, step), step + 1 == self.num_steps
        num_batches = len(rounds) * dealer.num_shards
        runs = runs_of(dealer.world_size, num_batches) if self.division.whole_batches else ()
        before = step * dealer.num_microbatches(self.accumulate)
        is_seeded = self.trains and self.division.seeds_each_batch
        requests = [
            LoadRequest(
                before + place,
                microbatch_seed(seed, microbatch.number) if is_seeded else None,
                indices[place],
                is_checked=self.division.seeds_each_load
                and self.epoch == step == microbatch.number == 0,
            )
            for place, microbatch in enumerate(microbatches)
        ]
        is_ragged = dealer.cuts and not self.is_even and any(map(self._is_ragged, rounds))
        batch = GlobalBatch(microbatches, unit, is_last, seed, runs, sizes, is_ragged)
        return batch._replace(num_left=self.num_steps - step - 1), requests

    def _is_ragged(self, index: int) -> bool:
        return len({len(self.shard(shard)[index]) for shard in range(self.dealer.num_shards)}) > 1

    def _replaced(self, indices: Sequence[Any], step: int) -> tuple[Any, ...]:
        """Return the indices of another step for these microbatches. A short one stays short."""
        others = itertools.cycle(replace(self, substitute=None).step(step)[1])
        return tuple(
            other.indices[: len(own)] if self.division.batch_size else other.indices
            for own, other in zip(indices, others, strict=False)
        )

    def _deal(self, rounds: range) -> tuple[int, list[tuple[Microbatch, float, Any]]]:
        """Return the weight of a round, and each whole batch with its size and its indices."""
        found = []
        for microbatch in self.dealer.whole(len(rounds), self.division.replica):
            shard, index = divmod(microbatch.start, len(rounds))
            indices = self.shard(shard)[rounds[index]]
            size = len(indices) if self.is_batched else 1
            found.append((microbatch, size * microbatch.num_samples, indices))
        return self.dealer.num_shards, found

    def _cut(self, rounds: range) -> tuple[int, list[tuple[Microbatch, float, Any]]]:
        """Return the same as `_deal`, if the samples of each round are divided anew."""
        dealer, found, unit, offset = self.dealer, [], 0, 0
        per_round = dealer.num_microbatches(1) * dealer.world_size
        for index in rounds:
            if self.is_even:  # then this rank need not draw all shards
                size = len(self.shard(0)[index])
                ends: Sequence[int] = range(size, size * dealer.num_shards + 1, size)
            else:
                sizes = (len(self.shard(shard)[index]) for shard in range(dealer.num_shards))
                ends = list(itertools.accumulate(sizes))
            unit = unit or ends[-1]
            for part in dealer.cut(ends[-1], self.division.replica):
                number = (index - rounds.start) * per_round + part.number
                weight = part.num_samples * unit / ends[-1]
                microbatch = Microbatch(number, offset + part.start, offset + part.stop, weight)
                found.append((microbatch, part.num_samples, self._indices(index, ends, part)))
            offset += ends[-1]
        return unit, found

    def _indices(self, index: int, ends: Sequence[int], part: Microbatch) -> list[Any]:
        """Return the indices of a part of a round.

        Args:
            ends: for each shard, the position after its batch.
        """
        indices: list[Any] = []
        while len(indices) < part.stop - part.start:
            position = (part.start + len(indices)) % ends[-1]
            shard = bisect.bisect(ends, position)
            begin, batch = ends[shard - 1] if shard else 0, self.shard(shard)[index]
            if begin + len(batch) != ends[shard]:
                raise ConfigError(
                    "the job cannot continue on another number of ranks, because its sampler "
                    + UNEQUAL_SHARDS
                )
            indices.extend(batch[position - begin :])
        return indices[: part.stop - part.start]

    def requests(self, first: int) -> Iterator[LoadRequest]:
        """Yield the requests of the pass, from the one with this number on."""
        first_step = first // self.dealer.num_microbatches(self.accumulate)
        for step in range(first_step, self.stop or self.num_steps):
            yield from (request for request in self.step(step)[1] if request.number >= first)


class Indexed:
    """Implements `Source` for a dataset with `__getitem__`.

    Attributes:
        base_seed: the newest seed that the loader has drawn for data workers, or None.
        looks_for_sharing: `shares_generator` must cover each load.
        shares_generator: two loads in this process have drawn from a global generator, and so has
            the training between them.

    Args:
        plain: has the arguments of the script. It is not kept.
        settings: has the attributes `FOLLOWED`, which the script may change.
        prefetcher: reads the batches ahead, after `place` has pinned them.

    Raises:
        ConfigError: an argument is not supported.
    """

    def __init__(
        self,
        plain: DataLoader,
        settings: DataLoader,
        division: Division,
        hooks: Hooks,
        prefetcher: "Prefetcher | None",
        place: Callable[[Any], Any],
    ) -> None:
        self.base_seed: int | None = None
        self._hooks, self._prefetcher, self._place = hooks, prefetcher, place
        self._ahead: ReadAhead[WorkerRandom | None] | None = None
        self._window: Window | None = None  # from the first `load_list` of a pass on
        self._next_number = 0  # of the request whose batch leaves the prefetcher next
        self._random = self._random_before = _Random()  # the latter is for `take_back`
        is_batched = plain.batch_sampler is not None
        self._loading = Loading(plain.dataset, plain.collate_fn, is_batched)
        self._sampler: Any = plain.batch_sampler if is_batched else plain.sampler
        self._given_size = plain.batch_size or 1
        self._peeked: tuple[_Pass, WorkerRandom | None] | None = None  # see `peek`
        self._is_persistent = plain.persistent_workers
        self._workers: data_workers.Loader | None = None
        self._settings, self._options = settings, {name: getattr(plain, name) for name in _FIXED}
        self._num_loaded = 0  # the number of the request after the last loaded one of this pass
        self._follow_workers()
        self._generators, self._left, self.shares_generator = RandomState(), Generators(), False
        self.looks_for_sharing = False
        self._columns: int | None = None
        self._newest: _Newest | None = None
        self._unsummed: tuple[_Newest, BatchChecksum] | None = None  # until its device is ready
        self._is_restored = self._must_verify = False
        self._pass: _Pass | None = None
        self._requests: dict[int, LoadRequest] = {}  # of the newest step, by microbatch
        self._start: DrawStart | None = None  # of the draw of this epoch
        self._own_draw: Generators | None = None  # see `_Random.draw`
        self._was_moved = False  # the job has trained on another number of ranks
        self._prepare: Callable[[Division], Any] | None = None
        self._first_sampler: Any = None  # see `keep_first_sampler`
        self._variant = variant_of(plain.sampler, plain.dataset) if plain.batch_size else b""
        self._has_other_epoch = False
        self.division = division
        self._identity = _identity_of(plain, self._shuffler)
        samplers = self._shuffler.parts if self._shuffler.is_whole else []
        self._identity[SAMPLES] = checksum_of_samples(plain.dataset, samplers)
        try:
            length = self._length(self._dealer(division.num_replicas))
        except TypeError:
            raise ConfigError(
                f"{self._shuffler.name} has no length: give it __len__{OR_KEEP}"
            ) from None
        except ConfigError:
            return  # it cannot move, which only matters if the script trains on it
        if not length:
            raise ConfigError(
                "the data has too few samples for one batch on each rank: lower batch_size, or "
                "pass drop_last=False"
            )

    @property
    def division(self) -> Division:
        return self._division

    @division.setter
    def division(self, division: Division) -> None:
        """Arrange the shards. Their batch size is that with which the training began."""
        sampler, size = self._sampler, division.batch_size
        self._division, self._prepared = division, self._prepare and self._prepare(division)
        if self._prepared is not None:
            is_batched = self._loading.is_batched
            sampler = self._prepared.batch_sampler if is_batched else self._prepared.sampler
        elif size is not None:
            order = sampler.sampler if self._first_sampler is None else self._first_sampler
            sampler = BatchSampler(order, size, sampler.drop_last)
        self._shuffler = Shuffler(sampler, size, self._loading.dataset)
        self._attributes = self._shuffler.read()

    def _follow_batch_size(self) -> None:
        """Take the size that the script's `BatchSampler` has now.

        The division keeps the first size, which identifies the loader. It may have adopted that of
        a checkpoint, if the script computes its sizes from the number of ranks.

        Raises:
            ConfigError: the size has changed, but a framework makes the batches.
        """
        if (first := self.division.batch_size) is None:
            return
        given = self._sampler
        if self._prepared is None:
            size = max(1, round(given.batch_size * first / self._given_size))
            self._shuffler.set_batches(size, given.drop_last)
        elif given.batch_size != self._given_size:
            raise ConfigError(f"a prepared loader cannot get another batch size{OR_KEEP}")

    @property
    def is_even(self) -> bool:
        """Whether the shards take turns in one order of the samples, however many they are."""
        return self._shuffler.is_even

    @property
    def is_prepared(self) -> bool:
        """Whether a framework arranges the order; see `follow`."""
        return self._prepare is not None

    def follow(self, prepare: Callable[[Division], Any]) -> None:
        """Take the order from the loader of Accelerate that this function returns."""
        self._prepare = prepare
        self.division = self._division

    def _dealer(self, num_replicas: int, *, trains: bool = True) -> Dealer:
        division = self.division
        if self._pass is None or not self._hooks.protected:
            self._follow_batch_size()
        if not trains:
            return Dealer(num_replicas, num_replicas, 1)
        is_whole = division.whole_batches or not self._loading.is_batched
        return Dealer(
            division.num_shards, num_replicas, self._shuffler.batch_size or 1, is_whole,
            division.equal_batches, division.max_batch_size, division.size_multiple,
            division.is_summed,
        )  # fmt: skip

    def _length(self, dealer: Dealer) -> int:
        """Return the number of batches in a shard. A sampler may know it only after its draw."""
        if self._pass is not None and self._hooks.protected:
            return self._pass.num_batches
        is_moved = dealer.num_shards != self.division.num_replicas and not self._sharing
        return self._shuffler.length(dealer.num_shards, is_moved=is_moved)

    @property
    def num_per_step(self) -> int:
        return self._dealer(self.division.num_replicas).num_microbatches(self.division.accumulate)

    @property
    def steps_per_epoch(self) -> int:
        length = self._length(self._dealer(self.division.num_replicas))
        return -(-length // self.division.accumulate)

    def __len__(self) -> int:
        dealer = self._dealer(self.division.num_replicas, trains=self._hooks.trains)
        num_full, rest = divmod(self._length(dealer), self.division.accumulate)
        per_step = dealer.num_microbatches(self.division.accumulate)
        return num_full * per_step + dealer.num_microbatches(rest)

    # ------------------------------------------------------------ a pass

    def _draw(self, position: Position, *, is_alone: bool = False) -> _Pass:
        """Draw the order of an epoch, or repeat its draw if the epoch has begun.

        Args:
            is_alone: the other ranks may not draw now, so there must be no collective.
        """
        division, shuffler, trains = self.division, self._shuffler, self._hooks.protected
        writes = self._hooks.writes
        variables = writes.moments.get(PASS, {})
        with writes.as_at(variables) if position.num_before else nullcontext():
            self._follow_batch_size()
            dealer = self._dealer(division.num_replicas, trains=trains)
        is_moved = not shuffler.is_whole and dealer.num_shards != division.num_replicas
        if self._prepared is not None:  # Accelerate also passes the epoch to the data set
            self._prepared.set_epoch(position.epoch)
        self._was_moved |= is_moved
        start = self._start if position.num_before else None
        if start is not None:
            if start.is_own:
                start = start._replace(generators=self._restore_own_draw(is_moved or dealer.cuts))
            with writes.as_at(variables):
                drawn = shuffler.repeat(start)
        else:
            drawn, start = self._draw_first(position.epoch, dealer, is_alone)
        if trains:
            self._check_movable(dealer, is_moved)
        if start.is_own:
            self._hooks.keep_size(f"{shuffler.name} {_OWN_DRAWS}")

        @functools.cache
        def shard(number: int) -> Sequence[Any]:
            if shuffler.is_whole:
                return shuffler.shard_of(drawn, number, dealer.num_shards)
            if number == division.replica and not is_moved:
                return drawn
            with writes.as_at(variables):
                return shuffler.repeat(start, (number, dealer.num_shards))

        num_batches = len(shard(0 if is_moved else division.replica % dealer.num_shards))
        return _Pass(
            shard, num_batches, dealer, division.accumulate if trains else 1, division,
            position.epoch, shuffler.is_even, self._loading.is_batched, trains,
        )  # fmt: skip

    def _draw_first(
        self, epoch: int, dealer: Dealer, is_alone: bool
    ) -> tuple[Sequence[Any], DrawStart]:
        """Return the order of a new pass, and what is needed to repeat it."""
        shuffler, trains = self._shuffler, self._hooks.protected
        for part in shuffler.parts:
            if isinstance(part, EpochSampler) and part.follows_job:
                part.epoch = epoch
            elif type(part) is DistributedSampler:
                follows = epoch > 0 or part in set_epoch.with_each_epoch
                is_known = follows or self._hooks.ends_within(self.steps_per_epoch)
                self._has_other_epoch = part.shuffle and not (is_known and part.epoch == epoch)
        if is_alone or not (trains or shuffler.is_whole):
            start = DrawStart(RandomState().read(), shuffler.read())
            drawn = shuffler.draw()
        else:
            drawn, start = shuffler.draw_together(may_differ=self._may_differ(dealer))
            self._own_draw = start.generators if start.is_own else None
            self._start = start._replace(generators=Generators()) if start.is_own else start
        self._attributes = shuffler.read()
        return drawn, start

    def _may_differ(self, dealer: Dealer) -> bool:
        """Return whether each rank draws with its own random numbers, as under torchrun.

        Those of rank 0 count if a rank needs other shards, or if a framework arranges the order.
        They also count after a change of the size, which may have made equal generators differ.
        """
        division = self.division
        if self._shuffler.is_whole or self._prepared is not None:
            return False
        return not (self._was_moved or dealer.cuts or division.seeds_each_batch)

    def _restore_own_draw(self, needs_others: bool) -> Generators:
        """Return the generators of this rank's draw after a fault, or raise ConfigError."""
        if needs_others:
            raise self._shuffler.refusal(_OWN_DRAWS)
        data = self._hooks.own_state
        self._own_draw = _decode(data, _Own).random.draw if data else None
        if self._own_draw is None:
            raise ConfigError(
                f"the order that {self._shuffler.name} has drawn on this rank is gone with its "
                "node: start the job again with --roll-back 1"
            )
        return self._own_draw

    def _check_movable(self, dealer: Dealer, is_moved: bool) -> None:
        """Raise ConfigError if this rank needs the shards of other ranks, and cannot draw them."""
        if (sharing := self._sharing) and (is_moved or dealer.cuts):
            raise ConfigError(
                f"{self._shuffler.name} has {sharing}, so job.loader() cannot divide its batches "
                "anew: use the first number of ranks, without num_replicas= and max_batch_size="
            )
        if is_moved and (why := self._shuffler.why_unmovable(dealer.num_shards)):
            raise self._shuffler.refusal(why)

    @property
    def _sharing(self) -> str | None:
        """The replicas of a sampler that does not give each rank its own shard, in words.

        With context parallelism, several ranks get the same samples, and only the script knows
        which. After a change of the size, any other sampler may have the old or the new size.
        """
        least, most = sorted((self.division.num_shards, self.division.num_replicas))
        for number in self._shuffler.nums_of_replicas:
            if number and (number < least or least == most != number):
                return f"num_replicas={number} in a job with {self.division.num_replicas}"
        return None

    def why_fixed(self, *, tries: bool) -> str:
        """See `JobLoader.why_fixed`. tries: let the sampler draw other shards."""
        shuffler, dealer = self._shuffler, self._dealer(self.division.num_replicas)
        if sharing := self._sharing:
            return f"uses {shuffler.name} with {sharing}, so the script divides the data itself"
        is_due = tries and dealer.num_shards == dealer.world_size  # or else `_draw` has to check
        why = shuffler.why_unmovable(cuts=not dealer.is_whole) if is_due else ""
        return why and f"uses {shuffler.name}, which {why}"

    def use_worker_init_fn(self, worker_init_fn: Callable[[int], object] | None) -> None:
        """Let the next data workers begin with this function."""
        self._options["worker_init_fn"] = worker_init_fn

    def _follow_workers(self) -> None:
        """Let the next requests go to as many data workers as the settings have."""
        hooks, num_workers, old = self._hooks, self._settings.num_workers, self._workers
        self._options["prefetch_factor"] = self._settings.prefetch_factor
        self._options["pin_memory"] = self._settings.pin_memory and torch.accelerator.is_available()
        if num_workers == (old.num_workers if old else 0):
            return
        if old is not None:
            old.close()
        self._workers, hooks.writes.draws_here = None, not num_workers
        if num_workers:
            self._workers = data_workers.Loader(
                self._loading, num_workers, self._options, hooks.check_interrupted, hooks.writes
            )

    def _begin_workers(self, position: Position) -> _Random:
        """Choose the data workers as torch did when the pass began, and return `_random_at`."""
        writes = self._hooks.writes
        if not self._is_persistent:
            with (
                writes.as_at(writes.moments.get(PASS, {})) if position.num_before else nullcontext()
            ):
                self._follow_workers()
            return self._random_at(position)
        random = self._random_at(position)
        if self._hooks.protected:  # the first pass decides for all of them
            with writes.as_at(writes.moments.get(FORK, {})):
                self._follow_workers()
        else:
            self._loading.must_not_draw = self._hooks.must_not_draw(self._loading.dataset)
        return random

    def _random_at(self, position: Position) -> _Random:
        """Return the random state with which a pass begins, or continues after a fault.

        Raises:
            CheckpointCorrupt: the saved state cannot be read.
        """
        trains = self._hooks.protected
        data = self._hooks.own_state if trains else b""
        saved = _decode(data, _Own).random if data else self._random
        own = _Random(ahead=saved.ahead, later=saved.later) if position.num_before else _Random()
        if self._workers is None:
            return own
        if saved.workers is not None and (position.num_before or self._is_persistent):
            base_seed, states = saved.workers
            return own._replace(workers=WorkerRandom(base_seed, states or {} if trains else None))
        if not position.num_before and not (self._is_persistent and self.base_seed is None):
            self._hooks.writes.moments[FORK] = self._hooks.writes.copied()
        if self.base_seed is not None:
            base_seed = self.base_seed
        else:  # the seed was drawn before a fault, and the small state of this rank is gone
            base_seed = mix(self.division.seed, self.division.replica, *position)
        return own._replace(workers=WorkerRandom(base_seed, {} if trains else None))

    def load_prefetched(self, num_taken: int) -> None:
        """Let persistent data workers draw for the batches that torch would have requested ahead,
        because the loop has ended after so many steps, and the next pass continues from there."""
        current, workers = self._pass, self._random.workers
        if not (self._is_persistent and current and workers and workers.states and self._workers):
            return
        first = num_taken * current.dealer.num_microbatches(current.accumulate)
        num_ahead = self._workers.num_workers * (self._options["prefetch_factor"] or 0)
        current = replace(current, substitute=None, stop=None)
        self._end_reading_ahead()
        count = max(first, self._num_loaded) + num_ahead - first
        for request in itertools.islice(current.requests(first), count):
            with suppress(Exception):  # torch drops the errors of these batches, too
                _, workers = self._workers.get(request, current.requests, workers)
        self._keep(_Random(workers))

    @property
    def has_lost_draws(self) -> bool:
        """Whether the batches of this pass depend on generators that `load_earlier` would lack, or
        on values that the steps have changed."""
        workers = self._random.workers
        if workers is None and self._hooks.writes.changed_since(PASS):
            return True
        is_carried = self._is_persistent and workers is not None and bool(workers.states)
        return is_carried or (any(self._left) and not self.division.seeds_each_load)

    def load_earlier(self, num_steps: int) -> list[Any]:
        """Return the microbatches of the first steps of the pass again. All generators stay."""
        current, workers, writes = self._pass, self._random.workers, self._hooks.writes
        if current is None or not num_steps:
            return []
        current, found, before = replace(current, stop=num_steps), [], self._generators.read()
        workers = workers and workers._replace(states={})
        with writes.as_at(writes.moments.get(PASS, {})):
            for request in current.requests(0):
                self._hooks.progress()
                data, workers = self._get(request, current.requests, workers)
                found.append(data)
        self._generators.write(before)
        return found

    def _keep(self, random: _Random) -> None:
        self._random = random = random._replace(draw=self._own_draw)
        if self._hooks.protected:
            own = _Own(random, self._newest, self._columns)
            self._hooks.own_state = msgspec.msgpack.encode(own)

    def take_back(self) -> None:
        """Return to the random state before the newest global batch."""
        self._keep(self._random_before)

    def batch(self, position: Position, substitute: int | None = None) -> GlobalBatch | None:
        if self._pass is None or not position.num_before:
            self.end_pass()  # new data workers see what the script has changed in the data set
            self._pass, self._random = self._draw(position), self._begin_workers(position)
            self._left, self._num_loaded = Generators(), 0
            if self._hooks.may_resize and self._pass.has_unequal_batches:
                self._hooks.keep_size(UNEQUAL_BATCHES)
            if self._must_verify:
                self._verify(position.epoch)
        if position.num_before >= self._pass.num_steps:
            return None
        self._random_before = self._random
        self._pass = self._limited(self._pass, position.num_before, substitute)
        batch, requests = self._pass.step(position.num_before)
        numbers = (microbatch.number for microbatch in batch.microbatches)
        self._requests = dict(zip(numbers, requests, strict=True))
        return batch

    def _limited(self, current: _Pass, step: int, substitute: int | None) -> _Pass:
        """Return the pass whose requests end where a run of skipped steps may begin or end.

        A step of the job can take several global batches, so only the earliest place is known.
        It moves on before a list of `lookahead` reaches it, or else a fault would change that list.
        """
        skips = self._hooks.next_skips
        stop = min(step + (skips.start or skips.stop or current.num_steps), current.num_steps)
        is_far = step + self.division.lookahead < (current.stop or 0)
        if substitute == current.substitute and (is_far or stop == current.stop):
            return current
        self._end_reading_ahead()
        return replace(current, substitute=substitute, stop=stop)

    def load(self, position: Position, microbatch: Microbatch) -> Any:
        """Return the data of a microbatch. With a prefetcher, it is the result of this one."""
        current, request = self._pass, self._requests[microbatch.number]
        assert current is not None
        began_ns = time.perf_counter_ns()
        if self._prefetcher is None:
            data, workers = self._load(current, request, self._random.workers)
            self._keep(_Random(workers))
        else:
            ahead = self._read_ahead(self._prefetcher, current, request.number)
            try:
                data, workers = ahead.take()
            except TooFewBatches:  # the pass continues near its end
                ahead = self._read_ahead(self._prefetcher, current, request.number, is_filled=True)
                data, workers = ahead.take()
            self._keep(_Random(workers, ahead.generators))
        self._hooks.loaded(began_ns, len(request.indices) if current.is_batched else 1)
        return data

    def load_list(self, position: Position, microbatch: Microbatch, num_later: int) -> list[Any]:
        current, request = self._pass, self._requests[microbatch.number]
        assert current is not None
        began_ns, before = time.perf_counter_ns(), self._random
        requests = list(itertools.islice(current.requests(request.number), 1 + num_later))
        if self._window is None:
            from resilient.core.data.lookahead import Window

            self._window = Window(self._hooks, is_seeded=self.division.seeds_each_load)
        window = self._window
        batches, workers = window.take(
            requests, functools.partial(self._load, current), before.workers, before.later
        )
        self._keep(_Random(workers, later=window.inputs))
        self._hooks.loaded(began_ns, len(request.indices) if current.is_batched else 1)
        return batches

    def _read_ahead(
        self, prefetcher: "Prefetcher", current: _Pass, first: int, *, is_filled: bool = False
    ) -> "ReadAhead[WorkerRandom | None]":
        """Return the pass through the prefetcher that continues with the request of this number.

        Args:
            is_filled: the prefetcher may read as many batches at its start as a whole pass has.
        """

        def loads(workers: WorkerRandom | None) -> Iterator[tuple[Any, WorkerRandom | None]]:
            for request in current.requests(first):
                data, workers = self._load(current, request, workers)
                yield self._place(data), workers

        if self._ahead is None or self._next_number != first:
            from resilient.core.data.prefetch import ReadAhead

            self._end_reading_ahead()
            workers, earlier = self._random.workers, self._random.ahead
            length = min(len(self), (current.stop or current.num_steps) * self.num_per_step) - first
            num_fillers = len(self) - length if is_filled else 0
            self._ahead = ReadAhead(prefetcher, loads(workers), length, earlier, num_fillers)
        self._next_number = first + 1
        return self._ahead

    def _end_reading_ahead(self) -> None:
        ahead, self._ahead = self._ahead, None
        if ahead is not None:
            with self._hooks.writes.reading(is_batch=False):
                ahead.close()

    def _load(
        self, current: _Pass, request: LoadRequest, workers: WorkerRandom | None
    ) -> tuple[Any, WorkerRandom | None]:
        """Return a microbatch, and the random state of the data workers after it."""
        is_noted = current.trains and workers is None and not self._is_busy()
        # For a step without a checkpoint, an older note serves.
        is_noted &= self.looks_for_sharing or self._hooks.expects_checkpoint
        newest = self._before(current.epoch, request) if is_noted else None
        try:
            data, workers = self._get(request, current.requests, workers)
        except Exception as error:  # a prefetcher or a list may be some steps ahead
            first = next(iter(self._requests.values()), request).number
            num_ahead = max(request.number - first, 0) // current.dealer.num_microbatches(
                current.accumulate
            )
            self._hooks.blame(error, self._describe([request]), num_ahead)
            raise
        if current is self._pass:  # else this is a peek
            self._num_loaded = request.number + 1
        if newest is not None:
            self._note(newest, data)
        if current.dealer.cuts and self.division.batch_size == 1:
            self._loading.check_joins(request.indices)
        return data, workers

    def _get(
        self, request: LoadRequest, requests: Requests, workers: WorkerRandom | None
    ) -> tuple[Any, WorkerRandom | None]:
        if self._workers is not None and workers is not None:
            return self._workers.get(request, requests, workers)
        if self.division.seeds_each_load and request.seed is not None:  # as in a data worker
            set_seed(request.seed)
        return self._loading.load(request), workers

    def describe(self, position: Position) -> str:
        return self._describe(list(self._requests.values()))

    def _describe(self, requests: list[LoadRequest]) -> str:
        indices = [request.indices for request in requests]
        if self._loading.is_batched:
            indices = [index for batch in indices for index in batch]
        return describe_samples(indices)

    def peek(self, epoch: int, substitute: int | None, num_later: int) -> list[Any]:
        current = self._draw(position := Position(epoch, 0), is_alone=True)
        if self._pass is None and not self._is_persistent:
            self._follow_workers()
        stop = 1 + num_later // current.dealer.num_microbatches(current.accumulate)
        current = replace(current, substitute=substitute, stop=min(stop, current.num_steps))
        try:
            batches, workers = [], self._random_at(position).workers
            for request in itertools.islice(current.requests(0), 1 + num_later):
                data, workers = self._load(current, request, workers)
                batches.append(own_copy(data) if num_later else data)
            self._peeked = current, workers
            return batches
        finally:
            self.end_pass()

    def peek_further(self) -> Iterator[Any]:
        """Yield the microbatches after that of the last `peek`, until the end of the data."""
        assert self._peeked is not None
        current, workers = replace(self._peeked[0], substitute=None, stop=None), self._peeked[1]
        try:
            for request in current.requests(1):
                data, workers = self._load(current, request, workers)
                yield data
        finally:
            self.end_pass()
        if self._is_persistent and self._hooks.is_after_batches:  # the next pass continues there
            self._keep(_Random(workers))

    def end_pass(self, *, is_final: bool = False) -> None:
        """Stop the data workers, unless they are persistent and the loader may be read again."""
        self._end_reading_ahead()
        self._window = None
        if self._workers is not None and (is_final or not self._is_persistent):
            self._workers.close()

    def largest_batch(self, num_replicas: int) -> int:
        return self._dealer(num_replicas).largest_microbatch()

    # ------------------------------------------------------------ changes of the data

    def watch_writes(self) -> None:
        """Tell `Hooks.writes` how this source reads, because the loader is being protected."""
        writes = self._hooks.writes
        writes.is_elsewhere = lambda part, name: (
            name not in FOLLOWED if part is self._settings else self._shuffler.keeps(part, name)
        )
        writes.draws_here, writes.is_busy = self._workers is None, self._is_busy
        samplers = self._shuffler.parts if self._shuffler.is_whole else []
        self._columns = checksum_of_samples(self._loading.dataset, samplers, is_whole=True)

    def _is_busy(self) -> bool:
        return self._workers is None and self._ahead is not None and self._ahead.has_thread

    def reads_early(self, part: Any) -> bool:
        """Return whether this is a sampler that torch would read during the pass."""
        kind = type(part)
        is_lazy = inspect.isgeneratorfunction(getattr(kind, "__iter__", None))
        is_of_script = kind is BatchSampler or not kind.__module__.startswith("torch.")
        return is_lazy and is_of_script and any(part is own for own in self._shuffler.parts)

    def _place_at(self, epoch: int) -> tuple[int, int, int]:
        return epoch, self.division.replica, self._workers.num_workers if self._workers else 0

    def _before(self, epoch: int, request: LoadRequest) -> _Newest | None:
        """Return the inputs of a load, or None if its indices are objects of the script."""
        try:
            place, data = self._place_at(epoch), dump(request[:3], "the indices")
        except ConfigError:
            return None
        return _Newest(place, data, None, self._generators.read(), self._hooks.writes.copied())

    def _note(self, newest: _Newest, data: Any) -> None:
        if self._unsummed is None:
            drawn = newest.generators.without(after := self._generators.read())
            self.shares_generator |= any(
                map(all, zip(drawn.without(self._left), self._left, strict=True))
            )
            self._left = after.without(newest.generators)
            newest = newest._replace(
                generators=Generators() if self.division.seeds_each_load else drawn
            )
            with suppress(Exception):  # a batch can be anything
                self._unsummed = newest, BatchChecksum(data)
        if self._unsummed is not None and self._unsummed[1].is_ready:
            (newest, checksum), self._unsummed = self._unsummed, None
            with suppress(Exception):
                self._newest = newest._replace(checksum=checksum.value())

    def resume(self, position: Position, note_changes: Callable[[list[str]], None] | None) -> None:
        """Compare the data with that before the fault. Collective.

        Within an epoch, the newest batch needs the code before the batches. So it is loaded later.

        Args:
            note_changes: see `LoaderContext`.
        """
        self._must_verify = self._is_restored and any(position)
        if self._must_verify and self._has_other_columns():
            name = f"{self._hooks.writes.name}.dataset"
            if note_changes is not None and not position.num_before:
                note_changes([f"{name} has other entries"])
            elif not self._hooks.is_handled(name):
                raise ConfigError(
                    f"some entries of {name} differ from those before the interruption. "
                    f'{SAME_DATA}. If you have repaired them, call job.mark_handled("{name}")'
                )
        if self._must_verify and not position.num_before:
            with self._hooks.writes.reading():
                if self._prepared is not None:
                    self._prepared.set_epoch(position.epoch - 1)
                self._verify(position.epoch - 1)
            self._hooks.writes.expect_first_batch()

    def _saved(self) -> _Own:
        data = self._hooks.own_state
        return _decode(data, _Own) if data else _Own(_Random(), None, None)  # type: ignore[no-any-return]

    def _has_other_columns(self) -> bool:
        is_moved = self.division.num_replicas != self.division.num_shards or self._was_moved
        is_comparable = self._identity[SAMPLES] is not None or not is_moved
        return is_comparable and self._saved().columns not in (None, self._columns)

    def _verify(self, epoch: int) -> None:
        """Load the newest batch again, and refuse samples that follow a counter. Collective."""
        hooks, self._must_verify = self._hooks, False
        newest: Any = self._saved().newest
        is_known = newest is not None and newest.place == self._place_at(epoch)
        is_possible = is_known and self._workers is None and not hooks.writes.missing
        loads = self._plan_loads(newest) if is_possible else []
        # A `collate_fn` that runs in the rank may have a collective.
        if hooks.has_peers and not is_equal_on_all_ranks(len(loads)):
            return
        checksums = [self._load_again(newest, is_compared=is_compared) for is_compared in loads]
        differs = any(loads) and checksums[-1] != newest.checksum
        is_common = not (loads and hooks.has_peers) or is_equal_on_all_ranks(int(differs))
        if is_common and not differs:
            return
        # Noise without a seed is harmless. Unlike a counter, it changes no number in each load.
        before = hooks.writes.numbers()
        self._load_again(newest, is_compared=True)
        counters = {key for key, _ in hooks.writes.numbers().items() - before.items()}
        if differs and counters:
            hooks.refuse_unless_handled(
                f"each load changes {hooks.writes.listed(counters)}, which a recovery cannot "
                "restore, and the latest batch has other values than before the interruption: "
                "compute a sample from its index, or pass your own DataLoader with rebuild=False"
            )

    def _plan_loads(self, newest: _Newest) -> list[bool]:
        """Return for each load of the newest batch whether it must give the same values.

        A first load lets the data set create or seed its generators. No load in the rank gets older
        variables, because the data set might keep what it computes from them.
        """
        writes = self._hooks.writes
        now = writes.copied()
        generators = writes.generators_in(now)
        is_same = {key for key, _ in now.items() ^ newest.variables.items()} <= generators
        is_same &= not writes.shows_protected and writes.of_data.isdisjoint(
            now.keys() - newest.variables.keys()
        )
        return [False] * bool(generators) + [True] * is_same

    def _load_again(self, newest: _Newest, *, is_compared: bool) -> int | None:
        """Return the checksum of the batch, or None after an error. All generators stay."""
        hooks, request = self._hooks, LoadRequest(*load(newest.request))
        before = self._generators.read()
        self._generators.write(newest.generators)
        hooks.show_step(hooks.step - 1)
        try:
            with hooks.writes.as_at(newest.variables if is_compared else hooks.writes.copied()):
                data, _ = self._get(request, lambda first: iter([request]), None)
            return BatchChecksum(data).value()
        except Exception as error:
            hooks.check_interrupted()
            if transient_cause_of(error):  # it does not show that the data has changed
                raise
            return None
        finally:
            hooks.show_step(None)
            self._generators.write(before)

    # ------------------------------------------------------------ state

    def end_epoch(self) -> None:
        self.end_pass()
        self._pass, self._start, self._attributes = None, None, self._shuffler.read()
        self._peeked = None

    def identity(self) -> dict[str, Any]:
        return self._identity | {SHARING: self._sharing}

    def has_other_data_than_peers(self) -> bool:
        """Return whether the ranks have different data. If so, the data of all ranks together must
        be the same after a fault. Collective."""
        own = self._identity[SAMPLES]
        if own is None or is_equal_on_all_ranks(own):
            return False
        self._identity[SAMPLES] = zlib.crc32(repr(gather_words([own], None)).encode())
        return True

    @property
    def is_divided_by_script(self) -> bool:
        """Whether the sampler would give each rank its own share without the job, too."""
        return bool(self._shuffler.nums_of_replicas)

    def state_dict(self) -> dict[str, Any]:
        """Return one value, so that the state of the loader stays flat in a checkpoint."""
        if self._pass is not None:  # a step may have set the epoch of the next pass
            self._attributes |= self._shuffler.read_epochs()
        has_own_order = self._has_other_epoch or "1.generator" in self._attributes
        variant = _OWN_ORDER if has_own_order else self._variant
        attributes = self._attributes | ({_VARIANT: variant} if variant else {})
        return {"sampler": msgspec.msgpack.encode((attributes, self._start, self._was_moved))}

    def keep_first_sampler(self, state: dict[str, Any]) -> None:
        """Take the sampler of this state, if the script has another one because of the size."""
        if state.get("sampler_class") in (None, self._identity["sampler_class"]):
            return
        if self._prepare is None and self.division.batch_size and state["batch_size"]:
            from resilient.core.data.order.first_sampler import first_sampler

            variant = _decode(state["sampler"], _State)[0].get(_VARIANT, b"")
            given, dataset = self._sampler.sampler, self._loading.dataset
            if (first := first_sampler(state, variant, given, dataset, self.division)) is not None:
                self._first_sampler, self._variant = first, variant
                self._identity |= {key: state[key] for key in ("sampler_class", "seed", "shuffle")}
                self.division = self._division

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._attributes, self._start, self._was_moved = _decode(state["sampler"], _State)
        self._has_other_epoch = self._attributes.pop(_VARIANT, None) == _OWN_ORDER
        self._pass, self._is_restored = None, True
        self._shuffler.write(self._attributes)
        if state[SAMPLES] is None:  # an older release has not compared data that differs by rank
            self._identity[SAMPLES] = None


def _decode(data: bytes, kind: Any) -> Any:
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except msgspec.MsgspecError as error:
        raise CheckpointCorrupt(f"the state of the loader cannot be read: {error}") from None


def _identity_of(plain: DataLoader, shuffler: Shuffler) -> dict[str, Any]:
    """Return the arguments of a loader that determine the order of its samples."""
    data: Any = plain.dataset
    seed = getattr(plain.sampler, "seed", None)
    return {
        "num_samples": len(data) if hasattr(data, "__len__") else None,
        "sampler_class": shuffler.name,
        "seed": seed if type(seed) is int else None,
        "shuffle": bool(getattr(plain.sampler, "shuffle", False)),
        "drop_last": plain.drop_last,
    }
