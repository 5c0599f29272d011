"""The small state of one rank: its random number generators, and the fields of its objects.

No other rank may have this state, so it must outlive the process. At each commit, the rank writes a
`RankRecord` to the shared memory page that its agent holds, and sends it to the next node (see
resilient/protocol/peer_page.py). **A record belongs to the rank, and not to a process or a node.**
After a fault, each rank gets the newest record for its place, wherever it is; see restore.py. Each
snapshot of the whole state also contains the record of the rank that has made it. This record is
the *reference*. A rank is then in one of three situations:

* It has its own complete record of the step. It continues with this record.
* It is *behind*: it was interrupted in a step that other ranks have completed. It has the record
  that it wrote before it sent its last gradients. Where this record equals that of the reference at
  the same point, it takes the value of the reference. One line names these objects, because the
  ranks may have begun to differ in just this step.
* Its record is *gone*, or it is a new rank. It takes the values of the reference that are equal on
  all ranks. Its other values begin again.

**A rank never gets a value that is known to differ between the ranks.** To know these values, the
ranks compare them from time to time, and after each fault. A value that has differed once counts as
different from then on. One line names the values that could not be restored completely.

Large fields are not in the record, because writing them at each step would take too long. They are
a part of the snapshot, like parameters. If they differ between the ranks, the state of each rank is
therefore a shard; see rank_shards.py. The buffers of modules are always in the snapshot. Those that
differ between the ranks are in the record, too.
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

from resilient.errors import CheckpointCorrupt, ConfigError
from resilient.protocol.page import Page
from resilient.protocol.peer_page import RecordSender
from resilient.state.encoding import Node, decode, encode, pack, unpack
from resilient.state.fingerprint import with_checksums
from resilient.state.gather import gather
from resilient.state.manifest import Metadata
from resilient.state.objects.aliases import NO_ALIASES, Aliases
from resilient.state.objects.attributes import (
    LATE,
    OTHER_FORM,
    Attributes,
    ModuleAttributes,
    Surroundings,
    fields_of,
    watch_hooks,
)
from resilient.state.objects.optimizers import ProtectedOptimizer
from resilient.state.objects.plain import MAX_SMALL_BYTES, Fields, StateDict
from resilient.state.objects.values import Converter, dump, load
from resilient.state.objects.walk import Classifier, Fate, Ruling
from resilient.state.owners import object_of
from resilient.state.small.buffers import PREFIX, ModuleBuffers, old_values_in
from resilient.state.small.gradients import CARRIED
from resilient.state.small.left_out import HOOKS, PARTLY_LOADED, LeftOutValues, Unsaved
from resilient.state.small.partial_loads import PartSums
from resilient.state.small.rng import Generators, RandomState, seed_all
from resilient.state.snapshot import StateSnapshot, Tensors, on_device

MAX_NAMED = 10
"""The largest number of values or ranks that one line lists."""

MAX_EARLIER = 8
"""The number of records within a step with which a rank that is behind is compared."""

COMPARE_EVERY = 1024
"""The ranks compare their values after 1, 2, 4, ... steps, and later at this interval."""

_ADVICE = (
    "If the training needs this value, pass it to job.protect() under a name of its own, or keep "
    "it in a buffer or in an object with state_dict()"
)
_NOT_RESTORED = "a fault does not restore it"
_EFFECTS = {
    LATE: (
        "the steps before now lack this change",
        "It is copied from now on. To be safe, keep it in a buffer or in a resilient.State",
    ),
    OTHER_FORM: ("a fault would now end the job", "Convert it before job.protect()"),
    HOOKS: (_NOT_RESTORED, "Register each hook before job.protect(), and let it test job.step"),
    CARRIED: (_NOT_RESTORED, "If the training needs them, add them up in a protected tensor"),
}
"""The effect and the advice for the reasons that need other ones than usual."""

Values = dict[str, bytes]
"""Encoded fields, with keys such as "stats.total". b"" stands for a field whose value is not in the
record, because it is large or begins again."""


class EpochStart(msgspec.Struct, frozen=True, array_like=True):
    """The small state with which the current epoch began.

    Attributes:
        step: the number of committed steps at that time.
        generators: only those from which the code before the batches has drawn numbers.
        schedules: see `ProtectedObjects.read_schedules`, with the tensors.
        peeks: the places at which this code has read a batch without training on it.
        rates: the hyperparameters that this code has set; see settings.py.
    """

    step: int
    generators: Generators
    values: Values
    schedules: bytes
    peeks: tuple[str, ...] = ()
    rates: Values = {}


class StateDigest(NamedTuple):
    """A number for the large tensors of a rank, after a step and some sections."""

    step: int
    num_sections: int
    value: int


class RankRecord(msgspec.Struct, frozen=True, array_like=True):
    """The small state of one rank, after or within a step.

    Attributes:
        layout: the sizes of the mesh; see `Mesh`.
        differing: the keys of the values that have differed between the ranks.
        is_complete: False: the rank was still in the step.
        earlier: for each value or generator that has changed after the rank sent its gradients, the
            checksums that it had before. An incomplete record has those of the step before.
        num_sections: the number of sections that the rank has ended after the step.
        epoch_start: None outside of the batches of `job.epochs`.
        rank: the place on this mesh for which the record was made.
        generation: the generation that has made or restored the record.
        of_loaders: `Hooks.own_state` of each protected loader.
        digests: of the state that replicas have in common, in the last two versions; see
            keeping/replicas.py.
        unsaved: see left_out.py.
        part_sums: see partial_loads.py. Only the rank that has made these values has them.
    """

    generators: Generators = Generators()
    values: Values = {}
    layout: tuple[int, ...] = ()
    differing: frozenset[str] = frozenset()
    is_complete: bool = True
    earlier: dict[str, list[int]] = {}
    num_sections: int = 0
    epoch_start: EpochStart | None = None
    rank: int = 0
    generation: int = -1
    of_loaders: Values = {}
    digests: tuple[StateDigest, ...] = ()
    unsaved: Unsaved = Unsaved()
    part_sums: PartSums = {}

    @property
    def version(self) -> tuple[int, int, bool]:
        """A key that is larger for the newer one of two records of the same rank and step."""
        return self.num_sections, self.generation, self.is_complete


class RankSnapshot(NamedTuple):
    """The share of `RankState` in a snapshot; see `Metadata`.

    Attributes:
        tensors: those of the large fields, by reference.
    """

    record: bytes
    fields: dict[str, Node]
    tensors: Tensors


class _Summary(msgspec.Struct, frozen=True, array_like=True):
    """The description of its values that a rank sends to all other ranks.

    Attributes:
        checksums: of each value. None: the rank has no complete record.
        differing: see `RankRecord`.
        late: the values that may have changed after the record of this rank. None: it is gone.
        buffers: the checksum of each field of buffers. Other pipeline stages have other fields.
        large: the values and buffers that are too large for a record.
        unrestored: the reason for each path that may lack its changes after a restore.
    """

    checksums: dict[str, int] | None
    differing: frozenset[str]
    late: frozenset[str] | None = frozenset()
    buffers: dict[str, int] = {}
    large: frozenset[str] = frozenset()
    unrestored: dict[str, str] = {}


class _Restored(NamedTuple):
    """The records from which `RankState.restore` has chosen the values of a step.

    Attributes:
        own: None: it is gone.
    """

    step: int
    own: RankRecord | None
    reference: RankRecord


_encoder, _decoder = msgspec.msgpack.Encoder(), msgspec.msgpack.Decoder(RankRecord)


def record_of(data: bytes) -> RankRecord:
    """Return the record with these bytes.

    Raises:
        CheckpointCorrupt: they are not a record.
    """
    try:
        return _decoder.decode(data)
    except msgspec.MsgspecError as error:
        raise CheckpointCorrupt(f"the state of a rank cannot be read: {error}") from None


def num_sections_in(metadata: Metadata) -> int:
    """Return the number of sections after the step that a state includes."""
    return record_of(metadata.record).num_sections


def by_sections(records: Iterable[bytes]) -> dict[int, bytes]:
    """Return the first of these records for each number of sections."""
    return {record_of(data).num_sections: data for data in reversed(list(records))}


def with_values_of(record: bytes, earlier: bytes) -> bytes:
    """Return a record with the generators and the values of an earlier one."""
    new, old = record_of(record), record_of(earlier)
    new = replace(new, generators=old.generators, values=old.values, part_sums=old.part_sums)
    return _encoder.encode(new)


def with_digest(record: bytes, step: int, value: int) -> bytes:
    """Return a complete record with the digest of its own version."""
    old = record_of(record)
    digests = (*old.digests[-1:], StateDigest(step, old.num_sections, value))
    return _encoder.encode(replace(old, digests=digests))


def without_generators(record: bytes) -> bytes:
    """Return a record for a rank whose generators must get a new seed."""
    return _encoder.encode(replace(record_of(record), generators=Generators(), of_loaders={}))


class RankState:
    """Keeps the small state of this rank, for the life of the process.

    Attributes:
        by_step: the newest encoded record of each of the last two steps.
        epoch_start, of_loaders: go into the next records. They are replaced, and never changed.
        before_record: functions that bring `of_loaders` up to date.
        sender: sends the records of this generation to the next node. None: there is none.
        borrowed: records of any ranks that the agent or a donor has given to this process, each
            after its step. They are kept until a restore is complete.
        of_some: the names of the objects that only some ranks have or had; see owners.py.

    Args:
        page: keeps the records if this process dies. None: nothing keeps them.
        note: is called with each line that the user should read.
        has_derived_random: the random numbers are a function of the seed, the step and the
            microbatch, so the generators need not be kept.
    """

    def __init__(
        self, page: Page | None, note: Callable[[str], None], *, has_derived_random: bool = False
    ) -> None:
        self.by_step: dict[int, bytes] = {}
        self.epoch_start: EpochStart | None = None
        self.of_loaders: Values = {}
        self.before_record: list[Callable[[], None]] = []
        self.sender: RecordSender | None = None
        self.borrowed: list[tuple[int, bytes]] = []
        self.of_some: Collection[str] = ()
        self._page, self._note = page, note
        self.withholds: Callable[[int], bool] = lambda step: False  # see `RankContext`
        self._random = None if has_derived_random else RandomState()
        self._committed = RankRecord()  # the newest complete record
        self._within_step: list[RankRecord] = []  # the records since then
        self._differing: frozenset[str] = frozenset()
        self._rank, self._generation = 0, -1
        self._layout: tuple[int, ...] = ()
        self._objects: dict[str, Fields] = {}
        self._converter, self._aliases = Converter(), NO_ALIASES
        self._classifier = Classifier()
        self._modules: list[nn.Module] = []
        self._watchers: list[Attributes] = []
        self._left_out: LeftOutValues | None = None
        self._has_unseen = False  # a step was committed without a `look`
        self._named_left_out: set[str] = set()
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
        copied = [
            k for k, its in self._objects.items() if isinstance(its, (StateDict, ModuleBuffers))
        ]
        self._converter = Converter(classifier.is_foreign, aliases, copied)
        # A reference to another protected object is no state of the object that has it.
        surroundings = Surroundings(
            classifier.variant(objects.values()), self._converter, aliases, watch_hooks(modules)
        )
        self._watchers, self._has_unseen = [], False
        for name, fields in self._objects.items():
            if isinstance(fields, Attributes):
                fields.begin(name, surroundings)
                self._watchers += [fields, *getattr(fields, "metrics", {}).values()]
        self.set_anchor("protect")
        self._first, self._new = self._read()[0], {}
        self._converter.learns = False
        parts = dict(self._converter.anchored())
        self._left_out = LeftOutValues(
            protected or objects, self._watchers, parts, classifier, optimizers
        )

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
        if self._left_out is not None:
            self._left_out.follow_modules()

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
        with suppress(ConfigError, RuntimeError):  # the fault may be one of the device
            self.look()
        if self._left_out is not None:
            self._left_out.close()
        if resets:
            self._objects = {
                name: its
                for name, its in self._objects.items()
                if not isinstance(its, (StateDict, ModuleBuffers))
            }
            with suppress(ConfigError):  # a value that cannot be kept has ended the function
                self._write(self._first)
        self._objects, self._converter = {}, Converter()
        self._aliases, self._left_out, self._watchers, self._modules = NO_ALIASES, None, [], []

    def _read(self, *, with_settings: bool = True) -> tuple[Values, dict[str, Any]]:
        """Return all fields, and the large ones as results of `Converter.to_plain`."""
        values: Values = {}
        large = {}
        self._aliases.follow_buffers()
        for name, fields in self._objects.items():
            if not with_settings and isinstance(fields, ModuleAttributes):
                prefix = f"{name}."
                values.update(i for i in self._committed.values.items() if i[0].startswith(prefix))
                continue
            for field, value in fields.read().items():
                key = f"{name}.{field}" if field else name
                plain = self._converter.to_plain(value, key)
                values[key] = dump(plain, key, MAX_SMALL_BYTES)
                if not values[key]:
                    large[key] = plain
        return values, large

    def _write(self, values: Values, snapshot: StateSnapshot | None = None) -> None:
        """Write the fields into the objects. Objects that have these values already stay untouched.

        Args:
            snapshot: has the large fields. None: they keep their values.
        """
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
                new[field] = self._converter.from_plain(plain, f"{name}.{field}" if field else name)
            fields.write(new)

    # ------------------------------------------------------------ in each step

    def keep(self, step: int, *, is_complete: bool = False) -> None:
        """Write a record for a step that other ranks may commit from now on.

        Args:
            is_complete: the script has run all code of the step.
        """
        values, _ = self._read(with_settings=is_complete)
        record = self._record(values, is_complete)
        if not is_complete:
            self._within_step = [*self._within_step[1 - MAX_EARLIER :], record]
        self._store(step, record)

    def keep_interrupted(self, step: int) -> None:
        """Do the same as `keep` after a fault, but name no attribute that only this call finds.

        The interrupted code may have replaced one for a moment, as Lightning does with `forward`.
        A lasting change is named by the rank that completes this step.
        """
        with suppress(RuntimeError):  # the fault may be one of the device
            self._name_left_out(is_commit=False)
        self.keep(step)
        for watcher in self._watchers:
            watcher.take_news(is_commit=False)

    def commit(self, step: int) -> RankSnapshot:
        """Write the complete record of a step, and return it with the large fields."""
        if is_comparison_due(step):
            self.look()
        self._has_unseen = not is_comparison_due(step)
        values, large = self._read()
        if self._left_out is not None:
            self._name_unrestored(self._left_out.commit())
        self._accept(step, self._record(values, True))
        self._name_left_out(is_commit=True)
        return self._for_snapshot(self.by_step[step], large)

    def look(self) -> None:
        """Compare exactly what a step only glances at, and name changes; see attributes.py."""
        late = [path for watcher in self._watchers for path in watcher.look()]
        if self._left_out is not None:
            self._left_out.look()
        self._name_left_out(late if self._has_unseen else (), is_commit=False)

    def _name_left_out(self, late: Iterable[str] = (), *, is_commit: bool) -> None:
        """Name each path once that has changed, and that a restore does not reach."""
        found = dict.fromkeys(late, LATE) | (self._left_out.changed() if self._left_out else {})
        for watcher in self._watchers:
            found |= watcher.take_news(is_commit=is_commit)
        for reason, paths in self._not_named(found).items():
            effect, advice = _EFFECTS.get(reason, (_NOT_RESTORED, _ADVICE))
            self._note(
                f"rank {self._rank}: {paths} has changed, but {effect}, because {reason}. {advice}"
            )

    def _find_unrestored(self, step: int, record: RankRecord) -> dict[str, str]:
        """Return the reason for each path whose changes the restore has lost, or may have lost."""
        if not step or self._left_out is None:
            return {}
        found = self._left_out.restored(record.unsaved, record.part_sums)
        has_looked = is_comparison_due(step) or step <= max(self.by_step, default=0)
        for watcher in self._watchers:
            found |= watcher.blind_spots(has_looked=has_looked)
        return found

    def _name_unrestored(self, found: Mapping[str, str]) -> None:
        """Name each of these paths once, with its reason."""
        for reason, paths in self._not_named(found).items():
            how = "as the load has left" if reason == PARTLY_LOADED else "as the set-up has made"
            self._note(f"{paths} is {how} it, because {reason}. {_ADVICE}")

    def _not_named(self, reasons: Mapping[str, str]) -> dict[str, str]:
        """Return a list of the paths for each reason. Each path is returned only once."""
        new = {path: text for path, text in reasons.items() if path not in self._named_left_out}
        self._named_left_out.update(new)
        return {text: _listed(k for k in new if new[k] == text) for text in new.values()}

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
        yield from self._left_out.fates() if self._left_out else ()

    def read(self) -> RankSnapshot:
        """Return the same as `commit`, as if a section had ended now. Nothing is written."""
        values, large = self._read()
        if self._left_out is not None:
            self._left_out.end_section()
        self._name_left_out(is_commit=False)
        record = replace(self._record(values, True), num_sections=self.num_sections + 1)
        return self._for_snapshot(_encoder.encode(record), large)

    def prepare(self, step: int, data: bytes) -> None:
        """Write a record of a section to the page, because other ranks may end the section now."""
        self._publish(step, data)

    def accept(self, step: int, data: bytes) -> None:
        """Take this complete record as that of a step."""
        self._accept(step, record_of(data))

    def _accept(self, step: int, record: RankRecord) -> None:
        self._committed, self._within_step = record, []
        self._store(step, record)
        self._forget_other_steps(step)

    @property
    def num_sections(self) -> int:
        """The number of sections that have ended after the committed step."""
        return self._committed.num_sections

    @property
    def digests(self) -> tuple[StateDigest, ...]:
        """The digests in the record of the committed step."""
        return self._committed.digests

    def restored_digests(self) -> list[tuple[StateDigest, ...]]:
        """Return the digests in the two records of `restore`, unless they are of another mesh."""
        records = self._restored.own, self._restored.reference
        return [
            found.digests if found and found.layout == self._layout else () for found in records
        ]

    def large_buffers(self) -> Tensors:
        """Return the buffers that are too large for a record."""
        modules = self._buffers().items()
        return {f"{name} {k}": v for name, module in modules for k, v in module.large().items()}

    def read_restored(self) -> RankSnapshot:
        """Return the same as `commit`, for the values that `begin` or `restore` has chosen.

        The small fields are not read again. Some objects show a loaded state only after their next
        use, for example a stream of `datasets`.
        """
        return self._for_snapshot(_encoder.encode(self._committed), self._read()[1])

    def _forget_other_steps(self, step: int) -> None:
        self.by_step = {its: data for its, data in self.by_step.items() if step - 1 <= its <= step}

    def _for_snapshot(self, record: bytes, large: dict[str, Any]) -> RankSnapshot:
        tensors: Tensors = {}

        def put(key: str, tensor: Tensor) -> str:
            while key in tensors:
                key += "'"  # {"a": {"b": x}, "a.b": y}
            tensors[key] = tensor
            return key

        nodes = {name: pack(value, name, put) for name, value in large.items()}
        return RankSnapshot(record, nodes, tensors)

    def _record(self, values: Values, is_complete: bool) -> RankRecord:
        for update in self.before_record:
            update()
        generators, earlier = self._read_generators(), self._committed.earlier
        if is_complete:
            earlier = _changes_since(self._within_step, generators, values)
        return RankRecord(
            generators, values, self._layout, self._differing, is_complete, earlier, 0,
            self.epoch_start, self._rank, self._generation, self.of_loaders,
            self._committed.digests, self._left_out.for_record() if self._left_out else Unsaved(),
            self._left_out.part_sums() if self._left_out and is_complete else {},
        )  # fmt: skip

    def _read_generators(self) -> Generators:
        return Generators() if self._random is None else self._random.read()

    def _store(self, step: int, record: RankRecord) -> None:
        data = self.by_step[step] = _encoder.encode(record)
        self._publish(step, data)

    def _publish(self, step: int, data: bytes, others: Collection[int] | None = None) -> None:
        """Write a record to the page, and send it to the next node. With `others`, it is pinned."""
        if (page := self._page) is None or self.withholds(step):
            return
        area = page.keep(step, data) if others is None else page.pin(step, data, others)
        if area is not None and self.sender is not None:
            self.sender.send(area, step, data, others)

    def pin(self, step: int, others: Collection[int]) -> None:
        """Keep the records of `step` and `others` for longer, for their memory checkpoints."""
        if step in self.by_step:
            self._publish(step, self.by_step[step], others)

    def begin_sending(self, step: int, predecessor: Page | None) -> None:
        """Send this rank's records of the resume point and its pins, and wait until they have left.

        The next node may be a new one. It must have them before it can get the state, because the
        job could then continue from this step without this node.
        """
        if self._page is None or self.sender is None:
            return
        for num_sections, data in sorted(self._by_sections(step, predecessor).items())[-2:]:
            if record_of(data).rank == self._rank:
                self.sender.send(-1 - num_sections, step, data)  # no area has this number
        pinned = list(self._page.all_pinned())
        for area, its_step, data in pinned:
            if record_of(data).rank == self._rank:
                self.sender.send(area, its_step, data, [its for _, its, _ in pinned])
        self.sender.wait_sent()

    def end_sending(self) -> None:
        """Send the last records of the generation, because this rank may move to another node."""
        if self.sender is not None:
            self.sender.wait_sent()
            self.sender.close()
            self.sender = None

    def compare(self, group: Any) -> list[str]:
        """Find out which values differ between the ranks. Return the large ones. Collective."""
        values, large = self._read()
        checksums = {key: zlib.crc32(data) for key, data in _without_buffers(values).items()}
        for key, value in large.items():
            checksums[key] = zlib.crc32(encode(with_checksums(value, key)))
        modules = self._buffers().items()
        buffers = [f"{name}.{key}" for name, module in modules for key in module.large_fields()]
        own = _Summary(checksums, self._differing, large=frozenset([*large, *buffers]))
        summaries = self._exchange(own if checksums or buffers else None, group)
        return sorted(self._differing.intersection(key for its in summaries for key in its.large))

    def _exchange(self, own: _Summary | None, group: Any) -> list[_Summary]:
        """Return the summaries of all ranks, and add the values that differ to `_differing`.

        Args:
            own: None: this rank has no values. If no rank has any values or buffers, this needs one
                small collective.
        """
        empty, modules = _Summary({}, frozenset()), self._buffers().items()
        sums = {f"{name}.{key}": n for name, its in modules for key, n in its.checksums().items()}
        if sums:  # no other rank could give the buffers of a module that only some ranks have
            alone = {key for key in sums if object_of(key.removeprefix(PREFIX)) in self.of_some}
            own = replace(own or empty, buffers=sums, differing=self._differing | alone)
        found = [b"" if own is None else _encoder.encode(own)]
        if group is not None and dist.is_initialized():
            found = gather(found[0], group)
        distinct = {
            data: msgspec.msgpack.decode(data, type=_Summary) if data else empty
            for data in set(found)
        }
        self._differing |= _differing_in(distinct.values())
        for name, its in modules:
            its.sort(_fields_in(dict.fromkeys(self._differing), name))
        return [distinct[data] for data in found]

    # ------------------------------------------------------------ at the beginning of a generation

    def begin(self, step: int = 0) -> None:
        """Take the current values as those of the first step."""
        self._differing, self.epoch_start, self._within_step = frozenset(), None, []
        self.of_loaders, self._committed = {}, replace(self._committed, digests=())
        self._committed = self._record(self._first, True)
        self._store(step, self._committed)
        self._forget_other_steps(step)

    def find(self, step: int, predecessor: Page | None, num_sections: int = -1) -> bytes | None:
        """Return this rank's newest record of a step, from this process or from its predecessor.

        Args:
            num_sections: ignore records with more sections, because these have not ended.
        """
        found = self._by_sections(step, predecessor)
        fitting = [its for its in found if num_sections < 0 or its <= num_sections]
        return found[max(fitting)] if fitting else None

    def _by_sections(self, step: int, predecessor: Page | None = None) -> dict[int, bytes]:
        """Return the newest record of a step for each number of sections."""
        return by_sections(self._all_kept(step, predecessor))

    def _all_kept(self, step: int, predecessor: Page | None) -> list[bytes]:
        pages = [page for page in (self._page, predecessor) if page is not None]
        own = [self.by_step[step]] if step in self.by_step else []
        return [*own, *(data for page in pages for data in page.all_kept(step))]

    def offer(self, step: int, predecessor: Page | None = None) -> list[bytes]:
        """Return all records of a step that this process has, for any rank. Those of one page are
        ordered from the newest to the oldest."""
        borrowed = [data for its, data in self.borrowed if its == step]
        return list(dict.fromkeys([*self._all_kept(step, predecessor), *borrowed]))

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
        *,
        is_shard: bool = False,
    ) -> None:
        """Give the generators and the objects their values at the step of the snapshot.

        Args:
            data: this rank's own record of this step. None: it is gone.
            generators_of: another rank and its record, whose generators this rank must share.
            is_shard: the state has shards, so the large fields of the snapshot are meant for this
                rank, whichever rank has made them.
        """
        step, reference = snapshot.step, self._with_new_fields(record_of(snapshot.metadata.record))
        own = self._with_new_fields(record_of(data)) if data else None
        if data:  # the node from which it has come may be lost before `settle`
            self.borrowed.append((step, data))
        if own is None and step == 0:  # as in a run without faults
            own = RankRecord(self._read_generators(), self._first, self._layout, rank=self._rank)
        self._restored = _Restored(step, own, reference)
        self._differing = reference.differing
        if own is not None:
            self._differing |= own.differing | _diverged(own, reference).difference(_GENERATOR_KEYS)
        record = self._choose()
        rank, generators = self._rank, record.generators
        if generators_of is not None:
            rank, data = generators_of
            generators = record_of(data).generators if data else Generators()
        self._restore_generators(generators, rank, step)
        is_of_other = not is_shard and own is not None and own.rank != reference.rank
        if own is not None and step:
            self._name_the_lost(step, own, is_of_other)
        # At step 0, the ranks do not know yet whether their large fields differ.
        is_first = not step and not reference.num_sections
        self._take(record, None if is_first and is_of_other else snapshot)

    def name_ranks_behind(self, group: Any) -> None:
        """Say which ranks skip the end of the restored step, and which values they have taken from
        another rank instead. Collective, after `settle`.

        The leader knows this only of a rank that has reported an error. It cannot tell why a rank
        was killed, but the kernel may kill it in the same code each time, for lack of memory.
        """
        (step, own, reference), data = self._restored, b""
        if own is not None and not own.is_complete:
            taken = _in_common(own, reference, self._differing).difference(_GENERATOR_KEYS)
            data = encode(sorted({object_of(key.removeprefix(PREFIX)) for key in taken}))
        behind = {rank: its for rank, its in enumerate(gather(data, group)) if its}
        if self._rank == 0 and behind:
            names = {name for its in set(behind.values()) for name in decode(its, list[str])}
            more = f", and its last changes of {_listed(names)}" if names else ""
            self._note(
                f"the fault came after the backward pass of step {step - 1}, so rank "
                f"{_listed(behind)} did not run the rest of this step. It has the model, the "
                f"optimizers, the schedulers and the large values of another rank{more}. This is "
                "exact if all ranks write the same in this step. If such code must run, pass it "
                "to job.every()"
            )

    def _lacking_in(self, values: Values) -> Values:
        """Return a mark for each field of the objects that only some ranks have, and of which these
        values have nothing. Such an object begins again."""
        lacking = set(self.of_some).difference(map(object_of, values))
        return {key: b"" for key in self._first if object_of(key) in lacking}

    def _name_the_lost(self, step: int, own: RankRecord, is_of_other: bool) -> None:
        """Name the values that a rank cannot get back, although it has a record.

        Args:
            is_of_other: the large fields come from another rank.
        """
        large = [key for key in self._differing if is_of_other and own.values.get(key) == b""]
        if lost := [*self._lacking_in(own.values), *large]:
            self._note(
                f"rank {self._rank}: nobody holds its own {_listed(lost)} at step {step}. These "
                "values begin again, or are those of another rank"
            )

    def settle(self, group: Any) -> bytes:
        """Compare the restored values, and name those that do not continue as they would have
        without the fault. Collective.

        Only now is the restored record kept as this rank's own. Before, it may have values of the
        reference that turn out to differ between the ranks.

        Returns:
            This record.
        """
        (step, own, reference), known = self._restored, self._differing
        if own is None:
            summary = _Summary(None, known, None)
        elif own.is_complete:
            values = _without_buffers(own.values)
            summary = _Summary({key: zlib.crc32(its) for key, its in values.items()}, known)
        else:  # a value that changed late in the step before may have done so on this rank alone
            summary = _Summary(None, known, frozenset({*reference.earlier, *own.earlier}))
        summary = replace(summary, unrestored=self._find_unrestored(step, self._committed))
        has_news = self._committed.values or known or own is None or summary.unrestored
        summaries = self._exchange(summary if has_news else None, group)
        if self._differing != known and summary.checksums is None:
            record = self._choose()
            new = self._differing - known
            first = _without_buffers({key: self._first.get(key, b"") for key in new})
            self._take(replace(record, values=record.values | first) if own is None else record)
        self._store(step, self._committed)
        self._forget_other_steps(step)
        self.borrowed.clear()
        if self._rank == 0 and step:
            self._name_unrestored({k: v for one in summaries for k, v in one.unrestored.items()})
            self._name_the_others(step, summaries, reference.layout != self._layout)
        return self.by_step[step]

    def _choose(self) -> RankRecord:
        """Return the record with which this rank continues."""
        _, own, reference = self._restored
        reference = replace(reference, part_sums={})
        if own is not None:
            if (own.num_sections, own.layout) != (reference.num_sections, self._layout):
                own = replace(own, part_sums={})
            # The record of a section may be lost, but all ranks must agree on the version.
            record = replace(own, num_sections=reference.num_sections)
            record = record if own.is_complete else _caught_up(own, reference, self._differing)
            return replace(record, values=old_values_in(reference.values) | record.values)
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
        self.epoch_start, self._within_step = record.epoch_start, []
        self.of_loaders = record.of_loaders
        self._committed = replace(
            record,
            generators=self._read_generators(),
            layout=self._layout,
            differing=self._differing,
            rank=self._rank,
            generation=self._generation,
            digests=record.digests if record.layout == self._layout else (),
        )

    def _restore_generators(self, generators: Generators, rank: int, step: int) -> None:
        if self._random is not None and any(generators):
            self._random.write(generators)
        elif self._random is not None and step:
            seed_all(rank, step)
            _, own, reference = self._restored
            if own is not None or reference.layout != self._layout:  # else see `_name_the_gone`
                self._note(
                    f"rank {rank}: nobody holds its random number generators at step {step}; "
                    "they are seeded from rank and step"
                )

    def _name_the_others(self, step: int, summaries: list[_Summary], is_resized: bool) -> None:
        """Name the values that do not continue as they would have without the fault."""
        gone = [rank for rank, its in enumerate(summaries) if its.late is None]
        differing = [key for key in self._differing if not key.startswith(PREFIX)]
        if is_resized and (of_all := [k for k in differing if object_of(k) not in self.of_some]):
            self._note(
                "the number of ranks has changed, and these values differ between the ranks: "
                f"{_listed(of_all)}. Each rank continues with the values of one old rank, "
                "and a further rank begins again. So a sum over all ranks may be wrong"
            )
        elif gone and not is_resized:
            self._name_the_gone(step, gone, differing)
        lacking = [self._differing.intersection(its.late or ()) for its in summaries]
        if behind := {rank: names for rank, names in enumerate(lacking) if names}:
            self._note(
                f"rank {_listed(behind)} was interrupted in step {step - 1}, which other ranks "
                "have completed. The model is correct, but these values of this rank may lack the "
                f"end of this step: {_listed(frozenset().union(*behind.values()))}"
            )

    def _name_the_gone(self, step: int, ranks: list[int], differing: list[str]) -> None:
        """Say in one line that these ranks have lost their records, if this has any effect."""
        effects = []
        if self._random is not None:
            effects.append(
                "Now nobody holds its random number generators, so they are seeded from rank and "
                "step, and the job may end with other bits"
            )
        if differing:
            effects.append(
                "These values differ between the ranks, so they begin again there: "
                + _listed(differing)
            )
        if effects:
            cause = f"the state of rank {_listed(ranks)} is gone: no node has it at step {step}"
            self._note(". ".join([cause, *effects]))

    # ------------------------------------------------------------ code that runs again

    def rewind_generators(self) -> None:
        """Set the generators to the committed step."""
        if self._random is not None:
            self._random.write(self._committed.generators)

    def rewind_buffers(self) -> None:
        """Give the modules the buffers of this rank's committed record."""
        for name, buffers in self._buffers().items():
            own = _fields_in(self._committed.values, name)
            buffers.write({field: load(data) for field, data in own.items()})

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
        for step in sorted({*self.by_step, *in_memory}, reverse=True):
            # No rank has ended fewer sections than the last two of this one.
            newest = sorted(self._by_sections(step).items())[-2:]
            needed = {number: data for number, data in newest if (step, number) > on_disk}
            if not self.withholds(step) and not self._leave(disk, directory, step, needed):
                return

    def leave_in_background(self, disk: Any, directory: str, step: int) -> None:
        """Write the record of one step to disk. The training does not wait for the storage."""
        self.look()
        arguments = (disk, directory, step, {self.num_sections: self.by_step[step]})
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


