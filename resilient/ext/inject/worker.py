"""Arms the faults of `--inject` for each generation, and seeds the runs of `resilient check`."""

from resilient.core.loop.call import TrainCall
from resilient.core.loop.context import ProcessContext
from resilient.core.process.extension import WorkerExtension
from resilient.core.protocol import wire
from resilient.core.state.small_state.rng import seed_rank
from resilient.ext.inject.check_records import TRIAL_SEED, read_trial
from resilient.ext.inject.injector import Injector
from resilient.ext.inject.messages import InjectStart


class InjectWorker(WorkerExtension):
    """The faults of this process.

    Attributes:
        trial: the order of `resilient check`, if this command has started the job.
    """

    def __init__(self, context: ProcessContext) -> None:
        super().__init__(context)
        self.injector = Injector(context.page, context.client.wait_abort)
        self.trial = read_trial()
        context.is_trial = self.trial is not None

    def enter(self, start: wire.Start) -> None:
        injections = InjectStart.of(start).injections
        self.injector.arm(injections, rank=start.rank, generation=start.generation)

    def prepare(self, start: wire.Start) -> None:
        if self.trial is not None and self.trial.is_seeded:
            self.context.first_call.seed = TRIAL_SEED

    def begin_call(self, call: TrainCall) -> None:
        place = call.generation_context
        if self.trial is not None and self.trial.is_seeded and place.generation == 0:
            seed_rank(TRIAL_SEED, place.rank)  # like the run with plain torch, after any preamble

    def reached(self, point: str) -> None:
        self.injector.reached(point, self.context.step)
