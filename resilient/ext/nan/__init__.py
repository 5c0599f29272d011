"""Handles values that are not finite, skipped steps and rollbacks.
Begin to read at call.py.
"""

from typing import TYPE_CHECKING

from resilient.ext.nan.messages import NanSettings

if TYPE_CHECKING:
    from resilient.core.loop.call import TrainCall
    from resilient.core.loop.context import ProcessContext
    from resilient.core.loop.extension import CallExtension
    from resilient.core.process.extension import WorkerExtension
    from resilient.core.protocol.startup import WorkerSettings
    from resilient.core.state.extension import StateExtension
    from resilient.core.state.protect import Protected


def call_extension(call: TrainCall) -> tuple[CallExtension, ...]:
    from resilient.ext.nan.call import Anomalies
    from resilient.ext.nan.skipping import Skipping

    skipping = Skipping(call)
    return skipping, Anomalies(call, skipping)


def worker_extension(context: ProcessContext) -> WorkerExtension | None:
    if not context.client.has_agent:
        return None
    from resilient.ext.nan.worker import NanWorker

    return NanWorker(context)


def state_extension(protected: Protected, settings: WorkerSettings) -> tuple[StateExtension, ...]:
    """Return the checks for poison and the skipped steps. Each checkpoint has their objects."""
    from resilient.ext.nan.poison import PoisonCheck
    from resilient.ext.nan.skips import SkippedSteps

    poison = PoisonCheck(
        protected.context, protected.live, is_on=NanSettings.of(settings).checks_finite
    )
    return (poison, SkippedSteps(protected.live))
