"""Keeps parameters and optimizer state that differ between the ranks of a job without a mesh.

**If these tensors differ between the ranks, the state of each rank is a shard.** Examples are ZeRO,
optimizers that keep the momentum of each parameter on one rank, and local SGD. The ranks find this
out by comparing checksums, first at the start and before they commit the first step. From then on,
`ShardedState` keeps and copies the shards. Their sharding metadata has no tables, because no tensor
is cut. A new process learns from the resume point that the state has such shards.

On the same number of ranks, each rank gets its old shard as a whole. On another number, each rank
begins with one of the old shards, and also gets the optimizer state that only other ranks had.
Usually, only the code of the optimizer knows which rank needs the state of a parameter now. So all
ranks get it, and a rank drops it when the parameter has changed and this state has not.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain
from typing import Any, NamedTuple

import msgspec
from torch import Tensor

from resilient.core.model import ResumeKind, ResumePoint
from resilient.core.reshard import Even, Grid, Holders, TensorLayout
from resilient.errors import CheckpointMissing, ConfigError
from resilient.page import Page
from resilient.state.encoding import Node, decode, dtype_name, dtype_of, encode, pack, unpack
from resilient.state.fingerprint import checksum, checksums_of, digest_of, sample_of
from resilient.state.gather import gather, gather_words
from resilient.state.optimizers import OptimizerEntry
from resilient.state.protect import Protected, Shard, disk_module
from resilient.state.registry import ProtectedObjects
from resilient.state.reshard import Held, reshard
from resilient.state.sharded import HeldPart, ShardedState
from resilient.state.sharding import MIN_NAME_OF_TABLES, Layouts, Part, StateTensor
from resilient.state.snapshot import NAMES, RANK, StateSnapshot, Tensors
from resilient.state.transfer import Link, copy_snapshot

_WAS_RESIZED = ".was_resized"  # key in the metadata of a part


class _TensorSummary(NamedTuple):
    """A tensor of one rank. The shape (-1,) stands for an optimizer with its own format."""

    checksum: int
    dtype: str
    shape: tuple[int, ...]


_Survey = dict[str, dict[int, _TensorSummary]]
"""For each tensor, what each rank has of it."""


class RankShards(ShardedState):
    """A `ShardedState` in which each rank has one shard, and no tensor is cut."""

    KEEPS_WHOLE_TENSORS = True

    _was_resized = False  # the number of ranks has changed at some time in the job

    @staticmethod
    def was_cut(state: Protected, resume_point: ResumePoint) -> bool:
        """Return whether the job has had a mesh. A script may leave FSDP2 out on a single rank."""
        names = resume_point.sharding_id, state._shard.sharding_id
        return max(names) >= MIN_NAME_OF_TABLES

    @classmethod
    def choose(cls, state: Protected, resume_point: ResumePoint) -> None:
        """Give the state of a job without a mesh the class that can restore the resume point."""
        has_shards = bool(resume_point.sharding_id)
        if resume_point.kind is ResumeKind.DISK and state.checkpoint_directory is not None:
            node, _ = disk_module().load_placement(state.checkpoint_directory, resume_point.step)
            has_shards = node is not None and not node[0]
        if has_shards:
            cls.convert(state)
        elif isinstance(state, ShardedState):  # the job returns to a step before the shards
            state._live = None
            state.__class__, state._shard = Protected, Shard()  # type: ignore[assignment]

    @classmethod
    def watch(cls, state: Protected) -> None:
        """Note the restored optimizer state, if this rank may not use all of it."""
        is_resized = state._was_resized if isinstance(state, cls) else state.must_compare
        if is_resized and state._registry is not None:
            state._unused = [
                (entry, param, checksum(sample_of(param)), _checksums_in(entry.keeper.state[param]))
                for entry in state._registry.optimizers
                for param in entry.params
                if param in entry.keeper.state
            ]

    @classmethod
    def split(cls, state: Protected, *, has_ddp: bool) -> None:
        """Compare the tensors of all ranks, and make them shards if they differ. Collective.

        Args:
            has_ddp: the script has a DDP module. So it has left parameters out on purpose.

        Raises:
            ConfigError: the script has forgotten DDP, or the job verifies its replicas.
        """
        registry, live, group = state._registry, state._live, state._peers()
        is_first, state.must_compare = state.must_compare, False
        if state.HAS_MESH or registry is None or live is None or group is None:
            return
        unused, state._unused = state._unused, []
        is_first |= live.step == 0
        if live.step and state.verify_every:
            return  # a difference is then a fault of the hardware, which the verifier finds
        summary = _summarize_live(registry, is_sample=not is_first)
        digests = gather_words([digest_of(msgspec.msgpack.encode(sorted(summary.items())))], group)
        if all(its == digests[0] for its in digests):
            return
        _drop_unused(unused)
        survey = _survey({group.rank(): _summarize_live(registry, is_sample=not is_first)}, group)
        conflicts = _conflicts(survey)
        trained = {id(p) for its in registry.hooked for g in its.param_groups for p in g["params"]}
        for name, param in registry.parameters.items() if is_first and not has_ddp else ():
            if name in conflicts and id(param) in trained:
                raise ConfigError(
                    f"{name} differs between the ranks: wrap the model in DistributedDataParallel. "
                    "For local steps, use its no_sync()"
                )
        shards = cls.convert(state)
        shards._unused, shards._was_resized = unused, bool(unused)
        shards._begin_shards(registry, live.step, survey)

    def _begin_shards(self, registry: ProtectedObjects, step: int, survey: _Survey) -> None:
        """Turn the last committed step into shards, in the middle of a generation. Collective."""
        if self._rank == 0:
            partial = (key for key, its in survey.items() if len(its) < self._world_size)
            name, (limit, _) = next(chain(_conflicts(survey), partial)), _limit(registry, survey)
            self._note(
                f"{name} differs between the ranks, so the state of each rank is a shard"
                + (f". On another number of ranks, {limit}" if limit else "")
            )
        if (checkpoints := self._memory_checkpoints) is not None:
            for old in checkpoints.steps():  # they would give all ranks the state of one
                checkpoints.erase_unsharded(old)
        self.enter((1, self._world_size, 1))
        resume_point = ResumePoint(ResumeKind.MEMORY, step)
        self._prepare_disk(resume_point, self._place(b""))
        # If the step in progress has overwritten the committed one, the copies begin after it.
        (first,) = max(gather_words([step if self.has_step(step) else step + 1], self._group()))
        configs = self._gather_configs(registry, self._copy_every)
        self._agree_on_options(configs, first, self._generation, None)
        self.checkpoint_in_memory()

    @property
    def _layout(self) -> tuple[int, ...]:
        return (self._world_size,)

    def _share_of(self, step: int) -> Part:
        snapshot = self._snapshot(step)
        states = tuple(
            StateTensor(key, dtype_name(its.dtype), tuple(its.shape))
            for key, its in snapshot.states.items()
        )
        tensors = {**snapshot.parameters, **snapshot.buffers, **snapshot.states}
        tree = {**snapshot.tree, NAMES: self._names, _WAS_RESIZED: self._was_resized}
        return Part(tensors, states, tree, snapshot.others, self.rank_state.by_step.get(step))

    def _reshard(
        self,
        registry: ProtectedObjects,
        resume_point: ResumePoint,
        parts: Mapping[int, HeldPart],
        predecessor: Page | None,
        link: Link,
    ) -> bytes:
        held, is_heir = self._get_shard(parts, link._replace(device=None))
        snapshot, live = StateSnapshot(held.step, dict(held.part.tree)), self._live
        snapshot.tree.pop(NAMES)
        snapshot.others, self._was_resized = held.part.others, snapshot.tree.pop(_WAS_RESIZED)
        states = {its.name for its in held.part.states}
        for key, tensor in held.part.tensors.items():
            if key not in states:
                is_parameter = key in registry.parameters
                (snapshot.parameters if is_parameter else snapshot.buffers)[key] = tensor
            elif live is not None and live.snapshot.states.get(key) is tensor:
                snapshot.states[key] = tensor
            else:  # the optimizer must not write to a checkpoint
                memory = registry.memory_for("states", key, tensor.dtype, tensor.shape, "cpu")
                snapshot.states[key] = memory.copy_(tensor)
        registry.restore(snapshot)
        self.rank_state.restore(snapshot, snapshot.tree[RANK][0] if is_heir else None)
        if held.placement.num_shards != self._world_size:
            self._spread(registry, parts, snapshot.states, link)
            self._was_resized = True
        return b""

    def _get_shard(self, parts: Mapping[int, HeldPart], link: Link) -> tuple[HeldPart, bool]:
        """Give each rank one of the old shards. Collective.

        Returns:
            The shard, and whether this rank continues the old rank. Else it is an additional one.
        """
        own = [
            self._old_rank(parts),
            [*parts],
            [its.placement.num_shards for its in parts.values()],
        ]
        reports = [decode(its) for its in gather(encode(own), self._group())]
        senders = {old: rank for rank, (_, olds, _) in enumerate(reports) for old in olds}
        if {num_shards for *_, sizes in reports for num_shards in sizes} != {len(senders)}:
            raise CheckpointMissing(f"the ranks have only the shards {sorted(senders)}")
        olds = [*range(self._world_size)]
        if len(senders) != self._world_size:  # a rank that has survived keeps its shard
            free = iter(sorted(senders.keys() - {old for old, *_ in reports}))
            olds = [old if old >= 0 else next(free, -1) for old, *_ in reports]
        mine = None
        for rank, old in enumerate(olds):  # the common order prevents a deadlock
            wanted = old if old >= 0 else rank % len(senders)
            sender = rank if wanted in reports[rank][1] else senders[wanted]
            if rank == self._rank:
                mine = parts.get(wanted) or HeldPart.from_snapshot(
                    copy_snapshot(None, [sender], [rank], link)
                )
            elif sender == self._rank:
                copy_snapshot(parts[wanted].to_snapshot(), [sender], [rank], link)
        assert mine is not None
        return mine, olds[self._rank] >= 0

    def _spread(
        self, registry: ProtectedObjects, parts: Mapping[int, HeldPart], states: Tensors, link: Link
    ) -> None:
        """Move the optimizer state that only some of the old ranks had. Collective.

        Args:
            states: the optimizer state of the shard with which this rank has begun.

        Raises:
            ConfigError: some state fits only the old number of ranks.
        """
        summaries, nodes, group = {}, [], self._group()
        for rank, (*_, part) in parts.items():
            keys = [*registry.parameters, *(its.name for its in part.states)]
            summaries[rank] = _summarize(registry, {k: part.tensors[k] for k in keys}, part.others)
            nodes.append({entry.name: part.tree[entry.name][1] for entry in registry.optimizers})
        survey = _survey(summaries, group)
        num_old = len(survey[next(iter(registry.parameters))])
        limit, is_fatal = _limit(registry, survey)
        message = (
            f"the number of ranks has changed from {num_old} to {self._world_size}, so {limit}"
        )
        if is_fatal:
            raise ConfigError(f"{message}. Start it with {num_old} ranks")
        if limit and self._rank == 0:
            self._note(message)
        old, new = Layouts({}, {}), {}
        for key, by_rank in survey.items():
            if len(by_rank) < num_old:
                _, dtype, shape = by_rank[min(by_rank)]
                grid = Grid([Even(size, 1) for size in shape], Holders([sorted(by_rank)]))
                old.tensors[key] = TensorLayout(dtype, dtype_of(dtype).itemsize, grid)

        def get(key: str, kind: str) -> Tensor:
            if (its := old.tensors.get(key)) is None:
                return states[key]
            new[key] = registry.memory_for("states", key, dtype_of(its.dtype), its.grid.shape, kind)
            return new[key]

        nodes = [its for data in gather(encode(nodes), group) for its in decode(data)]
        for entry in registry.optimizers:
            # A rank that does not keep the state of a parameter may have an empty dict for it.
            found = (pair for its in nodes for pair in its[entry.name] if type(pair[0]) is int)
            fullest = dict(sorted(found, key=lambda pair: len(pair[1])))
            kept = {id(param) for its in entry.keeper.param_groups for param in its["params"]}
            for index, node in fullest.items():
                entry.keeper.state.pop(param := entry.params[index], None)
                if id(param) in kept:
                    entry.keeper.state[param] = unpack(node, get)
        held = Held(-1, {}, {rank: its.part.tensors for rank, its in parts.items()})
        reshard(old, held, new, group, node=self._node, link=link)

    def commit(self, step: int, *, is_wary: bool = False) -> None:
        """Drop the optimizer state that another rank keeps now, and record the current state."""
        _drop_unused(self._unused)
        Protected.commit(self, step, is_wary=is_wary)  # a whole shard can contain any state


def _drop_unused(unused: list[tuple[OptimizerEntry, Tensor, int, Node]]) -> None:
    """Drop the optimizer state that has not changed with its parameter; see `Protected._unused`."""
    candidates, unused[:] = list(unused), []
    for entry, param, of_param, of_state in candidates:
        if checksum(sample_of(param)) == of_param:
            unused.append((entry, param, of_param, of_state))
        elif _checksums_in(entry.keeper.state.get(param)) == of_state:
            del entry.keeper.state[param]


def _checksums_in(state: Any) -> Node:
    """Return the optimizer state of a parameter, with checksums in place of its tensors."""
    return pack(state, "state", lambda path, tensor: str(checksums_of({path: tensor})))


def _summarize_live(registry: ProtectedObjects, *, is_sample: bool) -> dict[str, _TensorSummary]:
    """Describe the parameters and the optimizer state as they are now."""
    tensors = dict(registry.parameters)
    for entry in registry.optimizers:
        entry.read()
        tensors |= entry.states
    others = registry.read_metadata()[1] if registry.own_formats else {}
    return _summarize(registry, tensors, others, is_sample=is_sample)


def _summarize(
    registry: ProtectedObjects, tensors: Tensors, others: Tensors, *, is_sample: bool = False
) -> dict[str, _TensorSummary]:
    """Describe the tensors, and the optimizers with their own format, which are in `others`."""
    sums = checksums_of({k: sample_of(t) for k, t in tensors.items()} if is_sample else tensors)
    found = {
        k: _TensorSummary(sums[k], dtype_name(t.dtype), (*t.shape,)) for k, t in tensors.items()
    }
    for name in registry.own_formats:
        sums = checksums_of({k: t for k, t in others.items() if k.startswith(f"{name}.")})
        found[name] = _TensorSummary(digest_of(encode(sorted(sums.items()))), "", (-1,))
    return found


def _survey(own: dict[int, dict[str, _TensorSummary]], group: Any) -> _Survey:
    """Return what all ranks have, given the summaries of some ranks. Collective."""
    found: _Survey = {}
    for data in gather(msgspec.msgpack.encode(own), group):
        by_rank = msgspec.msgpack.decode(data, type=dict[int, dict[str, _TensorSummary]])
        for rank, summaries in by_rank.items():
            for key, summary in summaries.items():
                found.setdefault(key, {})[rank] = summary
    return found


def _conflicts(survey: _Survey) -> list[str]:
    """Return the tensors of which the ranks have different values."""
    return [key for key, by_rank in survey.items() if len(set(by_rank.values())) > 1]


def _limit(registry: ProtectedObjects, survey: _Survey) -> tuple[str, bool]:
    """Return what is lost on another number of ranks, or "", and whether the job must end then.

    State with another shape than the parameters may be a slice, whose size depends on this number.
    """
    shapes = {(), *(tuple(param.shape) for param in registry.parameters.values())}
    conflicts = _conflicts(survey)
    for key in conflicts:
        if any(its.shape not in shapes for its in survey[key].values()):
            return f"the job cannot continue, because only the optimizer can divide {key}", True
    if conflicts:
        return f"each rank keeps its own {conflicts[0]}, and that of a missing rank is lost", False
    return "", False
