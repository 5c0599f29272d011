"""The small state of one rank: its random number generators, and the fields of its objects.

No other rank may have this state, so it must outlive the process. `RankState` reads it from the
`ProtectedFields` for each checkpoint, as a `RankRecord` that the `RecordLog` keeps. The
`RankComparison` knows which values differ between the ranks.

Each snapshot of the whole state also contains the record of the rank that has made it. This record
is the *reference*. A rank continues with its own record. If that is *gone* with its node and the
next one, the job returns to an earlier step; see `RecordsLost`. A rank that the job has not had
before takes the values of the reference that are equal on all ranks, and its other values begin
again.

Large fields are in the snapshot, and not in the record. If they differ between the ranks, they
therefore need shards. The buffers of modules are always in the snapshot. Those that differ between
the ranks are in the record, too.
"""

import zlib
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, NamedTuple

from msgspec.structs import replace

from resilient.core.protocol.model import LostRecords, StateCopy
from resilient.core.protocol.node_memory.loose import LooseImages
from resilient.core.state.encoding import Node, encode
from resilient.core.state.objects.optimizers import ProtectedOptimizer
from resilient.core.state.objects.paths import is_within
from resilient.core.state.objects.values import dump, load
from resilient.core.state.owners import object_of
from resilient.core.state.small_state.buffers import PREFIX, old_values_in
from resilient.core.state.small_state.comparison import EMPTY, RankComparison, ValueSummary
from resilient.core.state.small_state.fields import (
    ProtectedFields,
    fields_in,
    name_of_field,
    of_training,
    without_buffers,
)
from resilient.core.state.small_state.record import (
    EpochStart,
    RankRecord,
    StateDigest,
    Values,
    record_of,
)
from resilient.core.state.small_state.record_log import RecordLog
from resilient.core.state.small_state.rng import Generators, RandomState, seed_all
from resilient.core.state.snapshot import StateSnapshot, Tensors
from resilient.errors import ConfigError, ResilientError

COMPARE_EVERY = 1024
"""The ranks compare their values after 1, 2, 4, ... steps, and later at this interval."""


GENERATORS = "generators"
"""The name of the global random number generators for `job.mark_handled`."""


class RecordsLost(ResilientError):
    """The resume point lacks the records of some ranks.

    Attributes:
        names: of the objects that these ranks have lost.
    """

    def __init__(self, request: LostRecords, names: Iterable[str]) -> None:
        super().__init__(str(request))
        self.request, self.names = request, sorted(names)


class RankSnapshot(NamedTuple):
    """The share of `RankState` in a snapshot; see `Metadata`.

    Attributes:
        tensors: those of the large fields, by reference.
    """

    record: RankRecord
    fields: dict[str, Node]
    tensors: Tensors


class _Restored(NamedTuple):
    """The records from which `RankState.restore` has chosen the values of a step.

    Attributes:
        own: None: it is gone.
    """

    step: int
    own: RankRecord | None
    reference: RankRecord


