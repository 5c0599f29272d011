"""Which ranks began a hang, according to the stacks of all ranks.

A rank that waits in a collective waits for the other ranks. So a hang began with the ranks that do
not wait. If every rank waits, and not at the same place, the script calls other collectives on some
ranks, or its train function has returned too early there.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from resilient.core.protocol.model import Fault, RankStack, Worker
from resilient.core.protocol.ranks import describe, from_ranks

MAX_GROUPS = 3
"""A sentence names at most this many groups that wait, and this many that do not."""


class _Group(NamedTuple):
    """Ranks that are at the same place.

    Attributes:
        stack: the stack of the rank that has been there longest.
    """

    ranks: tuple[int, ...]
    stack: RankStack


def explain(
    fault: Fault, stacks: Iterable[RankStack], workers: Sequence[Worker] | Mapping[int, Worker]
) -> Fault:
    """Return the hang with one sentence about its origin, and with a rank that began it.

    Args:
        stacks: in the order in which they were read. Without any, the fault stays as it is.
        workers: by rank.
    """
    groups = _group(stacks)
    if groups and not groups[0].stack.waits and fault.rank not in groups[0].ranks:
        rank = groups[0].ranks[0]
        fault = replace(fault, rank=rank, worker=workers[rank])
    return replace(fault, hang=_describe(groups))


def origin(stacks: Iterable[RankStack], *, has_mesh: bool) -> str:
    """Return the functions in which a hang began, to compare it with another hang.

    The line numbers are left out, because a function may hang in a loop of several lines. The
    result is "" if there are no suspects.
    """
    begun = (group.stack for group in suspects(stacks, has_mesh=has_mesh))
    return ", ".join(f"{stack.function} ({stack.place.rpartition(':')[0]})" for stack in begun)


def suspects(stacks: Iterable[RankStack], *, has_mesh: bool) -> list[_Group]:
    """Return the ranks in whose code a hang began.

    There are none if nothing speaks against the script: a signal has stopped the process, or all
    ranks wait at the same place. On a mesh, they may wait at different ones without a mistake.
    """
    groups = _group(stacks)
    begun = [group for group in groups if not group.stack.waits][:1]
    if not begun and len(groups) > 1 and not has_mesh:
        begun = groups
    return [] if any(group.stack.state for group in begun) else begun


def began(stacks: Iterable[RankStack]) -> list[int]:
    """Return the ranks with which a hang began, if some do not wait for others."""
    return next(([*group.ranks] for group in _group(stacks) if not group.stack.waits), [])


def _group(stacks: Iterable[RankStack]) -> list[_Group]:
    """Put ranks that are at the same place together.

    The groups that do not wait come first, and of these the smallest one: if most ranks are at one
    place, they probably wait there in a way that their stacks do not show. Only the first stack of
    a rank counts, because a later one shows how the rank leaves its generation. A rank that neither
    waits nor stands still is left out.
    """
    first: dict[int, RankStack] = {}
    for stack in stacks:
        first.setdefault(stack.rank, stack)
    longest_s = max((stack.stall_s for stack in first.values()), default=0.0)
    alike: dict[RankStack, list[RankStack]] = {}
    for _, stack in sorted(first.items()):
        if stack.waits or stack.stall_s >= longest_s / 2:
            alike.setdefault(replace(stack, rank=0, stall_s=0.0), []).append(stack)
    groups = [
        _Group(tuple(stack.rank for stack in found), max(found, key=lambda stack: stack.stall_s))
        for found in alike.values()
    ]
    return sorted(groups, key=lambda g: (g.stack.waits, not g.stack.state, len(g.ranks), g.ranks))


def _describe(groups: Sequence[_Group]) -> str:
    begun = [_begun(group) for group in groups if not group.stack.waits][:MAX_GROUPS]
    waiting = [group for group in groups if group.stack.waits][:MAX_GROUPS]
    places = [f"{_who(group)} {_where(group)}" for group in waiting]
    if not begun and len(waiting) > 1:
        return f"the ranks wait for each other at different places: {', '.join(places)}"
    if not begun:
        return "".join(map(_begun, waiting))
    if waiting:
        them = "it" if len(begun) == len(groups[0].ranks) == 1 else "them"
        wait = _verb(waiting[0], "waits", "wait")
        places[0] = f"{_who(waiting[0])} {wait} for {them} {_where(waiting[0])}"
        begun.append(", ".join(places))
    return "; ".join(begun)


def _begun(group: _Group) -> str:
    if group.stack.state:
        return f"{_who(group)} {_verb(group, 'is', 'are')} {group.stack.state}"
    have = _verb(group, "has", "have")
    return f"{_who(group)} {have} been {_where(group)} for {group.stack.stall_s:.0f} s"


def _who(group: _Group) -> str:
    return describe(from_ranks(group.ranks))


def _where(group: _Group) -> str:
    stack = group.stack
    return f"in {stack.function} ({stack.place})" if stack.function else f"at {stack.place}"


def _verb(group: _Group, one: str, many: str) -> str:
    return one if len(group.ranks) == 1 else many
