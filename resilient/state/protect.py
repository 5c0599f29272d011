"""Keeps the training state of a process, so that the training can continue after a fault.

There is one `Protected` object in each process. After a fault, the train function is called again,
and creates new modules and optimizers. `Protected` restores the state of the last committed step
into them.

restore.py moves the state to the ranks that need it. A rank may have the whole state, or only one
*shard* of it; see parts.py. A step is useful only if all of its shards exist.

The tensor state (parameters and optimizer state) is kept by reference; see committed.py. Its only
copy is the memory checkpoint, except with `keeps_copy`. The metadata, such as buffers, schedulers
and the position in the data, is copied at each commit. The small state that may differ between the
ranks is kept for each rank; see rank_state.py.

A section changes a step after its commit. Each rank first *prepares* the changed state, and then
votes. So if any rank has ended a section, all ranks have prepared it, and can follow after a fault.

The *result* of a training is the state that its last step has left. A script may overwrite it, for
example with its best weights. So a job with a checkpoint directory sets the result aside first.
"""

from __future__ import annotations

import math
import os
import time
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from operator import is_
from typing import Any, NamedTuple

import msgspec
import torch
from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef

from resilient.errors import CheckpointError, CheckpointMissing, ConfigError
from resilient.host_memory import free_memory_bytes
from resilient.protocol.activity import Activity
from resilient.protocol.events import Persist
from resilient.protocol.model import ResumeKind, ResumePoint, StateCopy
from resilient.protocol.node_memory import MemoryCheckpoint
from resilient.protocol.page import Page
from resilient.state.committed import EVERYTHING, NOTHING, PARAMETERS, CommittedState, KnownWrites
from resilient.state.encoding import Node
from resilient.state.fingerprint import checksum, checksums_of
from resilient.state.gather import gather, gather_words
from resilient.state.moving import rank_shards, shard_checks
from resilient.state.moving.restore import Holdings, RankOptions, Restoration, offer_of
from resilient.state.moving.routes import Offer
from resilient.state.moving.transfer import Link
from resilient.state.objects import settings
from resilient.state.objects.plain import MAX_SMALL_BYTES, Replicated
from resilient.state.objects.registry import ProtectedObjects
from resilient.state.objects.values import load
from resilient.state.owners import Owners, find_owners, object_of
from resilient.state.parts import Mesh, Placement, as_part, placement_of
from resilient.state.places import checkpoint_reader
from resilient.state.places.checkpoint_files import DiskRequest, steps_in
from resilient.state.places.memory_checkpoint import (
    AUTOMATIC,
    MAX_SHARE_OF_MEMORY,
    MemoryCheckpoints,
    Readiness,
)
from resilient.state.small.rank_state import (
    EpochStart,
    RankState,
    is_comparison_due,
    num_sections_in,
    record_of,
    with_values_of,
)
from resilient.state.snapshot import RANK, BufferCopies, StateSnapshot, Tensors, local_of
from resilient.torch_private.interception import plain_storage
from resilient.torch_private.tensors import is_dtensor, local_tensor, scale_of, version_of

WRITE_TIMEOUT_S = 1200.0
"""A rank that writes a checkpoint itself counts as hanging after this time."""

_POLL_S = 0.002  # while the ranks wait for a memory checkpoint

FIRST_STEPS = 2
"""For this number of steps, the runtime looks closely at what a script does. Optimizers and lazy
modules create their tensors in these steps."""


class _Section(NamedTuple):
    """A section that this rank has completed, and for which it votes.

    Attributes:
        record: the small state of this rank after the section.
        state: None if the step was already lost.
    """

    step: int
    record: bytes
    state: CommittedState | None


class _Result(NamedTuple):
    """The result of a training, if no further step follows.

    Attributes:
        checksums: of the parameters of the script, at the time when the result was set aside.
    """

    state: CommittedState
    checksums: dict[str, int]


class DiskSurvey(NamedTuple):
    """The conditions for a new checkpoint on disk, gathered from all ranks.

    Attributes:
        is_busy: an earlier checkpoint is still being written.
        is_lost: the script has changed the state of the step on some rank.
        newest_step: of the checkpoints on disk, or 0.
    """

    is_busy: bool
    is_lost: bool
    newest_step: int


