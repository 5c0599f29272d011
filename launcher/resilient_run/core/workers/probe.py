"""Reads the progress of workers, and finds out which of them the kernel has stopped.

A worker does not have to answer for this, because its heartbeat page is shared memory.
"""

import time
from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from resilient.core.protocol.activity import Activity
from resilient.core.protocol.events import WorkersHung
from resilient.core.protocol.model import Worker
from resilient_run.core.decisions.cluster.hang_detector import Pulse
from resilient_run.core.workers import diagnostics
from resilient_run.core.workers.process import WorkerProcess

SILENT_S = 0.5
"""The kernel is asked only about a process whose watcher has been silent for this time."""


def pulse(process: WorkerProcess) -> Pulse:
    """Return the progress of a worker, for the hang detector."""
    reading = process.page.read()
    sight, state = process.page.sight(), ""
    if time.monotonic() - sight.sampled_s > SILENT_S or process.page.waits_with_gil:
        state = diagnostics.process_state(process.pid)
    lacks_data = sight.waits_for_data and diagnostics.has_stopped_child(process.pid)
    return Pulse(
        process.worker,
        reading.generation,
        reading.step,
        Activity(reading.activity),
        reading.progress_ns / 1e9,
        commit_s=reading.commit_ns / 1e9,
        section=reading.section,
        section_timeout_s=reading.section_timeout_ns / 1e9,
        ticks=reading.ticks,
        is_stopped=state == diagnostics.STOPPED or lacks_data,
        sight=sight._replace(is_debugged=True) if state == diagnostics.TRACED else sight,
    )


def stopped_among(
    workers: Iterable[Worker], processes: Mapping[Worker, WorkerProcess]
) -> tuple[Worker, ...]:
    """Return those of the workers that the kernel has stopped."""
    return tuple(w for w in workers if w in processes and diagnostics.is_stopped(processes[w].pid))


def with_stopped(hung: WorkersHung, workers: Mapping[Worker, WorkerProcess]) -> WorkersHung:
    """Put the workers first that the kernel has stopped, because they cannot leave the
    generation."""
    stopped = stopped_among(hung.workers, workers)
    others = tuple(worker for worker in hung.workers if worker not in stopped)
    return replace(hung, workers=(*stopped, *others), stopped=stopped)


def stopped_inside(generation: int, workers: Iterable[WorkerProcess]) -> WorkersHung | None:
    """Return the workers that the kernel has stopped inside that generation, or None."""
    stopped = {w.worker: w for w in workers if diagnostics.is_stopped(w.pid)}
    pulses = [beat for beat in map(pulse, stopped.values()) if beat.generation == generation]
    if not pulses:
        return None
    age_s = time.monotonic() - min(beat.progress_s for beat in pulses)
    standing = tuple(beat.worker for beat in pulses)
    hung = WorkersHung(generation, standing, max(beat.step for beat in pulses), age_s)
    return replace(hung, stopped=standing)
