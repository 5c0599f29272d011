"""The rendezvous in etcd, with real servers: what every rendezvous promises, and what etcd adds."""

import asyncio
import secrets
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, suppress
from typing import Any
from unittest.mock import Mock

import pytest

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Worker
from resilient.errors import ConfigError, RendezvousClosed, RendezvousTimeout
from resilient_run.core import rendezvous as rdzv
from resilient_run.core.decisions.cluster.parts import PlanPart
from resilient_run.core.rendezvous import codec
from resilient_run.core.rendezvous.etcd import backend, mail
from resilient_run.core.rendezvous.etcd import client as etcd_client
from resilient_run.core.rendezvous.etcd import job as etcd_job
from resilient_run.core.rendezvous.etcd.backend import EtcdRendezvous
from resilient_run.core.rendezvous.etcd.keys import encoded
from tests.components.rendezvous.conformance import (
    READY,
    SOON_S,
    Conformance,
    following,
    is_,
    marked,
    mostly_slow,
    order,
    plan,
    published,
    take,
    until,
)
from tests.components.rendezvous.etcd import etcd_server
from tests.components.rendezvous.etcd.etcd_arena import (
    EtcdArena,
    LosingClient,
    Persistent,
    arena_of,
)
from tests.support.seeds import SEED
from tests.support.waiting import ENDLESS_S, wait_for, wait_until, wait_until_async

SEEDS = [pytest.param(SEED, id="1"), pytest.param(SEED + 1, id="2", marks=pytest.mark.slow)]
Test = Callable[[EtcdArena], Coroutine[Any, Any, None]]


@pytest.fixture(scope="module")
def server() -> Iterator[etcd_server.EtcdCluster]:
    with etcd_server.etcd_cluster() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def old_server() -> Iterator[etcd_server.EtcdCluster]:
    binary = etcd_server.binaries().get("3.4")
    if binary is None:
        pytest.skip("etcd 3.4 is not installed")
    with etcd_server.etcd_cluster(binary=binary) as cluster:
        yield cluster


def in_arena(server: etcd_server.EtcdCluster, test: Test, **details: Any) -> None:
    async def whole() -> None:
        async with arena_of(server.endpoints, **details) as arena:
            await wait_for(test(arena), 60)

    asyncio.run(whole())


async def soon(call: Awaitable[Any]) -> Any:
    return await wait_for(call, SOON_S)


# ---------------------------------------------------------------- what all of them promise


class TestEtcd(Conformance):
    @pytest.fixture(autouse=True)
    def _server(self, server: etcd_server.EtcdCluster) -> None:
        self.endpoints = server.endpoints

    @asynccontextmanager
    async def arena(self) -> AsyncIterator[EtcdArena]:
        async with arena_of(self.endpoints) as arena:
            yield arena


@mostly_slow
class TestEtcdLosesAnswers(Conformance):
    """The same, where a third of all calls gets no answer and is made again."""

    @pytest.fixture(autouse=True, params=SEEDS)
    def _server(self, server: etcd_server.EtcdCluster, request: pytest.FixtureRequest) -> None:
        self.endpoints, self.seed = server.endpoints, request.param

    @asynccontextmanager
    async def arena(self) -> AsyncIterator[EtcdArena]:
        async with arena_of(self.endpoints, lost=0.33, seed=self.seed) as arena:
            yield arena


@mostly_slow
class TestEtcd34(Conformance):
    """The same with the oldest servers that are in use, where one is installed."""

    @pytest.fixture(autouse=True)
    def _server(self, old_server: etcd_server.EtcdCluster) -> None:
        self.endpoints = old_server.endpoints

    @asynccontextmanager
    async def arena(self) -> AsyncIterator[EtcdArena]:
        async with arena_of(self.endpoints) as arena:
            yield arena


# ---------------------------------------------------------------- names


@pytest.mark.parametrize("name", ["", "a/b", "a\nb", "a\x00", "\udc80"])
def test_what_cannot_be_part_of_a_key_is_refused(
    server: etcd_server.EtcdCluster, name: str
) -> None:
    with pytest.raises(ConfigError, match="no slash"):
        EtcdRendezvous(server.client(), name)

    async def test(arena: EtcdArena) -> None:
        with pytest.raises(ConfigError, match="no slash"):
            await arena.new().register(name, 1)

    in_arena(server, test)


