"""The session of a node continues after it has missed changes of the rendezvous."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest

from resilient.errors import RendezvousError
from resilient.protocol.model import Config
from resilient_run.agent.leading import Leading
from resilient_run.agent.session import Presence, RendezvousSession
from resilient_run.decisions.cluster import node_messages as nm
from resilient_run.decisions.cluster.job_store import JobStore
from resilient_run.decisions.cluster.log import Change
from resilient_run.rendezvous import Compacted
from resilient_run.rendezvous.local import LocalRendezvous
from tests.support.waiting import wait_until_async


class Forgetful(LocalRendezvous):
    """A connection whose watch is compacted at the next change after `misses` is set."""

    misses = False

    async def watch(self, *, reports: bool = True) -> AsyncIterator[Change]:
        assert not reports, "a node that does not lead needs no reports"
        async for change in super().watch(reports=reports):
            if self.misses:
                self.misses = False
                raise Compacted("changes were missed")
            yield change


def test_a_node_does_not_wait_for_a_leader_whose_end_it_has_missed() -> None:
    async def test() -> None:
        rendezvous, events, living = Forgetful(JobStore(ttl_s=1000.0)), [], {"a"}
        leader = await rendezvous.register("a", 1, address="a:1")
        await rendezvous.campaign(leader)

        async def reaches(name: str, address: str) -> bool:
            return name in living

        def feed(event: nm.NodeEvent) -> None:
            events.append(type(event))
            if isinstance(event, nm.LeaseEnded):
                session.probe_leader()
            elif event == nm.LeaderProbed():
                session.register(None)

        session = RendezvousSession(
            rendezvous, Presence("b", 1), feed=feed, fail=events.append, say=print, reaches=reaches
        )
        session.start()
        session.register(None)
        await wait_until_async(lambda: session.leader == "a" and session.lease, "it has joined")
        rendezvous.misses = True
        living.clear()
        assert session.lease is not None
        for lease in (leader, session.lease):
            rendezvous.store.leave(lease, certain=False)
        await wait_until_async(lambda: events.count(nm.Registered) == 2, "it registers again")
        await session.end(certain=True)

    asyncio.run(test())


@pytest.mark.parametrize("error", [Compacted("changes were missed"), RendezvousError("refused")])
def test_a_leader_that_has_missed_reports_ends_its_term(error: Exception) -> None:
    class Compacting(LocalRendezvous):
        async def watch(self, *, reports: bool = True) -> AsyncIterator[Change]:
            async for change in super().watch(reports=reports):
                yield change
                raise error

    async def test() -> None:
        rendezvous, ends = Compacting(JobStore(ttl_s=1000.0)), []
        lease = await rendezvous.register("a", 1)
        term = await rendezvous.campaign(lease)
        leading = Leading(
            rendezvous, lease, term, Config(), None, Mock(), on_decision=Mock(), took_over=Mock(),
            found_slow=Mock(), stopped=lambda: ends.append("stopped"), fail=ends.append,
        )  # fmt: skip
        leading.start()
        await wait_until_async(lambda: ends, "the term ends")
        assert ends == ["stopped"]
        await rendezvous.close()

    asyncio.run(test())