class Protected:
    """The state of one process. Its methods are called from the training thread.

    Attributes:
        rank_state: the small state of this rank.
        placement: the placement of the state with which this process has trained last.
        borrowed: parts that idle processes, or the program before this one, have given to this
            process. They are kept until the next restore.
        must_compare: the tensors of the ranks may begin to differ in this step, so the ranks
            compare them before its commit; see rank_shards.py.
        local_group: with DiLoCo, a number that the ranks with the same optimizer state share.
        verify_every: the value of `--verify-every`, or 0. It is the same on all ranks.
        needs_first_weights: whether a set-up of any rank has needed the weights that DDP
            broadcasts. It is None before the first call of `protect`.
        is_returning: the train function has returned, so the next state that is recorded is the
            result.

    Args:
        page: the progress page, which keeps the small state of the rank if this process dies.
            None: nothing keeps it.
        note: is called with each line that the user should read.
        derived_random: the random numbers are a function of the seed, the step and the microbatch,
            so the generators need not be kept.
        memory_checkpoints: the memory checkpoints of this process, or None if there are none.
        verify_every: the option with which this process was started. Nodes may differ.
        checkpoint_directory: the directory of the checkpoints on disk. Each rank also leaves its
            small state there, for the rank that writes a checkpoint. It may be set later.
    """

    def __init__(
        self,
        page: Page | None = None,
        *,
        note: Callable[[str], None] | None = None,
        derived_random: bool = False,
        checkpoint_directory: str | None = None,
        memory_checkpoints: MemoryCheckpoints | None = None,
        verify_every: int = 0,
    ) -> None:
        self.page = page
        self._memory_checkpoints = memory_checkpoints
        self.verify_every = verify_every
        self.needs_first_weights: bool | None = None
        self._pinned_step = -1  # the newest step with a memory checkpoint in this generation
        self._persisted_step = -1  # the newest step that `persist` has begun to write
        self.checkpoint_directory = checkpoint_directory
        self._note = note or (lambda line: None)
        self.rank_state = RankState(page, self._note, has_derived_random=derived_random)
        self._registry: ProtectedObjects | None = None
        # A weak reference, because the process group must not outlive its generation.
        self._group: Callable[[], Any] = _no_group
        self._rank = 0
        self._world_size = 1
        self._hooks: list[Any] = []
        # The state, which is kept between two generations.
        self._live: CommittedState | None = None
        self._known_writes = KnownWrites()
        self._section: _Section | None = None
        self.placement = Placement()
        self.borrowed: list[StateSnapshot] = []
        self._names: dict[str, Node] = {}  # see NAMES; only if there is a checkpoint directory
        # The current generation.
        self._resume_point = ResumePoint(ResumeKind.INITIAL, 0)
        # The step and the number of sections of the checkpoint that was loaded from disk.
        self._loaded = 0, 0
        self._options: list[RankOptions] = []  # of each rank
        self._num_commits = 0
        self._saved: tuple[int, Tensors] = NOTHING, {}  # see `expect_repetition`
        self._num_stepped = 0  # optimizer steps since the last commit
        self._scalers_seen: list[Any] = []
        self.must_compare = False
        self.local_group: int | None = None
        self._old_group: int | None = None  # see `RankOptions`
        self._unused: rank_shards.UnusedStates | None = None
        self._has_replicas = False  # another rank has the shard of this one
        self._has_named_large = False
        self._writes = False  # this rank writes its shard of each checkpoint
        self._publishes = False  # this rank publishes the complete checkpoints
        self._states: Tensors = {}  # of all optimizers
        self._state_sources: list[Tensors] = []  # of each optimizer
        self._copies = BufferCopies(), BufferCopies()  # of buffers and of large fields
        self._result: _Result | None = None
        self._result_share = 0.0  # of the free memory, for this rank's copy of the parameters
        self.is_returning = False
        self._changes: list[str] = []
        self._restored_settings: settings.Settings = {}  # only at a start from disk
        self._new_settings: settings.Settings | None = None  # see `keep_settings`

    # ------------------------------------------------------------ entering

    def protect(
        self,
        objects: Mapping[str, Any],
        *,
        resume_point: ResumePoint,
        rank: int,
        world_size: int,
        generation: int = -1,
        group: Any = None,
        mesh: Mesh | None = None,
        copy_every: int | None = None,
        predecessor: Page | None = None,
        confirm: Callable[[], None] = lambda: None,
        needs_first_weights: bool = False,
    ) -> int:
        """Restore the objects to the resume point of a new generation. All ranks of the group call
        this.

        Args:
            objects: the protected objects by name.
            resume_point: the resume point.
            generation: the new generation. The state that is kept from now on belongs to it.
            group: the process group of all ranks, or None if there is only one rank.
            mesh: the sizes of the new mesh, or None if the job has no mesh.
            copy_every: see `Parallel`.
            predecessor: the progress page of the process that had this rank before.
            confirm: see `Link`.
            needs_first_weights: see `RankOptions`.

        Returns:
            The number of committed steps.

        Raises:
            ConfigError: an object cannot be protected, or differs from the one that was saved.
            CheckpointMissing, CheckpointCorrupt: the state of the resume point is missing or
                damaged.
        """
        own = {KnownWrites.NAME: self._known_writes}
        registry = ProtectedObjects({**objects, **own}, sharded=mesh is not None)
        if self._memory_checkpoints is not None:
            self._memory_checkpoints.stop()  # the tensors are about to be overwritten
        self.release()
        self._resume_point, self._changes, self._loaded = resume_point, [], (0, 0)
        self.include_sections(resume_point.step, resume_point.num_sections)
        needs_first_weights |= bool(self.needs_first_weights)
        self._rank, self._world_size = rank, world_size
        self._group = _no_group if group is None else weakref.ref(group)
        for param in registry.parameters.values():
            param.grad = None
        modules = {name: its for name, its in objects.items() if isinstance(its, nn.Module)}
        layout, step = mesh or (1, world_size, 1), resume_point.step
        self.rank_state.attach(
            modules | registry.of_rank, registry.replicated(), rank, layout, generation
        )
        link = Link(None) if group is None else Link.of(group)
        link = link._replace(confirm=confirm, progress=self.progress)
        is_initial, on_disk = resume_point.kind is ResumeKind.INITIAL, self._placement_on_disk()
        old_id = None if is_initial else (on_disk or resume_point).sharding_id
        if resume_point.kind is not ResumeKind.MEMORY:
            self._give_up()
        if is_initial:  # other ranks have step 0 after the next collective
            self.rank_state.begin()
        registry, owners = self._find_owners(registry, on_disk)
        place = Placement(layout, generation=generation, owners=owners)
        restoration = Restoration(registry, place, old_id, rank, group, link, has_tables=bool(mesh))
        holdings = self._holdings(resume_point)
        if on_disk is not None:
            holdings.parts = self._load(restoration.shards_to_read(on_disk.num_shards), registry)
        holdings.record = None if is_initial else self._find_record(predecessor)
        restoration.describe(self._own_options(copy_every, needs_first_weights), holdings)
        self._options = restoration.options
        self.needs_first_weights = any(its.needs_first_weights for its in self._options)
        self._agree_on_options(restoration.placement, restoration.shards, step, predecessor)
        self.rank_state.begin_sending(step, predecessor)
        if is_initial:
            restoration.begin()
        else:
            self._restore(restoration, holdings, predecessor)
        self._adopt(registry, restoration.placement, step)
        self._prepare_disk(resume_point, restoration.shards)
        if resume_point.is_start:
            self._restored_settings = settings.settings_of(registry.read_schedules())
        self._plan_comparison(registry, restoration)
        self._settle(resume_point)
        self._begin_copies((step, old_id or 0) if restoration.reads_memory else None)
        self._compare_owners()
        return step

    def _find_owners(
        self, registry: ProtectedObjects, on_disk: Placement | None
    ) -> tuple[ProtectedObjects, Owners]:
        """Return a registry that knows which objects only some ranks have, and these ranks.
        Collective.

        On a mesh, the tables say which ranks have a module, and its optimizer follows it.
        """
        objects, is_sharded = registry.objects, registry.is_sharded
        owners = find_owners(registry.of_rank if is_sharded else objects, self._peers())
        if of_some := {*owners, *(on_disk.owners if on_disk else ())}:
            registry = ProtectedObjects(objects, sharded=is_sharded, of_some=of_some)
        self.rank_state.of_some = registry.of_some  # the restore adds the names of the old state
        return registry, owners

    def _compare_owners(self) -> None:
        """Make the state of each rank a shard now, if the restore has given an owner large state
        that no other rank could give. Collective."""
        is_initial = self._resume_point.kind is ResumeKind.INITIAL
        if is_initial or self.placement.sharding_id or not self.placement.owners:
            return
        must_compare = self.must_compare
        self.must_compare, unused = False, self._unused
        self.compare_tensors(has_ddp=True)
        self.compare_ranks()
        if not self.placement.sharding_id:
            self.must_compare, self._unused = must_compare, unused

    def _restore(
        self, restoration: Restoration, holdings: Holdings, predecessor: Page | None
    ) -> None:
        """Give the objects the state of the resume point from memory or disk. Collective."""
        point, record, others = self._resume_point, holdings.record, []
        snapshot = restoration.load(point.step, holdings, self._note, is_start=point.is_start)
        num_sections = num_sections_in(snapshot.tree)
        if point.kind is ResumeKind.MEMORY:
            record = self._find_record(predecessor, num_sections)
            others = self.rank_state.offer(point.step, predecessor)
            self._erase_abandoned(point.step, num_sections)
        else:
            self._loaded = point.step, num_sections
            new_fields = self.rank_state.find_new_fields(snapshot) if point.is_start else []
            self._changes += [f"{its} is new" for its in new_fields]
            self._changes += restoration.changed_owners(snapshot) if point.is_start else []
            if (old := restoration.heirs.get(self._rank, self._rank)) != self._rank:
                data = checkpoint_reader.load_record(self._directory(), point.step, old)
                others = [data] if data else []
        restoration.restore_rank(self.rank_state, snapshot, record, others)

    def _plan_comparison(self, registry: ProtectedObjects, restoration: Restoration) -> None:
        """Compare the ranks in the next step if a single rank has made the restored one. Its
        tensors could not differ."""
        is_whole = not self.placement.sharding_id
        self.must_compare = restoration.was_alone and self._world_size > 1 and is_whole
        if self.must_compare or self.placement.was_resized:
            self._unused = rank_shards.UnusedStates(registry)

    def _directory(self) -> str:
        if self.checkpoint_directory is None:
            raise CheckpointMissing("resuming from disk needs a checkpoint directory")
        return self.checkpoint_directory

    def _placement_on_disk(self) -> Placement | None:
        """Return the placement of the resume point, if this is a checkpoint on disk."""
        if self._resume_point.kind is not ResumeKind.DISK:
            return None
        return placement_of(checkpoint_reader.load_tree(self._directory(), self._resume_point.step))

    def _load(self, shards: Set[int], registry: ProtectedObjects) -> dict[Offer, StateSnapshot]:
        """Read these shards of the resume point from disk."""
        point, parts = self._resume_point, {}
        for shard in sorted(shards):
            part = checkpoint_reader.load(self._directory(), point.step, shard, self.progress)
            if point.is_start:
                self._changes += registry.fit_objects(part)
            parts[offer_of(part)._replace(generation=0)] = part
        return parts

    def _holdings(self, resume_point: ResumePoint) -> Holdings:
        """Return the parts of the resume point that this rank can give from memory."""
        holdings, step = Holdings(self._give_up, self._give_up_own), resume_point.step
        # Without shards, the leader has chosen the ranks whose copies are valid.
        if resume_point.sharding_id or self._rank in resume_point.source_ranks:
            if self.placement.sharding_id == resume_point.sharding_id:
                holdings.shard = self.placement.shard
            holdings.parts = self._parts_of(step, resume_point.sharding_id)
            for its in self._in_memory(step, resume_point.sharding_id):
                num_sections = num_sections_in(self._read_memory(its).tree)
                offer = Offer(its.shard, its.num_shards, its.generation, num_sections, False, True)
                holdings.in_memory.setdefault(offer, partial(self._read_memory, its))
        return holdings

    def _give_up(self) -> None:
        """Forget the own part and the borrowed parts, so that their memory can be freed."""
        self._live, self.borrowed = None, []

    def _give_up_own(self) -> None:
        """Forget the own part, because the restore may overwrite its tensors."""
        self._live = None

    def _settle(self, resume_point: ResumePoint) -> None:
        """Complete the restore of the small state, when every rank has the step. Collective."""
        if resume_point.kind is ResumeKind.INITIAL:
            self.rank_state.rewind_buffers()  # DDP has made them equal if the script wants that
        else:
            tree = self._snapshot(resume_point.step).tree
            tree[RANK] = [self.rank_state.settle(self._peers()), tree[RANK][1]]

    def _peers(self) -> Any:
        """Return the process group of all ranks, or None if this rank is alone."""
        return self._group() if self._world_size > 1 else None

    def _own_options(self, copy_every: int | None, needs_first_weights: bool) -> RankOptions:
        """Return the options of this process, for the other ranks."""
        node, checkpoints = int(os.environ.get("GROUP_RANK", "0")), self._memory_checkpoints
        intervals = 0, 0
        if checkpoints is not None:
            intervals = checkpoints.every, AUTOMATIC if copy_every is None else copy_every
        groups = self.local_group, self._old_group
        return RankOptions(node, *intervals, self.verify_every, needs_first_weights, *groups)

    def release(self) -> None:
        """Release the user's objects at the end of a generation. The state of the last commit is
        kept."""
        for hook in self._hooks:
            hook.remove()
        if self._live is not None:
            self._undo_writes(self._live)
        self._hooks, self._unused, self.must_compare = [], None, False
        self._registry = None
        self._group = _no_group
        self._states, self._state_sources, self._saved = {}, [], (NOTHING, {})
        self._result, self.is_returning = None, False
        self._restored_settings, self._new_settings = {}, None

    def _find_record(self, predecessor: Page | None, num_sections: int = -1) -> bytes | None:
        """Return this rank's `RankRecord` of the resume point, or None; see `RankState.find`.

        The record on disk is also needed if a fault has interrupted this rank while it loaded the
        checkpoint. The other ranks then send it the state, but they do not have its record.
        """
        step, directory, data = self._resume_point.step, self.checkpoint_directory, None
        if self._resume_point.kind is ResumeKind.MEMORY:
            data = self.rank_state.find(step, predecessor, num_sections)
        if self._resume_point.kind is ResumeKind.DISK:
            data = checkpoint_reader.load_record(self._directory(), step, self._rank)
        elif data is None and directory is not None:
            with suppress(CheckpointError):
                data = checkpoint_reader.load_record(directory, step, self._rank)
        return data

    def _erase_abandoned(self, step: int, num_sections: int) -> None:
        """Erase the memory checkpoints with a section that only dead ranks have ended."""
        for its in self._in_memory(step, 0):
            assert self._memory_checkpoints is not None
            if num_sections_in(self._read_memory(its).tree) > num_sections:
                self._memory_checkpoints.erase(its)

    def _prepare_disk(self, resume_point: ResumePoint, shards: list[int]) -> None:
        """Choose the ranks that write checkpoints, and remove files that are no longer valid.

        Args:
            shards: the shard of each rank. The first rank of each shard writes it.
        """
        self._writes = self._rank == shards.index(self.placement.shard)
        self._publishes = self._rank == shards.index(0)
        self._has_replicas = shards.count(self.placement.shard) > 1
        places = [(its.node, shard) for its, shard in zip(self._options, shards, strict=True)]
        if self._rank == places.index(own := places[self._rank]):
            self._result_share = MAX_SHARE_OF_MEMORY / len(
                {its for its in places if its[0] == own[0]}
            )
        else:
            self._result_share = 0.0
        if (directory := self.checkpoint_directory) is None:
            return
        if resume_point.kind is ResumeKind.MEMORY:
            disk_module().forget_records(directory, self._rank, resume_point.step)
        elif self._publishes:
            # The files of a checkpoint that is still being written must stay.
            self.wait_for_writer(disk_module().RANKS_TIMEOUT_S)
            disk_module().clear_pending(directory)

    # ------------------------------------------------------------ the parts that this process has

    def _own_part(self, step: int) -> StateSnapshot:
        """Return the state with which this process has trained, as a part; see `_snapshot`."""
        return as_part(self._snapshot(step), self.placement, self._names)

    def parts(self) -> list[StateSnapshot]:
        """Return the borrowed parts and then the own one, if it is intact. No tensor is copied."""
        live = self._live
        own = [self._own_part(live.step)] if live is not None and live.is_intact() else []
        return self.borrowed + own

    def keeps(self, tensors: Sequence[Tensor]) -> list[bool]:
        """Return for each tensor whether it shares its storage with the committed tensor state."""
        state = self._live.tensors().values() if self._live else ()
        kept = {plain_storage(local_tensor(tensor)) for tensor in state}
        return [plain_storage(local_tensor(tensor)) in kept for tensor in tensors]

    def _parts_of(self, step: int, sharding_id: int) -> dict[Offer, StateSnapshot]:
        """Return the parts of a step that are in this process."""
        return {
            offer_of(part, is_own=number == len(self.borrowed)): part
            for number, part in enumerate(self.parts())
            if (part.step, placement_of(part.tree).sharding_id) == (step, sharding_id)
        }

    def _in_memory(self, step: int, sharding_id: int) -> list[MemoryCheckpoint]:
        checkpoints = self._memory_checkpoints
        return [] if checkpoints is None else checkpoints.find(step, sharding_id)

    def _read_memory(self, checkpoint: MemoryCheckpoint) -> StateSnapshot:
        assert self._memory_checkpoints is not None
        return self._memory_checkpoints.read(checkpoint).snapshot

    def newest_parts(
        self, step: int, sharding_id: int, *, from_memory: bool = False
    ) -> dict[int, StateSnapshot]:
        """Return the newest part for each shard of a step that this process or its node has.

        Args:
            from_memory: of two parts from the same generation, prefer the memory checkpoint.
        """
        own = list(self._parts_of(step, sharding_id).values())
        in_memory = [self._read_memory(its) for its in reversed(self._in_memory(step, sharding_id))]
        parts = own + in_memory if from_memory else in_memory + own
        parts.sort(key=lambda part: placement_of(part.tree).generation)
        return {placement_of(part.tree).shard: part for part in parts}

    # ------------------------------------------------------------ code that runs again

    def rewind_rng(self) -> None:
        """Set the random number generators back to the committed step, when the first batch is
        requested.

        After a fault, the train function may draw random numbers again before its loop. A run
        without a fault would not do this, so it must not change the training.
        """
        if self._live is not None and self._num_commits == 0:
            self.rank_state.rewind_generators()

    def rewind_small_state(self) -> None:
        """Restore the generators, schedulers, hyperparameters and other small objects to the
        committed step. Parameters, buffers and the state of optimizers stay as they are."""
        self.rewind_rng()
        live, registry = self._live, self._registry
        if live is not None and registry is not None and self._num_commits == 0:
            registry.restore_others(live.snapshot)
            self.rank_state.rewind_values(live.snapshot)
            self._scalers_seen = _scaler_marks(registry)  # this was no step of the scalers
            if self._new_settings:
                settings.apply(self._new_settings, schedules := registry.read_schedules())
                registry.write_schedules(schedules)

    def keep_settings(self) -> None:
        """At a start from disk, keep what the script has changed in its schedules since `protect`.
        The `rewind` methods do not undo it. A second call does nothing."""
        if self._restored_settings and self._new_settings is None and self._registry is not None:
            now = settings.settings_of(self._registry.read_schedules())
            self._new_settings = settings.changed(self._restored_settings, now)

    def read_rates(self, start: EpochStart, *, keeps_new: bool = False) -> settings.Settings:
        """Return the hyperparameters that the code before the batches of an epoch has set. They
        replace those of `keep_settings`.

        Args:
            keeps_new: this code has run before, in an earlier start. Keep the values that it sets
                otherwise now.
        """
        assert self._registry is not None
        first = settings.settings_of(load(start.schedules), with_schedulers=False)
        now = settings.settings_of(self._registry.read_schedules(), with_schedulers=False)
        if self._new_settings is not None:
            kept = {k: its for k, its in self._new_settings.items() if now.get(k, its) == its}
            new = settings.changed(first | start.rates, now) if keeps_new else {}
            self._new_settings = kept | new
        return dict(now.items() - first.items())

    def describe_dropped_rates(self, start: EpochStart) -> list[str]:
        """Return in words the changed hyperparameters that `read_rates` has not kept."""
        assert self._registry is not None
        before = settings.settings_of(load(start.schedules), with_schedulers=False) | start.rates
        now = settings.settings_of(self._registry.read_schedules(), with_schedulers=False)
        dropped = settings.changed(before | (self._new_settings or {}), now)
        return settings.describe(before, dropped)

    def note_changes(self, changes: list[str]) -> None:
        """Note in words how the script differs from the checkpoint of an earlier start."""
        self._changes += changes

    def take_changes(self) -> list[str]:
        """Return all these changes, and forget them, because a committed step includes them."""
        changes = self._changes + settings.describe(
            self._restored_settings, self._new_settings or {}
        )
        self._changes, self._restored_settings, self._new_settings = [], {}, None
        return list(dict.fromkeys(changes))

    def watch_writes(self) -> None:
        """Find out whether the following code writes to the tensor state, until `begin_batches`."""
        self.wait_for_copies()
        if self._live is not None and not self._live.has_marks:
            self._live.mark()

    def expect_repetition(self, *, is_unknown: bool) -> None:
        """Prepare for `rewind_modules`, because code runs again that the restored step includes.

        Usually this code is known not to write to the tensor state. Otherwise the tensors to which
        it writes are copied to the host.

        Args:
            is_unknown: the code was not watched the first time, so it may change parameters.
        """
        assert self._live is not None
        extent = max(self._known_writes.before_batches, PARAMETERS if is_unknown else NOTHING)
        tensors = self._live.tensors(extent).items()
        self._saved = extent, {key: local_of(its).to("cpu", copy=True) for key, its in tensors}

    def rewind_modules(self) -> None:
        """Restore the modules and the state of the optimizers to the committed step.

        Raises:
            CheckpointMissing: the code has written to tensors, although it did not the first time.
                The next generation gets them from elsewhere, and expects these writes.
        """
        self._follow_modules()
        live, registry = self._live, self._registry
        if live is None or registry is None:
            return
        if not self._undo_writes(live):
            raise CheckpointMissing(
                "the code between job.protect() and the batches has written to parameters or "
                "optimizer state, which it did not before the fault: load weights before "
                "job.protect()",
                rank=self._rank,
                step=live.step,
            )
        # The optimizers would use the memory of the copy.
        states = _host_copies(live.snapshot.states, {}) if self.keeps_copy else live.snapshot.states
        registry.restore(replace(live.snapshot, states=states))
        live.mark()

    def begin_batches(self) -> None:
        """End the watch of `watch_writes`. Changes that were not undone belong to the next step."""
        self._saved = NOTHING, {}
        if self._live is not None:
            self._undo_writes(self._live)

    def _undo_writes(self, live: CommittedState) -> bool:
        """Take the marks, and write back what was saved. Return whether the state is as before."""
        written, (extent, saved) = live.take_marks(), self._saved
        self._known_writes.learn(before_batches=written)
        if written > extent:
            live.is_dirty = True
        elif written:
            tensors = live.tensors()
            for key, copy in saved.items():
                local_of(tensors[key]).copy_(copy)
            live.accept()
        return written <= extent

    def drop_added_groups(self) -> None:
        """Remove what the script has added to the optimizers after `protect`, because the code
        that adds it may run again. The `rewind` methods undo this."""
        for entry in self._registry.optimizers if self._registry else ():
            entry.drop_added()

    def read_epoch_start(self, step: int) -> EpochStart:
        """Return the small state, because an epoch begins."""
        assert self._registry is not None
        return self.rank_state.read_epoch_start(step, self._registry.read_schedules())

    def repeat_epoch(self, start: EpochStart) -> None:
        """Return to the small state with which an epoch began. The `rewind` methods undo this."""
        assert self._registry is not None
        settings.apply(self._new_settings or {}, schedules := self.rank_state.repeat_epoch(start))
        self._registry.write_schedules(schedules)

    def _adopt(self, registry: ProtectedObjects, placement: Placement, step: int) -> None:
        """Begin to watch the objects, which now have the state of the resume point."""
        self._give_up()
        self.placement, self._old_group = placement, self.local_group
        self._registry = registry
        self._keep_names()
        registry.begin_scales()
        for optimizer in () if self.keeps_copy else registry.hooked:
            self._hooks.append(optimizer.register_step_pre_hook(self._before_step))
            self._hooks.append(optimizer.register_step_post_hook(self._after_step))
        if registry.parameters and not registry.hooked:
            self._known_writes.learn(early=PARAMETERS)  # no hook shows the steps
        self._num_commits = 0
        self._record(step, self.rank_state.read_restored())

    # ------------------------------------------------------------ stepping

    @property
    def keeps_copy(self) -> bool:
        """Whether each commit copies the tensor state to host memory, because the script changes it
        all through a step. The optimizer state may then differ between the groups, and that of any
        group can serve a new rank; see loop/diloco.py."""
        return self.local_group is not None

    @property
    def stepped(self) -> bool:
        """Whether an optimizer has stepped since the last commit, or a gradient scaler has skipped
        its step. With `keeps_copy`, this does not matter, and is always False."""
        return not self.keeps_copy and (self._num_stepped > 0 or self._scalers_moved())

    def wait_for_copies(self) -> None:
        """Wait for copies that are still being made, because the state is about to change."""
        if self._memory_checkpoints is not None:
            self._memory_checkpoints.wait_for_copies()

    @property
    def needs_votes(self) -> bool:
        """Whether the ranks have different parts of a mesh, which are of use only at the same step.
        They must not begin their optimizer steps before all of them can.

        Ranks with whole tensors may make local steps, which must not wait for each other.
        """
        return bool(self.placement.tables) and self.placement.num_shards > 1

    def is_untouched(self) -> bool:
        """Return whether the parameters and the optimizer state still have the restored values."""
        live = self._live
        if self.keeps_copy:
            return not self._differs_from_copy()
        if live is None or not live.has_checksums:
            return live is None or live.is_intact()
        has_changed = live.look()
        live.take_checksums(PARAMETERS)
        return not has_changed

    def committed_parameters(self) -> dict[Tensor, Tensor]:
        """Return for each parameter its values at the last commit. This needs `keeps_copy`."""
        assert self._registry is not None and self._live is not None
        copies = self._live.snapshot.parameters
        return {param: copies[key] for key, param in self._registry.parameters.items()}

    def _differs_from_copy(self) -> bool:
        pairs = self.committed_parameters().items() if self.keeps_copy else ()
        return any(checksum(param) != checksum(copy) for param, copy in pairs)

    def _before_step(self, *_: Any) -> None:
        """Note that the tensor state is about to change."""
        self.wait_for_copies()
        if not self.is_returning:
            self._result = None  # the training goes on
        live = self._live
        if live is None or live.is_dirty or self.keeps_copy:
            return
        if self._known_writes.early:
            live.drop_checksums()
        elif live.look() and not live.has_marks:
            self._known_writes.learn(early=PARAMETERS)
            if self._rank == 0:  # the other ranks run the same script
                self._note(
                    "parameters are changed before optimizer.step(), so a fault after this change "
                    "repeats the steps since the newest memory checkpoint"
                )
        live.is_dirty = True

    def _after_step(self, *_: Any) -> None:
        self._num_stepped += 1

    def hold_step(self) -> None:
        """Let the step in progress go on with code that may change anything, until `commit`.

        The state counts as changed, even if no optimizer has stepped.
        """
        self._before_step()

    def commit(self, step: int, *, is_wary: bool = False) -> None:
        """Record the current state as that of `step` committed steps.

        Args:
            is_wary: the step has run unusual code, which may have written to large buffers without
                changing their version counters.

        Raises:
            ConfigError: a value cannot be kept, or cannot follow a mesh. The message names it.
        """
        if self._registry is None:
            raise ConfigError("nothing is protected: call job.protect() before the first step")
        if self._unused is not None and self.placement.sharding_id:
            self._unused.drop()
        self._before_step()  # a gradient scaler may have skipped the optimizer step
        self.begin_batches()  # an epoch may have no batches
        if self._num_commits < FIRST_STEPS or self._registry.is_outdated():
            # A script may merge its adapters after the training, or assign its best weights.
            with suppress(ConfigError) if self.is_returning else nullcontext():
                self._look_again()
        self._num_commits += 1
        snapshot = self._record(step, self.rank_state.commit(step), is_wary=is_wary).snapshot
        if self._result is not None:
            self._live = self._as_result(snapshot)
            self.rank_state.accept(step, self._live.snapshot.tree[RANK][0])
        if self.placement.tables:
            # The large values of an owner are in its shard, unless a replica could replace it.
            own = () if self._has_replicas else self.placement.owners
            others = snapshot.others.items()
            shard_checks.check_others(
                {key: its for key, its in others if object_of(key) not in own}
            )
            if self._num_commits <= FIRST_STEPS:  # optimizers create their state in these steps
                shard_checks.check_states(self._registry, snapshot.tree)

    def compare_ranks(self) -> None:
        """Compare the values of all ranks, and share their known writes. Collective."""
        for key in self.rank_state.compare(self._peers()):
            self._keep_apart(key)
        known = self._known_writes
        for words in _all_gather([known.early, known.before_batches], self._peers()):
            known.learn(*words)

    def _keep_apart(self, key: str) -> None:
        """Give each rank a shard, because a large value differs between the ranks. Collective."""
        placement, registry = self.placement, self._registry
        if registry is None or self._live is None or placement.num_shards == self._world_size:
            return
        if not (placement.tables or self.keeps_copy or self.verify_every):
            self._become_shards(rank_shards.shard_line(key, registry.of_some), None)
        elif object_of(key) in registry.of_some:
            if not placement.tables:  # else `commit` knows whether this rank has a replica
                raise _unshardable(object_of(key))
        elif self._rank == 0 and not self._has_named_large:
            # This is no error: a device may be faulty, or only different shards may differ.
            self._has_named_large = True
            self._note(
                f"{key.partition(' #')[0]} differs between the ranks, and is larger than "
                f"{MAX_SMALL_BYTES >> 20} MiB. In this job, a rank that is replaced would get that "
                "of a replica. Make it equal on all replicas, or smaller"
            )

    def compare_tensors(self, *, has_ddp: bool) -> None:
        """Compare the tensors of all replicas, and make them shards if they differ. Collective.

        Args:
            has_ddp: the script has a DDP module.

        Raises:
            ConfigError: the script has forgotten DDP, or the job verifies its replicas.
        """
        registry, live, group = self._registry, self._live, self._peers()
        is_first, self.must_compare = self.must_compare, False
        if self.placement.sharding_id or registry is None or live is None or group is None:
            return
        if self.keeps_copy:
            if names := registry.of_some.intersection(map(object_of, registry.parameters)):
                raise _unshardable(min(names))
            return
        if live.step and self.verify_every:
            return  # a difference is then a fault of the hardware, which the verifier finds
        unused, self._unused = self._unused, None
        is_first, is_start = is_first or live.step == 0, self.has_step(0)
        line = rank_shards.find_difference(
            registry, group, unused, is_first=is_first, is_start=is_start, has_ddp=has_ddp
        )
        if line:
            self._become_shards(line, unused)

    def _become_shards(self, line: str, unused: rank_shards.UnusedStates | None) -> None:
        """Make the state of each rank a shard, and say so with this line. Collective."""
        assert self._live is not None
        size, step, group = self._world_size, self._live.step, self._peers()
        self._unused = unused or self._unused
        placement = msgspec.structs.replace(
            self.placement,
            sharding_id=size,
            shard=self._rank,
            num_shards=size,
            was_resized=self._unused is not None,
        )
        if (checkpoints := self._memory_checkpoints) is not None:
            checkpoints.erase_unsharded()  # they would give all ranks the state of one
        self.placement = placement
        self._prepare_disk(ResumePoint(ResumeKind.MEMORY, step), list(range(size)))
        # If the step in progress has overwritten the committed one, the copies begin after it.
        (first,) = max(gather_words([step if self.has_step(step) else step + 1], group))
        self._agree_on_options(placement, range(size), first, None)
        if self._rank == 0:
            self._note(line)
        self.checkpoint_in_memory()

    def has_step(self, step: int) -> bool:
        """Return whether this process has the state of a step."""
        return self._live is not None and self._live.step == step and self._live.is_intact()

    def _follow_modules(self) -> None:
        """Find the parts of the modules that the script has replaced since the last commit."""
        if self._registry is not None and self._registry.has_new_parts():
            with suppress(ConfigError):  # the next commit refuses this, if the training goes on
                self._look_again()

    def _look_again(self) -> None:
        """Also protect the parts and the parameter groups that were created after `protect()`.

        Raises:
            ConfigError: the script has made a change that a restore could not repeat.
        """
        assert self._registry is not None
        old = self._registry
        fresh = ProtectedObjects(
            old.objects, sharded=old.is_sharded, of_some=old.of_some, before=old
        )
        fresh.check_same_parameters(old)
        if (
            old.is_outdated()
            or fresh.parameters.keys() != old.parameters.keys()
            or fresh.read_buffers().keys() != old.read_buffers().keys()
        ):
            self._registry = fresh
            self.rank_state.follow_modules(fresh.replicated())
            self._keep_names()

    def _keep_names(self) -> None:
        """Keep the names that a checkpoint contains; see NAMES."""
        if self.checkpoint_directory is not None and self._registry is not None:
            self._names = dict(self._registry.state_dict_names())

    def _record(
        self, step: int, of_rank: tuple[Node, Tensors], *, is_wary: bool = False
    ) -> CommittedState:
        """Record the current state as that of a step, and return it. See `_read`."""
        assert self._registry is not None
        self._live = self._read(step, of_rank, is_wary=is_wary)
        self._num_stepped, self._scalers_seen = 0, _scaler_marks(self._registry)
        if self.page is not None:
            self.page.set_num_shards(self.placement.num_shards)
        return self._live

    def _read(
        self,
        step: int,
        of_rank: tuple[Node, Tensors],
        *,
        is_wary: bool = False,
        is_apart: bool = False,
    ) -> CommittedState:
        """Return the current state as that of a step.

        Args:
            of_rank: the result of `RankState.commit`.
            is_wary: see `commit`.
            is_apart: the state of the last commit must stay valid, so its memory is not used.
        """
        registry = self._registry
        assert registry is not None
        tree, others = registry.read_metadata()
        states = self._read_states(registry, tree)
        compare = is_wary or is_apart or self._num_commits <= FIRST_STEPS
        of_buffers, of_fields = (
            partial(its.take, step, compare=compare, is_apart=is_apart) for its in self._copies
        )
        buffers = of_buffers(registry.read_buffers(), registry.always)
        tree[RANK], fields = of_rank
        shard_checks.check_others({key: its for key, its in fields.items() if is_dtensor(its)})
        others |= of_fields(fields, set())
        parameters = registry.parameters
        if self.keeps_copy:
            old = {} if is_apart else self.live_tensors()
            parameters, states = _host_copies(parameters, old), _host_copies(states, old)
        state = CommittedState(StateSnapshot(step, tree, parameters, buffers, states, others))
        if self._is_watched(step):
            state.take_checksums(PARAMETERS)
        if self.checkpoint_directory is not None:
            state.take_sample()  # for `end_function`
        return state

    def _is_watched(self, step: int) -> bool:
        """Return whether checksums must show if the next step changes parameters early.

        Unless the script is known to do so, they watch the first steps of a job, and then fewer and
        fewer steps. A recovery from memory needs none.
        """
        resumed = self._resume_point
        first_step = 0 if resumed.kind is ResumeKind.MEMORY else resumed.step
        is_sample = step > resumed.step and is_comparison_due(step)
        return bool(self._known_writes.early) or step - first_step < FIRST_STEPS or is_sample

    # ------------------------------------------------------------ sections

    def begin_section(self) -> None:
        """Prepare for code after a commit that may change the state, such as an evaluation."""
        self.wait_for_copies()
        live = self._live
        if live is not None and not live.has_marks:  # else these watch the section, too
            live.look()
            if live.is_intact():
                live.take_checksums(EVERYTHING)
            else:
                live.is_dirty = True

    def prepare_section(self) -> None:
        """Read the changes of a section, such as a new learning rate. The vote comes next."""
        live = self._live
        if live is None or self._registry is None:
            return
        self._follow_modules()
        has_result = self._result is not None and self.is_returning
        of_rank, state = self.rank_state.read(), None
        record = of_rank[0][0]
        if not live.is_dirty or has_result:
            self.begin_batches()  # an epoch may have no batches
            live.look()
            state = self._read(live.step, of_rank, is_apart=True)
            state = self._as_result(state.snapshot) if has_result else state
            record = state.snapshot.tree[RANK][0]
        self._section = _Section(live.step, record, state)
        self.rank_state.prepare(live.step, record)

    def end_section(self, *, is_complete: bool = True) -> None:
        """Add the changes of the prepared section to the newest step, because all ranks have voted.

        Args:
            is_complete: False: the section has failed on some rank, and the script has handled
                this. The changes then belong to the next step.
        """
        section, self._section = self._section, None
        if section is None:
            return
        if not is_complete:  # the newest record on the page must be a valid one
            self.rank_state.accept(section.step, self.rank_state.by_step[section.step])
            return
        self.rank_state.accept(section.step, section.record)
        if section.state is not None:
            self._live = section.state
            self._copy_section_to_memory(section.step)

    def include_sections(self, step: int, num_sections: int) -> bool:
        """End the section in whose vote this rank was interrupted, if another rank has ended it.
        Otherwise forget it. Return whether it has ended.

        Args:
            step, num_sections: the state with which the job continues or ends.
        """
        section, self._section = self._section, None
        if section is None or section.step != step:
            return False
        if record_of(section.record).num_sections != num_sections:
            return False
        self.rank_state.accept(step, section.record)
        if self.has_step(step):  # else the section or a later error has changed the tensors
            self._live = section.state
        return True

    # ------------------------------------------------------------ the result

    def keep_result(self, *, is_committed: bool, is_sure: bool = True) -> None:
        """Set the current state aside, because the script may overwrite it after its training.

        If another step follows, this has no effect. Otherwise the last checkpoint has this state.
        The first rank of each shard on a node copies its parameters to the host for this.

        Args:
            is_committed: the newest step is committed. Otherwise it is made or held, or the code
                after the batches of an epoch amends it.
            is_sure: everything so far belongs to the training. Otherwise a result that was set
                aside before stays, if other weights have replaced it since.
        """
        self._follow_modules()
        live, registry = self._live, self._registry
        if self.checkpoint_directory is None or live is None or registry is None:
            return
        if is_committed and self._result is not None and live is self._result.state:
            return
        if not is_sure and self.has_overwritten_result():
            return
        self.wait_for_copies()
        self._result = None  # frees its memory
        if is_committed:
            self.begin_batches()
            live.look()
            if not live.is_intact():
                return
            state = self._live = self._set_apart(live.snapshot)  # a stop may come before the return
        else:
            state = self._read(live.step, self.rank_state.read(), is_apart=True)
            state = self._set_apart(state.snapshot)
        self._result = _Result(state, checksums_of(registry.parameters))

    def _set_apart(self, snapshot: StateSnapshot) -> CommittedState:
        """Return a state that survives a write to the parameters, or else notices it."""
        if self.keeps_copy:
            return CommittedState(snapshot)
        parameters = {key: local_of(its) for key, its in snapshot.parameters.items()}
        num_bytes = sum(its.nbytes for its in parameters.values())
        if num_bytes < self._result_share * free_memory_bytes():
            return CommittedState(replace(snapshot, parameters=_host_copies(parameters, {})))
        state = CommittedState(snapshot)
        state.take_checksums(PARAMETERS)
        return state

    def has_overwritten_result(self) -> bool:
        """Return whether the parameters differ from those that `keep_result` has set aside."""
        result, registry = self._result, self._registry
        return bool(result and registry and checksums_of(registry.parameters) != result.checksums)

    @property
    def has_result(self) -> bool:
        """Whether `keep_result` has set a state aside since the last optimizer step."""
        return self._result is not None

    def forget_result(self) -> None:
        self._result = None

    def _as_result(self, snapshot: StateSnapshot) -> CommittedState:
        """Return the result in place of this later state of the same step.

        Only the objects of the runtime come from the later state. They know that the epoch is over.
        """
        assert self._result is not None and self._registry is not None
        state = self._result.state
        state.look()
        own = [name for name, its in self._registry.objects.items() if isinstance(its, Replicated)]
        tree = state.snapshot.tree | {name: snapshot.tree[name] for name in own}
        tree[RANK] = [with_values_of(snapshot.tree[RANK][0], tree[RANK][0]), tree[RANK][1]]
        state.snapshot = replace(state.snapshot, step=snapshot.step, tree=tree)
        return state

    def end_function(self) -> None:
        """Note that the train function has returned, after its last step was committed."""
        self.wait_for_copies()
        live = self._live
        if live is None or self._registry is None or live.is_dirty:
            return
        live.take_marks()  # there are some if no epoch was left
        live.look()
        if self.checkpoint_directory is None:
            live.accept()  # no checkpoint is written, and a recovery can use the changed state
        else:
            live.check_sample()

    def _read_states(self, registry: ProtectedObjects, tree: dict[str, Node]) -> Tensors:
        """Return the optimizer state, and add the metadata of the optimizers to the tree."""
        for entry in registry.optimizers:
            tree[entry.name] = entry.read()
        # `read` replaces the dictionary `states` if it has changed. Compare with the dictionaries
        # of the last call, because other callers may have used `read` in between.
        sources = [entry.states for entry in registry.optimizers]
        if not self._state_sources or not all(map(is_, sources, self._state_sources)):
            self._states = {key: t for source in sources for key, t in source.items()}
            self._state_sources = sources
        return self._states

    def _scalers_moved(self) -> bool:
        """Return whether a gradient scaler was updated since the last commit."""
        registry = self._registry
        if registry is None or not registry.scalers:
            return False
        marks = _scaler_marks(registry)
        return any(
            now != seen and (seen is not None or now[1] > 0)
            for now, seen in zip(marks, self._scalers_seen, strict=True)
        )

    # ------------------------------------------------------------ copies of the state

    def distrust(self, storages: Set[StorageWeakRef]) -> None:
        """Give up the state if it has one of these storages, which an aborted collective may have
        written."""
        if self._live is not None and storages:
            tensors = map(local_of, self._live.tensors().values())
            self._live.is_dirty |= any(
                StorageWeakRef(t.untyped_storage()) in storages for t in tensors
            )

    def state_copies(self) -> tuple[StateCopy, ...]:
        """Return the copies that this process can give, newest first, and leave the generation.

        It also releases the user's objects, which may keep the process groups of the generation
        open.
        """
        found, live, checkpoints = [], self._live, self._memory_checkpoints
        if live is not None:
            if self.has_gradients() and live.step + 1 not in self.rank_state.by_step:
                # A fault has interrupted the step after a backward pass, so others may have
                # committed it.
                with suppress(ConfigError):  # a value that cannot be kept may have ended the call
                    self.rank_state.keep(live.step + 1)
            self._undo_writes(live)
            if not live.is_dirty:
                live.look()
            if live.is_intact():
                num_sections = num_sections_in(live.snapshot.tree)
                found.append(self.placement.state_copy(live.step, "live", num_sections))
        found += [
            placement_of(its.tree).state_copy(its.step, "copy", num_sections_in(its.tree))
            for its in self.borrowed
        ]
        in_memory: list[int] = []
        if checkpoints is not None and (not found or self.placement.num_shards > 1):
            # The leader knows the shards in the memory of each node, and chooses their readers.
            if not self.placement.sharding_id and (whole := checkpoints.newest_whole()):
                found.append(StateCopy(whole.step, "memory", whole.generation))
            in_memory = checkpoints.steps()
        if self.checkpoint_directory is not None and (found or in_memory):
            self.rank_state.leave(disk_module(), self.checkpoint_directory, in_memory, self._loaded)
        self.release()
        return tuple(dict.fromkeys(found))

    def has_gradients(self) -> bool:
        """Return whether a parameter of an optimizer has a gradient."""
        optimizers = self._registry.optimizers if self._registry is not None else ()
        return any(param.grad is not None for entry in optimizers for param in entry.params)

    def live_tensors(self) -> Tensors:
        """Return the parameters and the optimizer state with which the script trains."""
        return {} if self._live is None else self._live.tensors()

    def _snapshot(self, step: int) -> StateSnapshot:
        """Return the state of a step by reference.

        Raises:
            CheckpointMissing: this process does not have it.
        """
        if self._live is None or not self.has_step(step):
            raise CheckpointMissing(
                f"rank {self._rank} does not have the state of step {step}", step=step
            )
        return self._live.snapshot

    # ------------------------------------------------------------ the memory of the node

    @property
    def has_memory_checkpoints(self) -> bool:
        """Whether this generation makes memory checkpoints."""
        return self._memory_checkpoints is not None and self._memory_checkpoints.is_on

    def _agree_on_options(
        self, placement: Placement, shards: Sequence[int], step: int, predecessor: Page | None
    ) -> None:
        """Choose the options of this generation, and prepare its memory checkpoints.

        The nodes may have been started with different options. Memory checkpoints are on only if
        every rank has them. The largest `verify_every` applies to all ranks.

        Args:
            shards: the shard of each rank.

        Raises:
            ConfigError: the job must verify its replicas, but has shards.
        """
        options, generation = self._options, placement.generation
        self.verify_every = max(its.verify_every for its in options)
        if self.verify_every and placement.sharding_id:
            raise ConfigError(
                "--verify-every does not support FSDP2, or other state that differs between the "
                "ranks: remove the option"
            )
        checkpoints = self._memory_checkpoints
        if checkpoints is None:
            return
        checkpoints.erase_after(step)
        places = [(its.node, shard) for its, shard in zip(options, shards, strict=True)]
        every = _common_interval([its.checkpoint_every for its in options])
        if self.verify_every and every:
            # With an interval of 1, each call of `checkpoint_in_memory` makes a checkpoint.
            checkpoints.enter(step - 1, 1, self._rank, places, generation)
        else:
            copy_every = _common_interval([its.copy_every for its in options])
            checkpoints.enter(step, every, self._rank, places, generation, copy_every)
        self._pinned_step = self._persisted_step = -1
        if predecessor is not None and self.page is not None:
            for other in checkpoints.steps():
                if record := predecessor.kept(other):
                    self.page.pin(other, record)

    def _begin_copies(self, needed: tuple[int, int] | None) -> None:
        """Make a memory checkpoint now if a single fault would lose a shard. Collective.

        Args:
            needed: see `MemoryCheckpoints.keep_best`.
        """
        checkpoints, group = self._memory_checkpoints, self._group()
        if self.placement.num_shards > 1 and checkpoints is not None and checkpoints.is_on:
            checkpoints.keep_best(partial(gather, group=group), needed, self.placement.sharding_id)
            self.checkpoint_in_memory()

    def checkpoint_in_memory(self) -> None:
        """Write the committed step to the memory of the node, if it is time. Collective."""
        checkpoints, live = self._memory_checkpoints, self._live
        if checkpoints is None or live is None:
            return
        checkpoints.pace.add(live.step, time.monotonic())
        while checkpoints.is_due(live.step):
            if not self._agree_on_checkpoint(checkpoints, live) and checkpoints.is_due(live.step):
                self.progress()
                time.sleep(_POLL_S)

    def checkpoint_before_last_step(self) -> None:
        """Write the committed step to the memory of the node, if this is possible now. Collective.

        The next step includes the code after the batches of an epoch, which can take long. A fault
        there then repeats only this step.
        """
        checkpoints, live = self._memory_checkpoints, self._live
        if checkpoints is None or live is None:
            return
        for _ in range(2):  # the first agreement in a generation only finds the memory
            if checkpoints.is_on and self._pinned_step != live.step:
                self._agree_on_checkpoint(checkpoints, live, is_extra=True)

    def _agree_on_checkpoint(
        self, checkpoints: MemoryCheckpoints, live: CommittedState, *, is_extra: bool = False
    ) -> bool:
        """Begin a memory checkpoint if all ranks are ready, and return whether they are."""
        began_s = time.thread_time()
        num_bytes = sum(local_tensor(its).nbytes for its in live.snapshot.flatten().values())
        words = checkpoints.report(live.step, num_bytes + len(self.placement.tables))
        reports = [Readiness(*its) for its in _all_gather([*words], self._peers())]
        begins = checkpoints.agree(live.step, reports, is_extra=is_extra)
        # After a mismatch, the job returns to a step that is divisible by `verify_every`. A copy of
        # another step could displace the copy of that step.
        if begins and live.step % (self.verify_every or 1) == 0:
            self._copy_to_memory(live.step)
        if begins or self.placement.num_shards == 1:
            checkpoints.training_thread_s = time.thread_time() - began_s
        return begins

    def _copy_to_memory(self, step: int, request: DiskRequest | None = None) -> bool:
        """Write a step to the memory of the node. All ranks call this at the same step.

        Only one rank of each node writes a shard. Every rank keeps its own small state.

        Args:
            request: have the writer process write the copy to disk.

        Returns:
            Whether this rank has begun a copy.
        """
        checkpoints = self._memory_checkpoints
        if checkpoints is None:
            return False
        is_new = self._pinned_step != step or self.placement.num_shards > 1  # see `ShardSlots.disk`
        if is_new:
            self._pinned_step = step
            self.rank_state.pin(step, checkpoints.steps())
        is_wanted = request or (is_new and checkpoints.can_write)
        if not is_wanted or not self.has_step(step):
            return False
        label = self.placement.state_copy(step, "memory")
        has_begun = checkpoints.begin(label, self._own_part(step), request)
        self._wait_if_written_early(step)
        return has_begun

    def _wait_if_written_early(self, step: int) -> None:
        """Wait for the copies if the script may change parameters before its optimizer step."""
        if self._known_writes.early or self._resume_point.step + FIRST_STEPS > step:
            self.wait_for_copies()

    def _copy_section_to_memory(self, step: int) -> None:
        """Write the step again, if a section has changed it and it is in a memory checkpoint.

        Shards are not written again. A fault could leave some of them with the changes of the
        section, and others without.
        """
        if self._pinned_step == step and self.placement.num_shards == 1:
            self._pinned_step = -1
            self._copy_to_memory(step)

    # ------------------------------------------------------------ the disk

    def survey_disk(self, step: int, *, lists: bool) -> DiskSurvey:
        """Find out whether all ranks could begin a checkpoint of this step now. Collective.

        Args:
            lists: also find the newest step on disk. The ranks then wait for the storage.
        """
        on_disk = 0
        if lists and self._publishes and not self._is_writing():
            with self._waiting_for_storage(), suppress(CheckpointError):
                on_disk = next(iter(steps_in(self._directory())), 0)
        words = [self._is_writing(), not self.has_step(step), on_disk]
        is_busy, is_lost, on_disk = map(max, zip(*_all_gather(words, self._peers()), strict=True))
        return DiskSurvey(bool(is_busy), bool(is_lost), on_disk)

    def _is_writing(self) -> bool:
        checkpoints = self._memory_checkpoints
        return self._writes and checkpoints is not None and checkpoints.is_writing_to_disk()

    def persist(
        self, step: int, directory: str, *, keep: int = 2, keep_every: int = 0, waits: bool = False
    ) -> None:
        """Begin to write the committed step to disk. All ranks call this between the same steps.

        The first rank of each shard copies its state to the memory of the node, and the writer
        process writes the copy. If there is no memory for a copy, the rank writes the state itself
        before it returns. The other ranks only write their small state. If the storage
        fails, the user gets a note. Ask `survey_disk` first.

        Args:
            keep, keep_every: see `DiskRequest`.
            waits: the rank writes the state itself, even if there is memory for a copy.
        """
        disk, checkpoints = disk_module(), self._memory_checkpoints
        self.checkpoint_directory = directory
        request = DiskRequest(
            directory,
            self._world_size,
            self.placement.shard,
            self.placement.num_shards,
            attempt=str(self.placement.generation),
            keep=keep,
            keep_every=keep_every,
            num_sections=self.rank_state.num_sections,
        )
        self.rank_state.leave_in_background(disk, directory, step)
        is_again, self._persisted_step = self._persisted_step == step, step
        if waits:
            if self._writes:
                self._write_without_copy(request, step)
        elif is_again and self.placement.num_shards > 1:
            self._persist_shard_again(request, step)
        elif self._writes:
            if not self._copy_to_memory(step, request) and self.has_step(step):
                self._write_without_copy(request, step)
        elif self.placement.num_shards == 1:
            self._copy_to_memory(step)
        elif checkpoints is not None:
            self.rank_state.pin(step, checkpoints.steps())

    def _persist_shard_again(self, request: DiskRequest, step: int) -> None:
        """Write a shard after a section. No recovery uses this copy, which has no sharding id,
        because other shards of the step may be in memory without the section."""
        checkpoints = self._memory_checkpoints
        if not self._writes or not self.has_step(step):
            return
        label = msgspec.structs.replace(self.placement.state_copy(step, "memory"), sharding_id=0)
        if checkpoints is not None and checkpoints.begin(label, self._own_part(step), request):
            self._wait_if_written_early(step)
        else:
            self._write_without_copy(request, step)

    def persist_last(
        self,
        order: Persist,
        request: DiskRequest,
        is_stale: Callable[[], bool] = lambda: False,
    ) -> None:
        """Write the last checkpoint of the job, or some of its shards, and return when they are on
        disk.

        Any rank that has a shard can write it. If a rank has not written its small state in
        time, the checkpoint lacks it.

        Args:
            request: this method sets its world size and its shard.
            is_stale: returns True if the missing shards will not come any more.

        Raises:
            CheckpointMissing: this process does not have the step, or another shard is missing.
            OSError: the storage has failed.
        """
        disk, step, self.checkpoint_directory = disk_module(), order.step, request.directory
        self.wait_for_writer()
        self.include_sections(step, order.num_sections)
        if disk.is_superseded(request.directory, step, order.num_sections):
            return
        for number, (its, snapshot) in enumerate(self._last_shards(order, request)):
            if number and is_stale():
                raise CheckpointMissing("the leader has abandoned this checkpoint", step=step)
            disk.write(its, snapshot, self._published, is_stale, is_last=True)

    def _write_without_copy(self, request: DiskRequest, step: int) -> None:
        """Write a checkpoint from the live state, while the training waits."""
        with self._waiting_for_storage():
            snapshot = self._own_part(step)
            problem = disk_module().try_write(request, snapshot, self._published, self._is_aborted)
        if problem:
            self._note(problem)

    def _is_aborted(self) -> bool:
        return self._memory_checkpoints is not None and self._memory_checkpoints.is_aborted()

    @contextmanager
    def _waiting_for_storage(self) -> Iterator[None]:
        """Keep the job from counting as hanging."""
        if self.page is not None:
            self.page.enter_section("checkpoint", int(1e9 * WRITE_TIMEOUT_S))
        yield
        if self.page is not None:
            self.page.leave_section(Activity.TRAINING)

    def _published(self, step: int) -> None:
        if self.page is not None:
            self.page.set_persisted(step)

    def wait_for_writer(self, timeout_s: float = math.inf) -> None:
        """Wait for the checkpoints that the writer process of this node is writing."""
        if self._memory_checkpoints is not None:
            self._memory_checkpoints.wait_for_writer(timeout_s)

    def _last_shards(
        self, order: Persist, request: DiskRequest
    ) -> Iterator[tuple[DiskRequest, StateSnapshot]]:
        """Yield the request and the part for each shard that `persist_last` must write.

        Shard 0 comes last, because the publisher waits for all other shards.
        """
        step = order.step
        parts = self.newest_parts(step, order.sharding_id, from_memory=order.from_memory)
        for shard in sorted(order.shards, reverse=True):
            if shard not in parts:
                raise CheckpointMissing(
                    f"this process does not have shard {shard} of step {step}", step=step
                )
            placement, record = placement_of(parts[shard].tree), parts[shard].tree[RANK][0]
            rank, num_sections = record_of(record).rank, record_of(record).num_sections
            disk_module().write_record(request.directory, step, rank, record, num_sections)
            its = request._replace(shard=shard, num_sections=num_sections)
            its = its._replace(world_size=placement.world_size, num_shards=placement.num_shards)
            yield its, parts[shard]

    def progress(self) -> None:
        """Tell the agent that this rank still makes progress."""
        if self.page is not None:
            self.page.progress()


