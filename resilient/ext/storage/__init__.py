"""Writes checkpoints to a disk or a bucket, and resumes from them.
Begin to read at call.py.
"""

from typing import TYPE_CHECKING

from resilient.ext.storage.messages import StorageSettings

if TYPE_CHECKING:
    from resilient.core.loop.call import TrainCall
    from resilient.core.loop.context import ProcessContext
    from resilient.core.loop.extension import CallExtension
    from resilient.core.process.extension import WorkerExtension
    from resilient.core.protocol.startup import WorkerSettings
    from resilient.core.state.extension import StateExtension
    from resilient.core.state.protect import Protected


def call_extension(call: TrainCall) -> tuple[CallExtension, ...] | None:
    if (options := StorageSettings.of(call.context.settings).checkpoints) is None:
        return None
    from resilient.ext.storage.call import StoredCall
    from resilient.ext.storage.final_weights import FinalWeights

    return StoredCall(call, options), FinalWeights(call)


def worker_extension(context: ProcessContext) -> WorkerExtension | None:
    if (options := StorageSettings.of(context.settings).checkpoints) is None:
        return None
    from resilient.ext.storage.worker import StorageWorker

    return StorageWorker(context, options)


def state_extension(protected: Protected, settings: WorkerSettings) -> tuple[StateExtension, ...]:
    """Return the share of this rank in the checkpoints, if the job has a directory for them."""
    if (checkpoints := StorageSettings.of(settings).checkpoints) is None:
        return ()
    from resilient.ext.storage.state import DiskSaver

    return (DiskSaver(protected, checkpoints.directory),)
