"""Lets a spare run the train function once, so that it is warm when it gets a rank.
Begin to read at rehearsal.py.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from resilient.core.loop.context import ProcessContext
    from resilient.core.process.extension import WorkerExtension


def worker_extension(context: ProcessContext) -> WorkerExtension | None:
    from resilient.ext.rehearsal.messages import RehearsalSettings

    if not RehearsalSettings.of(context.settings).is_on:
        return None
    from resilient.ext.rehearsal.worker import RehearsalWorker

    return RehearsalWorker(context)
