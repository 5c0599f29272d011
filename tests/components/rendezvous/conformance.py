"""What every rendezvous promises, as tests that know nothing but the `Rendezvous` interface.

The one idea: an implementation says how its agents meet (`Arena`), and inherits everything that is
to hold. A test module does

    class TestMine(Conformance):
        @asynccontextmanager
        async def arena(self) -> AsyncIterator[Arena]: ...

and each test gets an arena of its own: a job nobody has been in. Nothing here renews a lease, so
they have to last longer than a test (`ENDLESS_S`); what ends one is `Arena.end_lease`. The tests
only rely on what is promised: terms and incarnations grow but need not be consecutive, and between
two leaders the stream may or may not say that there is none.
"""

import asyncio
import functools
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol

import pytest

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import (
    Config,
    ErrorInfo,
    Member,
    Outcome,
    Plan,
    ResumePoint,
    Slot,
    StateCopy,
    Status,
    Worker,
    WorkerReport,
    runs_of,
)
from resilient.errors import ConfigError, RendezvousClosed, RendezvousTimeout, StaleGeneration
from resilient.ext.services.messages import ExcuseRanks
from resilient_run.core import rendezvous as rdzv
from resilient_run.core.decisions.cluster.parts import PlanPart, divide
from resilient_run.core.decisions.job import coordinator, failover
from tests.support.seeds import SEED
from tests.support.waiting import ENDLESS_S, wait_for

TEST_S = 30.0
SOON_S = 10.0

READY = ev.WorkerReady(Worker("n0", 1))
EXIT = ev.WorkerExited(Worker("n0", 1), -9, error=ErrorInfo("ValueError", "train.py:3 in main"))


class Arena(Protocol):
    """One job, and as many agents of it as a test asks for."""

    async def connect(self, *, spec: rdzv.JobSpec | None = None) -> rdzv.Rendezvous:
        """One more agent's rendezvous; the arena closes it at the end."""
        ...

    async def end_lease(self, lease: rdzv.Lease) -> None:
        """Returns once that lease has ended, as if nobody had renewed it; all others are alive."""
        ...


def plan(generation: int, num_nodes: int = 1, slots: int = 1) -> Plan:
    places = [(f"n{i // slots}", i % slots) for i in range(num_nodes * slots)]
    members = tuple(
        Member(rank, Slot(*place), Worker(place[0], rank)) for rank, place in enumerate(places)
    )
    return Plan(
        generation, runs_of(members), ("host", 29500), ResumePoint.in_memory(7, (0,)), len(members)
    )


def published(generation: int, **known: Any) -> rdzv.Published:
    return rdzv.Published(plan(generation), **known)


def order(term: int, number: int) -> rdzv.Ordered:
    kill = ev.KillWorker(Worker("n0", number), "in the way")
    return rdzv.Ordered(term, number, (kill,), {"n0": 1})


async def take[T](stream: AsyncIterator[T], count: int) -> list[T]:
    return [await wait_for(anext(stream), SOON_S) for _ in range(count)]


async def until(
    stream: AsyncIterator[rdzv.Change], is_last: Callable[[rdzv.Change], bool]
) -> list[rdzv.Change]:
    """What comes up to the first change that is the last one asked for, with it."""
    seen: list[rdzv.Change] = []
    while not seen or not is_last(seen[-1]):
        try:
            seen.append(await wait_for(anext(stream), SOON_S))
        except AssertionError:
            raise AssertionError(f"it did not come; seen: {seen}") from None
    return seen


async def rest[T](stream: AsyncIterator[T]) -> list[T]:
    """What comes to the end of the stream."""

    async def all_of_it() -> list[T]:
        return [change async for change in stream]

    return await wait_for(all_of_it(), SOON_S)


def is_(change: rdzv.Change) -> Callable[[rdzv.Change], bool]:
    return lambda other: other == change


def leads(lease: rdzv.Lease, term: int) -> Callable[[rdzv.Change], bool]:
    return is_(rdzv.LeaderChanged(lease.node, term))


async def marked(agent: rdzv.Rendezvous, lease: rdzv.Lease, number: float) -> rdzv.Reported:
    """Advice that a stream can be read up to."""
    event = ev.PaceMeasured(number)
    await agent.advise(lease, event)
    return rdzv.Reported(lease.node, lease.incarnation, 0, event)


async def following(agent: rdzv.Rendezvous, lease: rdzv.Lease) -> AsyncIterator[rdzv.Change]:
    """A stream that has begun; what it begins with has been read."""
    stream = agent.watch()
    first = asyncio.ensure_future(anext(stream))
    await asyncio.sleep(0)
    await wait_for(first, SOON_S)
    mark = await marked(agent, lease, random.random())
    await until(stream, is_(mark))
    return stream


async def waits(task: asyncio.Future[Any], agent: rdzv.Rendezvous, lease: rdzv.Lease) -> None:
    """The task is in flight and not done: a few calls that began later have been answered."""
    for _ in range(3):
        await agent.keep_alive(lease)
        await asyncio.sleep(0)
    assert not task.done()


REPRESENTATIVES = {
    "test_a_dead_one_is_evicted",
    "test_when_the_leaders_lease_ends_another_one_leads",
    "test_the_same_again_changes_nothing",
    "test_reports_that_come_again_change_nothing",
    "test_each_watcher_sees_the_same_order",
    "test_after_the_end_nobody_joins_and_nobody_waits",
}
"""One test of each section below."""


