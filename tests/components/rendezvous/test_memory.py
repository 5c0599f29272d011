"""The rendezvous in memory: all that each rendezvous promises, and what only this one has."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from resilient import rendezvous as rdzv
from resilient.control import events as ev
from resilient.control.model import Worker
from resilient.errors import ConfigError
from resilient.rendezvous.memory import MemoryRendezvous, Store, check_spec
from tests.components.rendezvous.conformance import Arena, Conformance, published, take

READY = ev.WorkerReady(Worker("n0", 1))


def end_lease_in(store: Store, lease: rdzv.Lease, now_s: float) -> float:
    """Turns the clock until that lease is over, while all others are renewed; returns its time."""
    assert store.ttl_s is not None
    for _ in range(2):
        now_s += 0.6 * store.ttl_s
        store.set_clock(now_s)
        for known in store._nodes.values():
            if known.lease != lease:
                store.keep_alive(known.lease)
    store.expire(now_s)
    return now_s


class MemoryArena:
    def __init__(self) -> None:
        self.first = MemoryRendezvous(ttl_s=10.0)
        self.now_s = 0.0

    async def connect(self, *, spec: rdzv.JobSpec | None = None) -> MemoryRendezvous:
        return self.first.connect(spec)

    async def end_lease(self, lease: rdzv.Lease) -> None:
        self.now_s = end_lease_in(self.first.store, lease, self.now_s)


class TestMemory(Conformance):
    @asynccontextmanager
    async def arena(self) -> AsyncIterator[Arena]:
        arena = MemoryArena()
        yield arena
        await asyncio.sleep(0)
        assert not arena.first.store._candidates

    def test_a_lease_has_an_end_only_if_it_was_given_one(self) -> None:
        async def test() -> None:
            alone = MemoryRendezvous()
            lease = await alone.register("n0", 1)
            assert lease.ttl_s is None
            alone.expire(1e12)
            await alone.keep_alive(lease)
            shared = MemoryRendezvous(ttl_s=10.0)
            first, second = await shared.register("n0", 1), await shared.register("n1", 1)
            assert first.ttl_s == 10.0
            shared.expire(9.0)
            await shared.keep_alive(second)
            shared.expire(5.0)  # a clock never goes back
            shared.expire(10.0)
            with pytest.raises(rdzv.LeaseLost):
                await shared.keep_alive(first)
            await shared.keep_alive(second)

        asyncio.run(test())

    def test_nothing_is_kept_of_watchers_and_candidates(self) -> None:
        async def test() -> None:
            meeting = MemoryRendezvous()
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
            meeting = MemoryRendezvous()
            lease = await meeting.register("n0", 1)
            term = await meeting.campaign(lease)
            await meeting.write(lease, term, published(0))
            await meeting.write(lease, term, rdzv.Closed("over"))
            assert published(0) in [change async for change in meeting.watch()]
            await meeting.leave(lease)
            assert [change async for change in meeting.watch()] == [rdzv.Closed("over")]

        asyncio.run(test())

    def test_an_attempt_to_register_that_is_made_again_gives_what_it_gave(self) -> None:
        store = Store(ttl_s=10.0)
        lease = store.register("n0", 1, token="a")
        assert store.register("n0", 1, token="a") == lease
        for token in ("b", ""):
            with pytest.raises(rdzv.NameTaken):
                store.register("n0", 1, token=token)
        store.leave(lease, certain=True)
        assert store.register("n0", 1, token="a").incarnation > lease.incarnation

    def test_what_differs_is_named(self) -> None:
        check_spec({}, {})
        with pytest.raises(ConfigError) as caught:
            check_spec({"--a": "1", "--b": "x", "--same": "s"}, {"--b": "y", "--same": "s"})
        assert str(caught.value) == (
            "the other nodes of this job have other options than this one: "
            "--a not given (theirs: '1'), --b 'y' (theirs: 'x')"
        )
