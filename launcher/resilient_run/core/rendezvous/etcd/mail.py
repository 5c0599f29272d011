"""Brings the part of each record to its node, although a watch of etcd cannot choose its keys.

The leader first writes the parts under a key for each node, in as many transactions as etcd needs.
Nobody watches these keys. Then one transaction writes the record and its short *header*. All nodes
watch the headers, and each reads its own part as it was at the revision of the header. So a record
still happens at one revision, for all nodes or for none. If the parts are small, the header has
them, and nobody needs to read any more.
"""

import asyncio
import warnings
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing

import msgspec

from resilient.core.protocol.wire import WireError
from resilient_run.core.decisions.cluster.parts import OrderPart, Parts, PlanPart
from resilient_run.core.rendezvous import (
    Closed,
    LeaderChanged,
    NodeChange,
    NodeGone,
    codec,
)
from resilient_run.core.rendezvous.etcd import client as etcd
from resilient_run.core.rendezvous.etcd.keys import (
    GoneValue,
    Keys,
    LeaderValue,
    arrival,
    decoded,
    encoded,
)
from resilient_run.core.rendezvous.etcd.stream import Events, events_in_bulk, events_of

MAX_INLINE_BYTES = 2000
"""Parts of at most this size in all travel in the header."""
MAX_PUTS, MAX_BYTES = 120, 1_000_000  # in a transaction; etcd accepts 128 operations and 1.5 MiB
OTHER = ""
"""The name under which `Parts.other` travels. No node can have it."""

Read = Callable[[bytes, int], Awaitable[etcd.Ranged]]
"""Returns a key as it was at a revision, or as it is now for the revision 0."""


class MailHeader(msgspec.Struct, frozen=True, array_like=True):
    """The news of a record.

    Attributes:
        parts: the encoded part of each node, or of OTHER. None if the parts have their own keys.
    """

    parts: dict[str, bytes] | None


def pack(keys: Keys, key: bytes, parts: Parts, lease: int) -> list[list[etcd.Op]]:
    """Return the operations of each transaction. The last one writes the header under this key."""
    every = {**parts.own, OTHER: parts.other}
    values = {node: codec.encode(part) for node, part in every.items() if part is not None}
    if sum(map(len, values.values())) <= MAX_INLINE_BYTES:
        return [[etcd.Put(key, encoded(MailHeader(values)), lease)]]
    batches: list[list[etcd.Op]] = []
    room = -1
    for node, value in values.items():
        put = etcd.Put(keys.share(key, node), value, lease)
        if (size := len(put.key) + len(value)) > room or len(batches[-1]) == MAX_PUTS:
            batches.append([])
            room = MAX_BYTES
        batches[-1].append(put)
        room -= size
    return [*batches, [etcd.Put(key, encoded(MailHeader(None)), lease)]]


def deletions(keys: Keys, first: bytes, end: bytes) -> list[etcd.Op]:
    """Return the operations that delete the headers from `first` to before `end`, and all parts in
    between. These include the parts of records that a lost leader has never finished."""
    shares = (keys.share(header, "")[:-1] for header in (first, end))
    return [etcd.Delete(first, end), etcd.Delete(*shares)]


async def events_for_nodes(
    client: etcd.EtcdClient, keys: Keys, revision: int, read: Read
) -> AsyncGenerator[Events]:
    """Yield the events after this revision that every node needs.

    The end of a lease only deletes keys. So it needs a second watch, which leaves out the arrivals
    of the nodes. The events of the two watches have no order among each other.
    """
    queue: asyncio.Queue[Events | Exception] = asyncio.Queue()

    async def hand_over(batches: AsyncGenerator[Events]) -> None:
        try:
            async with aclosing(batches):
                async for batch in batches:
                    queue.put_nowait(batch)
        except Exception as error:
            queue.put_nowait(error)

    sources = (
        events_in_bulk(client, keys.root, keys.nodes, revision),
        _departures(client, keys, revision, read),
    )
    tasks = [asyncio.ensure_future(hand_over(source)) for source in sources]
    try:
        while not isinstance(news := await queue.get(), Exception):
            yield news
        raise news
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _departures(
    client: etcd.EtcdClient, keys: Keys, revision: int, read: Read
) -> AsyncGenerator[Events]:
    while True:
        end, start = keys.nodes_end, revision + 1
        watch = client.watch(keys.nodes, range_end=end, start_revision=start, puts=False)
        try:
            async with aclosing(events_of(watch)) as batches:
                async for batch in batches:
                    yield batch
        except etcd.EtcdCompacted:
            # This watch may have had no event for days, so any new connection finds it too old.
            # The other watch knows whether the node has really missed something.
            revision = (await read(keys.job, 0)).revision


