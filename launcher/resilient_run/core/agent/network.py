"""Connects this agent to the rendezvous and to the other agents of the job.

The rendezvous says which nodes exist. A job on one node has it in memory, and opens no port.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import TYPE_CHECKING, NamedTuple

from resilient.core import on_demand
from resilient.core.protocol.model import Plan
from resilient_run.core.agent import backends
from resilient_run.core.agent.pump import EventPump
from resilient_run.core.agent.service import AgentService, Handlers
from resilient_run.core.agent.session import Presence, RendezvousSession
from resilient_run.core.agent_options import AgentOptions
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.contacts import Contacts
from resilient_run.core.workers.pool import WorkerPool

if TYPE_CHECKING:
    from resilient_run.core.agent.peer_links import PeerLinks
    from resilient_run.core.network import names
    from resilient_run.core.network.peers import Connection
else:
    names = on_demand.module("resilient_run.core.network.names")

TELL_DEAD_AFTER_S = 0.25


class OtherAgents(NamedTuple):
    """The way to the other agents of the job, for a service that fetches files from them.

    Attributes:
        nodes: returns the nodes that this one knows. Some of them may have left before it came.
        look_around: lets it know exactly the registered nodes. It returns whether that has worked.
        ask: takes a node and a topic, and returns the result of its `answer`, or None.
        key: returns the key of the job.
        are_trusted: this key depends on a secret of the user. The secret that a job keeps in etcd
            does not count, because a client cannot know who else may read it.
    """

    nodes: Callable[[], Collection[str]]
    look_around: Callable[[], Awaitable[bool]]
    ask: Callable[[str, str], Awaitable[bytes | None]]
    key: Callable[[], bytes]
    are_trusted: bool


class JobNetwork:
    """All connections of one agent.

    Args:
        say: prints one line for the user.
        fail: takes an error that ends this node.

    Attributes:
        session: this node in the rendezvous. None before `join`.
        links: the connections to the other agents. None before `join`, and in a job on one node.
    """

    def __init__(
        self,
        options: AgentOptions,
        pump: EventPump,
        pool: WorkerPool,
        services: Sequence[AgentService],
        *,
        say: Callable[[str], None],
        fail: Callable[[Exception], None],
    ) -> None:
        self._options, self._pump, self._pool, self._services = options, pump, pool, services
        self._say, self._fail = say, fail
        self.session: RendezvousSession | None = None
        self.links: PeerLinks | None = None

    async def join(self) -> nm.Opened:
        """Open the rendezvous, and return the event that says so."""
        options = self._options
        if options.rendezvous.has_peers:
            from resilient_run.core.agent.peer_links import PeerLinks

            self.links = PeerLinks(
                options,
                self._pump,
                self._pool,
                {key: answer for one in self._services for key, answer in one.questions().items()},
                contacts=lambda: self.contacts,
                secret=lambda: self.session.rendezvous.secret if self.session else None,
                say=self._say,
            )
        address = await self.links.listen(options.host) if self.links else ""
        rendezvous, serves = await backends.open_rendezvous(options.rendezvous, self._say)
        identity = names.identity() if self.links else ""
        self.session = RendezvousSession(
            rendezvous,
            Presence(
                options.node, options.num_slots, address, identity=identity, role=options.role
            ),
            feed=self._pump.feed,
            fail=self._fail,
            say=self._say,
            is_dead=lambda identity: names.is_dead(identity),
            reaches=self._reaches,
            changed=self._on_nodes_changed,
        )
        self.session.start()
        return nm.Opened(serves)

    async def leave(self, *, are_workers_gone: bool) -> None:
        """Tell the other nodes that this one has left."""
        if self.session is not None:
            await self.session.end(certain=are_workers_gone)
        if self.links is not None:
            self.links.close()  # last: for the other nodes, this is the end of the agent

    def effects(self) -> Handlers:
        """Return the functions for the effects that need the rendezvous. Call this after `join`."""
        session = self.session
        assert session is not None
        return {
            nm.ProbeLeader: lambda _: session.probe_leader(),
            nm.Register: lambda effect: session.register(effect.evict),
            nm.Abstain: lambda _: session.abstain(),
            nm.Expel: self._expel,
            nm.Campaign: lambda _: session.campaign(),
            nm.SendReports: lambda effect: session.report(effect.reports),
            nm.Advise: lambda effect: session.advise(effect.event),
            nm.Forget: lambda effect: session.forget(effect.up_to),
        }

    def _expel(self, effect: nm.Expel) -> None:
        assert self.session is not None
        self.session.expel(effect.peer, effect.term)
        if effect.term is None:
            # The job may have ended, and this agent learns it a moment later. Then no message is
            # due.
            loop = asyncio.get_running_loop()
            loop.call_later(TELL_DEAD_AFTER_S, self._tell_dead, effect.peer.node)

    def _tell_dead(self, name: str) -> None:
        if not self._pump.is_done:
            self._say(f"node {name}: its agent is gone")

    # ------------------------------------------------------------ what the rendezvous knows

    @property
    def contacts(self) -> Contacts:
        """The nodes that this one knows. In a large job, these are only a few."""
        return self.session.contacts if self.session is not None else Contacts()

    async def look_around(self) -> bool:
        """Learn of all registered nodes, and return whether this has worked."""
        return self.session is not None and await self.session.look_around()

    async def whole_plan(self) -> Plan | None:
        """Return the newest published plan. It is read once, and only if somebody asks for it."""
        if (own := self._pump.state.plans.published) is None or (session := self.session) is None:
            return None
        if session.whole_plan is None or session.whole_plan.generation < own.generation:
            await session.look_around()
        whole = session.whole_plan
        return whole if whole is not None and whole.generation >= own.generation else None

    def _on_nodes_changed(self) -> None:
        for service in self._services:
            service.on_nodes_changed()
        if self.links is not None and not self._pump.is_done:
            self.links.neighbours.note_change()

    # ------------------------------------------------------------ other agents

    async def ask[T](
        self,
        name: str,
        question: str,
        kind: type[T],
        timeout_s: float,
        max_bytes: int | None = None,
    ) -> T | None:
        """Return the answer of a known node, or None if it gives none of this kind in time."""
        return (
            await self.links.ask(name, question, kind, timeout_s, max_bytes) if self.links else None
        )

    def other_agents(self, question: str, timeout_s: float, max_bytes: int) -> OtherAgents:
        """Return the way to the others for one question, whose topics are answered with bytes."""

        async def ask(name: str, topic: str) -> bytes | None:
            return await self.ask(name, f"{question}:{topic}", bytes, timeout_s, max_bytes)

        are_trusted = bool(self._options.rendezvous.secret)
        return OtherAgents(
            lambda: self.contacts.nodes, self.look_around, ask, self._key, are_trusted
        )

    async def connect_to_next_node(self, rank: int | None) -> Connection | None:
        """Open a connection to the next node of the ring. rank: see `AgentHello`."""
        return await self.links.connect_to_next_node(rank) if self.links else None

    def stop_pings(self) -> None:
        if self.links is not None:
            self.links.neighbours.close()

    async def _reaches(self, node: str, address: str) -> bool:
        return self.links is not None and await self.links.reaches(node, address)

    def _key(self) -> bytes:
        return self.links.key() if self.links else b""
