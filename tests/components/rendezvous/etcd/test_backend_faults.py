"""The rendezvous in etcd while etcd itself is killed, stopped, restarted, emptied or set back."""

import asyncio
import shutil
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import suppress
from typing import Any

import pytest

from resilient.errors import RendezvousTimeout
from resilient_run.core import rendezvous as rdzv
from resilient_run.core.rendezvous.etcd import backend
from resilient_run.core.rendezvous.etcd import client as etcd_client
from resilient_run.core.rendezvous.etcd.backend import EtcdRendezvous
from tests.components.rendezvous.conformance import (
    READY,
    following,
    order,
    published,
    take,
    until,
    waits,
)
from tests.components.rendezvous.etcd import etcd_server
from tests.components.rendezvous.etcd.etcd_arena import EtcdArena, arena_of
from tests.support.clock import Deadline
from tests.support.waiting import ENDLESS_S, wait_for, wait_until, wait_until_async

OUTAGE_S = 20.0
ATTEMPT_S = etcd_client.ATTEMPT_S
"""The real value. conftest.py makes it endless."""

Test = Callable[[EtcdArena, etcd_server.EtcdCluster], Coroutine[Any, Any, None]]


@pytest.fixture(scope="module")
def shared() -> Iterator[etcd_server.EtcdCluster]:
    with etcd_server.etcd_cluster() as cluster:
        yield cluster


@pytest.fixture
def one(shared: etcd_server.EtcdCluster) -> etcd_server.EtcdCluster:
    """One server for all tests, which runs again whatever the test before has done to it."""
    shared.revive()
    return shared


def with_etcd(test: Test, cluster: etcd_server.EtcdCluster, **details: Any) -> None:
    async def whole() -> None:
        async with arena_of(cluster.endpoints, **details) as arena:
            await wait_for(test(arena, cluster), 90)

    asyncio.run(whole())


async def persist(call: Callable[[], Awaitable[Any]]) -> Any:
    """As an agent does it: what is not answered is asked again."""
    deadline = Deadline(OUTAGE_S)
    while True:
        try:
            return await call()
        except RendezvousTimeout:
            assert not deadline.has_passed()


async def restarted(cluster: etcd_server.EtcdCluster, **details: Any) -> None:
    cluster.kill()
    cluster.start(**details)
    await asyncio.to_thread(cluster.wait_ready)


async def rest_until_error(stream: AsyncIterator[rdzv.Change]) -> Exception:
    try:
        while True:
            await take(stream, 1)
    except (rdzv.StoreLost, rdzv.Compacted) as error:
        return error


# ---------------------------------------------------------------- away for a while


def test_etcd_is_restarted_and_nothing_is_lost(one: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena, cluster: etcd_server.EtcdCluster) -> None:
        agent = arena.new()
        lease = await agent.register("n0", 1)
        stream = agent.watch()
        await take(stream, 1)
        term = await agent.campaign(lease)
        cluster.kill()
        for call in (
            lambda: agent.write(lease, term, published(0), timeout_s=0.5),
            lambda: agent.report(lease, [(1, READY)], timeout_s=0.5),
            lambda: agent.keep_alive(lease, timeout_s=0.5),
        ):
            with pytest.raises(
                RendezvousTimeout, match=r"127\.0\.0\.1:.*(refused|no answer).*, tried for"
            ):
                await wait_for(call(), 3)
        cluster.start()
        await persist(lambda: agent.write(lease, term, published(0)))
        await persist(lambda: agent.report(lease, [(1, READY)]))
        assert await take(stream, 3) == [
            rdzv.LeaderChanged("n0", term),
            published(0),
            rdzv.Reported("n0", lease.incarnation, 1, READY),
        ]
        await agent.keep_alive(lease)

    with_etcd(test, one)