def mostly_slow(tests: type[Conformance]) -> type[Conformance]:
    """Mark the inherited tests of a class as slow, all but the representatives.

    For an implementation that differs little from one that runs them all.
    """

    def slow(test: Callable[[Any], None]) -> Callable[[Any], None]:
        @pytest.mark.slow
        @functools.wraps(test)  # a mark on the inherited function would be on every class
        def inherited(self: Any) -> None:
            test(self)

        return inherited

    names = [name for name in vars(Conformance) if name.startswith("test_")]
    assert set(names) > REPRESENTATIVES
    for name in names:  # in their order: each process of pytest-xdist has to collect the same
        if name not in REPRESENTATIVES:
            setattr(tests, name, slow(getattr(tests, name)))
    return tests


class Agents:
    """Some agents of one job, registered as n0, n1, ..."""

    def __init__(self, arena: Arena) -> None:
        self.arena = arena
        self.of: list[rdzv.Rendezvous] = []
        self.leases: list[rdzv.Lease] = []

    async def add(self, num: int) -> Agents:
        for _ in range(num):
            agent = await self.arena.connect()
            self.leases.append(await agent.register(f"n{len(self.of)}", 2))
            self.of.append(agent)
        return self

    def campaign(self, i: int, timeout_s: float = ENDLESS_S) -> asyncio.Task[int]:
        """Start a campaign, which is cancelled unless it ends within SOON_S.

        The limit is a task beside it. A task around it would drop a term that is won just before
        the test cancels the campaign.
        """
        campaign = asyncio.ensure_future(self.of[i].campaign(self.leases[i], timeout_s=timeout_s))
        limit = asyncio.ensure_future(wait_for(campaign, SOON_S))
        limit.add_done_callback(lambda _: limit.cancelled() or limit.exception())
        return campaign


