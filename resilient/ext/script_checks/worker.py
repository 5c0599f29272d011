"""Keeps what the checks know about the script for one training."""

from resilient.core.checks import suspicions
from resilient.core.process.extension import WorkerExtension


class ScriptChecksWorker(WorkerExtension):
    """The checks of one training."""

    def close(self, rank: int, *, has_finished: bool) -> None:
        if has_finished:
            suspicions.clear()
