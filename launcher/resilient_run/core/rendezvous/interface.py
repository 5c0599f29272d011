"""The methods of a rendezvous. The package describes their errors."""

from collections.abc import AsyncIterator, Sequence
from typing import Protocol

from resilient.core.protocol.events import Event
from resilient_run.core.decisions.cluster.job_store import (
    Lease,
)
from resilient_run.core.decisions.cluster.leader import Record
from resilient_run.core.decisions.cluster.log import (
    Change,
)
from resilient_run.core.decisions.cluster.parts import NodeChange
from resilient_run.core.rendezvous import DEFAULT_TIMEOUT_S


class Rendezvous(Protocol):
    """The interface of a rendezvous. local.py, etcd/backend.py and tcp/client.py implement it."""

    @property
    def secret(self) -> bytes:
        """The secret that only the nodes of this job know. It is b"" if the job has none.

        It is the same on all nodes that have registered or have seen a change.
        """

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
        """Register a node with a new incarnation.

        Args:
            address, role: see NodeArrived.
            identity: names this process. Another agent that wants the same name gets it with
                `NameTaken`.
            evict: the incarnation of a node with this name that is known to be dead. It is removed
                first, as by `expel` with certain=True.

        Raises:
            NameTaken, RendezvousClosed, RendezvousTimeout, StoreLost.
            ConfigError: another job has this id (see JobSpec), or the store refuses the
                credentials.
        """

    async def keep_alive(self, lease: Lease, *, timeout_s: float = DEFAULT_TIMEOUT_S) -> None:
        """Renew the lease. Raise LeaseLost or RendezvousTimeout."""

    async def leave(
        self, lease: Lease, *, certain: bool = True, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> None:
        """Give up the lease, and the leadership if this node has it.

        The last node that leaves after `Closed` also deletes the data of the job.

        certain: the workers of this node have ended. The other nodes learn this with `NodeGone`.
        """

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
        """End the lease of another node, if it has not ended yet.

        Args:
            term: the term of this node's leadership. None: this node need not be the leader, which
                is only allowed if `certain` is True. So any node can report the death of a leader.
            certain: the agent of the other node is known to be dead.

        Raises:
            NotLeader, LeaseLost, RendezvousTimeout.
        """

    async def campaign(self, lease: Lease, *, timeout_s: float | None = None) -> int:
        """Wait until this node is the leader.

        Args:
            timeout_s: None: wait without a limit.

        Returns:
            The new term, which is greater than all terms before. If this node is already the
            leader, a new term begins as well.

        Raises:
            LeaseLost, RendezvousClosed, RendezvousTimeout.
        """

    async def resign(
        self, lease: Lease, term: int, *, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> None:
        """Give up the leadership, if this node is still the leader in this term."""

    async def report(
        self,
        lease: Lease,
        reports: Sequence[tuple[int, Event]],
        *,
        timeout_s: float = DEFAULT_TIMEOUT_S,
    ) -> None:
        """Store reports in one transaction.

        Args:
            reports: pairs of a number and an event, with increasing numbers. A report whose number
                is not greater than that of the newest stored report is ignored. So a call can be
                repeated.

        Raises:
            LeaseLost, RendezvousClosed, RendezvousTimeout.
        """

    async def advise(
        self, lease: Lease, event: Event, *, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> None:
        """Send an event to the watchers, with the number 0, without storing it. Raises the same
        errors as `report`."""

    async def forget(
        self, lease: Lease, up_to: int, *, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> None:
        """Delete the reports of this node up to this number. Those that were stored in the same
        call as a later one may stay. Raise LeaseLost or RendezvousTimeout."""

    async def write(
        self, lease: Lease, term: int, record: Record, *, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> None:
        """Write a plan, an order or the end of the job in one transaction, if this node is the
        leader in this term.

        Writing the same record again has no effect. A new plan deletes the orders that are older
        than the previous plan.

        Raises:
            NotLeader, LeaseLost, RendezvousClosed, RendezvousTimeout.
            StaleGeneration: the generation of the plan is not newer than the last one.
        """

    def watch(self) -> AsyncIterator[Change]:
        """Yield everything that is there now, and then every change, in order.

        It begins with the nodes of the last plan that are known to be dead. The nodes with a lease,
        the leader, the last plan, the orders since the plan before it and the reports follow.

        Every watcher sees the same order. The stream ends after `Closed`. A lost connection does
        not end it. Raises Compacted, StoreLost, or ConfigError if the credentials are wrong.

        Only a leader may use this stream, because it grows with the job.
        """

    def watch_node(self, node: str) -> AsyncIterator[NodeChange]:
        """Do the same as `watch` for what this node needs; see decisions/cluster/parts.py.

        The stream has the changes of the leader, the node's parts of the plans and orders, and the
        end of the job. The arrival of each leader comes just before its change. The stream also has
        the nodes that leave after it has begun, without saying whether this is `certain`. A node
        whose lease has run out may come a little earlier or later than in `watch`.
        """

    async def look(self, *, timeout_s: float = DEFAULT_TIMEOUT_S) -> list[Change]:
        """Return what `watch` would begin with, except for the reports.

        The answer grows with the job, so only a rare request of one node may cause this call.

        Raises:
            RendezvousClosed, RendezvousTimeout, StoreLost, ConfigError.
        """

    async def close(self) -> None:
        """Close all connections and end all threads. Calls in progress raise RendezvousTimeout.

        The lease does not end before its time. Call `leave` first to end it.
        """
