"""Connects the checkpoint directory with one call of the train function."""

from resilient.core.loop.call import TrainCall
from resilient.core.loop.extension import CallExtension, Objects
from resilient.core.stderr import say
from resilient.ext.storage import starts
from resilient.ext.storage.checkpoint_reader import newest_objects
from resilient.ext.storage.disk_trigger import DiskTrigger
from resilient.ext.storage.messages import CheckpointOptions, ClaimStatus


class StoredCall(CallExtension):
    """Reads and writes the checkpoints on disk."""

    def __init__(self, call: TrainCall, options: CheckpointOptions) -> None:
        self._call, self._options, self._place = call, options, call.generation_context
        self._trigger = DiskTrigger(call.context, call.generation_context, call.steps)
        call.steps.checkpoints.disk = self._trigger

    def saved_objects(self) -> Objects:
        """Return the metadata of the newest checkpoint up to the resume point."""
        point = self._place.resume_point
        step = point.step or point.precautions.saved_step  # a replay needs the training's seed
        return newest_objects(self._options.directory, step) if step else {}

    def goes_back(self) -> bool:
        return self._options.must_go_back()

    def restored(self, objects: Objects, step: int) -> None:
        if self._place.rank == 0:
            starts.leave_newer(self._options, self._place.resume_point)

    def begin_training(self, objects: Objects) -> None:
        self._trigger.begin_training(only_every=self._call.context.protected.context.verify_every)

    def before_step_end(self) -> None:
        self._call.context.client.notice(ClaimStatus).check()
        self._trigger.before_step_end()

    def finish(self) -> None:
        point, steps, epochs = self._place.resume_point, self._call.steps, self._call.epochs
        is_idle = point.is_start and steps.is_protected and not steps.has_stepped
        if is_idle and self._place.rank == 0 and not epochs.is_finished:
            say(
                f"no step was left to make after the checkpoint of step {point.step}. To train "
                f"further, {epochs.advice_for_more()}. To begin a new training, choose "
                "another --checkpoint-dir"
            )
