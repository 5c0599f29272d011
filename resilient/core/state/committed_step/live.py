"""Keeps the last committed step of the objects with which the script trains.

The tensor state (parameters and optimizer state) is kept by reference; see committed.py. Its only
copy is the memory checkpoint, except with `keeps_copy`. The metadata, such as buffers, schedulers
and the position in the data, is copied at each commit. The small state that may differ between the
ranks is kept for each rank; see rank_state.py.

While the host does not know the verdict of a step, the commit before stays, too; see `settle`.
"""

import dataclasses
from collections.abc import Callable, Mapping, Sequence, Set
from contextlib import nullcontext, suppress
from functools import cache
from itertools import compress
from operator import is_
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from msgspec import structs
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef

from resilient.core import on_demand
from resilient.core.protocol.model import ResumeKind, SourceName, StateCopy
from resilient.core.state.committed import PARAMETERS, CommittedState, KnownWrites
from resilient.core.state.committed_step.context import RankContext
from resilient.core.state.committed_step.late_writes import LateWrites
from resilient.core.state.copies.frozen import FrozenParameters
from resilient.core.state.encoding import contents_of, encode
from resilient.core.state.fingerprint import checksum, digest_of, hash_of
from resilient.core.state.manifest import Entry, Manifest, Metadata, Placement
from resilient.core.state.objects.optimizers import undivided_values
from resilient.core.state.objects.registry import ProtectedObjects
from resilient.core.state.objects.shard import derived_checksums
from resilient.core.state.owners import object_of
from resilient.core.state.parts import Hashes, Part, as_part, in_component
from resilient.core.state.small_state.rank_state import RankSnapshot, RankState, is_comparison_due
from resilient.core.state.small_state.record import RankRecord, StateDigest, num_sections_in
from resilient.core.state.snapshot import KINDS, BufferCopies, StateSnapshot, Tensors, local_of
from resilient.core.state.verdict import Verdict
from resilient.core.state.watch import WriteWatch
from resilient.core.torch_private.tensors import (
    is_dtensor,
    local_tensor,
    plain_storage,
    scale_of,
    version_of,
)
from resilient.errors import CheckpointMissing, ConfigError

if TYPE_CHECKING:
    from resilient.core.state.committed_step import names as export_names
    from resilient.core.state.moving import shard_checks
else:
    shard_checks = on_demand.module("resilient.core.state.moving.shard_checks")
    export_names = on_demand.module("resilient.core.state.committed_step.names")

FIRST_STEPS = 2
"""For this number of steps, the runtime looks closely at what a script does. Optimizers and lazy
modules create their tensors in these steps."""


class _OpenStep(NamedTuple):
    """A step that has begun to change the state, and whose verdict the host has not read.

    Attributes:
        before: the commit to which a bad verdict returns. None: no gate has protected it.
    """

    verdict: Verdict
    before: CommittedState | None


