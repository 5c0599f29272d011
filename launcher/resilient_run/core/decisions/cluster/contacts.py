"""The other nodes that one agent knows, and those of them that it pings."""

from collections.abc import Iterable, Mapping

from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.cluster.liveness import sample_of, watches_leader
from resilient_run.core.decisions.cluster.parts import NodeChange, NodePlan, OrderPart, PlanPart


class Contacts:
    """Follows the stream of one node. A leader keeps a second object for the whole stream.

    Attributes:
        nodes: the known nodes that have a lease, by name.
        leader: the name of the leader; None if no node leads.
        former_leader: the leader before this one; "" if none was seen.
        plan: the newest plan that was announced or published.
    """

    def __init__(self) -> None:
        self.nodes: dict[str, ch.NodeArrived] = {}
        self.leader: str | None = None
        self.former_leader = ""
        self.plan: NodePlan | None = None
        # The newest incarnation of each node that has left. A part may still name it afterwards.
        self._gone: dict[str, int] = {}

    def follow(self, change: NodeChange | ch.Change) -> None:
        match change:
            case ch.NodeArrived():
                self.add([change])
            case ch.NodeGone(node, incarnation):
                self._gone[node] = max(incarnation, self._gone.get(node, -1))
                if node in self.nodes and self.nodes[node].incarnation <= incarnation:
                    del self.nodes[node]
            case ch.LeaderChanged(node):
                if self.leader is not None and self.leader != node:
                    self.former_leader = self.leader
                self.leader = node
            case PlanPart(plan=plan) | OrderPart(announced=plan):
                self.add(change.contacts)
                if plan is not None and plan.generation >= (self.plan or plan).generation:
                    self.plan = plan

    def add(self, arrivals: Iterable[ch.NodeArrived]) -> None:
        """Note these nodes, unless something newer is known of them."""
        for arrival in arrivals:
            known = self.nodes.get(arrival.node, arrival)
            is_gone = arrival.incarnation <= self._gone.get(arrival.node, -1)
            if not is_gone and arrival.incarnation >= known.incarnation:
                self.nodes[arrival.node] = arrival

    def correct(self, asked: Iterable[ch.NodeArrived], there: Iterable[ch.NodeArrived]) -> None:
        """Take in a list of all nodes. A part may name nodes that left before the stream began.

        Args:
            asked: the nodes that were known when the list was requested. Later ones may be missing
                only because they are newer than the list.
        """
        there = set(there)
        for known in asked:
            if known not in there:
                self.follow(ch.NodeGone(known.node, known.incarnation))
        self.add(there)

    def watched(
        self, own: str, max_nodes: int, led: Mapping[str, ch.NodeArrived]
    ) -> dict[str, ch.NodeArrived]:
        """Return the nodes whose agents this one pings; see liveness.py.

        Args:
            max_nodes: that of `--nnodes`. It stands for the size of a job that has no plan yet.
            led: all nodes that have a lease, if this node leads.
        """
        plan, nodes = self.plan, self.nodes
        names = set(plan.watched if plan is not None else ())
        if self.leader == own:
            found = sample_of(own, led) | set(plan.ranked if plan is not None else ())
            return {name: led[name] for name in sorted((names | found) & led.keys() - {own})}
        num_nodes = plan.num_registered if plan is not None else max_nodes
        if self.leader is not None and watches_leader(own, num_nodes):
            names.add(self.leader)
        return {name: nodes[name] for name in sorted(names) if name in nodes}
