"""Moves the state to the ranks of a new mesh.

Each rank knows the old and the new sharding of all tensors (sharding.py). From these, it computes
which boxes of which tensors it sends, receives and copies (state/moving/reshard_plan.py).
transfer.py carries out this plan.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from resilient.core.state.boxes import show
from resilient.core.state.encoding import (
    decode,
    encode,
)
from resilient.core.state.gather import gather
from resilient.core.state.manifest import Manifest
from resilient.core.state.moving import reshard_plan
from resilient.core.state.moving.reshard_plan import ReshardPlan
from resilient.core.state.moving.sharding import (
    Layouts,
    exchange,
)
from resilient.core.state.moving.transfer import BUDGET_BYTES, Boxes, Link, Moved, carry_out
from resilient.core.state.parts import Part
from resilient.core.state.snapshot import Tensors
from resilient.errors import CheckpointMissing, ConfigError

_NAMES_SHOWN = 5


def reshard(
    old: Layouts,
    held: Mapping[int, Tensors],
    target: Part,
    group: Any,
    *,
    nodes: Sequence[int] = (),
    budget_bytes: int = BUDGET_BYTES,
    link: Link | None = None,
    give_up: Callable[[], None] = lambda: None,
) -> Moved:
    """Fill the new state from the parts that the ranks of the group have of the old one.
    Collective.

    Args:
        old: the old sharding, which must be the same on every rank.
        held: the tensors of the parts that this rank has, by their holders in `old`. This
            function takes them out, and drops each of them after its last use.
        target: its tensors are overwritten. A hollow one gets its memory only then, or
            takes that of an old tensor with the same elements. Others may use memory of the old
            state. Then they are first written to other memory, and copied at the end.
        group: None: this process is alone.
        nodes: the node of each rank. A rank prefers to receive from its own node.
        budget_bytes: see BUDGET_BYTES. It must be the same on all ranks.
        link: that of the group.
        give_up: is called before anything moves, unless the rank keeps all tensors that it has. It
            should drop all other references to them.

    Returns:
        What this rank has moved.

    Raises:
        ConfigError: the names or shapes differ from the old ones. All ranks raise this error.
        CheckpointMissing: no rank has some box. All ranks raise this error before anything is sent.
    Invariant: if this raises an error, the old tensors are unchanged, and the new ones unusable.
    """
    link = link or Link.of(group)
    rank, new = link.rank, exchange({link.rank: target.manifest}, group)
    sources = _match(old, new)
    where: dict[int, list[int]] = {}
    for other, data in enumerate(_gather(encode(sorted(held)), group)):
        for holder in decode(data):
            where.setdefault(holder, []).append(other)
    renamed = {name: old.tensors[source] for name, source in sources.items()}
    plan = reshard_plan.plan(
        renamed, new.tensors, reshard_plan.World(nodes or [0] * link.host.size(), where), rank
    )
    _refuse_missing(plan, group)
    parts = {}
    for holder, part in held.items():
        parts[holder] = {name: part[source] for name, source in sources.items() if source in part}
        part.clear()
    if any(name not in plan.kept for part in parts.values() for name in part):
        give_up()
    boxes = Boxes(renamed, new.tensors, parts, target.tensors, rank)
    moved = carry_out(plan, boxes, link, budget_bytes)
    link.confirm()
    _gather(b"", group)  # all ranks have received everything, so old tensors may be written
    boxes.finish()
    return moved


def join(manifests: Mapping[int, Manifest], read: Callable[[int], Tensors]) -> Tensors:
    """Return the whole tensors of some parts, in host memory. This needs no other process.

    Args:
        manifests: by shard. Of several shards with a box, the first one gives it.
        read: returns the tensors of a shard. Only one shard is in memory at a time.

    Raises:
        CheckpointMissing: no shard has some box.
    """
    old, new = exchange(manifests, None), Layouts({}, {}, {})
    for name, entry in old.entries.items():
        new.add_whole(name, entry, [0])
    world = reshard_plan.World([0], dict.fromkeys(manifests, (0,)))
    _refuse_missing(plan := reshard_plan.plan(old.tensors, new.tensors, world, 0), None)
    plans = {shard: ReshardPlan([], [], [], {}, []) for shard in manifests}
    for copy in plan.copies:
        plans[copy.held].copies.append(copy)
    for name, shard in plan.kept.items():
        plans[shard].kept[name] = shard
    tensors = {name: entry.empty() for name, entry in new.entries.items()}
    for shard, of_shard in plans.items():
        if of_shard.copies or of_shard.kept:
            boxes = Boxes(old.tensors, new.tensors, {shard: read(shard)}, tensors, 0)
            carry_out(of_shard, boxes, Link(None))
    return tensors


def _gather(data: bytes, group: Any) -> list[bytes]:
    return [data] if group is None else gather(data, group)


def _match(old: Layouts, new: Layouts) -> dict[str, str]:
    """Return the old name of each new tensor.

    Raises:
        ConfigError: there are other names or shapes than before.
    """
    found = {name: old.find(name, entry.parameter) for name, entry in new.entries.items()}
    fresh = sorted(name for name, source in found.items() if source is None)
    unused = old.tensors.keys() - found.values()
    gone = sorted(name for name in unused if not new.find(name, old.entries[name].parameter))
    if fresh or gone:
        problems = [
            f"{text} {first_names(names)}"
            for text, names in (("new:", fresh), ("gone:", gone))
            if names
        ]
        raise ConfigError(
            "the model or its optimizer has other tensors than the state that is to be resharded: "
            f"{'; '.join(problems)}; build the same model, under the same names"
        )
    for name, source in found.items():
        assert source is not None
        was, now = old.tensors[source].grid.shape, new.tensors[name].grid.shape
        if was != now:
            raise ConfigError(
                f"{name} was of shape {was} and is now of shape {now}: build the same model"
            )
    return {name: source for name, source in found.items() if source is not None}


def first_names(names: Sequence[str]) -> str:
    """Return a text with the first names."""
    more = f" and {len(names) - _NAMES_SHOWN} more" if len(names) > _NAMES_SHOWN else ""
    return ", ".join(names[:_NAMES_SHOWN]) + more


def _refuse_missing(plan: ReshardPlan, group: Any) -> None:
    """Raise CheckpointMissing on all ranks if a rank needs a box that no rank has."""
    text = ""
    if plan.missing:
        name, box = plan.missing[0]
        more = f" and {len(plan.missing) - 1} more" if len(plan.missing) > 1 else ""
        text = f"no remaining rank has {name}{show(box)}{more}"
    for rank, problem in enumerate(_gather(text.encode(), group)):
        if problem:
            raise CheckpointMissing(f"{problem.decode()}, which rank {rank} needs")