@pytest.mark.slow
def test_etcd_stands_still_and_calls_end_in_time(
    one: etcd_server.EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(arena: EtcdArena, cluster: etcd_server.EtcdCluster) -> None:
        agent, other = arena.new(), arena.new()
        lease, held = await agent.register("n0", 1), await other.register("n1", 1)
        term = await agent.campaign(lease)
        stream = await following(agent, lease)
        waiting = asyncio.ensure_future(other.campaign(held))
        reports = [[(n, READY) for n in range(1, size + 1)] for size in range(1, 41)]
        cluster.signal(0, signal.SIGSTOP)
        try:
            calls: list[Awaitable[Any]] = [
                agent.keep_alive(lease, timeout_s=2),
                agent.write(lease, term, published(0), timeout_s=2),
                agent.forget(lease, 1, timeout_s=2),
                agent.expel(lease, term, "n1", 1, certain=True, timeout_s=2),
                arena.new().register("n2", 1, timeout_s=2),
                anext(arena.new().watch()),
                *(agent.report(lease, some, timeout_s=2) for some in reports[:-1]),
            ]
            with monkeypatch.context() as patch:
                patch.setattr(backend, "DEFAULT_TIMEOUT_S", 2)  # for the beginning of the watch
                ended = await wait_for(asyncio.gather(*calls, return_exceptions=True), 8)
            assert all(isinstance(error, RendezvousTimeout) for error in ended), ended
            busy = asyncio.ensure_future(agent.report(lease, reports[-1]))
            await asyncio.sleep(0)
            leaving = arena.new()
            calls = [leaving.register("n3", 1), anext(leaving.watch())]
            tasks = [asyncio.ensure_future(call) for call in calls]
            pool = leaving._pool
            await wait_until_async(
                lambda: pool._threads and not pool._work_queue.qsize(), "the calls are on their way"
            )
            ending = asyncio.gather(leaving.close(), *tasks, return_exceptions=True)
            closed, *errors = await wait_for(ending, 2)
            assert closed is None and all(isinstance(e, RendezvousTimeout) for e in errors), errors
        finally:
            cluster.signal(0, signal.SIGCONT)
        await persist(lambda: agent.write(lease, term, published(0)))
        await asyncio.gather(busy, return_exceptions=True)
        await persist(lambda: agent.report(lease, reports[-1]))
        seen = await take(stream, 41)
        told = [change.number for change in seen if isinstance(change, rdzv.Reported)]
        assert told == list(range(1, 41)) and published(0) in seen
        await agent.resign(lease, term)
        assert await wait_for(waiting, 10) > term

    with_etcd(test, one)


@pytest.mark.slow
def test_a_cluster_loses_its_leaders_and_no_report_or_order_is_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Members of etcd are killed and stopped, one at a time, under reports and orders."""

    async def test(arena: EtcdArena, cluster: etcd_server.EtcdCluster) -> None:
        agents = [arena.new() for _ in range(3)]
        leases = [await persist(lambda a=a, i=i: a.register(f"n{i}", 1))  # type: ignore[misc]
                  for i, a in enumerate(agents)]  # fmt: skip
        term = await agents[0].campaign(leases[0])
        streams = [await following(a, x) for a, x in zip(agents, leases, strict=True)]
        monkeypatch.setattr(etcd_client, "ATTEMPT_S", ATTEMPT_S)
        is_ending = False

        async def tell(agent: EtcdRendezvous, lease: rdzv.Lease) -> int:
            number = 0
            while not is_ending:
                number += 1
                report = [(number, READY)]
                await persist(lambda report=report: agent.report(lease, report, timeout_s=1))  # type: ignore[misc]
                if agent is agents[0]:
                    said = order(term, number)
                    await persist(lambda said=said: agent.write(lease, term, said))  # type: ignore[misc]
                await agent_keeps_its_lease(agent, lease)
                await asyncio.sleep(0.02)  # the members need the processor, too
            return number

        async def agent_keeps_its_lease(agent: EtcdRendezvous, lease: rdzv.Lease) -> None:
            await persist(lambda: agent.keep_alive(lease, timeout_s=1))

        telling = [asyncio.ensure_future(tell(a, x)) for a, x in zip(agents, leases, strict=True)]
        for signum in (signal.SIGKILL, signal.SIGSTOP, signal.SIGKILL):
            index = await asyncio.to_thread(cluster.leader)
            if signum == signal.SIGKILL:
                cluster.kill(index)
            else:
                cluster.signal(index, signum)
            await progress(arena, telling)
            if signum == signal.SIGKILL:
                cluster.start(index)
            else:
                cluster.signal(index, signal.SIGCONT)
            await asyncio.to_thread(cluster.wait_ready)
        is_ending = True
        last = await asyncio.gather(*telling)
        await persist(lambda: agents[0].write(leases[0], term, rdzv.Closed("over")))
        for stream in streams:
            seen = [change async for change in stream]
            assert seen[-1] == rdzv.Closed("over")
            for lease, number in zip(leases, last, strict=True):
                told = [c.number for c in seen if isinstance(c, rdzv.Reported) and c.number
                        and c.node == lease.node]  # fmt: skip
                assert told == list(range(1, number + 1))
            orders = [c.number for c in seen if isinstance(c, rdzv.Ordered)]
            assert orders == list(range(1, last[0] + 1))
            assert not any(isinstance(change, rdzv.NodeGone) for change in seen)

    async def progress(arena: EtcdArena, telling: list[asyncio.Future[int]]) -> None:
        """Wait until etcd has taken 20 more writes after the fault."""

        def revision() -> int:
            return arena.admin.get(arena.root + b"job", timeout_s=ENDLESS_S).revision

        def have_written() -> bool:
            return revision() >= since + 20 or any(task.done() for task in telling)

        since = await asyncio.to_thread(revision)
        await asyncio.to_thread(wait_until, have_written, "20 writes", timeout_s=OUTAGE_S)
        assert not any(task.done() for task in telling)

    with etcd_server.etcd_cluster(3) as cluster:
        with_etcd(test, cluster)


def test_a_watch_whose_history_was_compacted_says_so(one: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena, cluster: etcd_server.EtcdCluster) -> None:
        agent = arena.new()
        lease = await agent.register("n0", 1)
        stream = agent.watch()
        await take(stream, 1)
        await restarted(cluster)  # the watch goes on where it was, and that is gone by then
        for _ in range(3):
            revision = arena.admin.put(b"/other", b"x")
        arena.admin.call("Compaction", revision=revision)
        await agent.report(lease, [(1, READY)])
        changes: list[rdzv.Change] = []
        with pytest.raises(rdzv.Compacted):
            while True:
                changes += await take(stream, 1)
        assert not changes
        assert await take(agent.watch(), 2) == [
            rdzv.NodeArrived("n0", lease.incarnation, 1),
            rdzv.Reported("n0", lease.incarnation, 1, READY),
        ]

    with_etcd(test, one)


def test_a_node_that_has_seen_no_departure_since_a_compaction_misses_nothing(
    one: etcd_server.EtcdCluster,
) -> None:
    async def test(arena: EtcdArena, cluster: etcd_server.EtcdCluster) -> None:
        agent, other = arena.new(), arena.new()
        lease, ending = await agent.register("n0", 1), await other.register("n1", 1)
        term, stream = await agent.campaign(lease), agent.watch_node("n0")
        await take(stream, 2)
        for generation in range(3):
            await agent.write(lease, term, published(generation))
            await take(stream, 1)
        arena.admin.call("Compaction", revision=arena.admin.put(b"/other", b"x") - 1)
        old = set(agent._client._watches)
        for watch in old:
            watch.reconnect()
        await wait_until_async(lambda: set(agent._client._watches) - old, "a new watch begins")
        await arena.end_lease(ending)
        assert await take(stream, 1) == [rdzv.NodeGone("n1", ending.incarnation)]

    with_etcd(test, one)


# ---------------------------------------------------------------- what was there is not


def test_etcd_that_comes_back_empty_is_noticed(one: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena, cluster: etcd_server.EtcdCluster) -> None:
        agent = arena.new()
        lease = await agent.register("n0", 1)
        term = await agent.campaign(lease)
        stream = await following(agent, lease)
        for generation in range(5):
            await agent.write(lease, term, published(generation))
        await restarted(cluster, empty=True)
        with pytest.raises(rdzv.LeaseLost):
            await agent.keep_alive(lease)
        assert isinstance(await rest_until_error(stream), rdzv.StoreLost)
        for _ in range(2):
            with pytest.raises(rdzv.StoreLost, match="lost"):
                await agent.register("n0", 1)
        stranger = arena.new()
        await stranger.register("n0", 1)
        with pytest.raises(rdzv.StoreLost):
            await agent.register("n1", 1)

    with_etcd(test, one)


@pytest.mark.slow
def test_etcd_that_was_set_back_is_noticed_by_whoever_only_listens(
    one: etcd_server.EtcdCluster,
) -> None:
    """The data directory of a while ago: the job is there, and the lease; what came later is not.

    Without a call of its own: the lease holds, and the stream has nothing to tell for a long time.
    """

    async def test(arena: EtcdArena, cluster: etcd_server.EtcdCluster) -> None:
        agent = arena.new()
        lease = await agent.register("n0", 1)
        term = await agent.campaign(lease)
        stream = await following(agent, lease)
        directory = cluster.members[0].directory
        kept = directory.with_suffix(".kept")
        cluster.kill()
        shutil.copytree(directory, kept)
        cluster.start()
        await asyncio.to_thread(cluster.wait_ready)
        for generation in range(5):
            await persist(lambda g=generation: agent.write(lease, term, published(g)))  # type: ignore[misc]
        await take(stream, 5)
        cluster.kill()
        shutil.rmtree(directory)
        shutil.copytree(kept, directory)
        cluster.start()
        assert isinstance(await rest_until_error(stream), rdzv.StoreLost)
        await agent.keep_alive(lease)
        for call in (
            lambda: agent.write(lease, term, published(5)),
            lambda: agent.report(lease, [(1, READY)]),
            lambda: agent.register("n0", 1),
            lambda: anext(agent.watch()),
        ):
            with pytest.raises(rdzv.StoreLost, match="older data directory"):
                await call()
        assert "plan" not in arena_names(cluster, arena)

    def arena_names(cluster: etcd_server.EtcdCluster, arena: EtcdArena) -> set[str]:
        client = cluster.client()  # the arena's own has seen what was lost
        try:
            found = client.get(arena.root, range_end=arena.root + b"\xff", timeout_s=ENDLESS_S)
            return {kv.key.removeprefix(arena.root).decode() for kv in found.kvs}
        finally:
            client.close()

    with_etcd(test, one)


# ---------------------------------------------------------------- another one leads


@pytest.mark.parametrize("how", ["leaves", "expelled", "resigns", "lease ends"])
def test_another_one_leads(one: etcd_server.EtcdCluster, how: str) -> None:
    """Only if the leader says nothing, its lease has to end first."""

    async def lead(agent: EtcdRendezvous) -> tuple[rdzv.Lease, int]:
        while True:
            with suppress(RendezvousTimeout, rdzv.LeaseLost):  # a short lease may end before this
                lease = await agent.register("n0", 1)
                return lease, await agent.campaign(lease)

    def is_successor(change: rdzv.Change) -> bool:
        return isinstance(change, rdzv.LeaderChanged) and change.node not in (None, "n0")

    async def test(arena: EtcdArena, cluster: etcd_server.EtcdCluster) -> None:
        agents = [arena.new() for _ in range(3)]
        others = [(agent, await agent.register(f"n{i}", 1)) for i, agent in enumerate(agents, 1)]
        streams = [await following(*other) for other in others]
        leader = arena.new(ttl_s=2 if how == "lease ends" else None)
        lease, term = await lead(leader)
        campaigns = [asyncio.ensure_future(agent.campaign(held)) for agent, held in others]
        if how != "lease ends":
            for campaign, other in zip(campaigns, others, strict=True):
                await waits(campaign, *other)
        if how == "leaves":
            await leader.leave(lease)
        elif how == "expelled":
            await agents[0].expel(others[0][1], None, "n0", lease.incarnation, certain=True)
        elif how == "resigns":
            await leader.resign(lease, term)
        (won,), _ = await wait_for(asyncio.wait(campaigns, return_when=asyncio.FIRST_COMPLETED), 20)
        assert won.result() > term
        successor = rdzv.LeaderChanged(f"n{campaigns.index(won) + 1}", won.result())
        for stream in streams:
            assert (await until(stream, is_successor))[-1] == successor
        for campaign in campaigns:
            campaign.cancel()
        await asyncio.gather(*campaigns, return_exceptions=True)

    with_etcd(test, one)


@pytest.mark.slow
def test_a_server_that_ends_by_itself_is_started_again_and_says_so():
    with pytest.warns(UserWarning, match="ended by itself"), etcd_server.etcd_cluster() as cluster:
        client = cluster.client()
        try:
            client.put(b"k", b"v")
            cluster.signal(0, signal.SIGQUIT)
            wait_until(lambda: cluster.crashes, "it is noticed")
            assert client.get(b"k", timeout_s=ENDLESS_S).kvs[0].value == b"v"
        finally:
            client.close()
        assert "SIGQUIT" in cluster.crashes[0]
