"""Arms the faults of `--inject` for each generation, and causes those outside of the call."""

from __future__ import annotations

from resilient.loop.context import ProcessContext
from resilient.process.extension import WorkerExtension
from resilient.protocol import wire


class InjectWorker(WorkerExtension):
    """The faults of this process.

    Attributes:
        trial: the order of `resilient check`, if this command has started the job.
    """

    def __init__(self, context: ProcessContext) -> None:
        super().__init__(context)
        self.injector, self.trial = context.injector, context.trial

    def enter(self, start: wire.Start) -> None:
        self.injector.arm(start.injections, rank=start.rank, generation=start.generation)

    def reached(self, point: str) -> None:
        self.injector.reached(point, self.context.step)
