"""Skips the initialization of the weights that a recovery is going to overwrite.
Begin to read at call.py.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from resilient.core.loop.call import TrainCall
    from resilient.core.loop.context import ProcessContext
    from resilient.core.loop.extension import CallExtension
    from resilient.core.process.extension import WorkerExtension


def call_extension(call: TrainCall) -> CallExtension:
    from resilient.ext.deferred_init.call import DeferredInitialization
    from resilient.ext.deferred_init.worker import FillRecord

    worker = call.context.extensions.get(FillRecord)
    return DeferredInitialization(call, {} if worker is None else worker.record)


def worker_extension(context: ProcessContext) -> WorkerExtension | None:
    if not context.client.has_agent:
        return None
    from resilient.ext.deferred_init.worker import FillRecord

    return FillRecord(context)
