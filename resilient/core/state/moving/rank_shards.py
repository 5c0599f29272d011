"""Keeps parameters and optimizer state that differ between the ranks of a job without a mesh.

**If these tensors differ between the ranks, the state of each rank is a shard.** Examples are ZeRO,
optimizers that keep the momentum of each parameter on one rank, and local SGD. The same holds for
the large values of other objects; see rank_state.py. The ranks find this out by comparing
checksums, first at the start and before they commit the first step. From then on, each rank has its
own part of the state; see parts.py. A new process learns this from the resume point.

On the same number of ranks, each rank gets its old shard as a whole. On another number, each rank
begins with one of the old shards, and also gets the optimizer state that only other ranks had.
Usually, only the code of the optimizer knows which rank needs the state of a parameter now. So all
ranks get it, and a rank drops it when the parameter has changed and this state has not.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import chain, compress
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
from msgspec import structs
from torch import Tensor

from resilient.core import on_demand
from resilient.core.state.encoding import decode, dtype_name, encode
from resilient.core.state.fingerprint import checksum, checksums_of, digest_of, with_checksums
from resilient.core.state.gather import distinct_words, gather
from resilient.core.state.manifest import Entry, OptimizerMetadata
from resilient.core.state.moving.transfer import Link
from resilient.core.state.objects.optimizers import (
    hyperparameters_in,
    undivided_values,
    values_by_parameter,
)
from resilient.core.state.objects.registry import ProtectedObjects
from resilient.core.state.owners import object_of, without
from resilient.core.state.parts import Part, as_part
from resilient.core.state.small_state.buffers import PREFIX
from resilient.core.state.snapshot import StateSnapshot
from resilient.errors import ConfigError

if TYPE_CHECKING:
    from resilient.core.state.moving import reshard, sharding
else:
    reshard = on_demand.module("resilient.core.state.moving.reshard")
    sharding = on_demand.module("resilient.core.state.moving.sharding")

_COPY_AFTER_DDP = (
    "To avoid this, copy the model after DistributedDataParallel has made its weights equal, or "
    "use one seed on all ranks"
)


class _TensorSummary(NamedTuple):
    """A tensor of one rank, or another value of its optimizers, which has no dtype."""

    checksum: int
    dtype: str
    shape: tuple[int, ...]
    is_attribute: bool = False


_Survey = dict[str, dict[int, _TensorSummary]]
"""For each tensor, what each rank has of it."""


class _RareStates(NamedTuple):
    """The optimizers of an old rank, with the entries of the tensors that some other rank lacks."""

    entries: dict[str, Entry]
    optimizers: dict[str, OptimizerMetadata]


class UnusedStates:
    """Watches the restored optimizer state, because this rank may not use all of it."""

    def __init__(self, registry: ProtectedObjects) -> None:
        self._candidates = [
            (entry, param, checksum(param), entry.checksums_of(param))
            for entry in registry.optimizers
            for param in entry.params
            if param in entry.state
        ]

    def drop(self) -> None:
        """Drop the optimizer state that has not changed with its parameter."""
        candidates, self._candidates = self._candidates, []
        for entry, param, of_param, of_state in candidates:
            if checksum(param) == of_param:
                self._candidates.append((entry, param, of_param, of_state))
            elif entry.checksums_of(param) == of_state:
                del entry.state[param]


def find_difference(
    registry: ProtectedObjects,
    group: Any,
    unused: UnusedStates | None,
    owned: Collection[str],
    *,
    is_first: bool,
    is_start: bool,
    has_ddp: bool,
) -> str:
    """Compare the tensors of all ranks. Return a line that names a difference, or "". Collective.

    Args:
        unused: drops its state if there is a difference.
        owned: the objects that are not compared, because only some ranks have them.
        is_first: the ranks have not made a step together since the last comparison.
        is_start: the job has made no step yet.
        has_ddp: the script has a DDP module. So it has left parameters out on purpose.

    Raises:
        ConfigError: the script has forgotten DDP.
    """
    summary = _summarize_live(registry, owned)
    digest = digest_of(msgspec.msgpack.encode(sorted(summary.items())))
    if len(distinct_words([digest], group)) == 1:
        return ""
    if unused is not None:
        unused.drop()
    survey = _survey({group.rank(): _summarize_live(registry, owned)}, group)
    conflicts = _conflicts(survey)
    trained = {
        id(p) for optimizer in registry.hooked for g in optimizer.param_groups for p in g["params"]
    }
    if is_first and not has_ddp:
        for name, param in registry.parameters.items():
            if name in conflicts and id(param) in trained:
                raise ConfigError(
                    f"{name} differs between the ranks: wrap the model in DistributedDataParallel. "
                    "For local steps, use its no_sync()"
                )
    partial = (key for key, found in survey.items() if len(found) < group.size())
    name, (limit, _) = next(chain(conflicts, partial)), _limit(registry, survey, group.size())
    sentences = [shard_line(name, registry.of_some)]
    if is_start and name in conflicts and _is_copy(name, registry, survey, trained):
        sentences.append(_COPY_AFTER_DDP)
    if limit:
        sentences.append(f"On another number of ranks, {limit}")
    return ". ".join(sentences)


def _is_copy(name: str, registry: ProtectedObjects, survey: _Survey, trained: set[int]) -> bool:
    """Return whether an untrained parameter has the bits of a trained one on some rank.

    Args:
        trained: the ids of the parameters that an optimizer has.
    """
    keys = [key for key, param in registry.parameters.items() if id(param) in trained]
    of_model = {pair for key in keys for pair in survey[key].items()}
    is_untrained = name in registry.parameters and name not in keys
    return is_untrained and not of_model.isdisjoint(survey[name].items())


def shard_line(key: str, of_some: Collection[str]) -> str:
    """Return the line which says that this tensor or value makes the state of each rank a shard."""
    name = object_of(key.removeprefix(PREFIX))
    cause = f"{key.partition(' #')[0]} differs between the ranks"  # see `ModuleBuffers`
    return (
        f"{f'only some ranks have {name}' if name in of_some else cause}, so the state of each "
        "rank is a shard. Each checkpoint has the state of every rank, and a fault can make the "
        "job repeat the steps since its latest memory checkpoint"
    )


def prepare_spread() -> None:
    """Import what `spread` needs, once the state of each rank has become a shard."""
    on_demand.load(reshard, sharding)


def spread(
    registry: ProtectedObjects,
    parts: Mapping[int, Part],
    num_old: int,
    group: Any,
    link: Link,
    nodes: Sequence[int],
    note: Callable[[str], None],
) -> None:
    """Move the optimizer state that only some of the old ranks had. Collective.

    Args:
        registry: its objects have the shard with which this rank begins.
        parts: the old parts that this rank has, by their rank.
        num_old: the old number of ranks.

    Raises:
        ConfigError: some state fits only the old number of ranks.
    """
    snapshots = {rank: without(part, registry.of_some).snapshot() for rank, part in parts.items()}
    summaries = {rank: _summarize(snapshot) for rank, snapshot in snapshots.items()}
    survey = _survey(summaries, group)
    limit, is_fatal = _limit(registry, survey, num_old)
    message = f"the number of ranks has changed from {num_old} to {len(nodes)}, so {limit}"
    if is_fatal:
        raise ConfigError(f"{message}. Start it with {num_old} ranks")
    if limit and link.rank == 0:
        note(message)
    old, saved = _gather_rare(snapshots, survey, num_old, group)
    own, new = registry.read_tensors(), StateSnapshot(0, entries=old.entries)

    def get(parameter: str, key: str, device: str) -> Tensor:
        if key not in old.entries:
            return own.states[key]
        if key not in new.states:
            new.states[key] = registry.memory_for(key, old.entries[key])
        return new.states[key]

    saved.append(own.metadata.optimizers)  # the last of equally full states is chosen
    for entry in registry.optimizers:
        # A rank that does not keep the state of a parameter may have an empty dict for it.
        found = (pair for group in saved for pair in group[entry.name].state.items())
        fullest = dict(sorted(found, key=lambda pair: len(pair[1])))
        ids = {id(param) for group in entry.keeper.param_groups for param in group["params"]}
        kept = compress(entry.names, (id(param) in ids for param in entry.params))
        state = {name: fullest[name] for name in kept if name in fullest}
        metadata = structs.replace(own.metadata.optimizers[entry.name], state=state)
        entry.write_state(metadata, get, own.states)
    held = {rank: snapshot.states for rank, snapshot in snapshots.items()}
    reshard.reshard(old, held, as_part(new), group, nodes=nodes, link=link)


def _gather_rare(
    snapshots: Mapping[int, StateSnapshot], survey: _Survey, num_old: int, group: Any
) -> tuple[sharding.Layouts, list[dict[str, OptimizerMetadata]]]:
    """Return the layouts of the state that only some old ranks had, and the optimizers of each old
    rank. Collective."""
    own = [
        _RareStates(
            {k: snapshot.entries[k] for k in snapshot.states if len(survey[k]) < num_old},
            snapshot.metadata.optimizers,
        )
        for snapshot in snapshots.values()
    ]
    old, saved = sharding.Layouts({}, {}, {}), []
    for data in gather(encode(own), group):
        for entries, optimizers in decode(data, list[_RareStates]):
            saved.append(optimizers)
            for key in entries.keys() - old.entries.keys():
                old.add_whole(key, entries[key], survey[key])
    return old, saved


def _summarize_live(
    registry: ProtectedObjects, owned: Collection[str]
) -> dict[str, _TensorSummary]:
    """Describe the parameters, the optimizers and the schedulers, except for some objects."""
    extra = dict.fromkeys(registry.extra_states, _TensorSummary(0, "", ()))  # who has any
    for name, scheduler in registry.schedulers.items():
        for key, value in scheduler.state_dict().items():
            digest = digest_of(encode(with_checksums(value, name)))
            extra[f"{name}.{key}"] = _TensorSummary(digest, "", ())
    found = _summarize(registry.read_tensors()) | extra
    return {key: summary for key, summary in found.items() if object_of(key) not in owned}


def _summarize(snapshot: StateSnapshot) -> dict[str, _TensorSummary]:
    """Describe the parameters, and the state, the groups and the attributes of the optimizers."""
    tensors, entries = snapshot.parameters | snapshot.states, snapshot.entries
    sums = checksums_of(tensors)
    found = {
        k: _TensorSummary(sums[k], dtype_name(t.dtype), (*t.shape,), entries[k].is_attribute)
        for k, t in tensors.items()
    }
    values = undivided_values(snapshot.metadata) | hyperparameters_in(snapshot.metadata)
    for path, node in (values | values_by_parameter(snapshot.metadata)).items():
        found.setdefault(path, _TensorSummary(digest_of(encode(node)), "", ()))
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


def _limit(registry: ProtectedObjects, survey: _Survey, num_ranks: int) -> tuple[str, bool]:
    """Return what is lost on another number of ranks, or "", and whether the job must end then.

    State with another shape than the parameters may be a slice, whose size depends on this number.
    And a tensor in an attribute cannot move to another rank by itself.
    """
    shapes = {(), *(tuple(param.shape) for param in registry.parameters.values())}
    conflicts = _conflicts(survey)
    slices = [key for key in conflicts if any(t.shape not in shapes for t in survey[key].values())]
    partial = (key for key, by_rank in survey.items() if len(by_rank) < num_ranks)
    slices += [key for key in partial if any(t.is_attribute for t in survey[key].values())]
    if slices:
        return f"the job cannot continue, because only the optimizer can divide {slices[0]}", True
    if conflicts:
        loss = f"each rank keeps its own {conflicts[0]}, and that of a missing rank is lost"
        if conflicts[0] in registry.parameters:
            loss += (
                ". If its shape depends on the number of ranks, as that of experts does, the job "
                "cannot continue: make it a DTensor, and pass mesh="
            )
        return loss, False
    return "", False
