"""Checks that the next generation has enough members, and finds the step that they can restore.

These are questions about the state, and change nothing. So they also tell what would happen without
a node.
"""

import dataclasses
from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from resilient.core.protocol.model import Copies, Group, ResumePoint
from resilient.core.protocol.resume_point import (
    alone,
    choose_copies,
    copies_of,
    newest_resume_point,
    newest_step,
)
from resilient_run.core.decisions.members import waits
from resilient_run.core.decisions.members.donors import Offer, as_groups, outside_of
from resilient_run.core.decisions.members.membership import (
    Membership,
    choose_members,
    held_by,
    memory_checkpoints_for,
)
from resilient_run.core.decisions.members.placement import held_by_all, why_no_mesh
from resilient_run.core.decisions.members.standby import Standby, slots_of, usable_nodes
from resilient_run.core.decisions.records import Departure
from resilient_run.core.decisions.state import JobState


def too_few(state: JobState, chosen: Membership, coming: Iterable[Standby] = ()) -> str:
    """Say why there are too few nodes or ranks to continue; "" if there are enough.

    Args:
        coming: standby nodes that are counted too.
    """
    config, coming = state.config, list(coming)
    num_nodes = chosen.num_nodes + len(coming)
    size = chosen.world_size + sum(node.num_slots for node in coming)
    if 0 < num_nodes < config.min_nodes:
        hint = " (--nnodes MIN:MAX with a lower MIN would allow fewer nodes)"
        hint = waits.KEEPS_SIZE if state.keeps_size else hint
        return f"{num_nodes} nodes can continue, but the minimum is {config.min_nodes}{hint}"
    if size < state.min_world_size:
        minimum = f"{state.min_world_size}{waits.hint(state)}"
        return f"{size} ranks can continue, but the minimum is {minimum}"
    return why_no_mesh(state, chosen, [slot for n in coming for slot in slots_of(state, n.node)])


def best_members(state: JobState, *, give_up_waiting: bool = False) -> Membership:
    """Return the result of `choose_members`. The nodes with the newest step get ranks, unless they
    have too few slots. Then they are donors. Late ones get new workers in either case.

    If the job would lack ranks, larger standby nodes take the places of smaller nodes.
    """
    chosen = choose_members(state, give_up_waiting=give_up_waiting)
    if chosen.source_nodes and too_few(state, chosen, chosen.coming):
        others = choose_members(state, give_up_waiting=give_up_waiting, adds_sources=False)
        chosen = dataclasses.replace(others, late_sources=chosen.late_sources)
    if len(set(state.nodes.values())) > 1 and too_few(state, chosen, chosen.coming):
        largest = _with_largest_nodes(state)
        others = choose_members(largest, give_up_waiting=give_up_waiting, adds_sources=False)
        if not too_few(state, others, others.coming):
            return dataclasses.replace(others, late_sources=chosen.late_sources)
    return chosen


def _with_largest_nodes(state: JobState) -> JobState:
    """Return a state in which only the nodes with the most slots may have ranks."""
    training = state.plan.nodes if state.plan else ()
    nodes = sorted(
        usable_nodes(state),
        key=lambda node: (-len([*slots_of(state, node)]), node not in training, node),
    )
    smaller = nodes[state.config.max_nodes :]
    return replace(state, records=state.records.at_least(smaller, Departure.LEAVING))


class Found(NamedTuple):
    """The state that the members of the next generation have, can read, or can get from donors.

    Attributes:
        held: their copies.
        is_checkpoint: the newest of them is from a checkpoint, so lost nodes may have a newer one.
        offers: the possible donors, if the members lack the step.
        unread: the nodes whose memory would give a newer step if they had readers, and this step.
    """

    held: list[Group]
    resume_point: ResumePoint | None
    is_checkpoint: bool
    offers: list[Offer]
    unread: dict[str, int]


def find_state(state: JobState, chosen: Membership) -> Found:
    """Return the newest step that these members have, can read, or can get from donors."""
    last = state.plan
    assert last is not None
    held = held_by(state, chosen) if state.parallel is None else held_by_all(state, chosen)
    whole = choose_copies(held)
    is_checkpoint = whole is None
    offers, unread = list[Offer](), dict[str, int]()
    if whole is None or whole.step < state.committed_step:
        # The ranks lack the newest step. A node may have a newer checkpoint in its memory.
        own, held = held, held + memory_checkpoints_for(state, chosen)
        outside = outside_of(state, chosen)
        given = as_groups(outside.offers)
        if given and newest_step(held + given) > newest_step(held):
            whole = choose_copies(own + as_groups(outside.own))
            offers, held = outside.offers, held + given
        unread = _needed(state, held + given, outside.unread)
        is_checkpoint = whole is None or newest_step(held) > whole.step
    if whole is not None and last.mesh is not None:
        # A mesh continues from the peer checkpoints of its last generation at once. Older shards
        # count like a checkpoint on disk: unreachable nodes get time to return with newer ones.
        is_checkpoint |= whole.step < last.resume_point.step
    resume_point = newest_resume_point(
        held,
        committed_step=0
        if state.discards_steps and not state.doubts_durable
        else state.committed_step,
        durable_step=state.durable_step,
    )
    return Found(held, resume_point, is_checkpoint, offers, unread)


def _needed(state: JobState, held: list[Group], unread: dict[str, Copies]) -> dict[str, int]:
    """Return the value of `Found.unread`. The copies in `held` need no reader."""
    if not unread:
        return {}
    at_hand = [alone(0, copies_of([group], group[0])) for group in held]
    whole = choose_copies(at_hand + as_groups(list(unread.items()), 1))
    if whole is None or whole.step <= max(newest_step(held), state.durable_step or -1):
        return {}
    needed = {index for holders in whole.holders(unless_up_to=0).values() for index in holders}
    return {node: whole.step for index, node in enumerate(unread, 1) if index in needed}


def has_enough_members(state: JobState) -> bool:
    """Return whether the job has the nodes and the ranks to continue, with or without a state."""
    chosen = best_members(state)
    return not too_few(state, chosen, chosen.coming)


def next_step(state: JobState) -> int | None:
    """Return the step from which the job would continue, or None if it lacks nodes or a state."""
    chosen = best_members(state)
    if too_few(state, chosen, chosen.coming):
        return None
    found = find_state(state, chosen)
    point = found.resume_point
    return max(found.unread.values(), default=None if point is None else point.step)
