"""Injects the faults of `--inject`, and records the runs of `resilient check`.
Begin to read at call.py.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from resilient.loop.call import TrainCall
    from resilient.loop.context import ProcessContext
    from resilient.loop.extension import CallExtension
    from resilient.process.extension import WorkerExtension


def call_extension(call: TrainCall) -> tuple[CallExtension, ...]:
    parts: list[CallExtension] = []
    if call.context.injector.points:
        from resilient.ext.inject.call import InjectedFaults

        parts.append(InjectedFaults(call, call.context.injector))
    if call.context.trial is not None:
        from resilient.ext.inject.recording import RecordedCall  # it imports torch's slow compiler

        parts.append(RecordedCall(call, call.context.trial))
    return tuple(parts)


def worker_extension(context: ProcessContext) -> WorkerExtension:
    from resilient.ext.inject.worker import InjectWorker

    return InjectWorker(context)
