"""Follows the steps of the script, and finds the end of each loop body.

Theory of operation
-------------------

A *step* is everything that the script does with one global batch. A step is *made* when a protected
optimizer has stepped, or when a gradient scaler or the script has skipped it. It *ends*, and is
counted, at the next call of the runtime, usually the request for the next batch. So the code
between `optimizer.step()` and the next batch belongs to the step. If the script requests a batch
before the step is made, this batch belongs to the step, too. At the end of the body, some steps get
a checkpoint, to which the job returns after a fault; see checkpoints.py.

**The last step of an epoch includes the code after the batches.** This step is *held*, and ends
when every rank has come to the end of the epoch. So a fault in an evaluation returns to the step
before, which gets a checkpoint if the loader has a length. The last batch is repeated, which sets
variables such as `loss` again, and changes to protected objects take effect exactly once. A `break`
comes without notice. So after a `break`, a fault returns to an older checkpoint.

An epoch can also end when its last step is counted already: the script leaves the loop before
`optimizer.step()`, or a framework runs the loop. The code after the batches is a *section* then,
which gives the step a new version; see sections.py. Each epoch ends with a checkpoint,
unless an accumulation goes on in the next epoch. Its gradients may differ between the ranks, or lie
inside FSDP, so the checkpoint waits until that step has ended.

**The end of a loader does not end a step.** A script that reads a short group of batches ahead
meets this end before its optimizer step. Another script never makes that step. So the section
begins in both cases, and is abandoned if the step is made after all; see `end_pass`.

A `StepStrategy` decides when a step is made. The usual one is in optimizer_hooks.py.

`TRANSITIONS` lists all changes of the phase. Nothing outside of this file sets the phase.
"""

import enum
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim import Optimizer

from resilient.core.devices import timeouts
from resilient.core.devices.generation import GenerationContext
from resilient.core.devices.step_clock import StepClock
from resilient.core.devices.streams import side_streams
from resilient.core.gradients.averaging import Gradients
from resilient.core.loop.between_steps.body import LoopBody
from resilient.core.loop.between_steps.call_sites import CallSite
from resilient.core.loop.checkpoints import Checkpoints
from resilient.core.loop.context import ProcessContext
from resilient.core.loop.extension import (
    CallExtensions,
    Finding,
    Objects,
    StepHooks,
    StepListeners,
    StepStrategy,
)
from resilient.core.loop.metrics import LineQueue
from resilient.core.loop.sections import AFTER_BATCHES, Section, Sections
from resilient.core.loop.votes import ABORT_WAIT_S, Votes
from resilient.core.patches import around, patch
from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.activity import Activity
from resilient.core.protocol.model import ResumeKind
from resilient.core.state.manifest import Mesh
from resilient.core.torch_private.gloo import ConnectionWatch
from resilient.errors import ConfigError, Interrupted, StaleGeneration

MAX_BATCHES_IN_STEP = 300
"""A step with this many batches may never end, so the job looks for a reason."""


class StepPhase(enum.Enum):
    """The place of the train function in its loops.

    Attributes:
        BUILDING: before `job.protect`.
        STEPPING: in a step, or between two steps.
        BEFORE_BATCHES: between `for epoch` and the loop over the batches.
        LAST_STEP: the loop has the last batch of an epoch.
        HELD: after the batches of an epoch. The last step is made, but not counted.
        AMENDING: after the batches of an epoch. The last step is counted.
        ENDED: the call of the train function is over.
    """

    BUILDING = enum.auto()
    STEPPING = enum.auto()
    BEFORE_BATCHES = enum.auto()
    LAST_STEP = enum.auto()
    HELD = enum.auto()
    AMENDING = enum.auto()
    ENDED = enum.auto()


