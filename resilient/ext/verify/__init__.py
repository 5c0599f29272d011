"""Detects silent data corruption by comparing replicas and repeating steps.
Begin to read at call.py.
"""

from typing import TYPE_CHECKING

from resilient.ext.verify.messages import VerifySettings

if TYPE_CHECKING:
    from resilient.core.loop.call import TrainCall
    from resilient.core.loop.context import ProcessContext
    from resilient.core.loop.extension import CallExtension
    from resilient.core.process.extension import WorkerExtension
    from resilient.core.protocol.startup import WorkerSettings
    from resilient.core.state.extension import StateExtension
    from resilient.core.state.protect import Protected

REQUIRES = ("nan",)


def call_extension(call: TrainCall) -> CallExtension | None:
    if call.is_dry_run or not VerifySettings.of(call.context.settings).verify_every:
        return None
    from resilient.ext.verify.call import VerifiedCall

    return VerifiedCall(call)


def worker_extension(context: ProcessContext) -> WorkerExtension | None:
    if not VerifySettings.of(context.settings).verify_every:
        return None
    from resilient.ext.verify.worker import VerifyWorker

    return VerifyWorker(context)


def state_extension(protected: Protected, settings: WorkerSettings) -> tuple[StateExtension, ...]:
    """Let only the steps that the ranks compare become checkpoints."""
    protected.context.verify_every = VerifySettings.of(settings).verify_every
    return ()
