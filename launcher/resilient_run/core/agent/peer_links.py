"""The direct connections between the agents of a job.

They carry the pings, the questions of the services, and the state that goes to the next node.
"""

import os
from collections.abc import Awaitable, Callable, Mapping

from resilient_run.core.agent import next_node
from resilient_run.core.agent.pump import EventPump
from resilient_run.core.agent_options import AgentOptions
from resilient_run.core.decisions.cluster.contacts import Contacts
from resilient_run.core.network import addresses, peers
from resilient_run.core.network.neighbours import Neighbours
from resilient_run.core.rendezvous.tcp.handshake import job_key
from resilient_run.core.workers.pool import WorkerPool


class PeerLinks:
    """The port of this agent, and its connections to the ports of others.

    Args:
        answers: see `AgentService.questions`.
        contacts: returns the nodes that this one knows.
        secret: returns the secret of the job, or None while the rendezvous is not open.
        say: prints one line for the user.
    """

    def __init__(
        self,
        options: AgentOptions,
        pump: EventPump,
        pool: WorkerPool,
        answers: Mapping[str, Callable[..., Awaitable[object]]],
        *,
        contacts: Callable[[], Contacts],
        secret: Callable[[], bytes | None],
        say: Callable[[str], None],
    ) -> None:
        self._options, self._pump, self._pool = options, pump, pool
        self._contacts, self._secret = contacts, secret
        hello, key, memory = self._hello, self.key, pool.memory
        self._copies = next_node.CopyLinks(
            memory.shared, hello, key, say, host=self._address_of_training, listen=self.listen
        )
        answers = {**answers, next_node.QUESTION: self._copies.own_address}
        self._listener = peers.Listener(hello, key, say, memory.receive, answers)
        self.neighbours = Neighbours(
            hello, key, contacts, options.config.max_nodes, pump.feed, options.rendezvous.ttl_s
        )

    async def listen(self, host: str) -> str:
        """Open the port on an address, and return "host:port"."""
        return await self._listener.start(host, self._options.ports)

    def close(self) -> None:
        self._listener.close()

    def key(self) -> bytes:
        """Return the key of the ports. Nobody has it before the rendezvous is open."""
        secret = self._secret()
        secret = os.urandom(32) if secret is None else secret
        return job_key(secret, self._options.rendezvous.run_id, peers.PURPOSE)

    async def reaches(self, node: str, address: str) -> bool:
        return await peers.reaches(node, address, self._hello(), self.key())

    async def ask[T](
        self, name: str, question: str, kind: type[T], timeout_s: float, max_bytes: int | None
    ) -> T | None:
        """Return the answer of a known node, or None if it gives none of this kind in time."""
        if (other := self._contacts().nodes.get(name)) is None:
            return None
        limit = max_bytes or peers.MAX_ANSWER_BYTES
        return await peers.ask(other, self._hello(), self.key(), question, kind, timeout_s, limit)

    async def connect_to_next_node(self, rank: int | None) -> peers.Connection | None:
        """Open a connection to the next node of the ring. rank: see `AgentHello`."""
        plan = self._pool.plan
        other = self._contacts().nodes.get(plan.next_node) if plan is not None else None
        return None if other is None else await self._copies.connect(other, rank)

    def _hello(self) -> peers.AgentHello:
        return peers.AgentHello(self._options.node, self._pump.state.lease.incarnation)

    def _address_of_training(self) -> str:
        variables = {**os.environ, **self._pool.network_variables}
        return addresses.address_of_training(variables, self._options.interface)
