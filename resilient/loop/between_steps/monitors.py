"""The work of the runtime on committed steps: checkpoints and comparisons.

`Monitors.attach` shows in one place which collectives run between two steps.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from resilient.devices.generation import GenerationContext
from resilient.errors import ConfigError
from resilient.ext.storage.disk_trigger import DiskTrigger
from resilient.ext.verify.verifier import Verifier
from resilient.loop.context import ProcessContext
from resilient.loop.epochs import AlreadyReturned
from resilient.loop.steps import StepPhase, Steps
from resilient.protocol.check_records import CUT
from resilient.state.small_state.rank_state import is_comparison_due

if TYPE_CHECKING:
    from resilient.ext.inject.recorder import Recorder


class Monitors:
    """The monitors of one call of the train function."""

    def __init__(
        self, context: ProcessContext, generation_context: GenerationContext, steps: Steps
    ) -> None:
        self._context, self._generation_context, self._steps = context, generation_context, steps
        self._protected = context.protected
        self._verifier: Verifier | None = None
        self._recorder: Recorder | None = None
        self._compared_step = max(1, generation_context.resume_point.step)
        self._seen_version = -1, 0  # see `_compare_small_state`
        self._disk = DiskTrigger(context, generation_context, steps)

    def attach(self) -> None:
        """Add the monitors to the steps, after the state was restored."""
        steps = self._steps
        steps.between_steps += [self.run_tasks, self._compare_small_state]
        self._protected.memory.begin_training()
        self._disk.attach()
        steps.before_optimizer.append(self._disk.write_deferred)
        steps.after_commit.append(self._protected.memory.keep_budget)
        if every := self._protected.context.verify_every:
            self._verifier = Verifier(every, self._generation_context.resume_point)
            steps.between_steps.append(self._verify_if_due)
        else:
            steps.between_steps += [self._disk.write_if_due, self._protected.memory.checkpoint]
            steps.between_steps.append(self._copy_before_wrong_step)
            steps.after_commit.append(self._protected.memory.note_commit)
            steps.before_last_step.append(self._copy_before_last_step)
            steps.sections.after_section.append(self._disk.write_again)
        steps.after_batches += [self.verify, self.run_tasks]
        if self._generation_context.resume_point.probation is not None:
            steps.before_commit.append(self._end_probation)

    def _end_probation(self) -> None:
        """Let no rank commit the last step of a probation before all states are known to be finite.
        Collective."""
        steps = self._steps
        if self._context.step + 1 != self._protected.context.probation_end:
            return
        if steps.optimizers and steps.rounds is None and not steps.has_optimized:
            # A gradient scaler or the script would keep a NaN out of the state for ever.
            steps.leave_with(ConfigError("each optimizer step was left out: is the loss NaN?"))
        steps.check_finite(votes=False)
        steps.votes.wait_for_all()

    def record(self, objects: Mapping[str, Any], stop: Callable[[], None]) -> None:
        """Record each optimizer step, and stop or end the run, if `resilient check` asks for it.

        Args:
            stop: stops the job at once, as after `job.stop()`.
        """
        context, generation, steps = self._context, self._generation_context, self._steps
        if (trial := context.trial) is None:
            return
        from resilient.ext.inject.recorder import Recorder  # it imports the slow compiler of torch

        name = f"{generation.generation}-{generation.rank}"
        recorder = self._recorder = Recorder(trial, objects, name, lambda: steps.step)
        has_mesh = context.parallel is not None
        recorder.begin(steps.step, generation.world_size, is_exact=context.exact, has_mesh=has_mesh)

        def between_steps() -> None:
            # A kill or a stop comes next. If it interrupted another rank in the last step, the
            # job would go back, and the trial would test a recovery to another step in each run.
            steps.votes.wait_for_all()
            if trial.lists_paths and generation.rank == 0:
                recorder.write_paths(self._protected.rank_state.fates())
            if trial.stop_step is not None and steps.step >= trial.stop_step:
                stop()
            if recorder.last_step + 1 >= trial.num_steps:
                Path(trial.directory, CUT).touch()
                raise AlreadyReturned

        steps.between_steps.append(between_steps)

    def _copy_before_last_step(self) -> None:
        """Copy the committed step to the memory of the node, or else to disk. Collective.

        The next step is committed only after the code that follows the batches. Without a copy, a
        stop during an evaluation would lose all steps since the newest checkpoint.
        """
        protected = self._protected
        self._steps.settle()
        self._compare_digests()
        protected.memory.checkpoint_if_ready()
        if not (protected.memory.is_on or protected.live.keeps_copy):
            self._disk.write_and_wait()

    def _copy_before_wrong_step(self) -> None:
        """Copy the last good step, if the next one was wrong before. Collective."""
        if self._context.step == self._generation_context.resume_point.precautions.wrong_step:
            self._protected.memory.checkpoint_now()
            self._copy_before_last_step()

    def run_tasks(self) -> None:
        """Run the due tasks of `job.every`. They may save the model, so verify the state first."""
        sections, step = self._steps.sections, self._steps.step
        if any(sections.recurring.due(step)):
            self._steps.check_finite()
            if self._verifier is not None:
                self._compare_tensors(self._verifier)
            sections.do_due(step)
            self._steps.check()

    def _compare_small_state(self) -> None:
        """Compare the ranks if it is time, or if a checkpoint would take them for replicas."""
        step = self._context.step
        # A rank comes here again if it alone looks at a batch, and the others would not answer.
        if (version := (step, self._protected.rank_state.num_sections)) == self._seen_version:
            return
        self._seen_version = version
        is_saved = self._disk.may_write(step) or self._protected.memory.is_due(step)
        if is_comparison_due(step):
            self._compare_ranks()
        elif is_saved or step <= self._protected.replicas.suspect_step:
            self._compare_digests()

    def _compare_digests(self) -> None:
        if self._context.step > self._compared_step and self._protected.replicas.digests_differ():
            self._compare_ranks()

    def _compare_ranks(self) -> None:
        if self._context.step > self._compared_step:
            self._compared_step = self._context.step
            self._steps.compare_ranks()

    def _verify_if_due(self) -> None:
        if self._verifier is not None and self._verifier.is_due(self._context.step):
            self.verify()

    def verify(self) -> None:
        """Compare the state of all ranks. If they agree, make the checkpoints of this step.

        All ranks also call this method before code that may save the model. Without
        `--verify-every`, it only checks that the state is finite.
        """
        self._steps.check_finite()
        verifier, step = self._verifier, self._steps.step
        if verifier is None or verifier.last_due_step == step:
            return
        if self._steps.phase is StepPhase.HELD:  # only a committed step can be copied
            if verifier.compared_step != step:
                self._compare_tensors(verifier)
            return
        self._compare_tensors(verifier)
        is_first, verifier.last_due_step = verifier.last_due_step is None, step
        if step and step % verifier.every == 0:
            self._disk.write_if_due()
            self._protected.memory.checkpoint_now()
        elif is_first:  # this reserves the memory
            self._protected.memory.checkpoint()

    def _compare_tensors(self, verifier: Verifier) -> None:
        """Raise Interrupted if the states of the ranks differ, although they are replicas."""
        live = self._protected.live
        if live.placement.is_whole:
            mismatch = verifier.compare(self._steps.step, live.tensors_to_verify())
            self._steps.leave_with(mismatch and (verifier.script_error(mismatch) or mismatch))
        self._steps.check()

    def finish(self) -> None:
        """Tell the user if the final state is not verified."""
        has_replicas = self._protected.live.placement.is_whole
        if self._verifier is not None and has_replicas and self._generation_context.rank == 0:
            self._verifier.warn_if_unverified(self._context.step)

    def close(self) -> None:
        """Release the objects of the script."""
        if self._recorder is not None:
            self._recorder.close()
        self._recorder = None
