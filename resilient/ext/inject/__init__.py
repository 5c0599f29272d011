"""Injects the faults of `--inject`, and records the runs of `resilient check`.
Begin to read at call.py.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from resilient.core.loop.call import TrainCall
    from resilient.core.loop.context import ProcessContext
    from resilient.core.loop.extension import CallExtension
    from resilient.core.process.extension import WorkerExtension


def _is_on(context: ProcessContext) -> bool:
    from resilient.ext.inject.messages import InjectSettings, is_checked

    return context.client.has_agent and (InjectSettings.of(context.settings).is_on or is_checked())


def call_extension(call: TrainCall) -> tuple[CallExtension, ...]:
    if not _is_on(call.context):
        return ()
    from resilient.ext.inject.worker import InjectWorker

    parts: list[CallExtension] = []
    worker = call.context.extensions[InjectWorker]
    if worker.injector.points:
        from resilient.ext.inject.call import InjectionPoints

        parts.append(InjectionPoints(call, worker.injector))
    if worker.trial is not None:
        from resilient.ext.inject.recording import RecordedCall  # it imports torch's slow compiler

        parts.append(RecordedCall(call, worker.trial))
    return tuple(parts)


def worker_extension(context: ProcessContext) -> WorkerExtension | None:
    if not _is_on(context):
        return None
    from resilient.ext.inject.worker import InjectWorker

    return InjectWorker(context)