class RankState:
    """Makes the record of each checkpoint, and chooses the values with which a rank continues.

    Attributes:
        epoch_start, of_loaders: go into the next records. They are replaced, and never changed.
        files, next_step: see `RankRecord`.
        before_record: functions that bring `of_loaders`, `files` and `next_step` up to date.

    Args:
        note: is called with each line that the user should read.
        has_derived_random: the random numbers are a function of the seed, the step and the
            microbatch, so the generators need not be kept.
        store: keeps the records if this process dies. None: nothing keeps them.
    """

    def __init__(
        self,
        note: Callable[[str], None],
        *,
        has_derived_random: bool = False,
        store: LooseImages | None = None,
    ) -> None:
        self.epoch_start: EpochStart | None = None
        self.of_loaders: Values = {}
        self.files = b""
        self.before_record: list[Callable[[], None]] = []
        self.next_step = b""
        self.fields = ProtectedFields(keeps_buffers=not has_derived_random)
        self.records = RecordLog(note, store)
        self._comparison = RankComparison(self.fields)
        self._random = None if has_derived_random else RandomState()
        self._rank, self._generation = 0, -1
        self._layout: tuple[int, ...] = ()
        self._new: Values = {}  # see `find_new_fields`
        self._restored: _Restored  # set by `restore`

    def attach(
        self,
        objects: Mapping[str, Any],
        others: Iterable[Any],
        rank: int,
        layout: tuple[int, ...],
        generation: int = -1,
        protected: Mapping[str, Any] | None = None,
        optimizers: Collection[ProtectedOptimizer] = (),
    ) -> None:
        """Take a place in a generation, with these objects; see `ProtectedFields.attach`."""
        self._rank, self._layout, self._generation = rank, layout, generation
        self.next_step = b""
        self.fields.attach(objects, others, protected, optimizers)
        self._new = {}

    def set_of_some(self, names: Collection[str]) -> None:
        """Note the objects that only some ranks have or had."""
        self._comparison.of_some = names

    def compare(self, group: Any) -> list[str]:
        """Find out which values differ between the ranks. Return the large ones. Collective."""
        return self._comparison.compare(group)

    def free(self) -> None:
        """Forget all values, because the job has finished."""
        self.fields.first, self._new, self.of_loaders, self.epoch_start = {}, {}, {}, None
        self._restored = _Restored(0, None, RankRecord())
        self.records.free()

    # ------------------------------------------------------------ at a checkpoint

    def read(self, num_sections: int, *, step: int | None = None) -> RankSnapshot:
        """Return the current values as a record without a digest, and the large fields.

        This waits for the device. `RecordLog.store` keeps the record.

        Args:
            step: the step that has just ended. None: it has been read before.
        """
        if step is not None:
            self.fields.begin_checkpoint(step)
        values, large = self.fields.read()
        if step is not None:
            self.fields.end_checkpoint()
        return RankSnapshot(self._record_of(values, num_sections), *self.fields.pack_large(large))

    def restored_digests(self) -> list[tuple[StateDigest, ...]]:
        """Return the digests in the two records of `restore`, unless they are of another mesh."""
        records = self._restored.own, self._restored.reference
        return [
            found.digests if found and found.layout == self._layout else () for found in records
        ]

    def read_restored(self) -> RankSnapshot:
        """Return the same as `read`, for the values that `begin` or `restore` has chosen.

        The small fields are not read again. Some objects show a loaded state only after their next
        use, for example a stream of `datasets`.
        """
        return RankSnapshot(self.records.checkpoint, *self.fields.pack_large(self.fields.read()[1]))

    def _record_of(self, values: Values, num_sections: int = 0) -> RankRecord:
        for update in self.before_record:
            update()
        return RankRecord(
            generators=self._read_generators(),
            values=dict(values),
            layout=self._layout,
            differing=self._comparison.differing,
            num_sections=num_sections,
            epoch_start=self.epoch_start,
            rank=self._rank,
            generation=self._generation,
            of_loaders=self.of_loaders,
            files=self.files,
            next_step=self.next_step,
        )

    def _read_generators(self) -> Generators:
        return Generators() if self._random is None else self._random.read()

    # ------------------------------------------------------------ at the beginning of a generation

    def begin(self, step: int = 0) -> None:
        """Take the current values as those of the first step."""
        self._comparison.differing, self.epoch_start = frozenset(), None
        self.of_loaders, self.files = {}, b""
        self._store(step, self._record_of(self.fields.first))

    def _store(self, step: int, record: RankRecord) -> None:
        label = StateCopy(step, "memory", self._generation, num_sections=record.num_sections)
        self.records.store(label, record)

    def find_new_fields(self, snapshot: StateSnapshot) -> list[str]:
        """Let the fields that a checkpoint lacks keep their first values in the next `restore`.

        Returns:
            Those of them that belong to objects which the checkpoint has.
        """
        saved = record_of(snapshot.metadata.record).values
        self._new = {k: v for k, v in without_buffers(self.fields.first).items() if k not in saved}
        owners = {key.partition(".")[0] for key in saved}
        return [
            key
            for key in self._new
            if key.partition(".")[0] in owners - {*self._comparison.of_some}
        ]

    def _with_new_fields(self, record: RankRecord) -> RankRecord:
        start = record.epoch_start
        start = start and replace(start, values=self._new | start.values)
        return replace(record, values=self._new | record.values, epoch_start=start)

    def restore(
        self,
        snapshot: StateSnapshot,
        data: bytes | None,
        generators_of: tuple[int, bytes | None] | None = None,
        owned: Collection[str] = (),
        *,
        is_shard: bool = False,
    ) -> None:
        """Give the generators and the objects their values at the step of the snapshot.

        Args:
            data: this rank's own record of this step. None: it is gone.
            generators_of: another rank and its record, whose generators this rank must share.
            owned: the objects whose large fields have come from the shard of their owner.
            is_shard: the main component has shards, so the large fields of the snapshot are meant
                for this rank, whichever rank has made them.
        """
        step, reference = snapshot.step, self._with_new_fields(record_of(snapshot.metadata.record))
        own = self._record_to_restore(step, data, reference)
        if data:  # the node from which it has come may be lost before `settle`
            self.records.borrowed.append((step, data))
        self._restored = _Restored(step, own, reference)
        self._comparison.differing = reference.differing
        if own is not None:
            self._comparison.differing |= own.differing
        record = self._choose()
        rank, generators = self._rank, record.generators
        if generators_of is not None:
            rank, data = generators_of
            generators = record_of(data).generators if data else Generators()
        self._restore_generators(generators, rank, step)
        is_of_other = not is_shard and own is not None and own.rank != reference.rank
        if own is not None and step and is_of_other:
            self._check_has_large(own, owned)
        # At step 0, the ranks do not know yet whether their large fields differ.
        is_first = not step and not reference.num_sections
        self._take(record, None if is_first and is_of_other else snapshot)

    def _check_has_large(self, own: RankRecord, owned: Collection[str]) -> None:
        """Raise ConfigError if this rank would get a large value that has differed from its own."""
        large = {key for key in self._comparison.differing if own.values.get(key) == b""}
        for key in sorted(large & without_buffers(own.values).keys()):
            if object_of(key) not in owned:
                self.refuse_large(key)

    def refuse_large(self, key: str) -> None:
        """Raise ConfigError for a large field that differs between ranks which have no shards."""
        if not is_within(name := name_of_field(key), self.fields.of_script.handled):
            raise ConfigError(
                f'"{name}" has differed between the ranks, and is too large for their records, so '
                "a recovery gives a rank the value of another one. Make it equal on all ranks, or "
                f'smaller. If the training does not need it, call job.mark_handled("{name}")'
            )

    def _record_to_restore(
        self, step: int, data: bytes | None, reference: RankRecord
    ) -> RankRecord | None:
        """Return the record with which this rank has ended a step, or None if it is gone."""
        if data:
            own = self._with_new_fields(record_of(data))
            # The record of a section may not have reached the next node.
            is_older = own.layout == self._layout and own.num_sections < reference.num_sections
            return None if step and is_older else own
        if step == 0:  # as in a run without faults
            return RankRecord(
                self._read_generators(), self.fields.first, self._layout, rank=self._rank
            )
        return None

    def _lacking_in(self, values: Values) -> Values:
        """Return a mark for each field of the objects that only some ranks have, and of which these
        values have nothing. Such an object begins again."""
        lacking = set(self._comparison.of_some).difference(map(object_of, values))
        return {key: b"" for key in self.fields.first if object_of(key) in lacking}

    def settle(self, group: Any, handled: Collection[str] = ()) -> bytes:
        """Compare the restored values of all ranks. Collective.

        Only now is the restored record kept as this rank's own. Before, it may have values of the
        reference that turn out to differ between the ranks.

        Args:
            handled: the names of the objects whose loss the script accepts.

        Returns:
            This record.

        Raises:
            RecordsLost: the training would not continue as it would have without the fault.
        """
        (step, own, reference), known = self._restored, self._comparison.differing
        if own is None:
            summary = ValueSummary(None, known, gone=((self._rank, self._rank),))
        else:
            values = without_buffers(own.values)
            summary = ValueSummary({key: zlib.crc32(data) for key, data in values.items()}, known)
        of_all = self._comparison.exchange(None if summary == EMPTY else summary, group)
        is_resized = reference.layout != self._layout
        if of_all.gone and not is_resized and (names := self._of_each_rank().difference(handled)):
            raise RecordsLost(LostRecords(step, of_all.gone), names)
        if self._comparison.differing != known and own is None:
            record = self._choose()
            first = {
                key: self.fields.first.get(key, b"") for key in self._comparison.differing - known
            }
            self._take(replace(record, values=record.values | without_buffers(first)))
        self._store(step, self.records.checkpoint)
        self.records.borrowed.clear()
        return encode(self.records.checkpoint)

    def differing_after_resize(self) -> list[str]:
        """Return the values of all ranks that differ, if `restore` has changed the mesh."""
        if self._restored.reference.layout == self._layout:
            return []
        differing = (key for key in self._comparison.differing if not key.startswith(PREFIX))
        return [key for key in differing if object_of(key) not in self._comparison.of_some]

    def _of_each_rank(self) -> set[str]:
        """Return the names of the objects that no other rank could give to this one."""
        names = {object_of(key.removeprefix(PREFIX)) for key in self._comparison.differing}
        if self._random is not None:
            return {*names, GENERATORS}
        # Any value may have begun to differ since the ranks have compared it.
        return names.union(map(object_of, of_training(self._restored.reference.values)))

    def _choose(self) -> RankRecord:
        """Return the record with which this rank continues."""
        _, own, reference = self._restored
        if own is not None:
            values = old_values_in(reference.values) | own.values
            return replace(own, num_sections=reference.num_sections, values=values)
        left_out = dict.fromkeys(self._comparison.differing, b"")
        start = reference.epoch_start
        if start is not None:
            start = replace(start, generators=Generators(), values=start.values | left_out)
        values = reference.values | left_out
        return replace(
            reference, generators=Generators(), values=values, epoch_start=start, of_loaders={}
        )

    def _take(self, record: RankRecord, snapshot: StateSnapshot | None = None) -> None:
        if lacking := self._lacking_in(record.values):
            start = record.epoch_start
            start = start and replace(start, values=start.values | lacking)
            record = replace(record, values=record.values | lacking, epoch_start=start)
        self.fields.write(record.values, snapshot)
        self.epoch_start, self.files = record.epoch_start, record.files
        self.of_loaders = record.of_loaders
        record = replace(
            record,
            generators=self._read_generators(),
            layout=self._layout,
            differing=self._comparison.differing,
            rank=self._rank,
            generation=self._generation,
            digests=record.digests if record.layout == self._layout else (),
        )
        self.records.checkpoint = record  # no other process gets it before `settle`

    def _restore_generators(self, generators: Generators, rank: int, step: int) -> None:
        if self._random is not None and any(generators):
            self._random.write(generators)
        elif self._random is not None and step:
            seed_all(rank, step)

    # ------------------------------------------------------------ code that runs again

    def rewind_generators(self) -> None:
        """Set the generators to the checkpoint."""
        if self._random is not None:
            self._random.write(self.records.checkpoint.generators)

    def rewind_buffers(self) -> None:
        """Give the modules the buffers of this rank's record of the checkpoint."""
        for name, buffers in self.fields.buffers().items():
            own = fields_in(self.records.checkpoint.values, name)
            buffers.write({field: load(data) for field, data in own.items() if data})

    def rewind_values(self, snapshot: StateSnapshot) -> None:
        """Set the objects to the checkpoint, which is that of the snapshot."""
        self.fields.write(self.records.checkpoint.values, snapshot)

    def read_epoch_start(self, step: int, schedules: Any) -> EpochStart:
        """Return the current state as the beginning of an epoch."""
        values = without_buffers(self.fields.read()[0])
        return EpochStart(step, self._read_generators(), values, dump(schedules, "schedules"))

    def repeat_epoch(self, start: EpochStart) -> Any:
        """Set the generators and the objects to the beginning of an epoch. Return its schedules."""
        if self._random is not None:
            self._random.write(start.generators)
        self.fields.write(start.values)
        return load(start.schedules)


def is_comparison_due(step: int) -> bool:
    """Return whether the ranks compare their values after this number of steps."""
    return step & (step - 1) == 0 or step % COMPARE_EVERY == 0