TRANSITIONS: dict[StepPhase, dict[StepPhase, str]] = {
    StepPhase.BUILDING: {
        StepPhase.STEPPING: "the state is restored, or the script trains without job.protect",
    },
    StepPhase.STEPPING: {
        StepPhase.BEFORE_BATCHES: "an epoch begins, or the script has only peeked at a batch",
        StepPhase.LAST_STEP: "the loop gets the last batch of the epoch",
        StepPhase.HELD: "the script leaves the loop after an optimizer step",
        StepPhase.AMENDING: "the loop ends without a step in progress",
    },
    StepPhase.BEFORE_BATCHES: {
        StepPhase.STEPPING: "the script requests a batch",
        StepPhase.HELD: "the epoch has an optimizer step, but no batch",
        StepPhase.AMENDING: "the epoch has no step",
    },
    StepPhase.LAST_STEP: {
        StepPhase.STEPPING: "the script gives the batch back, or gets another one",
        StepPhase.HELD: "the step is made",
        StepPhase.AMENDING: "the script leaves the loop before the optimizer step",
    },
    StepPhase.HELD: {StepPhase.STEPPING: "the epoch ends, and the step is counted"},
    StepPhase.AMENDING: {
        StepPhase.STEPPING: "the epoch ends, and the section changes the step",
        StepPhase.LAST_STEP: "the script makes the step within which the loader has ended",
    },
    StepPhase.ENDED: {},
}
"""For each phase, the phases that can follow, and why. ENDED can follow every phase."""


