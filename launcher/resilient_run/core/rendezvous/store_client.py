"""The methods of `Rendezvous` that only pass their arguments to a `JobStore`, wherever it is."""

from abc import ABC, abstractmethod
from collections.abc import Sequence

from resilient.core.protocol.events import Event
from resilient_run.core.decisions.cluster.leader import Record
from resilient_run.core.rendezvous import DEFAULT_TIMEOUT_S, Lease


class StoreClient(ABC):
    """Base class of the rendezvous whose store is in this process (local.py) or in another agent
    (tcp/client.py). `Rendezvous` describes the methods."""

    @abstractmethod
    async def _call(self, method: str, lease: Lease, *arguments: object, timeout_s: float) -> None:
        """Call the method of the store that has this name, and raise the error that it raises."""

    async def leave(
        self, lease: Lease, *, certain: bool = True, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> None:
        await self._call("leave", lease, certain, timeout_s=timeout_s)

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
        await self._call("expel", lease, term, node, incarnation, certain, timeout_s=timeout_s)

    async def resign(
        self, lease: Lease, term: int, *, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> None:
        await self._call("resign", lease, term, timeout_s=timeout_s)

    async def report(
        self,
        lease: Lease,
        reports: Sequence[tuple[int, Event]],
        *,
        timeout_s: float = DEFAULT_TIMEOUT_S,
    ) -> None:
        await self._call("report", lease, reports, timeout_s=timeout_s)

    async def advise(
        self, lease: Lease, event: Event, *, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> None:
        await self._call("advise", lease, event, timeout_s=timeout_s)

    async def forget(
        self, lease: Lease, up_to: int, *, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> None:
        await self._call("forget", lease, up_to, timeout_s=timeout_s)

    async def write(
        self, lease: Lease, term: int, record: Record, *, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> None:
        await self._call("write", lease, term, record, timeout_s=timeout_s)
