"""Keeps the state in memory that outlives its process, and skips its initialization.
Begin to read at call.py.
"""

from typing import TYPE_CHECKING

from resilient.ext.arena.messages import ArenaSettings

if TYPE_CHECKING:
    from resilient.core.loop.call import TrainCall
    from resilient.core.loop.context import ProcessContext
    from resilient.core.loop.extension import CallExtension
    from resilient.core.process.extension import WorkerExtension
    from resilient.core.protocol.startup import WorkerSettings
    from resilient.core.state.extension import StateExtension
    from resilient.core.state.protect import Protected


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


def state_extension(protected: Protected, settings: WorkerSettings) -> tuple[StateExtension, ...]:
    """Return the sealing of the committed steps, if the agent has arenas."""
    if not ArenaSettings.of(settings).arenas_path:
        return ()
    from resilient.ext.arena.state import open_sealing

    return tuple(open_sealing(protected, settings))