def test_ids_and_names_may_have_any_other_text(server: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena) -> None:
        agent = arena.new(spec={"the script's name": "a\udc80.py"})
        lease = await agent.register("Rechner 7 ⚙", 2, identity="…", address="[::1]:7")
        arrived = rdzv.NodeArrived("Rechner 7 ⚙", lease.incarnation, 2, "[::1]:7")
        assert await take(agent.watch(), 1) == [arrived]
        with pytest.raises(ConfigError, match="theirs"):
            await arena.new(spec={"the script's name": "b.py"}).register("n1", 1)

    in_arena(server, test, run_id=f"größer als 1: {secrets.token_hex(4)} %{{}}*")


@pytest.mark.security
def test_etcd_does_not_reveal_the_secret_of_the_user(server: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena) -> None:
        first, second, odd = agents = [
            EtcdRendezvous(server.client(), arena.run_id, spec={}, secret=secret)
            for secret in (b"right", b"right", b"wrong")
        ]
        stranger = arena.new(spec=None)
        try:
            for number, agent in enumerate([first, second, stranger]):
                await agent.register(f"n{number}", 1)
            assert first.secret == second.secret != stranger.secret
            with pytest.raises(ConfigError, match=r"checksum.*secret"):
                await odd.register("odd", 1)
        finally:
            for agent in agents:
                await agent.close()

    in_arena(server, test)


def test_two_ids_never_meet(server: etcd_server.EtcdCluster) -> None:
    async def test() -> None:
        name = secrets.token_hex(4)
        async with (
            arena_of(server.endpoints, run_id=name) as one,
            arena_of(server.endpoints, run_id=name + "0") as other,
        ):
            a, b = one.new(), other.new()
            first, second = await a.register("n0", 1), await b.register("n0", 1)
            await a.campaign(first)
            await b.campaign(second)
            assert await take(a.watch(), 1) == [rdzv.NodeArrived("n0", first.incarnation, 1)]
            assert await take(b.watch(), 1) == [rdzv.NodeArrived("n0", second.incarnation, 1)]

    asyncio.run(test())


# ---------------------------------------------------------------- one job after another


def test_the_last_one_to_leave_takes_everything_along(server: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena) -> None:
        a, b = arena.new(), arena.new()
        first, second = await a.register("n0", 2), await b.register("n1", 2)
        term = await a.campaign(first)
        await a.write(first, term, published(0))
        await b.report(second, [(1, READY)])
        await a.write(first, term, rdzv.Closed("done"))
        await a.leave(first)
        assert "closed" in arena.names() and "nodes/n1" in arena.names()
        await b.leave(second)
        assert arena.names() == []

    in_arena(server, test)


def test_a_campaign_that_the_end_of_the_job_cancels_logs_no_error(
    server: etcd_server.EtcdCluster,
) -> None:
    async def test(arena: EtcdArena) -> None:
        a, b, logged = arena.new(), arena.new(), []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context))
        first, second = await a.register("n0", 2), await b.register("n1", 2)
        await a.write(first, await a.campaign(first), rdzv.Closed("done"))
        before = asyncio.all_tasks()
        campaign = asyncio.create_task(b.campaign(second))
        await asyncio.sleep(0)  # it has begun its attempt, which will find the job closed
        campaign.cancel()
        outcomes = await asyncio.gather(*asyncio.all_tasks() - before, return_exceptions=True)
        assert {type(one) for one in outcomes} == {asyncio.CancelledError, RendezvousClosed}
        assert logged == []

    in_arena(server, test)


def test_who_was_last_but_had_lost_its_lease_takes_everything_along_too(
    server: etcd_server.EtcdCluster,
) -> None:
    async def test(arena: EtcdArena) -> None:
        agent = arena.new()
        lease = await agent.register("n0", 2)
        term = await agent.campaign(lease)
        await agent.write(lease, term, rdzv.Closed("done"))
        await arena.end_lease(lease)
        with pytest.raises(rdzv.LeaseLost):
            await agent.keep_alive(lease)
        await agent.leave(lease)
        assert arena.names() == []

    in_arena(server, test)


def test_a_job_that_never_had_a_plan_goes_with_its_last_node(
    server: etcd_server.EtcdCluster,
) -> None:
    async def test(arena: EtcdArena) -> None:
        a, b = arena.new(), arena.new()
        first, second = await a.register("n0", 2), await b.register("n1", 2)
        term = await a.campaign(first)
        stream = arena.new().watch()
        await take(stream, 2)
        await a.leave(first)
        assert "job" in arena.names()
        await b.leave(second)
        assert arena.names() == []
        with pytest.raises(RendezvousClosed):
            while True:
                await take(stream, 1)
        again = await a.register("n0", 2)
        assert await a.campaign(again) > term
        await a.write(again, await a.campaign(again), published(0))
        await a.leave(again)
        assert "plan" in arena.names()  # it can be gone on with

    in_arena(server, test)


