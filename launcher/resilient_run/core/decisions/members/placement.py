"""The mesh of the next generation: which slots have a place in it, and which ranks they get.

decisions/members/membership.py says which workers are there, protocol/mesh/choice.py chooses the
mesh and the place of each slot, and mesh_members.py puts both together. A worker that gets no place
may have a part of the state that no rank has. Such a worker is a donor (donors.py). So the mesh can
be chosen for its speed alone, whatever state the workers have.

A train function asks for a mesh with `parallel=`. A function that only calls `fully_shard` asks for
none, so its first plan has no mesh. But its copies of the state have a `sharding_id`. When the
coordinator sees such a copy, the job gets the meshes of `FULLY_SHARDED`.

These are pure functions over the state of the coordinator.
"""

import dataclasses
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import TYPE_CHECKING

from resilient.core import on_demand
from resilient.core.protocol.mesh.layout import Mesh, MeshLayout, Refusal
from resilient.core.protocol.mesh.parallel import FULLY_SHARDED, Parallel
from resilient.core.protocol.model import (
    Group,
    Plan,
    Slot,
    StateCopy,
    Worker,
)
from resilient.core.protocol.ranks import from_ranks, iterate
from resilient.core.protocol.resume_point import alone, newest_step, only_ranks
from resilient.errors import ConfigError
from resilient_run.core.decisions.members.donors import as_groups, outside_of
from resilient_run.core.decisions.members.membership import Membership
from resilient_run.core.decisions.state import JobState

if TYPE_CHECKING:
    from resilient.core.protocol.mesh import choice
else:
    choice = on_demand.module("resilient.core.protocol.mesh.choice")


def needs_mesh(state: JobState) -> bool:
    """Return whether the train function has asked for a mesh, or has sharded its state itself."""
    if state.parallel is not None:
        return True
    held = chain(
        (what for _, what in state.roster.state_copies),
        (known.state_copies for known in state.unranked.values()),
        state.in_memory.values(),
    )
    return any(state_copy.sharding_id for what in held for state_copy in what)


def allowed(state: JobState) -> Parallel | Refusal | None:
    """Return what the train function and the options allow together; None if there is no mesh."""
    parallel, config = state.parallel, state.config
    if parallel is not None and state.plan is not None and state.keeps_size:
        pp, dp, tp = state.plan.mesh or (1, state.plan.world_size, 1)
        return Parallel((tp,), (pp,), parallel.shard_data, pp * dp * tp, max_replicas=dp)
    least = config.min_world_size or 1
    # The first mesh may leave slots idle, and so may a mesh on fewer nodes that the user allows.
    if config.min_nodes == config.max_nodes and state.plan and state.plan.first_world_size:
        least = state.min_world_size
    if parallel is None or parallel.min_world_size >= least:
        return parallel
    try:
        return dataclasses.replace(parallel, min_world_size=least)
    except ConfigError as error:
        return Refusal(f"--min-world-size: {error}")


def why_no_mesh(state: JobState, chosen: Membership, coming: Iterable[Slot] = ()) -> str:
    """Say why no mesh fits, even if all workers come that the job waits for. Return "" if a mesh
    fits, or if none is asked for.

    Args:
        coming: slots of standby nodes that are counted too.
    """
    parallel = allowed(state)
    if parallel is None:
        return ""
    if isinstance(parallel, Parallel):
        ready = (slot for slot, _ in ready_slots(state, chosen))
        found = choice.fastest(parallel, _counts([*ready, *_waited_for(state, chosen), *coming]))
        if isinstance(found, Refusal) and state.keeps_size:
            return "the job must keep its mesh, which does not fit on the remaining devices"
        return found.reason if isinstance(found, Refusal) else ""
    return parallel.reason


def without_waiting(state: JobState, chosen: Membership) -> Membership:
    """Return the membership without the ranks that the job waits for, if the ready workers make an
    equally fast mesh and have an equally new step. Otherwise return it unchanged.

    A new worker takes seconds, but a rank that has moved to another rack slows down every step. So
    the job does not skip the wait at this price.
    """
    parallel = allowed(state)
    assert state.plan is not None
    if not chosen.waiting or state.plan.mesh is None or not isinstance(parallel, Parallel):
        return chosen
    ready = [slot for slot, _ in ready_slots(state, chosen)]
    if not state.config.replace and len(_counts(ready)) < state.config.min_nodes:
        return chosen  # the slots that are dropped would never return
    unused = Counter(state.racks_of(slot.node for slot in (*chosen.idle, *chosen.slots.values())))
    lacking = Counter(state.racks_of(slot.node for slot in _waited_for(state, chosen))) - unused
    if lacking and unused.keys() - lacking.keys():
        return chosen
    now = choice.fastest(parallel, _counts(ready))
    if isinstance(now, Refusal):
        return chosen
    if is_faster(choice.fastest(parallel, _counts([*ready, *_waited_for(state, chosen)])), now):
        return chosen
    awaited = [in_memory_of(state, node) for node in _counts(_waited_for(state, chosen))]
    if any(awaited):
        held = held_by_all(state, chosen)
        if newest_step(held + [alone(0, what) for what in awaited]) > newest_step(held):
            return chosen
    return dataclasses.replace(
        chosen, waiting=0, to_start=(), dropped=chosen.dropped | chosen.waiting, moves={}
    )


