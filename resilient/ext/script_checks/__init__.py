"""Refuses a script that a recovery could not repeat, and compares the first repeated step.
Begin to read at call.py.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from resilient.core.loop.call import TrainCall
    from resilient.core.loop.extension import CallExtension
    from resilient.core.protocol.startup import WorkerSettings
    from resilient.core.state.extension import StateExtension
    from resilient.core.state.protect import Protected

REQUIRES = ("nan", "updates")
"""A step is comparable only with one of the same code, and only if it is not skipped."""


def call_extension(call: TrainCall) -> tuple[CallExtension, ...]:
    from resilient.ext.script_checks.call import CheckedCall
    from resilient.ext.script_checks.first_step.comparison import FirstSteps

    context = call.context
    if call.is_dry_run or context.is_trial or not context.client.has_agent:
        return (CheckedCall(call),)
    return FirstSteps(call), CheckedCall(call)


def state_extension(protected: Protected, settings: WorkerSettings) -> tuple[StateExtension, ...]:
    """Return the checks of each restore."""
    from resilient.ext.script_checks.state import RestoreChecks

    return (RestoreChecks(protected),)
