"""Arms the faults of `--inject` for each generation, and seeds the runs of `resilient check`."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from resilient.checks import suspicions
from resilient.ext.inject.check_records import TRIAL_SEED, note_suspicion, read_trial
from resilient.ext.inject.messages import InjectStart
from resilient.loop.call import TrainCall
from resilient.loop.context import ProcessContext
from resilient.process.extension import WorkerExtension
from resilient.protocol import wire
from resilient.protocol.page import Page
from resilient.state.small_state.rng import seed_rank

if TYPE_CHECKING:
    from resilient.ext.inject.injector import Injector


class InjectWorker(WorkerExtension):
    """The faults of this process.

    Attributes:
        injector: None until an order has named a fault.
        trial: the order of `resilient check`, if this command has started the job.
    """

    def __init__(self, context: ProcessContext) -> None:
        super().__init__(context)
        self.injector: Injector | None = None
        self.trial = read_trial()

    def enter(self, start: wire.Start) -> None:
        if self.injector is None and any(InjectStart.of(start).injections):
            from resilient.ext.inject.injector import Injector

            self.injector = Injector(self.context.page, self.context.client.wait_abort)
        if self.injector is not None:
            self.injector.arm(
                InjectStart.of(start).injections, rank=start.rank, generation=start.generation
            )

    def prepare(self, start: wire.Start, predecessor: Page | None) -> None:
        if self.trial is not None:
            suspicions.reviewer = partial(note_suspicion, self.trial)
        if self.trial is not None and self.trial.is_seeded:
            self.context.first_call.seed = TRIAL_SEED

    def begin_call(self, call: TrainCall) -> None:
        place = call.generation_context
        if self.trial is not None and self.trial.is_seeded and place.generation == 0:
            seed_rank(TRIAL_SEED, place.rank)  # like the run with plain torch, after any preamble

    def reached(self, point: str) -> None:
        if self.injector is not None:
            self.injector.reached(point, self.context.step)
