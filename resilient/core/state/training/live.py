"""Reads the state of the objects with which the script trains, for a checkpoint.

The tensor state (parameters and optimizer state) is read by reference; see checkpoint_state.py. The
metadata, such as buffers, schedulers and the position in the data, is copied. The small state that
may differ between the ranks is read for each rank; see rank_state.py.
"""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import cache
from itertools import compress
from operator import is_
from typing import TYPE_CHECKING, Any

import torch
from msgspec import structs
from torch import Tensor

from resilient.core import on_demand
from resilient.core.protocol.model import ResumeKind, SourceName, StateCopy
from resilient.core.state.checkpoint_state import PARAMETERS, CheckpointState, KnownWrites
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
from resilient.core.state.small_state.record import (
    StateDigest,
    num_sections_in,
    record_of,
)
from resilient.core.state.snapshot import KINDS, BufferCopies, StateSnapshot, Tensors
from resilient.core.state.training.context import RankContext
from resilient.core.state.watch import WriteWatch
from resilient.core.torch_private.tensors import (
    is_dtensor,
    local_tensor,
    plain_storage,
    scale_of,
    version_of,
)
from resilient.errors import ConfigError

if TYPE_CHECKING:
    from resilient.core.state.moving import shard_checks
    from resilient.core.state.training import names as export_names
else:
    shard_checks = on_demand.module("resilient.core.state.moving.shard_checks")
    export_names = on_demand.module("resilient.core.state.training.names")

FIRST_STEPS = 2
"""For this number of steps, the runtime looks closely at what a script does. Optimizers and lazy
modules create their tensors in these steps."""


