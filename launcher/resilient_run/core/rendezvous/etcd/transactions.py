"""The writes of an agent to etcd. Each one is a transaction with conditions.

The conditions are that the job is still the same, that the node has a valid lease, and, for some
writes, that the node is the leader. If a transaction fails, the keys are read, and the first
condition that is not true becomes the error.

An answer may be lost. So after RendezvousTimeout, each method can be called again with the same
arguments.

The methods block, and can be called from any thread. Deadlines are times of `time.monotonic()`.
"""

from collections.abc import Sequence
from contextlib import suppress

from resilient.core.protocol.events import Event
from resilient.core.protocol.model import Outcome
from resilient.core.protocol.wire import WireError
from resilient.errors import RendezvousClosed, RendezvousError, RendezvousTimeout, StaleGeneration
from resilient_run.core.decisions.cluster.leader import Record
from resilient_run.core.decisions.cluster.parts import divide, needs_nodes
from resilient_run.core.rendezvous import (
    Closed,
    Lease,
    LeaseLost,
    NameTaken,
    NodeArrived,
    NotLeader,
    Ordered,
    Published,
    codec,
)
from resilient_run.core.rendezvous.etcd import client as etcd
from resilient_run.core.rendezvous.etcd import mail
from resilient_run.core.rendezvous.etcd.client import prefix_end
from resilient_run.core.rendezvous.etcd.job import MAX_ROUNDS, EtcdJob, first, left_s
from resilient_run.core.rendezvous.etcd.keys import (
    GoneValue,
    Keys,
    NodeValue,
    arrival,
    decoded,
    encoded,
    leader_value,
)

RETRY_S = 0.1


def lost(lease: Lease) -> LeaseLost:
    return LeaseLost(f"the lease of {lease.node} has ended")


