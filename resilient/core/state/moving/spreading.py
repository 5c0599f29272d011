"""Moves a state whose ranks are its shards (rank_shards.py) to another number of ranks.

Each rank begins with one of the old shards, and also gets the optimizer state that only other ranks
had. Usually, only the code of the optimizer knows which rank needs the state of a parameter now. So
all ranks get it, and a rank drops it when the parameter has changed and this state has not.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import compress
from typing import Any, NamedTuple

from msgspec import structs
from torch import Tensor

from resilient.core.state.encoding import decode, encode
from resilient.core.state.gather import gather
from resilient.core.state.manifest import Entry, OptimizerMetadata
from resilient.core.state.moving import reshard, sharding
from resilient.core.state.moving.rank_shards import Survey, limit_of, summarize, survey_of
from resilient.core.state.moving.transfer import Link
from resilient.core.state.objects.registry import ProtectedObjects
from resilient.core.state.owners import without
from resilient.core.state.parts import Part, as_part
from resilient.core.state.snapshot import StateSnapshot
from resilient.errors import ConfigError


class _RareStates(NamedTuple):
    """The optimizers of an old rank, with the entries of the tensors that some other rank lacks."""

    entries: dict[str, Entry]
    optimizers: dict[str, OptimizerMetadata]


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
    summaries = {rank: summarize(snapshot) for rank, snapshot in snapshots.items()}
    survey = survey_of(summaries, group)
    limit, is_fatal = limit_of(registry, survey, num_old)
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
    snapshots: Mapping[int, StateSnapshot], survey: Survey, num_old: int, group: Any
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
