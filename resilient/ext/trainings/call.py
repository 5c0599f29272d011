"""Lets a training that has finished in an earlier job run again only for its result."""

from resilient.core.loop.call import TrainCall
from resilient.core.loop.extension import CallExtension
from resilient.errors import ConfigError


class FinishedTraining(CallExtension):
    """A training whose result a later one has used."""

    def __init__(self, call: TrainCall) -> None:
        call.epochs.is_finished = True
        self._has_steps = call.generation_context.resume_point.step > 0

    def before_step_end(self) -> None:
        if self._has_steps:
            raise ConfigError(
                "this training has finished before, and a later one has used its result, but now "
                "it makes a further step. Keep its number of steps, and test a condition for an "
                "early stop at the top of the loop, from protected state"
            )
