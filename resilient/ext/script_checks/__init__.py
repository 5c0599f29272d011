"""Refuses a script that a recovery could not repeat, and verifies doubtful recoveries.
Begin to read at call.py.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from resilient.core.loop.call import TrainCall
    from resilient.core.loop.context import ProcessContext
    from resilient.core.loop.extension import CallExtension
    from resilient.core.process.extension import WorkerExtension
    from resilient.core.protocol.startup import WorkerSettings
    from resilient.core.state.extension import StateExtension
    from resilient.core.state.protect import Protected

REQUIRES = ("nan", "updates")
"""The suspicions belong to a code version. Repeated steps may begin at a stored checkpoint, and
must skip the same steps."""


def call_extension(call: TrainCall) -> tuple[CallExtension, ...]:
    from resilient.ext.script_checks.call import CheckedCall
    from resilient.ext.script_checks.evidence.recomputation import Evidence

    return (CheckedCall(call),) if call.is_dry_run else (Evidence(call), CheckedCall(call))


def worker_extension(context: ProcessContext) -> WorkerExtension | None:
    if not context.client.has_agent:
        return None
    from resilient.ext.script_checks.worker import ScriptChecksWorker

    return ScriptChecksWorker(context)


def state_extension(protected: Protected, settings: WorkerSettings) -> tuple[StateExtension, ...]:
    """Return the checks of each restore."""
    from resilient.ext.script_checks.state import RestoreChecks

    return (RestoreChecks(protected),)
