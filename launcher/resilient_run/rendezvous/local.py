"""The rendezvous of a job on one node: a `JobStore` in the event loop of the agent.

Time stands still in this rendezvous, so no lease ends. No other node could take over, and a pause
of the machine must not end the job.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

from resilient.errors import RendezvousError, RendezvousTimeout
from resilient_run.decisions.cluster.job_store import JobStore
from resilient_run.rendezvous import DEFAULT_TIMEOUT_S, Change, Closed, JobSpec, Lease
from resilient_run.rendezvous.store_client import StoreClient


class LocalRendezvous(StoreClient):
    """Connects an agent to a store in the same event loop. It cannot be used from other threads.

    Args:
        spec: see JobSpec.
    """

    def __init__(self, store: JobStore, spec: JobSpec | None = None) -> None:
        self.store = store
        self.secret = b""
        self._spec = spec
        self._in_flight: set[Callable[[RendezvousError], None]] = set()
        self._is_closed = False

    async def close(self) -> None:
        self._is_closed = True
        for end in list(self._in_flight):
            end(self._closed_error())

    def _closed_error(self) -> RendezvousTimeout:
        return RendezvousTimeout("this agent has closed its connection to the rendezvous")

    def _open(self) -> JobStore:
        if self._is_closed:
            raise self._closed_error()
        return self.store

    async def _call(self, method: str, lease: Lease, *arguments: object, timeout_s: float) -> None:
        getattr(self._open(), method)(lease, *arguments)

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
        return self.store.register(node, num_slots, address, identity, role, evict, now_s=0.0)

    async def keep_alive(self, lease: Lease, *, timeout_s: float = DEFAULT_TIMEOUT_S) -> None:
        self._open().keep_alive(lease, now_s=0.0)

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
