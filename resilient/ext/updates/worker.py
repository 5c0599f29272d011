"""Lets a worker take part in a generation only with the code version of this generation."""

from collections.abc import Iterator
from contextlib import contextmanager

from resilient.core.loop.call import TrainCall
from resilient.core.process import worker
from resilient.core.process.extension import Successor, WorkerExtension
from resilient.core.protocol import events as ev
from resilient.core.protocol import startup, wire
from resilient.errors import ConfigError
from resilient.ext.updates import trackers
from resilient.ext.updates.loading import CODE
from resilient.ext.updates.messages import CODE_VERSION, RunsCode, UpdatePoint


class UpdatesWorker(WorkerExtension):
    def describe_worker(self, report: ev.WorkerReady) -> ev.WorkerReady:
        return RunsCode.update(report, code=CODE.digest)

    def switch_to(self, start: wire.Start) -> bool:
        return CODE.enter(RunsCode.of(start).code)

    def prepare_successor(self, start: wire.Start, successor: Successor) -> None:
        successor.environment[CODE_VERSION] = RunsCode.of(start).code
        if RunsCode.of(start).code not in (
            "",
            CODE.digest,
        ):
            # The new preamble may have another seed.
            successor.generators = None

    def prepare(self, start: wire.Start) -> None:
        running = worker.running()
        is_stuck = running is not None and not running.caller.can_start_again
        if is_stuck and not CODE.enter(RunsCode.of(start).code):
            raise ConfigError("this rank has other code than the job, and cannot restart")
        probation = UpdatePoint.of(start.resume_point).probation
        if probation and not probation.allows(self.context.parallel):
            raise ConfigError(
                "an update cannot change parallel= or mesh=: stop the job, and start it again"
            )

    @contextmanager
    def calling(self, call: TrainCall) -> Iterator[None]:
        """Let the set-up find the files and the run of a tracker that the first one has had."""
        training = startup.read_settings().job_number
        CODE.begin_set_up(training, is_repeated=bool(call.generation_context.generation))
        try:
            with trackers.continuing_run(call, training):
                yield
        finally:
            CODE.end_set_up()
