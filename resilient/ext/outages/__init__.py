"""Waits with a back-off while something outside of the job is down.
Begin to read at __init__.py.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from resilient.core.loop.context import ProcessContext
    from resilient.core.process.extension import WorkerExtension


def worker_extension(context: ProcessContext) -> WorkerExtension | None:
    if not context.client.has_agent:
        return None
    from resilient.ext.outages.worker import OutagesWorker

    return OutagesWorker(context)
