"""Connects the end of one training with the next one, and refuses the result of another call."""

import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager

from resilient.core import imports
from resilient.core.loop.call import TrainCall
from resilient.core.loop.context import ProcessContext
from resilient.core.process.extension import WorkerExtension
from resilient.core.process.run import raise_at
from resilient.ext.trainings.jobs import SEQUENCE
from resilient.ext.trainings.sequence import note_finish


class TrainingsWorker(WorkerExtension):
    def __init__(self, context: ProcessContext) -> None:
        super().__init__(context)
        self._inherits_stop = SEQUENCE.must_stop

    def begin_call(self, call: TrainCall) -> None:
        if self._inherits_stop:
            call.stopping.stop()

    @contextmanager
    def finishing(self, call: TrainCall) -> Iterator[None]:
        """End the call, unless it has only found the result of a different one."""
        point, rank = call.generation_context.resume_point, call.generation_context.rank
        is_idle = point.is_start and 0 < point.step == call.steps.step + call.steps.is_made
        if is_idle and rank == 0 and (refusal := SEQUENCE.trainings.refusal_at(point.step)):
            frames = (frame for frame, _ in traceback.walk_stack(None))
            caller = next(filter(imports.is_of_script, frames), sys._getframe())
            raise_at(refusal, caller, call, is_on_all=False)
        yield
        SEQUENCE.must_stop = call.steps.checkpoints.must_stop

    def close(self, rank: int, *, has_finished: bool) -> None:
        if has_finished and rank == 0:
            note_finish()
