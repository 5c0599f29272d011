"""Moves the state to the ranks of a new mesh.

Each rank knows the old and the new sharding of all tensors (sharding.py). From these, it computes
which boxes of which tensors it sends, receives and copies (core/reshard.py). transfer.py carries
out this plan.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from resilient.core import reshard as core
from resilient.core.reshard import ReshardPlan
from resilient.errors import CheckpointMissing, ConfigError
from resilient.state.gather import gather, gather_words
from resilient.state.sharding import Layouts, State, exchange, layouts_of
from resilient.state.transfer import BUDGET_BYTES, Boxes, Link, Moved, carry_out

_NAMES_SHOWN = 5


@dataclass(frozen=True)
class Held:
    """The parts of the old state that a rank has.

    Attributes:
        rank: its rank in the old generation. -1: it has no part of its own.
        state: its own part, with the tensors that the old sharding metadata describes.
        copies: the parts of other old ranks, by old rank. They may have local tensors instead of
            DTensors.
        give_up: is called before anything moves, unless the rank keeps exactly its own part. If it
            drops all references to the old tensors, each of them is freed after its last use.
    """

    rank: int
    state: State
    copies: Mapping[int, State] = field(default_factory=dict)
    give_up: Callable[[], None] = lambda: None


class _Header(msgspec.Struct, frozen=True, array_like=True):
    """The report of a rank: its old rank, and the old ranks of which it has copies."""

    old_rank: int
    copies: list[int]
    node: int
    budget_bytes: int


def reshard(
    old: Layouts,
    held: Held | None,
    state: State,
    group: Any = None,
    *,
    node: int = 0,
    budget_bytes: int = BUDGET_BYTES,
    link: Link | None = None,
) -> tuple[Moved, Layouts]:
    """Fill the new state from the parts that the ranks of the group have of the old one.
    Collective.

    Args:
        old: the old sharding, which must be the same on every rank.
        held: the parts that this rank has. None: it is a new rank.
        state: the new tensors, which are overwritten. A hollow one gets its memory only then, or
            takes that of an old tensor with the same elements. Others may use memory of the old
            state. Then they are first written to other memory, and copied at the end.
        node: the same number on all ranks of a node. A rank prefers to receive from its own node.
        budget_bytes: see BUDGET_BYTES. The smallest value of all ranks is used.
        link: that of the group.

    Returns:
        What this rank has moved, and the new sharding.

    Raises:
        ConfigError: the names or shapes differ from the old ones. All ranks raise this error.
        CheckpointMissing: no rank has some box. All ranks raise this error before anything is sent.
    Invariant: if this raises an error, the old tensors are unchanged, and the new ones unusable.
    """
    link = link or Link.of(group)
    rank, new = link.host.rank(), layouts_of(exchange(state, group))
    sources = _match(old, new)
    header = _Header(
        -1 if held is None else held.rank,
        [] if held is None else sorted(held.copies),
        node,
        budget_bytes,
    )
    headers = [
        msgspec.msgpack.decode(data, type=_Header)
        for data in gather(msgspec.msgpack.encode(header), group)
    ]
    where: dict[int, list[int]] = {
        h.old_rank: [r] for r, h in enumerate(headers) if h.old_rank >= 0
    }
    for other, header in enumerate(headers):
        for copied in header.copies:
            where.setdefault(copied, []).append(other)
    renamed = {name: old.tensors[source] for name, source in sources.items()}
    plan = core.plan(renamed, new.tensors, core.World([h.node for h in headers], where), rank)
    _refuse_missing(plan, group)
    parts = (
        {}
        if held is None
        else {
            old_rank: {name: part[source] for name, source in sources.items() if source in part}
            for old_rank, part in {**held.copies, held.rank: held.state}.items()
        }
    )
    if held is not None and any(plan.kept.get(name) != held.rank for name in parts[held.rank]):
        held.give_up()
    boxes = Boxes(renamed, new.tensors, parts, state, rank)
    moved = carry_out(plan, boxes, link, min(h.budget_bytes for h in headers))
    link.confirm()
    gather_words([0], group)  # all ranks have received everything, so old tensors may be written
    boxes.finish()
    return moved, new


def _match(old: Layouts, new: Layouts) -> dict[str, str]:
    """Return the old name of each new tensor.

    Raises:
        ConfigError: there are other names or shapes than before.
    """
    found = {name: old.find(name) for name in new.tensors}
    fresh = sorted(name for name, source in found.items() if source is None)
    used = set(found.values())
    gone = sorted(name for name in old.tensors if name not in used and new.find(name) is None)
    if fresh or gone:
        problems = [
            f"{text} {_some(names)}" for text, names in (("new:", fresh), ("gone:", gone)) if names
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


def _some(names: Sequence[str]) -> str:
    """Return a text with the first names."""
    more = f" and {len(names) - _NAMES_SHOWN} more" if len(names) > _NAMES_SHOWN else ""
    return ", ".join(names[:_NAMES_SHOWN]) + more


def _refuse_missing(plan: ReshardPlan, group: Any) -> None:
    """Raise CheckpointMissing on all ranks if a rank needs a box that no rank has."""
    text = ""
    if plan.missing:
        name, box = plan.missing[0]
        more = f" and {len(plan.missing) - 1} more" if len(plan.missing) > 1 else ""
        text = f"no remaining rank has {name}{core.show(box)}{more}"
    for rank, problem in enumerate(gather(text.encode(), group)):
        if problem:
            raise CheckpointMissing(f"{problem.decode()}, which rank {rank} needs")
