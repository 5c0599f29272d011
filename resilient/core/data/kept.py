"""The loader of `job.loader(loader)`, which keeps the script's own data pipeline as it is.

Each rank reads its own iterable at the moments at which the script would. Nothing is divided,
seeded, padded or weighted, and only `lookahead=` reads ahead. So the job must keep its number of
ranks. reader.py finds the position after a fault.

The last step of an epoch is announced if the loader has the same length on all ranks. The ranks
compare this after the first step of each pass, which is the only collective of a healthy epoch.

In `join()` of DDP, the ranks also find out at the end of each step whether all have a further
batch. If not, the batches of the epoch end there, and the extra batches of a longer loader belong
to the later code.
"""

import array
import inspect
import itertools
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    SequentialSampler,
)

from resilient.core.data import kinds
from resilient.core.data.base import (
    NOT_PREPARED,
    READ_TWICE,
    BaseLoader,
    LoaderContext,
    PassIterator,
    StandIn,
    check_lookahead,
    check_numbers,
    num_in_sight,
)
from resilient.core.data.beside.passes import NO_CYCLE
from resilient.core.data.contents import describe_samples
from resilient.core.data.interfaces import Way
from resilient.core.data.kinds import iterator_of
from resilient.core.data.libraries import library_states
from resilient.core.data.lookahead import as_lists
from resilient.core.data.reader import END, LoaderReader, NewPass, OtherBatches, ReadError, Reads
from resilient.core.data.same_samples.probe import has_same_order, has_same_samples, own_sampler_of
from resilient.core.data.variables import Values, Variables
from resilient.core.gradients.batches import GlobalBatch, Microbatch
from resilient.core.state.gather import broadcast, gather_words, maxima, reduce_words
from resilient.core.state.small_state.rng import Generators, RandomState
from resilient.core.state.training.settings import differences
from resilient.core.torch_private.data_loader import failed_indices
from resilient.core.torch_private.process_groups import is_group_fake
from resilient.errors import ConfigError
from resilient.notices import warn

NUM_SHARED = 2
"""If all ranks have the same batches in so many first steps, this is no chance."""

LONG_PASS_S = 600.0
"""After this time in one pass, the job says that a recovery would read all of it again."""

_FROM = {
    Way.STATE: "its own state",
    Way.PASS: "the beginning of the epoch",
    Way.START: "the beginning of the training",
}


