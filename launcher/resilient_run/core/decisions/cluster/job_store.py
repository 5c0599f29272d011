"""The rules of the rendezvous: leases, the leadership, records that only the leader can write, and
one ordered stream of changes.

`JobStore` applies these rules to the data of one job. A job on one node, the server of
`--rdzv-backend c10d` and the simulator all use this class. etcd follows the same rules with its own
transactions, and one suite of tests checks both.

Each method is a transaction. It tells the watchers its changes before it returns. The store has no
clock, so a lease ends only when the caller passes the current time to `expire`.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from resilient.core.protocol.events import Event
from resilient.errors import ConfigError, RendezvousClosed, RendezvousError, StaleGeneration
from resilient_run.core.decisions.cluster.leader import Record
from resilient_run.core.decisions.cluster.log import (
    Change,
    Closed,
    LeaderChanged,
    NodeArrived,
    NodeGone,
    Ordered,
    Published,
    Reported,
)
from resilient_run.core.decisions.cluster.parts import Parts, divide, needs_nodes

MAX_REPORTS_BYTES = 32 * 2**20
"""Limit for the stored reports of one node, enough for about 60,000 small ones. A new plan that
takes a report into account deletes it."""


class LeaseLost(RendezvousError):
    """The lease of this node has ended, so the other nodes may continue without it."""


class NotLeader(RendezvousError):
    """Only the leader may do this, and this node is not the leader."""


class NameTaken(RendezvousError):
    """Another node with this name has a valid lease.

    Attributes:
        incarnation: the incarnation of that node.
        identity: the `identity` with which it has registered.
    """

    def __init__(self, message: str, *, incarnation: int, identity: str = "") -> None:
        super().__init__(message)
        self.incarnation = incarnation
        self.identity = identity


@dataclass(frozen=True)
class Lease:
    """The registration of a node, which the node must renew.

    Attributes:
        incarnation: increases with each registration of any node.
        ttl_s: the time that the lease lasts after a renewal was sent. None: for ever, because no
            other node could take over.
    """

    node: str
    incarnation: int
    ttl_s: float | None


JobSpec = Mapping[str, str]
"""Options that must be the same on all nodes of a job, as the user knows them, such as "--nnodes"
-> "2:4"."""


def check_spec(job: JobSpec, mine: JobSpec) -> None:
    """Compare the options of the job with those of this node.

    Raises:
        ConfigError: they differ. The message has the name and both values of each option that
            differs.
    """
    keys = [key for key in {**job, **mine} if job.get(key) != mine.get(key)]
    if keys:
        differ = ", ".join(
            f"{key} {_shown(mine, key)} (theirs: {_shown(job, key)})" for key in keys
        )
        raise ConfigError(f"the other nodes of this job have other options than this one: {differ}")


def _shown(spec: JobSpec, key: str) -> str:
    return repr(spec[key]) if key in spec else "not given"


@dataclass
class Registration:
    """A node that has a lease.

    Attributes:
        identity, owner, token: see `JobStore.register`.
        ends_s: when the lease ends without another renewal. None: never.
        reports: the stored reports, by their number.
        sizes: the size of each stored report in bytes, by its number.
        newest: the number of the newest report that was ever stored.
    """

    lease: Lease
    arrival: NodeArrived
    identity: str
    owner: str
    token: str
    ends_s: float | None
    reports: dict[int, Event] = field(default_factory=dict)
    sizes: dict[int, int] = field(default_factory=dict)
    newest: int = 0


@dataclass(eq=False)
class Candidacy:
    """A call of `campaign`.

    term: the term that it has won, or None.
    """

    lease: Lease
    answer: Callable[[int | RendezvousError], None]
    term: int | None = None


class _Order(NamedTuple):
    record: Ordered
    parts: Parts


class JobStore:
    """The nodes, the leader, the records and the stream of one job.

    `Rendezvous` (rendezvous) describes the methods of the same names, and their errors.

    Args:
        ttl_s: the time that a lease lasts without a renewal. None: for ever.
        spec: see JobSpec. None: the first node that has one sets it.
        first_incarnation: 0 if there can never be a second node.
        size_of: returns the size of a report in bytes. A node whose reports take more than
            MAX_REPORTS_BYTES loses its lease and the reports. By default, reports do not count.

    Attributes:
        nodes: the nodes that have a lease, by name.
        leader: the lease of the leader. None: no node leads.
        term: the newest term; 0 before the first election.
        published: the newest plan.
        closed: the end of the job. None: the job has not ended.
    """

    def __init__(
        self,
        ttl_s: float | None = None,
        spec: JobSpec | None = None,
        *,
        first_incarnation: int = 1,
        size_of: Callable[[Event], int] = lambda event: 0,
    ) -> None:
        self.ttl_s = ttl_s
        self.spec = spec
        self.nodes: dict[str, Registration] = {}
        self.leader: Lease | None = None
        self.term = 0
        self.published: Published | None = None
        self.closed: Closed | None = None
        self._size_of = size_of
        self._next_incarnation = first_incarnation
        # The last incarnation of each node that is known to be dead.
        self._dead: dict[str, int] = {}
        self._candidates: list[Candidacy] = []
        self._orders: list[_Order] = []  # the orders since the plan before the last one
        self._num_older = 0  # how many of these orders are older than the last plan
        self._newest_order = (0, -1)  # (term, number) of the newest order that was ever written
        self._parts_of_plan: Parts | None = None
        self._watchers: dict[Callable[[Change], None], None] = {}
        self._watchers_of_parts: dict[Callable[[Parts], None], None] = {}

    # ------------------------------------------------------------ presence

    def agree(self, spec: JobSpec | None) -> None:
        """Raise ConfigError if these options differ from those of the job."""
        if self.spec is None:
            self.spec = spec
        elif spec is not None:
            check_spec(self.spec, spec)

    def register(
        self,
        node: str,
        num_slots: int,
        address: str = "",
        identity: str = "",
        role: str = "",
        evict: int | None = None,
        token: str = "",
        *,
        owner: str = "",
        now_s: float,
    ) -> Lease:
        """Register a node.

        Args:
            owner: the name of the client that registers the node. See `check_owner`.
            token: the name of this attempt. If its answer was lost, the client repeats it with the
                same token, and gets the same lease.
        """
        self._check_open()
        known = self.nodes.get(node)
        if known is not None and token and (known.owner, known.token) == (owner, token):
            known.ends_s = self._end_s(now_s)
            return known.lease
        if known is not None and known.lease.incarnation == evict:
            self._remove(known.lease, certain=True)
        elif known is not None:
            raise NameTaken(
                f"a node named {node!r} is part of this job already",
                incarnation=known.lease.incarnation,
                identity=known.identity,
            )
        lease = Lease(node, self._next_incarnation, self.ttl_s)
        self._next_incarnation += 1
        arrival = NodeArrived(node, lease.incarnation, num_slots, address, role)
        self.nodes[node] = Registration(lease, arrival, identity, owner, token, self._end_s(now_s))
        self._tell(arrival)
        return lease

    def check_owner(self, lease: Lease, owner: str) -> None:
        """Raise LeaseLost if another client has registered this lease."""
        if self.is_alive(lease.node, lease.incarnation) and self.nodes[lease.node].owner != owner:
            raise LeaseLost(f"the lease of {lease.node} belongs to another agent")

    def keep_alive(self, lease: Lease, now_s: float) -> None:
        self._node_of(lease).ends_s = self._end_s(now_s)

    def leave(self, lease: Lease, certain: bool) -> None:
        if self.is_alive(lease.node, lease.incarnation):
            self._remove(lease, certain=certain)

    def expel(
        self, lease: Lease, term: int | None, node: str, incarnation: int, certain: bool
    ) -> None:
        if term is not None:
            self._check_leads(lease, term)
        elif not certain:
            raise NotLeader("only the leader may expel a node that may be alive")
        self._node_of(lease)
        if self.is_alive(node, incarnation):
            self._remove(self.nodes[node].lease, certain=certain)

    def expire(self, now_s: float) -> None:
        """End the leases whose time is over, in the order of their names."""
        due = [n for n, one in self.nodes.items() if one.ends_s is not None and one.ends_s <= now_s]
        for node in sorted(due):
            self._remove(self.nodes[node].lease, certain=False)

    def is_alive(self, node: str, incarnation: int | None) -> bool:
        """Return whether this incarnation of the node has a lease."""
        known = self.nodes.get(node)
        return known is not None and known.lease.incarnation == incarnation

    def _remove(self, lease: Lease, *, certain: bool) -> None:
        del self.nodes[lease.node]
        if certain:
            self._dead[lease.node] = lease.incarnation
        self._tell(NodeGone(lease.node, lease.incarnation, certain))
        self._tell_nodes(Parts({}, NodeGone(lease.node, lease.incarnation)))
        over = [c for c in self._candidates if c.lease == lease]
        self._candidates = [c for c in self._candidates if c.lease != lease]
        for candidacy in over:
            candidacy.answer(LeaseLost(f"the lease of {lease.node} has ended"))
        if self.leader == lease:
            self._vacate()
        if self.closed is not None and not self.nodes:
            self.published = self._parts_of_plan = None
            self._orders.clear()

    # ------------------------------------------------------------ leadership

    def campaign(self, lease: Lease, answer: Callable[[int | RendezvousError], None]) -> Candidacy:
        """Campaign for the leadership.

        Args:
            answer: is called once with the term, or with the error. This may happen before this
                method returns.
        """
        self._check_open()
        self._node_of(lease)
        candidacy = Candidacy(lease, answer)
        self._candidates.append(candidacy)
        if self.leader == lease:
            self._candidates.remove(candidacy)
            self._elect(candidacy)
        else:
            self._elect_next()
        return candidacy

    def withdraw(self, candidacy: Candidacy) -> None:
        """End a campaign because nobody waits for its result any more. Give up the leadership if it
        was won."""
        if candidacy in self._candidates:
            self._candidates.remove(candidacy)
        elif candidacy.term is not None:
            self.resign(candidacy.lease, candidacy.term)

    def resign(self, lease: Lease, term: int) -> None:
        if self.leads(lease, term):
            self._vacate()

    def leads(self, lease: Lease, term: int | None) -> bool:
        return self.leader == lease and self.term == term

    def _vacate(self) -> None:
        self.leader = None
        self._tell(LeaderChanged(None, self.term))
        self._tell_nodes(Parts({}, LeaderChanged(None, self.term)))
        self._elect_next()

    def _elect_next(self) -> None:
        if self.leader is None and self._candidates and self.closed is None:
            self._elect(self._candidates.pop(0))

    def _elect(self, candidacy: Candidacy) -> None:
        self.term += 1
        self.leader = candidacy.lease
        candidacy.term = self.term
        self._tell(LeaderChanged(candidacy.lease.node, self.term))
        self._tell_nodes(*self._parts_of_leader())
        candidacy.answer(self.term)

    # ------------------------------------------------------------ reports and records

    def report(self, lease: Lease, reports: Sequence[tuple[int, Event]]) -> None:
        self._check_open()
        node = self._node_of(lease)
        for number, event in reports:
            if number > node.newest:
                node.newest = number
                node.reports[number] = event
                node.sizes[number] = self._size_of(event)
                self._tell(Reported(lease.node, lease.incarnation, number, event))
        if sum(node.sizes.values()) > MAX_REPORTS_BYTES:
            self._remove(lease, certain=False)
            raise LeaseLost(
                f"{lease.node} has too many reports that no plan has taken into account"
            )

    def advise(self, lease: Lease, event: Event) -> None:
        self._check_open()
        self._node_of(lease)
        self._tell(Reported(lease.node, lease.incarnation, 0, event))

    def forget(self, lease: Lease, up_to: int) -> None:
        node = self._node_of(lease)
        for number in [number for number in node.reports if number <= up_to]:
            del node.reports[number], node.sizes[number]

    def write(self, lease: Lease, term: int, record: Record) -> None:
        if record in (self.published, self.closed) or any(record == o.record for o in self._orders):
            return
        self._check_open()
        self._check_leads(lease, term)
        match record:
            case Published():
                self._check_follows(record.plan.generation)
                self.published = record
                parts = self._parts_of_plan = self._divide(record)
                del self._orders[: self._num_older]
                self._num_older = len(self._orders)
            case Ordered():
                key = (record.term, record.number)
                if key <= self._newest_order:
                    return  # this order was written before, and a plan has deleted it since
                self._newest_order = key
                if record.replaces:
                    self._delete_order(record.term, record.replaces)
                parts = self._divide(record)
                self._orders.append(_Order(record, parts))
            case Closed():
                self.closed, parts = record, Parts({}, record)
        self._tell(record)
        self._tell_nodes(parts)
        if self.closed is not None:
            waiting, self._candidates = self._candidates, []
            for candidacy in waiting:
                candidacy.answer(RendezvousClosed(self.closed.reason))

    def _divide(self, record: Published | Ordered) -> Parts:
        nodes = self.nodes if needs_nodes(record) else {}
        return divide(record, {name: known.arrival for name, known in nodes.items()})

    def _delete_order(self, term: int, number: int) -> None:
        for index, (order, _) in enumerate(self._orders):
            if (order.term, order.number) == (term, number):
                del self._orders[index]
                self._num_older -= index < self._num_older
                return

    def _check_follows(self, generation: int) -> None:
        last = self.published.plan.generation if self.published is not None else None
        if last is not None and generation <= last:
            raise StaleGeneration(
                f"start {generation} cannot follow start {last}", generation=generation
            )

    # ------------------------------------------------------------ the stream

    def follow(self, tell: Callable[[Change], None]) -> list[Change]:
        """Return everything that is there now. From now on, call `tell` with every change."""
        self._watchers[tell] = None
        return self.snapshot()

    def unfollow(self, tell: Callable[[Change], None]) -> None:
        del self._watchers[tell]

    def follow_parts(self, tell: Callable[[Parts], None]) -> list[Parts]:
        """Do the same as `follow` for the streams of all nodes."""
        self._watchers_of_parts[tell] = None
        return self.snapshot_of_parts()

    def unfollow_parts(self, tell: Callable[[Parts], None]) -> None:
        del self._watchers_of_parts[tell]

    def snapshot_of_parts(self) -> list[Parts]:
        found = self._parts_of_leader()
        if self._parts_of_plan is not None:
            found.append(self._parts_of_plan)
        found += (order.parts for order in self._orders)
        return found if self.closed is None else [*found, Parts({}, self.closed)]

    def _parts_of_leader(self) -> list[Parts]:
        if self.leader is None:
            return []
        name = self.leader.node
        return [Parts({}, self.nodes[name].arrival), Parts({}, LeaderChanged(name, self.term))]

    def snapshot(self, *, reports: bool = True) -> list[Change]:
        nodes = [known for _, known in sorted(self.nodes.items())]
        planned = self.published.incarnations if self.published is not None else {}
        changes: list[Change] = [
            NodeGone(node, incarnation, certain=True)
            for node, incarnation in sorted(self._dead.items())
            if planned.get(node) == incarnation
        ]
        changes += [known.arrival for known in nodes]
        if self.leader is not None:
            changes.append(LeaderChanged(self.leader.node, self.term))
        if self.published is not None:
            changes.append(self.published)
        changes += (order.record for order in self._orders)
        for known in nodes if reports else ():
            node, incarnation = known.lease.node, known.lease.incarnation
            changes += (Reported(node, incarnation, n, e) for n, e in known.reports.items())
        if self.closed is not None:
            changes.append(self.closed)
        return changes

    def _tell(self, change: Change) -> None:
        for tell in self._watchers:
            tell(change)

    def _tell_nodes(self, *changes: Parts) -> None:
        for parts in changes:
            for tell in self._watchers_of_parts:
                tell(parts)

    # ------------------------------------------------------------ rules

    def _end_s(self, now_s: float) -> float | None:
        return None if self.ttl_s is None else now_s + self.ttl_s

    def _node_of(self, lease: Lease) -> Registration:
        if not self.is_alive(lease.node, lease.incarnation):
            raise LeaseLost(f"the lease of {lease.node} has ended")
        return self.nodes[lease.node]

    def _check_open(self) -> None:
        if self.closed is not None:
            raise RendezvousClosed(self.closed.reason)

    def _check_leads(self, lease: Lease, term: int) -> None:
        self._node_of(lease)
        if not self.leads(lease, term):
            raise NotLeader(f"{lease.node} does not lead in term {term}")