class NodeStream:
    """The stream of one node. Call `begin` once, and then `take_in` for each event."""

    def __init__(self, keys: Keys, node: str, read: Read) -> None:
        self._keys, self._node, self._read = keys, node, read
        self._gone: dict[str, int] = {}  # both watches tell of a node that was removed
        self._term = 0

    async def begin(self, there: etcd.Ranged) -> list[NodeChange]:
        """Return everything that is there now, in the order of `Rendezvous.watch_node`."""
        keys = self._keys
        places = keys.leader, keys.mail + b"plan/", keys.mail + b"orders/", keys.closed
        changes: list[NodeChange] = []
        for kv in (kv for place in places for kv in there.kvs if kv.key.startswith(place)):
            event = etcd.WatchEvent(kv.key, kv.value, kv.mod_revision, kv.create_revision)
            changes += await self.take_in(event, there.revision)
        return changes

    async def take_in(self, event: etcd.WatchEvent, revision: int) -> Iterable[NodeChange]:
        """Return the changes of an event. Further keys are read at this revision."""
        try:
            if event.value is None:
                return self._deleted(event)
            return await self._put(event.key, event.value, event.mod_revision, revision)
        except (WireError, UnicodeDecodeError) as error:
            # The value is from another program or another release. It must not end the job.
            warnings.warn(f"the key {event.key!r} in etcd is ignored: {error}", stacklevel=2)
            return ()

    async def _put(
        self, key: bytes, value: bytes, modified: int, revision: int
    ) -> Iterable[NodeChange]:
        keys = self._keys
        if key.startswith(keys.mail):
            header = decoded(value, MailHeader)
            try:
                return await self._own_part(key, header, revision)
            except etcd.EtcdCompacted:
                # The parts do not change, and are deleted only together with their header.
                part = await self._own_part(key, header, 0)
                if [kv.mod_revision for kv in (await self._read(key, 0)).kvs] != [modified]:
                    raise
                return part
        if key.startswith(gone := keys.gone("")):
            return self._left(key[len(gone) :].decode(), decoded(value, GoneValue).incarnation)
        if key == keys.leader:
            leader, self._term = decoded(value, LeaderValue), modified
            for kv in (await self._read(keys.node(leader.node), revision)).kvs:
                if kv.create_revision == leader.incarnation:
                    return arrival(leader.node, kv), LeaderChanged(leader.node, modified)
        elif key == keys.closed:
            return [_checked(codec.decode_node_change(value), Closed)]
        return ()

    async def _own_part(
        self, key: bytes, header: MailHeader, revision: int
    ) -> Iterable[NodeChange]:
        for name in (self._node, OTHER):
            if header.parts is not None:
                data = header.parts.get(name)
            else:
                found = (await self._read(self._keys.share(key, name), revision)).kvs
                data = found[0].value if found else None
            if data is not None:
                return [_checked(codec.decode_node_change(data), PlanPart, OrderPart)]
        return ()

    def _deleted(self, event: etcd.WatchEvent) -> Iterable[NodeChange]:
        if event.key.startswith(nodes := self._keys.nodes):
            return self._left(event.key[len(nodes) :].decode(), event.create_revision)
        is_leader = event.key == self._keys.leader and self._term
        return [LeaderChanged(None, self._term)] if is_leader else ()

    def _left(self, node: str, incarnation: int) -> Iterable[NodeChange]:
        if incarnation <= self._gone.get(node, 0):
            return ()
        self._gone[node] = incarnation
        return [NodeGone(node, incarnation)]


def _checked(change: NodeChange, *kinds: type[NodeChange]) -> NodeChange:
    if not isinstance(change, kinds):
        raise WireError(f"a {type(change).__name__}")
    return change
