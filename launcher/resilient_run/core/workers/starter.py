"""Starts the workers of a node with their logs and variables, and keeps later starts fast.

A start is fast if the new process has little to import. So the spares, and the zygote for later
workers, import what the ranks have needed for their first step.
"""

import asyncio
import signal
import time
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from resilient.core.imports import IMPORTED_AHEAD, library_of
from resilient.core.protocol import events as ev
from resilient.core.protocol import startup, wire
from resilient.core.protocol.model import Worker
from resilient_run.core.agent_options import AgentOptions
from resilient_run.core.decisions.cluster.parts import NodePlan
from resilient_run.core.workers import environment
from resilient_run.core.workers.hooks import PoolHooks
from resilient_run.core.workers.logs import Logs
from resilient_run.core.workers.process import WorkerProcess, ZygoteChannel
from resilient_run.core.workers.table import ProcessTable
from resilient_run.core.zygote import zygote as zg

SPARE_DELAY_S = 0.25
"""Spares start a little later, because their start takes processor time from the first step."""
MIN_MODULES = 100
"""The zygote imports modules ahead only if the script has imported at least this many from large
packages. Otherwise the script starts quickly anyway."""
IMPORT_DELAY_S = 1.0
"""Seconds from the first step until the zygote imports the modules of the script. The imports take
processor time."""


class WorkerStarter:
    """Carries out the orders to start a worker.

    Args:
        memory_fd: the file of the node's memory.
        see: takes the events for the leader.

    Attributes:
        restart_count: how often all workers of an unmodified script were restarted.
        has_begun: a process on this node has reached a train function.
    """

    def __init__(
        self,
        options: AgentOptions,
        zygote: ZygoteChannel,
        processes: ProcessTable,
        logs: Logs,
        hooks: Sequence[PoolHooks],
        *,
        memory_fd: int,
        see: Callable[[ev.Event], None],
    ) -> None:
        self._options, self._zygote, self._processes = options, zygote, processes
        self._logs, self._hooks, self._memory_fd, self._see = logs, hooks, memory_fd, see
        self.restart_count = 0
        self.has_begun = False
        self._began_unix_s = 0.0  # see `WorkerSettings`
        self._delayed_spares: dict[Worker, tuple[asyncio.TimerHandle, ev.StartWorker]] = {}
        self._imports: tuple[str, ...] = ()  # modules that the train function needs
        self._is_closed = False

    def settings(self) -> dict[str, str]:
        """Return the variable with the `WorkerSettings`, which are the same for all workers."""
        settings = environment.settings(self._options, self._logs.run_directory, self._memory_fd)
        for hook in self._hooks:
            settings = hook.add_to_settings(settings)
        return startup.as_variable(replace(settings, began_unix_s=self._began_unix_s))

    def start(self, order: ev.StartWorker, plan: NodePlan | None) -> bool:
        """Start a worker with the rank that its slot has in the plan, or a spare after
        SPARE_DELAY_S. Return whether a process has been asked for."""
        self.restart_count = max(self.restart_count, order.restart_count)
        if order.slot is not None:
            return self._fork_or_report(order, plan)
        timer = asyncio.get_running_loop().call_later(SPARE_DELAY_S, self._start_spare, order)
        self._delayed_spares[order.worker] = timer, order
        return False

    def hurry(self) -> None:
        """Start the delayed spares at once, because a recovery may need them."""
        for timer, order in list(self._delayed_spares.values()):
            timer.cancel()
            self._start_spare(order)

    def cancel(self, worker: Worker) -> bool:
        """Report the end of a spare that is still delayed. Return False for any other worker."""
        if (delayed := self._delayed_spares.pop(worker, None)) is None:
            return False
        delayed[0].cancel()
        self._see(ev.WorkerExited(worker, -signal.SIGKILL, note="was never launched"))
        return True

    def cancel_all(self) -> None:
        while self._delayed_spares:
            self._delayed_spares.popitem()[1][0].cancel()

    def close(self) -> None:
        self._is_closed = True

    def _start_spare(self, order: ev.StartWorker) -> None:
        if self._delayed_spares.pop(order.worker, None) is not None and not self._is_closed:
            self._fork_or_report(order, None)

    def _fork_or_report(self, order: ev.StartWorker, plan: NodePlan | None) -> bool:
        try:
            self.fork(order, plan)
        except OSError as error:  # the job may be able to continue without this worker
            self._see(failed_start(order.worker, error))
            return False
        return True

    def fork(self, order: ev.StartWorker, plan: NodePlan | None) -> WorkerProcess:
        """Ask the zygote for a worker at once.

        Raises:
            OSError: this machine has no file descriptor or memory left for the worker.
        """
        worker, slot = order.worker, order.slot
        has_rank = plan is not None and plan.rank_of(worker) is not None
        if has_rank and slot is not None:
            logs = self._logs.of_slot(order.restart_count, slot.local_rank)
        else:
            logs = self._logs.of_worker(order.restart_count, worker.number)
            if slot is not None:
                self._logs.take_slot(order.restart_count, logs, slot.local_rank)
        values = environment.of_process(
            self._options, plan, slot, order.restart_count, logs.error_file
        )
        has_begun = self.has_begun or bool(plan and plan.first_world_size)
        if not (self._began_unix_s or has_begun or order.restart_count):
            self._began_unix_s = time.time()
        values.update(self.settings())
        for hook in self._hooks:
            hook.add_to_environment(order, values)
        is_late = has_begun or values["RANK"] is None
        return self._processes.fork(worker, slot, values, logs, is_late=is_late)

    # ------------------------------------------------------------ imports ahead

    def warm_up(self, spare: WorkerProcess) -> None:
        """Let a spare that has become ready import what the ranks have imported."""
        if self._imports:
            spare.send(wire.Import(self._imports))

    def note_imports(self, imported: wire.Imported, spares: Sequence[WorkerProcess]) -> None:
        """Let these spares, later ones and the zygote import what a rank has imported."""
        self._imports = max(self._imports, imported.modules, key=len)
        for spare in spares:
            spare.send(wire.Import(imported.modules))
        known = tuple(name for name in imported.modules if library_of(name) in IMPORTED_AHEAD)
        if self._options.launch.forks and len(known) >= MIN_MODULES:
            loop = asyncio.get_running_loop()
            loop.call_later(IMPORT_DELAY_S, self._import_in_zygote, known, imported.environment)

    def _import_in_zygote(self, modules: tuple[str, ...], known: dict[str, str]) -> None:
        if self._processes.has_zygote and not self._is_closed:
            of_script = {k: v for k, v in known.items() if k not in environment.OF_A_RANK}
            self._zygote.send(zg.ImportAhead(modules, of_script))


def failed_start(worker: Worker, error: OSError) -> ev.WorkerExited:
    """Return the exit event of a worker for which no process could be asked for."""
    return ev.WorkerExited(worker, 1, note=f"could not be started: {error}")
