"""The parts of the kernel that a service of the agent may use."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass

from resilient_run.core.agent.host import AgentHost
from resilient_run.core.agent.leadership import LeaderTerms
from resilient_run.core.agent.network import JobNetwork
from resilient_run.core.agent.pump import EventPump
from resilient_run.core.agent.service import AgentService
from resilient_run.core.agent.stores import Stores
from resilient_run.core.decisions.cluster.node_state import NodeState
from resilient_run.core.journal.writer import JournalWriter
from resilient_run.core.waits import Reminder
from resilient_run.core.workers.heartbeats import HeartbeatMonitor
from resilient_run.core.workers.memory import MemoryKeeper
from resilient_run.core.workers.pool import WorkerPool
from resilient_run.core.workers.starter import WorkerStarter
from resilient_run.core.workers.table import ProcessTable


@dataclass(frozen=True)
class AgentContext:
    """The agent of one job, as its services see it.

    Attributes:
        run_directory: has the logs, the journal and the sockets of the job on this node.
        start_s: when the agent was created, on the monotonic clock.
        services: all services. The list is complete when `AgentService.open` is called.
        cleanup: is closed when the event loop has ended, for whatever reason.
        say: prints one line for the user.
        fail: ends this node with an error.
        give_up: ends this node at once, with a reason for the user.
    """

    host: AgentHost
    pump: EventPump
    pool: WorkerPool
    processes: ProcessTable
    starter: WorkerStarter
    heartbeats: HeartbeatMonitor
    memory: MemoryKeeper
    network: JobNetwork
    leadership: LeaderTerms
    stores: Stores
    journal: JournalWriter
    reminder: Reminder
    run_directory: str
    start_s: float
    services: Sequence[AgentService]
    cleanup: ExitStack
    say: Callable[[str], None]
    fail: Callable[[Exception], None]
    give_up: Callable[[str], None]

    @property
    def state(self) -> NodeState:
        return self.pump.state

    @property
    def has_ranks(self) -> bool:
        """Whether the newest plan gives this node ranks."""
        plan = self.state.plans.newest
        return plan is not None and plan.own is not None

    def are_devices_claimed(self, asker: AgentService) -> bool:
        """Return whether another service needs the devices of this standby node."""
        return any(other.claims_devices() for other in self.services if other is not asker)
