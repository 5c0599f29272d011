"""The connections of a simulated agent to the agents that it watches.

The leader watches all other agents, and each of them watches the leader. The port of an agent that
has ended refuses connections, if its machine runs and can be reached. Otherwise, and while a
machine is frozen, pings get no answer.
"""

from typing import TYPE_CHECKING, Literal

from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.contacts import Contacts

if TYPE_CHECKING:
    from tests.simulation.world.agent import SimulatedAgent

PING_S = 1.0


class SimulatedPeers:
    """The other agents, as one agent knows them from the changes of the store.

    Attributes:
        led: all nodes, as the agent has known them in its last term as the leader.
        silent_s: for each watched agent that has missed its last ping, for how long.
    """

    def __init__(self, agent: SimulatedAgent) -> None:
        self._agent = agent
        self.contacts, self.led = Contacts(), Contacts()
        self._dead: set[ch.NodeArrived] = set()
        self.silent_s: dict[ch.NodeArrived, float] = {}

    def watched(self) -> list[ch.NodeArrived]:
        max_nodes = self._agent.cluster.settings.config.max_nodes
        return list(self.contacts.watched(self._agent.name, max_nodes, self.led.nodes).values())

    def silent_leader(self) -> str:
        """Return the name of the leader if it is another node and does not answer, otherwise ""."""
        leader = self.contacts.nodes.get(self.contacts.leader or "")
        if leader is None or leader.node == self._agent.name:
            return ""
        return leader.node if self.dial(leader) != "answers" else ""

    def dial(self, peer: ch.NodeArrived) -> Literal["answers", "refuses", "silent"]:
        cluster = self._agent.cluster
        other = cluster.agents[peer.incarnation]
        if other.host.is_frozen or not cluster.network.can_reach(self._agent.name, peer.node):
            return "silent"
        if other.runs:
            return "answers"
        return "silent" if other.has_lost_power and not other.host.is_up else "refuses"

    def ping(self, waited_s: float = PING_S) -> None:
        """Ping all watched agents, and tell the node what has happened.

        Args:
            waited_s: the time since the last pings. 0: a connection has just ended.
        """
        agent, watched = self._agent, self.watched()
        before, self.silent_s = self.silent_s, {}
        for peer in watched:
            answer = self.dial(peer)
            if answer == "refuses" and peer not in self._dead:
                self._dead.add(peer)
                agent.feed(nm.PeerDied(peer))
            elif answer == "silent" and (waited_s or peer in before):
                # The pings of the peers are not in step, so the first silence differs in length.
                first_s = waited_s * (1 + peer.incarnation % 3) / 2
                self.silent_s[peer] = before[peer] + waited_s if peer in before else first_s
        if self.silent_s:
            agent.feed(nm.PeersSilent(self.silent_s, len(watched)))
