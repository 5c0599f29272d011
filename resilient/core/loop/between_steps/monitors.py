"""The work of the runtime on committed steps: tasks, comparisons and checkpoints.

`Monitors.between_steps` shows in one place which collectives run between two steps.
"""

from typing import Protocol

from resilient.core.devices.generation import GenerationContext
from resilient.core.loop.context import ProcessContext
from resilient.core.loop.extension import StepHooks
from resilient.core.loop.steps import Steps
from resilient.core.state.small_state.rank_state import is_comparison_due
from resilient.core.stderr import say


class DurableCopies:
    """Copies of the state that outlive all nodes. By default, there are none."""

    def may_write(self, step: int) -> bool:
        """Return whether `write_if_due` may write this step. It is the same on all ranks."""
        return False

    def write_if_due(self) -> None:
        """Begin to write the committed step if it is time. Collective."""

    def write_and_wait(self) -> None:
        """Write the committed step before the training goes on. Collective."""


class CopyChooser(Protocol):
    """Takes over the choice of the steps that are copied.

    Attributes:
        every: only multiples of this number of steps are copied.
    """

    every: int

    def copy_if_due(self) -> None:
        """Make the copies of the committed step, if it gets any. Collective."""


class Monitors(StepHooks):
    """The monitors of one call of the train function. Extensions may set these attributes.

    Attributes:
        schedule: None: each step may be copied.
        needed_step: a step that is copied before the training goes on, or None.
    """

    def __init__(
        self, context: ProcessContext, generation_context: GenerationContext, steps: Steps
    ) -> None:
        self.durable = DurableCopies()
        self.schedule: CopyChooser | None = None
        self.needed_step: int | None = None
        self._context, self._generation_context, self._steps = context, generation_context, steps
        self._protected = context.protected
        self._memory = self._protected.memory
        self._live = self._protected.live
        self._records = self._protected.records
        self._replicas = self._protected.replicas
        self._changes = self._protected.changes
        self._compared_step = max(1, generation_context.resume_point.step)
        self._seen_version = -1, 0  # the step and its sections at the last `_compare_small_state`

    def needs_commit(self, step: int) -> bool:
        """Return whether `between_steps` will have work to do."""
        return (
            self.schedule is not None
            or self._memory.is_due(step)
            or self.durable.may_write(step)
            or is_comparison_due(step)
            or step <= self._replicas.suspect_step
            or step == self.needed_step
            or any(self._steps.sections.recurring.due(step))
        )

    def after_commit(self) -> None:
        self._memory.keep_budget()
        if self.schedule is None:
            self._memory.note_step(self._context.step)
        self.name_changes()

    def between_steps(self) -> None:
        if self._live.is_behind:
            return
        self.run_tasks()
        self._compare_small_state()
        if self.schedule is not None:
            self.schedule.copy_if_due()
            return
        self.durable.write_if_due()
        self._memory.checkpoint()
        if self._context.step == self.needed_step:
            self._memory.checkpoint_now()
            self._copy_committed_step()

    def before_last_step(self) -> None:
        """The next step is committed only after the code that follows the batches. Without a copy,
        a stop during an evaluation would lose all steps since the newest checkpoint."""
        if self.schedule is None and not self._live.is_behind:
            self._copy_committed_step()

    def after_batches(self) -> None:
        self.prepare_save()
        self.run_tasks()

    def _copy_committed_step(self) -> None:
        """Copy the step to the memory of the node, or else to a durable place. Collective."""
        self._steps.settle()
        self._compare_digests()
        self._memory.checkpoint_if_ready()
        if not (self._memory.is_on or self._live.keeps_copy):
            self.durable.write_and_wait()

    def prepare_save(self, *, may_copy: bool = True) -> None:
        """Let the extensions check the state, before code that may save the model. Collective."""
        self._steps.check_state()
        for hooks in self._steps.hooks:
            hooks.before_save(may_copy=may_copy)

    def run_tasks(self) -> None:
        """Run the due tasks of `job.every`. They may save the model, so verify the state first."""
        sections, step = self._steps.sections, self._steps.step
        if any(sections.recurring.due(step)):
            self.prepare_save(may_copy=False)
            sections.do_due(step)
            self._steps.check()

    def _compare_small_state(self) -> None:
        """Compare the ranks if it is time, or if a checkpoint would take them for replicas."""
        step = self._context.step
        # A rank comes here again if it alone looks at a batch, and the others would not answer.
        if (version := (step, self._records.num_sections)) == self._seen_version:
            return
        self._seen_version = version
        is_saved = self.durable.may_write(step) or self._memory.is_due(step)
        if is_comparison_due(step):
            self._compare_ranks()
        elif is_saved or step <= self._replicas.suspect_step:
            self._compare_digests()

    def _compare_digests(self) -> None:
        if self._context.step > self._compared_step and self._replicas.digests_differ():
            self._compare_ranks()

    def _compare_ranks(self) -> None:
        if self._context.step > self._compared_step:
            self._compared_step = self._context.step
            self._steps.compare_ranks()

    def name_changes(self) -> None:
        """Say once how the script differs from the checkpoint of an earlier start."""
        changes, place = self._changes.take(), self._generation_context
        if changes and place.rank == 0:
            step = place.resume_point.step
            say(f"changed since the checkpoint of step {step}: {'; '.join(changes)}")