class LiveState:
    """The protected objects, and their state at the newest checkpoint.

    Attributes:
        checkpoint: that state, which is kept between two generations, or None.
        placements: the placement of each shard with which this process has trained last. The main
            shard comes first.
        rank_state, records, fields: the small state of this rank, and two of its parts.
        registry: the objects of the current generation. It is None between two generations.
        step, num_sections: the version of the state that the objects have; see `Version`.
        num_steps: the steps that have ended in the current generation.
        has_read: the state was read since the restore.
        is_copied: the ranks have begun a memory checkpoint of `checkpoint`.
    """

    def __init__(self, context: RankContext, rank_state: RankState) -> None:
        self._context = context
        self.checkpoint: CheckpointState | None = None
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
        self.step = self.num_sections = self.num_steps = 0
        self.has_read = self.is_copied = False
        self._num_stepped = 0  # optimizer steps in the step in progress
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
            hashes: see `Part`. The next `verify` then also shows whether the restore was faithful.
        """
        self.registry, self.placements, self.step, self.num_steps = registry, placements, step, 0
        self._keep_names()
        registry.begin_scales()
        if registry.parameters and not registry.hooked:
            self.known_writes.learn(early=PARAMETERS)  # no hook shows the steps
        # If such a check has failed before, a hook of the script may write while it is restored.
        hashes = {} if self.known_writes.before_batches else hashes
        of_rank = self.rank_state.read_restored()
        self.checkpoint = self.read(of_rank, hashes=hashes)
        self.checkpoint.is_confirmed, self.num_sections = True, of_rank.record.num_sections
        self.has_read = self.is_copied = False
        self._num_stepped = 0
        self.accept_scalers()
        self.show_shards()

    def show_shards(self) -> None:
        """Tell the agent which shards this rank has."""
        if self._context.page is not None:
            shards = [placement.shard for placement in self.placements]
            self._context.page.set_shards(shards, self.placement.num_shards)

    def release(self) -> None:
        """Forget the objects, but keep the checkpoint."""
        self.registry, self._states, self._state_sources = None, {}, []

    # ------------------------------------------------------------ the checkpoint

    @property
    def placement(self) -> Placement:
        """The placement of the main shard, which also has all facts about the whole state."""
        return self.placements[0]

    @property
    def keeps_copy(self) -> bool:
        """Whether each read copies the tensor state to host memory, because the script changes it
        all through a step."""
        return self._context.local_group is not None

    def has_step(self, step: int) -> bool:
        """Return whether this process has a step, as far as is known without `verify`."""
        checkpoint = self.checkpoint
        return checkpoint is not None and checkpoint.step == step and not checkpoint.is_dirty

    def verify(self) -> bool:
        """Return whether the checkpoint is intact; see `CheckpointState.verify`."""
        return self.checkpoint is not None and self.checkpoint.verify()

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
            # No Python code runs for a name that was seen before.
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

    def part_to_store(self, shard: int) -> Part:
        """Return a shard for a checkpoint, which keeps the frozen parameters apart."""
        assert self.checkpoint is not None
        return self.frozen.identify(self.part_of(self.checkpoint.snapshot, shard))

    def tensors(self) -> Tensors:
        """Return the parameters and the optimizer state with which the script trains."""
        return {} if self.checkpoint is None else self.checkpoint.tensors()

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
        """Return for each tensor whether it shares its storage with the checkpoint."""
        state = self.checkpoint.tensors().values() if self.checkpoint else ()
        kept = {plain_storage(local_tensor(tensor)) for tensor in state}
        return [plain_storage(local_tensor(tensor)) in kept for tensor in tensors]

    def checkpoint_parameters(self) -> dict[Tensor, Tensor]:
        """Return for each parameter its values at the last checkpoint. This needs `keeps_copy`."""
        assert self.registry is not None and self.checkpoint is not None
        copies = self.checkpoint.snapshot.parameters
        return {param: copies[key] for key, param in self.registry.parameters.items()}

    def is_untouched(self) -> bool:
        """Return whether the parameters still have the restored values."""
        if self.keeps_copy:
            pairs = self.checkpoint_parameters().items()
            return all(checksum(param) == checksum(copy) for param, copy in pairs)
        checkpoint = self.checkpoint
        return checkpoint is None or not checkpoint.watch.written(checkpoint.tensors(PARAMETERS))

    # ------------------------------------------------------------ the step in progress

    @property
    def stepped(self) -> bool:
        """Whether an optimizer has stepped in the step in progress, or a gradient scaler has
        skipped it. With `keeps_copy`, this does not matter, and is always False."""
        return not self.keeps_copy and (self._num_stepped > 0 or self._scalers_moved())

    def has_gradients(self) -> bool:
        """Return whether a parameter of an optimizer has a gradient."""
        optimizers = self.registry.optimizers if self.registry is not None else ()
        return any(param.grad is not None for entry in optimizers for param in entry.params)

    @property
    def lasts_until_optimizer(self) -> bool:
        """Whether the script is known to write to the tensor state only with its optimizers."""
        return self.keeps_copy or not self.known_writes.early

    def begin_change(self) -> None:
        """Note that the tensor state is about to change."""
        checkpoint = self.checkpoint
        if checkpoint is None or checkpoint.is_dirty:
            return
        self._context.wait_for_copies()
        if self.keeps_copy:
            return
        if self._may_learn_early_writes(checkpoint) and not checkpoint.verify():
            self.known_writes.learn(early=PARAMETERS)
        checkpoint.is_dirty = True

    def _may_learn_early_writes(self, checkpoint: CheckpointState) -> bool:
        """Return whether to find out if this step has changed the state before its optimizer.

        This only serves `KnownWrites`, and reads the state once more. So it happens in the first
        steps of a job, and then in fewer and fewer steps. A recovery from memory knows the result.
        """
        if self.known_writes.early or checkpoint.has_marks:
            return False
        resumed, step = self._context.resume_point, checkpoint.step
        first_step = 0 if resumed.kind is ResumeKind.MEMORY else resumed.step
        return step - first_step < FIRST_STEPS or (step > resumed.step and is_comparison_due(step))

    def note_update(self, *_: Any) -> None:
        """Note that an optimizer has stepped. This is its hook."""
        self._num_stepped += 1

    def count_step(self, step: int) -> None:
        """Note that this step has ended. `begin_change` must have preceded this."""
        self.step, self.num_sections, self._num_stepped = step, 0, 0
        self.num_steps += 1
        self.accept_scalers()

    def _scalers_moved(self) -> bool:
        """Return whether a gradient scaler was updated in the step in progress."""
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

    def read_step(self, *, is_last: bool) -> CheckpointState:
        """Return the state of the step that has ended, in the memory of the checkpoint.

        Args:
            is_last: the train function has returned.
        """
        assert self.registry is not None and self.checkpoint is not None
        if not is_last:
            self.registry.check_forms()
        if self.num_steps <= FIRST_STEPS or self.registry.is_outdated():
            # A script may merge its adapters after the training, or assign its best weights.
            with suppress(ConfigError) if is_last else nullcontext():
                self._find_new_parts()
        is_new, self.checkpoint.is_dirty = self.checkpoint.step != self.step, True
        self._context.wait_for_copies()
        of_rank = self.rank_state.read(self.num_sections, step=self.step if is_new else None)
        state = self.read(of_rank)
        self._add_digest(state, of_rank)
        self.has_read, self.is_copied = True, False
        return state

    def store_record(self) -> None:
        """Keep the small state of this rank for the checkpoint, here and on the next node."""
        assert self.checkpoint is not None
        record, step = record_of(self.checkpoint.snapshot.metadata.record), self.checkpoint.step
        self.records.store(self.placement.state_copy(step, "memory", record.num_sections), record)

    @property
    def takes_digests(self) -> bool:
        """Whether the job has replicas, and nothing else looks after their differences."""
        has_replicas = self.placement.main.num_shards < self._context.world_size
        return has_replicas and not (self.keeps_copy or self._context.verify_every)

    def _add_digest(self, state: CheckpointState, of_rank: RankSnapshot) -> None:
        """Put a digest of the state that replicas share into its record; see replicas.py."""
        snapshot = state.snapshot
        record, metadata = of_rank.record, snapshot.metadata
        if not self.takes_digests:
            return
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

    def follow_modules(self) -> None:
        """Find the parts of the modules that the script has replaced since the last read."""
        if self.registry is not None and self.registry.has_new_parts():
            with suppress(ConfigError):  # the next checkpoint refuses this, if the training goes on
                self._find_new_parts()

    def _find_new_parts(self) -> None:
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
            self.registry = fresh
            self.fields.follow_modules(fresh.replicated())
            self._keep_names()

    def _keep_names(self) -> None:
        """Keep the names that a manifest contains, because a part outlives the objects."""
        assert self.registry is not None
        self._names = Manifest(aliases=self.registry.aliases, ranges=self.registry.ranges)
        if self._context.checkpoint_directory:
            self._names = export_names.for_export(
                self._names, self.registry, self._context.find_models
            )

    def read(
        self, of_rank: RankSnapshot, *, is_apart: bool = False, hashes: Hashes | None = None
    ) -> CheckpointState:
        """Return the current state.

        Args:
            of_rank: the result of `RankState.read`.
            is_apart: the checkpoint must stay valid, so its memory is not used.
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
        snapshot = StateSnapshot(self.step, metadata, *tensors, self._entries)
        return CheckpointState(snapshot, WriteWatch(parameters | states, hashes=hashes))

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
