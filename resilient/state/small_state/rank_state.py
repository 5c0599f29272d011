"""The small state of one rank: its random number generators, and the fields of its objects.

No other rank may have this state, so it must outlive the process. At each commit, the rank writes a
`RankRecord` to the shared memory page that its agent holds, and sends it to the next node (see
record_writer.py). The record for a memory checkpoint goes to the store of the node.
**A record belongs to the rank, and not to a process or a node.**
After a fault, each rank gets the newest record for its place, wherever it is; see restore.py. Each
snapshot of the whole state also contains the record of the rank that has made it. This record is
the *reference*.

A rank continues with its own record. If that is *gone* with its node and the next one, the job
returns to an earlier step; see `RecordsLost`. A rank that the job has not had before takes the
values of the reference that are equal on all ranks, and its other values begin again.

**A rank never gets a value that is known to differ between the ranks.** To know these values, the
ranks compare them from time to time, and after each fault. A value that has differed once counts as
different from then on.

Large fields are not in the record, because writing them at each step would take too long. They are
a part of the snapshot, like parameters. If they differ between the ranks, they therefore need
shards; see committed_step/replicas.py. The buffers of modules are always in the snapshot. Those
that differ between the ranks are in the record, too.
"""

from __future__ import annotations

import threading
import zlib
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec
import torch.distributed as dist
from msgspec.structs import replace
from torch import Tensor, nn

from resilient.errors import ConfigError, ResilientError
from resilient.evidence.suspicions import suspect
from resilient.protocol.anomalies import LostRecords
from resilient.protocol.model import StateCopy
from resilient.protocol.node_memory.loose import RECEIVED, LooseImages
from resilient.protocol.page import Page
from resilient.protocol.ranks import Ranks, Spans, from_ranks, from_spans, spans
from resilient.state.encoding import Node, encode, pack, unpack
from resilient.state.fingerprint import with_checksums
from resilient.state.gather import gather_merged
from resilient.state.objects.aliases import NO_ALIASES, Aliases
from resilient.state.objects.attributes import (
    Attributes,
    ModuleAttributes,
    Surroundings,
    fields_of,
    watch_hooks,
)
from resilient.state.objects.optimizers import ProtectedOptimizer
from resilient.state.objects.plain import Fields, StateDict
from resilient.state.objects.shard import shards_in
from resilient.state.objects.values import Converter, dump, is_generator, load, why_too_large
from resilient.state.objects.walk import Classifier, Fate, Ruling
from resilient.state.owners import object_of
from resilient.state.small_state.buffers import PREFIX, ModuleBuffers, old_values_in
from resilient.state.small_state.open_record import OpenRecord
from resilient.state.small_state.record import (
    Draft,
    EpochStart,
    OpenValue,
    OpenValues,
    RankRecord,
    StateDigest,
    Values,
    by_sections,
    draft_of,
    open_value_of,
    record_of,
)
from resilient.state.small_state.record_writer import RecordWriter
from resilient.state.small_state.rng import Generators, RandomState, seed_all
from resilient.state.snapshot import StateSnapshot, Tensors, on_device
from resilient.state.unsaved.unrestored import UnrestoredValues
from resilient.state.verdict import Verdict

MAX_NAMED = 10
"""The largest number of values or ranks that one line lists."""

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

    record: OpenRecord
    fields: dict[str, Node]
    tensors: Tensors


class _Summary(msgspec.Struct, frozen=True, array_like=True):
    """The description of its values that a rank sends to all other ranks, or that of several ranks.

    Attributes:
        checksums: of each value, on one of these ranks. None: none has a record.
        differing: see `RankRecord`.
        buffers: the checksum of each field of buffers. Other pipeline stages have other fields.
        large: the values and buffers that are too large for a record.
        gone: the ranks whose records are gone.
        finished: the old ranks of whose records these ranks have seen one.
        is_flagged: see `RankState.flag`.
        was_open: see `RankState.note_open`.
    """

    checksums: dict[str, int] | None
    differing: frozenset[str]
    buffers: dict[str, int] = {}
    large: frozenset[str] = frozenset()
    gone: Spans = ()
    finished: Spans = ()
    is_flagged: bool = False
    was_open: bool = False


_EMPTY = _Summary({}, frozenset())


class _Restored(NamedTuple):
    """The records from which `RankState.restore` has chosen the values of a step.

    Attributes:
        own: None: it is gone.
    """

    step: int
    own: RankRecord | None
    reference: RankRecord


