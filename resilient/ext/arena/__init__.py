"""Keeps the state in memory that outlives its process, and skips its initialization.
Begin to read at call.py.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from resilient.loop.call import TrainCall
    from resilient.loop.context import ProcessContext
    from resilient.loop.extension import CallExtension
    from resilient.process.extension import WorkerExtension


def call_extension(call: TrainCall) -> CallExtension:
    from resilient.ext.arena.call import DeferredInitialization
    from resilient.ext.arena.worker import ArenaWorker

    worker = call.context.extensions.get(ArenaWorker)
    return DeferredInitialization(call, {} if worker is None else worker.fill_record)


def worker_extension(context: ProcessContext) -> WorkerExtension | None:
    if not context.client.has_agent:
        return None
    from resilient.ext.arena.worker import ArenaWorker

    return ArenaWorker(context)
