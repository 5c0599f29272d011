"""A rendezvous in the memory of one process.

`Store` has the rules that every rendezvous follows: leases, the leadership, records that only the
leader can write, and one ordered stream of changes. Each of its methods is a transaction, and
reports its changes before it returns.

`MemoryRendezvous` connects an agent in the same event loop to a store. A job on one node uses it,
and so do tests with several agents. tcp/server.py makes a store available to other machines.

A lease ends only when the caller passes the current time to `expire`. A job on one node never calls
`expire`. No other node could take over, and a pause of the machine must not end the job.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field

from resilient.control.cluster.leader import Record
from resilient.control.events import Event
from resilient.errors import (
    ConfigError,
    RendezvousClosed,
    RendezvousError,
    RendezvousTimeout,
    StaleGeneration,
)
from resilient.rendezvous import (
    DEFAULT_TIMEOUT_S,
    Change,
    Closed,
    JobSpec,
    LeaderChanged,
    Lease,
    LeaseLost,
    NameTaken,
    NodeArrived,
    NodeGone,
    NotLeader,
    Ordered,
    Published,
    Reported,
)

MAX_REPORTS_BYTES = 32 * 2**20
"""Limit for the stored reports of one node, enough for about 60,000 small ones. A new plan that
takes a report into account deletes it."""

__all__ = ["Candidacy", "MemoryRendezvous", "Store", "check_spec"]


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
class _Node:
    lease: Lease
    num_slots: int
    address: str
    identity: str
    role: str
    owner: str
    token: str
    ends_s: float | None
    reports: dict[int, Event] = field(default_factory=dict)
    # The size of each report, if there is a limit.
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


class Store:
    """The nodes, the leader, the records and the stream of one job.

    The methods raise the same errors as those of `Rendezvous`.

    Args:
        ttl_s: the time that a lease lasts without a renewal. None: for ever.
        spec: see JobSpec. None: the first node that has one sets it.
        first_incarnation: 0 if there can never be a second node.
    """

    def __init__(
        self,
        ttl_s: float | None = None,
        spec: JobSpec | None = None,
        *,
        first_incarnation: int = 1,
    ) -> None:
        self.ttl_s = ttl_s
        self.spec = spec
        self.closed: Closed | None = None
        self._now_s = 0.0
        self._nodes: dict[str, _Node] = {}
        self._next_incarnation = first_incarnation
        # The last incarnation of each node that is known to be dead.
        self._dead: dict[str, int] = {}
        self._leader: Lease | None = None
        self._term = 0
        self._candidates: list[Candidacy] = []
        self._published: Published | None = None
        self._orders: list[Ordered] = []  # the orders since the plan before the last one
        self._num_older = 0  # how many of these orders are older than the last plan
        self._newest_order = (0, -1)  # (term, number) of the newest order that was ever written
        self._watchers: dict[Callable[[Change], None], bool] = {}  # whether each gets the reports

    @property
    def num_nodes(self) -> int:
        return len(self._nodes)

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
        *,
        address: str = "",
        identity: str = "",
        role: str = "",
        evict: int | None = None,
        owner: str = "",
        token: str = "",
    ) -> Lease:
        """Register a node.

        Args:
            owner: the name of the client that registers the node. See `check_owner`.
            token: the name of this attempt. If its answer was lost, the client repeats it with the
                same token, and gets the same lease.
        """
        self._check_open()
        known = self._nodes.get(node)
        if known is not None and token and (known.owner, known.token) == (owner, token):
            known.ends_s = self._end_s()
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
        made = _Node(lease, num_slots, address, identity, role, owner, token, self._end_s())
        self._nodes[node] = made
        self._tell(_arrival(made))
        return lease

    def check_owner(self, lease: Lease, owner: str) -> None:
        """Raise LeaseLost if another client has registered this lease."""
        if self._is_alive(lease) and self._nodes[lease.node].owner != owner:
            raise LeaseLost(f"the lease of {lease.node} belongs to another agent")

    def keep_alive(self, lease: Lease) -> None:
        self._node_of(lease).ends_s = self._end_s()

    def leave(self, lease: Lease, *, certain: bool) -> None:
        if self._is_alive(lease):
            self._remove(lease, certain=certain)

    def expel(
        self, lease: Lease, term: int | None, node: str, incarnation: int, *, certain: bool
    ) -> None:
        if term is not None:
            self._check_leads(lease, term)
        elif not certain:
            raise NotLeader("only the leader may expel a node that may be alive")
        self._node_of(lease)
        known = self._nodes.get(node)
        if known is not None and known.lease.incarnation == incarnation:
            self._remove(known.lease, certain=certain)

    def set_clock(self, now_s: float) -> None:
        """Set the clock that measures the leases. It never goes back. No lease ends because of this
        call."""
        self._now_s = max(self._now_s, now_s)

    def expire(self, now_s: float) -> None:
        """Set the clock, and end the leases whose time is over."""
        self.set_clock(now_s)
        for node in sorted(self._nodes):
            ends_s = self._nodes[node].ends_s
            if ends_s is not None and ends_s <= self._now_s:
                self._remove(self._nodes[node].lease, certain=False)

    def _remove(self, lease: Lease, *, certain: bool) -> None:
        del self._nodes[lease.node]
        if certain:
            self._dead[lease.node] = lease.incarnation
        self._tell(NodeGone(lease.node, lease.incarnation, certain))
        over = [c for c in self._candidates if c.lease == lease]
        self._candidates = [c for c in self._candidates if c.lease != lease]
        for candidacy in over:
            candidacy.answer(LeaseLost(f"the lease of {lease.node} has ended"))
        if self._leader == lease:
            self._vacate()
        if self.closed is not None and not self._nodes:
            self._published = None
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
        if self._leader == lease:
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
        return self._leader == lease and self._term == term

    def _vacate(self) -> None:
        self._leader = None
        self._tell(LeaderChanged(None, self._term))
        self._elect_next()

    def _elect_next(self) -> None:
        if self._leader is None and self._candidates and self.closed is None:
            self._elect(self._candidates.pop(0))

    def _elect(self, candidacy: Candidacy) -> None:
        self._term += 1
        self._leader = candidacy.lease
        candidacy.term = self._term
        self._tell(LeaderChanged(candidacy.lease.node, self._term))
        candidacy.answer(self._term)

    # ------------------------------------------------------------ reports and records

    def report(
        self,
        lease: Lease,
        reports: Sequence[tuple[int, Event]],
        *,
        size_of: Callable[[Event], int] | None = None,
    ) -> None:
        """Store reports.

        Args:
            size_of: returns the size of a report in bytes. A node whose reports take more than
                MAX_REPORTS_BYTES loses its lease and the reports. None: there is no limit.
        """
        self._check_open()
        node = self._node_of(lease)
        for number, event in reports:
            if number > node.newest:
                node.newest = number
                node.reports[number] = event
                node.sizes[number] = size_of(event) if size_of is not None else 0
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
        if record in (self._published, self.closed) or record in self._orders:
            return
        self._check_open()
        self._check_leads(lease, term)
        match record:
            case Published():
                self._check_follows(record.plan.generation)
                self._published = record
                del self._orders[: self._num_older]
                self._num_older = len(self._orders)
            case Ordered():
                key = (record.term, record.number)
                if key <= self._newest_order:
                    return  # this order was written before, and a plan has deleted it since
                self._newest_order = key
                self._orders.append(record)
            case Closed():
                self.closed = record
        self._tell(record)
        if self.closed is not None:
            waiting, self._candidates = self._candidates, []
            for candidacy in waiting:
                candidacy.answer(RendezvousClosed(self.closed.reason))

    def _check_follows(self, generation: int) -> None:
        last = self._published.plan.generation if self._published is not None else None
        if last is not None and generation <= last:
            raise StaleGeneration(
                f"generation {generation} cannot follow generation {last}", generation=generation
            )

    # ------------------------------------------------------------ the stream

    def follow(self, tell: Callable[[Change], None], *, reports: bool = True) -> list[Change]:
        """Return everything that is there now. From now on, call `tell` with every change."""
        self._watchers[tell] = reports
        return self.snapshot(reports=reports)

    def unfollow(self, tell: Callable[[Change], None]) -> None:
        del self._watchers[tell]

    def snapshot(self, *, reports: bool = True) -> list[Change]:
        nodes = [known for _, known in sorted(self._nodes.items())]
        planned = self._published.incarnations if self._published is not None else {}
        changes: list[Change] = [
            NodeGone(node, incarnation, certain=True)
            for node, incarnation in sorted(self._dead.items())
            if planned.get(node) == incarnation
        ]
        changes += [_arrival(known) for known in nodes]
        if self._leader is not None:
            changes.append(LeaderChanged(self._leader.node, self._term))
        if self._published is not None:
            changes.append(self._published)
        changes += self._orders
        for known in nodes if reports else ():
            node, incarnation = known.lease.node, known.lease.incarnation
            changes += (Reported(node, incarnation, n, e) for n, e in known.reports.items())
        if self.closed is not None:
            changes.append(self.closed)
        return changes

    def _tell(self, change: Change) -> None:
        for tell, reports in self._watchers.items():
            if reports or not isinstance(change, Reported):
                tell(change)

    # ------------------------------------------------------------ rules

    def _end_s(self) -> float | None:
        return None if self.ttl_s is None else self._now_s + self.ttl_s

    def _is_alive(self, lease: Lease) -> bool:
        node = self._nodes.get(lease.node)
        return node is not None and node.lease.incarnation == lease.incarnation

    def _node_of(self, lease: Lease) -> _Node:
        if not self._is_alive(lease):
            raise LeaseLost(
                f"the lease of {lease.node} (incarnation {lease.incarnation}) has ended"
            )
        return self._nodes[lease.node]

    def _check_open(self) -> None:
        if self.closed is not None:
            raise RendezvousClosed(self.closed.reason)

    def _check_leads(self, lease: Lease, term: int) -> None:
        self._node_of(lease)
        if not self.leads(lease, term):
            raise NotLeader(f"{lease.node} does not lead in term {term}")


def _arrival(known: _Node) -> NodeArrived:
    lease = known.lease
    return NodeArrived(lease.node, lease.incarnation, known.num_slots, known.address, known.role)


class MemoryRendezvous:
    """Connects an agent to a `Store` in the same event loop. It cannot be used from other threads.

    Args:
        ttl_s: the time that a lease lasts without a renewal. None: for ever.
        spec: see JobSpec.
        first_incarnation: 0 if there can never be a second node.
    """

    def __init__(
        self,
        ttl_s: float | None = None,
        *,
        spec: JobSpec | None = None,
        first_incarnation: int = 1,
    ) -> None:
        self.store = Store(ttl_s, first_incarnation=first_incarnation)
        self._spec = spec
        self._in_flight: set[Callable[[RendezvousError], None]] = set()
        self._is_closed = False

    def connect(self, spec: JobSpec | None = None) -> MemoryRendezvous:
        """Return a connection of another agent to the same store. `register` fails if its spec
        differs."""
        other = MemoryRendezvous(spec=spec)
        other.store = self.store
        return other

    def expire(self, now_s: float) -> None:
        """Set the clock, and end the leases whose time is over."""
        self.store.expire(now_s)

    async def close(self) -> None:
        self._is_closed = True
        for end in list(self._in_flight):
            end(self._closed_error())

    def _closed_error(self) -> RendezvousTimeout:
        return RendezvousTimeout("this agent has closed its connection to the rendezvous")

    def _open(self) -> Store:
        if self._is_closed:
            raise self._closed_error()
        return self.store

    # ------------------------------------------------------------ the methods of `Rendezvous`

    async def register(
        self,
        node: str,
        num_slots: int,
        *,
        address: str = "",
        identity: str = "",
        role: str = "",
        evict: int | None = None,
        timeout_s: float = DEFAULT_TIMEOUT_S,
    ) -> Lease:
        self._open().agree(self._spec)
        return self.store.register(
            node, num_slots, address=address, identity=identity, role=role, evict=evict
        )

    async def keep_alive(self, lease: Lease, *, timeout_s: float = DEFAULT_TIMEOUT_S) -> None:
        self._open().keep_alive(lease)

    async def leave(
        self, lease: Lease, *, certain: bool = True, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> None:
        self._open().leave(lease, certain=certain)

    async def expel(
        self,
        lease: Lease,
        term: int | None,
        node: str,
        incarnation: int,
        *,
        certain: bool,
        timeout_s: float = DEFAULT_TIMEOUT_S,
    ) -> None:
        self._open().expel(lease, term, node, incarnation, certain=certain)

    async def campaign(self, lease: Lease, *, timeout_s: float | None = None) -> int:
        store = self._open()
        elected: asyncio.Future[int | RendezvousError]
        elected = asyncio.get_running_loop().create_future()

        def answer(result: int | RendezvousError) -> None:
            if not elected.done():
                elected.set_result(result)

        candidacy = store.campaign(lease, answer)
        self._in_flight.add(answer)
        result: int | RendezvousError | None = None
        try:
            # asyncio.wait_for would lose the answer if it arrived at the same time as the timeout.
            await asyncio.wait([elected], timeout=timeout_s)
            result = elected.result() if elected.done() else None
        finally:
            self._in_flight.discard(answer)
            if not isinstance(result, int):
                store.withdraw(candidacy)
        if result is None:
            raise RendezvousTimeout(f"{lease.node} was not elected in {timeout_s:g} s")
        if isinstance(result, RendezvousError):
            raise result
        return result

    async def resign(
        self, lease: Lease, term: int, *, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> None:
        self._open().resign(lease, term)

    async def report(
        self,
        lease: Lease,
        reports: Sequence[tuple[int, Event]],
        *,
        timeout_s: float = DEFAULT_TIMEOUT_S,
    ) -> None:
        self._open().report(lease, reports)

    async def advise(
        self, lease: Lease, event: Event, *, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> None:
        self._open().advise(lease, event)

    async def forget(
        self, lease: Lease, up_to: int, *, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> None:
        self._open().forget(lease, up_to)

    async def write(
        self, lease: Lease, term: int, record: Record, *, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> None:
        self._open().write(lease, term, record)

    async def watch(self, *, reports: bool = True) -> AsyncIterator[Change]:
        """See `Rendezvous.watch`."""
        queue: asyncio.Queue[Change | RendezvousError] = asyncio.Queue()
        tell, store = queue.put_nowait, self._open()
        for change in store.follow(tell, reports=reports):
            queue.put_nowait(change)
        self._in_flight.add(tell)
        try:
            while True:
                news = await queue.get()
                if isinstance(news, RendezvousError):
                    raise news
                yield news
                if isinstance(news, Closed):
                    return
        finally:
            self._in_flight.discard(tell)
            store.unfollow(tell)