class RankState:
    """Keeps the small state of this rank, for the life of the process.

    Attributes:
        epoch_start, of_loaders: go into the next records. They are replaced, and never changed.
        before_record: functions that bring `of_loaders` up to date.
        borrowed: records of any ranks that the agent or a donor has given to this process, each
            after its step. They are kept until a restore is complete.
        flag, was_flagged: a function that `settle` calls, and whether it was true on any rank.
        of_some: the names of the objects that only some ranks have or had; see owners.py.
        local_rank: says which records in the store are this rank's own. None: the process has not
            protected anything yet, so none of them are.

    Args:
        page: keeps the records if this process dies. None: nothing keeps them.
        note: is called with each line that the user should read.
        has_derived_random: the random numbers are a function of the seed, the step and the
            microbatch, so the generators need not be kept.
        store: keeps the records for the memory checkpoints. None: there are no such checkpoints.
    """

    def __init__(
        self,
        page: Page | None,
        note: Callable[[str], None],
        *,
        has_derived_random: bool = False,
        store: LooseImages | None = None,
    ) -> None:
        self.epoch_start: EpochStart | None = None
        self.of_loaders: Values = {}
        self.before_record: list[Callable[[], None]] = []
        self.writer = RecordWriter(page)
        self.borrowed: list[tuple[int, bytes]] = []
        self.flag: Callable[[], bool] = bool
        self.was_flagged = False
        self.of_some: Collection[str] = ()
        self.local_rank: int | None = None
        self._page, self._note, self._node_store = page, note, store
        self._has_named_store = False
        self.withholds: Callable[[int], bool] = lambda step: False  # see `RankContext`
        self.verdict: Callable[[], Verdict | None] = lambda: None  # the same
        self._random = None if has_derived_random else RandomState()
        self._newest = self._previous = OpenRecord(Draft())  # of the last two commits
        self._records: dict[int, OpenRecord] = {}  # of the last steps
        self._finished: Ranks = 0  # see `note_finished`
        self.open_steps: set[int] = set()  # see `note_open`
        self._differing: frozenset[str] = frozenset()
        self._rank, self._generation = 0, -1
        self._layout: tuple[int, ...] = ()
        self._objects: dict[str, Fields] = {}
        self._converter, self._aliases = Converter(), NO_ALIASES
        self._classifier = Classifier()
        self._modules: list[nn.Module] = []
        self._watchers: list[Attributes] = []
        self.unrestored = UnrestoredValues()
        self._unlimited: set[str] = set()  # fields that were restored beyond the limit of size
        self._first: Values = {}  # before the objects were restored
        self._new: Values = {}  # see `find_new_fields`
        self._restored: _Restored  # set by `restore`

    # ------------------------------------------------------------ the objects of a generation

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
        """Begin to watch the modules and the objects that may differ between the ranks.

        Args:
            others: the protected objects that are restored in another way, and their parts.
            protected: all protected objects by name, if there are more than `objects`.

        Raises:
            ConfigError: one of the objects cannot be kept.
        """
        self._rank, self._layout, self._generation = rank, layout, generation
        classifier = self._classifier = Classifier()
        aliases = self._aliases = Aliases(objects)
        modules = [value for value in objects.values() if isinstance(value, nn.Module)]
        self._modules = modules
        self._set_protected(others)
        given = [value for value in objects.values() if isinstance(value, Attributes)]
        taken = [id(owner) for value in given for owner in value.owners.values()]
        self._objects = {
            name: ModuleAttributes(value, taken)
            if isinstance(value, nn.Module)
            else fields_of(name, value)
            for name, value in objects.items()
        }
        for name, its in objects.items():
            if isinstance(its, nn.Module) and self._random is not None:  # else they are equal
                self._objects[PREFIX + name] = ModuleBuffers(its)
        copied = [name for name, fields in self._objects.items() if isinstance(fields, StateDict)]
        self._converter = Converter(classifier.is_foreign, aliases, copied)
        # A reference to another protected object is no state of the object that has it.
        surroundings = Surroundings(
            classifier.variant(objects.values()),
            self._converter,
            aliases,
            watch_hooks(modules),
            bool(shards_in(protected or objects)),
        )
        self._watchers = []
        for name, fields in self._objects.items():
            if isinstance(fields, Attributes):
                fields.begin(name, surroundings)
                self._watchers += _watchers_in(fields)
        self.set_anchor("protect")
        self._first, self._new = self._read()[0], {}
        self._converter.learns = False
        parts = dict(self._converter.anchored())
        self.unrestored.attach(protected or objects, self._watchers, parts, classifier, optimizers)

    def follow_modules(self, others: Iterable[Any]) -> None:
        """Watch the parts that the script has put into its modules since `attach`.

        Args:
            others: see `attach`.
        """
        # A new object can get the id of a replaced parameter, unless an anchor keeps that alive.
        anchored = self._converter.anchored()
        self._set_protected([*others, *(v for _, v in anchored if self._classifier.is_foreign(v))])
        self._aliases.follow_modules()
        for fields in self._objects.values():
            if isinstance(fields, ModuleAttributes):
                fields.follow_module()
        self.unrestored.follow_modules()

    def generators(self) -> dict[str, Any]:
        """Return the random number generators in the protected objects, by their paths."""
        return {path: its for path, its in self._converter.anchored() if is_generator(its)}

    def is_restored_tensor(self, value: Any) -> bool:
        """Return whether a value is a protected tensor, or shares the storage of one."""
        return issubclass(type(value), Tensor) and self._classifier.is_foreign(value)

    def _set_protected(self, others: Iterable[Any]) -> None:
        parts = [part for module in self._modules for part in module.modules()]
        self._classifier.set_protected([*others, *parts])

    def _buffers(self) -> dict[str, ModuleBuffers]:
        return {name: its for name, its in self._objects.items() if isinstance(its, ModuleBuffers)}

    def set_anchor(self, anchor: str) -> None:
        """Note the objects at a point of the script at which a restore may happen."""
        found = [
            (f"{name}.{field}" if field else name, value)
            for name, fields in self._objects.items()
            for field, value in fields.objects().items()
        ]
        self._converter.set_anchor(anchor, found)

    def detach(self, *, resets: bool) -> None:
        """Release the objects.

        Args:
            resets: return them to the values with which they were attached. An object may outlive
                the call of the train function, and must not keep values of an interrupted step.
        """
        self.unrestored.detach(is_interrupted=resets)
        if resets:
            self._objects = {
                name: its
                for name, its in self._objects.items()
                if not isinstance(its, (StateDict, ModuleBuffers))
            }
            with suppress(ConfigError):  # a value that cannot be kept has ended the function
                self._write(self._first)
        self._objects, self._converter = {}, Converter()
        self._aliases, self._watchers, self._modules = NO_ALIASES, [], []

    def _read(self) -> tuple[Values, dict[str, Any]]:
        """Return the same as `_read_open`, without holes. This waits for the device."""
        for watcher in self._watchers:
            watcher.see_writes()
        values, large = self._read_open()
        return OpenRecord(draft_of(RankRecord(), values)).record().values, large

    def _read_open(self) -> tuple[OpenValues, dict[str, Any]]:
        """Return all fields, and the large ones as results of `Converter.to_plain`."""
        values: OpenValues = {}
        large = {}
        self._aliases.follow_buffers()
        for name, fields in self._objects.items():
            if isinstance(fields, ModuleBuffers):
                values |= {f"{name}.{field}": value for field, value in fields.encoded().items()}
            for field, value in fields.read().items():
                key = f"{name}.{field}" if field else name
                plain = self._converter.to_plain(value, key)
                values[key] = open_value_of(plain, key)
                if not values[key]:
                    large[key] = plain
            for watcher in _watchers_in(fields):
                if watcher.unseen.suffices():
                    node, has_changed = watcher.unseen.read()
                    values[watcher.unseen_key] = OpenValue([node, []], (has_changed, b"\0"))
        return values, large

    def _write(self, values: Values, snapshot: StateSnapshot | None = None) -> None:
        """Write the fields into the objects. Objects that have these values already stay untouched.

        Args:
            snapshot: has the large fields. None: they keep their values.
        """
        values = dict(values)
        unseen = [(watcher, values.pop(watcher.unseen_key, b"")) for watcher in self._watchers]
        self._write_fields(values, snapshot)
        for watcher, data in unseen:
            if data:
                watcher.repeat_writes(load(data))

    def _write_fields(self, values: Values, snapshot: StateSnapshot | None) -> None:
        now, _ = self._read()
        nodes: dict[str, Node] = {} if snapshot is None else snapshot.metadata.fields
        others = {} if snapshot is None else snapshot.others
        for name, fields in self._objects.items():
            own, own_nodes = _fields_in(values, name), _fields_in(nodes, name)
            current = _fields_in(now, name)
            is_same = all(not data or data == current.get(field) for field, data in own.items())
            if is_same and current.keys() <= own.keys() and not own_nodes:
                continue
            new = {field: its for field, its in fields.read().items() if own.get(field) == b""}
            plains = {field: load(data) for field, data in own.items() if data}
            for field, node in own_nodes.items():
                plains[field] = unpack(node, lambda key, kind: on_device(others[key].clone(), kind))
            for field, plain in plains.items():
                key = f"{name}.{field}" if field else name
                if why_too_large(plain, key):  # what a checkpoint holds must continue
                    self._unlimited.add(key)
                new[field] = self._converter.from_plain(plain, key)
            fields.write(new)

    # ------------------------------------------------------------ in each step

    def commit(self, step: int, *, is_final: bool = True) -> RankSnapshot:
        """Write the record of a step, and return it with the large fields.

        Args:
            is_final: False: `amend` follows. A device then writes only the amended record.
        """
        if is_comparison_due(step):
            self.unrestored.look()
        values, large = self._read_open()
        self.unrestored.commit(has_looked=is_comparison_due(step))
        record = OpenRecord(self._draft(values), self.verdict())
        self._previous = self._newest
        self._accept(step, record, writes=is_final or not record.needs_device)
        return self._for_snapshot(record, large)

    def amend(self, step: int, record: OpenRecord) -> None:
        """Replace the record of the commit, unless this is the same one."""
        if record is not self._newest:
            self._accept(step, record)

    def note_open(self, step: int) -> None:
        """Note that the body of the loop goes on after the commit of a step. The record of a lost
        rank then does not show that this rank has finished the step."""
        self.open_steps = {step} | (self.open_steps & {step - 1})

    def take_back(self) -> None:
        """Undo the newest commit if its verdict is bad."""
        if (verdict := self._newest.verdict) is not None and not verdict.wait():
            self._newest = self._previous

    @property
    def by_step(self) -> dict[int, bytes]:
        """The newest record that counts for each of the last steps. This waits for the device."""
        return {step: data for step in self._steps() if (data := self._own(step))}

    def _steps(self) -> list[int]:
        return sorted(self._records)

    def _own(self, step: int) -> bytes:
        """Return one record of `by_step`, or b""."""
        record = self._records.get(step)
        return record.data() if record and record.counts() else b""

    @property
    def _committed(self) -> RankRecord:
        """The newest record. This waits for the device."""
        return self._newest.record()

    def fates(self) -> Iterator[tuple[str, Ruling]]:
        """Yield what a fault does to each path of the objects of this class."""
        for name, fields in self._objects.items():
            if isinstance(fields, Attributes):
                yield from fields.fates()
            elif not isinstance(fields, ModuleBuffers):
                reason = "its state_dict() decides" if isinstance(fields, StateDict) else ""
                yield name, Ruling(Fate.COPIED, reason or "it is state as a whole")
            for key in getattr(fields, "metrics", ()):
                yield f"{name}.{key}", Ruling(Fate.COPIED, "it is state as a whole")
        yield from self.unrestored.fates()

    def read(self) -> RankSnapshot:
        """Return the same as `commit`, as if a section had ended now. Nothing is written."""
        values, large = self._read_open()
        draft = self._draft(values, self.num_sections + 1)
        return self._for_snapshot(OpenRecord(draft), large)

    def prepare(self, step: int, data: bytes) -> None:
        """Write a record of a section to the page, because other ranks may end the section now."""
        self._publish(step, OpenRecord(Draft(record_of(data))))

    def accept(self, step: int, data: bytes) -> None:
        """Take this confirmed record as that of a step."""
        self._accept(step, OpenRecord(Draft(record_of(data))))

    def _accept(self, step: int, record: OpenRecord, *, writes: bool = True) -> None:
        self._records[step] = self._newest = record
        if writes:
            self._publish(step, record)
        self._forget_other_steps(step)

    @property
    def num_sections(self) -> int:
        """The number of sections that have ended after the committed step."""
        return self._newest.draft.record.num_sections

    @property
    def digests(self) -> tuple[StateDigest, ...]:
        """The digests in the record of the committed step. This waits for the device."""
        return self._committed.digests

    def restored_digests(self) -> list[tuple[StateDigest, ...]]:
        """Return the digests in the two records of `restore`, unless they are of another mesh."""
        records = self._restored.own, self._restored.reference
        return [
            found.digests if found and found.layout == self._layout else () for found in records
        ]

    def large_buffers(self, without: Collection[str]) -> Tensors:
        """Return the buffers that are too large for a record, except for those of some modules."""
        modules = (
            pair for pair in self._buffers().items() if pair[0].removeprefix(PREFIX) not in without
        )
        return {f"{name} {k}": v for name, module in modules for k, v in module.large().items()}

    def read_restored(self) -> RankSnapshot:
        """Return the same as `commit`, for the values that `begin` or `restore` has chosen.

        The small fields are not read again. Some objects show a loaded state only after their next
        use, for example a stream of `datasets`.
        """
        return self._for_snapshot(self._newest, self._read_open()[1])

    def _forget_other_steps(self, step: int) -> None:
        self._records = {k: one for k, one in self._records.items() if step - 1 <= k <= step}

    def _for_snapshot(self, record: OpenRecord, large: dict[str, Any]) -> RankSnapshot:
        tensors: Tensors = {}

        def put(key: str, tensor: Tensor) -> str:
            while key in tensors:
                key += "'"  # {"a": {"b": x}, "a.b": y}
            tensors[key] = tensor
            return key

        self._check_sizes(large)
        nodes = {name: pack(value, name, put) for name, value in large.items()}
        return RankSnapshot(record, nodes, tensors)

    def _check_sizes(self, large: Mapping[str, Any]) -> None:
        """Raise ConfigError if a field is too large to be encoded."""
        for key, plain in large.items():
            if key not in self._unlimited and (why := why_too_large(plain, key)):
                raise ConfigError(why)

    def _draft(self, values: Mapping[str, bytes | OpenValue], num_sections: int = 0) -> Draft:
        for update in self.before_record:
            update()
        last = self._newest.draft
        record = RankRecord(
            generators=self._read_generators(),
            layout=self._layout,
            differing=self._differing,
            num_sections=num_sections,
            epoch_start=self.epoch_start,
            rank=self._rank,
            generation=self._generation,
            of_loaders=self.of_loaders,
            digests=last.record.digests,
            early_hooks=self.unrestored.early_hooks,
        )
        return replace(draft_of(record, values), digests=last.digests)

    def _read_generators(self) -> Generators:
        return Generators() if self._random is None else self._random.read()

    def _publish(self, step: int, record: OpenRecord) -> None:
        if not self.withholds(step):
            self.writer.write(step, record)

    def store(self, label: StateCopy) -> None:
        """Keep this rank's record for the checkpoint with this label, here and on the next node."""
        store, step = self._node_store, label.step
        if store is None or self.withholds(step) or not (data := self._own(step)):
            return
        assert self.local_rank is not None
        try:
            store.keep_record(label, self._rank, self.local_rank, data)
        except OSError as error:
            if not self._has_named_store:
                self._has_named_store = True
                self._note(
                    f"rank {self._rank}: the memory checkpoint of step {step} lacks its per-rank "
                    f"state, because the node cannot keep it: {error}"
                )
        if (sender := self.writer.sender) is not None:
            sender.send_stored(label, data, {its.turn for its in store.records()})

    def begin_sending(self, step: int, predecessor: Page | None) -> None:
        """Send this rank's records of the resume point and of the memory checkpoints, and wait
        until they have left.

        The next node may be a new one. It must have them before it can get the state, because the
        job could then continue from this step without this node.
        """
        if self._page is None or (sender := self.writer.sender) is None:
            return
        for num_sections, data in sorted(self._by_sections(step, predecessor).items())[-2:]:
            if record_of(data).rank == self._rank:
                sender.send(-1 - num_sections, step, data)  # no area has this number
        if (store := self._node_store) is not None:
            images = store.records()[::-1]
            for image in images:
                is_own = image.rank == self._rank and image.local_rank != RECEIVED
                if is_own and (stored := store.read_record(image)):
                    sender.send_stored(image.label, stored, {its.turn for its in images})
        sender.wait_sent()

    def compare(self, group: Any) -> list[str]:
        """Find out which values differ between the ranks. Return the large ones. Collective."""
        values, large = self._read()
        self._check_sizes(large)
        checksums = {key: zlib.crc32(data) for key, data in _without_buffers(values).items()}
        for key, value in large.items():
            checksums[key] = zlib.crc32(encode(with_checksums(value, key)))
        modules = self._buffers().items()
        buffers = [f"{name}.{key}" for name, module in modules for key in module.large_fields()]
        own = _Summary(checksums, self._differing, large=frozenset([*large, *buffers]))
        of_all = self._exchange(own if checksums or buffers else None, group)
        return sorted(self._differing & of_all.large)

    def _exchange(self, own: _Summary | None, group: Any) -> _Summary:
        """Return one summary of all ranks, and add the values that differ to `_differing`.

        Args:
            own: None: this rank has no values. If no rank has any values or buffers, this needs one
                small collective.
        """
        modules = self._buffers().items()
        sums = {f"{name}.{key}": n for name, its in modules for key, n in its.checksums().items()}
        if sums:  # no other rank could give the buffers of a module that only some ranks have
            alone = {key for key in sums if object_of(key.removeprefix(PREFIX)) in self.of_some}
            own = replace(own or _EMPTY, buffers=sums, differing=self._differing | alone)
        found = [b"" if own is None else encode(own)]
        if group is not None and dist.is_initialized():
            found = gather_merged(found[0], group, lambda some: encode(_merged(some)))
        of_all = _merged(found)
        self._differing |= of_all.differing
        for name, its in modules:
            its.sort(_fields_in(dict.fromkeys(self._differing), name))
        return of_all

    # ------------------------------------------------------------ at the beginning of a generation

    def begin(self, step: int = 0) -> None:
        """Take the current values as those of the first step."""
        self._differing, self.epoch_start = frozenset(), None
        self.of_loaders, self._newest = {}, OpenRecord(Draft())
        self._accept(step, OpenRecord(self._draft(self._first)))

    def find(self, step: int, predecessor: Page | None, num_sections: int = -1) -> bytes | None:
        """Return this rank's newest record of a step, from this process, from its predecessor, or
        from the store.

        Args:
            num_sections: ignore records with more sections, because these have not ended.
        """
        found = self._by_sections(step, predecessor)
        fitting = [its for its in found if num_sections < 0 or its <= num_sections]
        return found[max(fitting)] if fitting else None

    def _by_sections(self, step: int, predecessor: Page | None = None) -> dict[int, bytes]:
        """Return the newest record of a step for each number of sections."""
        stored = [] if self.local_rank is None else self.stored(step, self.local_rank)
        inherited = _kept_on(predecessor, step)
        if stored:
            # If the ranks have new numbers, the predecessor had another local rank. Its record
            # then belongs to the process there, and two ranks must not continue with the same one.
            rank = record_of(stored[0]).rank
            inherited = [data for data in inherited if record_of(data).rank == rank]
        return by_sections([*self._of_this_process(step), *inherited, *stored])

    def _of_this_process(self, step: int) -> list[bytes]:
        own = [data] if (data := self._own(step)) else []
        return [*own, *_kept_on(self._page, step)]

    def stored(self, step: int, local_rank: int | None = None) -> list[bytes]:
        """Return the records of a step in the store of the node; see `LooseImages.records_of`."""
        return [] if self._node_store is None else self._node_store.records_of(step, local_rank)

    def offer(self, step: int, predecessor: Page | None = None) -> list[bytes]:
        """Return all records of a step that this process and the store have, for any rank. Those of
        one page are ordered from the newest to the oldest."""
        on_pages = *self._of_this_process(step), *_kept_on(predecessor, step)
        borrowed = [data for its, data in self.borrowed if its == step]
        return list(dict.fromkeys([*on_pages, *borrowed, *self.stored(step)]))

    def find_new_fields(self, snapshot: StateSnapshot) -> list[str]:
        """Let the fields that a checkpoint lacks keep their first values in the next `restore`.

        Returns:
            Those of them that belong to objects which the checkpoint has.
        """
        saved = record_of(snapshot.metadata.record).values
        self._new = {k: v for k, v in _without_buffers(self._first).items() if k not in saved}
        owners = {key.partition(".")[0] for key in saved}
        return [key for key in self._new if key.partition(".")[0] in owners - {*self.of_some}]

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
        own = self._own_record(step, data, reference)
        if data:  # the node from which it has come may be lost before `settle`
            self.borrowed.append((step, data))
        self._restored = _Restored(step, own, reference)
        self._differing = reference.differing
        if own is not None:
            self._differing |= own.differing
        record = self._choose()
        rank, generators = self._rank, record.generators
        if generators_of is not None:
            rank, data = generators_of
            generators = record_of(data).generators if data else Generators()
        self._restore_generators(generators, rank, step)
        is_of_other = not is_shard and own is not None and own.rank != reference.rank
        if own is not None and step:
            large = (key for key in self._differing if own.values.get(key) == b"")
            of_other = (key for key in large if is_of_other and object_of(key) not in owned)
            for key in sorted({*self._lacking_in(own.values), *of_other}):
                suspect(key, "no node has the value of each rank", "Keep it equal on all ranks")
        # At step 0, the ranks do not know yet whether their large fields differ.
        is_first = not step and not reference.num_sections
        self._take(record, None if is_first and is_of_other else snapshot)

    def _own_record(
        self, step: int, data: bytes | None, reference: RankRecord
    ) -> RankRecord | None:
        """Return the record with which this rank has ended a step, or None if it is gone."""
        if data:
            own = self._with_new_fields(record_of(data))
            # The record of a section may not have reached the next node.
            is_older = own.layout == self._layout and own.num_sections < reference.num_sections
            return None if step and is_older else own
        if step == 0:  # as in a run without faults
            return RankRecord(self._read_generators(), self._first, self._layout, rank=self._rank)
        return None

    def note_finished(self, records: Iterable[bytes]) -> None:
        """Note all records of the restored step that this rank has seen. Each of them shows that
        its rank has finished the step."""
        layout = self._restored.reference.layout
        self._finished = from_ranks({r.rank for r in map(record_of, records) if r.layout == layout})

    def _lacking_in(self, values: Values) -> Values:
        """Return a mark for each field of the objects that only some ranks have, and of which these
        values have nothing. Such an object begins again."""
        lacking = set(self.of_some).difference(map(object_of, values))
        return {key: b"" for key in self._first if object_of(key) in lacking}

    def settle(self, group: Any, unreported: Spans = (), handled: Collection[str] = ()) -> bytes:
        """Compare the restored values of all ranks. Collective.

        Only now is the restored record kept as this rank's own. Before, it may have values of the
        reference that turn out to differ between the ranks.

        Args:
            unreported: see `ResumePoint`.
            handled: the names of the objects whose loss the script accepts.

        Returns:
            This record.

        Raises:
            RecordsLost: the training would not continue as it would have without the fault.
        """
        (step, own, reference), known = self._restored, self._differing
        if own is None:
            summary = _Summary(None, known, gone=((self._rank, self._rank),))
        else:
            values = _without_buffers(own.values)
            summary = _Summary({key: zlib.crc32(its) for key, its in values.items()}, known)
        was_open = bool(unreported) and step in self.open_steps
        summary = replace(summary, finished=spans(self._finished & from_spans(unreported)))
        summary = replace(summary, is_flagged=self.flag(), was_open=was_open)
        of_all = self._exchange(None if summary == _EMPTY else summary, group)
        self.was_flagged = of_all.is_flagged
        is_resized = reference.layout != self._layout
        shown = 0 if of_all.was_open else from_spans(of_all.finished)
        if unfinished := from_spans(unreported) & ~shown:
            raise RecordsLost(LostRecords(step, spans(unfinished)), ())
        if of_all.gone and not is_resized and (names := self._of_each_rank().difference(handled)):
            raise RecordsLost(LostRecords(step, of_all.gone), names)
        if own is None and not is_resized and GENERATORS not in handled:
            # Without generators the job goes on, but a value may have just begun to differ.
            for name in sorted({*map(object_of, _without_buffers(reference.values))}):
                suspect(name, "no node has the value of each rank", "Keep it equal on all ranks")
        if self._differing != known and own is None:
            record = self._choose()
            first = {key: self._first.get(key, b"") for key in self._differing - known}
            self._take(replace(record, values=record.values | _without_buffers(first)))
        self._accept(step, self._newest)
        self.borrowed.clear()
        if self._rank == 0 and step and is_resized:
            self._name_differing()
        return self._newest.data()

    def _of_each_rank(self) -> set[str]:
        """Return the names of the objects that no other rank could give to this one."""
        names = {object_of(key.removeprefix(PREFIX)) for key in self._differing}
        return names if self._random is None else {*names, GENERATORS}

    def _choose(self) -> RankRecord:
        """Return the record with which this rank continues."""
        _, own, reference = self._restored
        if own is not None:
            values = old_values_in(reference.values) | own.values
            return replace(own, num_sections=reference.num_sections, values=values)
        left_out = dict.fromkeys(self._differing, b"")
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
        self._write(record.values, snapshot)
        self.epoch_start = record.epoch_start
        self.of_loaders, self.unrestored.early_hooks = record.of_loaders, record.early_hooks
        record = replace(
            record,
            generators=self._read_generators(),
            layout=self._layout,
            differing=self._differing,
            rank=self._rank,
            generation=self._generation,
            digests=record.digests if record.layout == self._layout else (),
        )
        self._newest = self._previous = OpenRecord(Draft(record))

    def _restore_generators(self, generators: Generators, rank: int, step: int) -> None:
        if self._random is not None and any(generators):
            self._random.write(generators)
        elif self._random is not None and step:
            seed_all(rank, step)

    def _name_differing(self) -> None:
        """Name the values that cannot continue as they would have on the old number of ranks."""
        differing = (key for key in self._differing if not key.startswith(PREFIX))
        if common := [key for key in differing if object_of(key) not in self.of_some]:
            self._note(
                "the number of ranks has changed, and these values differ between the ranks: "
                f"{_listed(common)}. Each rank continues with the values of one old rank, "
                "and a further rank begins again. So a sum over all ranks may be wrong"
            )

    # ------------------------------------------------------------ code that runs again

    def rewind_generators(self) -> None:
        """Set the generators to the committed step."""
        if self._random is not None:
            self._random.write(self._committed.generators)

    def rewind_buffers(self) -> None:
        """Give the modules the buffers of this rank's committed record."""
        for name, buffers in self._buffers().items():
            own = _fields_in(self._committed.values, name)
            buffers.write({field: load(data) for field, data in own.items() if data})

    def rewind_values(self, snapshot: StateSnapshot) -> None:
        """Set the objects to the committed step, which is that of the snapshot."""
        self._write(self._committed.values, snapshot)

    def read_epoch_start(self, step: int, schedules: Any) -> EpochStart:
        """Return the current state as the beginning of an epoch."""
        values = _without_buffers(self._read()[0])
        return EpochStart(step, self._read_generators(), values, dump(schedules, "schedules"))

    def repeat_epoch(self, start: EpochStart) -> Any:
        """Set the generators and the objects to the beginning of an epoch. Return its schedules."""
        if self._random is not None:
            self._random.write(start.generators)
        self._write(start.values)
        return load(start.schedules)

    # ------------------------------------------------------------ the disk

    def leave(
        self, disk: Any, directory: str, in_memory: Iterable[int], on_disk: tuple[int, int]
    ) -> None:
        """Write the records to disk, because another rank may need them to write a checkpoint.

        Args:
            in_memory: the steps of the memory checkpoints that may become this checkpoint.
            on_disk: the step and the number of sections of a checkpoint that is known to be there.
        """
        for step in sorted({*self._steps(), *in_memory}, reverse=True):
            # No rank has ended fewer sections than the last two of this one.
            newest = sorted(self._by_sections(step).items())[-2:]
            needed = {number: data for number, data in newest if (step, number) > on_disk}
            if not self.withholds(step) and not self._leave(disk, directory, step, needed):
                return

    def leave_in_background(self, disk: Any, directory: str, step: int) -> None:
        """Write the record of one step to disk. The training does not wait for the storage."""
        self.unrestored.look(is_checkpoint=True)
        arguments = (disk, directory, step, {self.num_sections: self._own(step)})
        threading.Thread(target=self._leave, args=arguments, daemon=True).start()

    def _leave(self, disk: Any, directory: str, step: int, records: dict[int, bytes]) -> bool:
        """Write the records of a step, and return False if the storage has failed."""
        rank = self._rank
        for num_sections, data in records.items():
            record = record_of(data)  # an older one may belong to a rank that this process has had
            owner = record.rank if record.layout == self._layout else rank
            try:
                disk.write_record(directory, step, owner, data, num_sections)
            except OSError as error:
                if not disk.is_superseded(directory, step, num_sections):
                    self._note(f"rank {rank} cannot write to the checkpoint directory: {error}")
                return False
        return True


