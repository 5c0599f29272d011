"""Keeps parameters and optimizer state that differ between the ranks of a job without a mesh.

**If these tensors differ between the ranks, the state of each rank is a shard.** Examples are ZeRO,
optimizers that keep the momentum of each parameter on one rank, and local SGD. The same holds for
the large values of other objects; see rank_state.py. The ranks find this out by comparing
checksums, first at the start and before they end the first step. From then on, each rank has its
own part of the state; see parts.py. A new process learns this from the resume point.

On the same number of ranks, each rank gets its old shard as a whole. spreading.py moves the state
to another number.
"""

from collections.abc import Collection
from itertools import chain
from typing import Any, NamedTuple

import msgspec

from resilient.core.state.encoding import dtype_name, encode
from resilient.core.state.fingerprint import checksum, checksums_of, digest_of, with_checksums
from resilient.core.state.gather import distinct_words, gather
from resilient.core.state.objects.optimizers import (
    hyperparameters_in,
    undivided_values,
    values_by_parameter,
)
from resilient.core.state.objects.registry import ProtectedObjects
from resilient.core.state.owners import object_of
from resilient.core.state.small_state.buffers import PREFIX
from resilient.core.state.snapshot import StateSnapshot
from resilient.errors import ConfigError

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


Survey = dict[str, dict[int, _TensorSummary]]
"""For each tensor, what each rank has of it."""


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
    survey = survey_of({group.rank(): _summarize_live(registry, owned)}, group)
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
    name, (limit, _) = next(chain(conflicts, partial)), limit_of(registry, survey, group.size())
    sentences = [shard_line(name, registry.of_some)]
    if is_start and name in conflicts and _is_copy(name, registry, survey, trained):
        sentences.append(_COPY_AFTER_DDP)
    if limit:
        sentences.append(f"On another number of ranks, {limit}")
    return ". ".join(sentences)


def _is_copy(name: str, registry: ProtectedObjects, survey: Survey, trained: set[int]) -> bool:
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


def _summarize_live(
    registry: ProtectedObjects, owned: Collection[str]
) -> dict[str, _TensorSummary]:
    """Describe the parameters, the optimizers and the schedulers, except for some objects."""
    extra = dict.fromkeys(registry.extra_states, _TensorSummary(0, "", ()))  # who has any
    for name, scheduler in registry.schedulers.items():
        for key, value in scheduler.state_dict().items():
            digest = digest_of(encode(with_checksums(value, name)))
            extra[f"{name}.{key}"] = _TensorSummary(digest, "", ())
    found = summarize(registry.read_tensors()) | extra
    return {key: summary for key, summary in found.items() if object_of(key) not in owned}


def summarize(snapshot: StateSnapshot) -> dict[str, _TensorSummary]:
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


def survey_of(own: dict[int, dict[str, _TensorSummary]], group: Any) -> Survey:
    """Return what all ranks have, given the summaries of some ranks. Collective."""
    found: Survey = {}
    for data in gather(msgspec.msgpack.encode(own), group):
        by_rank = msgspec.msgpack.decode(data, type=dict[int, dict[str, _TensorSummary]])
        for rank, summaries in by_rank.items():
            for key, summary in summaries.items():
                found.setdefault(key, {})[rank] = summary
    return found


def _conflicts(survey: Survey) -> list[str]:
    """Return the tensors of which the ranks have different values."""
    return [key for key, by_rank in survey.items() if len(set(by_rank.values())) > 1]


def limit_of(registry: ProtectedObjects, survey: Survey, num_ranks: int) -> tuple[str, bool]:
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
