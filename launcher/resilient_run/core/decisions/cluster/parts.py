"""The parts of the leader's records, of which each node reads only its own.

A plan names all nodes, and so does the order to abort a generation. If each node read them, the
bytes would grow with the square of the nodes. So the rendezvous divides each record when it is
written. **The size of a part does not grow with the job,** but only with the faults that its resume
point describes. Only a leader reads whole records.

The stream of a node has its parts in the order of their records, between the changes of the leader.
So the promise of log.py holds for it, too. It does not have the arrivals of all nodes. Instead, a
part brings the addresses of the few nodes that its reader needs, which are its *contacts*.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol import installed
from resilient.core.protocol.messages import Audience, Message
from resilient.core.protocol.model import Member, Plan, ResumePoint, Worker, workers_by_node
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.cluster.liveness import MAX_SMALL_JOB, neighbours
from resilient_run.core.decisions.members.placement import is_chosen, show
from resilient_run.core.decisions.state import announcements_in

NUM_SOURCES = 8
"""A node of a large job knows so many nodes that are spread over the ranks. It asks them for code
and for compiled files."""
NUM_SOURCES_OF_LATE = 128
"""All nodes that come after a plan read the same part. It names more sources, from which each of
these nodes chooses."""


class NodeRanks(Struct, frozen=True):
    """The ranks of one node in a plan.

    Attributes:
        members: in the order of their ranks.
        node_rank: the position of the node in `Plan.nodes`.
        role_ranks: the position of each member among the ranks with the same `--role`.
        role_world_size: the number of these ranks.
    """

    members: tuple[Member, ...]
    node_rank: int
    role_ranks: tuple[int, ...]
    role_world_size: int


class DonorEntry(NamedTuple):
    """An entry of `Plan.donors`, with its position there."""

    number: int
    donor: Worker
    rank: int


class NodePlan(Struct, frozen=True, omit_defaults=True):
    """The part of a plan that one node reads. `Plan` describes the attributes of the same names.

    Attributes:
        own: the ranks of this node; None if it has none.
        last: the ranks of the last node, whose places a rehearsal plays. Only a node without ranks
            and the node of rank 0 get them.
        position, rack, next_node: those of this node in `Plan.ring`, if it has ranks.
        hand_overs: those in which this node gives or takes a part of the state.
        renewed: only those on this node.
        mesh_text: the mesh for people; "" if the script has not asked for one.
        ranked: some nodes that have ranks, in the order of the plan. In a small job, these are all.
            The node of rank 0 is always among them.
        watched: the neighbours whose agents this node pings; see liveness.py.
        num_registered: the number of nodes that had a lease when the plan was written.
    """

    generation: int
    world_size: int
    num_nodes: int
    store: tuple[str, int]
    resume_point: ResumePoint
    own: NodeRanks | None = None
    last: NodeRanks | None = None
    position: int = 0
    rack: int = 0
    next_node: str = ""
    first_world_size: int = 0
    mesh: tuple[int, int, int] | None = None
    mesh_text: str = ""
    hand_overs: tuple[DonorEntry, ...] = ()
    in_new_processes: bool = False
    renewed: tuple[Worker, ...] = ()
    seed: int = 0
    ranked: tuple[str, ...] = ()
    watched: tuple[str, ...] = ()
    num_registered: int = 0
    extras: installed.Extras = ()

    @property
    def members(self) -> tuple[Member, ...]:
        """The members on this node, in the order of their ranks."""
        return self.own.members if self.own is not None else ()

    def rank_of(self, worker: Worker) -> int | None:
        """Return the rank of a worker of this node, or None."""
        return next((member.rank for member in self.members if member.worker == worker), None)


class PlanPart(Message, frozen=True, omit_defaults=True):
    """The part of a `Published` for one node.

    Attributes:
        incarnation: the one for which the plan was made; None if the node has no place in it.
        answered: see `Published`.
        doubted_step: that of the archive.
        announcements: those that are still in force, for a node that has missed them.
    """

    plan: NodePlan
    incarnation: int | None = None
    answered: tuple[int, int] = (0, 0)
    doubted_step: int = 0
    announcements: tuple[installed.Effect, ...] = ()
    contacts: tuple[ch.NodeArrived, ...] = ()


class OrderPart(Message, frozen=True, omit_defaults=True):
    """The part of an `Ordered` for one node.

    Attributes:
        effects: they name only workers of this node. An abort may name none.
        incarnation: the one that must carry them out; None if they concern every node.
        announced: the plan of an `AnnouncePlan`.
    """

    term: int
    number: int
    effects: tuple[installed.Effect, ...] = ()
    incarnation: int | None = None
    announced: NodePlan | None = None
    contacts: tuple[ch.NodeArrived, ...] = ()


NodeChange = ch.NodeArrived | ch.NodeGone | ch.LeaderChanged | PlanPart | OrderPart | ch.Closed
"""A change in the stream of one node. `Rendezvous.watch_node` describes this stream."""


class Parts(NamedTuple):
    """The parts into which one change is divided, so that each node reads only its own.

    Attributes:
        own: the part of each node that the change names.
        other: the part of every other node, also of one that comes later; None if there is none.
    """

    own: Mapping[str, NodeChange]
    other: NodeChange | None

    def of(self, node: str) -> NodeChange | None:
        return self.own.get(node, self.other)


_Nodes = Mapping[str, ch.NodeArrived]
_FOR_ALL = (Audience.ANNOUNCEMENT, Audience.SIGNAL)


def divide(record: ch.Published | ch.Ordered, nodes: _Nodes) -> Parts:
    """Return the parts of a record.

    Args:
        nodes: the nodes that have a lease. They are only read if `needs_nodes` says so.
    """
    if isinstance(record, ch.Published):
        return _divide_plan(record, nodes)
    return _divide_order(record, nodes)


def needs_nodes(record: ch.Published | ch.Ordered) -> bool:
    """Return whether the parts of this record have contacts."""
    if isinstance(record, ch.Published):
        return True
    return any(
        isinstance(effect, ev.AnnouncePlan) or effect.contacts() for effect in record.effects
    )


def _contacts(names: Iterable[str], nodes: _Nodes) -> tuple[ch.NodeArrived, ...]:
    return tuple([nodes[name] for name in dict.fromkeys(names) if name in nodes])


# ---------------------------------------------------------------- plans


def _divide_plan(record: ch.Published, nodes: _Nodes) -> Parts:
    views, archive = NodePlans(record.plan, nodes), record.archive
    doubted_step = archive.doubted_step if archive else 0
    announcements = announcements_in(archive) if archive else ()
    needed = [name for effect in announcements for name in effect.contacts()]

    def part(node: str | None) -> PlanPart:
        plan = views.of(node)
        contacts = _contacts((*plan.ranked, *plan.watched, *needed), nodes)
        if node is None:
            return PlanPart(plan, None, (0, 0), doubted_step, announcements, contacts)
        incarnation, answered = record.incarnations.get(node), record.answered.get(node, (0, 0))
        return PlanPart(plan, incarnation, answered, doubted_step, announcements, contacts)

    donors = (donor.node for donor, _ in record.plan.donors)
    named = {*record.plan.nodes, *donors, *record.answered, *record.incarnations, *nodes}
    return Parts({node: part(node) for node in sorted(named)}, part(None))


class NodePlans:
    """Makes the `NodePlan` of each node. The work that depends on all nodes is done once."""

    def __init__(self, plan: Plan, nodes: _Nodes) -> None:
        self._plan, self._order = plan, list(plan.nodes)
        self._node_ranks = {node: index for index, node in enumerate(self._order)}
        standby = sorted(nodes.keys() - self._node_ranks.keys())
        self._standby_numbers = {node: index for index, node in enumerate(standby)}
        self._neighbours = neighbours(nodes)
        self._roles = {node: nodes[node].role if node in nodes else None for node in self._order}
        # A node that has lost its lease has no known role. It must not count as another one.
        self._has_roles = len(set(self._roles.values()) - {None}) > 1
        self._ranks_by_role: defaultdict[str | None, list[int]] = defaultdict(list)
        for member in plan.members if self._has_roles else ():
            self._ranks_by_role[self._roles[member.slot.node]].append(member.rank)
        self._hand_overs: defaultdict[str, list[DonorEntry]] = defaultdict(list)
        for number, (donor, rank) in enumerate(plan.donors):
            for node in {donor.node, plan.members[rank].slot.node}:
                self._hand_overs[node].append(DonorEntry(number, donor, rank))
        self._renewed = workers_by_node(plan.renewed)
        self._common = NodePlan(
            plan.generation,
            plan.world_size,
            plan.num_nodes,
            plan.store,
            plan.resume_point,
            last=self._ranks_of(plan.runs[-1].node) if plan.runs else None,
            first_world_size=plan.first_world_size,
            mesh=plan.mesh,
            mesh_text=show(plan) if is_chosen(plan) else "",
            in_new_processes=plan.in_new_processes,
            seed=plan.seed,
            extras=plan.extras,
            num_registered=len(nodes),
        )

    def of(self, node: str | None) -> NodePlan:
        """Return the plan of a node. None stands for the nodes that come later."""
        if node is None:
            return replace(self._common, ranked=self._ranked(0, (), NUM_SOURCES_OF_LATE))
        watched = self._neighbours.get(node, ())
        hand_overs = tuple(self._hand_overs.get(node, ()))
        if node not in self._node_ranks:
            ranked = self._ranked(self._standby_numbers.get(node, 0), watched)
            return replace(self._common, hand_overs=hand_overs, ranked=ranked, watched=watched)
        own, next_node = self._ranks_of(node), self._plan.next_node(node)
        return replace(
            self._common,
            own=own,
            last=self._common.last if own.node_rank == 0 else None,
            position=self._plan.position_of[node],
            rack=self._plan.rack_of[node],
            next_node=next_node,
            hand_overs=hand_overs,
            renewed=self._renewed.get(node, ()),
            ranked=self._ranked(own.node_rank + 1, (*watched, next_node)),
            watched=watched,
        )

    def _ranks_of(self, node: str) -> NodeRanks:
        members = tuple(self._plan.members_on(node))
        ranks, size = [member.rank for member in members], self._plan.world_size
        if self._has_roles:
            of_role = self._ranks_by_role[self._roles[node]]
            ranks, size = [bisect_left(of_role, rank) for rank in ranks], len(of_role)
        return NodeRanks(members, self._node_ranks[node], tuple(ranks), size)

    def _ranked(
        self, first: int, needed: Iterable[str], num_sources: int = NUM_SOURCES
    ) -> tuple[str, ...]:
        """Return the sources from this position on, and those of the needed nodes with ranks."""
        order, count = self._order, len(self._order)
        if count <= MAX_SMALL_JOB:
            return tuple(order)
        found = {(first + index * count // num_sources) % count for index in range(num_sources)}
        found |= {0, *(self._node_ranks.get(node, 0) for node in needed)}
        return tuple([order[index] for index in sorted(found)])


# ---------------------------------------------------------------- orders


def _divide_order(record: ch.Ordered, nodes: _Nodes) -> Parts:
    effects = _effects_by_node(record)
    plans = [effect.plan for effect in record.effects if isinstance(effect, ev.AnnouncePlan)]
    views = NodePlans(plans[-1], nodes) if plans else None
    for_all = [effect for effect in record.effects if effect.audience in _FOR_ALL]

    def part(node: str | None) -> OrderPart:
        mine = tuple(effects.get(node or "", for_all))
        plan = views.of(node) if views is not None else None
        names = [*plan.ranked, *plan.watched] if plan is not None else []
        names += (name for effect in mine for name in effect.contacts())
        incarnation = record.incarnations.get(node or "")
        return OrderPart(
            record.term, record.number, mine, incarnation, plan, _contacts(names, nodes)
        )

    named = {*effects, *plans[-1].nodes, *nodes} if plans else effects.keys()
    return Parts(
        {node: part(node) for node in sorted(named)}, part(None) if plans or for_all else None
    )


def _effects_by_node(record: ch.Ordered) -> dict[str, list[ev.Effect]]:
    effects: dict[str, list[ev.Effect]] = {node: [] for node in record.incarnations}
    for effect in record.effects:
        if isinstance(effect, ev.AnnouncePlan):
            continue
        shares = dict(effect.shares())
        if isinstance(effect, ev.AbortGeneration):  # a node must not enter it any more
            shares = dict.fromkeys(effects, replace(effect, workers=())) | shares
        elif effect.audience in _FOR_ALL:
            shares = dict.fromkeys(effects, effect)
        for node, share in shares.items():
            if node in effects:
                effects[node].append(share)
    return effects