def test_an_id_is_used_again_at_once(server: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena) -> None:
        for number in range(3):
            agent = arena.new(spec={"run": str(number)})
            lease = await agent.register("n0", 1)
            term = await agent.campaign(lease)
            assert await take(agent.watch(), 2) == [
                rdzv.NodeArrived("n0", lease.incarnation, 1),
                rdzv.LeaderChanged("n0", term),
            ]
            await agent.write(lease, term, rdzv.Closed("done"))
            await agent.leave(lease)
            with pytest.raises(RendezvousClosed, match="done"):
                await agent.register("n0", 1)  # it was in that job, and will be in no other

    in_arena(server, test)


def test_a_job_that_crashed_makes_room_for_another_one(server: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena) -> None:
        agent = arena.new(spec={"--nnodes": "2:2"})
        lease = await agent.register("n0", 1)
        term = await agent.campaign(lease)
        await agent.write(lease, term, published(3))
        other = arena.new(spec={"--nnodes": "1:2"})
        with pytest.raises(ConfigError, match=rf"{arena.run_id}: .*--nnodes '1:2' .*'2:2'\)"):
            await other.register("n1", 1)
        await arena.end_lease(lease)
        same = arena.new(spec={"--nnodes": "2:2"})
        again = await same.register("n0", 1)  # the same job goes on where it was
        assert published(3) in await take(same.watch(), 2)
        await arena.end_lease(again)
        lease = await other.register("n1", 1)
        assert await take(other.watch(), 1) == [rdzv.NodeArrived("n1", lease.incarnation, 1)]
        assert "plan" not in arena.names()

    in_arena(server, test)


def test_a_job_that_ended_and_was_left_in_disorder_makes_room(
    server: etcd_server.EtcdCluster,
) -> None:
    async def test(arena: EtcdArena) -> None:
        agent = arena.new()
        lease = await agent.register("n0", 1)
        term = await agent.campaign(lease)
        end = rdzv.Closed("done")
        await agent.write(lease, term, end)
        next_one = arena.new()
        with pytest.raises(RendezvousClosed, match="just ending"):
            await next_one.register("n1", 1)
        await until(next_one.watch(), is_(end))
        with pytest.raises(RendezvousClosed, match="just ending"):
            await next_one.register("n1", 1)
        await arena.end_lease(lease)  # instead of leaving
        await next_one.register("n1", 1)
        assert arena.names() == ["job", "nodes/n1"]

    in_arena(server, test)


def test_who_came_while_a_job_ended_is_in_the_next_one(server: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena) -> None:
        old, new = arena.new(), arena.new()
        lease = await old.register("n0", 1)
        term = await old.campaign(lease)
        before = new.watch()  # it has read of the old one, and not registered yet
        await take(before, 2)
        await old.write(lease, term, published(7))
        end = rdzv.Closed("done")
        await old.write(lease, term, end)
        with pytest.raises(RendezvousClosed):
            await new.register("n1", 1)
        assert (await until(new.watch(), is_(end)))[-2:] == [published(7), end]
        await old.leave(lease)
        with pytest.raises(RendezvousClosed):  # that stream has not come to its end
            await new.register("n1", 1)
        assert await until(before, is_(end)) == [published(7), end]
        again = await new.register("n1", 1)
        assert await take(new.watch(), 1) == [rdzv.NodeArrived("n1", again.incarnation, 1)]
        assert "plan" not in arena.names()

    in_arena(server, test)


def test_whoever_starts_while_the_last_job_ends_is_never_told_of_a_loss(
    server: etcd_server.EtcdCluster,
) -> None:
    async def test(arena: EtcdArena) -> None:
        async def join(agent: EtcdRendezvous) -> rdzv.Lease:
            while True:
                try:
                    return await agent.register("n1", 1)
                except RendezvousClosed, rdzv.NameTaken:
                    await asyncio.sleep(0)

        for _ in range(5):
            old, new, third = arena.new(), arena.new(), arena.new()
            lease = await old.register("n0", 1)
            term = await old.campaign(lease)
            joining = asyncio.ensure_future(join(new))
            await old.write(lease, term, rdzv.Closed("done"))
            await old.leave(lease)
            joined = await soon(joining)
            try:  # in the old one, just before its end, or in a new one
                await new.report(joined, [(1, READY)])
            except RendezvousClosed:
                pass
            await new.leave(joined, certain=True)
            lease = await third.register("n0", 1)
            await third.write(lease, await third.campaign(lease), rdzv.Closed("done"))
            await third.leave(lease)
            assert arena.names() == []

    in_arena(server, test)


