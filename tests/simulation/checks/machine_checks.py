"""The promises about broken machines, for a job that meets only one fault."""

from typing import TYPE_CHECKING

from resilient.core.protocol.model import Outcome, Phase
from resilient.ext.machines.messages import Ground
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.machines.messages import NodeEvidence, OpenTrials

if TYPE_CHECKING:
    from tests.simulation.checks.checkers import Checks
    from tests.simulation.world.cluster import Cluster

MAX_ATTEMPTS = 5
"""A bug ends the job after at most this many attempts at its step: two in the same process, one in
a new process, one on a free device, and one on another node."""


class MachineChecks:
    """The checks of one job.

    Attributes:
        bad_nodes: the nodes that are really broken.
        repaired_nodes: those whose link has come back.
        cut_nodes: those that are excluded because they have failed the node test.
        suspected_nodes: those that have ever been suspects.
        proven_nodes: those with which a fault has ever stayed in an exchange.
    """

    def __init__(self, cluster: Cluster, checks: Checks) -> None:
        self._cluster, self._checks = cluster, checks
        self.bad_nodes: set[str] = set()
        self.repaired_nodes: set[str] = set()
        self.cut_nodes: set[str] = set()
        self.suspected_nodes: set[str] = set()
        self.proven_nodes: set[str] = set()
        self._excluded: set[str] = set()  # the nodes with an excluded slot
        self._not_due: set[str] = set()  # those that the job need not test again yet
        self._first_failed: int | None = None  # the generation with the first symptom
        self._named: set[str] = set()  # those that had one before the end of the training

    def on_decision(self, state: JobState) -> None:
        if self._first_failed is None and state.errors_seen and state.root_cause is not None:
            self._first_failed = state.root_cause.generation
        self.cut_nodes = {
            node for node, its in state[NodeEvidence].exclusions.items() if not its.is_of_training
        }
        self.suspected_nodes.update(state[OpenTrials].suspects)
        if (exchange := state[OpenTrials].exchange) and exchange.is_proven:
            self.proven_nodes.update(slot.node for slot in exchange.sources)
        self._excluded = {slot.node for slot in state.excluded}
        self._excluded |= {
            node for node, its in state[OpenTrials].suspects.items() if its.is_proven
        }
        if self._cluster.settings.has_devices and state.phase is Phase.RUNNING:
            # Only a test on the devices can show that their link is repaired. It would stop the
            # training, so it waits until the job can use the node.
            is_full = len(state.nodes.keys() - self._excluded) >= state.config.max_nodes
            self._not_due = {
                n
                for n, its in state[NodeEvidence].exclusions.items()
                if is_full and its.ground is not Ground.STANDBY_TEST
            }
        if state.phase is Phase.RUNNING and not state.roster.finished:
            self._named |= self._excluded

    def at_end(self) -> None:
        cluster, checks = self._cluster, self._checks
        if not cluster.settings.has_one_fault or cluster.settings.has_nan:
            return
        healthy = sorted(self._excluded - self.bad_nodes - (self.repaired_nodes & self._not_due))
        checks.ensure(not healthy, "no healthy machine stays excluded", f"{healthy}")
        bugs = cluster.machines.bugs.keys() - {"leak"}
        text = f"the job has ended as {cluster.outcome}"
        has_standby = cluster.settings.config.max_nodes < len(cluster.hosts)
        if self.bad_nodes and not has_standby and cluster.outcome is Outcome.NODE_LOST:
            checks.ensure(self._excluded == self.bad_nodes, "the bad machine is named", text)
        elif cluster.bug is None and not bugs:
            checks.ensure(cluster.outcome is Outcome.DONE, "one bad machine ends no job", text)
            stay = sorted(self.bad_nodes & checks.plans[max(checks.plans)].nodes)
            checks.ensure(not stay, "the bad machine leaves", f"{stay} still has ranks")
            unnamed = sorted(
                filter(cluster.machines.has_shown_enough, self.bad_nodes - self._named)
            )
            checks.ensure(not unnamed, "the bad machine is named", f"{unnamed} is not excluded")
        elif "deadlock" in bugs:  # it may be a link that the test does not find
            ends = Outcome.TRAIN_FUNCTION_FAILED, Outcome.UNRECOVERABLE
            checks.ensure(cluster.outcome in ends, "a bug ends the job", text)
        else:
            has_ended = cluster.outcome is Outcome.TRAIN_FUNCTION_FAILED
            num_attempts = sum(its >= (self._first_failed or 0) for its in checks.plans)
            text = f"{cluster.outcome} after {num_attempts} generations"
            checks.ensure(has_ended and num_attempts <= MAX_ATTEMPTS, "a bug ends the job", text)