class Steps:
    """The steps of one call of the train function.

    Attributes:
        is_protected: the script has called `job.protect`.
        has_loaders: it has protected a loader.
        has_own_checkpoints: see `Loop.use_checkpoints`.
        reports_early: a step before `job.protect` already tells the agent that the rank trains.
        set_up_s: see `events.WorkerRestored`.
        has_stepped: a step has ended in this call.
        pending: the sources of the protected batches that the loop has received in this step.
        has_failed_read: a protected loader has raised an error since the newest batch.
        finding: why this rank leaves the generation by itself; see `leave_with`.
        lines: those of `job.log` that are not written yet.
        optimizers: the protected optimizers.
        num_updates: the number of steps of the protected optimizers in this call.
        num_batches: the number of protected batches that the loop has received in this call.
        hooks: the extensions, and then the parts of the kernel that follow the steps. There are
            none before `begin` and after `close`.
        before_vote: is called before this rank confirms the gradients of its step.
        substituted_steps: returns the next run of steps whose batches are replaced, counted from
            the given step.
    """

    def __init__(
        self,
        context: ProcessContext,
        generation_context: GenerationContext,
        device: torch.device,
        extensions: CallExtensions,
    ) -> None:
        self.phase = StepPhase.BUILDING
        self.strategy = StepStrategy()
        self.hooks = StepListeners()
        self.before_vote: Callable[[], None] = lambda: None
        self.substituted_steps: Callable[[int], range] = lambda step: range(0)
        self.is_protected = self.has_loaders = self.has_own_checkpoints = False
        self.reports_early, self.has_stepped = True, False
        self.set_up_s: float | None = None
        self.pending: set[object] = set()
        self.has_failed_read = False
        self.finding: Finding | None = None
        self.optimizers: Sequence[Optimizer] = ()
        self.num_updates = self.num_batches = 0
        self.clock = StepClock(context.page, device, generation_context.world_size)
        self.gradients = Gradients(
            generation_context, device, has_own_mesh=context.has_own_mesh, clock=self.clock
        )
        self.lines = LineQueue(
            context.metrics, context.page, generation_context.generation, generation_context.rank
        )
        self.body = LoopBody()
        self.votes = votes = Votes(context, generation_context, device)
        self.sections = Sections(context, votes, self._after_section)
        self.checkpoints = Checkpoints(
            context, generation_context, votes, self.gradients, self.sections.recurring
        )
        self.connections = ConnectionWatch()
        self._context, self._generation_context = context, generation_context
        self._protected, self._extensions = context.protected, extensions
        self._live = self._protected.live
        self._replicas = self._protected.replicas
        self._num_further_batches = 0  # in the step in progress
        self._batches_per_step = 1  # of the step before
        self._is_in_body = False  # of the newest step, which is counted
        self._has_begun = False  # the work between two steps has run in this call
        self._is_late = False  # the loader of this epoch has ended within a step
        self._has_accumulated = False  # the step in progress has had a backward pass
        self._spans_epochs = False  # it has begun in an earlier epoch
        self._step_after_epoch = -1  # the newest step that has done so
        self._num_local_steps = 0  # steps in `no_sync()`
        self._after_batches: Section | None = None  # in the phases HELD and AMENDING
        self._is_on_cpu, self._undo = device.type == "cpu", ExitStack()

    def _move(self, phase: StepPhase) -> None:
        assert phase in TRANSITIONS[self.phase], f"{self.phase.name} cannot become {phase.name}"
        self.phase = phase

    # ------------------------------------------------------------ questions

    @property
    def step(self) -> int:
        """The number of steps that are counted or held."""
        is_early = not self.is_protected and self.phase is not StepPhase.ENDED
        if is_early or self.phase is StepPhase.BUILDING:
            return self._generation_context.resume_point.step
        return self._context.step + (self.phase is StepPhase.HELD)

    @property
    def is_made(self) -> bool:
        """Whether the step in progress is made, and neither counted nor held yet."""
        return self.is_protected and self.phase is not StepPhase.HELD and self.strategy.is_made

    @property
    def has_trained(self) -> bool:
        """Whether an optimizer has stepped for the newest global batch."""
        return self.is_made or self.strategy.has_stepped

    @property
    def is_in_section(self) -> bool:
        """Whether a section runs, which cannot turn out to be a part of a step."""
        return self.sections.is_running and not self._may_reopen

    @property
    def _may_reopen(self) -> bool:
        return self._is_late and self.phase is StepPhase.AMENDING

    @property
    def is_after_batches(self) -> bool:
        """Whether the script runs the code after the batches of an epoch."""
        return self._after_batches is not None

    @property
    def follows_empty_pass(self) -> bool:
        """Whether the batches of a restored epoch have ended before this call has made a step."""
        return self.phase is StepPhase.AMENDING and self.step > 0 and not self.has_stepped

    @property
    def is_between_steps(self) -> bool:
        """Whether the loop has received no batch and made no step since the newest one ended."""
        is_in_step = self.pending or self.is_made or self._spans_epochs
        return self.phase is StepPhase.STEPPING and not is_in_step

    @property
    def has_lost_connection(self) -> bool:
        """Whether a connection to another rank has ended in this generation."""
        return not self.connections.are_open()

    # ------------------------------------------------------------ leaving the generation

    def check(self) -> None:
        """Check that the generation still runs.

        Raises:
            Interrupted: it was aborted.
            StaleGeneration: it has ended, and the script still uses its `Job`.
            ConfigError: a check has found a mistake in the script.
        """
        generation = self._generation_context.generation
        if self.phase is StepPhase.ENDED:
            raise StaleGeneration(
                "this Job is from an earlier call of the train function: use the one that the "
                "current call is given",
                generation=generation,
                rank=self._generation_context.rank,
            )
        if isinstance(self.finding, ConfigError):
            raise self.finding
        if self.finding is not None:
            raise Interrupted("the job has interrupted this rank")
        self._context.check(generation)

    def leave_with(self, finding: Finding | None) -> None:
        """Leave the generation if there is a finding, now or from before. Each later `check` raises
        the exception again, because the script or a generator may swallow it."""
        if finding is not None:
            self.votes.settle()  # wrong collectives may have caused it
        self.finding = self.finding or finding
        if self.finding is not None:
            self.check()

    def forbid_saves(self) -> None:
        """Raise the exception of a finding at the next save, because a `break` has swallowed it.
        The script would otherwise replace its good file with wrong weights."""

        def save(below: Any, *args: Any, **kwargs: Any) -> Any:
            self.check()
            return below(*args, **kwargs)

        if self.finding is not None:
            patch(torch, "save", around(save), until=self._undo)
            patch(torch.nn.Module, "state_dict", around(save), until=self._undo)

    def check_state(self, *, waits: bool = True) -> None:
        """Raise Interrupted if the state must not be saved. All ranks call this at the same places.

        The first call after each step may read the state, and wait for the device.

        Args:
            waits: wait until all shards are known to be good. False: the caller waits for all ranks
                next, which shows the same.
        """
        self.votes.confirm_update()
        for hooks in self.hooks:
            hooks.check_state(waits=waits)

    def prepare_save(self) -> None:
        """Let the extensions check the state, before code that may save the model. Collective."""
        self.check_state()
        for hooks in self.hooks:
            hooks.before_save()

    def check_own_state(self) -> None:
        """Raise Interrupted if this rank has a finding, or its own state must not be saved."""
        for hooks in self.hooks:
            hooks.check_own_state()
        self.leave_with(None)

    def reached(self, point: str) -> None:
        """Tell the extensions that the call has come to this point."""
        for hook in self._extensions.reached:
            hook(point)

    # ------------------------------------------------------------ the beginning and the end

    def watch(self, objects: Objects, mesh: Mesh | None) -> None:
        """Follow the steps of the optimizers. Call this before the state is restored.

        These hooks must run before those of `Protected`, which mark the state as changed. If one of
        these hooks is interrupted, the state is still that of the checkpoint.
        """
        self.strategy.add_objects(objects, mesh)
        optimizers = [value for value in objects.values() if isinstance(value, Optimizer)]
        self.is_protected, self.optimizers = True, optimizers
        self.strategy.watch(optimizers)

    def begin(self, step: int, hooks: list[StepHooks]) -> None:
        """Begin to train, because the state of this step is restored."""
        self._context.step, self.hooks = step, StepListeners(hooks)
        self._context.page.set_step(step)
        self.checkpoints.hooks = self.hooks
        self.votes.has_wish = self.checkpoints.has_wish
        self.votes.propose_next_step = self.checkpoints.propose_vote
        self.votes.guard_saves()
        side_streams.mark()
        self.strategy.begin()
        self._context.client.call_at_abort(self._leave_step_early)
        self._report_restored()

    def _leave_step_early(self) -> None:
        """End a step that cannot complete at its next module or gradient.

        The control thread calls this at an abort, so a healthy step pays nothing for the checks.
        """

        def check(*_: Any) -> None:
            if not torch.compiler.is_compiling():
                self.check()

        self._undo.enter_context(register_module_forward_pre_hook(check))
        self.gradients.check_each(check)

    def begin_call(self) -> None:
        """Refuse a call after the end. The first call reports to the agent that the rank trains."""
        if self.phase is StepPhase.ENDED:
            self.check()
        if self.phase is StepPhase.BUILDING:
            self._report_restored()

    def _report_restored(self) -> None:
        if self.phase is StepPhase.BUILDING:  # else the script has read a batch before `protect`
            self._move(StepPhase.STEPPING)
        self._context.page.act(Activity.TRAINING)
        if not (self.is_protected or self.reports_early):
            return
        report = ev.WorkerRestored(
            wire.SELF,
            self._generation_context.generation,
            set_up_s=self.set_up_s,
            timeout_s=timeouts.longest_s(),
            has_own_checkpoints=self.has_own_checkpoints,
        )
        for extension in self._extensions:
            report = extension.describe_restore(report)
        self._context.client.send(report)

    def close(self) -> None:
        """Remove all hooks, because the call of the train function is over."""
        self._context.client.call_at_abort(None)
        self.phase = StepPhase.ENDED
        self.body.close()
        if self._after_batches is not None:
            self._after_batches.leave()
        self.gradients.detach()
        self.votes.close()
        self.checkpoints.close()
        self.strategy.close()
        self.clock.close()
        self._undo.close()
        self.is_protected, self.optimizers = False, ()
        self.strategy, self.hooks = StepStrategy(), StepListeners()
        self.sections.recurring.tasks.clear()
        self.pending.clear()

    # ------------------------------------------------------------ in a step

    def begin_step(
        self, source: object, *, ends_epoch: bool, num_left: int | None, max_steps: float
    ) -> None:
        """Note that the loop receives a protected batch now.

        Args:
            num_left: see `GlobalBatch.num_left`.
            max_steps: the most steps that the loop will make after this one.
        """
        forecast, per_step = self.checkpoints.forecast, self._batches_per_step
        num_steps = min(max_steps, math.inf if num_left is None else num_left // per_step)
        forecast.expect_end(self._context.step + 1, num_steps)
        self.pending.add(source)
        self.num_batches += 1
        self.strategy.begin_batch()
        if ends_epoch:
            forecast.forget_end()
        if ends_epoch and self.phase is StepPhase.STEPPING:
            self._move(StepPhase.LAST_STEP)

    def take_back(self, source: object) -> None:
        """Note that the script has only peeked at its batch, and does not train on it."""
        self.pending.discard(source)
        self.strategy.count_batches(-1)
        self.withdraw_end()

    def withdraw_end(self) -> None:
        """Note that the step in progress is not the last one of its epoch."""
        if self.phase is StepPhase.LAST_STEP:
            self._move(StepPhase.STEPPING)

    def extend_step(self, *, ends_epoch: bool) -> None:
        """Let the step go on with another batch, because no optimizer has stepped for the last one.

        The script has left this batch out, or accumulates its gradients by hand. It may also have
        caught the error of a collective. Its next collective would then meet another one of the
        other survivors, and gloo ends a process for this. So the rank waits for the abort.
        """
        if self.connections.has_new_break():
            self._context.client.wait_abort(self._generation_context.generation, ABORT_WAIT_S)
            self.check()
        is_long = False
        if self.strategy.ends_with_update:  # otherwise each step has many batches
            self._num_further_batches += 1
            self._has_accumulated |= self.gradients.has_run
            is_long = self._num_further_batches % MAX_BATCHES_IN_STEP == 0
        for hooks in self.hooks:
            hooks.extend_step(is_long=is_long, ends_epoch=ends_epoch)
        self.pending.clear()
        self._context.page.progress()
        if self.phase is StepPhase.LAST_STEP:
            self._move(StepPhase.STEPPING)

    def vote_for_step(self, optimizer: Optimizer | None) -> None:
        """Confirm the gradients of the step, unless this rank has done so."""
        self.leave_with(None)
        self._leave_body()
        self.before_vote()
        # Gloo gives no wrong gradients, so CPUs vote only for their wishes.
        step = self._context.step
        is_due = step + 1 >= self.votes.next_step or self.checkpoints.step == step
        if is_due or not self._is_on_cpu:
            self.votes.before_optimizer()
        if self.checkpoints.step == step and not self._live.is_copied:
            self.votes.settle()  # wrong gradients must not overwrite the only copy of a checkpoint
        for before_optimizer in self.hooks.before_optimizer:
            before_optimizer(optimizer)

    def notice_local_step(self) -> None:
        """Compare the ranks in the first two steps in `no_sync()`. One may end with an average."""
        if self.gradients.are_local and self._num_local_steps < 2:
            self._replicas.must_compare = True

    # ------------------------------------------------------------ the end of a step

    def end_step(self, *, always: bool = False, goes_on: bool = False) -> None:
        """End the step in progress if it is made, or hold it if it is the last one of an epoch.

        Args:
            always: the step counts as made, even if no optimizer has stepped.
            goes_on: the body of the loop goes on after this call.

        Raises:
            Interrupted: the generation was aborted.
        """
        self._end_if_made(always=always)
        if self._is_in_body and not self.is_after_batches and not (goes_on and self.has_loaders):
            self._is_in_body = False
            self._take_checkpoint_if_due(is_open=goes_on)

    def _end_if_made(self, *, always: bool = False) -> None:
        self.begin_call()
        if self._may_reopen and (always or self.is_made):
            self.reopen()
        if (always or self.is_made) and not self.is_after_batches:
            if self.phase is StepPhase.LAST_STEP:
                self._hold()
            else:
                self._close_step()
                is_initial = self._generation_context.resume_point.kind is ResumeKind.INITIAL
                is_first = not self._context.step or (is_initial and not self.has_stepped)
                if is_first or self._replicas.must_compare:
                    self.checkpoints.compare_ranks()
                self._count()
        self.check()

    def _close_step(self) -> None:
        """End the work on the batch."""
        self.notice_local_step()  # a gradient scaler may have skipped the step on this rank alone
        self._num_local_steps += self.gradients.are_local
        self.gradients.settle()
        self.vote_for_step(None)
        for hook in self.hooks.before_step_end:
            hook()
        if self.checkpoints.disk is not None:
            self.checkpoints.disk.before_step_end()
        self.strategy.close_step()
        self.pending.clear()
        self.clock.commit(self._context.step + 1)

    def _count(self) -> None:
        """Count the step that is closed. This is all that a usual step costs."""
        context = self._context
        self._protected.count_step(context.step + 1)
        context.step += 1
        context.page.commit(context.step)
        self.has_stepped = self._is_in_body = True
        self._batches_per_step, self._num_further_batches = 1 + self._num_further_batches, 0
        if self._spans_epochs:  # it makes up for the checkpoint of the epoch
            self._step_after_epoch = context.step
        self._has_accumulated = self._spans_epochs = False
        self.votes.end_step()
        self.strategy.after_step()
        self.connections.update()
        self.lines.write()
        for hook in self.hooks.after_step:
            hook()
        self.checkpoints.note_step()

    def _take_checkpoint_if_due(self, *, is_open: bool) -> None:
        checkpoints, step = self.checkpoints, self._context.step
        is_again = checkpoints.step == step  # a section has preceded `job.commit`
        self._live.num_sections += is_again
        # Code after `job.commit` may keep the checkpoint of a task from counting during that task.
        has_task = self.body.has_commits and any(self.sections.recurring.due(step + 1))
        is_wanted = is_again or has_task or checkpoints.is_wanted(step)
        is_wanted |= step == self._step_after_epoch
        # Such a strategy needs the parameters of the step before.
        is_needed = is_wanted or not self.strategy.ends_with_update
        if is_needed or (checkpoints.is_due(step) and not checkpoints.is_put_off(step)):
            checkpoints.take(is_wanted=is_wanted, is_open=None if self.has_loaders else is_open)

    def end_training(self) -> None:
        """End the last step, because the train function has returned. Collective."""
        self._end_if_made()
        if self.is_protected:
            self.checkpoints.take_last()
        else:
            self.votes.confirm()

    def take_checkpoint(self) -> None:
        """Let the memory of the node have the newest step, if no other has begun. Collective."""
        if not (self.is_between_steps and self.has_stepped):
            return
        if self.checkpoints.step == self._context.step:
            self._protected.memory.copy(is_wanted=True)
        else:
            self.checkpoints.take()

    def _leave_body(self) -> None:
        """Confirm an open checkpoint, because the script has come to its next step."""
        self._is_in_body = False
        if self.checkpoints.is_open:
            self.checkpoints.confirm()
            self.checkpoints.stop_if_due()

    # ------------------------------------------------------------ between two steps

    def run_between_steps(self) -> None:
        """Do what all ranks do together between two steps, or after the batches of an epoch."""
        if self.phase is StepPhase.HELD:
            for hooks in self.hooks:
                hooks.after_batches()
            self.prepare_save()
            self.run_tasks()
        elif self.phase is not StepPhase.AMENDING and self.is_protected:
            for hook in self.hooks.between_steps:
                hook()
            self.run_tasks()
            if not self._has_begun:  # a rank comes here again if it alone peeks at a batch
                self._has_begun = True
                self.checkpoints.copy_restored()
            if not self._spans_epochs:  # the next start would repeat the code that wants the stop
                self.checkpoints.stop_if_due()
            self.reached("between-steps")

    def run_tasks(self) -> None:
        """Run the due tasks of `job.every`. They may save the model, so verify the state first."""
        tasks, step = self.sections.recurring, self.step
        if not any(tasks.due(step)):
            return
        self.prepare_save()
        for task in tasks.due(step):
            with self.sections.begin(task.name, task.timeout_s) as section:
                for extension in self._extensions:
                    extension.begin_task(step)
                task.call()
                tasks.mark(task, step)
                section.end()
        self.check()

    def go_on(self) -> None:
        """Do the work between two steps, because the script turns to its next batch."""
        self.run_between_steps()
        if self.is_protected and not self.is_after_batches:
            self.reached("batch")

    @contextmanager
    def section(self, name: str, timeout_s: float | None, site: CallSite) -> Iterator[None]:
        """Run the body of `with job.section(...)`."""
        self.strategy.check_may_commit("job.section()")
        is_in_loop = self.phase in (StepPhase.STEPPING, StepPhase.LAST_STEP)
        is_in_loop &= not self.sections.is_running
        follows_step = is_in_loop and self._follows_step(site)
        if is_in_loop and not follows_step:
            self._leave_body()  # a stop in this section needs the step before
        self._end_if_made()
        if is_in_loop:
            forecast, step = self.checkpoints.forecast, self.step
            forecast.note_section(site, step + (not follows_step), step)
        if self.phase is StepPhase.STEPPING:  # else the end of the batches has done this
            self.check_state()  # the section may save the model
        for hooks in self.hooks:
            hooks.before_section()
        if not follows_step or self.phase is not StepPhase.STEPPING:
            with self.sections.within_step(name, timeout_s):
                yield
            return
        num_before = self._live.num_sections
        try:
            with self.sections.after_step(name, timeout_s):
                yield
        except Exception:  # the script may handle it
            self.checkpoints.drop_open()
            raise
        if self._live.num_sections == num_before:  # the section has failed on another rank
            self.checkpoints.drop_open()
        elif not self.has_loaders and self.checkpoints.step != self._context.step:
            # The script may not call `job.commit` any more in this step.
            self._take_checkpoint_if_due(is_open=True)

    def _follows_step(self, site: CallSite) -> bool:
        """Return whether a section stands after the newest step, in the same pass of the loop."""
        if self.is_made or self.pending or not self.has_stepped:
            return self.is_made
        return self._is_in_body if self.has_loaders else self.body.follows(self.step, site)

    def follows_commit(self, site: CallSite) -> bool:
        """Return whether a call stands after `job.commit`, in a loop without a protected loader."""
        return not self.has_loaders and self.is_between_steps and self._follows_step(site)

    def is_in_ended_step(self, site: CallSite) -> bool:
        """Return whether a call stands in the body of a step that is counted already."""
        return self._is_in_body or self.follows_commit(self.body.part_of_script(site))

    def _after_section(self) -> None:
        """Give the newest step its next version, and its checkpoint if it has one."""
        is_before_step = self.phase is StepPhase.BEFORE_BATCHES and not self._spans_epochs
        if self.is_between_steps or is_before_step:
            self._live.num_sections += 1
            if self.checkpoints.step == self._context.step:
                self.checkpoints.take(is_open=self.checkpoints.is_open or None)

    # ------------------------------------------------------------ epochs

    def begin_epoch(self) -> None:
        """Handle the beginning of the code before the batches of an epoch."""
        self.votes.settle()
        self._move(StepPhase.BEFORE_BATCHES)

    def begin_batches(self) -> None:
        """Handle the end of the code before the batches."""
        self._move(StepPhase.STEPPING)

    def end_pass(self) -> None:
        """Handle the end of a protected loader, which may come within a step."""
        if not self.is_after_batches and not self.is_made:
            self._is_late = bool(self.pending or self._num_further_batches)
        self.end_batches()

    def reopen(self) -> None:
        """Return to the step within which the loader has ended, if there is one."""
        if self._may_reopen:
            assert self._after_batches is not None
            self._after_batches.leave()
            self._after_batches = None
            self._move(StepPhase.LAST_STEP)
            # An evaluation may follow without any call, and an abort must end it.
            self._context.client.is_interruptible = True

    def end_late_step(self) -> None:
        """Hold the step within which the loader has ended, if the script has made it."""
        if self._is_late and (self.is_made or self.phase is StepPhase.HELD):
            self.end_step()
            self._is_late = False
            self.run_between_steps()

    def end_batches(self) -> None:
        """Handle the beginning of the code after the batches. A second call does nothing."""
        if self._may_reopen and self.is_made:  # a gradient scaler has skipped the optimizer
            self.reopen()
        if self.is_after_batches:
            return
        self.strategy.end_batches()
        if self.is_made:
            self._hold()
            return
        self.votes.settle()
        self._move(StepPhase.AMENDING)
        self.pending.clear()
        self._after_batches = self.sections.begin(AFTER_BATCHES)

    def _hold(self) -> None:
        """Keep the step that is made from being counted before the end of the epoch."""
        self._context.client.is_interruptible = False
        try:
            self._close_step()
            self.votes.settle()
        finally:
            self._move(StepPhase.HELD)  # even after an error, the step must not be counted now
            self._after_batches = self.sections.begin(AFTER_BATCHES, may_write=False)
        self._protected.begin_change()

    def end_epoch(
        self, advance: Callable[[bool], None], *, flag: bool = False, may_span: bool = False
    ) -> None:
        """Wait until every rank has run the code after the batches, and take a checkpoint.

        Args:
            advance: moves the protected position in the data to the next epoch. Its argument is
                whether any rank has passed a true `flag`.
            may_span: a further epoch follows, in which an accumulation may go on. This is
                equal on all ranks, and excludes `flag`.
        """
        self.end_batches()
        self.end_late_step()
        if self._is_late and self.strategy.ends_with_update:
            self._has_accumulated |= self.gradients.has_run
        spans = may_span and self._has_accumulated and self.phase is StepPhase.AMENDING
        self._is_late = False
        section, self._context.client.is_interruptible = self._after_batches, False
        assert section is not None
        self.check()
        has_flag = not self.votes.wait_for_all(flag=flag or spans)
        self.checkpoints.compare_ranks()
        self.pending.clear()  # `zip` may have taken a further batch of a longer loader
        advance(has_flag)
        self._after_batches = None
        section.leave()
        if self.phase is StepPhase.HELD:
            self._count()
        else:
            self._live.num_sections += 1
        self._move(StepPhase.STEPPING)
        self._is_in_body, self._spans_epochs = False, may_span and has_flag
        if not self._spans_epochs:
            self.checkpoints.take()
