"""Pins the code of a job, and lets `resilient update` replace it while the job runs.
Begin to read at loading.py.

The agent and the interpreter of an unmodified script use the code versions, so their modules import
no torch.
"""

from typing import TYPE_CHECKING

from resilient.ext.updates.messages import UpdatePoint

if TYPE_CHECKING:
    from resilient.core.loop.call import TrainCall
    from resilient.core.loop.context import ProcessContext
    from resilient.core.loop.extension import CallExtension
    from resilient.core.process.extension import WorkerExtension
    from resilient.core.protocol.startup import WorkerSettings
    from resilient.core.state.extension import StateExtension
    from resilient.core.state.protect import Protected


def call_extension(call: TrainCall) -> tuple[CallExtension, ...]:
    from resilient.ext.updates.call import CodeOfCall, KeepForUpdate, ProbationSteps

    point = call.generation_context.resume_point
    parts: list[CallExtension] = [CodeOfCall()]
    if UpdatePoint.of(point).only_keeps:
        parts.append(KeepForUpdate(call))
    if UpdatePoint.of(point).probation is not None:
        parts.append(ProbationSteps(call))
    return tuple(parts)


def worker_extension(context: ProcessContext) -> WorkerExtension | None:
    if not context.client.has_agent:
        return None
    from resilient.ext.updates.worker import UpdatesWorker

    return UpdatesWorker(context)


def state_extension(protected: Protected, settings: WorkerSettings) -> tuple[StateExtension, ...]:
    from resilient.ext.updates.state import CodeComparison

    return (CodeComparison(protected),)