def _changes_since(
    records: list[RankRecord], generators: Generators, values: Values
) -> dict[str, list[int]]:
    """Return `RankRecord.earlier` for the end of a step, within which these records were made."""
    before = [its.values for its in records]
    if any(its.generators != generators for its in records):  # few steps draw so late
        values = _all_values(generators, values)
        before = [_all_values(its.generators, its.values) for its in records]
    changed = {key for its in before for key, _ in its.items() ^ values.items()}
    return {key: [zlib.crc32(its.get(key, b"")) for its in before] for key in changed}


def _diverged(record: RankRecord, reference: RankRecord) -> set[str]:
    """Return the values that the reference has changed late in the step, and that a rank that is
    behind did not have in common with it before."""
    own = _all_values(record.generators, record.values)
    earlier = {} if record.is_complete else reference.earlier
    return {key for key, its in earlier.items() if zlib.crc32(own.get(key, b"")) not in its}


def _in_common(record: RankRecord, reference: RankRecord, differing: frozenset[str]) -> set[str]:
    """Return the values that a rank that is behind takes from the reference."""
    return reference.earlier.keys() - differing - _diverged(record, reference)


def _caught_up(record: RankRecord, reference: RankRecord, differing: frozenset[str]) -> RankRecord:
    """Return the record of a rank that is behind, with what it would have computed in the rest of
    the step, as far as this is known."""
    own = _all_values(record.generators, record.values)
    theirs = _all_values(reference.generators, reference.values)
    for key in _in_common(record, reference, differing):
        own.pop(key, None)
        own.update({key: theirs[key]} if key in theirs else {})
    generators = Generators(*map(own.pop, _GENERATOR_KEYS))
    early = {"epoch_start": record.epoch_start, "of_loaders": record.of_loaders}
    return replace(reference, generators=generators, values=own, **early)


_GENERATOR_KEYS = tuple(f".{name}" for name in Generators._fields)


def _all_values(generators: Generators, values: Values) -> Values:
    return dict(zip(_GENERATOR_KEYS, generators, strict=True), **values)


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
    names = [str(item).partition(" #")[0] for item in sorted(items)]  # see `ModuleBuffers`
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(names[:MAX_NAMED]) + more
