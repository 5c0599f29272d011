"""Adds the checks of a script to one call of the train function."""

from resilient.core.loop.call import TrainCall
from resilient.core.loop.extension import CallExtension, Objects
from resilient.core.state.manifest import Mesh
from resilient.ext.script_checks.reads import OtherReads
from resilient.ext.script_checks.script import ScriptChecks
from resilient.ext.script_checks.state import RestoreChecks
from resilient.ext.script_checks.worker import ScriptChecksWorker


class CheckedCall(CallExtension):
    """The checks of the script, of its loaders and of its global variables.

    Attributes:
        global_variables: None in a rehearsal, and without an agent.
    """

    def __init__(self, call: TrainCall) -> None:
        self._call = call
        of_worker = call.context.extensions.get(ScriptChecksWorker)
        self.global_variables = None if of_worker is None else of_worker.global_variables
        self._checks: ScriptChecks | None = None
        self._other_reads: OtherReads | None = None

    def leave_out(self, *objects: object) -> None:
        if self.global_variables is not None:
            self.global_variables.left_out += objects

    def before_restore(self, objects: Objects, mesh: Mesh | None) -> None:
        """Let a recovery compare the global variables, except for what the loaders look after."""
        checks = self._call.context.protected.extensions[RestoreChecks]
        checks.unrestored.variables = self.global_variables
        for hooks in self._call.loaders.protected:
            self.leave_out(*hooks.writes.watch.parts.values())

    def begin_training(self, objects: Objects) -> None:
        call = self._call
        fields = call.context.protected.fields
        is_restored = fields.is_restored_tensor
        self._checks = ScriptChecks(
            objects, call.generation_context, call.steps, is_restored, call.handled_names
        )

    def before_loop(self, objects: Objects) -> None:
        call = self._call
        if call.steps.has_loaders:
            watched = call.epochs.new_loaders.watched
            self._other_reads = OtherReads(watched, call.steps, call.handled_names)

    def extend_step(self, *, is_long: bool, ends_epoch: bool) -> None:
        steps, live = self._call.steps, self._call.context.protected.live
        if self._checks is None or steps.step >= 2:
            return
        if not (steps.gradients.has_run and live.has_gradients()):
            self._checks.note_untrained_batch()

    def between_steps(self) -> None:
        if self._checks is not None:
            self._checks.look()

    def after_batches(self) -> None:
        self.between_steps()

    def close(self) -> None:
        if self._checks is not None:
            self._checks.close()
        if self._other_reads is not None:
            self._other_reads.close()
        self._checks = self._other_reads = None
