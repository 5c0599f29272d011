"""Keeps what the checks know about the script for one training."""

from resilient.core.checks import suspicions
from resilient.core.loop.context import ProcessContext
from resilient.core.process.extension import WorkerExtension
from resilient.ext.script_checks.unsaved.variables import GlobalVariables


class ScriptChecksWorker(WorkerExtension):
    """The checks of one training.

    Attributes:
        global_variables: those of the script, which a recovery compares.
    """

    def __init__(self, context: ProcessContext) -> None:
        super().__init__(context)
        self.global_variables = GlobalVariables(*context.script) if context.script else None

    def close(self, rank: int, *, has_finished: bool) -> None:
        if has_finished:
            suspicions.clear()