def _host_copies(tensors: Tensors, old: Tensors) -> Tensors:
    """Return copies in host memory. They use the memory of the old copies, if it fits."""
    copies = {}
    for key, tensor in tensors.items():
        copy = old.get(key)
        if copy is None or (copy.shape, copy.dtype) != (tensor.shape, tensor.dtype):
            copy = torch.empty_like(tensor, device="cpu")
        copies[key] = copy.copy_(tensor.detach())
    return copies


def _unshardable(name: str) -> ConfigError:
    return ConfigError(
        f"only some ranks have {name}, whose tensors could not be restored with diloco= or "
        "--verify-every: keep and update it on all ranks"
    )


def _common_interval(intervals: Sequence[int]) -> int:
    """Return the longest of the intervals that the ranks want, or 0 if a rank wants none."""
    return 0 if 0 in intervals else max(intervals)


def _scaler_marks(registry: ProtectedObjects) -> list[Any]:
    """Return the identity and the version of each scale, which `scaler.update()` changes. None: the
    scaler has no scale yet."""
    scales = [scale_of(scaler) for scaler in registry.scalers]
    return [None if scale is None else (id(scale), version_of(scale)) for scale in scales]


def _all_gather(words: list[int], group: Any) -> list[list[int]]:
    """Return the numbers of every rank, in the order of the ranks. None: this rank is alone."""
    return [words] if group is None else gather_words(words, group)


def _no_group() -> None:
    return None


def disk_module() -> Any:
    """Import `checkpoint_writer`. Only jobs with a checkpoint directory need it, and it imports
    `torch.distributed.checkpoint`, which takes a while."""
    from resilient.state.places import checkpoint_writer

    return checkpoint_writer