def test_many_begin_a_job_at_once_and_are_in_the_same(server: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena) -> None:
        for number in range(5):
            agents = [arena.new(spec={"run": str(number)}) for _ in range(4)]
            leases = await asyncio.gather(*(a.register(f"n{i}", 1) for i, a in enumerate(agents)))
            nodes = sorted(rdzv.NodeArrived(x.node, x.incarnation, 1).node for x in leases)
            for agent in agents:
                seen = await take(agent.watch(), 4)
                assert [change.node for change in seen] == nodes  # type: ignore[union-attr]
            for agent, lease in zip(agents, leases, strict=True):
                await agent.leave(lease)

    in_arena(server, test)


def test_what_nobody_can_read_is_no_job(server: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena) -> None:
        arena.admin.put(arena.root + b"job", b"\x80\x04.")
        arena.admin.put(arena.root + b"nodes/n0", b"\x80\x04.")
        with pytest.raises(ConfigError, match="another id"):
            await arena.new(spec={}).register("n0", 1)
        arena.admin.delete(arena.root + b"nodes/n0")
        await arena.new(spec={}).register("n0", 1)

    in_arena(server, test)


def test_who_has_no_spec_takes_any(server: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena) -> None:
        await arena.new(spec={"--nnodes": "2"}).register("n0", 1)
        await arena.new().register("n1", 1)
        with pytest.raises(ConfigError):
            await arena.new(spec={}).register("n2", 1)

    in_arena(server, test)


# ---------------------------------------------------------------- what a write rests on


def calls_of(agent: EtcdRendezvous, lease: rdzv.Lease, term: int) -> list[Awaitable[Any]]:
    return [
        agent.report(lease, [(9, READY)]),
        agent.advise(lease, READY),
        agent.forget(lease, 9),
        agent.write(lease, term, published(9)),
        agent.write(lease, term, order(term, 9)),
        agent.write(lease, term, rdzv.Closed("over")),
        agent.campaign(lease, timeout_s=ENDLESS_S),
        agent.expel(lease, term, "n1", 1, certain=True),
        agent.register("n0", 1),
    ]


def test_nothing_is_written_into_another_job(server: etcd_server.EtcdCluster) -> None:
    """The store came back empty, and another job of that id has begun in it."""

    async def test(arena: EtcdArena) -> None:
        agent = arena.new()
        lease = await agent.register("n0", 1)
        term = await agent.campaign(lease)
        stream = await following(agent, lease)
        arena.wipe()
        other = arena.new()
        theirs = await other.register("n1", 1)
        await other.campaign(theirs)
        before = arena.values()
        for call in calls_of(agent, lease, term):
            with pytest.raises(rdzv.StoreLost):
                await call
        await agent.resign(lease, term)
        with pytest.raises(rdzv.StoreLost):
            while True:
                change = (await take(stream, 1))[0]
                assert getattr(change, "node", None) in ("n0", None), change
        with pytest.raises(rdzv.StoreLost):
            await take(agent.watch(), 1)
        await agent.leave(lease)
        assert arena.values() == before

    in_arena(server, test)


def test_who_was_never_in_it_goes_on_in_the_next_job(server: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena) -> None:
        first, second = arena.new(), arena.new()
        await first.register("n0", 1)
        stream = second.watch()
        await take(stream, 1)
        arena.wipe()
        with pytest.raises(RendezvousClosed):
            while True:
                await take(stream, 1)
        await second.register("n1", 1)

    in_arena(server, test)


def test_a_plan_that_was_overtaken_is_refused(server: etcd_server.EtcdCluster) -> None:
    """The leader's key is another one between its look and its transaction."""

    async def test(arena: EtcdArena) -> None:
        agent = arena.new()
        lease = await agent.register("n0", 1)
        term = await agent.campaign(lease)
        look = agent._transactions._older_orders

        def overtaken(*args: Any) -> Any:
            agent._transactions._older_orders = look  # type: ignore[method-assign]
            arena.admin.put(arena.root + b"leader", b"another")
            return look(*args)

        await agent.write(lease, term, published(0))
        agent._transactions._older_orders = overtaken  # type: ignore[method-assign]
        with pytest.raises(rdzv.NotLeader):
            await agent.write(lease, term, published(1))

    in_arena(server, test)


