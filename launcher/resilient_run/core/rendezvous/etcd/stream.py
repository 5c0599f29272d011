"""Turns the keys and events of etcd into the stream of changes of a rendezvous.

The changes have the order of etcd's revisions. Reading a watch blocks, so this happens in a thread.
The events are turned into changes in the event loop of the agent.

A value that is invalid or does not fit its key is ignored with a warning. So a program that writes
to these keys by mistake does not end the job.
"""

import asyncio
import threading
import time
import warnings
from collections.abc import AsyncGenerator, Iterable, Sequence
from dataclasses import dataclass, field

from resilient.core.protocol.wire import WireError
from resilient.errors import RendezvousTimeout
from resilient_run.core.rendezvous import (
    Change,
    Closed,
    LeaderChanged,
    NodeGone,
    Ordered,
    Published,
    Reported,
    codec,
)
from resilient_run.core.rendezvous.etcd import client as etcd
from resilient_run.core.rendezvous.etcd.keys import GoneValue, Keys, LeaderValue, arrival, decoded

CLOSED = "this agent has closed its connection to the rendezvous"
_RECORDS = {"plan": Published, "orders": Ordered, "closed": Closed}

FLOOD_REVISIONS, FLOOD_S, FLOOD_PAUSE_S = 100, 0.5, 0.1
"""A watch that gets this many revisions within this time is closed for the time of the pause."""

Events = tuple[etcd.WatchEvent, ...]


async def events_of(watch: etcd.Watch) -> AsyncGenerator[Events]:
    """Yield the events of a watch, which is read in a thread.

    Raises:
        RendezvousTimeout: the client was closed.
        The errors of `Watch`.
    """
    loop = asyncio.get_running_loop()
    queue: asyncio.Queue[Events | Exception | None] = asyncio.Queue()

    def hand_over(item: Events | Exception | None) -> None:
        try:
            loop.call_soon_threadsafe(queue.put_nowait, item)
        except RuntimeError:  # the loop has ended
            watch.cancel()

    def read() -> None:
        try:
            for events in watch:
                hand_over(events)
        except Exception as error:
            hand_over(error)
        else:
            hand_over(None)

    threading.Thread(target=read, name="resilient-etcd-watch", daemon=True).start()
    try:
        while True:
            item = await queue.get()
            if item is None:
                raise RendezvousTimeout(CLOSED)
            if isinstance(item, Exception):
                raise item
            yield item
    finally:
        watch.cancel()


async def events_in_bulk(
    client: etcd.EtcdClient, key: bytes, range_end: bytes, revision: int
) -> AsyncGenerator[Events]:
    """Yield the events of a range after this revision, like `events_of`.

    etcd sends a message for each revision, and a message costs much more processor time than its
    events. But a watch that begins in the past gets up to a thousand revisions in one message. So
    while many nodes write at once, the watch is closed again and again, and begins where it ended.
    """
    while True:
        batches = events_of(client.watch(key, range_end=range_end, start_revision=revision + 1))
        since_s, num_revisions = time.monotonic(), 0
        try:
            while num_revisions < FLOOD_REVISIONS:
                batch = await anext(batches)
                if time.monotonic() > since_s + FLOOD_S:
                    since_s, num_revisions = time.monotonic(), 0
                num_revisions += len({event.mod_revision for event in batch})
                revision = batch[-1].mod_revision
                yield batch
        finally:
            await batches.aclose()
        await asyncio.sleep(FLOOD_PAUSE_S)


