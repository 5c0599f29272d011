"""Chooses the ranks that exchange their places, to see whether a fault stays with its machine.

An exchange is the comparison with other hardware for a job that has no standby node. It changes
neither the number of ranks nor their work. trials.py orders it.

The slots of one node count as different hardware only if each has a device of its own.
"""

from resilient.core.protocol.model import Harm, Plan, Slot
from resilient.core.protocol.racks import assign
from resilient.core.protocol.ranks import describe, from_ranks
from resilient.ext.machines.messages import Move
from resilient_run.core.decisions.members.standby import idle_workers
from resilient_run.core.decisions.members.waits import describe_nodes
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.machines.messages import Trial


def to_free_devices(state: JobState, ranks: frozenset[int]) -> tuple[Move, ...]:
    """Return the move of these ranks to idle slots of their own nodes, if there are enough."""
    return _within_nodes(state, ranks, sorted(idle_workers(state)))


def with_healthy_ranks(state: JobState, ranks: frozenset[int]) -> tuple[Move, ...]:
    """Return the exchange of these ranks with others, if there are enough of them.

    In a job with several nodes, whole nodes exchange their ranks. So a tensor-parallel group stays
    on one node, and a fault of the whole node is left behind, too.
    """
    plan = state.plan
    assert plan is not None
    members = plan.members
    if plan.num_nodes == 1:
        healthy = [member.slot for member in reversed(members) if member.rank not in ranks]
        return _within_nodes(state, ranks, healthy)
    nodes = {members[rank].slot.node for rank in ranks}
    # The node of rank 0 comes last, because it often has files that the others lack.
    others = [node for node in reversed(list(plan.nodes)) if node not in nodes]
    others.sort(key=lambda node: -len(plan.ranks_on(node)))
    others = _in_same_racks(state, sorted(nodes), others)
    tp = plan.mesh[2] if plan.mesh else 1
    groups = {rank // tp for rank in ranks}
    moves: list[Move] = []
    for node, other in zip(sorted(nodes), others, strict=False):
        own = sorted(plan.members_on(node), key=lambda member: member.rank // tp not in groups)
        pairs = zip(own, plan.members_on(other), strict=False)
        moves += [Move(one.rank, one.slot, partner.slot) for one, partner in pairs]
    return tuple(moves) if ranks <= {move.rank for move in moves} else ()


def _in_same_racks(state: JobState, nodes: list[str], others: list[str]) -> list[str]:
    """Return a partner for each node. The ranks stay where the exchange puts them, so among the
    best partners, those of the same rack come first."""
    plan = state.plan
    assert plan is not None
    size, first = len(plan.ranks_on(others[0])) if others else 0, plan.runs[0].node
    best = [node for node in others if len(plan.ranks_on(node)) == size and node != first]
    if len(best) < len(nodes):
        return others
    found = assign(dict(enumerate(state.racks_of(nodes))), state.racks_of(best))
    return [best[index] for _, index in sorted(found.items())]


def _within_nodes(state: JobState, ranks: frozenset[int], slots: list[Slot]) -> tuple[Move, ...]:
    """Return the move of each rank to the first of these slots that is on its node.

    Two bugs of a script stay with a device, so they would be blamed on it. Many scripts run some
    code only on local rank 0. And a device is full if all ranks use it by mistake. Neither
    bug causes an anomaly.
    """
    assert state.plan is not None
    error = state.root_cause.error if state.root_cause else None
    is_of_no_device = error is not None and (error.harm is Harm.MEMORY or error.is_of_restore)
    if not state.footprint.has_device or is_of_no_device:
        return ()
    moves = []
    for rank in sorted(ranks):
        source = state.plan.members[rank].slot
        target = next((slot for slot in slots if slot.node == source.node), None)
        if target is None or (source.local_rank == 0 and not state.is_distrusted):
            return ()
        slots.remove(target)
        moves.append(Move(rank, source, target))
    return tuple(moves)


def has_happened(exchange: Trial, plan: Plan) -> bool:
    """Return whether the ranks have left their hardware in this plan."""
    return all(
        rank < plan.world_size
        and exchange.hardware_of(plan.members[rank].slot) != exchange.hardware_of(source)
        for rank, source, _ in exchange.moves
    )


def has_stayed(exchange: Trial, slots: frozenset[Slot]) -> bool:
    """Return whether these slots are all on the hardware that the ranks have left."""
    left = {exchange.hardware_of(slot) for slot in exchange.sources}
    return all(exchange.hardware_of(slot) in left for slot in slots)


def in_words(exchange: Trial) -> str:
    """Return a text like "ranks 2-3 from node a to node b"."""
    ranks = describe(from_ranks(move.rank for move in exchange.moves))
    if exchange.is_within_nodes:
        old = ", ".join(str(move.source.local_rank) for move in exchange.moves)
        new = ", ".join(str(move.target.local_rank) for move in exchange.moves)
        return f"{ranks} from GPU {old} to GPU {new}"
    old = describe_nodes({move.source.node for move in exchange.moves})
    return f"{ranks} from {old} to {describe_nodes({move.target.node for move in exchange.moves})}"
