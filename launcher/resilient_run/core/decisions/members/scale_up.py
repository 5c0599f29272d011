"""Decides when a scale-up is worth its cost.

A scale-up interrupts every rank, and the new ranks need some time to make up for this: the *payback
time*. The next recovery would take them in at no cost. So the job scales up at once if its
generations usually last for longer than that, and otherwise when this one has done so. It then
loses at most twice as much as if it knew the future.

A node that was lost before may be lost again soon. It waits for `grow_delay`, which doubles with
each loss. With a mesh, the job scales up only if the new mesh is faster.
"""

from collections import Counter
from math import inf, sqrt
from typing import TYPE_CHECKING

from resilient.core import on_demand
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.model import Plan
from resilient.core.protocol.ranks import full
from resilient_run.core.decisions.members.placement import allowed, is_faster
from resilient_run.core.decisions.members.standby import (
    best_ready,
    idle_workers,
    standby_nodes,
    usable_nodes,
)
from resilient_run.core.decisions.state import GenerationState, JobState

if TYPE_CHECKING:
    from resilient.core.protocol.mesh import choice
else:
    choice = on_demand.module("resilient.core.protocol.mesh.choice")

MAX_LOSSES_COUNTED = 7
"""Further losses of a node do not make the wait longer. So it is at most 2 ** 7 times as long."""


def scale_up_due_s(state: JobState) -> float | None:
    """Return when the job may scale up to the standby nodes that are ready. Return None if this is
    not possible, or would not make the job faster."""
    plan, config = state.plan, state.config
    if (
        plan is None
        or not state.generation.stepped
        or not config.replace
        or state.keeps_size
        or state.drain is not None
    ):
        return None
    if plan.mesh is not None:
        lost = _losses_of_a_faster_mesh(state, plan)
    elif plan.num_nodes >= config.max_nodes or len(state.nodes) <= plan.num_nodes:
        return None
    else:
        ready = (standby.node for standby in standby_nodes(state) if standby.ready)
        lost = min((state.records[node].num_losses for node in ready), default=None)
    if lost is None:
        return None
    delay_s = config.grow_delay_s * 2.0 ** min(lost, MAX_LOSSES_COUNTED)
    if config.adapts_growth and not lost:
        payback_s = _payback_s(state, plan)
        delay_s = payback_s if payback_s > state.generation.usual_life_s else 0.0
    return state.generation.began_s + delay_s


def _payback_s(state: JobState, plan: Plan) -> float:
    """Return the time in which the waiting ranks do the work that a scale-up costs the others."""
    room = max(state.config.max_nodes - plan.num_nodes, 0)
    ready = [len(one.ready) for one in best_ready(state, standby_nodes(state), plan.nodes, room)]
    num_new = sum(ready) + (0 if plan.mesh is None else len(idle_workers(state)))
    set_up_s = max(state.generation.entry_s - (state.usual_step_s or 0.0), 0.0)
    return set_up_s * plan.world_size / max(num_new, 1)


def usual_life_s(ended: GenerationState, now_s: float) -> float:
    """Return `usual_life_s` for the next generation. The mean is geometric, so that a few short
    generations outweigh weeks of calm."""
    if not ended.stepped:
        return ended.usual_life_s
    life_s = now_s - ended.began_s
    return life_s if ended.usual_life_s == inf else sqrt(life_s * ended.usual_life_s)


def script_scale_up_due_s(state: JobState) -> float | None:
    """Return when an unmodified script is restarted on more nodes; None if there are none to add.

    Each of these restarts waits twice as long as the one before. The reason is that a managed
    script looks like an unmodified one until it reaches its train function. So one of the waits
    must be long enough for the script to get there.
    """
    plan, config = state.plan, state.config
    if plan is None or plan.num_nodes >= config.max_nodes:
        return None
    if state.roster.alive != full(plan.world_size):  # some ranks have already ended their work
        return None
    if len(state.nodes) <= plan.num_nodes or not set(usable_nodes(state)) - plan.nodes:
        return None
    return state.generation.began_s + config.grow_delay_s * 2.0 ** min(
        state.num_scale_ups, MAX_LOSSES_COUNTED
    )


def _losses_of_a_faster_mesh(state: JobState, plan: Plan) -> int | None:
    """Return the number of losses that counts for a scale-up to a faster mesh.

    The new mesh should only need reliable nodes. So the result is the smallest number n for which
    the nodes that were lost at most n times make the mesh faster. Return None if even all nodes
    would not make it faster.
    """
    parallel = allowed(state)
    candidates = [(state.records[slot.node].num_losses, slot) for slot in idle_workers(state)]
    room = max(state.config.max_nodes - plan.num_nodes, 0)
    for standby in best_ready(state, standby_nodes(state), plan.nodes, room):
        lost = state.records[standby.node].num_losses
        candidates += [(lost, slot) for slot, _ in standby.ready]
    if not candidates or not isinstance(parallel, Parallel):
        return None
    current = Counter({node: len(plan.ranks_on(node)) for node in plan.nodes})
    current_mesh = choice.fastest(parallel, current)
    for max_losses in sorted({lost for lost, _ in candidates}):
        added = Counter(slot.node for lost, slot in candidates if lost <= max_losses)
        if is_faster(choice.fastest(parallel, current + added), current_mesh):
            return max_losses
    return None
