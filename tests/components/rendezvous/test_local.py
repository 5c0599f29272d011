"""The rendezvous of one node: all that each rendezvous promises, and what only this one has."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from resilient_run.core import rendezvous as rdzv
from resilient_run.core.decisions.cluster.job_store import JobStore
from resilient_run.core.rendezvous.local import LocalRendezvous
from tests.components.rendezvous.conformance import Arena, Conformance, published, take


def end_lease_in(store: JobStore, lease: rdzv.Lease) -> None:
    """Let the time of this lease pass, while all others are renewed."""
    now_s = store.nodes[lease.node].ends_s
    assert now_s is not None
    for known in store.nodes.values():
        if known.lease != lease:
            store.keep_alive(known.lease, now_s)
    store.expire(now_s)


class LocalArena:
    def __init__(self) -> None:
        self.store = JobStore(ttl_s=10.0)

    async def connect(self, *, spec: rdzv.JobSpec | None = None) -> LocalRendezvous:
        return LocalRendezvous(self.store, spec)

    async def end_lease(self, lease: rdzv.Lease) -> None:
        end_lease_in(self.store, lease)


class TestLocal(Conformance):
    @asynccontextmanager
    async def arena(self) -> AsyncIterator[Arena]:
        arena = LocalArena()
        yield arena
        await asyncio.sleep(0)
        assert not arena.store._candidates

    def test_nothing_is_kept_of_watchers_and_candidates(self) -> None:
        async def test() -> None:
            meeting = LocalRendezvous(JobStore())
            lease, other = await meeting.register("n0", 1), await meeting.register("n1", 1)
            term = await meeting.campaign(lease)
            streams = [meeting.watch() for _ in range(3)]
            for stream in streams:
                await take(stream, 1)
            assert len(meeting.store._watchers) == 3
            await streams[0].aclose()  # type: ignore[attr-defined]
            waiting = asyncio.ensure_future(meeting.campaign(other))
            await asyncio.sleep(0)
            waiting.cancel()
            await asyncio.gather(waiting, return_exceptions=True)
            await meeting.write(lease, term, rdzv.Closed("over"))
            for stream in streams[1:]:
                assert [change async for change in stream][-1] == rdzv.Closed("over")
            assert meeting.store._watchers == {} and meeting.store._candidates == []
            assert not meeting._in_flight

        asyncio.run(test())

    def test_the_last_to_leave_a_closed_job_takes_everything_along(self) -> None:
        async def test() -> None:
            meeting = LocalRendezvous(JobStore())
            lease = await meeting.register("n0", 1)
            term = await meeting.campaign(lease)
            await meeting.write(lease, term, published(0))
            await meeting.write(lease, term, rdzv.Closed("over"))
            assert published(0) in [change async for change in meeting.watch()]
            await meeting.leave(lease)
            assert [change async for change in meeting.watch()] == [rdzv.Closed("over")]

        asyncio.run(test())
