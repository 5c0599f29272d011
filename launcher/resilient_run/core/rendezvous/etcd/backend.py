"""The rendezvous of several nodes in etcd.

Every write is one transaction, which checks that the job is still the same, that the lease of this
node is valid, and, if necessary, that this node is the leader. So a former leader, a node without a
lease, or a node whose etcd was restarted without data cannot write anything.

The changes have the order of etcd's revisions. The revision that has created the key of a node is
the incarnation of the node. The revision that has made a node the leader is the term.

This module has the parts that wait: threads, tasks and deadlines. keys.py describes the keys.
job.py finds the job, because several jobs can use the same id one after the other.
transactions.py has the writes, and stream.py turns events into changes. mail.py does both
for the parts of the records.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from resilient.core.protocol.events import Event
from resilient.errors import RendezvousTimeout
from resilient_run.core.decisions.cluster.leader import Record
from resilient_run.core.rendezvous import (
    DEFAULT_TIMEOUT_S,
    Change,
    Closed,
    JobSpec,
    LeaderChanged,
    Lease,
    NodeChange,
    NodeGone,
    NotLeader,
    StoreLost,
)
from resilient_run.core.rendezvous.etcd import client as etcd
from resilient_run.core.rendezvous.etcd.job import EtcdJob, JobWatch, deadline, left_s
from resilient_run.core.rendezvous.etcd.keys import Keys, NodeValue, check_name
from resilient_run.core.rendezvous.etcd.mail import NodeStream, events_for_nodes
from resilient_run.core.rendezvous.etcd.stream import (
    CLOSED,
    ChangeStream,
    events_in_bulk,
    events_of,
)
from resilient_run.core.rendezvous.etcd.transactions import RETRY_S, Transactions, lost
from resilient_run.core.rendezvous.tcp.handshake import job_key
from resilient_run.core.waits import within

RENEW_JOB_S = 60.0
NUM_THREADS = 8


@dataclass
class _Presence:
    """One lease of this node.

    Attributes:
        lost: is set when the lease has ended, or when this object is closed.
        newest: the number of the newest report that is known to be stored.
    """

    lease_id: int
    lost: asyncio.Event
    is_lost: bool = False
    newest: int = 0


class EtcdRendezvous:
    """Connects one node to the job with this id. Use it in one event loop only.

    Args:
        client: is closed together with this object.
        run_id: the id of the job: printable text without a slash.
        spec: see JobSpec. None: the options of the other nodes are accepted.
        ttl_s: the time that a lease of this node lasts without a renewal.
        secret: that of the user, or b"". It is added to the secret in etcd, and is never stored.
        prefix: the beginning of all keys of all jobs.
        remember_s: how long etcd remembers that the job has succeeded. With 0, the id is free
            as soon as the job has ended.

    Raises:
        ConfigError: the id cannot be used.
    """

    def __init__(
        self,
        client: etcd.EtcdClient,
        run_id: str,
        *,
        spec: JobSpec | None = None,
        ttl_s: int = 10,
        secret: bytes = b"",
        prefix: str = "/resilient",
        remember_s: int = 0,
    ) -> None:
        check_name("job", run_id)
        self.ttl_s = ttl_s
        self.run_id = run_id
        self._client = client
        self._keys = Keys(prefix, run_id)
        self._secret = secret
        if secret and spec is not None:  # a node with another secret could reach no other node
            spec = {**spec, "the checksum of the secret": job_key(secret, run_id, "spec").hex()[:6]}
        self._job = EtcdJob(client, self._keys, run_id, spec)
        self._transactions = Transactions(client, self._keys, self._job, remember_s)
        self._presences: dict[int, _Presence] = {}
        self._term = 0  # the term in which this node is the leader, or 0
        self._job_renewed_s = time.monotonic()
        self._tasks: set[asyncio.Future[None]] = set()
        self._pool = ThreadPoolExecutor(NUM_THREADS, thread_name_prefix="resilient-etcd")
        # A separate thread, so that a renewal never waits for other calls.
        self._renewals = ThreadPoolExecutor(1, thread_name_prefix="resilient-etcd-renew")
        self._is_over = False

    @property
    def secret(self) -> bytes:
        return self._job.secret + self._secret

    async def close(self) -> None:
        if not self._is_over:
            self._is_over = True
            for presence in self._presences.values():
                presence.lost.set()
            await asyncio.get_running_loop().run_in_executor(None, self._client.close)
            # The closed client answers the calls that still wait for a thread at once.
            self._pool.shutdown(wait=False)
            self._renewals.shutdown(wait=False)

    async def _run[T](
        self, function: Callable[..., T], *args: Any, pool: ThreadPoolExecutor | None = None
    ) -> T:
        """Call the function in a thread. The function itself keeps its deadline."""
        if self._is_over:
            raise RendezvousTimeout(CLOSED)
        return await asyncio.get_running_loop().run_in_executor(pool or self._pool, function, *args)

    def _run_in_background(self, work: Coroutine[Any, Any, None]) -> None:
        """Run the coroutine as a task whose result and errors are ignored."""

        def ended(task: asyncio.Future[None]) -> None:
            self._tasks.discard(task)
            if not task.cancelled():
                task.exception()

        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(ended)

    # ------------------------------------------------------------ presence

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
        check_name("node", node)
        about = NodeValue(num_slots, address, identity, role)
        incarnation, lease_id = await self._run(
            self._transactions.register, node, about, self.ttl_s, evict, deadline(timeout_s)
        )
        self._presences = {i: p for i, p in self._presences.items() if not p.is_lost}
        self._presences[incarnation] = _Presence(lease_id, asyncio.Event())
        return Lease(node, incarnation, self.ttl_s)

    async def keep_alive(self, lease: Lease, *, timeout_s: float = DEFAULT_TIMEOUT_S) -> None:
        lease_id = self._presence(lease).lease_id
        try:
            await self._run(
                lambda: self._client.keep_alive(lease_id, timeout_s=timeout_s), pool=self._renewals
            )
        except etcd.LeaseNotFound:
            self._lose(lease.incarnation)
            raise lost(lease) from None
        now_s = time.monotonic()
        if now_s - self._job_renewed_s >= RENEW_JOB_S and not self._is_over:
            self._job_renewed_s = now_s
            ticks = self._term > 0
            self._run_in_background(
                self._run(lambda: self._job.renew(ticks=ticks, timeout_s=DEFAULT_TIMEOUT_S))
            )

    async def leave(
        self, lease: Lease, *, certain: bool = True, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> None:
        presence = self._presences.get(lease.incarnation)
        if presence is not None:
            self._lose(lease.incarnation)
            await self._run(
                self._transactions.leave, lease, presence.lease_id, certain, deadline(timeout_s)
            )
            self._presences.pop(lease.incarnation, None)
            if all(presence.is_lost for presence in self._presences.values()):
                self._job.left()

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
        if term is None and not certain:
            raise NotLeader("only the leader may expel a node that may be alive")
        self._presence(lease)
        await self._run(
            self._transactions.expel, lease, term, node, incarnation, certain, deadline(timeout_s)
        )

    def _presence(self, lease: Lease) -> _Presence:
        presence = self._presences.get(lease.incarnation)
        if presence is None or presence.is_lost:
            raise lost(lease)
        return presence

    def _lose(self, incarnation: int) -> None:
        presence = self._presences.get(incarnation)
        if presence is not None:
            presence.is_lost = True
            presence.lost.set()

    # ------------------------------------------------------------ leadership

    async def campaign(self, lease: Lease, *, timeout_s: float | None = None) -> int:
        presence = self._presence(lease)
        deadline_s = None if timeout_s is None else deadline(timeout_s)
        attempt: asyncio.Future[tuple[int | None, int]] | None = None
        is_outcome_unknown = False  # an attempt without an answer may have been successful
        try:
            while True:
                attempt_s = DEFAULT_TIMEOUT_S if deadline_s is None else left_s(deadline_s)
                until_s = deadline(min(attempt_s, DEFAULT_TIMEOUT_S))
                attempt = asyncio.ensure_future(
                    self._run(self._transactions.try_to_lead, lease, presence.lease_id, until_s)
                )
                try:
                    # A cancellation must spare the attempt. `asyncio.shield` would log its later
                    # error, although `_give_up_leadership` handles it.
                    await asyncio.wait([attempt])
                    term, revision = attempt.result()
                except RendezvousTimeout as error:
                    is_outcome_unknown |= isinstance(error, etcd.OutcomeUnknown)
                    if self._is_over or (deadline_s is not None and left_s(deadline_s) <= 0.001):
                        raise
                    await self._wait_lost(presence, RETRY_S)
                else:
                    attempt, is_outcome_unknown = None, False
                    if term is not None:
                        self._term = term
                        return term
                    await self._wait_no_leader(lease, presence, revision, deadline_s)
                if presence.is_lost:
                    raise lost(lease)
        except BaseException:
            if attempt is not None:
                self._run_in_background(
                    self._give_up_leadership(lease, attempt, is_outcome_unknown)
                )
            raise

    async def _give_up_leadership(
        self,
        lease: Lease,
        attempt: asyncio.Future[tuple[int | None, int]],
        is_outcome_unknown: bool,
    ) -> None:
        """Give up the leadership if a cancelled campaign has won it.

        Args:
            attempt: the last attempt, which may still be running.
            is_outcome_unknown: an earlier attempt without an answer may have been successful.
        """
        try:
            term, _ = await attempt
            is_outcome_unknown = term is not None
        except etcd.OutcomeUnknown:
            is_outcome_unknown = True
        except RendezvousTimeout:
            pass
        while is_outcome_unknown and not self._is_over:
            try:
                return await self._run(
                    self._transactions.resign_other, lease, self._term, deadline(DEFAULT_TIMEOUT_S)
                )
            except RendezvousTimeout:
                await asyncio.sleep(RETRY_S)

    async def _wait_lost(self, presence: _Presence, duration_s: float) -> None:
        try:
            await within(duration_s, presence.lost.wait())
        except TimeoutError:
            pass

    async def _wait_no_leader(
        self, lease: Lease, presence: _Presence, revision: int, deadline_s: float | None
    ) -> None:
        """Wait until there is no leader, or until the caller should look again."""
        keys = self._keys
        own = keys.node(lease.node)

        async def changed() -> None:
            # The range contains the job, the leader and all nodes. Only deleted keys matter, so
            # the nodes that join cause no message to each node that waits here.
            watch = self._client.watch(
                keys.job, range_end=keys.nodes_end, start_revision=revision + 1, puts=False
            )
            batches = events_of(watch)
            try:
                async for batch in batches:
                    for event in batch:
                        if event.key == own:
                            self._lose(lease.incarnation)
                        if event.key in (keys.job, keys.leader, own):
                            return
            finally:
                await batches.aclose()

        tasks = [asyncio.ensure_future(changed()), asyncio.ensure_future(presence.lost.wait())]
        timeout_s = None if deadline_s is None else left_s(deadline_s)
        try:
            done, _ = await asyncio.wait(
                tasks, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED
            )
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        if presence.is_lost:
            return
        if self._is_over:
            raise RendezvousTimeout(CLOSED)
        if not done:
            raise RendezvousTimeout(f"{lease.node} was not elected in time")
        error = tasks[0].exception() if tasks[0] in done else None
        if isinstance(error, etcd.Unauthenticated | StoreLost):
            raise error
        if error is not None:
            await self._wait_lost(presence, RETRY_S)

    async def resign(
        self, lease: Lease, term: int, *, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> None:
        if self._term == term:
            self._term = 0
        await self._run(self._transactions.resign, lease, term, deadline(timeout_s))

    # ------------------------------------------------------------ reports and records

    async def report(
        self,
        lease: Lease,
        reports: Sequence[tuple[int, Event]],
        *,
        timeout_s: float = DEFAULT_TIMEOUT_S,
    ) -> None:
        presence = self._presence(lease)
        new = [report for report in reports if report[0] > presence.newest]
        if new:
            await self._run(
                self._transactions.report, lease, presence.lease_id, new, deadline(timeout_s)
            )
            presence.newest = max(presence.newest, new[-1][0])

    async def advise(
        self, lease: Lease, event: Event, *, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> None:
        lease_id = self._presence(lease).lease_id
        await self._run(self._transactions.advise, lease, lease_id, event, deadline(timeout_s))

    async def forget(
        self, lease: Lease, up_to: int, *, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> None:
        self._presence(lease)
        await self._run(self._transactions.forget, lease, up_to, deadline(timeout_s))

    async def write(
        self, lease: Lease, term: int, record: Record, *, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> None:
        await self._run(self._transactions.write, lease, term, record, deadline(timeout_s))

    # ------------------------------------------------------------ the stream

    async def watch(self) -> AsyncIterator[Change]:
        keys = self._keys
        job_watch, end = JobWatch(), keys.shares
        try:
            there = await self._run(self._job.follow, job_watch, end, deadline(DEFAULT_TIMEOUT_S))
            stream = ChangeStream(keys)
            for change in stream.begin(there.kvs):
                job_watch.is_over = isinstance(change, Closed)
                yield self._seen(change)
                if job_watch.is_over:
                    return
            batches = events_in_bulk(self._client, keys.root, end, there.revision)
            try:
                async for batch in batches:
                    for change in stream.take_in(batch):
                        job_watch.is_over = isinstance(change, Closed)
                        yield self._seen(change)
                        if job_watch.is_over:
                            return
                    if stream.job_is_gone:
                        raise self._job.gone()
            finally:
                await batches.aclose()
        finally:
            job_watch.is_over = True

    async def watch_node(self, node: str) -> AsyncIterator[NodeChange]:
        job_watch = JobWatch()
        try:
            async with aclosing(self._changes_of(node, job_watch)) as changes:
                async for change in changes:
                    job_watch.is_over = isinstance(change, Closed)
                    yield self._seen(change)
                    if job_watch.is_over:
                        return
        finally:
            job_watch.is_over = True

    async def _changes_of(self, node: str, job_watch: JobWatch) -> AsyncGenerator[NodeChange]:
        keys, until_s = self._keys, deadline(DEFAULT_TIMEOUT_S)
        there = await self._run(self._job.follow, job_watch, keys.nodes, until_s)
        stream = NodeStream(keys, node, self._read)
        for change in await stream.begin(there):
            yield change
        batches = events_for_nodes(self._client, keys, there.revision, self._read)
        async with aclosing(batches):
            async for batch in batches:
                for event in batch:
                    if event.key == keys.job:
                        raise self._job.gone()
                    for change in await stream.take_in(event, event.mod_revision):
                        yield change

    async def _read(self, key: bytes, revision: int) -> etcd.Ranged:
        """Read a key for a watch, which waits for etcd without a limit."""
        get = partial(self._client.get, key, revision=revision, timeout_s=DEFAULT_TIMEOUT_S)
        while True:
            with suppress(etcd.Unavailable):
                return await self._run(get)

    async def look(self, *, timeout_s: float = DEFAULT_TIMEOUT_S) -> list[Change]:
        def read(keys: Keys, until_s: float) -> list[Change]:
            there = self._job.follow(JobWatch(is_over=True), keys.reports, until_s)
            return ChangeStream(keys).begin(there.kvs)

        return await self._run(read, self._keys, deadline(timeout_s))

    def _seen[Seen: Change | NodeChange](self, change: Seen) -> Seen:
        match change:
            case Closed():
                self._job.has_closed(change)
            case NodeGone(_, incarnation):
                self._lose(incarnation)
            case LeaderChanged(_, term) if term > self._term:
                self._term = 0
        return change
