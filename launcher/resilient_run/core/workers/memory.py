"""Holds the state that must outlive the workers of a node, and tells the leader what is there.

This is the shared memory with the in-memory checkpoints, and with the records of this node and of
the previous one. The ranks use the memory without the agent.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.model import StateCopy
from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.protocol.node_memory.loose import LooseImages
from resilient.core.protocol.resume_point import in_runs
from resilient_run.core.agent_options import AgentOptions
from resilient_run.core.decisions.cluster.parts import NodePlan
from resilient_run.core.threads import in_thread
from resilient_run.core.workers.memory_budget import MemoryBudget
from resilient_run.core.workers.process import WorkerProcess, ZygoteChannel
from resilient_run.core.workers.received_records import ReceivedRecords
from resilient_run.core.workers.table import ProcessTable
from resilient_run.core.workers.writer import WriterProcess

if TYPE_CHECKING:
    from resilient_run.core.network.peers import AgentHello, Connection

Connect = Callable[[int | None], Awaitable["Connection | None"]]
"""Opens a connection to the next node, for the records of a rank. With None for the rank, it is
for a peer checkpoint."""

FAILURES_TO_NAME = 5
"""Number of failed connections to the next node for each rank, after which a warning says so. A
node that is lost ends the generation earlier."""


class MemoryKeeper:
    """The memory of one node, as its agent sees it.

    Args:
        see: takes the events for the leader.
        say: prints one line for the user.
        trains: returns whether this node still has a living rank in the generation of a plan.
    """

    def __init__(
        self,
        options: AgentOptions,
        zygote: ZygoteChannel,
        processes: ProcessTable,
        *,
        see: Callable[[ev.Event], None],
        say: Callable[[str], None],
        connect: Connect,
        trains: Callable[[NodePlan], bool],
    ) -> None:
        self._options, self._processes = options, processes
        self._see, self._say, self._connect, self._trains = see, say, connect, trains
        self.shared = NodeMemory.create(options.num_slots)
        self.received_records = ReceivedRecords(LooseImages(self.shared), options.launch.scratch)
        self.budget = MemoryBudget(options, self.shared, zygote, see, say)
        self.writer = WriterProcess(zygote, self.shared, say, lambda: connect(None))
        self._reported: tuple[StateCopy, ...] = ()
        self._connecting: set[asyncio.Task[None]] = set()
        self._num_failed_connections = 0  # in the newest generation
        self._is_closed = False

    def enter(self, plan: NodePlan) -> None:
        """Prepare a generation. Call this before its members get their orders."""
        self.shared.enter(plan.generation)
        self.received_records.flush()
        self._num_failed_connections = 0

    def report(self) -> None:
        """Report the checkpoints of this node, if they have changed."""
        if self._is_closed:
            return
        found = self.shared.checkpoints()
        if self._options.memory_checkpoint_every == 0:  # a slot is then only on its way out
            found = [image for image in found if image.step > (self.shared.durable_step or -1)]
        labels = [image.label for image in found]
        if (copies := in_runs(labels)) != self._reported:
            self._reported = copies
            self._see(ev.CheckpointsInMemory(self._options.node, copies))

    # ------------------------------------------------------------ the ring of nodes

    def receive(self, hello: AgentHello, fd: int) -> None:
        """Take a connection on which the previous node sends its state."""
        if hello.rank is None:
            self.writer.receive(fd)
        else:
            self.received_records.receive(hello.rank, fd)

    def connect_rank(self, process: WorkerProcess, generation: int, plan: NodePlan | None) -> None:
        """Begin to give a rank a connection for its records. plan: the newest one."""
        task = asyncio.create_task(self._connect_rank(process, generation, plan))
        self._connecting.add(task)
        task.add_done_callback(self._connecting.discard)

    async def _connect_rank(
        self, process: WorkerProcess, generation: int, plan: NodePlan | None
    ) -> None:
        worker, connection = process.worker, None
        rank = plan.rank_of(worker) if plan is not None and plan.generation == generation else None
        if plan is not None and rank is not None:
            connection = await self._connect(rank)
            if connection is None and self._trains(plan):
                self._note_failed_connection(plan)
        fds = () if connection is None else (connection.writer.get_extra_info("socket").fileno(),)
        self._processes.send(worker, wire.NextNode(generation), tuple(fd for fd in fds if fd >= 0))
        if connection is not None:
            connection.close()

    def _note_failed_connection(self, plan: NodePlan) -> None:
        self._num_failed_connections += 1
        if self._num_failed_connections == FAILURES_TO_NAME * len(plan.members):
            self._say(
                "the agent of the next node cannot be reached, so the per-rank state "
                "would not survive the loss of this node. Check the firewall between the nodes"
            )

    # ------------------------------------------------------------ the end

    def free(self) -> None:
        """Free the checkpoints of a complete training. The rest of the script may need room."""
        self.shared.end_transfers()
        self.received_records.close()
        in_thread(self._free_images)

    def _free_images(self) -> None:
        self.shared.free_except(())
        LooseImages(self.shared).free_records()

    def close(self) -> None:
        """Stop reporting and receiving. The writer process may still read the memory."""
        self._is_closed = True
        self.received_records.close()

    def release(self) -> None:
        """Give all memory back after `close`, because this process goes on without it."""
        self.shared.close_when_unused()
