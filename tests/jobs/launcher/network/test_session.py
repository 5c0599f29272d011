"""The session of a node continues after it has missed changes of the rendezvous."""

import asyncio
import threading
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Config
from resilient.errors import RendezvousError
from resilient_run.core.agent.leading import MAX_NODES_IN_LOOP, Leading
from resilient_run.core.agent.session import Presence, RendezvousSession
from resilient_run.core.decisions.cluster import leader
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.job_store import JobStore
from resilient_run.core.decisions.cluster.log import Change
from resilient_run.core.rendezvous import Compacted, Lease, NodeChange
from resilient_run.core.rendezvous.local import LocalRendezvous
from tests.support.waiting import ENDLESS_S, wait_until_async


class Forgetful(LocalRendezvous):
    """A connection whose watch is compacted at the next change after `misses` is set."""

    misses = False

    async def watch_node(self, node: str) -> AsyncIterator[NodeChange]:
        async for change in super().watch_node(node):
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
        await wait_until_async(
            lambda: session.contacts.leader == "a" and session.lease, "it has joined"
        )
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
        async def watch(self) -> AsyncIterator[Change]:
            async for change in super().watch():
                yield change
                raise error

    async def test() -> None:
        rendezvous, ends = Compacting(JobStore(ttl_s=1000.0)), []
        lease = await rendezvous.register("a", 1)
        term = await rendezvous.campaign(lease)
        leading = Leading(
            rendezvous, lease, term, Config(), (), Mock(), on_decision=Mock(), took_over=Mock(),
            carry_out=Mock(), changed=Mock(), doubt=Mock(),
            stopped=lambda: ends.append("stopped"), fail=ends.append,
        )  # fmt: skip
        leading.start()
        await wait_until_async(lambda: ends, "the term ends")
        assert ends == ["stopped"]
        await rendezvous.close()

    asyncio.run(test())


async def lead_many_nodes(rendezvous: LocalRendezvous, **calls) -> tuple[Leading, list[Lease]]:
    """Return a leader that has read the arrivals of so many nodes that it decides in a thread."""
    names = [f"node-{index}" for index in range(MAX_NODES_IN_LOOP + 1)]
    leases = [await rendezvous.register(name, 1) for name in names]
    term = await rendezvous.campaign(leases[0])
    names = "on_decision", "took_over", "carry_out", "changed", "doubt", "stopped", "fail"
    calls = {name: Mock() for name in names} | calls
    leading = Leading(rendezvous, leases[0], term, Config(), (), Mock(), **calls)
    leading.start()
    await wait_until_async(lambda: len(leading.state.nodes) == len(leases), "it has read them")
    return leading, leases


def test_a_long_decision_lets_the_event_loop_run_and_keeps_the_order(monkeypatch) -> None:
    may_end, step, waits = threading.Event(), leader.step, []

    def long_step(*arguments):
        waits.append(threading.current_thread())
        assert waits[-1] is not threading.main_thread() and may_end.wait(ENDLESS_S)
        return step(*arguments)

    async def test() -> None:
        rendezvous, doubts, errors = LocalRendezvous(JobStore(ttl_s=1000.0)), [], []
        leading, leases = await lead_many_nodes(rendezvous, doubt=doubts.extend, fail=errors.append)
        monkeypatch.setattr(leader, "step", long_step)
        for lease in leases[1:4]:
            await rendezvous.advise(lease, ev.NodesSilent((lease.node, "a stranger")))
            await wait_until_async(lambda: waits, "the decision has begun")
        await rendezvous.keep_alive(leases[0])
        may_end.set()
        await wait_until_async(lambda: len(doubts) == 3 or errors, "it has handled all reports")
        assert (doubts, errors) == ([lease.node for lease in leases[1:4]], [])
        leading.stop()
        await rendezvous.close()

    try:
        asyncio.run(test())
    finally:
        may_end.set()
