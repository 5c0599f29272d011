"""Loads the resume point into the objects of a new generation.

This module finds what this rank has of the resume point, in memory or on disk. moving/restore.py
then moves the state to the ranks that need it.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from resilient.core import on_demand
from resilient.core.checks import suspicions
from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.protocol.ranks import describe, from_spans
from resilient.core.state.manifest import Placement, StateDivision
from resilient.core.state.moving.restore import OTHER_DIVISION, Holdings, RankOptions, Restoration
from resilient.core.state.moving.transfer import Link
from resilient.core.state.objects.registry import ProtectedObjects
from resilient.core.state.objects.shard import wrongly_derived
from resilient.core.state.owners import Owners, find_owners
from resilient.core.state.parts import Part
from resilient.core.state.small_state.rank_state import RecordsLost
from resilient.core.state.small_state.record import num_sections_in, outline_of
from resilient.core.state.snapshot import StateSnapshot
from resilient.core.state.training.changes import ScriptChanges
from resilient.core.state.training.context import RankContext
from resilient.core.state.training.live import LiveState
from resilient.core.state.training.memory import MemorySaver
from resilient.core.state.training.sources import LoadedParts, Sources, copies_in
from resilient.errors import CheckpointCorrupt, CheckpointError, CheckpointMissing, ConfigError

if TYPE_CHECKING:
    from resilient.core.state.disk import checkpoint_catalog, checkpoint_reader
    from resilient.core.state.moving import format_5
else:
    checkpoint_catalog = on_demand.module("resilient.core.state.disk.checkpoint_catalog")
    checkpoint_reader = on_demand.module("resilient.core.state.disk.checkpoint_reader")
    format_5 = on_demand.module("resilient.core.state.moving.format_5")


class Resumption:
    """The first half of `Protected.protect`. Its methods are collectives.

    Attributes:
        loaded: the step and the number of sections of the checkpoint that was loaded from disk.
        needed: see `MemoryCheckpoints.keep_best`.
    """

    def __init__(
        self,
        context: RankContext,
        live: LiveState,
        changes: ScriptChanges,
        memory: MemorySaver,
        sources: Sources,
    ) -> None:
        self._context = context
        self._live = live
        self._changes = changes
        self._memory = memory
        self._sources = sources
        self.loaded = 0, 0
        self.needed: ResumePoint | None = None

    def load(
        self,
        registry: ProtectedObjects,
        place: Placement,
        options: RankOptions,
        confirm: Callable[[], None],
    ) -> tuple[ProtectedObjects, Restoration]:
        """Give the objects the state of the resume point; see `Protected.protect`.

        Args:
            place: a placement with only the new mesh and the new generation.

        Returns:
            A registry that also knows the owners of the objects, and the completed restore.
        """
        context, rank_state = self._context, self._live.rank_state
        point, group, directory = (
            context.resume_point,
            context.group(),
            context.checkpoint_directory,
        )
        self.loaded = 0, 0
        self._changes.clear()
        link = Link(None) if group is None else Link.of(group)
        link = link._replace(confirm=confirm, progress=context.progress)
        is_initial, durable = point.kind is ResumeKind.INITIAL, self._durable_placement()
        if durable and durable.main.division is StateDivision.FIXED and not registry.shards:
            raise ConfigError(OTHER_DIVISION)
        old_id = None if is_initial else (durable or point).sharding_id
        if point.kind is not ResumeKind.MEMORY:
            self._sources.give_up()
        if is_initial:  # other ranks have step 0 after the next collective
            rank_state.begin(point.step)
        registry, owners = self._find_owners(registry, durable)
        place = msgspec.structs.replace(place, owners=owners)
        restoration = Restoration(
            registry, place, old_id, context.rank, group, link, context.local_group
        )
        holdings = self._sources.holdings(point)
        if durable is not None:
            if registry.shards and not (restoration.is_divided_alike or durable.is_flat):
                raise ConfigError(OTHER_DIVISION)
            shards = restoration.shards_to_read(durable.num_shards)
            parts = [
                checkpoint_reader.load(directory, point.step, shard, context.progress)
                for shard in sorted(shards)
            ]
            holdings.copies = copies_in(LoadedParts("disk", parts))
        if point.may_lack_objects:
            holdings.copies |= {
                label: partial(self._fit, registry, read)
                for label, read in holdings.copies.items()
                if not label.is_live
            }
        holdings.record = None if is_initial else self._find_record()
        restoration.describe(options, holdings, context.agree)
        context.divide(restoration.shard_map)
        if (checkpoints := context.memory_checkpoints) is not None:
            checkpoints.erase_after(point.version)
        self._memory.enter(place.generation, point.step)
        self._live.records.enter(point.version, place.generation)
        if is_initial:
            restoration.begin(equalizes=context.own_axes is None)
        else:
            self._complete(registry, self._restore(restoration, holdings), confirm)
        self.needed = point if restoration.reads_memory else None
        self._sources.give_up()
        return registry, restoration

    def settle(self, resume_point: ResumePoint, handled: Collection[str]) -> None:
        """Complete the restore of the small state, when every rank has the step. Collective.

        Raises:
            RecordsLost, CheckpointCorrupt: the job must return to an earlier step.
            ConfigError: the disk has none.
        """
        live = self._live
        if resume_point.kind is ResumeKind.INITIAL:
            live.rank_state.rewind_buffers()  # DDP has made them equal, if it should
            return
        assert live.checkpoint is not None
        snapshot, peers = live.checkpoint.snapshot, self._context.peers()
        try:
            record = live.rank_state.settle(peers, handled=handled)
        except RecordsLost as lost:
            self._sources.give_up()
            if resume_point.kind is ResumeKind.MEMORY:
                raise
            raise self._error_of_checkpoint(lost) from None
        snapshot.metadata = msgspec.structs.replace(snapshot.metadata, record=record)

    def _error_of_checkpoint(self, lost: RecordsLost) -> Exception:
        """Return the error for a last checkpoint that was written after the loss of some nodes."""
        step, ranks = lost.request.step, describe(from_spans(lost.request.ranks))
        directory = self._context.checkpoint_directory
        problem = f"the checkpoint of step {step} lacks the state of {ranks}"
        names = ", ".join(f'"{name}"' for name in lost.names)
        hint = (
            f"To continue with new values there, write job.mark_handled({names}) before "
            "job.protect()"
        )
        if any(older < step for older in checkpoint_catalog.steps_in(directory)):
            error = CheckpointCorrupt(f"{problem}. {hint}", step=step)
            error.is_on_disk = True
            return error
        return ConfigError(f"{problem}, and there is no older one. {hint}")

    def _find_owners(
        self, registry: ProtectedObjects, durable: Placement | None
    ) -> tuple[ProtectedObjects, Owners]:
        """Return a registry that knows which objects only some ranks have, and these ranks.
        Collective.

        On a mesh, the layouts say which ranks have a module, and its optimizer follows it.
        """
        objects, is_sharded = registry.objects, registry.is_sharded
        names = registry.of_rank if is_sharded or registry.shards else objects
        owners = find_owners(names, self._context.peers())
        if of_some := {*owners, *(durable.owners if durable else ())}:
            registry = ProtectedObjects(objects, sharded=is_sharded, of_some=of_some)
        # The restore adds the names of the old state.
        self._live.rank_state.set_of_some(registry.of_some)
        return registry, owners

    def _restore(self, restoration: Restoration, holdings: Holdings) -> StateSnapshot:
        """Give the objects the state of the resume point, and return this state. Collective."""
        context, live = self._context, self._live
        point, record, others = context.resume_point, holdings.record, []
        snapshot = restoration.load(point.step, holdings, context.note, is_start=point.is_start)
        num_sections = num_sections_in(snapshot.metadata)
        if point.kind is ResumeKind.MEMORY:
            others = [data for data in live.records.offer(point.step) if _is_in(point, data)]
        else:
            self.loaded = point.step, num_sections
            if (old := restoration.heirs.get(context.rank, context.rank)) != context.rank:
                data = checkpoint_reader.load_record(context.checkpoint_directory, point.step, old)
                others = [data] if data else []
        if point.may_lack_objects:
            new_fields = live.rank_state.find_new_fields(snapshot)
            self._changes.note([f"{name} is new" for name in new_fields])
            self._changes.note(restoration.changed_owners(snapshot))
        restoration.restore_rank(live.rank_state, snapshot, record, others, context.own_axes)
        return snapshot

    def _complete(
        self, registry: ProtectedObjects, snapshot: StateSnapshot, confirm: Callable[[], None]
    ) -> None:
        """Compute what follows from the restored state, and refuse what differs. Collective."""
        for shard in registry.shards.values():
            shard.restored()
            confirm()
        for path in wrongly_derived(registry.objects, snapshot.others):
            if not suspicions.is_covered(path, suspicions.handled):
                raise ConfigError(
                    f"the script has changed {path}, but its framework has gathered it again from "
                    "the shares of all ranks. Make such a change on all ranks, and in the way that "
                    f'the framework provides, or accept its loss with job.mark_handled("{path}")'
                )

    def _durable_placement(self) -> Placement | None:
        """Return the placement of the resume point, if this is a checkpoint on disk."""
        context = self._context
        if context.resume_point.kind is not ResumeKind.DURABLE:
            return None
        if not (directory := context.checkpoint_directory):
            raise CheckpointMissing("resuming from disk needs a checkpoint directory")
        return checkpoint_reader.load_manifest(directory, context.resume_point.step).placement

    def _fit(self, registry: ProtectedObjects, read: Callable[[], Part]) -> Part:
        """Return a part of another script with the objects that this script protects."""
        if not (part := read()).manifest.placement.is_main:
            return part
        part, changes = registry.fit_objects(format_5.part(part, registry))
        self._changes.note(changes)
        return part

    def _find_record(self) -> bytes | None:
        """Return this rank's `RankRecord` of the resume point, or None; see `RecordLog.find`.

        The record on disk is also needed if a fault has interrupted this rank while it loaded the
        checkpoint. The other ranks then send it the state, but they do not have its record.
        """
        context = self._context
        step, data = context.resume_point.step, None
        if context.resume_point.kind is ResumeKind.MEMORY:
            data = self._live.records.find(context.resume_point.version)
            data = data if data and _is_in(context.resume_point, data) else None
        if context.resume_point.kind is ResumeKind.DURABLE:
            data = checkpoint_reader.load_record(context.checkpoint_directory, step, context.rank)
        elif data is None and context.checkpoint_directory:
            with suppress(CheckpointError):
                data = checkpoint_reader.load_record(
                    context.checkpoint_directory, step, context.rank
                )
        return data


def _is_in(point: ResumePoint, record: bytes) -> bool:
    """Return whether a record of the step is not from a branch that the job has given up. A node
    that has had no rank for a while may still have such records."""
    return outline_of(record).generation >= point.first_generation