def test_what_is_not_ours_is_passed_over(server: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena) -> None:
        agent = arena.new()
        lease = await agent.register("n0", 1)
        keys = ("nodes/n9", "plan", "orders/1/1", "reports/n0/x", "closed2", "leader")
        garbage = dict.fromkeys(keys, b"\x80\x04cos\nsystem\n")
        garbage["nodes/n9/more"] = arena.values()["nodes/n0"]
        garbage["orders/7"] = codec.encode(rdzv.Closed("no order"))
        for key, value in garbage.items():
            arena.admin.put(arena.root + key.encode(), value)
        arena.admin.put(arena.root + b"nodes/\xff", b"")
        with pytest.warns(UserWarning, match="is ignored"):
            stream = await following(agent, lease)
        with pytest.warns(UserWarning, match="is ignored"):
            assert await take(agent.watch(), 1) == [rdzv.NodeArrived("n0", lease.incarnation, 1)]
        for key in garbage:
            arena.admin.delete(arena.root + key.encode())
        arena.admin.delete(arena.root + b"nodes/\xff")
        term = await agent.campaign(lease)
        await agent.write(lease, term, published(0))
        seen = await until(stream, is_(published(0)))
        assert seen == [rdzv.LeaderChanged("n0", term), published(0)]

    in_arena(server, test)


def test_a_node_passes_over_what_is_not_ours(server: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena) -> None:
        agent = arena.new()
        lease = await agent.register("n0", 1)
        closed = mail.MailHeader({"n0": codec.encode(rdzv.Closed("no part"))})
        garbage = dict.fromkeys(("mail/plan/1", "gone/n0"), b"\x80\x04cos\nsystem\n")
        term, stream = await agent.campaign(lease), agent.watch_node("n0")
        await take(stream, 2)
        for key, value in (garbage | {"mail/orders/1": encoded(closed)}).items():
            arena.admin.put(arena.root + key.encode(), value)
        await agent.write(lease, term, published(0))
        with pytest.warns(UserWarning, match="is ignored") as warned:
            assert isinstance((await take(stream, 1))[0], PlanPart)
        assert len(warned) == 3

    in_arena(server, test)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_compaction_between_a_header_and_its_part_matters_only_if_the_part_is_gone(
    server: etcd_server.EtcdCluster, is_replaced: bool
) -> None:
    async def test(arena: EtcdArena) -> None:
        agent, compacted = arena.new(), asyncio.Event()
        lease, read = await agent.register("n0", 1), agent._read
        term, has_header = await agent.campaign(lease), asyncio.Event()

        async def late_read(key: bytes, revision: int) -> Any:
            if key.startswith(agent._keys.shares):
                has_header.set()
                await compacted.wait()
            return await read(key, revision)

        agent._read = late_read  # type: ignore[method-assign]
        stream = agent.watch_node("n0")
        await take(stream, 2)
        taking = asyncio.ensure_future(take(stream, 1))
        for generation in range(1 + is_replaced):
            await agent.write(lease, term, rdzv.Published(plan(generation, mail.MAX_PUTS)))
        await has_header.wait()
        arena.admin.call("Compaction", revision=arena.admin.put(b"/other", b"x"))
        compacted.set()
        if is_replaced:
            with pytest.raises(rdzv.Compacted):
                await taking
        else:
            (part,) = await taking
            assert isinstance(part, PlanPart) and part.plan.own is not None

    in_arena(server, test)


