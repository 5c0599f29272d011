"""Watches the memory budget of a node in its agent, through the ledger that all processes share.

It measures the host and the spares. It tells the leader whether the node has room for spares, and
it tells the user what the node lacks. It also frees the held images that have lost their claims.
"""

import time
from collections.abc import Callable, Collection
from concurrent.futures import Future

from resilient.core.host_memory import private_bytes
from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Worker
from resilient.core.protocol.node_memory.budget import Use, shortage
from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.protocol.node_memory.loose import LooseImages
from resilient_run.core.agent_options import AgentOptions
from resilient_run.core.threads import in_thread
from resilient_run.core.workers.process import WorkerProcess, ZygoteChannel

FILL_BYTES_PER_S, LONGEST_PAUSE_S = 32 << 30, 2.0
"""A measurement takes more time than all other work of an idle agent. So the next one waits for as
long as the node would need to fill its unused budget at this rate."""


class MemoryBudget:
    """Watches the memory of one node.

    Attributes:
        pause_s: the longest time between two measurements.
    """

    def __init__(
        self,
        options: AgentOptions,
        memory: NodeMemory,
        zygote: ZygoteChannel,
        see: Callable[[ev.Event], None],
        say: Callable[[str], None],
    ) -> None:
        self._options, self._ledger, self._zygote = options, memory.ledger, zygote
        self._loose = LooseImages(memory)
        self._sweeping: Future[None] | None = None
        self._see, self._say = see, say
        self._spare_bytes = 0  # the most that a spare has needed, or will probably need
        # A dying process shows no memory, but still has it. So a size counts until the reaping.
        self._sizes: dict[Worker, int] = {}
        self._has_room, self._due_s, self.pause_s = True, 0.0, LONGEST_PAUSE_S
        self._said: frozenset[Use] = frozenset()

    def expect_spares(self, first: WorkerProcess) -> None:
        """Decide on the spares before they exist. A spare runs what this worker has run so far."""
        self._spare_bytes = self._own_bytes(first)
        self._measure(())

    def poll(self, processes: Collection[WorkerProcess]) -> None:
        """Measure the node with these workers if it is time, and report what has changed."""
        spares = {process.worker for process in processes if process.slot is None}
        if time.monotonic() >= self._due_s or spares != self._sizes.keys():
            self._measure(processes)

    def _measure(self, processes: Collection[WorkerProcess]) -> None:
        config, ledger = self._options.config, self._ledger
        if (self._sweeping is None or self._sweeping.done()) and self._loose.abandoned():
            self._sweeping = in_thread(self._loose.sweep)
        self._sizes = {
            process.worker: max(self._own_bytes(process), self._sizes.get(process.worker, 0))
            for process in processes
            if process.slot is None
        }
        self._spare_bytes = max([self._spare_bytes, *self._sizes.values()])
        num_spares = config.num_spares if config.replace else 0
        ledger.set_spares(num_spares * self._spare_bytes, sum(self._sizes.values()))
        refused = ledger.refused()
        unused_bytes = 0 if refused else ledger.read()[1].budget_bytes - ledger.total_bytes
        self.pause_s = min(unused_bytes / FILL_BYTES_PER_S, LONGEST_PAUSE_S)
        self._due_s = time.monotonic() + self.pause_s / 2  # the poll after that one may be too late
        if self._has_room is (Use.SPARES in refused):
            self._has_room = not self._has_room
            self._see(ev.RoomForSpares(self._options.node, self._has_room))
        if refused != self._said and (line := self.shortage):
            self._said = refused
            self._say(line)

    @property
    def shortage(self) -> str:
        """The line that names the things without memory and their cost, or "" if all fit."""
        return shortage(*self._ledger.read())

    def _own_bytes(self, process: WorkerProcess) -> int:
        """Return the memory of a worker, without that which it shares with the zygote."""
        inherited = private_bytes(self._zygote.pid) if self._options.launch.forks else 0
        return max(private_bytes(process.pid) - inherited, 0) if process.pid else 0
