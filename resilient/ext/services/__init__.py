"""Lets the ranks wait for servers outside of the job, and send them weights.
Begin to read at call.py.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from resilient.core.loop.call import TrainCall
    from resilient.core.loop.context import ProcessContext
    from resilient.core.loop.extension import CallExtension
    from resilient.core.process.extension import WorkerExtension

REQUIRES = ("nan",)
"""Only finite weights are published."""


def call_extension(call: TrainCall) -> CallExtension | None:
    from resilient.ext.services.worker import ServicesWorker

    worker = call.context.extensions[ServicesWorker]
    if not (worker.services or worker.abandoned):
        return None
    from resilient.ext.services.call import Services

    return Services(call)


def worker_extension(context: ProcessContext) -> WorkerExtension:
    from resilient.ext.services.worker import ServicesWorker

    return ServicesWorker(context)