class Conformance:
    """Inherited by the tests of each implementation."""

    def arena(self) -> AbstractAsyncContextManager[Arena]:
        raise NotImplementedError

    def run(self, test: Callable[[Arena], Coroutine[Any, Any, None]]) -> None:
        async def whole() -> None:
            async with self.arena() as arena:
                await wait_for(test(arena), TEST_S)

        asyncio.run(whole())

    def run_with(self, num: int, test: Callable[[Agents], Coroutine[Any, Any, None]]) -> None:
        async def whole(arena: Arena) -> None:
            await test(await Agents(arena).add(num))

        self.run(whole)

    # ------------------------------------------------------------ presence

    def test_a_node_is_told_of_as_it_has_registered(self) -> None:
        async def test(arena: Arena) -> None:
            agent, other = await arena.connect(), await arena.connect()
            known = {"address": "10.0.0.1:700", "role": "trainer"}
            lease = await agent.register("n0", 3, identity="me", **known)
            arrived = rdzv.NodeArrived("n0", lease.incarnation, 3, **known)
            stream = other.watch()
            assert await take(stream, 1) == [arrived]
            second = await other.register("n1", 1)
            assert await take(stream, 1) == [rdzv.NodeArrived("n1", second.incarnation, 1)]
            assert second.incarnation > lease.incarnation
            assert lease.node == "n0"
            await agent.keep_alive(lease)

        self.run(test)

    def test_a_name_is_used_once(self) -> None:
        async def test(arena: Arena) -> None:
            agent, other = await arena.connect(), await arena.connect()
            lease = await agent.register("n0", 2, identity="pid 7")
            for evict in (None, lease.incarnation + 1):
                with pytest.raises(rdzv.NameTaken) as caught:
                    await other.register("n0", 2, identity="pid 8", evict=evict)
                assert caught.value.incarnation == lease.incarnation
                assert caught.value.identity == "pid 7"
            await agent.keep_alive(lease)
            assert await take(other.watch(), 1) == [rdzv.NodeArrived("n0", lease.incarnation, 2)]

        self.run(test)

    def test_a_dead_one_is_evicted(self) -> None:
        async def test(agents: Agents) -> None:
            agent, old = agents.of[0], agents.leases[0]
            term = await agents.campaign(0)
            await agent.report(old, [(1, READY)])
            stream = await following(agents.of[1], agents.leases[1])
            new = await agents.of[1].register("n0", 4, evict=old.incarnation)
            assert new.incarnation > old.incarnation
            arrived = rdzv.NodeArrived("n0", new.incarnation, 4)
            seen = await until(stream, is_(arrived))
            assert rdzv.NodeGone("n0", old.incarnation, certain=True) in seen
            with pytest.raises(rdzv.LeaseLost):
                await agent.keep_alive(old)
            with pytest.raises(rdzv.LeaseLost):
                await agent.write(old, term, published(0))
            late = await take(agents.of[1].watch(), 2)  # and no report of its former life
            assert arrived in late
            again = await agents.of[0].register("n2", 1, evict=old.incarnation)  # nobody to evict
            assert again.incarnation > new.incarnation

        self.run_with(2, test)

    def test_who_leaves_says_whether_its_workers_are_gone(self) -> None:
        async def test(agents: Agents) -> None:
            stream = await following(agents.of[2], agents.leases[2])
            for i, certain in ((0, True), (1, False)):
                agent, lease = agents.of[i], agents.leases[i]
                await agent.leave(lease, certain=certain)
                gone = rdzv.NodeGone(lease.node, lease.incarnation, certain)
                assert await take(stream, 1) == [gone]
                await agent.leave(lease, certain=certain)  # nothing
                again = await agent.register(lease.node, 2)
                await agent.leave(lease)  # of a former life: nothing
                arrived = rdzv.NodeArrived(lease.node, again.incarnation, 2)
                assert await take(stream, 1) == [arrived]
                await agent.keep_alive(again)

        self.run_with(3, test)

    def test_a_lease_that_was_not_renewed_ends(self) -> None:
        async def test(agents: Agents) -> None:
            (agent, other), (lease, held) = agents.of, agents.leases
            term = await agents.campaign(0)
            stream = await following(other, held)
            await agents.arena.end_lease(lease)
            await until(stream, is_(rdzv.NodeGone("n0", lease.incarnation)))
            for call in (
                agent.keep_alive(lease),
                agent.report(lease, [(1, EXIT)]),
                agent.advise(lease, EXIT),
                agent.forget(lease, 1),
                agent.campaign(lease, timeout_s=ENDLESS_S),
                agent.write(lease, term, published(0)),
                agent.expel(lease, term, "n1", held.incarnation, certain=True),
            ):
                with pytest.raises(rdzv.LeaseLost):
                    await call
            await agent.resign(lease, term)
            await agent.leave(lease)
            await other.keep_alive(held)
            again = await agent.register("n0", 2)
            assert again.incarnation > lease.incarnation

        self.run_with(2, test)

    def test_all_nodes_of_a_job_were_given_the_same(self) -> None:
        async def test(arena: Arena) -> None:
            spec = {"--nnodes": "2:4", "script": "train.py"}
            first = await arena.connect(spec=spec)
            await first.register("n0", 1)
            same = await arena.connect(spec=dict(spec))
            await same.register("n1", 1)
            other = await arena.connect(spec={**spec, "--nnodes": "3"})
            with pytest.raises(ConfigError) as caught:
                await other.register("n2", 1)
            for word in ("--nnodes", "2:4", "'3'"):
                assert word in str(caught.value)
            assert "train.py" not in str(caught.value)

        self.run(test)

    def test_the_leader_expels(self) -> None:
        async def test(agents: Agents) -> None:
            leader, lease = agents.of[0], agents.leases[0]
            with pytest.raises(rdzv.NotLeader):  # nobody leads
                await leader.expel(lease, 1, "n1", agents.leases[1].incarnation, certain=True)
            term = await agents.campaign(0)
            stream = await following(agents.of[3], agents.leases[3])
            for i, certain in ((1, True), (2, False)):
                agent, target = agents.of[i], agents.leases[i]
                with pytest.raises(rdzv.NotLeader):
                    await agent.expel(
                        target, term, "n3", agents.leases[3].incarnation, certain=True
                    )
                with pytest.raises(rdzv.NotLeader):
                    await leader.expel(
                        lease, term - 1, target.node, target.incarnation, certain=True
                    )
                await leader.expel(  # somebody else under that name: nothing
                    lease, term, target.node, target.incarnation + 1000, certain=certain
                )
                await agent.keep_alive(target)
                for _ in range(2):
                    await leader.expel(
                        lease, term, target.node, target.incarnation, certain=certain
                    )
                gone = rdzv.NodeGone(target.node, target.incarnation, certain)
                assert await take(stream, 1) == [gone]
                with pytest.raises(rdzv.LeaseLost):
                    await agent.keep_alive(target)
                await agent.register(target.node, 2)
                await take(stream, 1)

        self.run_with(4, test)

    def test_any_node_may_have_one_removed_that_is_certainly_dead(self) -> None:
        async def test(agents: Agents) -> None:
            term = await agents.campaign(0)
            stream = await following(agents.of[1], agents.leases[1])
            dead, witness = agents.leases[0], agents.leases[2]
            with pytest.raises(rdzv.NotLeader):
                await agents.of[2].expel(witness, None, "n0", dead.incarnation, certain=False)
            await agents.of[2].expel(witness, None, "n0", dead.incarnation + 1000, certain=True)
            await agents.of[0].keep_alive(dead)
            for _ in range(2):
                await agents.of[2].expel(witness, None, "n0", dead.incarnation, certain=True)
            gone = rdzv.NodeGone("n0", dead.incarnation, certain=True)
            await until(stream, is_(gone))
            with pytest.raises(rdzv.LeaseLost):
                await agents.of[0].keep_alive(dead)
            assert await agents.campaign(1) > term
            with pytest.raises(rdzv.LeaseLost):  # who has no lease itself has no say
                await agents.of[0].expel(dead, None, "n2", witness.incarnation, certain=True)
            await agents.of[2].keep_alive(witness)

        self.run_with(3, test)

    # ------------------------------------------------------------ leadership

    def test_one_leads_and_another_follows_when_it_leaves(self) -> None:
        async def test(agents: Agents) -> None:
            first = await agents.campaign(0)
            stream = agents.of[2].watch()
            await until(stream, leads(agents.leases[0], first))
            waiting = agents.campaign(1)
            await waits(waiting, agents.of[1], agents.leases[1])
            await agents.of[0].leave(agents.leases[0])
            second = await waiting
            assert second > first
            seen = await until(stream, leads(agents.leases[1], second))
            assert rdzv.NodeGone("n0", agents.leases[0].incarnation, certain=True) in seen

        self.run_with(3, test)

    def test_a_term_is_led_once_from_its_beginning(self) -> None:
        async def test(agents: Agents) -> None:
            first = await agents.campaign(0)
            stream = await following(agents.of[0], agents.leases[0])
            waiting = agents.campaign(1)
            await waits(waiting, agents.of[1], agents.leases[1])
            second = await agents.campaign(0)  # and the one that waits goes on waiting
            assert second > first
            await until(stream, leads(agents.leases[0], second))
            with pytest.raises(rdzv.NotLeader):
                await agents.of[0].write(agents.leases[0], first, published(0))
            await agents.of[0].resign(agents.leases[0], first)  # of a term that is over: nothing
            await waits(waiting, agents.of[1], agents.leases[1])
            await agents.of[0].write(agents.leases[0], second, published(0))
            await agents.of[0].resign(agents.leases[0], second)
            third = await waiting
            assert third > second

        self.run_with(2, test)

    def test_who_resigns_makes_room(self) -> None:
        async def test(agents: Agents) -> None:
            agent, lease = agents.of[0], agents.leases[0]
            term = await agents.campaign(0)
            stream = await following(agents.of[1], agents.leases[1])
            await agents.of[1].resign(agents.leases[1], term)  # it does not lead: nothing
            await agent.resign(lease, term + 1000)
            await agent.write(lease, term, published(0))
            await agent.resign(lease, term)
            await agent.resign(lease, term)
            seen = await until(stream, lambda change: isinstance(change, rdzv.LeaderChanged))
            assert seen[0] == published(0)
            assert isinstance(seen[1], rdzv.LeaderChanged) and seen[1].node is None
            with pytest.raises(rdzv.NotLeader):
                await agent.write(lease, term, published(1))
            await agent.keep_alive(lease)  # still there, only not leading
            assert await agents.campaign(1) > term

        self.run_with(2, test)

    def test_a_campaign_that_nobody_waits_for_any_more_wins_nothing(self) -> None:
        async def test(agents: Agents) -> None:
            first = await agents.campaign(0)
            with pytest.raises(RendezvousTimeout):
                await agents.campaign(1, timeout_s=0.05)
            given_up = agents.campaign(2)
            await waits(given_up, agents.of[2], agents.leases[2])
            given_up.cancel()
            with pytest.raises(asyncio.CancelledError):
                await given_up
            waiting = agents.campaign(3)
            await waits(waiting, agents.of[3], agents.leases[3])
            await agents.of[0].leave(agents.leases[0])
            assert await waiting > first

        self.run_with(4, test)

    def test_a_campaign_that_is_cancelled_while_it_is_won_gives_it_back(self) -> None:
        async def test(agents: Agents) -> None:
            dice = random.Random(SEED)
            for _ in range(20):
                term = await agents.campaign(0)
                given_up = agents.campaign(1)
                for _ in range(dice.randrange(4)):
                    await asyncio.sleep(0)
                resigning = asyncio.ensure_future(agents.of[0].resign(agents.leases[0], term))
                await asyncio.sleep(dice.choice((0, 0, 0.001, 0.002, 0.005)))
                given_up.cancel()
                won = await asyncio.gather(given_up, return_exceptions=True)
                await resigning
                if isinstance(won[0], int):  # it was there already when it was cancelled
                    await agents.of[1].resign(agents.leases[1], won[0])
                assert await agents.campaign(2) > term
                await agents.of[2].resign(agents.leases[2], await agents.campaign(2))

        self.run_with(3, test)

    def test_a_candidate_whose_lease_ends_is_told(self) -> None:
        async def test(agents: Agents) -> None:
            term = await agents.campaign(0)
            waiting = agents.campaign(1)
            await waits(waiting, agents.of[1], agents.leases[1])
            await agents.arena.end_lease(agents.leases[1])
            with pytest.raises(rdzv.LeaseLost):
                await waiting
            await agents.of[0].write(agents.leases[0], term, published(0))

        self.run_with(2, test)

    def test_when_the_leaders_lease_ends_another_one_leads(self) -> None:
        async def test(agents: Agents) -> None:
            first = await agents.campaign(0)
            stream = agents.of[1].watch()
            await until(stream, leads(agents.leases[0], first))
            waiting = agents.campaign(1)
            await waits(waiting, agents.of[1], agents.leases[1])
            await agents.arena.end_lease(agents.leases[0])
            second = await waiting
            assert second > first
            seen = await until(stream, leads(agents.leases[1], second))
            assert rdzv.NodeGone("n0", agents.leases[0].incarnation) in seen
            with pytest.raises(rdzv.LeaseLost):
                await agents.of[0].write(agents.leases[0], first, published(0))

        self.run_with(2, test)

    def test_all_candidates_lead_in_turn_and_one_at_a_time(self) -> None:
        async def test(agents: Agents) -> None:
            terms: list[int] = []
            num_leading = 0

            async def lead(i: int) -> None:
                nonlocal num_leading
                term = await agents.campaign(i)
                num_leading += 1
                assert num_leading == 1
                terms.append(term)
                await agents.of[i].write(agents.leases[i], term, published(len(terms)))
                num_leading -= 1
                await agents.of[i].resign(agents.leases[i], term)

            await asyncio.gather(*(lead(i) for i in range(5)))
            assert terms == sorted(set(terms)) and len(terms) == 5

        self.run_with(5, test)

    # ------------------------------------------------------------ records

    def test_only_the_leader_of_this_term_writes(self) -> None:
        async def test(agents: Agents) -> None:
            (first, second), (mine, theirs) = agents.of, agents.leases
            term = await agents.campaign(0)
            await first.write(mine, term, published(0))
            for record in (published(1), order(term, 1), rdzv.Closed("over")):
                with pytest.raises(rdzv.NotLeader):
                    await second.write(theirs, term, record)
            stream = await following(second, theirs)
            await first.write(mine, term, order(term, 1))
            await first.resign(mine, term)
            later = await agents.campaign(1)
            for record in (published(1), order(term, 2), rdzv.Closed("over")):
                with pytest.raises(rdzv.NotLeader):
                    await first.write(mine, term, record)
                with pytest.raises(rdzv.NotLeader):
                    await second.write(theirs, term, record)
            await second.write(theirs, later, order(later, 1))
            seen = await until(stream, is_(order(later, 1)))
            assert [c for c in seen if not isinstance(c, rdzv.LeaderChanged)] == [
                order(term, 1),
                order(later, 1),
            ]
            # All of a leader's orders come before the end of its term.
            assert seen[0] == order(term, 1) and seen[-2] == rdzv.LeaderChanged("n1", later)

        self.run_with(2, test)

    def test_there_is_one_plan_a_generation(self) -> None:
        async def test(agents: Agents) -> None:
            agent, lease = agents.of[0], agents.leases[0]
            term = await agents.campaign(0)
            await agent.write(lease, term, published(3))
            await agent.write(lease, term, published(3))
            for generation in (2, 3):
                with pytest.raises(StaleGeneration):
                    await agent.write(
                        lease, term, published(generation, answered={"n0": (1, generation)})
                    )
            await agent.write(lease, term, published(4))
            seen = await until(agent.watch(), is_(published(4)))
            assert published(3) not in seen

        self.run_with(1, test)

    def test_the_same_again_changes_nothing(self) -> None:
        async def test(agents: Agents) -> None:
            agent, lease = agents.of[0], agents.leases[0]
            term = await agents.campaign(0)
            stream = await following(agent, lease)
            records: list[Any] = [published(0), order(term, 1), order(term, 2), published(1)]
            for record in records:
                await agent.write(lease, term, record)
                await agent.write(lease, term, record)
            end = rdzv.Closed("over", Outcome.DONE)
            await agent.write(lease, term, end)
            await agent.write(lease, term, end)
            assert await rest(stream) == [*records, end]

        self.run_with(1, test)

    def test_orders_are_kept_since_the_plan_before_the_last(self) -> None:
        async def test(agents: Agents) -> None:
            agent, lease = agents.of[0], agents.leases[0]
            term = await agents.campaign(0)
            kept: list[rdzv.Ordered] = []
            for generation in range(4):
                since_last = [order(term, 2 * generation + i) for i in (1, 2)]
                for record in since_last:
                    await agent.write(lease, term, record)
                if generation:
                    last = published(generation - 1)
                    seen = await take(agent.watch(), 3 + len(kept) + 2)
                    assert seen[2:] == [last, *kept, *since_last]
                await agent.write(lease, term, published(generation))
                kept = since_last
                seen = await take(agent.watch(), 3 + len(kept))
                assert seen[2:] == [published(generation), *kept]

        self.run_with(1, test)

    def test_an_order_can_replace_another_one(self) -> None:
        async def test(agents: Agents) -> None:
            agent, lease = agents.of[0], agents.leases[0]
            term = await agents.campaign(0)
            last = rdzv.Ordered(term, 3, (ExcuseRanks(0),), replaces=1)
            for record in (order(term, 1), order(term, 2), last):
                await agent.write(lease, term, record)
            assert (await take(agent.watch(), 4))[2:] == [order(term, 2), last]

        self.run_with(1, test)

    def test_orders_of_the_last_leader_are_kept_for_the_next(self) -> None:
        async def test(agents: Agents) -> None:
            (first, second), (mine, theirs) = agents.of, agents.leases
            term = await agents.campaign(0)
            await first.write(mine, term, published(0))
            for number in (1, 2, 11):  # in this order, however they are compared
                await first.write(mine, term, order(term, number))
            await first.leave(mine)
            later = await agents.campaign(1)
            await second.write(theirs, later, order(later, 1))
            seen = await until(second.watch(), is_(order(later, 1)))
            old = [order(term, number) for number in (1, 2, 11)]
            assert seen[-5:] == [published(0), *old, order(later, 1)]

        self.run_with(2, test)

    def test_records_come_as_they_were_written(self) -> None:
        async def test(agents: Agents) -> None:
            agent, lease = agents.of[0], agents.leases[0]
            term = await agents.campaign(0)
            stream = await following(agents.of[1], agents.leases[1])
            state = failover.archive(coordinator.initial(Config(max_nodes=1000)))
            large = plan(0, num_nodes=1000, slots=8)
            records: list[Any] = [
                rdzv.Ordered(term, 1, (), managed=True),
                rdzv.Ordered(
                    term, 2, (ev.AnnouncePlan(large), ev.StartWorker(Worker("n0", 3), None))
                ),
                rdzv.Published(
                    large, {f"n{i}": (i, 5) for i in range(1000)}, {"n0": lease.incarnation}, state
                ),
                rdzv.Closed("the ”end”", Outcome.SIGNALLED, None, 15),
            ]
            for record in records:
                await agent.write(lease, term, record)
            assert await rest(stream) == records

        self.run_with(2, test)

    # ------------------------------------------------------------ reports

    def test_reports_that_come_again_change_nothing(self) -> None:
        async def test(agents: Agents) -> None:
            agent, lease = agents.of[0], agents.leases[0]
            stream = await following(agents.of[1], agents.leases[1])

            def told(number: int, event: ev.Event) -> rdzv.Reported:
                return rdzv.Reported("n0", lease.incarnation, number, event)

            await agent.report(lease, [(1, READY), (2, EXIT)])
            await agent.report(lease, [(1, READY), (2, EXIT)])
            await agent.report(lease, [(2, EXIT), (3, READY)])  # what was not answered, and more
            await agent.forget(lease, 2)
            await agent.forget(lease, 2)
            await agent.report(lease, [(1, READY)])
            await agent.report(lease, [(2, EXIT), (3, READY), (5, EXIT)])
            mark = await marked(agent, lease, 0.5)
            seen = await until(stream, is_(mark))
            expected = [told(1, READY), told(2, EXIT), told(3, READY), told(5, EXIT)]
            assert seen == [*expected, mark]
            late = await take(agents.of[1].watch(), 4)
            assert late[2:] == expected[2:]
            await agent.forget(lease, 100)
            await agent.report(lease, [(5, EXIT)])
            await agent.report(lease, [(6, READY)])
            late = await take(agents.of[1].watch(), 3)
            assert late[2:] == [told(6, READY)]

        self.run_with(2, test)

    def test_what_a_node_reported_goes_with_it(self) -> None:
        async def test(agents: Agents) -> None:
            (agent, other), (lease, _) = agents.of, agents.leases
            await agent.report(lease, [(1, READY), (2, EXIT)])
            await agents.arena.end_lease(lease)
            again = await agent.register("n0", 2)
            await agent.report(again, [(1, EXIT)])  # numbers count anew
            seen = await take(other.watch(), 3)
            assert seen[2] == rdzv.Reported("n0", again.incarnation, 1, EXIT)

        self.run_with(2, test)

    def test_advice_is_passed_on_and_kept_nowhere(self) -> None:
        async def test(agents: Agents) -> None:
            agent, lease = agents.of[0], agents.leases[0]
            stream = await following(agents.of[1], agents.leases[1])
            told = [await marked(agent, lease, number) for number in (0.1, 0.2, 0.2)]
            await agent.report(lease, [(1, READY)])
            last = rdzv.Reported("n0", lease.incarnation, 1, READY)
            assert await until(stream, is_(last)) == [*told, last]
            assert (await take(agents.of[1].watch(), 3))[2] == last

        self.run_with(2, test)

    def test_events_come_as_they_were_reported(self) -> None:
        async def test(agents: Agents) -> None:
            agent, lease = agents.of[0], agents.leases[0]
            stream = await following(agents.of[1], agents.leases[1])
            worker, state_copy = Worker("n0", 3), StateCopy(9, "copy", 4)
            report = WorkerReport(worker, Status.JOINED, Slot("n0", 1), 4, 9, (state_copy,))
            joined = ev.WorkerJoined(worker, 4)
            error = ErrorInfo("ValueError", "train.py:3 in main", "Traceback …\n" * 100)
            events: list[ev.Event] = [
                ev.NodeJoined("n0", 2, lease.incarnation, (report,), durable_step=9, managed=True),
                ev.StoreOpened(4, "::1", 4711),
                ev.WorkerFailed(worker, 4, 9, error, True, (state_copy,), 8),
                ev.WorkersHung(4, (worker,), 9, 1.25, "in all_reduce", (worker,)),
                ev.Alike(joined, ((0, 3), (5, 7))),
                ev.WorkerExited(worker, -11, 9, None, 0.5, "core dumped"),
            ]
            await agent.report(lease, [(n, e) for n, e in enumerate(events, 1)])
            seen = await take(stream, len(events))
            assert seen == [
                rdzv.Reported("n0", lease.incarnation, n, e) for n, e in enumerate(events, 1)
            ]

        self.run_with(2, test)

    # ------------------------------------------------------------ the stream

    def test_a_node_reads_only_its_own_parts(self) -> None:
        """The parts of the later plans need several transactions of etcd."""

        async def test(agents: Agents) -> None:
            agent, lease = agents.of[0], agents.leases[0]
            term = await agents.campaign(0)
            nodes = {it.node: rdzv.NodeArrived(it.node, it.incarnation, 2) for it in agents.leases}
            streams = {name: agents.of[1].watch_node(name) for name in ("n1", "late")}
            beginning = [nodes["n0"], rdzv.LeaderChanged("n0", term)]
            for stream in streams.values():
                assert await take(stream, 2) == beginning
            await agent.report(lease, [(1, READY)])
            await agent.advise(lease, EXIT)
            whole = plan(0, 300)
            abort = ev.AbortGeneration(0, tuple(m.worker for m in whole.members), "why")
            to_all = rdzv.Ordered(term, 2, (abort,), dict.fromkeys(whole.nodes, 1))
            plans = [rdzv.Published(plan(*sizes)) for sizes in enumerate((2, 300, 300))]
            records: list[Any] = [order(term, 1), plans[0], to_all, plans[1]]
            for record in records:
                await agent.write(lease, term, record)
            parts = [divide(record, nodes) for record in records]
            assert await take(streams["n1"], 3) == [of_all.own["n1"] for of_all in parts[1:]]
            assert await take(streams["late"], 2) == [parts[1].other, parts[3].other]
            again = agents.of[1].watch_node("n1")
            assert await take(again, 4) == [*beginning, parts[3].own["n1"], parts[2].own["n1"]]
            await agent.write(lease, term, plans[2])
            await agent.write(lease, term, rdzv.Closed("over"))
            end = [divide(plans[2], nodes).own["n1"], rdzv.Closed("over")]
            assert await rest(again) == await rest(streams["n1"]) == end
            await rest(streams["late"])

        self.run_with(2, test)

    def test_a_node_hears_of_departures_and_asks_for_arrivals(self) -> None:
        async def test(agents: Agents) -> None:
            agent, term = agents.of[0], await agents.campaign(0)
            stream = agent.watch_node("n0")
            await take(stream, 2)
            await agents.add(2)
            await agent.report(agents.leases[0], [(1, READY)])
            await agent.write(agents.leases[0], term, published(0))
            there = await agent.look()
            assert [type(change) for change in there[:3]] == [rdzv.NodeArrived] * 3
            assert there[3:] == [rdzv.LeaderChanged("n0", term), published(0)]
            assert isinstance((await take(stream, 1))[0], PlanPart)
            _, leaves, expires = agents.leases
            await agents.of[1].leave(leaves)
            assert await take(stream, 1) == [rdzv.NodeGone("n1", leaves.incarnation)]
            await agents.arena.end_lease(expires)
            assert await take(stream, 1) == [rdzv.NodeGone("n2", expires.incarnation)]
            await agent.write(agents.leases[0], term, rdzv.Closed("over"))
            assert await rest(stream) == [rdzv.Closed("over")]

        self.run_with(1, test)

    def test_a_late_watcher_sees_what_is_there_in_this_order(self) -> None:
        async def test(agents: Agents) -> None:
            agent, lease = agents.of[1], agents.leases[1]
            for i in (2, 0):
                for report in ((1, READY), (2, EXIT)):
                    await agents.of[i].report(agents.leases[i], [report])
            term = await agents.campaign(1)
            await agent.write(lease, term, order(term, 1))
            await agent.write(lease, term, published(0))
            await agent.write(lease, term, order(term, 2))
            await agents.of[2].forget(agents.leases[2], 1)
            seen = await take(agents.of[0].watch(), 10)
            nodes = [rdzv.NodeArrived(held.node, held.incarnation, 2) for held in agents.leases]
            assert {str(change) for change in seen[:3]} == {str(change) for change in nodes}
            assert seen[3:7] == [
                rdzv.LeaderChanged("n1", term),
                published(0),
                order(term, 1),
                order(term, 2),
            ]
            mine, theirs = agents.leases[0].incarnation, agents.leases[2].incarnation
            of_mine = [rdzv.Reported("n0", mine, n, e) for n, e in ((1, READY), (2, EXIT))]
            assert [c for c in seen[7:] if c.node == "n0"] == of_mine  # type: ignore[union-attr]
            assert rdzv.Reported("n2", theirs, 2, EXIT) in seen[7:]

        self.run_with(3, test)

    def test_a_late_watcher_is_told_who_of_the_plan_is_certainly_dead(self) -> None:
        async def test(agents: Agents) -> None:
            leader, lease = agents.of[3], agents.leases[3]
            term = await agents.campaign(3)
            # Nobody asks about n4; n1 is gone, but may live on; n2 has come back since.
            incarnations = {held.node: held.incarnation for held in agents.leases[:4]}
            record = rdzv.Published(plan(0, num_nodes=4), {}, incarnations)
            await leader.write(lease, term, record)
            await agents.of[0].leave(agents.leases[0])
            await agents.of[1].leave(agents.leases[1], certain=False)
            target = agents.leases[2]
            await leader.expel(lease, term, "n2", target.incarnation, certain=True)
            again = await agents.of[2].register("n2", 2)
            await agents.of[4].leave(agents.leases[4])
            seen = await until(leader.watch(), is_(record))
            gone = {
                rdzv.NodeGone("n0", agents.leases[0].incarnation, certain=True),
                rdzv.NodeGone("n2", target.incarnation, certain=True),
            }
            there = {
                rdzv.NodeArrived("n3", lease.incarnation, 2),
                rdzv.NodeArrived("n2", again.incarnation, 2),
            }
            assert set(map(repr, seen[:2])) == set(map(repr, gone))
            assert set(map(repr, seen[2:4])) == set(map(repr, there))
            assert seen[4:] == [rdzv.LeaderChanged("n3", term), record]

            # Of the next plan nobody is dead: n2 has died in a former life.
            incarnations = {"n2": again.incarnation, "n3": lease.incarnation}
            record = rdzv.Published(plan(1, num_nodes=4), {}, incarnations)
            await leader.write(lease, term, record)
            seen = await until(leader.watch(), is_(record))
            assert len(seen) == 4 and not any(isinstance(c, rdzv.NodeGone) for c in seen)

        self.run_with(5, test)

    def test_each_watcher_sees_the_same_order(self) -> None:
        async def test(agents: Agents) -> None:
            term = await agents.campaign(0)
            streams = [await following(a, agents.leases[i]) for i, a in enumerate(agents.of)]
            begin = await marked(agents.of[0], agents.leases[0], -1.0)
            for stream in streams:
                await until(stream, is_(begin))

            async def act(i: int) -> None:
                agent, lease = agents.of[i], agents.leases[i]
                for number in range(1, 21):
                    await agent.report(lease, [(number, READY)])
                    if i == 0:
                        await agent.write(lease, term, order(term, number))
                    elif number % 5 == 0:
                        await agent.forget(lease, number - 2)
                        await agent.advise(lease, ev.PaceMeasured(number))

            await asyncio.gather(*(act(i) for i in range(len(agents.of))))
            await agents.of[0].write(agents.leases[0], term, rdzv.Closed("over"))
            seen = [await rest(stream) for stream in streams]
            assert len(seen[0]) == 4 * 20 + 20 + 3 * 4 + 1
            assert seen[0] == seen[1] == seen[2] == seen[3]
            for lease in agents.leases:
                numbers = [
                    c.number
                    for c in seen[0]
                    if isinstance(c, rdzv.Reported) and c.node == lease.node and c.number
                ]
                assert numbers == list(range(1, 21))

        self.run_with(4, test)

    def test_nothing_is_lost_where_what_is_there_meets_what_comes(self) -> None:
        async def test(agents: Agents) -> None:
            reader, (agent, lease) = agents.of[1], (agents.of[0], agents.leases[0])
            num = 60
            last = rdzv.Reported("n0", lease.incarnation, num, READY)

            async def look(after: int) -> list[int]:
                await reached[after].wait()
                seen = await until(reader.watch(), is_(last))
                return [c.number for c in seen if isinstance(c, rdzv.Reported)]

            reached = [asyncio.Event() for _ in range(num)]
            looks = [asyncio.ensure_future(look(after)) for after in range(0, num, 6)]
            for number in range(1, num + 1):
                reached[number - 1].set()
                await agent.report(lease, [(number, READY)])
            for seen in await asyncio.gather(*looks):
                assert seen == list(range(1, num + 1))

        self.run_with(2, test)

    def test_a_watch_that_was_cancelled_disturbs_nobody(self) -> None:
        async def test(agents: Agents) -> None:
            agent, lease = agents.of[0], agents.leases[0]
            other = await following(agent, lease)
            for _ in range(5):
                stream = await following(agent, lease)
                pending = asyncio.ensure_future(anext(stream))
                await asyncio.sleep(0)
                pending.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await pending
            mark = await marked(agent, lease, 7.0)
            await until(other, is_(mark))
            assert await take(agent.watch(), 1) == [rdzv.NodeArrived("n0", lease.incarnation, 2)]

        self.run_with(1, test)

    # ------------------------------------------------------------ ends

    def test_after_the_end_nobody_joins_and_nobody_waits(self) -> None:
        async def test(agents: Agents) -> None:
            (agent, other), (lease, held) = agents.of, agents.leases
            term = await agents.campaign(0)
            stream = await following(other, held)
            waiting = agents.campaign(1)
            await waits(waiting, other, held)
            end = rdzv.Closed("done", Outcome.DONE)
            await agent.write(lease, term, end)
            with pytest.raises(RendezvousClosed):
                await waiting
            late = await agents.arena.connect()
            calls: list[Awaitable[Any]] = [
                late.register("n2", 1),
                other.report(held, [(1, EXIT)]),
                other.advise(held, EXIT),
                agent.write(lease, term, published(0)),
                agent.write(lease, term, rdzv.Closed("otherwise")),
                other.campaign(held, timeout_s=ENDLESS_S),
            ]
            for call in calls:
                with pytest.raises(RendezvousClosed):
                    await call
            assert await rest(stream) == [end]
            assert (await rest(late.watch()))[-1] == end
            await other.keep_alive(held)  # they have to come to an end in peace
            await other.forget(held, 1)
            await other.leave(held)
            await agent.leave(lease)

        self.run_with(2, test)

    def test_who_lets_go_waits_for_nothing_and_keeps_its_lease(self) -> None:
        async def test(agents: Agents) -> None:
            (agent, other), (lease, held) = agents.of, agents.leases
            await agents.campaign(1)
            stream = await following(other, held)
            campaign = agents.campaign(0)
            mine = await following(agent, lease)
            watch = asyncio.ensure_future(anext(mine))
            await waits(campaign, agent, lease)
            await agent.close()
            await agent.close()
            for call in (campaign, watch, agent.keep_alive(lease), anext(agent.watch())):
                with pytest.raises(RendezvousTimeout):
                    await wait_for(call, SOON_S)
            mark = await marked(other, held, 7.0)
            seen = await until(stream, is_(mark))
            assert not any(isinstance(change, rdzv.NodeGone) for change in seen)

        self.run_with(2, test)