@dataclass
class ChangeStream:
    """The stream of changes for one watcher. Call `begin` once, and then `take_in`.

    Attributes:
        job_is_gone: the job is no longer in etcd. No changes follow.
    """

    keys: Keys
    job_is_gone: bool = False
    _nodes: dict[str, int] = field(default_factory=dict)
    _newest: dict[tuple[str, int], int] = field(default_factory=dict)
    # The last incarnation of each node that is known to be dead.
    _gone: dict[str, int] = field(default_factory=dict)
    _term: int = 0

    def begin(self, kvs: Iterable[etcd.KeyValue]) -> list[Change]:
        """Return everything that is there now, in the order that `Rendezvous.watch` describes."""
        places = ("gone", "nodes", "leader", "plan", "orders", "reports", "closed")
        kvs = [kv for kv in kvs if self._kind(kv.key) in places]
        kvs.sort(key=lambda kv: (places.index(self._kind(kv.key)), kv.key))
        changes = [change for kv in kvs for change in self._put(kv)]
        planned = {
            item
            for change in changes
            if isinstance(change, Published)
            for item in change.incarnations.items()
        }
        gone = [NodeGone(*item, certain=True) for item in self._gone.items() if item in planned]
        return [*gone, *changes]

    def take_in(self, events: Sequence[etcd.WatchEvent]) -> list[Change]:
        """Return the changes of these events, in order.

        The end of a lease deletes several keys at once. The change of the node comes first.
        """
        gone, nodes = self.keys.gone(""), self.keys.nodes

        def place(event: etcd.WatchEvent) -> tuple[int, bool, bool]:
            key = event.key
            return event.mod_revision, not key.startswith(gone), not key.startswith(nodes)

        changes: list[Change] = []
        last_revision = None
        for event in sorted(events, key=place):
            if last_revision is not None and event.mod_revision > last_revision:
                break
            if event.key == self.keys.job:
                self.job_is_gone, last_revision = True, event.mod_revision
            elif event.value is None:
                changes += self._deleted(event)
            else:
                kv = etcd.KeyValue(
                    event.key, event.value, event.create_revision, event.mod_revision, 0, 0
                )
                changes += self._put(kv)
        return changes

    def _kind(self, key: bytes) -> str:
        kind, *rest = key[len(self.keys.root) :].decode(errors="replace").split("/")
        return "advice" if kind == "reports" and rest[2:] == ["advice"] else kind

    def _put(self, kv: etcd.KeyValue) -> list[Change]:
        try:
            return self._read(kv)
        except (WireError, ValueError, LookupError) as error:
            # The value is from another program or another release. It must not end the job.
            warnings.warn(f"the key {kv.key!r} in etcd is ignored: {error}", stacklevel=2)
            return []

    def _read(self, kv: etcd.KeyValue) -> list[Change]:
        _, *rest = kv.key[len(self.keys.root) :].decode().split("/")
        match kind := self._kind(kv.key):
            case "nodes":
                (node,) = rest
                arrived = arrival(node, kv)
                self._nodes[node] = arrived.incarnation
                return [arrived]
            case "gone":
                self._gone[rest[0]] = decoded(kv.value, GoneValue).certain
            case "leader":
                leader = decoded(kv.value, LeaderValue)
                self._term = kv.mod_revision
                if self._nodes.get(leader.node) == leader.incarnation:
                    return [LeaderChanged(leader.node, kv.mod_revision)]
            case "plan" | "orders" | "closed":
                record = codec.decode(kv.value)
                if not isinstance(record, _RECORDS[kind]):
                    raise WireError(f"a {type(record).__name__}")
                return [record]
            case "reports":
                return self._reports(rest[0], int(rest[1]), kv.value)
            case "advice":
                ((_, event),) = codec.decode_reports(kv.value)
                return [Reported(rest[0], int(rest[1]), 0, event)]
        return []

    def _reports(self, node: str, incarnation: int, value: bytes) -> list[Change]:
        if self._nodes.get(node) != incarnation:  # the node is being removed
            return []
        key = (node, incarnation)
        changes: list[Change] = []
        for number, event in codec.decode_reports(value):
            if number > self._newest.get(key, 0):
                self._newest[key] = number
                changes.append(Reported(node, incarnation, number, event))
        return changes

    def _deleted(self, event: etcd.WatchEvent) -> list[Change]:
        if event.key.startswith(self.keys.nodes):
            node = event.key[len(self.keys.nodes) :].decode(errors="replace")
            incarnation = self._nodes.pop(node, None)
            if incarnation is not None:
                self._newest.pop((node, incarnation), None)
                return [NodeGone(node, incarnation, self._gone.get(node) == incarnation)]
        elif event.key == self.keys.leader and self._term:
            return [LeaderChanged(None, self._term)]
        return []