class Transactions:
    """The writes of one node."""

    def __init__(self, client: etcd.EtcdClient, keys: Keys, job: EtcdJob, remember_s: int) -> None:
        self._client, self._keys, self._job = client, keys, job
        self._remember_s = remember_s
        # Leases of attempts that had no answer.
        self._leases_in_doubt: dict[tuple[str, NodeValue], int] = {}
        # The term and the record whose parts are being written, and the transactions that are left.
        self._unsent: tuple[int, Record, list[list[etcd.Op]]] | None = None

    # ------------------------------------------------------------ presence

    def register(
        self, node: str, about: NodeValue, ttl_s: int, evict: int | None, deadline_s: float
    ) -> tuple[int, int]:
        """Register a node. Return its incarnation and its lease.

        If an attempt has no answer, the next one uses the same lease. So it recognises the node if
        the first attempt was successful.
        """
        self._job.join(deadline_s)
        lease_id = self._lease_for((node, about), ttl_s, deadline_s)
        try:
            if evict is not None:
                self._remove(node, evict, [self._job.is_there()], deadline_s)
            incarnation = self._create_node_key(node, about, lease_id, deadline_s)
        except etcd.Unavailable:
            self._leases_in_doubt[node, about] = lease_id
            raise
        except etcd.LeaseNotFound:
            raise RendezvousTimeout(
                f"etcd took so long that the lease of {ttl_s} s ended before {node} was registered"
            ) from None
        except RendezvousError:
            self._revoke(lease_id)
            raise
        self._job.is_member = True
        return incarnation, lease_id

    def _lease_for(self, attempt: tuple[str, NodeValue], ttl_s: int, deadline_s: float) -> int:
        """Renew the lease of the last attempt that had no answer, or create a new one."""
        lease_id = self._leases_in_doubt.pop(attempt, None)
        if lease_id is not None:
            try:
                self._client.keep_alive(lease_id, timeout_s=left_s(deadline_s))
                return lease_id
            except etcd.LeaseNotFound:
                pass
            except etcd.Unavailable:
                self._leases_in_doubt[attempt] = lease_id
                raise
        return self._client.grant(ttl_s, timeout_s=left_s(deadline_s))

    def _create_node_key(
        self, node: str, about: NodeValue, lease_id: int, deadline_s: float
    ) -> int:
        keys = self._keys
        key = keys.node(node)
        for _ in range(MAX_ROUNDS):
            made = self._client.txn(
                [self._job.is_there(), etcd.absent(keys.closed), etcd.absent(key)],
                [etcd.Put(key, encoded(about), lease_id)],
                [etcd.Get(keys.job), etcd.Get(keys.closed), etcd.Get(key)],
                timeout_s=left_s(deadline_s),
            )
            if made.succeeded:
                return made.revision
            job, closed, found = map(first, made.responses)
            if job is None or job.value != self._job.joined.value:
                raise self._job.gone()
            if found is not None and found.lease == lease_id:
                return found.create_revision
            if closed is not None:
                raise self._job.closed(closed.value)
            if found is not None:
                raise self._taken(node, found)
        raise RendezvousTimeout(
            f"{node} was not registered, because other nodes wrote at the same time"
        )

    def _taken(self, node: str, found: etcd.KeyValue) -> NameTaken:
        try:
            identity = decoded(found.value, NodeValue).identity
        except WireError:
            identity = ""
        return NameTaken(
            f"a node named {node!r} is part of this job already",
            incarnation=found.create_revision,
            identity=identity,
        )

    def _revoke(self, lease_id: int) -> None:
        """End a lease that is not used. If this fails, it ends by itself."""
        try:
            self._client.revoke(lease_id, timeout_s=RETRY_S)
        except RendezvousError:
            pass

    def leave(self, lease: Lease, lease_id: int, certain: bool, deadline_s: float) -> None:
        conditions = [self._job.is_there()]
        self._remove(lease.node, lease.incarnation, conditions, deadline_s, certain=certain)
        self._client.revoke(lease_id, timeout_s=left_s(deadline_s))
        self._job.remove_if_last(deadline_s)

    def expel(
        self,
        lease: Lease,
        term: int | None,
        node: str,
        incarnation: int,
        certain: bool,
        deadline_s: float,
    ) -> None:
        conditions = self._conditions(lease, term, may_be_closed=True)
        if not self._remove(node, incarnation, conditions, deadline_s, certain=certain):
            self._raise_failed_condition(lease, term, deadline_s, may_be_closed=True)

    def _remove(
        self,
        node: str,
        incarnation: int,
        conditions: Sequence[etcd.Compare],
        deadline_s: float,
        *,
        certain: bool = True,
    ) -> bool:
        """Delete the key of a node and end its lease, which also ends its leadership and deletes
        its reports.

        Return False if the node was not there, or if a condition is not true.
        """
        keys, key, client = self._keys, self._keys.node(node), self._client
        while True:
            reads: list[etcd.Op] = [etcd.Get(key), etcd.Get(keys.gone(node))]
            read = client.txn([], reads, timeout_s=left_s(deadline_s))
            found, marker = map(first, read.responses)
            before = _gone_value(marker)
            if found is None or found.create_revision != incarnation:
                # An earlier attempt may have deleted the key, but not ended the lease.
                if before.incarnation == incarnation:
                    client.revoke(before.lease, timeout_s=left_s(deadline_s))
                return False
            gone = GoneValue(incarnation, found.lease, incarnation if certain else before.certain)
            try:
                done = client.txn(
                    [*conditions, etcd.created_at(key, incarnation)],
                    [
                        etcd.Put(keys.gone(node), encoded(gone), self._job.joined.lease),
                        etcd.Delete(key),
                    ],
                    timeout_s=left_s(deadline_s),
                )
            except etcd.OutcomeUnknown:
                if left_s(deadline_s) <= RETRY_S:
                    raise
                continue
            if done.succeeded:
                client.revoke(found.lease, timeout_s=left_s(deadline_s))
            return done.succeeded

    # ------------------------------------------------------------ conditions

    def _conditions(
        self, lease: Lease, term: int | None = None, *, may_be_closed: bool = False
    ) -> list[etcd.Compare]:
        """Return the conditions that the job is the same, that the lease is valid, and, if there is
        a term, that this node is the leader."""
        keys = self._keys
        conditions = [
            self._job.is_there(),
            etcd.created_at(keys.node(lease.node), lease.incarnation),
        ]
        if not may_be_closed:
            conditions.append(etcd.absent(keys.closed))
        if term is not None:
            conditions.append(etcd.modified_at(keys.leader, term))
            conditions.append(etcd.value_is(keys.leader, leader_value(lease)))
        return conditions

    def _find_failed_condition(
        self, lease: Lease, term: int | None, deadline_s: float
    ) -> RendezvousError | None:
        """Return the error for the first condition that is not true, or None if all of them are
        true now."""
        keys = self._keys
        reads = [keys.job, keys.closed, keys.node(lease.node), keys.leader]
        read = self._client.txn([], [etcd.Get(key) for key in reads], timeout_s=left_s(deadline_s))
        job, closed, own, leader = map(first, read.responses)
        if job is None or job.value != self._job.joined.value:
            return self._job.gone()
        if own is None or own.create_revision != lease.incarnation:
            return lost(lease) if closed is None else self._job.closed(closed.value)
        led = leader is not None and (leader.mod_revision, leader.value)
        if term is not None and led != (term, leader_value(lease)) and closed is None:
            return NotLeader(f"{lease.node} does not lead in term {term}")
        return None if closed is None else self._job.closed(closed.value)

    def _raise_failed_condition(
        self, lease: Lease, term: int | None, deadline_s: float, *, may_be_closed: bool = False
    ) -> None:
        """Raise the error for the first condition that is not true, if there is one."""
        why = self._find_failed_condition(lease, term, deadline_s)
        if why is not None and not (may_be_closed and isinstance(why, RendezvousClosed)):
            raise why

    # ------------------------------------------------------------ leadership

    def try_to_lead(self, lease: Lease, lease_id: int, deadline_s: float) -> tuple[int | None, int]:
        """Make this node the leader if there is none.

        If this node is already the leader, a new term begins, because an earlier attempt without an
        answer may have been successful.

        Returns:
            The term, or None if another node is the leader, and the revision at which this was
            true.
        """
        key, value = self._keys.leader, leader_value(lease)
        conditions = self._conditions(lease)
        take_lead = [etcd.Put(key, value, lease_id)]
        done = self._client.txn(
            [*conditions, etcd.absent(key)],
            take_lead,
            [etcd.Get(key)],
            timeout_s=left_s(deadline_s),
        )
        if done.succeeded:
            return done.revision, done.revision
        leader = first(done.responses[0])
        if leader is not None and leader.value == value:
            is_unchanged = etcd.modified_at(key, leader.mod_revision)
            done = self._client.txn(
                [*conditions, is_unchanged], take_lead, timeout_s=left_s(deadline_s)
            )
            if done.succeeded:
                return done.revision, done.revision
        self._raise_failed_condition(lease, None, deadline_s)
        return None, done.revision

    def resign(self, lease: Lease, term: int, deadline_s: float) -> None:
        key = self._keys.leader
        self._client.txn(
            [etcd.modified_at(key, term), etcd.value_is(key, leader_value(lease))],
            [etcd.Delete(key)],
            timeout_s=left_s(deadline_s),
        )

    def resign_other(self, lease: Lease, term: int, deadline_s: float) -> None:
        """Give up the leadership of this node, unless it is in this term, which the node still
        needs."""
        found = first(self._client.get(self._keys.leader, timeout_s=left_s(deadline_s)))
        if found is not None and found.mod_revision != term:
            self.resign(lease, found.mod_revision, deadline_s)

    # ------------------------------------------------------------ reports and records

    def report(
        self,
        lease: Lease,
        lease_id: int,
        reports: Sequence[tuple[int, Event]],
        deadline_s: float,
    ) -> None:
        """Store reports under one key, or under several if they are too large for etcd."""
        for group in codec.in_groups(reports, mail.MAX_BYTES):
            key = self._keys.report(lease, group[-1][0])
            self._put_own(lease, etcd.Put(key, codec.encode(group), lease_id), deadline_s)

    def advise(self, lease: Lease, lease_id: int, event: Event, deadline_s: float) -> None:
        value = codec.encode([(0, event)])
        self._put_own(lease, etcd.Put(self._keys.advice(lease), value, lease_id), deadline_s)

    def _put_own(self, lease: Lease, put: etcd.Put, deadline_s: float) -> None:
        """Write a key that belongs to the lease of this node."""
        try:
            done = self._client.txn(self._conditions(lease), [put], timeout_s=left_s(deadline_s))
        except etcd.LeaseNotFound:
            raise lost(lease) from None
        if not done.succeeded:
            self._raise_failed_condition(lease, None, deadline_s)
            raise RendezvousTimeout("etcd has not stored the reports")

    def forget(self, lease: Lease, up_to: int, deadline_s: float) -> None:
        old = etcd.Delete(self._keys.report(lease, 0), self._keys.report(lease, up_to + 1))
        conditions = self._conditions(lease, may_be_closed=True)
        if not self._client.txn(conditions, [old], timeout_s=left_s(deadline_s)).succeeded:
            self._raise_failed_condition(lease, None, deadline_s, may_be_closed=True)

    def write(self, lease: Lease, term: int, record: Record, deadline_s: float) -> None:
        key, value = self._key_of(record), codec.encode(record)
        for _ in range(MAX_ROUNDS):
            before = first(self._client.get(key, timeout_s=left_s(deadline_s)))
            there = None if before is None else _decoded(before.value)
            if there == record:
                return  # the record was written by an earlier attempt
            match record, there:
                case Published(), Published():
                    _check_follows(there, record)
                case Ordered(), Ordered():
                    return  # the order was written by an earlier attempt
            if isinstance(record, Closed):
                also = self._ending(record, deadline_s)
            else:
                header = self._send_parts(lease, term, record, deadline_s)
                also = [*header, *self._outdated(term, record, before, deadline_s)]
            unchanged = etcd.modified_at(key, before.mod_revision if before is not None else 0)
            done = self._client.txn(
                [*self._conditions(lease, term), unchanged],
                [etcd.Put(key, value, self._job.joined.lease), *also],
                timeout_s=left_s(deadline_s),
            )
            if done.succeeded:
                self._unsent = None
                return
            self._raise_failed_condition(lease, term, deadline_s)
        raise RendezvousTimeout("the record was not written, because its key changed all the time")

    def _ending(self, record: Closed, deadline_s: float) -> list[etcd.Op]:
        """Return the further operations that end the job."""
        also: list[etcd.Op] = [etcd.Delete(self._keys.leader)]  # this ends the wait of campaigns
        if self._remember_s and record.outcome is Outcome.DONE and not record.goes_on:
            kept = self._client.grant(self._remember_s, timeout_s=left_s(deadline_s))
            also.append(etcd.Put(self._keys.done, b"", kept))
        return also

    def _send_parts(
        self, lease: Lease, term: int, record: Published | Ordered, deadline_s: float
    ) -> list[etcd.Op]:
        """Write the parts of a record, and return the operations that write its header.

        A large job may need more than the time of one attempt. So the next attempt continues.
        """
        unsent = self._unsent
        if unsent is None or unsent[:2] != (term, record):
            parts = divide(record, self._nodes(deadline_s) if needs_nodes(record) else {})
            header, job_lease = self._header_of(term, record), self._job.joined.lease
            unsent = self._unsent = term, record, mail.pack(self._keys, header, parts, job_lease)
        batches, conditions = unsent[2], self._conditions(lease, term)
        while len(batches) > 1:
            if not self._client.txn(conditions, batches[0], timeout_s=left_s(deadline_s)).succeeded:
                self._raise_failed_condition(lease, term, deadline_s)
                raise RendezvousTimeout("etcd has not stored the parts of the record")
            del batches[0]
        return batches[0]

    def _nodes(self, deadline_s: float) -> dict[str, NodeArrived]:
        keys, nodes = self._keys, {}
        there = self._client.get(keys.nodes, range_end=keys.nodes_end, timeout_s=left_s(deadline_s))
        for kv in there.kvs:
            with suppress(WireError, UnicodeDecodeError):  # the stream warns of it
                name = kv.key[len(keys.nodes) :].decode()
                nodes[name] = arrival(name, kv)
        return nodes

    def _header_of(self, term: int, record: Published | Ordered) -> bytes:
        if isinstance(record, Published):
            return self._keys.header("plan", term, record.plan.generation)
        return self._keys.header("orders", record.term, record.number)

    def _outdated(
        self,
        term: int,
        record: Published | Ordered,
        before: etcd.KeyValue | None,
        deadline_s: float,
    ) -> list[etcd.Op]:
        """Return the operations that delete what this record replaces. before: the last value of
        the record's key."""
        keys = self._keys
        if isinstance(record, Ordered):
            if not record.replaces:
                return []
            replaced = keys.header("orders", record.term, record.replaces)
            following = keys.header("orders", record.term, record.replaces + 1)
            order = etcd.Delete(keys.order(record.term, record.replaces))
            return [order, *mail.deletions(keys, replaced, following)]
        found = mail.deletions(keys, keys.header("plan", 0, 0), self._header_of(term, record))
        if before is not None:
            found += self._older_orders(before.mod_revision, deadline_s)
        return found

    def _key_of(self, record: Record) -> bytes:
        match record:
            case Published():
                return self._keys.plan
            case Ordered(term, number):
                return self._keys.order(term, number)
            case Closed():
                return self._keys.closed

    def _older_orders(self, plan_revision: int, deadline_s: float) -> list[etcd.Op]:
        """Return the operations that delete the orders from before this revision, at which the last
        plan was written."""
        keys = self._keys
        orders = self._client.get(
            keys.orders, range_end=keys.orders_end, timeout_s=left_s(deadline_s)
        )
        older = [kv.key for kv in orders.kvs if kv.create_revision < plan_revision]
        if not older:
            return []
        # The end lies behind the parts of the last of these orders, whose keys go on with a slash.
        end = prefix_end(keys.mail + older[-1][len(keys.root) :] + b"/")
        headers = mail.deletions(keys, keys.header("orders", 0, 0), end)
        return [etcd.Delete(older[0], older[-1] + b"\0"), *headers]


def _decoded(value: bytes) -> Record | None:
    """Return the record, or None if the value is invalid."""
    try:
        return codec.decode(value)
    except WireError:
        return None


def _gone_value(marker: etcd.KeyValue | None) -> GoneValue:
    try:
        return decoded(marker.value, GoneValue) if marker is not None else GoneValue(0, 0, 0)
    except WireError:
        return GoneValue(0, 0, 0)


def _check_follows(last: Published, record: Published) -> None:
    if record.plan.generation <= last.plan.generation:
        raise StaleGeneration(
            f"start {record.plan.generation} cannot follow start {last.plan.generation}",
            generation=record.plan.generation,
        )
