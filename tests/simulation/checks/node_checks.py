"""The checks of what a node decides without the coordinator: whom it expels, when it ends, and what
it does about its own workers."""

from collections import Counter
from typing import TYPE_CHECKING

from resilient.core.protocol.model import Outcome
from resilient_run.core.decisions.cluster import leader, node
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.cluster import node_messages as nm

if TYPE_CHECKING:
    from tests.simulation.checks.checkers import Checks
    from tests.simulation.world.agent import SimulatedAgent
    from tests.simulation.world.cluster import Cluster
    from tests.simulation.world.processes import Process

SLACK_S = 1.0
ECHO_S = 0.5
"""A second signal within this time is an echo of the first one."""
FROZEN_WRITER_S = 6.0
ATTEMPT_S = 5.0
"""An attempt to register and the pause after it take less than this time."""


class NodeChecks:
    """The checks of the nodes of one job."""

    def __init__(self, cluster: Cluster, checks: Checks) -> None:
        self.cluster = cluster
        self.checks = checks
        # By agent: when it was asked to stop, when it last heard that it has a lease, and when it
        # last tried to get one.
        self._asked_s: dict[SimulatedAgent, float] = {}
        self._grace_s: dict[SimulatedAgent, float] = {}  # of the first request
        self._leased_s: dict[SimulatedAgent, float] = {}
        self._tried_s: dict[SimulatedAgent, float] = {}
        self._signalled_s: dict[SimulatedAgent, float] = {}  # the first signal
        self._asked_twice: set[SimulatedAgent] = set()
        self._reentry_errors: Counter[tuple[SimulatedAgent, int]] = Counter()  # by generation
        self._leads_since_s: dict[int, float] = {}  # by term, on the clock of its leader

    def on_decision(
        self, agent: SimulatedAgent, event: nm.NodeEvent, decision: node.NodeDecision
    ) -> None:
        if isinstance(event, (nm.Opened, nm.Registered, nm.Renewed)):
            self._leased_s[agent] = self.cluster.timeline.now_s
        for effect in decision.effects:
            if isinstance(effect, nm.ProbeLeader):
                self._tried_s[agent] = self.cluster.timeline.now_s
            elif isinstance(effect, nm.Expel) and effect.term is not None:
                self._on_expel(agent, effect.peer)
            elif isinstance(effect, nm.Abstain):
                text = f"{agent.name} gives up its lease, although it reaches most nodes"
                self.checks.ensure(_is_cut_off(agent), "expulsion", text)
            elif isinstance(effect, nm.End) and not isinstance(event, nm.Changed):
                text = f"{agent.name} ends as {effect.outcome}: {effect.reason}"
                self.checks.ensure(self._may_end(agent, event, effect), "end of a node", text)
                if effect.outcome is Outcome.DRAINED:
                    self.checks.disk_checks.on_stopped_alone(agent)

    # ------------------------------------------------------------ other nodes

    def _on_expel(self, agent: SimulatedAgent, peer: ch.NodeArrived) -> None:
        text = f"{agent.name} expels {peer.node}"
        self.checks.expelled.add((peer.node, peer.incarnation))
        self.checks.ensure(
            agent.peers.dial(peer) != "answers", "expulsion", f"{text}, which answers"
        )
        self.checks.ensure(not _is_cut_off(agent), "expulsion", f"{text}, but is itself cut off")

    def on_leader_decision(self, decision: leader.LeaderDecision, now_s: float) -> None:
        """Check that a new leader gives each node with a lease the time to report its workers."""
        since_s = self._leads_since_s.setdefault(decision.state.term, now_s)
        if decision.took_over is None or now_s >= since_s + leader.LISTEN_S:
            return
        state, inputs = decision.took_over
        unheard = state.nodes.keys() - {joined.node for joined in inputs.inventories}
        for name in sorted(unheard):
            is_alive = self.cluster.store.is_alive(name, state.incarnations[name])
            self.checks.ensure(not is_alive, "failover", f"the leader has not waited for {name}")

    def on_gone(self, gone: ch.NodeGone) -> None:
        is_wrong = gone.certain and self.cluster.agents[gone.incarnation].runs
        self.checks.ensure(not is_wrong, "expulsion", f"{gone.node} runs, but is declared dead")

    # ------------------------------------------------------------ the end of a node

    def on_asked(self, agent: SimulatedAgent, event: nm.NodeEvent) -> None:
        """Note that somebody wants this node to stop, and check later that it has stopped."""
        now_s = self.cluster.timeline.now_s
        self._asked_s.setdefault(agent, now_s)
        is_signal = isinstance(event, nm.Signalled)
        twice = is_signal and now_s - self._signalled_s.setdefault(agent, now_s) >= ECHO_S
        if twice:
            self._asked_twice.add(agent)
        config = self.cluster.settings.config
        kill_s = config.kill_timeout_s * (4 if self.cluster.settings.has_devices else 1)
        grace_s = event.within_s if isinstance(event, nm.Preempted) else config.grace_s
        self._grace_s.setdefault(agent, grace_s)
        within_s = (0.0 if twice else self._grace_s[agent] + 2 * kill_s) + SLACK_S
        text = f"{agent.name} still runs {within_s:g} s after it was asked to stop"
        agent.host.later(within_s, lambda: self._check_ended(agent, text))

    def _check_ended(self, agent: SimulatedAgent, text: str) -> None:
        """Check that the agent has ended. If its host thaws at this moment, let it run first."""
        if agent.runs and agent.host.thawed_s == self.cluster.timeline.now_s:
            agent.host.later(SLACK_S, lambda: self._check_ended(agent, text))
        else:
            self.checks.ensure(not agent.runs, "end of a node", text)

    def _may_end(self, agent: SimulatedAgent, event: nm.NodeEvent, end: nm.End) -> bool:
        """Return whether the node has a true reason to end, although no leader has said so."""
        config, now_s = self.cluster.settings.config, self.cluster.timeline.now_s
        if isinstance(event, nm.Broke):
            return True
        if end.outcome is Outcome.UNFIT:
            return now_s - agent.booted_s >= config.min_nodes_timeout_s - SLACK_S
        if end.outcome in (Outcome.DRAINED, Outcome.NOT_SAVED, Outcome.SIGNALLED):
            # A node with workers first gives the leader time to save their state.
            has_workers = any(process.stage != "gone" for process in agent.processes.values())
            may_hurry = agent in self._asked_twice or not has_workers
            patience_s = 0.0 if may_hurry else self._grace_s.get(agent, 0.0) / 2 - SLACK_S
            return agent in self._asked_s and now_s - self._asked_s[agent] >= patience_s
        without_s = now_s - self._leased_s[agent] + SLACK_S
        if end.outcome is not Outcome.NODE_LOST:
            return False  # no two simulated agents with the same name run at the same time
        if isinstance(event, nm.RendezvousFailed) and agent.incarnation is None:
            return without_s >= agent.state.config.connect_timeout_s
        tried_s = max(self._tried_s[agent], agent.host.thawed_s)
        has_tried = not agent.state.lease.is_lost or now_s - tried_s < ATTEMPT_S
        return has_tried and without_s >= config.min_nodes_timeout_s

    # ------------------------------------------------------------ its workers

    def on_frozen_writer(self, process: Process) -> None:
        """Check later that the process was killed, if another one could write instead."""
        agent, began_s = process.agent, self.cluster.timeline.now_s

        def check() -> None:
            could_act = agent.runs and agent.host.thawed_s < began_s and not process.unkillable
            is_left = could_act and process.stage != "gone"
            self.checks.ensure(not is_left, "frozen writer", f"{process.worker} is not killed")

        if self.checks.plans[max(self.checks.plans)].world_size > 1:
            agent.host.later(FROZEN_WRITER_S, check)

    def on_reentry_error(self, process: Process) -> None:
        agent, generation = process.agent, process.generation
        errors = self._reentry_errors
        num_before = sum(num for (its, g), num in errors.items() if its is agent and g < generation)
        text = f"{process.worker} calls the train function again, after {num_before} such errors"
        self.checks.ensure(num_before < 2, "new processes", text)
        errors[agent, generation] += 1


def _is_cut_off(agent: SimulatedAgent) -> bool:
    """Return whether most of the other nodes do not answer this leader. Of two nodes, the leader is
    never the one that is cut off."""
    peers = agent.peers.watched()
    return 2 * sum(agent.peers.dial(peer) == "silent" for peer in peers) > len(peers) > 1
