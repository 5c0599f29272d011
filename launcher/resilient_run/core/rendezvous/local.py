"""The rendezvous of a job on one node: a `JobStore` in the event loop of the agent.

Time stands still in this rendezvous, so no lease ends. No other node could take over, and a pause
of the machine must not end the job.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing

from resilient.errors import RendezvousError, RendezvousTimeout
from resilient_run.core.decisions.cluster.job_store import JobStore
from resilient_run.core.rendezvous import (
    DEFAULT_TIMEOUT_S,
    Change,
    Closed,
    JobSpec,
    Lease,
    NodeChange,
)
from resilient_run.core.rendezvous.store_client import StoreClient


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

    async def watch(self) -> AsyncIterator[Change]:
        """See `Rendezvous.watch`."""
        store = self._open()
        async with aclosing(self._stream(store.follow, store.unfollow)) as changes:
            async for change in changes:
                yield change
                if isinstance(change, Closed):
                    return

    async def watch_node(self, node: str) -> AsyncIterator[NodeChange]:
        """See `Rendezvous.watch_node`."""
        store = self._open()
        async with aclosing(self._stream(store.follow_parts, store.unfollow_parts)) as changes:
            async for parts in changes:
                if (change := parts.of(node)) is not None:
                    yield change
                if isinstance(change, Closed):
                    return

    async def look(self, *, timeout_s: float = DEFAULT_TIMEOUT_S) -> list[Change]:
        return self._open().snapshot(reports=False)

    async def _stream[T](
        self,
        follow: Callable[[Callable[[T], None]], list[T]],
        unfollow: Callable[[Callable[[T], None]], None],
    ) -> AsyncGenerator[T]:
        queue: asyncio.Queue[T | RendezvousError] = asyncio.Queue()
        tell = queue.put_nowait
        for change in follow(tell):
            tell(change)
        self._in_flight.add(tell)
        try:
            while not isinstance(news := await queue.get(), RendezvousError):
                yield news
            raise news
        finally:
            self._in_flight.discard(tell)
            unfollow(tell)
