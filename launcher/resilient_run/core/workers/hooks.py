"""The part of `AgentService` that the worker pool calls."""

from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.startup import WorkerSettings
from resilient_run.core.workers.process import WorkerProcess

type LastReport = ev.WorkerExited | ev.WorkerInterrupted | ev.WorkerFailed | ev.WorkerFinished


class PoolHooks:
    """Adds to what the workers are told, and follows what they do. Each hook is optional."""

    def add_to_settings(self, settings: WorkerSettings) -> WorkerSettings:
        """Return the settings that all workers get, with the part of this service."""
        return settings

    def add_to_environment(self, order: ev.StartWorker, values: dict[str, str | None]) -> None:
        """Add to the variables of a worker, just before it is forked. None removes a variable."""

    def add_to_start(self, start: wire.Start) -> wire.Start:
        """Return the order with which a rank enters a generation, with the part of this service."""
        return start

    def add_to_report[Report: LastReport](self, process: WorkerProcess, report: Report) -> Report:
        """Return the event with which a worker leaves its generation or ends, with what this
        service knows."""
        return report

    def on_message(self, process: WorkerProcess, message: wire.FromWorker) -> None:
        """Handle a message of a worker, after the pool has. The pool ignores the messages of
        extensions, so their service must pass them on if the leader needs them."""

    def on_exit(self, process: WorkerProcess, status: int) -> None:
        """Note the end of a worker, before the leader hears of it. Its page is still open."""

    def poll(self) -> None:
        """Read the heartbeat pages. This is called one to ten times a second."""