def test_a_large_record_happens_at_once_and_leaves_no_parts_behind(
    server: etcd_server.EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each attempt has the time for only one transaction. The first leader never finishes."""

    def to_all(term: int, number: int, generation: int) -> list[Any]:
        whole = plan(generation, 2 * mail.MAX_PUTS)
        abort = ev.AbortGeneration(generation, tuple(m.worker for m in whole.members), "why")
        order = rdzv.Ordered(term, number, (abort,), dict.fromkeys(whole.nodes, 1))
        return [order, rdzv.Published(whole)]

    async def attempt(agent: EtcdRendezvous, lease: rdzv.Lease, term: int, record: Any) -> bool:
        answers = [agent._client.txn]

        def txn(*args: Any, **details: Any) -> Any:
            if not answers:
                raise RendezvousTimeout("the time is over")
            return answers.pop()(*args, **details)

        with monkeypatch.context() as patch, suppress(RendezvousTimeout):
            patch.setattr(agent._client, "txn", txn)
            await agent.write(lease, term, record)
            return True
        return False

    async def test(arena: EtcdArena) -> None:
        agent = arena.new()
        lease, stream = await agent.register("n0", 1), agent.watch_node("n0")
        old_term = await agent.campaign(lease)
        await take(stream, 2)
        for record in to_all(old_term, 1, 5):
            assert not await attempt(agent, lease, old_term, record)
        term = await agent.campaign(lease)
        records = [record for number in (1, 2, 3) for record in to_all(term, number, number)]
        for record in records:
            assert any([await attempt(agent, lease, term, record) for _ in range(4)])
        _, changed, *parts = await take(stream, 2 + len(records))
        assert changed == rdzv.LeaderChanged("n0", term)
        assert [part.plan.generation for part in parts if isinstance(part, PlanPart)] == [1, 2, 3]
        headers = [f"{kind}/{term:020d}/{3:010d}" for kind in ("orders", "plan")]
        left = {name.rpartition("/")[0] for name in arena.names() if name.startswith("shares/")}
        assert left == {f"shares/{header}" for header in headers}
        assert [name[5:] for name in arena.names() if name.startswith("mail/")] == headers

    in_arena(server, test)


def test_a_plan_that_nobody_can_read_is_replaced(server: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena) -> None:
        agent = arena.new()
        lease = await agent.register("n0", 1)
        term = await agent.campaign(lease)
        arena.admin.put(arena.root + b"plan", b"\x80\x04.")
        await agent.write(lease, term, published(0))
        assert (await take(agent.watch(), 3))[2] == published(0)

    in_arena(server, test)


# ---------------------------------------------------------------- without an answer


class Deaf(LosingClient):
    """What is called next is done, or not, and not answered."""

    def __init__(self, endpoints: list[str]) -> None:
        super().__init__(endpoints, 1, 0)
        self.fates: list[str] = []

    def _call(self, method: str, *args: Any, **details: Any) -> Any:
        fate = self.fates.pop(0) if self.fates and method in ("Txn", "Put") else "answered"
        if fate == "lost":
            raise etcd_client.OutcomeUnknown("the request was lost")
        answer = etcd_client.EtcdClient._call(self, method, *args, **details)
        if fate == "done":
            raise etcd_client.OutcomeUnknown("the answer was lost")
        return answer


def test_a_registration_without_an_answer_does_not_meet_itself(
    server: etcd_server.EtcdCluster,
) -> None:
    async def test(arena: EtcdArena) -> None:
        other = arena.new()
        await other.register("n1", 1)
        client = Deaf(server.endpoints)
        agent = EtcdRendezvous(client, arena.run_id, ttl_s=ENDLESS_S)
        arena.agents.append(agent)
        stream = other.watch()
        await take(stream, 1)
        for fate in ("done", "lost"):
            client.fates = ["answered", fate]  # looking at the job, registering
            with pytest.raises(RendezvousTimeout):
                await agent.register("n0", 1)
            assert not client.fates
        lease = await agent.register("n0", 1)
        await agent.keep_alive(lease)
        arrived = rdzv.NodeArrived("n0", lease.incarnation, 1)
        assert await take(stream, 1) == [arrived]  # by the first attempt
        await agent.leave(lease)
        gone = rdzv.NodeGone("n0", lease.incarnation, certain=True)
        assert await take(stream, 1) == [gone]

    in_arena(server, test)


def test_a_registration_that_came_too_late_is_begun_again(server: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena) -> None:
        agent = arena.new()
        grant = agent._client.grant

        def ended(ttl_s: int, *, timeout_s: float) -> int:
            lease = grant(ttl_s, timeout_s=timeout_s)
            arena.admin.revoke(lease, timeout_s=ENDLESS_S)
            agent._client.grant = grant  # type: ignore[method-assign]
            return lease

        await agent._run(agent._job.join, etcd_job.deadline(ENDLESS_S))
        agent._client.grant = ended  # type: ignore[method-assign]
        with pytest.raises(RendezvousTimeout, match="took so long"):
            await agent.register("n0", 1)
        await agent.register("n0", 1)

    in_arena(server, test)


def test_a_good_bye_without_an_answer_is_said_again(server: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena) -> None:
        agent = arena.new()
        lease = await agent.register("n0", 1)
        txn = agent._client.txn

        def unanswered(*args: Any, **details: Any) -> Any:
            raise etcd_client.Unavailable("no answer")

        agent._client.txn = unanswered  # type: ignore[method-assign]
        with pytest.raises(RendezvousTimeout):
            await agent.leave(lease)
        with pytest.raises(rdzv.LeaseLost):  # whatever became of it
            await agent.report(lease, [(1, READY)])
        agent._client.txn = txn  # type: ignore[method-assign]
        assert "nodes/n0" in arena.names()
        await agent.leave(lease)
        assert "nodes/n0" not in arena.names()

    in_arena(server, test)


# ---------------------------------------------------------------- leases


def test_who_died_for_certain_is_told_for_as_long_as_the_plan_names_it(
    server: etcd_server.EtcdCluster,
) -> None:
    async def test(arena: EtcdArena) -> None:
        agent, other, late = arena.new(), arena.new(), arena.new()
        lease, held = await agent.register("n0", 1), await other.register("n1", 1)
        term = await other.campaign(held)
        plan = published(0, incarnations={"n0": lease.incarnation, "n1": held.incarnation})
        await other.write(held, term, plan)
        witness = arena.new()
        seen = await witness.register("n2", 1)
        await witness.expel(seen, None, "n0", lease.incarnation, certain=True)
        await arena.end_lease(seen)  # what it said holds
        again = await agent.register("n0", 1)
        await agent.leave(again, certain=False)
        died = rdzv.NodeGone("n0", lease.incarnation, certain=True)
        assert (await take(late.watch(), 1)) == [died]
        await other.write(held, term, published(1))
        assert await take(late.watch(), 1) == [rdzv.NodeArrived("n1", held.incarnation, 1)]

    in_arena(server, test)


def test_a_lease_that_nobody_renews_ends(server: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena) -> None:
        agent, other = arena.new(ttl_s=2), arena.new()
        held = await other.register("n1", 1)
        stream = await following(other, held)
        grant = agent._client.grant = Mock(wraps=agent._client.grant)  # type: ignore[method-assign]
        since_s = time.monotonic()
        lease = await Persistent(agent).register("n0", 1)  # its lease may end before it is used
        assert lease.ttl_s == grant.call_args.args[0] == 2
        assert await wait_for(take(stream, 2), 6) == [
            rdzv.NodeArrived("n0", lease.incarnation, 1),
            rdzv.NodeGone("n0", lease.incarnation),
        ]
        assert time.monotonic() - since_s > 1.5
        with pytest.raises(rdzv.LeaseLost):
            await agent.keep_alive(lease)

    in_arena(server, test)


def test_a_renewal_waits_for_no_other_call(server: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena) -> None:
        agent = arena.new()
        lease = await agent.register("n0", 1)
        stuck, txn = asyncio.Event(), agent._client.txn
        loop = asyncio.get_running_loop()

        def slow(*args: Any, **details: Any) -> Any:
            asyncio.run_coroutine_threadsafe(stuck.wait(), loop).result()
            return txn(*args, **details)

        agent._client.txn = slow  # type: ignore[method-assign]
        calls = [asyncio.ensure_future(agent.report(lease, [(n, READY)])) for n in range(1, 20)]
        await soon(agent.keep_alive(lease))
        assert not any(call.done() for call in calls)
        stuck.set()
        await soon(asyncio.gather(*calls))

    in_arena(server, test)


def test_the_job_is_renewed_and_the_leader_keeps_it_ahead_of_compactions(
    server: etcd_server.EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backend, "RENEW_JOB_S", 0.0)

    async def test(arena: EtcdArena) -> None:
        agent, other = arena.new(), arena.new()
        lease, held = await agent.register("n0", 1), await other.register("n1", 1)
        (job,) = arena.admin.get(arena.root + b"job", timeout_s=ENDLESS_S).kvs
        renewed: list[int] = []
        for each in (agent, other):
            keep_alive = each._client.keep_alive

            def note(lease: int, *, timeout_s: float, call: Any = keep_alive) -> float:
                renewed.append(lease)
                return float(call(lease, timeout_s=timeout_s))

            each._client.keep_alive = note  # type: ignore[method-assign]
        term = await agent.campaign(lease)
        await following(agent, lease)
        await other.keep_alive(held)
        await wait_until_async(lambda: renewed.count(job.lease) >= 1, "the job is renewed")
        await marked(other, held, 1)
        assert "heartbeat" not in arena.names()
        await agent.keep_alive(lease)
        await wait_until_async(lambda: "heartbeat" in arena.names(), "a tick")
        await agent.resign(lease, term)
        ticks = arena.admin.get(arena.root + b"heartbeat", timeout_s=ENDLESS_S).kvs[0].version
        await agent.keep_alive(lease)
        await wait_until_async(lambda: renewed.count(job.lease) >= 3, "the job is renewed again")
        await agent.forget(lease, 0)
        assert (
            arena.admin.get(arena.root + b"heartbeat", timeout_s=ENDLESS_S).kvs[0].version == ticks
        )

    in_arena(server, test)


# ---------------------------------------------------------------- large, and many


def test_reports_that_are_more_than_one_request_takes(server: etcd_server.EtcdCluster) -> None:
    async def test(arena: EtcdArena) -> None:
        agent, other = arena.new(), arena.new()
        lease = await agent.register("n0", 1)
        stream = other.watch()
        await take(stream, 1)
        texts = [secrets.token_hex(100_000) for _ in range(30)]  # 3 MB that hardly compress
        reports = [
            (number, ev.WorkerExited(Worker("n0", number), 1, note=text))
            for number, text in enumerate(texts, 1)
        ]
        await agent.report(lease, reports)
        expected = [rdzv.Reported("n0", lease.incarnation, *report) for report in reports]
        assert await take(stream, 30) == expected
        await agent.report(lease, reports)
        many = [(number, READY) for number in range(31, 500)]
        await agent.report(lease, many)
        told = [rdzv.Reported("n0", lease.incarnation, *report) for report in many]
        assert await take(stream, len(many)) == told
        late = (await take(other.watch(), 1 + 30 + len(many)))[1:]
        assert late == [*expected, *told]
        assert [name for name in arena.names() if name.startswith("reports")]
        await agent.forget(lease, 499)
        assert not [name for name in arena.names() if name.startswith("reports")]

    in_arena(server, test)


def test_what_is_there_is_read_at_one_revision_in_pages(
    server: etcd_server.EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_client, "PAGE_KEYS", 3)

    async def test(arena: EtcdArena) -> None:
        agent = arena.new()
        lease = await agent.register("n0", 1)
        writing = True

        async def write() -> int:
            number = 0
            while writing:
                number += 1
                await agent.report(lease, [(number, READY)])
            return number

        task = asyncio.ensure_future(write())
        streams = []
        for _ in range(10):
            stream = arena.new().watch()
            await take(stream, 1)
            streams.append(stream)
        writing = False
        last = rdzv.Reported("n0", lease.incarnation, await task, READY)
        for stream in streams:
            seen = await until(stream, is_(last))
            numbers = [change.number for change in seen]  # type: ignore[union-attr]
            assert numbers == list(range(1, last.number + 1))

    in_arena(server, test)


@pytest.mark.parametrize("num", [10, pytest.param(100, marks=pytest.mark.slow)])
def test_many_nodes_come_at_once(server: etcd_server.EtcdCluster, num: int) -> None:
    async def test(arena: EtcdArena) -> None:
        agents = [arena.new() for _ in range(num)]
        streams = [agent.watch() for agent in agents]

        async def come(i: int) -> rdzv.Lease:
            agent = agents[i]
            lease = await agent.register(f"n{i}", 8)
            while True:  # as an agent does, because a write is not repeated if its answer is late
                with suppress(RendezvousTimeout):
                    await agent.report(lease, [(1, READY)])
                    return lease

        async def see_all(i: int) -> list[rdzv.Change]:
            seen: list[rdzv.Change] = []
            reporters = set()
            async for change in streams[i]:
                seen.append(change)
                if isinstance(change, rdzv.Reported):
                    reporters.add(change.node)
                if len(reporters) == num:
                    return seen
            raise AssertionError("the stream has ended")

        watching = [asyncio.ensure_future(see_all(i)) for i in range(num)]
        leases = await asyncio.gather(*map(come, range(num)))
        seen = await asyncio.gather(*watching)
        assert len({lease.incarnation for lease in leases}) == num
        arrived = {rdzv.NodeArrived(x.node, x.incarnation, 8) for x in leases}
        for changes in seen:
            assert {c for c in changes if isinstance(c, rdzv.NodeArrived)} == arrived
        await asyncio.gather(*(stream.aclose() for stream in streams))  # type: ignore[attr-defined]

    in_arena(server, test)


# ---------------------------------------------------------------- who lets go


@pytest.mark.slow
def test_who_lets_go_is_rid_of_everything(server: etcd_server.EtcdCluster) -> None:
    def threads() -> list[str]:
        return [t.name for t in threading.enumerate() if t.name.startswith("resilient-etcd")]

    async def test(arena: EtcdArena) -> None:
        agent, other = arena.new(), arena.new()
        lease, held = await agent.register("n0", 1), await other.register("n1", 1)
        await other.campaign(held)
        stream = await following(agent, lease)
        waiting = asyncio.ensure_future(agent.campaign(lease))
        reading = asyncio.ensure_future(take(stream, 1000))
        stuck = [asyncio.ensure_future(agent.report(lease, [(n, READY)])) for n in range(1, 50)]
        await asyncio.sleep(0)
        ending = asyncio.gather(agent.close(), waiting, reading, *stuck, return_exceptions=True)
        closed, *ended = await wait_for(ending, 2)
        assert closed is None
        for error in ended[:2]:
            assert isinstance(error, RendezvousTimeout), error
        assert all(error is None or isinstance(error, RendezvousTimeout) for error in ended)
        await other.close()

    def wait_no_thread() -> None:
        wait_until(lambda: not threads(), "no thread is left", threads, SOON_S)

    wait_no_thread()  # of the tests before
    in_arena(server, test)
    wait_no_thread()