class KeptLoader(StandIn, BaseLoader):
    """Yields the remaining batches of the script's own loader in the current epoch.

    `JobLoader` describes the attributes and the methods that both classes have.

    Attributes:
        iterable: the loader of the script.
        update_size: a framework steps after each so many batches, also across the end of an epoch.
    """

    is_kept = True
    update_size = 1

    # The advice in the lines, which differs for `job.adapt`.
    _REBUILD = "rebuild=True to job.loader()"
    _WAY_ON = (
        "To begin this epoch again with the trained model, start the job with the loader under a "
        "new name in job.protect()"
    )

    def __init__(
        self,
        context: LoaderContext,
        iterable: Any,
        *,
        accumulate: int = 1,
        lookahead: int | None = None,
        num_replicas: int | None = None,
        state_every: int = 100,
        allows_same: bool = False,
    ) -> None:
        """Create a loader for one rank. `Job.loader` describes the arguments and the errors.

        Args:
            allows_same: all ranks may get the same samples.
        """
        check_numbers(accumulate=accumulate, num_replicas=num_replicas, state_every=state_every)
        check_lookahead(lookahead)
        self.step_due, self.is_at_end = True, False
        self._context, self._hooks, self._name = context, context.hooks, ""
        self._accumulate, self._state_every, self._lookahead = accumulate, state_every, lookahead
        self._reader: LoaderReader = None  # type: ignore[assignment]  # until `begin_training`
        self._way: Way | None = None  # until the position in the epoch is found
        self._num_done = self._num_given = 0  # batches before the newest step, and with it
        self._before_step = Reads()
        self._is_looping = self._was_dropped = self._has_extra_batches = False
        self._is_last = False  # the newest step ends the pass, at least on this rank
        self._ahead: tuple[Any, Generators] | None = (
            None  # a batch that was read before a step ended
        )
        self._before_ahead = Reads()
        self._first_values: Values | None = None
        self._protected: Collection[int] = ()
        self._saved_identity: Mapping[str, Any] = {}
        self._is_divided = (num_replicas or context.replica[1]) > 1
        # These four values are equal on all ranks; see `_compare_ranks`.
        self._compared_epoch, self._firsts, self._is_even = -1, b"", context.world_size == 1
        self._num_shared = 0 if self._is_divided and not allows_same else NUM_SHARED
        self._doubted_sampler: Any = None  # only a seed of each rank can still divide the data
        self._compared_step, self._began_s, self._has_warned = -1, time.monotonic(), False
        self.iterable = iterable

    @property
    def first_world_size(self) -> int:
        return self._context.replica[1]

    @property
    def num_done(self) -> int:
        if not self._hooks.protected:
            return self.num_restored
        return self._num_done if self._hooks.has_unused_batch else self._num_given

    @property
    def is_last_batch(self) -> bool:
        return (self.is_at_end or self._is_last) and self.step_due

    @property
    def is_beside(self) -> bool:
        return self._hooks.passes.is_beside

    @property
    def batch_weight(self) -> float:
        """The same number for each batch, because none of them is padding."""
        return 1.0

    def stand_for(self, prepared: Any) -> None:
        if self._hooks.protected and prepared is not self.iterable:
            raise ConfigError(f"let the framework prepare {self._name} before job.protect()")
        super().stand_for(prepared)

    # ------------------------------------------------------------ a pass

    def __iter__(self) -> Iterator[Any]:
        # Accelerate would end its accumulation when the last batch is read ahead.
        if self._lookahead is not None and hasattr(self.iterable, "end_of_dataloader"):
            raise ConfigError(NOT_PREPARED)
        self._hooks.open_pass()
        if not self._hooks.protected:
            return self._evaluation(as_lists(iterator_of(self.iterable, 0), self._lookahead))
        # Torch draws a seed in this call, and not at the first batch.
        passes = self._hooks.passes
        is_begun = passes.open() or not passes.is_beside
        opened = [] if is_begun and (self.num_done or self._is_looping) else [self._reader.open()]
        batches = PassIterator(self._batches(opened), self._hooks)
        return passes.watch(_KeptPass(_raise_if_failed, batches))

    def _evaluation(self, batches: Iterator[Any]) -> Iterator[Any]:
        self._hooks.begin_pass()
        while self._hooks.ask() and (batch := next(batches, END)) is not END:
            yield batch

    def _batches(self, opened: list[NewPass]) -> Iterator[Any]:
        hooks, reader = self._hooks, self._reader
        is_further = self._is_looping and (self.num_done or hooks.is_in_loop())
        if is_further or not hooks.begin_pass():
            for batch in self._peek(opened):
                yield batch
                hooks.ask_to_peek()
            return
        self.seek()
        if not self._num_given:
            reader.adopt(opened.pop() if opened else reader.open())
            if not kinds.is_builtin_iterator(self.iterable):  # else all its passes are read again
                self._began_s = time.monotonic()
        elif self._was_dropped and reader.iterator is not self.iterable:
            raise ConfigError(READ_TWICE)
        log, self._is_looping = reader.passes[-1], True
        try:
            while self._ask():
                yield from self._step()
                if log.has_ended and self._ahead is None:
                    break
        except GeneratorExit:
            # The script may have kept the iterator of a peek.
            if reader is self._reader and log is reader.passes[-1]:
                hooks.abandon_pass()
                self._was_dropped = bool(self.num_done) and not hooks.is_after_batches
            raise
        finally:
            self._is_looping &= reader is not self._reader or log is not reader.passes[-1]
        hooks.end_pass()
        yield from self._extra_batches()

    def _extra_batches(self) -> Iterator[Any]:
        """Yield the batches that this rank has beyond those of a rank in `join()` of DDP."""
        index = 0
        while self._has_extra_batches and (data := self._read()) is not END:
            self._hooks.ask_for_extra_batch()
            index += not isinstance(data, ReadError)
            is_last = self._reader.num_read == self._reader.passes[-1].length
            self.step_due = is_last or not index % self._accumulate
            yield self._item_of(data)

    def _peek(self, opened: list[NewPass]) -> Iterator[Any]:
        """Yield the batches of a new pass, on which the script does not train.

        Raises:
            ConfigError: the script asks for a further batch, which the training would then miss.
        """
        reader = self._reader
        if self._num_given and reader.iterator is self.iterable:  # the peek takes its next batch
            reader.add_up()
            log = reader.passes[-1]
            used, batch = log.used or log.reads, reader.read()
            log.used = used if self._hooks.is_after_batches else None
            yield from () if batch is END else [self._item_of(batch)]
            raise ConfigError(READ_TWICE)
        if self._way is not None or (self._num_given and reader.iterator is not None):
            is_opened = bool(opened) and self.is_beside
            batches = (
                opened.pop().iterator
                if is_opened
                else iterator_of(self.iterable, self._hooks.epoch)
            )
            for _ in range(reader.passes[-1].num_early):
                with suppress(Exception):  # the batch belongs to a skipped step
                    next(batches)
            yield from as_lists(batches, self._lookahead)
            return
        reader.adopt(opened.pop() if opened else reader.open())
        log, batch = reader.passes[-1], reader.for_loop(reader.read())
        try:
            while True:
                log.used = Reads()
                if batch is END:
                    return
                yield self._item_of(batch)
                if log is not reader.passes[-1]:
                    raise ConfigError(READ_TWICE)
                batch = reader.read()
        finally:
            if log is reader.passes[-1]:
                reader.drop()

    def _item_of(self, batch: Any, index: int = 0) -> Any:
        """Return what the loop gets for the newest read, which has this index in its step."""
        if self._lookahead is None or batch is END or isinstance(batch, ReadError):
            return batch
        limit = num_in_sight(self._lookahead, self._hooks.next_skips, index, self._accumulate)
        return [batch, *self._reader.queue.later(limit)]

    def _ask(self) -> bool:
        """End or hold the last step. Return whether the job may make another one."""
        if self.is_at_end:
            if self._read_ahead():  # the announced length was wrong
                self.is_at_end = False
                self._hooks.withdraw_end()
        elif self._hooks.may_join:
            has_next = self._read_ahead()
            self.is_at_end = self._hooks.meet_joining(has_ended=not has_next)
            self._has_extra_batches = self.is_at_end and has_next
        if not self._hooks.ask() or self.is_at_end:
            return False
        self._compare_ranks()
        self._name_long_pass()
        return True

    def _read_ahead(self) -> bool:
        """Return whether a batch follows. A checkpoint of the last step must not include it."""
        self._keep()
        self._reader.add_up()
        generators, self._before_ahead = RandomState(), self._reader.passes[-1].reads
        before = generators.read()
        self._hooks.show_step(self._hooks.step + 1)
        try:
            batch = self._reader.read()
        finally:
            self._hooks.show_step(None)
        if batch is not END:
            self._ahead = batch, generators.read().without(before)
            generators.write(before)
        return batch is not END

    def _step(self) -> Iterator[Any]:
        """Yield the batches of one step, and the errors of the loader."""
        hooks, reader, log = self._hooks, self._reader, self._reader.passes[-1]
        reader.add_up()
        before = log.reads if self._ahead is None else self._before_ahead
        index, size = 0, self._accumulate
        while index < size:
            data = reader.for_loop(self._read())
            if data is END:
                self.is_at_end = True
                return
            if isinstance(data, ReadError):
                self._blame(data.error)
            else:
                if not index:
                    batch = self._begin_step(before)
                    size = len(batch.microbatches)
                hooks.begin_microbatch(batch, index)
                data, index = self._item_of(data, index), index + 1
                self._num_given, self.step_due = reader.num_read, index == size
                data, _ = hooks.deliver(data)
            yield data

    def _read(self) -> Any:
        if self._ahead is not None:
            (data, generators), self._ahead = self._ahead, None
            RandomState().write(generators)
            return data
        began_ns, data = time.perf_counter_ns(), self._reader.read()
        self._hooks.loaded(began_ns, self._batch_size or 1)
        return data

    def _begin_step(self, before: Reads) -> GlobalBatch:
        """Begin the step whose first batch was just read. All of its batches have the weight 1."""
        reader = self._reader
        self._before_step, self._num_done = before, self._num_given
        num_left = (reader.passes[-1].length or 0) - reader.num_read + 1
        is_last = self._is_last = 0 < num_left <= self._accumulate
        self.is_at_end = is_last and self._is_even
        size = num_left if is_last else self._accumulate
        microbatches = tuple(Microbatch(index, index, index + 1) for index in range(size))
        batch = GlobalBatch(microbatches, self._context.replica[1], self.is_at_end, 0)
        if self._is_even and num_left > 0:
            batch = batch._replace(num_left=(num_left - 1) // self._accumulate)
        self._hooks.begin_step(batch)
        return batch

    @property
    def _batch_size(self) -> int | None:
        sizes = (getattr(part, "batch_size", None) for part in self._parts)
        return next((size for size in sizes if type(size) is int), None)

    @property
    def _parts(self) -> list[Any]:
        return list(self._reader.variables.parts.values())

    def _gather(self, *words: int) -> list[list[int]]:
        return gather_words(words, None) if self._hooks.has_peers else [list(words)]

    def _extremes(self, *words: int) -> tuple[Sequence[int], Sequence[int]]:
        """Return the largest and the smallest of each number over all ranks. Collective."""
        both = [*words, *(-word for word in words)]
        found = reduce_words(both, maxima, None) if self._hooks.has_peers else both
        return found[: len(words)], [-word for word in found[len(words) :]]

    def _compare_ranks(self) -> None:
        """Exchange the lengths and the checksums after the first step of a pass. Collective.

        A reduction would not be enough. If a rank loses its position with its node, the other ranks
        must know the checksum of its first batch; see `_restore_log`.

        Raises:
            ConfigError: all ranks get the same batches.
        """
        log, step = self._reader.passes[-1], self._hooks.step
        # The ranks may begin the later passes of a loader beside another one in different steps.
        is_new = self._compared_epoch < 0 if self.is_beside else self._compared_epoch != log.epoch
        is_due = is_new or self._num_shared < NUM_SHARED
        if not is_due or step in (log.step, self._compared_step) or self._hooks.is_after_batches:
            return
        sampler, self._doubted_sampler = self._doubted_sampler, None
        if sampler is not None and has_same_order(sampler, self._are_equal, self._keep_waiting):
            self._refuse_same("samples")
        self._reader.add_up()
        found = self._gather(log.length or 0, log.first or 0, log.reads.total)
        lengths, firsts, totals = zip(*found, strict=True)
        self._compared_epoch, self._compared_step = log.epoch, step
        self._firsts, self._is_even = array.array("I", firsts).tobytes(), len(set(lengths)) == 1
        if len(set(totals)) > 1 or len(totals) == 1:
            self._num_shared = NUM_SHARED
        elif self._num_shared < NUM_SHARED:
            # Batches that never change belong to a benchmark.
            if self._num_shared + 1 == NUM_SHARED and log.reads.newest != log.first:
                self._refuse_same("batches")
            self._num_shared += 1

    def _refuse_same_samples(self) -> None:
        """Raise ConfigError if the ranks would get the same samples in any order. Collective."""
        if has_same_samples(self.iterable, self._are_equal, self._keep_waiting):
            self._doubted_sampler = own_sampler_of(self.iterable)
            if not self._extremes(self._doubted_sampler is not None)[1][0]:
                self._doubted_sampler = None
                self._refuse_same("samples")

    def _are_equal(self, word: int) -> bool:
        (highest,), (lowest,) = self._extremes(word)
        return highest == lowest

    def _keep_waiting(self) -> None:
        self._hooks.progress()
        self._hooks.check_interrupted()

    def _refuse_same(self, what: str) -> None:
        if any(getattr(part, "num_replicas", 0) == 1 for part in self._parts):
            return
        raise ConfigError(
            f"{self._name} gives all ranks the same {what}, because the job keeps it as it is. "
            f"Pass {self._REBUILD}, which divides the data of a DataLoader. Or divide it by rank "
            "in the train function, as with a DistributedSampler. If the ranks should all read the "
            "same data, pass rebuild=False"
        )

    def _name_long_pass(self) -> None:
        reader = self._reader
        if self._has_warned or reader.has_state:
            return
        is_long = time.monotonic() - self._began_s > LONG_PASS_S
        if is_long and kinds.is_builtin_iterator(self.iterable):
            self._has_warned = True
            warn(
                "loader without a state",
                "each recovery and each check of --verify-every would read all batches of the "
                f"training again, because {self._name} is an iterator without a state. To avoid "
                "this, pass an iterable with a state_dict(), or a function that yields one epoch",
            )
        elif reader.why_no_state or is_long:
            self._has_warned, why = True, reader.why_no_state or "it has none"
            advice = "give it a small state_dict() of plain values, or "
            if reader.lookahead:
                why, advice = "lookahead= reads it ahead", ""
            warn(
                "loader without a state",
                "each recovery and each check of --verify-every would read all batches of this "
                f"epoch again, because the job cannot keep a state of {self._name} ({why}). To "
                f"avoid this, {advice}pass {self._REBUILD}",
            )

    # ------------------------------------------------------------ after a fault

    def watch_writes(self, name: str, protected: dict[int, Any]) -> None:
        writes = self._hooks.writes
        writes.is_kept = True
        writes.is_busy = lambda: self._reader is not None and self._reader.is_busy()
        writes.begin(name, self.iterable, protected)
        self._first_values, self._protected = Variables(self.iterable).first, frozenset(protected)

    def begin_training(self, name: str, *, is_over: bool = False) -> None:
        """Bring the loader to the beginning of the current epoch, after the restore. Collective.

        Args:
            is_over: no further batch will be read.

        Raises:
            ConfigError: the position is lost or belongs to other options, or the data is undivided.
        """
        hooks, iterable, self._name = self._hooks, self.iterable, name
        reader = self._reader = LoaderReader(
            iterable, lambda epoch: iterator_of(iterable, epoch), hooks, self._accumulate,
            self._state_every, self._lookahead or 0, self._first_values,
        )  # fmt: skip
        if is_over:
            return
        place = self._context.rank, self._context.world_size
        library_states.check_sets(name, self._parts, *place, self._is_divided)
        if hooks.step and self._saved_identity:
            hooks.passes.restore(hooks.own_passes)
            self._restore_log()
        # A tentative pass may be an evaluation, even on one rank.
        is_open = self._num_shared < NUM_SHARED and not hooks.is_tentative
        if is_open and hooks.has_peers and not is_group_fake():
            self._refuse_same_samples()
        if (trained := reader.trained) is not None:
            if hooks.passes.is_cycled:
                reader.collect_batches()
            way, log = reader.possible(hooks.way), reader.passes[trained]
            if log.epoch == hooks.epoch:
                self._way = way = min(way, Way.START)
                self._num_given = log.num_used
            with self._attempt(way):
                reader.repeat_epochs(way)
            if hooks.epoch != hooks.current_epoch:  # the code of the later epoch must come after it
                self.seek()
        hooks.call_before_records(self._keep)

    def _restore_log(self) -> None:
        hooks, reader, data = self._hooks, self._reader, self._hooks.own_state
        if data:
            reader.decode(data)
        epoch = reader.passes[-1].epoch if reader.passes else -1
        highest, lowest = self._extremes(epoch, reader.pass_of_state, reader.goes_on)
        (max_epoch, max_pass, any_goes_on), (min_epoch, min_pass, _) = highest, lowest
        if min_pass != max_pass:  # a new iterator may have a barrier
            reader.forget_state()
        newest = max(max_epoch, self._compared_epoch)
        if changes := differences(self._saved_identity, self._identity()):
            if newest == hooks.epoch or any_goes_on or self._context.note_changes is None:
                raise ConfigError(
                    f"{self._name} divides the data itself, so it cannot continue within an epoch "
                    f"with these changes: {', '.join(changes)}. Use the old values. {self._WAY_ON}"
                )
            self._context.note_changes([f"{self._name} begins again, because its {changes[0]}"])
            reader.forget()
        elif min_epoch < 0 <= newest:
            num_used = reader.passes[-1].num_used if reader.passes else 0
            epochs, counts = zip(*self._gather(epoch, num_used), strict=True)
            # If the others have read different numbers of batches, none can stand for this rank.
            known = {count for its, count in zip(epochs, counts, strict=True) if its == newest}
            if max_epoch != self._compared_epoch or (len(known) > 1 and newest == hooks.epoch):
                raise ConfigError(
                    f"the position of rank {epochs.index(-1)} in {self._name} is gone with its "
                    f"node: start the job again with --roll-back 1. {self._WAY_ON}"
                )
            of_donor = broadcast(data, epochs.index(newest), None)
            if not data:
                reader.borrow(of_donor, array.array("I", self._firsts)[self._context.rank])

    def seek(self, *, with_end: bool = False) -> None:
        """Find the position in the current epoch, unless this was done; see `repeat_pass`."""
        if (way := self._way) is not None:
            with self._attempt(way):
                self._reader.repeat_pass(way, with_end=with_end)
            self._hooks.writes.follows_reader = not self._reader.is_busy()
            self._way = None

    @contextmanager
    def _attempt(self, way: Way) -> Iterator[None]:
        """Let the next call of the train function try a longer way if this one fails."""
        try:
            with self._reader.variables.keeping(self._protected):
                yield
        except OtherBatches as other:
            line = f"{self._name} does not repeat its batches from {_FROM[way]}: {other}"
            following = self._reader.possible(way + 1)
            may_go_on = self._way is None and not self._reader.goes_on
            if following is not Way.NONE or (may_go_on and self._hooks.is_handled()):
                self._hooks.read_again(following, line)
            accept = f'To go on with other batches, call job.mark_handled("{self._name}")'
            raise ConfigError(
                f"{line}. Samples would be skipped or repeated. Give each shuffle and each "
                "augmentation a seed and a generator of its own, do not shuffle in place, and keep "
                f"the data as it was. {accept if may_go_on else self._WAY_ON}"
            ) from other

    # ------------------------------------------------------------ the calls of the job

    def _keep(self) -> None:
        """Put the log into the small state."""
        if self._ahead is None and self._way is None:
            if self._num_given and not self._is_looping:
                self._reader.end_batches()
            self._hooks.own_state = self._reader.encode()
        if self.is_beside or self._hooks.own_passes:
            self._hooks.own_passes = self._hooks.passes.encode()

    def why_fixed(self) -> str:
        return (
            "is the script's own pipeline, which divides the data itself. To allow other sizes, "
            f"pass {self._REBUILD} if it has a DataLoader, or pass the dataset and a batch size"
        )

    def starts_over(self) -> bool:
        return kinds.starts_over(self.iterable)

    def release(self) -> None:
        if self._reader is not None:
            self._reader.close()

    def take_back(self) -> None:
        self._reader.passes[-1].used = self._before_step
        self._num_given, self.is_at_end = self._num_done, False

    def describe_batch(self, name: str) -> str:
        batches = self._describe(range(self._num_done, self._num_given), [])
        return f"{batches} of {name} in epoch {self._hooks.epoch}"

    def _blame(self, error: Exception) -> None:
        reader = self._reader
        batch = self._describe(range(reader.num_read - 1, reader.num_read), failed_indices(error))
        self._hooks.blame(error, batch, None if inspect.isgenerator(reader.iterator) else 0)

    def _describe(self, numbers: range, indices: list[Any]) -> str:
        """Name some batches. Only torch's own classes are known to repeat their indices."""
        loader, text = self.iterable, f"batch {', '.join(map(str, numbers))}"
        is_usual = getattr(type(loader), "__iter__", None) is DataLoader.__iter__
        is_usual = is_usual and loader.in_order and type(loader.batch_sampler) is BatchSampler
        if is_usual and type(loader.batch_sampler.sampler) in (
            DistributedSampler,
            SequentialSampler,
        ):
            batches = itertools.islice(loader.batch_sampler, numbers.start, numbers.stop)
            with suppress(Exception):  # a message must not hide the error that it describes
                indices = indices or [index for batch in batches for index in batch]
        return f"{describe_samples(indices)} in {text}" if indices else text

    def end_epoch(self) -> None:
        if self._num_given % self.update_size:
            raise ConfigError(
                f"an epoch of {self._name} has ended within an accumulation of the framework, "
                f"which a stop would lose: give it a multiple of {self.update_size} batches"
            )
        if not self._hooks.passes.end_epoch():
            if self._reader is not None:
                self._reader.end_epoch()
            self._forget_position()
        self._hooks.writes.end_epoch()

    def _forget_position(self) -> None:
        self._num_done = self._num_given = 0
        self.is_at_end = self._is_last = self._was_dropped = self._is_looping = False
        self._ahead, self._way, self._has_extra_batches = None, None, False

    def restart(self) -> None:
        self.seek()
        self._reader.end_pass()
        self._forget_position()

    def check_cycled(self) -> None:
        if self._lookahead is not None:
            raise ConfigError(f"{self._name} has lookahead=, so {NO_CYCLE}")

    def earlier_batches(self) -> list[Any]:
        batches, self._reader.collected = self._reader.collected, None
        return batches or []

    def steps_until(self, num_epochs: int) -> int | None:
        passes = self._reader.passes
        if not passes or not (length := passes[-1].length):
            return None
        per_epoch = -(-length // self._accumulate)
        return (num_epochs - self._hooks.epoch) * per_epoch - self._num_given // self._accumulate

    def largest_batch(self, num_replicas: int | None = None) -> int:
        if self._reader is None or self._batch_size is None:
            raise ConfigError("job.pipeline() needs a protected loader with a batch_size")
        return self._batch_size

    def _identity(self) -> dict[str, int]:
        return {"world_size": self._context.world_size, "num_replicas": self._context.replica[1]}

    def state_dict(self) -> dict[str, Any]:
        """Return what all ranks have in common. The position is in the small state."""
        return {
            **self._identity(),
            "compared_epoch": self._compared_epoch,
            "firsts": self._firsts,
            "is_even": self._is_even,
            "num_shared": self._num_shared,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Take a result of `state_dict`.

        Raises:
            ConfigError: it is another state.
        """
        if "num_taken" in state:
            raise ConfigError(
                "the saved position is that of a rebuilt loader: use the same kind of loader as "
                f"before, or pass {self._REBUILD}"
            )
        if "firsts" not in state:
            raise ConfigError(
                "this state does not belong to a loader that job.loader() has kept. Pass the same "
                "kind of loader as before, and load a state of its own before job.loader()"
            )
        self._saved_identity = {key: state[key] for key in self._identity()}
        self._compared_epoch, self._firsts = state["compared_epoch"], state["firsts"]
        self._is_even = state["is_even"]
        self._num_shared = max(self._num_shared, state["num_shared"])


class KeptIterator(KeptLoader):
    """A kept generator, which the script may also read with `next`."""

    _pass: Iterator[Any] | None = None

    def __next__(self) -> Any:
        self._pass = self._pass or iter(self)
        try:
            return next(self._pass)
        except StopIteration:  # a later loop may continue an epoch that `max_steps` has ended
            self._pass = None
            raise

    def end_epoch(self) -> None:
        self._pass = None
        super().end_epoch()

    def release(self) -> None:
        self._pass = None
        super().release()


class _KeptPass(map):  # type: ignore[type-arg]
    """The iterator of a kept loader. It has no frame, so no traceback keeps its pass open."""


def _raise_if_failed(batch: Any) -> Any:
    """Raise the error outside of the generator, so that the script can catch it and read on."""
    if isinstance(batch, ReadError):
        raise batch.error
    return batch
