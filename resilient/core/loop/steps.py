"""The commit protocol: when the work of a step becomes a part of the state that survives a fault.

Theory of operation
-------------------

A *step* is everything that the script does with one global batch. A step is *made* when a protected
optimizer has stepped, or when a gradient scaler or the script has skipped it. It is *committed* at
the next call of the runtime, usually the request for the next batch. So the code between
`optimizer.step()` and the next batch belongs to the step. If the script requests a batch before the
step is made, this batch belongs to the step, too. After a fault, all ranks continue from the newest
step that every rank has finished; see decisions/job/completion.py and body.py.

A usual commit waits for no other rank. A rank can make a step only with the votes of all ranks; see
votes.py. So the ranks are at most one step apart. If a fault comes between the optimizer and the
end of the body on some rank, the job returns to a rank that still has the step before. If there is
none, it returns to the newest checkpoint in memory or on disk, or to step 0.

**The last step of an epoch includes the code after the batches.** This step is *held*, and is
committed when every rank has come to the end of the epoch. So a fault in an evaluation returns to
the step before. The last batch is repeated, which sets variables such as `loss` again, and changes
to protected objects take effect exactly once. The loader announces the last batch, and the ranks
make a checkpoint then: in memory, or else on disk. A `break` comes without notice. So after a
`break`, a fault returns to an older checkpoint.

An epoch can also end when its last step is committed already: the script leaves the loop before
`optimizer.step()`, or a framework runs the loop. The code after the batches is a *section* then,
which changes the committed step afterwards.

**The end of a loader does not end a step.** A script that reads a short group of batches ahead
meets this end before its optimizer step. Another script never makes that step. So the section
begins in both cases, and is abandoned if the step is made after all; see `end_pass`.

If the generation is aborted, a call first commits the step that is made, and then raises
`Interrupted`. Only three kinds of commits need the other ranks, and can fail: those of the job's
first step and of a held step, and one after a collective on GPUs.

A `StepStrategy` decides when a step is made. The usual one is in optimizer_hooks.py. On a GPU, a
commit can be provisional, which commits.py explains. A job with short steps commits only some of
them, which sparse.py explains.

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

from resilient.core.checks.suspicions import suspect
from resilient.core.devices import timeouts
from resilient.core.devices.generation import GenerationContext
from resilient.core.devices.step_clock import StepClock
from resilient.core.devices.streams import side_streams
from resilient.core.gradients.averaging import Gradients
from resilient.core.loop.between_steps.body import LoopBody
from resilient.core.loop.between_steps.call_sites import CallSite
from resilient.core.loop.commits import Commits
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
from resilient.core.loop.sparse import SparseCommits
from resilient.core.loop.votes import ABORT_WAIT_S
from resilient.core.patches import around, patch
from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.activity import Activity
from resilient.core.protocol.model import ResumeKind
from resilient.core.state.manifest import Mesh
from resilient.core.stderr import say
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
        HELD: after the batches of an epoch. The last step is made, but not committed.
        AMENDING: after the batches of an epoch. The last step is committed or counted.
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
        StepPhase.BEFORE_BATCHES: "an epoch begins, or the script has only looked at a batch",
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
    StepPhase.HELD: {StepPhase.STEPPING: "the epoch ends, and the step is committed"},
    StepPhase.AMENDING: {
        StepPhase.STEPPING: "the epoch ends, and the section changes or commits the step",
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
        pending: the sources of the protected batches that the loop has received in this step.
        has_failed_read: a protected loader has raised an error since the newest batch.
        finding: why this rank leaves the generation by itself; see `leave_with`.
        lines: those of `job.log` that are not written yet.
        optimizers: the protected optimizers.
        num_updates: the number of steps of the protected optimizers in this call.
        num_batches: the number of protected batches that the loop has received in this call.
        hooks: the extensions, and then the parts of the kernel that follow the steps. There are
            none before `begin` and after `close`.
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
        self.is_protected = self.has_loaders = self.has_own_checkpoints = False
        self.reports_early = True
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
        self.body = LoopBody(context.page, context.protected.records)
        self.commits = Commits(context, generation_context, device, self.body, self.lines)
        self.votes = self.commits.votes
        self.sparse = SparseCommits(context, generation_context, device, self.commits)
        self.sections = Sections(context, self.votes, extensions, self._after_section)
        self.connections = ConnectionWatch()
        self._context, self._generation_context = context, generation_context
        self._protected, self._extensions = context.protected, extensions
        self._memory = self._protected.memory
        self._ranks = self._protected.context
        self._live = self._protected.live
        self._replicas = self._protected.replicas
        self._num_further_batches = 0  # in the step in progress
        self._batches_per_step = 1  # of the step before
        self._has_left_out = False  # the script has not trained on a batch of this epoch
        self._may_miss_meeting = False  # so other ranks may get their last batch in another step
        self._is_late = False  # the loader of this epoch has ended within a step
        self._num_local_steps = 0  # steps in `no_sync()`
        self._after_batches: Section | None = None  # in the phases HELD and AMENDING
        self._undo = ExitStack()

    def _move(self, phase: StepPhase) -> None:
        assert phase in TRANSITIONS[self.phase], f"{self.phase.name} cannot become {phase.name}"
        self.phase = phase

    # ------------------------------------------------------------ questions

    @property
    def step(self) -> int:
        """The number of steps that are committed, counted or held."""
        is_early = not self.is_protected and self.phase is not StepPhase.ENDED
        if is_early or self.phase is StepPhase.BUILDING:
            return self._generation_context.resume_point.step
        return self._context.step + (self.phase is StepPhase.HELD)

    @property
    def has_committed(self) -> bool:
        """Whether a step was committed in this call."""
        return self.commits.has_committed

    @property
    def is_made(self) -> bool:
        """Whether the step in progress is made, and neither committed nor held yet."""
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
        return self.phase is StepPhase.AMENDING and self.step > 0 and not self.has_committed

    @property
    def keeps_step_until_optimizer(self) -> bool:
        """Whether this rank will still have its committed step at the next optimizer step."""
        is_usual = bool(self.optimizers) and self.strategy.ends_with_update
        return is_usual and not self._protected.writes_early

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
                f"this Job belongs to generation {generation}, which has ended: use the one that "
                "the train function is given",
                generation=generation,
                rank=self._generation_context.rank,
            )
        if isinstance(self.finding, ConfigError):
            raise self.finding
        if self.finding is not None:
            raise Interrupted(f"generation {generation} has ended")
        self._context.check(generation)

    def leave_with(self, finding: Finding | None) -> None:
        """Leave the generation if there is a finding, now or from before. Each later `check` raises
        the exception again, because the script or a generator may swallow it."""
        if finding is not None:
            self.settle()  # wrong collectives may have caused it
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
        self.settle()
        for hooks in self.hooks:
            hooks.check_state(waits=waits)

    def check_own_state(self) -> None:
        """Raise Interrupted if this rank has a finding, or its own state must not be saved."""
        for hooks in self.hooks:
            hooks.check_own_state()
        self.leave_with(None)

    def check_in_evaluation(self) -> None:
        """Raise Interrupted like `check`, unless the job could then lose its state.

        An evaluation may run between `optimizer.step()` and the request for the next training
        batch, which commits the step. If there are no memory checkpoints, the rank completes this
        evaluation, and is interrupted after the commit.
        """
        is_uncommitted = self.phase is StepPhase.STEPPING and self.is_made
        if not is_uncommitted or self._memory.is_reliable:
            self.check()

    def settle(self) -> None:
        """Wait until nothing is provisional, and raise Interrupted if the verdict is bad."""
        self.commits.settle()

    def settle_after_abort(self) -> None:
        """Find out which step this rank has, after its train function has ended with an error."""
        self.commits.try_settle()
        self.lines.write(waits=True)
        if self._may_miss_meeting:
            say(
                f"rank {self._generation_context.rank} has left out batches, and the ranks meet "
                "when they get their last one. If they leave out different batches, hide the "
                "length of your loader: write job.loader(lambda: loader)"
            )

    def reached(self, point: str) -> None:
        """Tell the extensions that the call has come to this point."""
        for hook in self._extensions.reached:
            hook(point)

    # ------------------------------------------------------------ the beginning and the end

    def watch(self, objects: Objects, mesh: Mesh | None) -> None:
        """Follow the steps of the optimizers. Call this before the state is restored.

        These hooks must run before those of `Protected`, which mark the state as changed. If one of
        these hooks is interrupted, the state is still that of the last commit.
        """
        self.strategy.add_objects(objects, mesh)
        optimizers = [value for value in objects.values() if isinstance(value, Optimizer)]
        self.is_protected, self.optimizers = True, optimizers
        self.strategy.watch(optimizers)

    def begin(self, step: int, hooks: list[StepHooks]) -> None:
        """Begin to train, because the state of this step is restored."""
        client = self._context.client
        self._context.step, self.hooks = step, StepListeners(hooks)
        self._context.page.set_step(step)
        side_streams.mark()
        self.strategy.begin()
        self._ranks.settle = self.commits.settle
        client.call_at_abort(self._leave_step_early)
        client.pauses_after_commit = not (self.optimizers and self.strategy.ends_with_update)
        self._report_restored()

    def _leave_step_early(self) -> None:
        """End a step that cannot complete at its next module or gradient.

        The control thread calls this at an abort, so a healthy step pays nothing for the checks.
        """

        def check(*_: Any) -> None:
            # After an optimizer step, the rank would have no state. It goes on to the commit.
            if not torch.compiler.is_compiling() and not self._live.stepped:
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
        self.body.end()
        if self._after_batches is not None:
            self._after_batches.leave()
        self.gradients.detach()
        self.votes.close()
        self.sparse.close()
        self.strategy.close()
        self.clock.close()
        self._undo.close()
        self.is_protected, self.optimizers = False, ()
        self.strategy, self.hooks = StepStrategy(), StepListeners()
        self.sections.recurring.tasks.clear()
        self.pending.clear()

    # ------------------------------------------------------------ in a step

    def begin_step(self, source: object, *, ends_epoch: bool, num_left: int | None = None) -> None:
        """Note that the loop receives a protected batch now.

        Args:
            num_left: see `GlobalBatch.num_left`.
        """
        per_step = self._batches_per_step
        self.sparse.expect_end(math.inf if num_left is None else num_left // per_step)
        self.pending.add(source)
        self.num_batches += 1
        self.strategy.begin_batch()
        if ends_epoch and self.phase is StepPhase.STEPPING:
            self._move(StepPhase.LAST_STEP)
            self._announce_last_step()

    def _announce_last_step(self) -> None:
        """Meet the other ranks. Only a message in each step could show that they are behind."""
        self._may_miss_meeting = self._has_left_out
        has_copy = self._memory.has_begun(self._context.step)
        for hooks in self.hooks:
            hooks.before_last_step()
        self._may_miss_meeting &= has_copy  # then this rank has met nobody, and others may wait

    def take_back(self, source: object) -> None:
        """Note that the script has only looked at its batch, and does not train on it."""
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
            is_long = self._num_further_batches % MAX_BATCHES_IN_STEP == 0
        for hooks in self.hooks:
            hooks.extend_step(is_long=is_long, ends_epoch=ends_epoch)
        self.pending.clear()
        self._has_left_out |= not self.gradients.has_run
        self._context.page.progress()
        if self.phase is StepPhase.LAST_STEP:
            self._move(StepPhase.STEPPING)

    def vote_for_step(
        self, optimizer: Optimizer | None, *, is_gated: bool = False, may_pause: bool = False
    ) -> None:
        """Confirm the gradients of the step, unless this rank has done so."""
        self.leave_with(None)
        for hook in self.hooks.before_vote:
            hook()
        if self.sparse.has_vote():
            self.votes.before_optimizer(is_gated=is_gated, may_pause=may_pause)
        for before_optimizer in self.hooks.before_optimizer:
            before_optimizer(optimizer)

    def notice_local_step(self) -> None:
        """Compare the ranks in the first two steps in `no_sync()`. One may end with an average."""
        if self.gradients.are_local and self._num_local_steps < 2:
            self._replicas.must_compare = True

    # ------------------------------------------------------------ the end of a step

    def end_step(
        self, *, always: bool = False, has_tail: bool = False, may_count: bool = False
    ) -> None:
        """Commit the step in progress if it is made, or hold it if it is the last one of an epoch.

        Args:
            always: the step counts as made, even if no optimizer has stepped.
            has_tail: the body of the loop goes on after this call.
            may_count: a job with sparse commits need not commit it, because the caller will not
                end the training without `end_epoch`.

        Raises:
            Interrupted: the generation was aborted.
        """
        if not self.is_after_batches:  # after a `break`, the body has decided what follows
            self.body.end()
            if has_tail:  # a fault may come before this call returns
                self.body.go_on(self.step + (always or self.is_made))
        self._end_step(always=always, may_count=may_count)

    def _end_step(self, *, always: bool = False, may_count: bool = False) -> None:
        self.begin_call()
        if self._may_reopen and (always or self.is_made):
            self.reopen()
        if (always or self.is_made) and not self.is_after_batches:
            if self.phase is StepPhase.LAST_STEP:
                self._hold()
            else:
                self._close_step()
                step = self._context.step + 1
                if may_count and self._may_count(step):
                    self.commits.count(step)
                    self._after_step()
                else:
                    self._commit(step)
        self.check()

    def _may_count(self, step: int) -> bool:
        is_usual = bool(self.optimizers) and self.strategy.ends_with_update
        if not is_usual or self._replicas.must_compare:
            return False
        return self.sparse.may_count(step, self.hooks.needs_commit)

    def _close_step(self) -> None:
        """End the work on the batch."""
        self.notice_local_step()  # a gradient scaler may have skipped the step on this rank alone
        self._num_local_steps += self.gradients.are_local
        self.gradients.settle()
        self.vote_for_step(None)
        for hook in self.hooks.before_commit:
            hook()
        self.strategy.close_step()
        self.pending.clear()
        self.clock.commit(self._context.step + 1)

    def _commit(self, step: int) -> None:
        """Make the closed step a part of the state that survives a fault."""
        ends_epoch = self.phase in (StepPhase.HELD, StepPhase.AMENDING)
        is_initial = self._generation_context.resume_point.kind is ResumeKind.INITIAL
        is_first = step == 1 or (is_initial and not self.has_committed)
        if (is_first or self._replicas.must_compare) and not ends_epoch:
            self.settle()
            self.compare_ranks()
        self.commits.commit_provisionally(step)
        if ends_epoch:
            self._move(StepPhase.STEPPING)
        self._after_step()

    def _after_step(self) -> None:
        self._batches_per_step, self._num_further_batches = 1 + self._num_further_batches, 0
        self.strategy.after_commit()
        self.connections.update()
        self.commits.end_commit()
        for hook in self.hooks.after_commit:
            hook()
        if self.commits.is_asked_to_pause and self._context.client.pauses_after_commit:
            self.commits.pause()  # no vote precedes the next update, where a rank usually pauses
        elif self.votes.has_put_off_pause and not (self.body.goes_on or self.commits.is_behind):
            self.commits.pause()

    def compare_ranks(self) -> None:
        """Find out which small values and which tensors differ between the ranks. Collective."""
        self.check_state(waits=False)  # or replicas that differ by a NaN would become shards
        for hooks in self.hooks:
            hooks.before_comparison()
        self._replicas.compare_tensors(has_ddp=self.gradients.has_ddp)
        self._replicas.compare_ranks()

    def notice_early_commit(self) -> None:
        """Suspect a script that calls `job.commit` for each microbatch, as if it were a step."""
        if self.optimizers and not (self.is_made or self.has_loaders or self.step):
            suspect(
                "job.step",
                "it counts optimizer steps, but the script also calls job.commit() before one, so "
                "a loop over microbatches that begins at job.step repeats data",
                "Put all microbatches of a step into one pass of the loop",
            )

    # ------------------------------------------------------------ between two steps

    def run_between_steps(self) -> None:
        """Do what all ranks do together between two steps, or after the batches of an epoch."""
        if self.phase is StepPhase.HELD:
            for hooks in self.hooks:
                hooks.after_batches()
        elif self.phase is not StepPhase.AMENDING and self.hooks.between_steps:
            for hook in self.hooks.between_steps:
                hook()
            self.reached("between-steps")

    def go_on(self) -> None:
        """Do the work between two steps, because the script turns to its next batch."""
        self.run_between_steps()
        if self.is_protected and not self.is_after_batches:
            self.reached("batch")

    @contextmanager
    def section(self, name: str, timeout_s: float | None, site: CallSite) -> Iterator[None]:
        """Run the body of `with job.section(...)`."""
        self.strategy.check_may_commit("job.section()")
        follows_step = self._follows_step(site)
        if follows_step:
            self.body.go_on(self.step + self.is_made)
        self._end_step()
        if self.phase is StepPhase.STEPPING:  # else the end of the batches has done this
            self.check_state()  # the section may save the model
        for hooks in self.hooks:
            hooks.before_section()
        if not follows_step:
            if self.pending and not self.is_after_batches:
                self.sparse.note_early_section()
            with self.sections.within_step(name, timeout_s):
                yield
            return
        # A section after all loops runs again if the job continues from a copy of this step.
        is_copied = self.body.has_committed(self.step) and self.body.is_in_loop(site)
        with self.sections.amending(name, timeout_s, is_copied=is_copied):
            yield

    def _after_section(self) -> None:
        for hooks in self.hooks:
            hooks.after_section()

    def _follows_step(self, site: CallSite) -> bool:
        """Return whether a section stands after the step that is made or committed. Otherwise it is
        a part of code that runs again if the job continues from the committed step."""
        if self.phase is not StepPhase.STEPPING or self.sections.is_running:
            return False
        if self.is_made or self.pending or self.commits.is_behind:
            return self.is_made
        return self.has_loaders or (self.has_committed and self.body.follows(self.step, site))

    # ------------------------------------------------------------ epochs

    def begin_epoch(self) -> None:
        """Handle the beginning of the code before the batches of an epoch."""
        self.settle()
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
            # An evaluation may follow without any call, and an abort cannot commit this step.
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
        self.settle()
        self._move(StepPhase.AMENDING)
        self.pending.clear()
        self._after_batches = self.sections.begin(AFTER_BATCHES)

    def _hold(self) -> None:
        """Keep the step that is made from being committed before the end of the epoch."""
        self._context.client.is_interruptible = False
        try:
            self.votes.before_optimizer()  # if no optimizer has stepped
            self._close_step()
            self.settle()
        finally:
            self._move(StepPhase.HELD)  # even after an error, the step must not be committed now
            self._after_batches = self.sections.begin(AFTER_BATCHES, may_write=False)
        self._protected.hold_step()

    def end_epoch(self, advance: Callable[[bool], None], *, flag: bool = False) -> None:
        """Wait until every rank has run the code after the batches, and commit its changes.

        Args:
            advance: moves the protected position in the data to the next epoch. Its argument is
                whether any rank has passed a true `flag`.
        """
        self.end_batches()
        self.end_late_step()
        if self._is_late and self._live.has_gradients():
            suspect(
                "gradients",
                "an epoch ends with gradients that no optimizer has used",
                "Call optimizer.step() after the last batch, too",
            )
        self._is_late = self._has_left_out = False
        section, self._context.client.is_interruptible = self._after_batches, False
        assert section is not None
        self.check()
        is_open = self.phase is StepPhase.HELD or self.commits.is_behind
        has_flag = not self.votes.wait_for_all(flag=flag)
        self._may_miss_meeting = False
        self.compare_ranks()
        self.pending.clear()  # `zip` may have taken a further batch of a longer loader
        advance(has_flag)
        self._after_batches = None
        self.body.end()
        if is_open:
            section.leave()
            self._commit(self.step)
        else:
            section.end(keeps_random=True)
            self._move(StepPhase.STEPPING)
