"""Opens the connections on which the state of this node goes to the next node.

Peer checkpoints are large, so they use the interface of the training. The sender asks the next node
for its address there, and that node then begins to listen on it. The training may work although
this port does not, for example behind a firewall. So if a connection fails or stalls, the copies
use the network of the agents for a while. Peer pages are small, and always do.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from msgspec.structs import replace

from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.errors import ConfigError
from resilient_run.core.decisions.cluster.log import NodeArrived
from resilient_run.core.network import peers

QUESTION = "address for checkpoints"
AVOID_S = 600.0
"""The time for which the copies avoid the interface of the training after it has failed."""


class CopyLinks:
    """The links of one agent to the next node, and from the previous one.

    Args:
        me, key, say: see `peers.Listener`.
        host: returns the address of this node for the training, or "" if it has only one address.
        listen: opens the liveness port on a further address, and returns "host:port".
    """

    def __init__(
        self,
        memory: NodeMemory,
        me: Callable[[], peers.AgentHello],
        key: Callable[[], bytes],
        say: Callable[[str], None],
        host: Callable[[], str],
        listen: Callable[[str], Awaitable[str]],
    ) -> None:
        self._memory, self._me, self._key, self._say = memory, me, key, say
        self._host, self._listen = host, listen
        self._address = ""
        self._opening = asyncio.Lock()  # the shards of a node ask at the same time
        self._has_warned = False

    async def own_address(self) -> str:
        """Answer QUESTION. "" means that this node has no port on another interface."""
        async with self._opening:
            if not self._address and (host := self._host()):
                with suppress(ConfigError):
                    self._address = await self._listen(host)
        return self._address

    async def connect(self, other: NodeArrived, rank: int | None) -> peers.Connection | None:
        """Open a connection to the next node. rank: see `AgentHello`."""
        address, timeout_s = None, peers.DIAL_TIMEOUT_S
        if rank is None and self._host():
            address = await peers.ask(other, self._me(), self._key(), QUESTION, str, timeout_s)
        if address and not self._memory.has_stalled(AVOID_S):
            if connection := await self._dial(other.node, address, rank):
                return connection
            self._memory.note_stall()
        connection = await self._dial(other.node, other.address, rank)
        if address and connection and not self._has_warned:
            self._has_warned = True
            self._say(
                f"the copies for node {other.node} have not passed through {address}, so they use "
                "the network of the rendezvous. Check the firewall and the MTU of that interface"
            )
        return connection

    async def _dial(self, node: str, address: str, rank: int | None) -> peers.Connection | None:
        hello = replace(self._me(), sends_state=True, rank=rank)
        answer = await peers.dial(node, address, hello, self._key(), peers.DIAL_TIMEOUT_S)
        return answer if isinstance(answer, peers.Connection) else None