def is_comparison_due(step: int) -> bool:
    """Return whether the ranks compare their values after this number of steps."""
    return step & (step - 1) == 0 or step % COMPARE_EVERY == 0


def _kept_on(page: Page | None, step: int) -> list[bytes]:
    return [] if page is None else list(page.all_kept(step))


def _summary_of(data: bytes) -> _Summary:
    return msgspec.msgpack.decode(data, type=_Summary) if data else _EMPTY


def _merged(encoded: Collection[bytes]) -> _Summary:
    """Return one summary that stands for these. It does not matter if they share some ranks."""
    summaries = list(map(_summary_of, encoded))

    def joined(of_summaries: Iterable[Spans]) -> Spans:
        return spans(from_spans(span for ranks in of_summaries for span in ranks))

    return _Summary(
        next((summary.checksums for summary in summaries if summary.checksums is not None), None),
        _differing_in(summaries),
        {key: number for summary in summaries for key, number in summary.buffers.items()},
        frozenset[str]().union(*(summary.large for summary in summaries)),
        joined(summary.gone for summary in summaries),
        joined(summary.finished for summary in summaries),
        any(summary.is_flagged for summary in summaries),
        any(summary.was_open for summary in summaries),
    )


def _differing_in(summaries: Collection[_Summary]) -> frozenset[str]:
    """Return the keys of the values that differ between these summaries, or have done so before."""
    complete = [its.checksums for its in summaries if its.checksums is not None]
    variants = {item for its in summaries for item in its.buffers.items()}
    buffers = Counter(key for key, _ in variants)
    return frozenset[str]().union(
        (key for key, num_variants in buffers.items() if num_variants > 1),
        *(its.differing for its in summaries),
        (key for its in complete for key, _ in its.items() ^ complete[0].items()),
    )


def _watchers_in(fields: Fields) -> list[Attributes]:
    metrics = fields.metrics.values() if isinstance(fields, ModuleAttributes) else ()
    return [fields, *metrics] if isinstance(fields, Attributes) else []


def _fields_in(by_key: Mapping[str, Any], name: str) -> dict[str, Any]:
    """Return the items that belong to one object, by field."""
    prefix = f"{name}."
    return {
        key[len(prefix) :]: value
        for key, value in by_key.items()
        if key == name or key.startswith(prefix)
    }


def _without_buffers(values: Values) -> Values:
    return {key: data for key, data in values.items() if not key.startswith(PREFIX)}


def _listed(items: Iterable[Any]) -> str:
    # The name of a field of `ModuleBuffers` ends with a checksum.
    names = list(dict.fromkeys(str(item).partition(" #")[0] for item in sorted(items)))
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(names[:MAX_NAMED]) + more