class LiveState:
    """The protected objects, and their state at the last commit.

    Attributes:
        committed: the last committed step, which is kept between two generations, or None.
        placements: the placement of each shard with which this process has trained last. The main
            shard comes first.
        rank_state, records, fields: the small state of this rank, and two of its parts.
        registry: the objects of the current generation. It is None between two generations.
        num_commits: in the current generation.
        is_behind: the script has made steps since `committed`, which were only counted.
        withheld_step: the step whose update the gate has withheld in the last generation, or -1.
    """

    def __init__(self, context: RankContext, rank_state: RankState) -> None:
        self._context = context
        self.committed: CommittedState | None = None
        self.placements: tuple[Placement, ...] = (Placement(),)
        self.rank_state = rank_state
        self.records, self.fields = rank_state.records, rank_state.fields
        self.known_writes = KnownWrites()
        self.frozen = FrozenParameters()
        self._names = Manifest()  # with only the further names of the tensors
        self._tests: dict[int, tuple[Placement, object, Callable[[str], bool]]] = {}  # by shard
        self._copies = BufferCopies(), BufferCopies()  # of buffers and of large fields
        # The current generation.
        self.registry: ProtectedObjects | None = None
        self.num_commits, self.withheld_step, self.is_behind = 0, -1, False
        self._open: _OpenStep | None = None
        self._gate: Verdict | None = None  # of the newest update that had one
        self._late_writes: LateWrites | None = None
        self._num_stepped = 0  # optimizer steps since the last commit
        self._scalers_seen: list[Any] = []
        self._states: Tensors = {}  # of all optimizers
        self._state_sources: list[Tensors] = []  # of each optimizer
        self._entries: Mapping[str, Entry] = {}

    def adopt(
        self,
        registry: ProtectedObjects,
        placements: tuple[Placement, ...],
        step: int,
        hashes: Hashes,
    ) -> None:
        """Begin to keep the objects, which now have the state of the resume point.

        Args:
            hashes: see `Part`. The next look then also shows whether the restore was faithful.
        """
        self.registry, self.placements, self.num_commits = registry, placements, 0
        self._open, self.withheld_step = None, -1
        self._late_writes = LateWrites(registry, self.known_writes)
        self._keep_names()
        registry.begin_scales()
        if registry.parameters and not registry.hooked:
            self.known_writes.learn(early=PARAMETERS)  # no hook shows the steps
        # If such a look has failed before, a hook of the script may write while it is restored.
        hashes = {} if self.known_writes.before_batches else hashes
        self._record(step, self.rank_state.read_restored(), hashes)

    def release(self) -> None:
        """Forget the objects, but keep the committed step."""
        self.registry, self._states, self._state_sources = None, {}, []
        self._late_writes, self.is_behind = None, False

    # ------------------------------------------------------------ the committed step

    @property
    def placement(self) -> Placement:
        """The placement of the main shard, which also has all facts about the whole state."""
        return self.placements[0]

    @property
    def keeps_copy(self) -> bool:
        """Whether each commit copies the tensor state to host memory, because the script changes it
        all through a step."""
        return self._context.local_group is not None

    def has_step(self, step: int) -> bool:
        """Return whether this process has a step, as far as is known without `look`."""
        committed = self.committed
        return committed is not None and committed.step == step and not committed.is_dirty

    def look(self) -> bool:
        """Return whether the committed step is intact; see `CommittedState.look`."""
        return self.committed is not None and self.committed.look()

    def snapshot(self, step: int) -> StateSnapshot:
        """Return the state of a step by reference.

        Raises:
            CheckpointMissing: this process does not have it.
        """
        if self.is_provisional:
            self._context.settle()  # each checkpoint and each transfer takes its state from here
        if self.committed is None or not self.has_step(step):
            raise CheckpointMissing(
                f"rank {self._context.rank} does not have the state of step {step}", step=step
            )
        return self.committed.snapshot

    def part_of(self, snapshot: StateSnapshot, shard: int) -> Part:
        """Return one of the shards in a snapshot of this process as a part."""
        manifest = self.manifest_of(shard)
        part = as_part(self.share_of(snapshot, shard), manifest)
        if manifest.placement.is_main:
            return part.of_component()
        # The values of the other objects stay, because a `CopyCheck` may need them.
        own = part.of_component()
        return own._replace(metadata=structs.replace(own.metadata, objects=part.metadata.objects))

    def share_of(self, snapshot: StateSnapshot, shard: int) -> StateSnapshot:
        """Return a snapshot of this process with only the tensors of one of its shards."""
        if len(self.placements) == 1:
            return snapshot
        placement, known = self.manifest_of(shard).placement, self._tests.get(shard)
        if known is None or known[0] is not placement or known[1] is not snapshot.entries:
            # This may run in each step, so no Python code runs for a name that was seen before.
            test = in_component(placement, snapshot.entries)
            cached = cache(test)
            known = self._tests[shard] = placement, snapshot.entries, cached
        tensors: dict[str, Any] = {}
        for kind in KINDS:
            of_kind = snapshot.of_kind(kind)
            tensors[kind] = dict(compress(of_kind.items(), map(known[2], of_kind)))
        return dataclasses.replace(snapshot, **tensors)

    def manifest_of(self, shard: int) -> Manifest:
        """Return the manifest of a shard of this process, without the step and the entries."""
        placement = next(placement for placement in self.placements if placement.shard == shard)
        return structs.replace(self._names, placement=placement)

    def labels_of(self, snapshot: StateSnapshot, source: SourceName) -> dict[int, StateCopy]:
        """Return the label of each shard in a snapshot of this process."""
        version = snapshot.step, source, num_sections_in(snapshot.metadata)
        return {placement.shard: placement.state_copy(*version) for placement in self.placements}

    def part_to_store(self, step: int, shard: int) -> Part:
        """Return a shard for a checkpoint, which keeps the frozen parameters apart.

        Raises:
            CheckpointMissing: this process does not have the step.
        """
        return self.frozen.identify(self.part_of(self.snapshot(step), shard))

    def tensors(self) -> Tensors:
        """Return the parameters and the optimizer state with which the script trains."""
        return {} if self.committed is None else self.committed.tensors()

    def common_tensors(self) -> Tensors:
        """Return the `tensors` that all ranks have. The attributes of optimizers are left out,
        because they may be scratch memory."""
        entries, owners = self._entries, self.placement.owners
        return {
            key: tensor
            for key, tensor in self.tensors().items()
            if object_of(key) not in owners and not (key in entries and entries[key].is_attribute)
        }

    def keeps(self, tensors: Sequence[Tensor]) -> list[bool]:
        """Return for each tensor whether it shares its storage with the committed tensor state."""
        state = self.committed.tensors().values() if self.committed else ()
        kept = {plain_storage(local_tensor(tensor)) for tensor in state}
        return [plain_storage(local_tensor(tensor)) in kept for tensor in tensors]

    def committed_parameters(self) -> dict[Tensor, Tensor]:
        """Return for each parameter its values at the last commit. This needs `keeps_copy`."""
        assert self.registry is not None and self.committed is not None
        copies = self.committed.snapshot.parameters
        return {param: copies[key] for key, param in self.registry.parameters.items()}

    def is_untouched(self) -> bool:
        """Return whether the parameters still have the restored values."""
        if self.keeps_copy:
            pairs = self.committed_parameters().items()
            return all(checksum(param) == checksum(copy) for param, copy in pairs)
        committed = self.committed
        return committed is None or not committed.watch.written(committed.tensors(PARAMETERS))

    def distrust(self, storages: Set[StorageWeakRef]) -> None:
        """Give up the state if it has one of these storages, which an aborted collective may have
        written."""
        if self.committed is not None and storages:
            tensors = map(local_of, self.committed.tensors().values())
            self.committed.is_dirty |= any(
                StorageWeakRef(t.untyped_storage()) in storages for t in tensors
            )

    # ------------------------------------------------------------ the provisional commit

    @property
    def may_gate(self) -> bool:
        """Whether the step in progress may go on before its verdict, if its optimizers are gated.

        This predicts that nothing else writes to the tensor state. If that is wrong, a fault needs
        a checkpoint. Steps whose numbers the job reads anyway wait for their verdicts.
        """
        context, committed, late_writes = self._context, self.committed, self._late_writes
        if committed is None or late_writes is None or self.num_commits < FIRST_STEPS:
            return False
        if (
            late_writes.are_possible_in(committed.step)
            or self.known_writes.early
            or self.keeps_copy
        ):
            return False
        waits = any(other.waits_for_verdict(committed.step) for other in context.extensions.each)
        if waits or not context.may_publish(committed.step):
            return False
        return context.memory_checkpoints is not None and context.memory_checkpoints.has_checkpoint

    @property
    def is_provisional(self) -> bool:
        """Whether `committed` depends on a verdict that `settle` has not read."""
        return self._open is not None and self._open.before is not self.committed

    def settle(self) -> None:
        """Wait for the verdict of the newest step, and take the step back if it is bad.

        The commit before then counts again, also if the step has not come to its own commit. The
        next `look` shows whether only gated optimizers have written since then.
        """
        if (step := self._open) is None:
            return
        is_good, self._open = step.verdict.wait(), None
        if is_good or self.committed is None:
            return
        self.committed.is_dirty = True
        # A later vote may have failed after the gate has let the update pass.
        if step.before is not None and self._gate is not None and not self._gate.wait():
            self.committed, self.withheld_step = step.before, step.before.step + 1
            self.committed.is_dirty = False

    # ------------------------------------------------------------ the step in progress

    @property
    def stepped(self) -> bool:
        """Whether an optimizer has stepped since the last commit, or a gradient scaler has skipped
        its step. With `keeps_copy`, this does not matter, and is always False."""
        return not self.keeps_copy and (self._num_stepped > 0 or self._scalers_moved())

    def has_gradients(self) -> bool:
        """Return whether a parameter of an optimizer has a gradient."""
        optimizers = self.registry.optimizers if self.registry is not None else ()
        return any(param.grad is not None for entry in optimizers for param in entry.params)

    def begin_change(self) -> None:
        """Note that the tensor state is about to change."""
        context = self._context
        if self.is_behind:
            return
        if self.is_provisional:  # usually, the vote of this step has done this
            context.settle()
        if self._late_writes is not None:
            self._late_writes.end()
        context.wait_for_copies()
        committed = self.committed
        if committed is None or committed.is_dirty or self.keeps_copy:
            return
        looks = self._looks_for_early_writes(committed)
        if self._late_writes is not None:
            self._late_writes.looks_closely = looks
            self._late_writes.look(committed, is_first=self.num_commits < FIRST_STEPS)
        if looks and not committed.look():
            self.known_writes.learn(early=PARAMETERS)
            if context.rank == 0:  # the other ranks run the same script
                context.note(
                    "parameters are changed before optimizer.step(), so a fault after this change "
                    "repeats the steps since the latest memory checkpoint"
                )
        elif context.verdict is not None:
            self._open, self._gate = _OpenStep(context.verdict, committed), context.verdict
        committed.is_dirty = True

    def _looks_for_early_writes(self, committed: CommittedState) -> bool:
        """Return whether to find out if this step has changed the state before its optimizer.

        This only serves `KnownWrites`, and reads the state once more. So it happens in the first
        steps of a job, and then in fewer and fewer steps. A recovery from memory knows the result.
        """
        if self.known_writes.early or committed.has_marks:
            return False
        resumed, step = self._context.resume_point, committed.step
        first_step = 0 if resumed.kind is ResumeKind.MEMORY else resumed.step
        return step - first_step < FIRST_STEPS or (step > resumed.step and is_comparison_due(step))

    def count_step(self, *_: Any) -> None:
        """Note that an optimizer has stepped. This is its hook."""
        self._num_stepped += 1
        if self._late_writes is not None and not self.is_behind:
            self._late_writes.begin()

    def pass_step(self) -> None:
        """End a step without a commit. `begin_change` must have preceded this."""
        self.is_behind, self._num_stepped = True, 0
        self.accept_scalers()

    def _scalers_moved(self) -> bool:
        """Return whether a gradient scaler was updated since the last commit."""
        registry = self.registry
        if registry is None or not registry.scalers:
            return False
        marks = _scaler_marks(registry)
        return any(
            now != seen and (seen is not None or now[1] > 0)
            for now, seen in zip(marks, self._scalers_seen, strict=True)
        )

    def accept_scalers(self) -> None:
        """Let the changes of the gradient scalers so far not count as a step."""
        assert self.registry is not None
        self._scalers_seen = _scaler_marks(self.registry)

    # ------------------------------------------------------------ reading the objects

    def commit(self, step: int, *, is_last: bool) -> StateSnapshot:
        """Record the current state as that of `step` committed steps, and return it.

        Args:
            is_last: the train function has returned.
        """
        assert self.registry is not None
        if self.num_commits < FIRST_STEPS or self.registry.is_outdated():
            self._context.settle()  # the commit before has other names
            # A script may merge its adapters after the training, or assign its best weights.
            with suppress(ConfigError) if is_last else nullcontext():
                self._look_again()
        self.num_commits += 1
        if (verdict := self._context.verdict) is not None:
            self._open = _OpenStep(verdict, self._open.before if self._open else None)
        of_rank = self.rank_state.read(0, step=step)
        state = self._record(step, of_rank)
        self.store_record(step, self.add_digest(state, of_rank))
        return state.snapshot

    def store_record(self, step: int, record: RankRecord) -> None:
        self.records.store(self.placement.state_copy(step, "memory", record.num_sections), record)

    @property
    def takes_digests(self) -> bool:
        """Whether the job has replicas, and nothing else looks after their differences."""
        has_replicas = self.placement.main.num_shards < self._context.world_size
        return has_replicas and not (self.keeps_copy or self._context.has_own_comparison)

    def add_digest(self, state: CommittedState, of_rank: RankSnapshot) -> RankRecord:
        """Put a digest of the state that replicas share into its record, and return this record.

        See replicas.py. The state must have come from `read` just now.
        """
        snapshot = state.snapshot
        record, metadata = of_rank.record, snapshot.metadata
        if not self.takes_digests:
            return record
        owned = self.placement.owned_names
        large = self.fields.large_buffers(owned)
        large |= {key: one for key, one in of_rank.tensors.items() if object_of(key) not in owned}
        fields = {key: one for key, one in metadata.fields.items() if object_of(key) not in owned}
        optimizers = sorted(metadata.optimizers.items())
        groups = [group.hyperparameters for _, saved in optimizers for group in saved.groups]
        names = {*self.registry.schedulers, *self.registry.declared} if self.registry else set()
        objects = [metadata.objects[name] for name in sorted(names)]
        large |= {key: copy for key, copy in snapshot.others.items() if object_of(key) in names}
        # A rank that only looks at `optimizer.state[parameter]` gets an empty dict there.
        states = [
            item for _, saved in optimizers for item in sorted(saved.state.items()) if item[1]
        ]
        states += sorted(undivided_values(metadata).items())
        values = encode([fields, groups, objects, states])
        sums = [*state.watch.digests(owned), *(WriteWatch(large).digests() if large else ())]
        digest = digest_of(b"".join([hash_of(values), *contents_of(sums)]))
        digests = (StateDigest(snapshot.step, record.num_sections, digest),)
        record = structs.replace(record, digests=digests)
        snapshot.metadata = structs.replace(metadata, record=encode(record))
        return record

    def follow_modules(self) -> None:
        """Find the parts of the modules that the script has replaced since the last commit."""
        if self.registry is not None and self.registry.has_new_parts():
            with suppress(ConfigError):  # the next commit refuses this, if the training goes on
                self._look_again()

    def _look_again(self) -> None:
        """Also protect the parts and the parameter groups that were created after `protect()`.

        Raises:
            ConfigError: the script has made a change that a restore could not repeat.
        """
        assert self.registry is not None
        old = self.registry
        fresh = ProtectedObjects(
            old.objects, sharded=old.is_sharded, of_some=old.of_some, before=old
        )
        fresh.check_same_parameters(old)
        fresh.check_sharded_buffers(old)
        if (
            old.is_outdated()
            or fresh.parameters.keys() != old.parameters.keys()
            or fresh.read_buffers().keys() != old.read_buffers().keys()
        ):
            self.registry, self._late_writes = fresh, LateWrites(fresh, self.known_writes)
            self.fields.follow_modules(fresh.replicated())
            self._keep_names()

    def _keep_names(self) -> None:
        """Keep the names that a manifest contains, because a part outlives the objects."""
        assert self.registry is not None
        self._names = Manifest(aliases=self.registry.aliases, ranges=self.registry.ranges)
        if self._context.stores_checkpoints:
            self._names = export_names.for_export(
                self._names, self.registry, self._context.find_models
            )

    def _record(
        self, step: int, of_rank: RankSnapshot, hashes: Hashes | None = None
    ) -> CommittedState:
        """Record the current state as that of a step, and return it. See `read`."""
        assert self.registry is not None
        self.committed = self.read(step, of_rank, hashes=hashes)
        self._num_stepped, self._scalers_seen = 0, _scaler_marks(self.registry)
        self.is_behind = False
        if self._context.page is not None:
            shards = [placement.shard for placement in self.placements]
            self._context.page.set_shards(shards, self.placement.num_shards)
        return self.committed

    def read(
        self,
        step: int,
        of_rank: RankSnapshot,
        *,
        is_apart: bool = False,
        hashes: Hashes | None = None,
    ) -> CommittedState:
        """Return the current state as that of a step.

        Args:
            of_rank: the result of `RankState.read`.
            is_apart: the state of the last commit must stay valid, so its memory is not used.
            hashes: see `WriteWatch`.
        """
        registry = self.registry
        assert registry is not None
        (objects, others), fields = registry.read_objects(), of_rank.tensors
        optimizers = {entry.name: entry.state_dict() for entry in registry.optimizers}
        metadata = Metadata(
            objects, optimizers, encode(of_rank.record), of_rank.fields, registry.made_as
        )
        states = self._all_states(registry)
        of_buffers, of_fields = self._copies
        buffers = of_buffers.take(registry.read_buffers(), is_apart=is_apart)
        if sharded := {key: tensor for key, tensor in fields.items() if is_dtensor(tensor)}:
            shard_checks.check_others(sharded)
        others |= of_fields.take(fields, is_apart=is_apart)
        others |= derived_checksums(registry.shards)
        parameters = registry.parameters
        if self.keeps_copy:
            old = {} if is_apart else self.tensors()
            parameters, states = host_copies(parameters, old), host_copies(states, old)
        tensors = parameters, buffers, states, others
        snapshot = StateSnapshot(step, metadata, *tensors, self._entries)
        return CommittedState(snapshot, WriteWatch(parameters | states, hashes=hashes))

    def _all_states(self, registry: ProtectedObjects) -> Tensors:
        """Return the state that the optimizers have read last, and update the entries."""
        # An optimizer replaces its dictionary if it has changed. Compare with those of the last
        # call, because other callers may have read the optimizer in between.
        sources = [entry.tensors() for entry in registry.optimizers]
        if not self._state_sources or not all(map(is_, sources, self._state_sources)):
            self._states = {key: t for source in sources for key, t in source.items()}
            self._state_sources, self._entries = sources, registry.all_entries()
        return self._states


def host_copies(tensors: Tensors, old: Tensors) -> Tensors:
    """Return copies in host memory. They use the memory of the old copies, if it fits."""
    copies = {}
    for key, tensor in tensors.items():
        copy = old.get(key)
        if copy is None or (copy.shape, copy.dtype) != (tensor.shape, tensor.dtype):
            copy = torch.empty_like(tensor, device="cpu")
        copies[key] = copy.copy_(tensor.detach())
    return copies


def _scaler_marks(registry: ProtectedObjects) -> list[Any]:
    """Return the identity and the version of each scale, which `scaler.update()` changes. None: the
    scaler has no scale yet."""
    scales = [scale_of(scaler) for scaler in registry.scalers]
    return [None if scale is None else (id(scale), version_of(scale)) for scale in scales]
