"""The simulated store of the rendezvous: leases, elections, writes of the leader, and the stream of
changes.

A real store consists of several machines, but its clients see only one. So this one is a single
object on the simulated timeline. Each method is one transaction. Requests and answers can only get
lost on their way (link.py). While the store is down, it answers no request, and no lease ends.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from resilient.control.cluster.log import (
    Change,
    Closed,
    LeaderChanged,
    NodeArrived,
    NodeGone,
    Ordered,
    Published,
    Reported,
)
from resilient.control.events import Event

Record = Published | Ordered | Closed


class StoreRefused(Exception):
    """The store refuses a request."""


class LeaseExpired(StoreRefused):
    """The request names a lease that has ended."""


@dataclass
class LeaseRecord:
    """The lease of a node, with the reports that this node has written."""

    node: str
    incarnation: int
    num_slots: int
    ends_s: float
    newest: int = 0
    reports: dict[int, Event] = field(default_factory=dict)


class SimulatedStore:
    """The store of one job.

    Args:
        ttl_s: how long a lease lives without a renewal.
        on_change: is called after each change was appended to `log`.
    """

    def __init__(self, ttl_s: float, on_change: Callable[[Change], None]) -> None:
        self.ttl_s = ttl_s
        self._on_change = on_change
        self.leases: dict[str, LeaseRecord] = {}
        self.log: list[Change] = []
        self.published: Published | None = None
        self.closed: Closed | None = None
        self.term = 0
        # Incarnations of nodes whose processes are known to be gone.
        self._dead: dict[str, int] = {}
        self._leader: LeaseRecord | None = None
        self._candidates: list[tuple[LeaseRecord, Callable[[int], None]]] = []
        self._orders: list[tuple[int, Ordered]] = []
        self._written: set[tuple[int, int]] = set()
        self._num_published = 0
        self._num_incarnations = 0

    @property
    def leader(self) -> str | None:
        return self._leader.node if self._leader is not None else None

    # ------------------------------------------------------------ presence

    def register(self, node: str, num_slots: int, now_s: float) -> int:
        """Give the node a lease, and return its incarnation."""
        self._check_open()
        if node in self.leases:
            raise StoreRefused(f"the name {node} is taken")
        self._num_incarnations += 1
        lease = LeaseRecord(node, self._num_incarnations, num_slots, now_s + self.ttl_s)
        self.leases[node] = lease
        self._tell(NodeArrived(node, lease.incarnation, num_slots))
        return lease.incarnation

    def keep_alive(self, node: str, incarnation: int, now_s: float) -> None:
        self._lease(node, incarnation).ends_s = now_s + self.ttl_s

    def leave(self, node: str, incarnation: int, *, certain: bool) -> None:
        """End the lease of a node.

        Args:
            certain: no process of the node is left.
        """
        if self.is_alive(node, incarnation):
            self._remove(self.leases[node], certain=certain)

    def expire(self, now_s: float) -> None:
        """End the leases that were not renewed in time."""
        due = [lease for lease in self.leases.values() if lease.ends_s <= now_s]
        for lease in sorted(due, key=lambda lease: lease.node):
            self._remove(lease, certain=False)

    def rearm(self, now_s: float) -> None:
        """Give every lease its full time again, after the store was down."""
        for lease in self.leases.values():
            lease.ends_s = now_s + self.ttl_s

    def is_alive(self, node: str, incarnation: int | None) -> bool:
        lease = self.leases.get(node)
        return lease is not None and lease.incarnation == incarnation

    # ------------------------------------------------------------ leadership

    def campaign(self, node: str, incarnation: int, elected: Callable[[int], None]) -> int | None:
        """Return the new term if the node leads now. Otherwise return None, and call
        `elected(term)` when it does.

        If the node was the leader already, a new term begins, because the node may have forgotten
        what it did in the last one.
        """
        self._check_open()
        lease = self._lease(node, incarnation)
        self._candidates = [c for c in self._candidates if c[0] is not lease]
        if self._leader is None or self._leader is lease:
            self._elect(lease)
            return self.term
        self._candidates.append((lease, elected))
        return None

    def resign(self, node: str, incarnation: int, term: int) -> None:
        """End the leadership of the node in this term, if it still leads."""
        lease = self._lease(node, incarnation)
        if self._leader is lease and self.term == term:
            self._vacate()

    def _elect(self, lease: LeaseRecord) -> None:
        self.term += 1
        self._leader = lease
        self._tell(LeaderChanged(lease.node, self.term))

    def _elect_next(self) -> None:
        if self._leader is None and self._candidates and self.closed is None:
            lease, elected = self._candidates.pop(0)
            self._elect(lease)
            elected(self.term)

    # ------------------------------------------------------------ reports and records

    def report(self, node: str, incarnation: int, reports: Sequence[tuple[int, Event]]) -> None:
        """Write the new ones of these reports, in order and in one transaction."""
        self._check_open()
        lease = self._lease(node, incarnation)
        for number, event in reports:
            if number > lease.newest:
                lease.newest = number
                lease.reports[number] = event
                self._tell(Reported(node, incarnation, number, event))

    def advise(self, node: str, incarnation: int, event: Event) -> None:
        """Pass the event on without storing it."""
        self._check_open()
        self._lease(node, incarnation)
        self._tell(Reported(node, incarnation, 0, event))

    def forget(self, node: str, incarnation: int, up_to: int) -> None:
        reports = self._lease(node, incarnation).reports
        for number in [number for number in reports if number <= up_to]:
            del reports[number]

    def write(self, node: str, incarnation: int, term: int, record: Record) -> None:
        """Append a record, if the node leads in this term."""
        if self.closed is not None and record == self.closed:
            return
        self._check_open()
        lease = self._lease(node, incarnation)
        if self._leader is not lease or self.term != term:
            raise StoreRefused(f"{node} does not lead in term {term}")
        match record:
            case Published():
                self._publish(record)
            case Ordered():
                self._order(record)
            case Closed():
                self.closed = record
                self._tell(record)

    def _publish(self, record: Published) -> None:
        last = self.published
        if last is not None and record.plan.generation <= last.plan.generation:
            if record.plan == last.plan:
                return  # the record was written before, and this is a repetition
            raise StoreRefused(f"generation {record.plan.generation} comes too late")
        self._orders = [(at, order) for at, order in self._orders if at >= self._num_published]
        self._num_published += 1
        self.published = record
        self._tell(record)

    def _order(self, record: Ordered) -> None:
        key = (record.term, record.number)
        if key not in self._written:
            self._written.add(key)
            self._orders.append((self._num_published, record))
            self._tell(record)

    # ------------------------------------------------------------ the stream

    def snapshot(self) -> list[Change]:
        """Return the current state as changes, for a new reader. It continues with `log` from its
        present end."""
        planned = self.published.incarnations if self.published is not None else {}
        changes: list[Change] = [
            NodeGone(node, incarnation, certain=True)
            for node, incarnation in sorted(self._dead.items())
            if planned.get(node) == incarnation
        ]
        for node, lease in sorted(self.leases.items()):
            changes.append(NodeArrived(node, lease.incarnation, lease.num_slots))
        if self._leader is not None:
            changes.append(LeaderChanged(self._leader.node, self.term))
        if self.published is not None:
            changes.append(self.published)
        changes += [order for _, order in self._orders]
        for node, lease in sorted(self.leases.items()):
            for number in sorted(lease.reports):
                changes.append(Reported(node, lease.incarnation, number, lease.reports[number]))
        if self.closed is not None:
            changes.append(self.closed)
        return changes

    # ------------------------------------------------------------ rules

    def _lease(self, node: str, incarnation: int) -> LeaseRecord:
        if not self.is_alive(node, incarnation):
            raise LeaseExpired(f"the lease of {node} (incarnation {incarnation}) is over")
        return self.leases[node]

    def _check_open(self) -> None:
        if self.closed is not None:
            raise StoreRefused(f"the job has ended: {self.closed.reason}")

    def _tell(self, change: Change) -> None:
        self.log.append(change)
        self._on_change(change)

    def _remove(self, lease: LeaseRecord, *, certain: bool) -> None:
        del self.leases[lease.node]
        if certain:
            self._dead[lease.node] = lease.incarnation
        self._candidates = [c for c in self._candidates if c[0] is not lease]
        self._tell(NodeGone(lease.node, lease.incarnation, certain))
        if self._leader is lease:
            self._vacate()

    def _vacate(self) -> None:
        self._leader = None
        self._tell(LeaderChanged(None, self.term))
        self._elect_next()