def layout_of(plan: Plan) -> MeshLayout | None:
    """Return the slots of that plan in its mesh, or None if no generation has begun yet. In a plan
    without a mesh, each rank is a replica."""
    if plan.mesh is None and not plan.first_world_size:
        return None
    mesh = plan.mesh or (1, plan.world_size, 1)
    return MeshLayout(*mesh, tuple(member.slot for member in plan.members), plan.idle)


def in_memory_of(state: JobState, node: str) -> tuple[StateCopy, ...]:
    """Return the memory checkpoints of a node from which a job with a mesh can continue."""
    known = state.in_memory.get(node, ())
    return tuple(copy for copy in known if copy.sharding_id and state.is_continued(copy))


def held_by_all(state: JobState, chosen: Membership) -> list[Group]:
    """Return the copies of all ready workers, and the shards in the memory of their nodes.

    The result says which steps exist. Only mesh_members.py knows which ranks will have them.
    """
    outside = outside_of(state, chosen)
    groups = _held_by_workers(state, chosen) + as_groups(outside.own)
    if any(state.in_memory.values()):
        nodes = [slot.node for slot, _ in ready_slots(state, chosen)]
        for node in dict.fromkeys([*nodes, *(worker.node for worker, _ in outside.read)]):
            shards = tuple(copy for copy in in_memory_of(state, node) if copy.num_shards > 1)
            groups += [alone(0, shards)] if shards else []
    return groups


def _held_by_workers(state: JobState, chosen: Membership) -> list[Group]:
    """Return the copies that all ready workers have, before the mesh is chosen. The ranks are those
    of the last plan. Workers without a rank get numbers beyond them."""
    assert state.plan is not None
    stay = chosen.filled & ~from_ranks(chosen.substitutes)
    groups = only_ranks(state.roster.state_copies, stay)
    others = sorted({*chosen.substitutes.values(), *chosen.idle.values()})
    held = [state.unranked[worker].state_copies for worker in others]
    numbered = enumerate(held, state.plan.world_size)
    return groups + [alone(rank, what) for rank, what in numbered if what]


def show(plan: Plan) -> str:
    """Return a text like "pp 2 x dp 1 x tp 2, 3 devices idle", or "" without a mesh."""
    if plan.mesh is None:
        return ""
    num_idle = len(plan.idle)
    idle = f", {num_idle} device{'s' * (num_idle > 1)} idle" if num_idle else ""
    return f"{(plan.parallel or FULLY_SHARDED).axes_of(plan.mesh)}{idle}"


def advice(plan: Plan) -> str:
    """Return the result of `advice_on_depth` if the plan leaves slots idle, and else ""."""
    if plan.parallel is None or not plan.idle:
        return ""
    slots = chain((member.slot for member in plan.members), plan.idle)
    return choice.advice_on_depth(plan.parallel, _counts(slots))


def is_chosen(plan: Plan) -> bool:
    """Return whether the plan has a mesh that people should hear of. A job whose state is only
    sharded has the mesh of plain data parallelism, which its script has not asked for."""
    return plan.mesh is not None and (plan.parallel != FULLY_SHARDED or bool(plan.idle))


def place_of(plan: Plan, shard: int, num_shards: int) -> str:
    """Return a text like "pp 1, dp 0, tp 1": the place of a shard in the mesh of that plan. Return
    "" if the number of the shard does not say its place.

    Shards are numbered in the order of the first ranks that have them.
    """
    layout = layout_of(plan)
    if layout is None or not 0 <= shard < num_shards or (plan.parallel and plan.parallel.listed):
        return ""
    pp, _, tp = layout.mesh
    if num_shards == layout.world_size:
        p, d, t = layout.coordinate(shard)
        return f"pp {p}, dp {d}, tp {t}"
    if num_shards == pp * tp:
        return f"pp {shard // tp}, tp {shard % tp}"
    return ""


def is_faster(one: tuple[float, Mesh] | Refusal, other: tuple[float, Mesh] | Refusal) -> bool:
    """Return whether the first mesh is faster. Both arguments are results of `choice.fastest`."""
    if isinstance(one, Refusal) or isinstance(other, Refusal):
        return isinstance(other, Refusal) and not isinstance(one, Refusal)
    return one[0] > other[0]


# ---------------------------------------------------------------- who is there


def ready_slots(state: JobState, chosen: Membership) -> Iterator[tuple[Slot, Worker]]:
    """Return the slots that have a ready worker, each with this worker."""
    assert state.plan is not None
    last = state.plan.members
    for rank in iterate(chosen.filled):
        slot = chosen.slots.get(rank) or last[rank].slot
        yield slot, chosen.substitutes.get(rank) or last[rank].worker
    yield from chosen.idle.items()


def _waited_for(state: JobState, chosen: Membership) -> list[Slot]:
    """Return the slots whose worker the job waits for."""
    assert state.plan is not None
    return [chosen.slot_of(rank, state.plan) for rank in iterate(chosen.waiting)]


def _counts(slots: Iterable[Slot]) -> Counter[str]:
    return Counter(slot.node for slot in slots)
