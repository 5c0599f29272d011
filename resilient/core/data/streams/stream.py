"""The global batches of iterable data, which can only be read forwards.

The data has a fixed number of shards, and a global batch has the next `accumulate` batches of each
shard. Each replica reads a run of the shards. So the order of the data does not depend on the
number of ranks. A replica with several shards joins their samples into larger batches. If the
batches must keep their size, it gets more of them instead.

A rank knows the size of a batch, or that a shard has ended, only after it has read the shard. So
the ranks add up their samples at each step, in one small reduction. They also read one batch
ahead, because the job must know which step is the last one of the epoch.

An epoch lasts until all shards have ended. A shard that has ended begins again, and its batches are
padding. They are real and varied, so they do no harm to the statistics of BatchNorm. Each real
batch of a shard has the same weight, whatever its size is, and however many shards have ended.

The ranks share a `_Record` of each shard, from which any rank can take the shard over. They
exchange records only when a shard has saved its position, or has ended.

The reduction of each step also adds up the checksums of the batches that were read ahead, and the
sum is a part of the position. So the first step after a fault shows whether all shards continue
with the right batch. If they do not, the shards that have loaded a state read the epoch again.
"""

import contextlib
import itertools
import math
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from resilient.core.data.contents import copy_batch, copy_containers, own_copy
from resilient.core.data.interfaces import Division, Hooks, Position
from resilient.core.data.streams.shards import OpenShard, ReadOptions, Saved, Shards
from resilient.core.data.streams.splitting import Cut, ShardBatch, Splitter
from resilient.core.gradients.batches import (
    GlobalBatch,
    Microbatch,
    batch_seed,
    mix,
    run_of,
    runs_of,
)
from resilient.core.state.gather import add_words, gather
from resilient.core.state.small_state.rng import RandomState, set_seed
from resilient.core.torch_private.data_loader import keeping_child_handler
from resilient.core.torch_private.process_groups import is_group_fake
from resilient.errors import CheckpointCorrupt, ConfigError


class _Record(msgspec.Struct, frozen=True, array_like=True):
    """The saved position and the length of a shard in this epoch, which all ranks know.

    Attributes:
        length: its number of batches. None: it has not ended.
    """

    saved: Saved = Saved()
    length: int | None = None


_NUM_COMPARED = 8
"""Number of batches that the first step reads twice. A single batch can be equal by chance, for
example if the data is a random mixture of two sources."""
_NO_RECORD = _Record()
_decoder = msgspec.msgpack.Decoder(dict[int, _Record])


class _Sums(NamedTuple):
    """The numbers that the replicas add up in each step.

    Attributes:
        num_unfinished: number of shards that have a batch for the next step.
        num_records: number of shards with a new record.
        difference: not 0 if two ranks have read different samples from the same shard.
        checksum, next_checksum: of the first batch of each shard in this step, and in the next one.
        num_ragged: number of microbatches that join batches of different sizes.
    """

    num_samples: int = 0
    num_unfinished: int = 0
    num_records: int = 0
    difference: int = 0
    checksum: int = 0
    next_checksum: int = 0
    num_ragged: int = 0


