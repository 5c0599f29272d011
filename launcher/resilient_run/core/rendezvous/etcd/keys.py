"""The names of a job's keys in etcd, and the values that codec.py does not encode.

All keys begin with `{prefix}/{run_id}/`. The second column says whose lease a key has: that of the
job, or that of a node.

    job                       job    the secret of this job, and the options that all nodes share
    nodes/NODE                node   the node is in the job
    gone/NODE                 job    the last incarnation that was removed, and whether its workers
                                     are known to be dead; written when the node is removed
    leader                    node   the leader; deleted when the job ends
    plan                      job    the last plan
    orders/TERM/NUMBER        job    the orders since the plan before the last one
    heartbeat                 job    written every minute, so that a watch always has an event
                                     that is newer than the last compaction of etcd
    closed                    job    how the job has ended
    reports/NODE/INC/NUMBER   node   reports that no plan has taken into account yet; NUMBER is that
                                     of the last report in the value
    reports/NODE/INC/advice   node   the last event that is not stored (see Rendezvous.advise)
    mail/RECORD               job    the header of a plan or an order, for all nodes; see mail.py
    shares/RECORD/NODE        job    the node's part of this record, unless the header has it

RECORD is `orders/TERM/NUMBER` or `plan/TERM/GENERATION`. The alphabet decides who watches what:
every node watches the keys before `nodes/`, and the leader those before `shares/`.

The keys of a node are deleted when its lease ends. Every node renews the lease of the job. The last
node that leaves after the end of the job deletes the keys of the job. If all nodes have crashed,
the keys disappear an hour later.

With `--rdzv-conf remember`, the key `{prefix}/{run_id}` says that the job is done. It lies outside
of the other keys, and has a lease of its own.
"""

import msgspec

from resilient.core.protocol.wire import WireError
from resilient.errors import ConfigError
from resilient_run.core.rendezvous import Lease, NodeArrived
from resilient_run.core.rendezvous.etcd.client import KeyValue, prefix_end


class JobValue(msgspec.Struct, frozen=True):
    """The job.

    Attributes:
        secret: a random text. It tells this job from a later one with the same id, and it keeps
            those who cannot read etcd away from the ports of the agents.
    """

    secret: str
    spec: dict[str, str]


class NodeValue(msgspec.Struct, frozen=True):
    num_slots: int
    address: str
    identity: str
    role: str = ""


class GoneValue(msgspec.Struct, frozen=True):
    """The last incarnation of a node that was removed.

    Attributes:
        lease: the lease of this incarnation. If the removal was interrupted, another attempt
            revokes it.
        certain: the last incarnation whose workers are known to be dead. 0: none.
    """

    incarnation: int
    lease: int
    certain: int


class LeaderValue(msgspec.Struct, frozen=True):
    node: str
    incarnation: int


class Keys:
    """The keys of one job. Incarnations, terms and numbers are padded with zeros, so that keys have
    their order."""

    def __init__(self, prefix: str, run_id: str) -> None:
        self.root = f"{prefix.rstrip('/')}/{run_id}/".encode()
        self.end = prefix_end(self.root)
        self.done = self.root[:-1]
        self.job = self.root + b"job"
        self.leader = self.root + b"leader"
        self.plan = self.root + b"plan"
        self.closed = self.root + b"closed"
        self.heartbeat = self.root + b"heartbeat"
        self.reports = self.root + b"reports/"
        self.mail = self.root + b"mail/"
        self.shares = self.root + b"shares/"
        self.nodes = self.root + b"nodes/"
        self.nodes_end = prefix_end(self.nodes)
        self.orders = self.root + b"orders/"
        self.orders_end = prefix_end(self.orders)

    def node(self, name: str) -> bytes:
        return self.nodes + name.encode()

    def gone(self, name: str) -> bytes:
        return self.root + b"gone/" + name.encode()

    def order(self, term: int, number: int) -> bytes:
        return self.orders + b"%020d/%010d" % (term, number)

    def header(self, kind: str, term: int, number: int) -> bytes:
        """Return the key of the header of a record. kind: "orders" or "plan"."""
        return self.mail + b"%s/%020d/%010d" % (kind.encode(), term, number)

    def share(self, header: bytes, node: str) -> bytes:
        """Return the key of a node's part of the record that has this header."""
        return self.shares + header[len(self.mail) :] + b"/" + node.encode()

    def report(self, lease: Lease, number: int) -> bytes:
        return self._of_incarnation(lease) + b"%010d" % number

    def advice(self, lease: Lease) -> bytes:
        return self._of_incarnation(lease) + b"advice"

    def _of_incarnation(self, lease: Lease) -> bytes:
        return self.reports + b"%s/%020d/" % (lease.node.encode(), lease.incarnation)


def check_name(what: str, name: str) -> None:
    """Raise ConfigError if the name cannot be a part of a key."""
    if not name or "/" in name or not name.isprintable():
        raise ConfigError(
            f"{name!r} cannot be the name of a {what}. Use printable characters and no slash"
        )


def encoded(value: msgspec.Struct) -> bytes:
    return msgspec.msgpack.encode(value)


def decoded[T](value: bytes, kind: type[T]) -> T:
    """Return the value as an object of this class. Raise WireError if it is invalid."""
    try:
        return msgspec.msgpack.decode(value, type=kind)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise WireError(f"not a {kind.__name__}: {error}") from None


def arrival(node: str, kv: KeyValue) -> NodeArrived:
    """Return the node that has this key. Raise WireError if the value is invalid."""
    about = decoded(kv.value, NodeValue)
    return NodeArrived(node, kv.create_revision, about.num_slots, about.address, about.role)


def leader_value(lease: Lease) -> bytes:
    return encoded(LeaderValue(lease.node, lease.incarnation))
