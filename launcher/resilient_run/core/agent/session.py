"""The session of one node in the rendezvous: its lease, its reports, and the stream of changes.

`node.step` decides what this node does, and `RendezvousSession` carries out the decisions. Each
request to the rendezvous is an asyncio task, and each answer becomes an event for `node.step`.

`RendezvousSession` itself repeats a failed request to renew the lease, to campaign for the
leadership or to follow the changes. `node.step` decides whether to register again, and whether to
send reports again.

This node counts the duration of its lease from the moment when it sends the request, and not from
the answer. So the node never relies on a lease that has already expired for the other nodes.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Plan
from resilient.errors import ConfigError, RendezvousClosed, RendezvousError
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.contacts import Contacts
from resilient_run.core.decisions.cluster.log import Closed, NodeArrived, Published
from resilient_run.core.decisions.cluster.parts import NodeChange
from resilient_run.core.rendezvous import (
    DEFAULT_TIMEOUT_S,
    Compacted,
    JobDone,
    Lease,
    LeaseLost,
    NameTaken,
    StoreLost,
)

if TYPE_CHECKING:
    from resilient_run.core.rendezvous.interface import Rendezvous

RETRY_S = 0.5
RENEW_S = 1.0
REPORT_TIMEOUT_S = 1.0
LEAVE_TIMEOUT_S = 2.0


@dataclass(frozen=True)
class Presence:
    """Description of this node for the other nodes.

    Attributes:
        address: "host:port" at which the other agents can reach this one; "" if there are none.
        identity: see Rendezvous.register.
        role: the role of its workers (`--role`).
    """

    node: str
    num_slots: int
    address: str = ""
    identity: str = ""
    role: str = ""


class RendezvousSession:
    """The session of this node, from the first attempt to register until it leaves.

    Args:
        feed: takes the events for `node.step`.
        fail: takes an error that ends the job on this node.
        say: prints one line for the user.
        is_dead: takes the identity of a process, and returns whether it has ended. See
            names.is_dead.
        reaches: takes the name and the address of a node, and returns whether its agent answers.
        changed: is called when `contacts` may have changed.

    Attributes:
        contacts: the other nodes that this one knows now.
        whole_plan: the plan that `look_around` has read last.
    """

    def __init__(
        self,
        rendezvous: Rendezvous,
        presence: Presence,
        *,
        feed: Callable[[nm.NodeEvent], None],
        fail: Callable[[Exception], None],
        say: Callable[[str], None],
        is_dead: Callable[[str], bool] = lambda identity: False,
        reaches: Callable[[str, str], Awaitable[bool]],
        changed: Callable[[], None] = lambda: None,
    ) -> None:
        self.rendezvous = rendezvous
        self.presence = presence
        self.lease: Lease | None = None
        self.contacts = Contacts()
        self.whole_plan: Plan | None = None
        self._renews = True
        self._feed, self._fail, self._say = feed, fail, say
        self._is_dead, self._reaches, self._changed = is_dead, reaches, changed
        self._tasks: set[asyncio.Task[None]] = set()
        self._campaigning: Lease | None = None
        # Changes that arrive before this node has registered.
        self._early_changes: list[NodeChange] | None = []
        self._has_logged_standby = False
        self._is_over = False

    # ------------------------------------------------------------ start and end

    def start(self) -> None:
        """Start to follow the stream of changes."""
        self._spawn(self._follow())

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None and not self._is_over:
            self._fail(error if isinstance(error, Exception) else RuntimeError(str(error)))

    async def end(self, *, certain: bool) -> None:
        """Leave the job and close the rendezvous.

        certain: all workers of this node have ended.
        """
        self._is_over = True
        for task in list(self._tasks):
            task.cancel()
        if self.lease is not None:
            try:
                await self.rendezvous.leave(self.lease, certain=certain, timeout_s=LEAVE_TIMEOUT_S)
            except RendezvousError:
                pass  # the lease will expire, which has the same effect
        await self.rendezvous.close()

    # ------------------------------------------------------------ presence

    def probe_leader(self) -> None:
        """Feed `LeaderProbed` when it is known whether the agent of the leader answers."""
        self.lease = None  # a former lease has ended, and must not be renewed any more
        self._spawn(self._probe_leader())

    async def _probe_leader(self) -> None:
        leader = self.contacts.nodes.get(self.contacts.leader or "")
        if leader is None or not leader.address or leader.node == self.presence.node:
            self._feed(nm.LeaderProbed())
        else:
            answers = await self._reaches(leader.node, leader.address)
            self._feed(nm.LeaderProbed("" if answers else leader.node))

    def register(self, evict: int | None) -> None:
        """Request a new lease once, and feed the answer."""
        self._spawn(self._register(evict))

    async def _register(self, evict: int | None) -> None:
        presence, sent_s = self.presence, time.monotonic()
        try:
            lease = await self.rendezvous.register(
                presence.node,
                presence.num_slots,
                address=presence.address,
                identity=presence.identity,
                role=presence.role,
                evict=evict,
            )
        except NameTaken as error:
            is_dead = self._is_dead(error.identity)
            self._feed(nm.NameRefused(str(error), error.incarnation, is_dead))
            return
        except RendezvousError as error:
            self._failed(error, answers_register=True)
            return
        self.lease, self._renews = lease, True
        if lease.ttl_s is None:
            self._feed(nm.Registered(lease.incarnation, None))
        else:
            self._feed(nm.Registered(lease.incarnation, sent_s + lease.ttl_s))
            self._spawn(self._renew(lease, lease.ttl_s))
        early, self._early_changes = self._early_changes or [], None
        for change in early:
            self._feed(nm.Changed(change))

    def _failed(self, error: RendezvousError, *, answers_register: bool) -> None:
        """Feed the error, or raise it if the job cannot continue."""
        if isinstance(error, StoreLost):
            raise error
        is_mistake, is_done = isinstance(error, ConfigError), isinstance(error, JobDone)
        self._feed(nm.RendezvousFailed(str(error), is_mistake, answers_register, is_done))

    async def _renew(self, lease: Lease, ttl_s: float) -> None:
        while self.lease is lease and self._renews:
            sent_s = time.monotonic()
            try:
                await self.rendezvous.keep_alive(lease, timeout_s=min(DEFAULT_TIMEOUT_S, ttl_s))
            except LeaseLost:
                if self.lease is lease:
                    self._feed(nm.LeaseEnded())
                return
            except RendezvousClosed:
                return
            except StoreLost:
                raise
            except RendezvousError:
                # Try again. If no renewal succeeds, the lease ends, which `node.step` notices by
                # its clock.
                pass
            else:
                if self.lease is lease:
                    self._feed(nm.Renewed(sent_s + ttl_s))
            late_s = time.monotonic() - sent_s
            await asyncio.sleep(max(0.0, min(RENEW_S, ttl_s / 5) - late_s))

    # ------------------------------------------------------------ leadership, reports

    def abstain(self) -> None:
        """Stop renewing the lease."""
        self._renews = False

    def campaign(self) -> None:
        """Campaign until this node is elected or its lease has ended. Then feed `Elected`."""
        lease = self.lease
        if lease is not None and self._campaigning is not lease:
            self._campaigning = lease
            self._spawn(self._campaign(lease))

    async def _campaign(self, lease: Lease) -> None:
        while self.lease is lease:
            try:
                term = await self.rendezvous.campaign(lease)
            except LeaseLost, RendezvousClosed:
                return  # `_renew` and `_follow` report this
            except StoreLost:
                raise
            except RendezvousError:
                await asyncio.sleep(RETRY_S)
                continue
            if self._campaigning is lease:
                self._campaigning = None
            if self.lease is lease:
                self._feed(nm.Elected(term))
            return

    def resign(self, term: int) -> None:
        """Give up the leadership. If this fails, the leadership ends with the lease."""
        if self.lease is not None:
            self._do_best_effort(self.rendezvous.resign(self.lease, term))

    def report(self, reports: tuple[tuple[int, ev.Event], ...]) -> None:
        """Send reports, and feed `ReportsStored` when the rendezvous has stored them. If this event
        does not come, `node.step` sends the reports again."""
        if self.lease is not None:
            self._spawn(self._report(self.lease, reports))

    async def _report(self, lease: Lease, reports: tuple[tuple[int, ev.Event], ...]) -> None:
        try:
            await self.rendezvous.report(lease, reports, timeout_s=REPORT_TIMEOUT_S)
        except RendezvousError:
            return
        if self.lease is lease:
            self._feed(nm.ReportsStored(reports[-1][0]))

    def advise(self, event: ev.Event) -> None:
        """Send an event to the other nodes once, without storing it."""
        if self.lease is not None:
            self._do_best_effort(self.rendezvous.advise(self.lease, event))

    def forget(self, up_to: int) -> None:
        """Delete the stored reports of this node, up to the one with this number."""
        if self.lease is not None:
            self._do_best_effort(self.rendezvous.forget(self.lease, up_to))

    def expel(self, other: NodeArrived, term: int | None) -> None:
        """End the lease of another node. The arguments are those of `nm.Expel`."""
        if self.lease is not None:
            self._do_best_effort(
                self.rendezvous.expel(
                    self.lease, term, other.node, other.incarnation, certain=term is None
                )
            )

    def _do_best_effort(self, call: Coroutine[Any, Any, None]) -> None:
        async def attempt() -> None:
            try:
                await call
            except RendezvousError:
                pass

        self._spawn(attempt())

    # ------------------------------------------------------------ the stream of changes

    async def _follow(self) -> None:
        while True:
            try:
                async for change in self.rendezvous.watch_node(self.presence.node):
                    self.contacts.follow(change)
                    self._say_if_standby()
                    self._changed()
                    if self._early_changes is None:
                        self._feed(nm.Changed(change))
                    elif isinstance(change, Closed):
                        # This node was not part of the job that has ended.
                        raise RendezvousClosed("the previous job with this id is just ending")
                    else:
                        self._early_changes.append(change)
                return  # the job has ended
            except Compacted as error:
                # This node has missed changes, so it must register again. It does not give up its
                # old lease, because its workers may still train, and the lease shows this to the
                # other nodes.
                self._say(str(error))
                if self._early_changes is None:
                    self._feed(nm.LeaseEnded())
            except RendezvousError as error:
                self._failed(error, answers_register=False)
                await asyncio.sleep(RETRY_S)
            # The next watch begins with everything that is there, and does not say what has gone.
            self.contacts, self.whole_plan = Contacts(), None
            self._changed()
            if self._early_changes is not None:
                self._early_changes = []

    async def look_around(self) -> bool:
        """Read all nodes into `contacts`, and the plan into `whole_plan`; see `Rendezvous.look`.

        Returns:
            Whether the rendezvous has answered.
        """
        contacts, known = self.contacts, list(self.contacts.nodes.values())
        try:
            there = await self.rendezvous.look()
        except RendezvousError:
            return False
        if contacts is not self.contacts:  # the stream has begun again
            return False
        contacts.correct(known, (change for change in there if isinstance(change, NodeArrived)))
        plans = (change.plan for change in there if isinstance(change, Published))
        self.whole_plan = next(plans, None)
        return True

    def _say_if_standby(self) -> None:
        """Tell the user once if this node has no rank in the plan. Otherwise its agent would print
        nothing."""
        plan = self.contacts.plan
        if plan is not None and plan.own is None and not self._has_logged_standby:
            self._has_logged_standby = True
            self._say("the job runs on other nodes: this node waits until it gets ranks")
