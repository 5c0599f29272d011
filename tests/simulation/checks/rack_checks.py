"""The checks of a job whose nodes have named their racks.

The racks are the true ones. Which nodes stand by is what the leader has heard, because it cannot
choose another node.
"""

from collections import Counter
from itertools import chain
from typing import TYPE_CHECKING

from resilient.core.protocol.model import Plan, Slot, Status
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.machines.messages import OpenTrials

if TYPE_CHECKING:
    from tests.simulation.checks.checkers import Checks


class RackChecks:
    """The checks of the racks of one job.

    Attributes:
        rack_of: the rack of each name that a node has had.
    """

    def __init__(self, checks: Checks) -> None:
        self.checks = checks
        self.rack_of: dict[str, str] = {}

    def on_plan(self, before: JobState, after: JobState, plan: Plan) -> None:
        """Check a plan. The states are those of the leader before and after its decision."""
        last = before.plan
        if not self.checks.cluster.settings.racks or last is None:
            return
        self._check_copies(plan)
        if any(its[OpenTrials].exchange for its in (before, after)) or _may_separate_replicas(plan):
            return  # these rules come before those of the racks
        if not last.first_world_size and plan.mesh is not None:
            self._check_groups(plan)
        elif (last.world_size, last.mesh) == (plan.world_size, plan.mesh):
            self._check_replacements(_standing_by(before) & _standing_by(after), last, plan)
            self._check_ranks(last, plan)

    def _check_copies(self, plan: Plan) -> None:
        rack_of = self.rack_of
        if 2 * max(Counter(map(rack_of.get, plan.nodes)).values()) <= plan.num_nodes:
            near = [node for node in plan.nodes if rack_of[node] == rack_of[plan.next_node(node)]]
            text = f"plan {plan.generation}: the copies of {near} stay in their rack"
            self.checks.ensure(not near, "copies leave their rack", text)

    def _check_groups(self, plan: Plan) -> None:
        """Check that no other order of the ranks has more groups within one rack."""
        assert plan.mesh is not None and plan.parallel is not None
        (pp, dp, tp), width = plan.mesh, plan.parallel.shards_of(*plan.mesh)
        racks = [self.rack_of[member.slot.node] for member in plan.members[::tp]]
        shard_groups = [racks[first : first + width] for first in range(0, pp * dp, width)]
        replicas = [[*chain(*shard_groups[d :: dp // width])] for d in range(dp // width)]
        for groups in shard_groups, replicas:
            possible = sum(number // len(groups[0]) for number in Counter(racks).values())
            is_best = sum(len(set(group)) == 1 for group in groups) == possible
            text = f"plan {plan.generation} has the groups {groups}"
            self.checks.ensure(is_best, "groups stay in their racks", text)

    def _check_replacements(self, standby: set[str], last: Plan, plan: Plan) -> None:
        had, has = (Counter(map(self.rack_of.get, its.nodes)) for its in (last, plan))
        # A node that brings the newest step may get ranks in any case.
        sources = {plan.members[rank].slot.node for rank in plan.resume_point.source_ranks}
        strangers = [n for n in plan.nodes - last.nodes - sources if (has - had)[self.rack_of[n]]]
        passed_over = sorted(node for node in standby if (had - has)[self.rack_of[node]])
        text = f"plan {plan.generation} takes {sorted(strangers)}, and not {passed_over}"
        self.checks.ensure(not (strangers and passed_over), "a replacement is from its rack", text)

    def _check_ranks(self, last: Plan, plan: Plan) -> None:
        """Check that the survivors keep their ranks, and that no rank leaves a rack which takes one
        from another rack."""
        pairs, name = list(zip(last.members, plan.members, strict=True)), f"plan {plan.generation}"
        moves = {(self.rack_of[old.slot.node], self.rack_of[new.slot.node]) for old, new in pairs}
        left, entered = ({move[i] for move in moves if move[0] != move[1]} for i in (0, 1))
        text = f"{name}: ranks leave and enter {sorted(left & entered)}"
        self.checks.ensure(left.isdisjoint(entered), "ranks stay in their racks", text)
        moved = [
            node
            for node in last.nodes
            if all(plan.rank_of(old.worker) is not None for old in last.members_on(node))
            and any(plan.rank_of(old.worker) != old.rank for old in last.members_on(node))
        ]
        self.checks.ensure(not moved, "ranks stay in their racks", f"{name} moves {moved}")


def _may_separate_replicas(plan: Plan) -> bool:
    """Return whether one node could have all replicas of a stage, which a plan must prevent."""
    if plan.mesh is None or plan.parallel is None or plan.parallel.shard_data:
        return False
    _, dp, tp = plan.mesh
    slots = Counter(slot.node for slot in (*(member.slot for member in plan.members), *plan.idle))
    return 1 < dp <= max(slots.values()) // tp


def _standing_by(state: JobState) -> set[str]:
    """Return the healthy nodes without a rank that have a ready worker in each slot."""
    assert state.plan is not None
    known = state.unranked.values()
    ready = {its.slot for its in known if its.status is Status.READY and not its.killed}
    return {
        node
        for node in state.nodes.keys() - state.plan.nodes - state.barred_nodes
        if state.config.replace and state.fitness.get(node, True)
        if {Slot(node, local) for local in range(state.nodes[node])} <= ready - state.excluded
    }
