"""Lets a script run several trainings, one after another.
Begin to read at sequence.py.
"""

from typing import TYPE_CHECKING

from resilient.core.protocol.storage import StorageSettings

if TYPE_CHECKING:
    from resilient.core.loop.call import TrainCall
    from resilient.core.loop.context import ProcessContext
    from resilient.core.loop.extension import CallExtension
    from resilient.core.process.extension import WorkerExtension


def call_extension(call: TrainCall) -> CallExtension | None:
    checkpoints = StorageSettings.of(call.context.settings).checkpoints
    if checkpoints is None or not checkpoints.has_sequel:
        return None
    from resilient.ext.trainings.call import FinishedTraining

    return FinishedTraining(call)


def worker_extension(context: ProcessContext) -> WorkerExtension | None:
    if not context.client.has_agent:
        return None
    from resilient.ext.trainings.worker import TrainingsWorker

    return TrainingsWorker(context)
