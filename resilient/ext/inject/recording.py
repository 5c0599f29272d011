"""Records each optimizer step, and stops or ends the run, as `resilient check` asks."""

from pathlib import Path

from resilient.core.loop.call import TrainCall
from resilient.core.loop.epochs import AlreadyReturned
from resilient.core.loop.extension import CallExtension, Objects
from resilient.ext.inject.check_records import CUT, TrialRun
from resilient.ext.inject.recorder import Recorder


class RecordedCall(CallExtension):
    """One call of the train function in a run of `resilient check`."""

    def __init__(self, call: TrainCall, trial: TrialRun) -> None:
        self._call, self._trial = call, trial
        self._recorder: Recorder | None = None

    def before_loop(self, objects: Objects) -> None:
        context, place, steps = self._call.context, self._call.generation_context, self._call.steps
        name = f"{place.generation}-{place.rank}"
        recorder = self._recorder = Recorder(self._trial, objects, name, lambda: steps.step)
        has_mesh = context.parallel is not None
        is_exact = steps.gradients.custom is not None and steps.gradients.custom.is_ordered
        features = (extension.feature_in_use() for extension in self._call.extensions)
        feature = next(filter(None, features), "")
        recorder.begin(
            steps.step, place.world_size, is_exact=is_exact, has_mesh=has_mesh, feature=feature
        )

    def needs_checkpoint(self, step: int) -> bool:
        """A stop or a kill must find the same step in each run, whatever a checkpoint costs."""
        return True

    def reached(self, point: str) -> None:
        call, trial, recorder = self._call, self._trial, self._recorder
        if point != "between-steps" or recorder is None:
            return
        # A kill or a stop comes next. If it interrupted another rank in the last step, the job
        # would go back, and the trial would test a recovery to another step in each run.
        call.steps.votes.wait_for_all()
        if trial.lists_paths and call.generation_context.rank == 0:
            fields = call.context.protected.fields
            recorder.write_paths(fields.fates())
        if trial.stop_step is not None and call.steps.step >= trial.stop_step:
            call.steps.checkpoints.stop()
        if recorder.last_step + 1 >= trial.num_steps:
            Path(trial.directory, CUT).touch()
            raise AlreadyReturned

    def close(self) -> None:
        """Release the objects of the script."""
        if self._recorder is not None:
            self._recorder.close()
        self._recorder = None
