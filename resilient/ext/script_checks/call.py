"""Adds the checks of a script to one call of the train function."""

from resilient.core.loop.call import TrainCall
from resilient.core.loop.extension import CallExtension, Objects
from resilient.ext.script_checks.new_code import NewCode
from resilient.ext.script_checks.reads import OtherReads
from resilient.ext.script_checks.script import ScriptChecks


class CheckedCall(CallExtension):
    """The checks of the script and of its loaders."""

    def __init__(self, call: TrainCall) -> None:
        self._call = call
        self._new_code: NewCode | None = None
        self._checks: ScriptChecks | None = None
        self._other_reads: OtherReads | None = None

    def begin_training(self, objects: Objects) -> None:
        self._checks = ScriptChecks(objects, self._call)

    def before_loop(self, objects: Objects) -> None:
        call = self._call
        self._new_code = NewCode(objects, call.context.protected.fields, call.handled_names)
        if call.steps.has_loaders:
            watched = call.epochs.new_loaders.watched
            self._other_reads = OtherReads(watched, call.steps, call.handled_names)

    def begin_epoch(self, number: int) -> None:
        if self._checks is not None:
            self._checks.carried.num_epochs += 1
            self._checks.is_due = True
        if self._new_code is not None:
            self._new_code.begin_epoch()

    def after_read(self) -> None:
        if self._checks is not None:
            self._checks.is_due = True
        if self._new_code is not None and not self._call.context.protected.result.is_returning:
            self._call.steps.leave_with(self._new_code.refusal())

    def extend_step(self, *, is_long: bool, ends_epoch: bool) -> None:
        steps, live = self._call.steps, self._call.context.protected.live
        if self._checks is None or steps.step >= 2:
            return
        if not (steps.gradients.has_run and live.has_gradients()):
            self._checks.note_untrained_batch()

    def between_steps(self) -> None:
        if self._new_code is not None:
            self._call.steps.leave_with(self._new_code.begin_step())
        if self._checks is not None:
            self._checks.look()

    def after_batches(self) -> None:
        self.between_steps()

    def close(self) -> None:
        if self._checks is not None:
            self._checks.close()
        if self._other_reads is not None:
            self._other_reads.close()
        self._checks = self._other_reads = self._new_code = None
