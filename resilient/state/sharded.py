"""Keeps the training state of a process in a job with `parallel=` or FSDP2, and reshards it after a
fault.

`ShardedState` works like `Protected`: parameters and optimizer state are kept by reference, and the
metadata is copied at each commit. But the next generation can have another mesh, so each rank
builds another part of the model. `ShardedState` fills this part from the parts that all ranks have
of the old state (`reshard`). One of the ranks provides everything that cannot be divided, such as
the position in the data, schedulers and learning rates.

A step is useful only if all of its parts exist. But ranks with different parts can be one step
apart. So if there are such ranks, they vote before their optimizer steps. If a fault separates them
all the same, the job returns to a memory checkpoint.

If a rank gets the part that it had, the new objects take over its memory. Otherwise it frees each
old tensor as soon as this has moved, so it never has two parts. A further fault during such a
change returns the job to a memory checkpoint.

A checkpoint on disk contains the parts of the ranks that have written it, and the sharding
metadata. When a generation continues from disk, its ranks read these parts, and then give them to
each other in the same way. A memory checkpoint has the same content, and each rank can read all
parts that its node has, including those that another node has sent.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, NamedTuple, TypeVar

import msgspec

from resilient.core.model import ResumeKind, ResumePoint, StateCopy
from resilient.errors import CheckpointCorrupt, CheckpointMissing, ConfigError
from resilient.page import Page
from resilient.state import shard_checks as checks
from resilient.state.checkpoint_files import DiskRequest
from resilient.state.encoding import (
    Node,
    decode,
    dtype_name,
    encode,
    node_of_tensor,
    tensor_of_node,
    unpack,
)
from resilient.state.gather import gather, gather_distinct
from resilient.state.memory_checkpoint import AUTOMATIC
from resilient.state.optimizers import groups_of
from resilient.state.protect import FIRST_STEPS, Protected, Shard, disk_module
from resilient.state.rank_state import num_sections_in
from resilient.state.registry import ProtectedObjects
from resilient.state.reshard import Held, reshard
from resilient.state.shard_snapshot import part_of, read_placement, size_of, to_snapshot
from resilient.state.sharding import (
    Layouts,
    Mesh,
    Part,
    ShardPlacement,
    StateTensor,
    classes_of,
    exchange,
    layouts_of,
    make_states,
    shards_in,
    share,
    with_states,
)
from resilient.state.snapshot import NAMES, PLACEMENT_KEY, StateSnapshot, Tensors, local_of
from resilient.state.transfer import Link, copy_snapshot
from resilient.wire import WriteCheckpoint

_Sharded = TypeVar("_Sharded", bound="ShardedState")

_OWNER = ".owner"  # key in the metadata of a part that goes to another process
_VALUES = ".values"
"""Key in the metadata of a part, for optimizer state that is not a tensor; see `Values`."""


class HeldPart(NamedTuple):
    """A part of the state that is in this process. It may belong to another rank: then it comes
    from a checkpoint or from an idle process.

    Attributes:
        placement: the sharding of the state, and the rank that the part belongs to.
    """

    placement: ShardPlacement
    step: int
    generation: int
    part: Part

    def state_copy(self, source: str) -> StateCopy:
        """Return the description of this part for the leader."""
        return _shard_of(self.placement).state_copy(self.step, source, self.generation)

    def to_snapshot(self) -> StateSnapshot:
        """Return this part for another process. The tree also says whose part it is."""
        placement = self.placement
        snapshot = to_snapshot(placement, self.step, self.part)
        snapshot.tree[_OWNER] = [self.generation, placement.shard, placement.rank, self.part.record]
        return snapshot

    @staticmethod
    def from_snapshot(snapshot: StateSnapshot) -> HeldPart:
        """Return the part for a result of `to_snapshot`."""
        return _held_part(snapshot, *snapshot.tree.pop(_OWNER))


class _RankReport(msgspec.Struct, frozen=True, array_like=True):
    """The report that a rank sends to all other ranks before the state is moved.

    Attributes:
        old_rank: its rank in the old generation. -1: it has no part of its own.
        has_metadata: it has some part of the resume point, and so the metadata, too.
        mesh: the old mesh. None: the rank has no part.
        records: the `RankRecord`s that it has, by the rank that they belong to.
    """

    old_rank: int
    has_metadata: bool
    mesh: Mesh | None
    records: dict[int, bytes]


class ShardedState(Protected):
    """Like `Protected`, for generations with a mesh. Call `enter` before each `protect`."""

    HAS_MESH = True
    KEEPS_WHOLE_TENSORS = False  # see rank_shards.py

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._init_parts()

    def _init_parts(self) -> None:
        self._mesh: Mesh = (1, 1, 1)
        self._placement: ShardPlacement | None = None  # of the live state
        self._param_names: dict[str, list[str]] = {}  # for each optimizer, in its order
        self._aliases: dict[str, str] = {}  # see `ProtectedObjects`
        self._kept: list[HeldPart] = []  # from idle processes, until the next restore
        self._copy_every = AUTOMATIC
        self._reads_memory = False  # the last restore has needed a memory checkpoint

    @classmethod
    def convert(cls: type[_Sharded], state: Protected) -> _Sharded:
        """Turn the object into a `ShardedState`, unless it is one already, and return it.

        Without `parallel=`, a process learns only late that the job uses FSDP2: from the objects of
        `job.protect`, or from an order of the agent. Many parts of the worker refer to the object
        at that time. So it changes its class, and is not replaced.

        Raises:
            ConfigError: the job verifies its replicas.
        """
        is_new = not isinstance(state, ShardedState)
        if is_new and state.verify_every:
            raise ConfigError(
                "--verify-every does not support FSDP2, or other state that differs between the "
                "ranks: remove the option"
            )
        if not isinstance(state, cls):
            state.__class__ = cls
        assert isinstance(state, cls)
        if is_new:
            state._wants_to_rebalance = False
            state._init_parts()
        return state

    def enter(self, mesh: Mesh, copy_every: int | None = None) -> None:
        """Set the mesh of the next generation.

        Args:
            copy_every: see `Parallel`.
        """
        self._mesh = mesh
        self._copy_every = AUTOMATIC if copy_every is None else copy_every

    @property
    def _layout(self) -> tuple[int, ...]:
        return self._mesh

    @property
    def needs_votes(self) -> bool:
        # Ranks with whole tensors may make local steps, which must not wait for each other.
        return self._shard.num_shards > 1 and not self.KEEPS_WHOLE_TENSORS

    # ------------------------------------------------------------ entering

    def _restore(
        self,
        registry: ProtectedObjects,
        resume_point: ResumePoint,
        generation: int,
        predecessor: Page | None,
        link: Link,
    ) -> None:
        """Fill the objects with this rank's part of the resume point. Collective.

        Raises:
            ConfigError: an object cannot be sharded, or has other names or shapes than before.
            CheckpointMissing: no rank has some element of a tensor.
            CheckpointCorrupt: the restored state is not complete, or differs between replicas.
        """
        group, self._reads_memory = self._group(), False
        if resume_point.kind is ResumeKind.INITIAL:
            tables = self._begin_sharded(registry, link)
        elif resume_point.kind is ResumeKind.MEMORY:
            parts = self._add_memory_checkpoints(resume_point, self._parts_of(resume_point), group)
            if self._reads_memory or not self.has_step(resume_point.step):
                self._live = None  # this frees its memory, unless it is among the parts
            tables = self._reshard(registry, resume_point, parts, predecessor, link)
        else:
            tables = self._load_sharded(registry, resume_point, link)
        shards, self._generation = self._place(tables), generation
        self._kept = []
        self._param_names = {e.name: registry.param_names(e) for e in registry.optimizers}
        self._aliases = dict(registry.aliases)
        self._adopt(registry, resume_point, shards)
        configs = self._gather_configs(registry, self._copy_every)
        self._agree_on_options(configs, resume_point.step, generation, predecessor)
        self._settle(resume_point)
        self._begin_copies(resume_point, group)

    def _place(self, tables: bytes) -> list[int]:
        """Take the place of this rank in new sharding metadata. Return the shard of each rank."""
        shards = shards_in(tables, self._world_size)
        self._placement = ShardPlacement.of(tables, self._mesh, self._rank, shards)
        self._shard = _shard_of(self._placement)
        return shards

    def _begin_sharded(self, registry: ProtectedObjects, link: Link) -> bytes:
        """Begin at step 0. All replicas take the values of the first one. Return the new sharding
        metadata."""
        checks.check_protectable(registry)
        self._live, group = None, self._group()
        self.rank_state.begin()
        checks.check_groups(registry, group)
        state = checks.state_of(registry)
        tables = exchange(state, group)
        layouts = layouts_of(tables)
        classes = classes_of(layouts, self._world_size)
        is_first = classes.index(classes[self._rank]) == self._rank
        held = Held(self._rank, state) if is_first else None
        reshard(layouts, held, state, group, node=self._node, link=link)
        self._check_consistency(registry, layouts, layouts, 0, group)
        return tables

    def _reshard(
        self,
        registry: ProtectedObjects,
        resume_point: ResumePoint,
        parts: Mapping[int, HeldPart],
        predecessor: Page | None,
        link: Link,
    ) -> bytes:
        """Move the state of the resume point to the ranks of the new mesh.

        Args:
            parts: see `_parts_of`.

        Returns:
            The new sharding metadata.
        """
        checks.check_protectable(registry)
        any_part, group = next(iter(parts.values()), None), self._group()
        old = layouts_of(share(None if any_part is None else any_part.placement.tables, group))
        states, values = self._gather_states(parts, group)
        old = with_states(old, states)
        old_rank = self._old_rank(parts)
        records = {
            rank: held_part.part.record
            for rank, held_part in parts.items()
            if held_part.part.record
        }
        if resume_point.kind is ResumeKind.DISK:
            # The shards that this rank has read may belong to other ranks, but it gets the
            # record of the rank with its own number.
            record = self._record_on_disk(resume_point.step)
            records.update({self._rank: record} if record else {})
            reports = self._tell(self._rank, parts, records, group)
        else:
            num_sections = -1 if any_part is None else num_sections_in(any_part.part.tree)
            kept = self.rank_state.find(resume_point.step, predecessor, num_sections)
            own_rank, last = old_rank, self._placement
            if old_rank < 0 or self._reads_memory:
                # A part has only the record of the rank that has copied it. Each rank has also kept
                # its own record in its page.
                is_same = last is not None and last.name == resume_point.sharding_id
                own_rank = last.rank if last is not None and is_same else self._rank
                if not kept and own_rank == self._rank and self._reads_memory:
                    kept = self._record_on_disk(resume_point.step)
                if kept:
                    records.setdefault(own_rank, kept)
                elif not is_same:
                    own_rank = -1  # on another mesh, a surviving rank continues with this record
            reports = self._tell(own_rank, parts, records, group)
        metadata = self._share_metadata(resume_point.step, any_part, reports, group)
        self._fit_groups(registry, metadata.tree)
        for entry in registry.optimizers:
            entry.optimizer.state.clear()
            named = list(zip(registry.param_names(entry), entry.params, strict=True))
            make_states(named, entry.optimizer, old)
            for name, param in named:
                known = name if name in values else old.aliases.get(name, name)
                for slot, node in values.get(known, {}).items():
                    entry.optimizer.state[param][slot] = unpack(node, checks.no_tensor)
            entry.forget()
        copies = {rank: held_part.part.tensors for rank, held_part in parts.items()}

        def give_up() -> None:
            self._live, self._kept = None, []
            for held_part in parts.values():
                held_part.part.tensors.clear()

        held = Held(old_rank, copies.pop(old_rank, {}), copies, give_up) if parts else None
        state = checks.state_of(registry, with_optimizers=True)
        _, new = reshard(old, held, state, group, node=self._node, link=link)
        registry.restore_others(metadata)
        self._check_consistency(registry, new, old, resume_point.step, group)
        self._restore_rank(metadata, reports)
        # Without the optimizer state, the same mesh has the same metadata in each generation.
        return exchange(checks.state_of(registry), group)

    def _tell(
        self, old_rank: int, parts: Mapping[int, HeldPart], records: dict[int, bytes], group: Any
    ) -> list[_RankReport]:
        """Return the reports of all ranks, in their order. Collective."""
        mesh = next((held_part.placement.mesh for held_part in parts.values()), None)
        report = _RankReport(old_rank, bool(parts), mesh, records)
        reports = gather(msgspec.msgpack.encode(report), group)
        return [msgspec.msgpack.decode(data, type=_RankReport) for data in reports]

    def _parts_of(self, resume_point: ResumePoint) -> dict[int, HeldPart]:
        """Return the parts of the resume point that this process has, by the rank that they belong
        to."""
        wanted = resume_point.sharding_id, resume_point.step
        found = {
            held.placement.rank: held
            for held in sorted(self._kept, key=lambda held: held.generation)
            if (held.placement.name, held.step) == wanted
        }
        placement, live = self._placement, self._live
        if placement and live and (placement.name, live.step) == wanted and live.is_intact():
            part = self._share_of(live.step)
            found[placement.rank] = HeldPart(placement, live.step, live.generation, part)
        return found

    def _add_memory_checkpoints(
        self, resume_point: ResumePoint, parts: dict[int, HeldPart], group: Any
    ) -> dict[int, HeldPart]:
        """Return the parts from which this rank restores. Collective.

        If the ranks together have every shard that the memory checkpoint has, this rank uses its
        own parts. Otherwise the ranks read all shards that the memory checkpoint has. They must not
        mix both kinds, because their own parts may include a section that has run after the
        checkpoint.
        """
        checkpoints, step = self._memory_checkpoints, resume_point.step
        found = [] if checkpoints is None else checkpoints.find(step, resume_point.sharding_id)
        own = [[held.placement.shard, held.generation] for held in parts.values()]
        report = encode([own, [[its.shard, its.generation] for its in found]])
        reports = [decode(data) for data in gather(report, group)]
        # If the step was repeated, only the copy from the newest generation is valid.
        newest = dict(sorted(pair for _, pairs in reports for pair in pairs))
        in_ranks = dict(sorted(pair for pairs, _ in reports for pair in pairs))
        newest = {shard: its for shard, its in newest.items() if its >= in_ranks.get(shard, -1)}
        self._reads_memory = any(
            shard not in in_ranks or its > in_ranks[shard] for shard, its in newest.items()
        )
        parts = {
            rank: held
            for rank, held in parts.items()
            if held.generation == in_ranks[held.placement.shard]
            or not any(held is given for given in self._kept)
        }
        if not self._reads_memory:
            return parts
        parts = {rank: held for rank, held in parts.items() if held.placement.shard not in newest}
        for shard, held in self._in_memory(resume_point).items():
            if held.generation == newest.get(shard):
                parts[held.placement.rank] = held
        return parts

    def _in_memory(self, resume_point: ResumePoint) -> dict[int, HeldPart]:
        """Return the parts of the resume point in the memory of this node, by shard."""
        checkpoints, parts = self._memory_checkpoints, {}
        if checkpoints is not None:
            for its in reversed(checkpoints.find(resume_point.step, resume_point.sharding_id)):
                snapshot, extra, *_ = checkpoints.read(its)
                parts[its.shard] = _held_part(snapshot, its.generation, its.shard, *extra)
        return parts

    def _shards_of(
        self, resume_point: ResumePoint, *, from_memory: bool = False
    ) -> dict[int, HeldPart]:
        """Return the newest part for each shard that this process or its node has.

        Args:
            from_memory: of two parts from the same generation, prefer the memory checkpoint.
        """
        own, in_memory = self._parts_of(resume_point), self._in_memory(resume_point)
        first, last = (own, in_memory) if from_memory else (in_memory, own)
        parts = [*first.values(), *last.values()]
        return {its.placement.shard: its for its in sorted(parts, key=lambda its: its.generation)}

    def _extra(self) -> Node:
        live = self._live
        return [self._rank, None if live is None else self.rank_state.by_step.get(live.step)]

    def _num_bytes_to_copy(self, snapshot: StateSnapshot) -> int:
        assert self._placement is not None
        tied = [snapshot.parameters[name] for name in self._aliases.values()]
        more_bytes = len(self._placement.tables) + sum(local_of(its).nbytes for its in tied)
        return super()._num_bytes_to_copy(snapshot) + more_bytes

    def _old_rank(self, parts: Mapping[int, HeldPart]) -> int:
        """Return the rank that this process had when it got its own part. -1: all parts belong to
        others."""
        own = self._placement
        mine = None if own is None else parts.get(own.rank)
        return own.rank if own and mine and mine.placement.name == own.name else -1

    def _share_of(self, step: int) -> Part:
        """Return this rank's own part of the state at a step."""
        snapshot = self._snapshot(step)
        tensors = {**snapshot.parameters, **snapshot.buffers}
        tensors.update((alias, tensors[name]) for alias, name in self._aliases.items())
        tensors.update((self._label(key), tensor) for key, tensor in snapshot.states.items())
        states = tuple(
            StateTensor(self._label(key), dtype_name(whole.dtype), tuple(whole.shape))
            for key, whole in snapshot.states.items()
        )
        values = checks.values_of(snapshot.tree, self._param_names)
        tree = {**snapshot.tree, _VALUES: values, NAMES: self._names}
        return Part(tensors, states, tree, snapshot.others, self.rank_state.by_step.get(step))

    def _label(self, key: str) -> str:
        """Return the name of an optimizer state tensor that begins with the name of its parameter.
        For "optimizer.state.3.exp_avg", this may be "model.layers.0.weight/exp_avg"."""
        for name, params in self._param_names.items():
            prefix = f"{name}.state."
            if key.startswith(prefix):
                index, _, slot = key.removeprefix(prefix).partition(".")
                return f"{params[int(index)]}/{slot}"
        raise CheckpointCorrupt(f"{key} is state of an optimizer that is not protected")

    def _gather_states(
        self, parts: Mapping[int, HeldPart], group: Any
    ) -> tuple[list[StateTensor], checks.Values]:
        """Return the optimizer state that any rank has. Collective.

        Returns:
            Descriptions of the tensors, and all other values themselves.
        """
        own = list(dict.fromkeys(s for held in parts.values() for s in held.part.states))
        kept = [held.part.tree.get(_VALUES, {}) for held in parts.values()]
        all_states, all_kept = gather_distinct([msgspec.msgpack.encode(own), encode(kept)], group)
        found: dict[str, StateTensor] = {}
        for data in dict.fromkeys(all_states):
            for entry in msgspec.msgpack.decode(data, type=list[StateTensor]):
                known = found.setdefault(entry.name, entry)
                if known != entry:
                    raise CheckpointCorrupt(
                        f"{entry.name} is {known} on some ranks, and {entry} on others"
                    )
        values: checks.Values = {}
        for data in dict.fromkeys(all_kept):
            for values_of_part in decode(data):
                for name, slots in values_of_part.items():
                    if values.setdefault(name, slots) != slots:
                        raise CheckpointCorrupt(
                            f"state of {name} is {values[name]} on some ranks, {slots} on others"
                        )
        return list(found.values()), values

    def _share_metadata(
        self, step: int, any_part: HeldPart | None, reports: list[_RankReport], group: Any
    ) -> StateSnapshot:
        """Return the metadata that all ranks have in common. The first rank that has it sends it to
        all others. Collective.

        Args:
            any_part: a part of the resume point that this process has, if there is one.
        """
        source = next((rank for rank, report in enumerate(reports) if report.has_metadata), None)
        if source is None:
            raise CheckpointMissing(
                "no rank has the position in the data, the learning rates and the schedulers"
            )
        data = b""
        if source == self._rank:
            assert any_part is not None
            tensors = {key: node_of_tensor(its) for key, its in any_part.part.others.items()}
            data = encode([dict(any_part.part.tree), tensors])
        (all_data,) = gather_distinct([data], group)
        tree, tensors = decode(all_data[source])
        tree.pop(_VALUES, None)
        tree.pop(NAMES, None)
        others = {key: tensor_of_node(node) for key, node in tensors.items()}
        return StateSnapshot(step, tree, others=others)

    def _fit_groups(self, registry: ProtectedObjects, tree: Mapping[str, Node]) -> None:
        """Give the optimizers as many parameter groups as the saved state has."""
        registry.check_names(tree)
        if self._mesh[0] == 1:  # the tree names only the parameters of one pipeline stage
            registry.fit_groups(tree)
        for entry in registry.optimizers:
            num_groups = len(entry.optimizer.param_groups)
            num_saved = len(groups_of(tree[entry.name]))
            if num_saved != num_groups:
                raise ConfigError(
                    f"{entry.name} has {num_groups} parameter groups, but its saved state has "
                    f"{num_saved}: create the same groups on every rank. If a pipeline stage has "
                    "no parameters for a group, leave the group empty"
                )

    def _restore_rank(self, snapshot: StateSnapshot, reports: list[_RankReport]) -> None:
        """Restore the small state of this rank.

        If the mesh has changed, all ranks of a tensor-parallel group get the random number
        generators of its first rank. They must draw the same numbers for the values that they
        compute together.
        """
        records = {rank: data for report in reports for rank, data in report.records.items()}
        old_mesh = next((report.mesh for report in reports if report.mesh is not None), None)
        if old_mesh == self._mesh:
            self.rank_state.restore(snapshot, records.get(self._rank))
            return
        first = self._rank - self._rank % self._mesh[2]
        own, of_first = (records.get(reports[rank].old_rank) for rank in (self._rank, first))
        self.rank_state.restore(snapshot, own, generators_of=(first, of_first))

    def _check_consistency(
        self, registry: ProtectedObjects, layouts: Layouts, old: Layouts, step: int, group: Any
    ) -> None:
        """Check the restored state of all ranks. Collective.

        Args:
            layouts, old: the sharding after and before the restore.

        Raises:
            CheckpointCorrupt: an element is missing, replicas differ, or optimizer state is
                incomplete.
        """
        checks.check_stages(registry, layouts, self._mesh)
        if problem := checks.find_inconsistency(registry, layouts, old, group):
            raise CheckpointCorrupt(
                f"the state is inconsistent: {problem}", step=step, rank=self._rank
            )

    # ------------------------------------------------------------ copies of the state

    def commit(self, step: int, *, is_wary: bool = False) -> None:
        """Record the current state, and check that it can be resharded."""
        super().commit(step, is_wary=is_wary)
        metadata = self._snapshot(step)
        checks.check_others(metadata.others)
        # Optimizers create their state in the first steps.
        if self._num_commits <= FIRST_STEPS:
            checks.values_of(metadata.tree, self._param_names)

    def end_function(self) -> None:
        """Add the changes that the train function has made after the last step to this step."""
        self.wait_for_copies()
        if self._live is not None and not self._live.is_dirty:
            self._live.take_marks()
            self._live.drop_checksums()
            self._live.accept()

    def _begin_copies(self, resume_point: ResumePoint, group: Any) -> None:
        """Make a memory checkpoint now if a single fault would lose a shard. Collective."""
        checkpoints = self._memory_checkpoints
        if self._shard.num_shards > 1 and checkpoints is not None and checkpoints.is_on:
            needed = (resume_point.step, resume_point.sharding_id) if self._reads_memory else None
            checkpoints.keep_best(lambda data: gather(data, group), needed, self._shard.sharding_id)
            self.checkpoint_in_memory()

    def state_copies(self) -> tuple[StateCopy, ...]:
        """Return the copies that this process can give, including those that belong to other ranks.
        The process leaves the generation with this call."""
        found = list(super().state_copies())
        found += [held.state_copy("copy") for held in self._kept]
        return tuple(dict.fromkeys(found))

    # ------------------------------------------------------------ the disk

    def _load_sharded(
        self, registry: ProtectedObjects, resume_point: ResumePoint, link: Link
    ) -> bytes:
        """Restore the resume point from disk. The ranks divide the shards of the checkpoint among
        each other, and each rank reads some of them.

        Returns:
            The new sharding metadata.
        """
        disk, directory = disk_module(), self.checkpoint_directory
        if directory is None:
            raise CheckpointMissing("there is no checkpoint directory", step=resume_point.step)
        self._live = self._placement = None
        self._kept = []
        node, num_shards = disk.load_placement(directory, resume_point.step)
        if node is None or not (node[0] or self.KEEPS_WHOLE_TENSORS):
            raise ConfigError(
                f"the checkpoint of step {resume_point.step} was written by a job without "
                "parallel= and FSDP2: leave them out, or choose another --checkpoint-dir"
            )
        old = read_placement(node, resume_point.step)
        try:
            classes = shards_in(old.tables, size_of(old.mesh))
        except (msgspec.MsgspecError, LookupError) as error:
            raise CheckpointCorrupt(
                f"the sharding metadata cannot be read: {error}", step=resume_point.step
            ) from None
        parts = {}
        for shard in range(num_shards):
            rank = classes.index(shard) if shard in classes else shard
            if rank % self._world_size == self._rank:
                snapshot = disk.load(directory, resume_point.step, shard)
                parts[rank] = HeldPart(
                    replace(old, rank=rank, shard=shard), resume_point.step, -1, part_of(snapshot)
                )
                self._progress()
        return self._reshard(registry, resume_point, parts, None, link)

    def _snapshot_to_write(self, step: int) -> StateSnapshot:
        assert self._placement is not None
        return to_snapshot(self._placement, step, self._share_of(step))

    def _last_shards(
        self, order: WriteCheckpoint, request: DiskRequest
    ) -> Iterator[tuple[DiskRequest, StateSnapshot]]:
        """Yield shards that this process or its node has.

        Shard 0 comes last, because the publisher waits for all other shards.
        """
        step = order.step
        resume_point = ResumePoint(ResumeKind.MEMORY, step, sharding_id=order.sharding_id)
        by_shard = self._shards_of(resume_point, from_memory=order.from_memory)
        for shard in sorted(order.shards, reverse=True):
            if shard not in by_shard:
                raise CheckpointMissing(
                    f"this process does not have shard {shard} of step {step}", step=step
                )
            placement, _, _, part = by_shard[shard]
            if part.record:
                disk_module().write_record(
                    self.checkpoint_directory, step, placement.rank, part.record
                )
            request = request._replace(
                world_size=size_of(placement.mesh), shard=shard, num_shards=placement.num_shards
            )
            yield request, to_snapshot(placement, step, part)

    # ------------------------------------------------------------ passing parts to other processes

    def give(self, resume_point: ResumePoint, group: Any) -> None:
        """Send the shards that this process or its node has to rank 1 of the group."""
        snapshots = [held.to_snapshot() for held in self._shards_of(resume_point).values()]
        for snapshot in [*snapshots, StateSnapshot(0)]:  # the empty one marks the end
            copy_snapshot(snapshot, [0], [1], Link(group, progress=self._progress))

    def take(self, group: Any) -> None:
        """Receive the shards that rank 0 of the group sends with `give`, and keep them."""
        link = Link(group, progress=self._progress)
        while (snapshot := copy_snapshot(None, [0], [1], link)).tree:
            self._kept.append(HeldPart.from_snapshot(snapshot))

    def take_out(self, resume_point: ResumePoint) -> tuple[Node, Tensors]:
        """Return the parts of the resume point that this process has, for `put_in`."""
        snapshots = [held.to_snapshot() for held in self._parts_of(resume_point).values()]
        tensors = {
            f"{number} {key}": tensor.cpu()
            for number, snapshot in enumerate(snapshots)
            for key, tensor in snapshot.flatten().items()
        }
        return [[snapshot.step, snapshot.tree] for snapshot in snapshots], tensors

    def put_in(self, node: Node, tensors: Tensors) -> None:
        """Keep the parts that `take_out` has returned in another process."""
        for number, (step, tree) in enumerate(node):
            prefix = f"{number} "
            own = {
                key.removeprefix(prefix): t for key, t in tensors.items() if key.startswith(prefix)
            }
            snapshot = StateSnapshot.unflatten(step, tree, own)
            self._kept.append(HeldPart.from_snapshot(snapshot))


def _held_part(
    snapshot: StateSnapshot, generation: int, shard: int, rank: int, record: bytes | None
) -> HeldPart:
    """Return the part that a rank has turned into a snapshot."""
    placement = read_placement(snapshot.tree[PLACEMENT_KEY], snapshot.step)
    part = part_of(snapshot)._replace(record=record)
    return HeldPart(replace(placement, rank=rank, shard=shard), snapshot.step, generation, part)


def _shard_of(placement: ShardPlacement) -> Shard:
    return Shard(placement.shard, placement.num_shards, placement.name)