class Stream:
    """Implements `Source` for iterable data.

    Args:
        state_every: see `Job.loader`.
        is_first_of_replica, claim_shards: see `LoaderContext`.
    """

    steps_per_epoch = None

    def __init__(
        self,
        splitter: Splitter,
        division: Division,
        hooks: Hooks,
        *,
        state_every: int,
        is_first_of_replica: bool,
        claim_shards: Callable[[], Shards],
    ) -> None:
        if (division.batch_size or 0) > (division.max_batch_size or math.inf):
            raise ConfigError(
                "the batches of iterable data cannot be divided: pass a batch_size of at most "
                "max_batch_size, and accumulate="
            )
        self.division = division
        self._splitter, self._hooks, self._state_every = splitter, hooks, state_every
        self._is_first_of_replica, self._claim_shards = is_first_of_replica, claim_shards
        self._generators = RandomState()
        self._unprotected: Shards = {}  # these shards do not outlive the loader
        self._spares: Shards = {}  # second readers of shards, which leave the position as it is
        self._records: dict[int, _Record] = {}
        self._encoded = b""  # the records as one value, which a checkpoint need not copy
        self._checksums: dict[str, int] = {}  # of the newest step and the next one, by position
        self._contents: list[list[ShardBatch]] = []  # of each microbatch in the newest step
        self._num_rounds = division.accumulate  # of the newest step
        self._filler: ShardBatch | None = None  # the padding of a rank without any data
        self._substitutes: list[ShardBatch] = []  # the content of each microbatch in a skipped step
        self._is_checked = False

    @property
    def _numbers(self) -> range:
        """The shards of this replica."""
        division = self.division
        return range(*run_of(division.replica, division.num_replicas, division.num_shards))

    @property
    def _joins(self) -> bool:
        """Whether this replica joins the samples of several shards into one batch."""
        return not self.division.needs_step_due and len(self._numbers) > 1

    @property
    def num_per_step(self) -> int:
        division = self.division
        most = -(-division.num_shards // division.num_replicas)
        return division.accumulate * (most if division.needs_step_due else 1)

    def largest_batch(self, num_replicas: int) -> int:
        division = self.division
        most = -(-division.num_shards // num_replicas)
        return (division.batch_size or 1) * (1 if division.needs_step_due else most)

    # ------------------------------------------------------------ one step

    def batch(self, position: Position, substitute: int | None = None) -> GlobalBatch | None:
        division = self.division
        if substitute is None:
            self._substitutes = []
        elif not (position.num_before and self._substitutes):
            self._substitutes = self._read_substitutes(position.epoch, substitute)
        by_shard, sums = self._read_checked(position)
        if not sums.num_samples:
            if not position.num_before:
                raise ConfigError(f"the data of job.loader() is empty in epoch {position.epoch}")
            return None
        num_rounds = division.accumulate
        if not sums.num_unfinished and not division.fills_steps:
            longest = max(record.length or 0 for record in self._records.values())
            num_rounds = longest - position.num_before * division.accumulate
        self._contents = self._grouped([batches[:num_rounds] for batches in by_shard])
        self._num_rounds, size = num_rounds, self.num_per_step // division.accumulate * num_rounds
        groups = self._contents + [[]] * (size - len(self._contents))
        first = self._numbers.start * division.accumulate
        runs = runs_of(division.num_replicas, division.num_shards, division.accumulate)
        return GlobalBatch(
            tuple(Microbatch(first + i, i, i + 1, len(group)) for i, group in enumerate(groups)),
            division.num_shards,
            not sums.num_unfinished,
            batch_seed(division.seed, *position),
            runs if division.whole_batches else (),
            tuple(sum(batch.num_samples for batch in group) for group in groups),
            is_ragged=sums.num_ragged > 0,
        )

    def _grouped(self, by_shard: list[list[ShardBatch | None]]) -> list[list[ShardBatch]]:
        """Return the real batches of each microbatch of this replica."""
        alone = ([batch] for batches in by_shard for batch in batches)
        groups = zip(*by_shard, strict=True) if self._joins else alone
        return [[batch for batch in group if batch] for group in groups]

    @property
    def _shards(self) -> Shards:
        return self._claim_shards() if self._hooks.protected else self._unprotected

    def _read_substitutes(self, epoch: int, step: int) -> list[ShardBatch]:
        """Return the content of the first microbatch of a step of the epoch."""
        batches = []
        for number in self._numbers if self._joins else self._numbers[:1]:
            record, index = self._records.get(number, _NO_RECORD), step * self.division.accumulate
            index = min(index, record.length - 1) if record.length else index
            base = record.saved if record.saved.index <= index else Saved()
            shard = self._shards.setdefault(number, OpenShard(number))
            with self._set_apart():
                batches.append(shard.read(epoch, index, base, self._read_options()))
        return _copies(batches)

    def _read_checked(self, position: Position) -> tuple[list[list[ShardBatch | None]], _Sums]:
        """Return the batches of each shard of this replica, and the sums over all replicas.

        Raises:
            ConfigError: the shards do not continue with the batches that were read ahead.
        """
        shards = self._shards
        index = position.num_before
        expected = self._checksums.get(str(index)) if index else None
        while True:
            began_ns = time.perf_counter_ns()
            with self._set_apart():
                by_shard, own, records = self._read_step(position, shards)
            self._hooks.loaded(began_ns, own.num_samples)
            sums, records = self._exchange(own, records)
            if expected in (None, sums.checksum):
                break
            if not any(record.saved.state for record in self._records.values()):
                raise ConfigError(
                    "the iterable data of job.loader() gives other samples than before the fault, "
                    "so samples would be skipped or repeated: give its shuffling a fixed seed"
                )
            for shard in shards.values():
                shard.discard_loaded_state()
            for number, record in self._records.items():
                self._records[number] = replace(record, saved=replace(record.saved, state=b""))
        self._checksums = {str(index): sums.checksum, str(index + 1): sums.next_checksum}
        if records:
            self._records |= records
            self._encoded = msgspec.msgpack.encode(self._records)
        return by_shard, sums

    def _read_step(
        self, position: Position, shards: Shards
    ) -> tuple[list[list[ShardBatch | None]], _Sums, dict[int, _Record]]:
        """Return the batches of each shard of this replica, its sums, and its new records."""
        difference = self._check_repeats()
        numbers, options = self._numbers, self._read_options()
        for number in shards.keys() - set(numbers):  # other replicas read these shards now
            shards.pop(number).close()
        start = position.num_before * self.division.accumulate
        stop = start + self.division.accumulate
        by_shard, aheads, records = [], [], {}
        for number in numbers:
            old = self._records.get(number, _NO_RECORD)
            shard = shards.setdefault(number, OpenShard(number))
            *batches, ahead = _read_run(shard, old, position.epoch, range(start, stop + 1), options)
            by_shard.append(batches)
            aheads.append(ahead)
            has_ended = ahead is None and old.length is None
            saved = batches[0] and shard.saved_at(start)
            new = _Record(saved or old.saved, shard.length if has_ended else old.length)
            if new != old:
                records[number] = new
        sizes = ({batch.num_samples for batch in group} for group in self._grouped(by_shard))
        sums = _Sums(
            sum(batch.num_samples for batches in by_shard for batch in batches if batch),
            sum(ahead is not None for ahead in aheads),
            len(records),
            difference,
            _checksum_of(numbers, [batches[0] for batches in by_shard]),
            _checksum_of(numbers, aheads),
            sum(len(joined) > 1 for joined in sizes),
        )
        return by_shard, sums, records

    def _check_repeats(self) -> int:
        """Read the first batches of the data at the first call, and return `_Sums.difference`.

        Each rank reads a shard twice, which shows whether a pass changes the next one. No rank may
        open the data more often than another one, because `__iter__` may have a barrier. Replica 1
        reads the shard of replica 0, and compares its second pass with the first one there.
        """
        is_due, self._is_checked = not self._is_checked, True
        if not is_due:
            return 0
        division = self.division
        number, factors = self._numbers.start % division.num_shards, (1, -1)
        if division.replica < 2 <= division.num_replicas:
            number, factors = 0, (0, -1) if division.replica else (1, 0)
        difference, indices, options = 0, range(_NUM_COMPARED), self._read_options()
        for factor in factors:
            with contextlib.closing(OpenShard(number)) as shard:
                batches = (shard.read(0, index, Saved(), options) for index in indices)
                difference += factor * _checksum_of(indices, batches)
        return difference

    def _read_first(self, number: int, epoch: int, step: int = 0) -> ShardBatch | None:
        """Return the first batch of a shard in a step, from a source of its own."""
        index = step * self.division.accumulate
        return OpenShard(number).read(epoch, index, Saved(), self._read_options())

    def _exchange(
        self, own: _Sums, records: dict[int, _Record]
    ) -> tuple[_Sums, dict[int, _Record]]:
        """Return the sums over all replicas, and the new records of all shards.

        Raises:
            ConfigError: the data depends on the rank, or does not repeat itself.
        """
        sums = own
        if self.division.num_replicas > 1:
            sums = _Sums(*add_words(own if self._is_first_of_replica else _Sums(), None))
            if sums.num_records:
                encoded = msgspec.msgpack.encode(records if self._is_first_of_replica else {})
                found = map(_decoder.decode, gather(encoded, None))
                records = {
                    number: record for of_rank in found for number, record in of_rank.items()
                }
        if sums.difference and not is_group_fake():  # such a group adds nothing of other ranks
            raise ConfigError(
                "the iterable data of job.loader() gives other samples each time, or on each rank. "
                "Give its shuffling a fixed seed, and create its generators in __iter__. If it "
                "divides itself by rank, write job.loader(DataLoader(stream, batch_size)), which "
                "keeps it as it is"
            )
        return sums, records

    def load(self, position: Position, microbatch: Microbatch) -> Any:
        # The microbatches after those of the shards repeat them, as padding.
        place = microbatch.start % max(1, len(self._contents))
        batches = _copies(self._substitutes) or (self._contents[place] if self._contents else [])
        if not batches:
            with self._set_apart():
                batches = [self._padding(position, place)]
        try:
            return self._join(batches, mix(batch_seed(self.division.seed, *position), place))
        except Exception as error:
            self._hooks.blame(error, self.describe(position))
            raise

    def load_list(self, position: Position, microbatch: Microbatch, num_later: int) -> list[Any]:
        data, began_ns = own_copy(self.load(position, microbatch)), time.perf_counter_ns()
        contents = self._contents_from(position, self._shards, self._records)
        later = self._later(contents, microbatch.start, num_later)
        self._hooks.loaded(began_ns, 0)
        return [data, *later]

    def _contents_from(
        self, position: Position, shards: Shards, records: dict[int, _Record]
    ) -> Iterator[tuple[list[ShardBatch], int]]:
        """Yield the content and the seed of each microbatch from this step on, until a shard of
        this replica leaves one empty. Only a collective could tell what follows then."""
        division, options = self.division, self._read_options()
        for step in itertools.count(position.num_before):
            indices = range(step * division.accumulate, (step + 1) * division.accumulate)
            by_shard = []
            for number in self._numbers:
                shard = shards.setdefault(number, OpenShard(number))
                record = records.get(number, _NO_RECORD)
                with self._set_apart():
                    by_shard.append(_read_run(shard, record, position.epoch, indices, options))
            groups = self._grouped(by_shard) or [[]]
            for start in range(self.num_per_step):
                if not (batches := groups[place := start % len(groups)]):
                    return
                yield batches, mix(batch_seed(division.seed, position.epoch, step), place)

    def _later(
        self, contents: Iterator[tuple[list[ShardBatch], int]], current: int, num_later: int
    ) -> list[Any]:
        """Return copies of the data after the microbatch with the index `current`. They end before
        an error of `collate_fn`, which `load` raises in the step that deserves the blame."""
        found: list[Any] = []
        wanted = itertools.islice(contents, current + 1, current + 1 + num_later)
        if num_later:
            for batches, seed in wanted:
                if batches[0].error is not None:
                    break
                try:
                    data = self._join(batches, seed)
                except Exception:
                    break
                found.append(own_copy(data))
        return found

    def describe(self, position: Position) -> str:
        first = position.num_before * self.division.accumulate
        batches = range(first, first + self.division.accumulate)
        numbers = (", ".join(map(str, values)) for values in (batches, self._numbers))
        return "batch {} in shard {}".format(*numbers)

    def peek(self, epoch: int, substitute: int | None, num_later: int) -> list[Any]:
        numbers = self._numbers if self._joins else self._numbers[:1]
        with self._set_apart():
            found = [self._read_first(number, epoch, substitute or 0) for number in numbers]
            batches = [batch for batch in found if batch] or [self._first_batch()]
        data = self._join(batches, mix(batch_seed(self.division.seed, epoch, 0), 0))
        return [data, *self._later(self._contents_from(Position(epoch, 0), {}, {}), 0, num_later)]

    def _join(self, batches: list[ShardBatch], seed: int) -> Any:
        """Return the data of one microbatch, in containers that the script may change."""
        if batches[0].error is not None:
            for shard in self._shards.values():  # the next attempt must not find the error there
                shard.close()
            raise batches[0].error
        if not self._joins:
            return copy_containers(batches[0].data)
        samples = copy_containers([sample for batch in batches for sample in batch.data])
        with self._set_apart():
            set_seed(seed)
            return self._splitter.collate_fn(samples)

    def _padding(self, position: Position, place: int) -> ShardBatch:
        """Return a batch for a microbatch whose shard has ended."""
        accumulate = self.division.accumulate
        number = self._numbers.start + place // self._num_rounds
        length = self._records[number].length if self._numbers else 0
        if not length:
            return self._first_batch()
        index = (position.num_before * accumulate + place % self._num_rounds) % length
        spare = self._spares.setdefault(number, OpenShard(number))
        batch = spare.read(position.epoch, index, Saved(), self._read_options())
        return batch or self._first_batch()

    def _first_batch(self) -> ShardBatch:
        self._filler = self._filler or self._read_first(0, 0)
        if self._filler is None:
            raise ConfigError("shard 0 of the data is empty: pass a smaller num_replicas=")
        return self._filler

    def _read_options(self) -> ReadOptions:
        division = self.division
        return ReadOptions(
            self._splitter,
            Cut(division.num_shards, division.batch_size, collates=not self._joins),
            division.seed,
            # Besides the current step, these are the step before, a provisional one and a list.
            num_kept=(3 + division.lookahead) * division.accumulate + 1,
            save_every=self._state_every * division.accumulate,
            hooks=self._hooks,
        )

    @contextlib.contextmanager
    def _set_apart(self) -> Iterator[None]:
        """Run code of a source. Afterwards, restore the random number generators of the training,
        and the handler of SIGCHLD."""
        state = self._generators.read()
        try:
            with keeping_child_handler():
                yield
        finally:
            self._generators.write(state)

    # ------------------------------------------------------------ state

    def end_epoch(self) -> None:
        self._records, self._encoded, self._spares, self._unprotected = {}, b"", {}, {}
        self._checksums = {}

    def identity(self) -> dict[str, Any]:
        return {"num_samples": None, "seed": self.division.seed}

    def state_dict(self) -> dict[str, Any]:
        return {"records": self._encoded, "checksums": self._checksums}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._encoded, self._checksums = state["records"], state["checksums"]
        try:
            self._records = _decoder.decode(self._encoded) if self._encoded else {}
        except msgspec.MsgspecError as error:
            raise CheckpointCorrupt(f"the position in the data cannot be read: {error}") from None
        self._is_checked |= bool(self._records)


def _read_run(
    shard: OpenShard, record: _Record, epoch: int, indices: range, options: ReadOptions
) -> list[ShardBatch | None]:
    """Return these batches of a shard, with None for those after its end."""
    return [
        None
        if record.length is not None and index >= record.length
        else shard.read(epoch, index, record.saved, options)
        for index in indices
    ]


def _copies(batches: Iterable[ShardBatch | None]) -> list[ShardBatch]:
    return [batch._replace(data=copy_batch(batch.data)) for batch in batches if batch]


def _checksum_of(places: range, batches: Iterable[ShardBatch | None]) -> int:
    """Return a checksum that can be added to that of other places, and cannot overflow then."""
    pairs = zip(places, batches, strict=True)
    return sum(mix(place, batch.checksum) % 2**32 for place, batch in pairs if batch)
