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

**On a GPU, a commit can be provisional.** If the verdict of the vote gates the optimizers, the host
commits the step before the device has made it, and keeps the commit before. `settle` waits for the
verdict. It confirms the step, or returns to the step before. A usual step calls it before its own
vote, when the device has a whole step queued. So only one step is ever provisional, and the
confirmed steps of the ranks differ by one at most. But a rank may have read two batches beyond the
step to which it returns.

**Nothing provisional leaves the process as a fact.** The agent hears of a step only in `_confirm`.
All other ways out begin with `settle`: a copy (`RankContext.settle`), a section, a finding, a scan
or a comparison (`check_finite`), and an end of the loop. The script itself may save weights whose
update the gate has withheld. But its rank has not finished this step then, so the job repeats it.

**The last step of an epoch includes the code after the batches.** This step is *held*, and is
committed when every rank has come to the end of the epoch. So a fault in an evaluation returns to
the step before. The last batch is repeated, which sets variables such as `loss` again, and changes
to protected objects take effect exactly once. The loader announces the last batch, and the ranks
make a checkpoint then: in memory, or else on disk. A `break` comes without notice. So after a
`break`, a fault returns to an older checkpoint.

An epoch can also end when its last step is committed already: the script leaves the loop before
`optimizer.step()`, or a framework runs the loop. The code after the batches is a *section* then,
which changes the committed step afterwards; see sections.py.

**The end of a loader does not end a step.** A script that reads a short group of batches ahead
meets this end before its optimizer step. Another script never makes that step. So the section
begins in both cases, and is abandoned if the step is made after all; see `end_pass`.

If the generation is aborted, a call first commits the step that is made, and then raises
`Interrupted`. Only three kinds of commits need the other ranks, and can fail: those of the job's
first step and of a held step, and one after a collective on GPUs.

A *pause* is an abort that loses no step. A rank carries it out just before its optimizer, when all
ranks have committed the step before. Its own state is still unchanged, and no other state can
change without its vote. With NCCL, another host may have run on behind its gate, and may be unable
to return. So the rank votes there, and pauses only if the vote shows that all ranks do. With DiLoCo
or without an optimizer, the rank pauses after its commit. But a rank whose device has failed a
health check makes no further step, because this step may be wrong.

With DiLoCo, a step is a round of many batches, and is made by the outer optimizer; see diloco.py.

`TRANSITIONS` lists all changes of the phase. Nothing outside of this file sets the phase.
"""

from __future__ import annotations

import enum
import functools
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from resilient import imports
from resilient.checks.suspicions import suspect
from resilient.devices import nccl, timeouts
from resilient.devices.device import is_capturing
from resilient.devices.gate import Gate, has_gate
from resilient.devices.generation import GenerationContext
from resilient.devices.step_clock import StepClock
from resilient.devices.streams import side_streams
from resilient.errors import ConfigError, Interrupted, StaleGeneration
from resilient.ext.diloco.rounds import Rounds
from resilient.gradients.averaging import Gradients
from resilient.loop.between_steps.body import LoopBody
from resilient.loop.between_steps.call_sites import CallSite
from resilient.loop.context import ProcessContext
from resilient.loop.metrics import LineQueue
from resilient.loop.sections import AFTER_BATCHES, Section, Sections
from resilient.loop.votes import ABORT_WAIT_S, Votes
from resilient.patches import around, patch
from resilient.protocol import events as ev
from resilient.protocol import wire
from resilient.protocol.activity import Activity
from resilient.protocol.anomalies import Anomaly, FirstResult, Recomputation, Rereading
from resilient.protocol.model import Mismatch, ResumeKind
from resilient.stderr import say
from resilient.torch_private.closures import before_update, closure_in
from resilient.torch_private.gloo import ConnectionWatch
from resilient.torch_private.tensors import runs_step_hooks, update_cell_of
from resilient.torch_private.waits import never_compile

MAX_UNCOMMITTED = 300
"""Number of optimizer steps that are allowed before the first commit, or after the batches of an
epoch. In reinforcement learning, many optimizer steps can belong to one commit."""

MAX_BATCHES_IN_STEP = 300
"""A step with this many batches may never end, so the job looks for a reason."""

_VERDICT_WAIT_S, _POLL_S = 10.0, 0.001
"""How long an error of the script waits for the verdict of the step before."""

OwnFinding = Anomaly | FirstResult | Rereading | Recomputation | Mismatch | ConfigError
"""A reason to leave the generation that a rank has found in its numbers."""


class StepPhase(enum.Enum):
    """The place of the train function in its loops.

    Attributes:
        BUILDING: before `job.protect`.
        STEPPING: in a step, or between two steps.
        BEFORE_BATCHES: between `for epoch` and the loop over the batches.
        LAST_STEP: the loop has the last batch of an epoch.
        HELD: after the batches of an epoch. The last step is made, but not committed.
        AMENDING: after the batches of an epoch. The last step is committed.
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
        has_committed: a step was committed in this call.
        has_optimized: a protected optimizer was about to step on probation, without DiLoCo.
        set_up_s: see `events.WorkerRestored`.
        pending: the sources of the protected batches that the loop has received in this step.
        with_untrained_batch: those of the first two steps that have requested a further batch
            before any backward pass.
        has_asked_for_skip: the script has read `job.is_skipped` since it got its newest batch.
        has_failed_read: a protected loader has raised an error since then.
        finding: why this rank leaves the generation by itself; see `leave_with`.
        finite_checks: the functions behind `check_finite`; see anomalies.py.
        lines: those of `job.log` that are not written yet.
        optimizers: the protected optimizers.
        rounds: is set if the script uses DiLoCo.
        num_updates: the number of steps of the protected optimizers in this call.
        claim_batches: is called before each vote for a step; see new_loaders.py.
        after_tail: functions that are called before the optimizer step that ends an open body.
        before_optimizer: functions that all ranks call at least once in each step, before any of
            them changes its state. They get the optimizer, or None if none has stepped.
        before_commit: functions that all ranks call when a step is made.
        after_commit: functions without collectives, which are called after each commit.
        between_steps: functions that all ranks call in this order between two steps.
        before_section: functions that all ranks call before a section of the script.
        before_last_step: functions that all ranks call in this order before the last step of an
            epoch.
        after_batches: functions that all ranks call in this order when the last step of an epoch is
            held, because the code after it may save the model.
    """

    def __init__(
        self, context: ProcessContext, generation_context: GenerationContext, device: torch.device
    ) -> None:
        self.phase = StepPhase.BUILDING
        self.set_up_s: float | None = None
        self.is_protected = self.has_loaders = self.has_own_checkpoints = self.has_committed = False
        self.pending: set[object] = set()
        self.with_untrained_batch: set[int] = set()
        self.has_asked_for_skip = self.has_failed_read = self.has_optimized = False
        self.finding: OwnFinding | None = None
        self.finite_checks: list[Callable[[bool], None]] = []
        self.optimizers: Sequence[Optimizer] = ()
        self.rounds: Rounds | None = None
        self.num_updates = 0
        self.claim_batches: Callable[[], object] = bool
        self.after_tail: list[Callable[[], None]] = []
        self.before_optimizer: list[Callable[[Optimizer | None], None]] = []
        self.before_commit: list[Callable[[], None]] = []
        self.after_commit: list[Callable[[], None]] = []
        self.between_steps: list[Callable[[], None]] = []
        self.before_section: list[Callable[[], None]] = []
        self.before_last_step: list[Callable[[], None]] = []
        self.after_batches: list[Callable[[], None]] = []
        self.clock = StepClock(context.page, device, generation_context.world_size)
        self.gradients = Gradients(
            generation_context,
            device,
            exact=context.exact,
            has_own_mesh=context.has_own_mesh,
            clock=self.clock,
        )
        self.votes = Votes(context, generation_context, device, self.settle)
        place = generation_context.generation, generation_context.rank
        self.lines = LineQueue(context.metrics, context.page, *place)
        self.sections = Sections(context, self.votes)
        self.body = LoopBody(context.page, context.protected.rank_state)
        self._context, self._generation_context = context, generation_context
        self._device, self._protected = device, context.protected
        self._is_provisional = False  # `_confirm` has not followed the newest commit
        self._num_uncommitted = 0  # see MAX_UNCOMMITTED
        self._num_extensions = 0  # see MAX_BATCHES_IN_STEP
        self._has_left_out = False  # the script has not trained on a batch of this epoch
        self._may_miss_meeting = False  # so other ranks may get their last batch in another step
        self._is_late = False  # the loader of this epoch has ended within a step
        self._has_cut_round = False  # the last batch of the newest round had no optimizer step
        self._has_prepared = False  # an optimizer was about to step since the last commit
        self._num_local_steps = 0  # steps in `no_sync()`
        self._after_batches: Section | None = None  # in the phases HELD and AMENDING
        self._gate = Gate()
        self.connections = ConnectionWatch()
        self._hooks: list[RemovableHandle] = []
        self._patches = ExitStack()

    def _move(self, phase: StepPhase) -> None:
        assert phase in TRANSITIONS[self.phase], f"{self.phase.name} cannot become {phase.name}"
        self.phase = phase

    # ------------------------------------------------------------ questions

    @property
    def step(self) -> int:
        """The number of steps that are committed or held."""
        is_early = not self.is_protected and self.phase is not StepPhase.ENDED
        if is_early or self.phase is StepPhase.BUILDING:
            return self._generation_context.resume_point.step
        return self._context.step + (self.phase is StepPhase.HELD)

    @property
    def is_made(self) -> bool:
        """Whether the step in progress is made, and neither committed nor held yet."""
        if not self.is_protected or self.phase is StepPhase.HELD:
            return False
        if self.rounds is not None:
            return self.rounds.is_over
        return self._protected.live.stepped if self.optimizers else bool(self.pending)

    @property
    def has_trained(self) -> bool:
        """Whether an optimizer has stepped for the newest global batch."""
        return self.is_made or (self.rounds is not None and self.rounds.has_stepped)

    @property
    def is_skipped(self) -> bool:
        """Whether the job leaves out the batch of the step in progress; see `SkippedSteps`."""
        return self._context.step in self._protected.skipped and not self.is_in_section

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
        is_usual = bool(self.optimizers) and self.rounds is None
        return is_usual and not self._protected.live.known_writes.early

    @property
    def has_lost_connection(self) -> bool:
        """Whether a connection to another rank has ended in this generation."""
        return not self.connections.are_open()

    def check(self) -> None:
        """Check that the generation still runs.

        Raises:
            Interrupted: it was aborted.
            StaleGeneration: it has ended, and the script still uses its `Job`.
            ConfigError: the verifier has found that the script makes the ranks differ.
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

    def leave_with(self, finding: OwnFinding | None) -> None:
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
            patch(torch, "save", around(save), until=self._patches)
            patch(torch.nn.Module, "state_dict", around(save), until=self._patches)

    def check_finite(self, *, votes: bool = True) -> None:
        """Raise Interrupted if the state is poisoned. All ranks call this at the same places.

        The first call after each step reads the state, and waits for the device.

        Args:
            votes: wait until all shards are known to be finite. False: the caller waits for all
                ranks next, which shows the same.
        """
        self.settle()
        for check in self.finite_checks:
            check(votes)

    def check_in_evaluation(self) -> None:
        """Raise Interrupted like `check`, unless the job could then lose its state.

        An evaluation may run between `optimizer.step()` and the request for the next training
        batch, which commits the step. If there are no memory checkpoints, the rank completes this
        evaluation, and is interrupted after the commit.
        """
        is_uncommitted = self.phase is StepPhase.STEPPING and self.is_made
        if not is_uncommitted or self._protected.memory.is_reliable:
            self.check()

    def reached(self, point: str) -> None:
        """Cause the faults that are to be injected at this point."""
        injector = self._context.injector
        if point in injector.points and injector.is_due(point, self.step):
            self.settle()  # the fault must find the device at this point, too
            if self._device.type != "cpu" and not is_capturing(self._device):
                torch.accelerator.current_stream(self._device).synchronize()
                self.settle()
        injector.reached(point, self.step, self._protected)

    # ------------------------------------------------------------ the beginning and the end

    def watch(self, optimizers: Sequence[Optimizer]) -> None:
        """Follow the steps of the optimizers. Call this before the state is restored.

        These hooks must run before those of `Protected`, which mark the state as changed. If one of
        these hooks is interrupted, the state is still that of the last commit.

        Raises:
            ConfigError: the job must skip steps, but the script updates its parameters itself.
        """
        if self._generation_context.resume_point.precautions.all_skipped and not optimizers:
            raise ConfigError("the job can skip a step only if job.protect() gets the optimizer")
        self.is_protected, self.optimizers = True, optimizers
        for optimizer in optimizers:
            if self.rounds is None:
                prepare = before_update(self._prepare_step)
                self._hooks.append(optimizer.register_step_pre_hook(prepare))
                self._hooks.append(optimizer.register_step_post_hook(self._after_optimizer))
            else:
                self._hooks.append(optimizer.register_step_post_hook(self._after_inner_step))

    def _after_optimizer(self, optimizer: Optimizer, *_: Any) -> None:
        self.num_updates += 1
        if not self._has_prepared:  # it has ignored its closure
            self._prepare_step(optimizer)
        self._gate.detach()
        if self._context.step == 0 or self.is_after_batches:
            self._count_uncommitted()

    def _after_inner_step(self, optimizer: Optimizer, *_: Any) -> None:
        assert self.rounds is not None
        if self.is_after_batches and self._has_cut_round:
            raise ConfigError(
                "with diloco=, the end of the loader ends the round, so optimizer.step() comes too "
                "late: pass accumulate=, and read no further batch once loader.step_due is true"
            )
        self.rounds.has_stepped = True
        self.num_updates += 1
        self.gradients.flush(optimizer)

    def begin(self, step: int) -> None:
        """Begin to train, because the state of this step is restored."""
        self._context.step = step
        self._context.page.set_step(step)
        side_streams.mark()
        has_peers = self._generation_context.world_size > 1
        if (has_peers or self._context.exact) and self.rounds is None:
            self._watch_scalers()
        self._protected.context.settle = self.settle
        points = self._context.injector.points
        for optimizer in self.optimizers:
            if self._protected.skipped.steps:
                self._allow_skips(optimizer)
            if "optimizer" in points:
                inject = before_update(lambda _: self.reached("optimizer"))
                self._hooks.append(optimizer.register_step_pre_hook(inject))
            if "after-step" in points:
                hook = optimizer.register_step_post_hook(lambda *_: self.reached("after-step"))
                self._hooks.append(hook)
        self._context.client.call_at_abort(self._leave_step_early)
        self._context.client.pauses_after_commit = not self.optimizers or self.rounds is not None
        self._report_restored()

    def _allow_skips(self, optimizer: Optimizer) -> None:
        """Let `optimizer.step()` run only its hooks and its closure in a skipped step.

        Raises:
            ConfigError: the class has got another method since torch has added the hooks.
        """

        def update(below: Any, called: Any, *args: Any, **kwargs: Any) -> Any:
            if called not in self.optimizers or not self.is_skipped:  # a class has only one cell
                return below(called, *args, **kwargs)
            closure = closure_in(args, kwargs)
            with torch.enable_grad():
                loss = None if closure is None else closure()
            self._protected.skipped.rewind_buffers()  # before an average of the model reads them
            return loss

        def with_hooks(below: Any) -> Any:
            step = functools.partial(update, lambda _, *args, **kwargs: below(*args, **kwargs))
            return functools.partial(Optimizer.profile_hook_step(step), optimizer)

        if not runs_step_hooks(optimizer):  # a wrapper, whose inner optimizer shows the other steps
            patch(optimizer, "step", with_hooks, until=self._patches)
            return
        if (cell := update_cell_of(optimizer)) is None:
            raise ConfigError(
                f"the job cannot skip a step, because {type(optimizer).__name__}.step was "
                "replaced: give the new method functools.wraps"
            )
        patch(cell, "cell_contents", around(update), until=self._patches)

    def _leave_step_early(self) -> None:
        """End a step that cannot complete at its next module or gradient.

        The control thread calls this at an abort, so a healthy step pays nothing for the checks.
        """

        def check(*_: Any) -> None:
            # After an optimizer step, the rank would have no state. It goes on to the commit.
            if not torch.compiler.is_compiling() and not self._protected.live.stepped:
                self.check()

        self._hooks.append(register_module_forward_pre_hook(check))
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
        generation, timeout_s = self._generation_context.generation, timeouts.longest_s()
        tells = self._generation_context.resume_point.is_start and not self._generation_context.rank
        inherited = self._protected.skipped.loaded if tells else ()
        facts = self.set_up_s, timeout_s, inherited, self.has_own_checkpoints
        # The report ends a generation that only keeps the state, so it must not come earlier.
        if self.is_protected or not self._generation_context.resume_point.only_keeps:
            self._context.client.send(ev.WorkerRestored(wire.SELF, generation, *facts))

    def close(self) -> None:
        """Remove all hooks, because the call of the train function is over."""
        self._context.client.call_at_abort(None)
        self.phase = StepPhase.ENDED
        self.body.end()
        if self._after_batches is not None:
            self._after_batches.leave()
        self.gradients.detach()
        self.votes.close()
        self._gate.detach()
        self.clock.close()
        self._patches.close()
        for hook in self._hooks:
            hook.remove()
        self.is_protected, self.optimizers, self.rounds, self._hooks = False, (), None, []
        self.after_commit, self.between_steps, self.after_batches = [], [], []
        self.before_last_step, self.before_optimizer, self.before_commit = [], [], []
        self.finite_checks, self.before_section, self.claim_batches = [], [], bool
        self.after_tail.clear()
        self.sections.recurring.tasks.clear()
        self.sections.after_section.clear()
        self.pending.clear()

    # ------------------------------------------------------------ in a step

    def begin_step(self, source: object, *, ends_epoch: bool) -> None:
        """Note that the loop receives a protected batch now."""
        self.pending.add(source)
        self.has_asked_for_skip = False
        if self.rounds is not None:
            self.rounds.begin_batch()
        if ends_epoch and self.phase is StepPhase.STEPPING:
            self._move(StepPhase.LAST_STEP)
            self._announce_last_step()

    def _announce_last_step(self) -> None:
        """Meet the other ranks. Only a message in each step could show that they are behind."""
        self._may_miss_meeting = self._has_left_out
        has_copy = self._protected.memory.has_begun(self._context.step)
        for call in self.before_last_step:
            call()
        self._may_miss_meeting &= has_copy  # then this rank has met nobody, and others may wait

    def take_back(self, source: object) -> None:
        """Note that the script has only looked at its batch, and does not train on it."""
        self.pending.discard(source)
        if self.rounds is not None:
            self.rounds.num_batches -= 1
        self.withdraw_end()

    def withdraw_end(self) -> None:
        """Note that the step in progress is not the last one of its epoch."""
        if self.phase is StepPhase.LAST_STEP:
            self._move(StepPhase.STEPPING)

    def _watch_scalers(self) -> None:
        """Complete the gradients and vote also if a `GradScaler` skips the step of an optimizer.

        Wrong gradients often cause such a skip. The commit would come too late, because the script
        may change its state before that, for example an average of the weights.
        """

        def step(below: Any, scaler: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
            result = below(scaler, optimizer, *args, **kwargs)
            if optimizer in self.optimizers:
                self.gradients.flush(optimizer)
                self.vote_for_step(optimizer)
            return result

        patch(torch.amp.GradScaler, "step", around(step), until=self._patches)

    def _prepare_step(self, optimizer: Optimizer) -> None:
        """Make sure that all gradients of the step are complete and averaged, because a protected
        optimizer is about to use them. With a closure, this follows each of its calls."""
        if is_capturing(self._device):
            raise ConfigError(
                "a CUDA graph would replay optimizer.step() without the job: capture only the "
                "forward and the backward pass, for example with torch.cuda.make_graphed_callables"
            )
        self._reopen()
        was_open = self.body.goes_on
        self.body.end()
        if not self.gradients.flush(optimizer):
            # The script may have caught the error of an exchange. Only the abort shows this.
            if self.gradients.are_watched and self.has_lost_connection:
                self._context.client.wait_abort(self._generation_context.generation, ABORT_WAIT_S)
            self.check()
        for call in self.after_tail if was_open else ():
            call()
        self._notice_local_step()
        may_pause = not self._has_prepared and not self.is_after_batches
        if may_pause and self._is_asked_to_pause:
            if self._context.client.is_unfit or not self.votes.are_on_device:
                self._pause()
            self.check()
        self._has_prepared = True
        self._gate.detach()  # an error may have ended the last update
        if not self.has_optimized and self._protected.context.withholds(self._context.step):
            # A gradient scaler always calls a fused optimizer, whose kernel leaves the step out.
            self.has_optimized = not getattr(optimizer, "found_inf", None)
        is_usual = self.phase is StepPhase.STEPPING and self._device.type == "cuda"
        is_gated = is_usual and has_gate(optimizer) and self._protected.live.may_gate
        self.vote_for_step(optimizer, is_gated=is_gated, may_pause=may_pause)
        if not is_gated:  # an optimizer before this one may have had a gate
            self.settle()
        elif self.votes.verdict is not None:
            self._gate.attach(optimizer, self.votes.verdict)

    def vote_for_step(
        self, optimizer: Optimizer | None, *, is_gated: bool = False, may_pause: bool = False
    ) -> None:
        """Confirm the gradients of the step, unless this rank has done so; see votes.py."""
        self.leave_with(None)
        self.claim_batches()
        self.votes.before_optimizer(is_gated=is_gated, may_pause=may_pause)
        for call in self.before_optimizer:
            call(optimizer)

    @property
    def _is_asked_to_pause(self) -> bool:
        return self._context.client.paused_generation == self._generation_context.generation

    def request_stop(self) -> None:
        """Ask for the end of the job between two steps, as soon as all ranks have committed."""
        self.settle()
        self.votes.wait_for_cast()
        self._context.client.send(ev.DrainRequested(0))

    def _pause(self) -> None:
        """Abort the generation, as soon as no other rank needs this one for its commit."""
        self.settle()
        self.votes.wait_for_cast()
        self._context.client.abort(self._generation_context.generation)

    def _notice_local_step(self) -> None:
        """Compare the ranks in the first two steps in `no_sync()`. One may end with an average."""
        if self.gradients.are_local and self._num_local_steps < 2:
            self._protected.replicas.must_compare = True

    def allow_more_updates(self) -> None:
        """Note that the optimizers use the protected batches, although no commit is possible."""
        self._num_uncommitted = 0

    def _count_uncommitted(self) -> None:
        self._num_uncommitted += 1
        if self._num_uncommitted <= MAX_UNCOMMITTED:
            return
        if self.is_after_batches:
            raise ConfigError(
                f"the optimizers made more than {MAX_UNCOMMITTED} steps after the batches of an "
                "epoch, where no step is committed. Train in the loop over the protected loader"
            )
        raise ConfigError(
            f"the optimizers made more than {MAX_UNCOMMITTED} steps before the first commit. Read "
            "the training data from a protected job.loader() instead of a DataLoader, or call "
            "job.commit() after each step"
        )

    # ------------------------------------------------------------ the end of a step

    def end_round(self) -> None:
        """With DiLoCo, make the step from the batches that the loop has received. Collective."""
        if self.rounds is not None and self.rounds.num_batches:
            self.check()
            self._has_cut_round = not self.rounds.has_stepped
            with self.clock.waiting():
                self.rounds.end()

    def end_step(self, *, always: bool = False, has_tail: bool = False) -> None:
        """Commit the step in progress if it is made, or hold it if it is the last one of an epoch.

        Args:
            always: the step counts as made, even if no optimizer has stepped.
            has_tail: the body of the loop goes on after this call; see call_sites.py.

        Raises:
            Interrupted: the generation was aborted.
        """
        if not self.is_after_batches:  # after a `break`, the body has decided what follows
            self.body.end()
            if has_tail:  # a fault may come before this call returns
                self.body.go_on(self.step + (always or self.is_made))
        self._end_step(always=always)

    def _end_step(self, *, always: bool = False) -> None:
        self.begin_call()
        if self._may_reopen and (always or self.is_made):
            self._reopen()
        if (always or self.is_made) and not self.is_after_batches:
            if self.phase is StepPhase.LAST_STEP:
                self._hold()
            else:
                self._close_step()
                self._commit()
        self.check()

    def notice_early_commit(self) -> None:
        """Suspect a script that calls `job.commit` for each microbatch, as if it were a step."""
        if self.optimizers and not (self.is_made or self.has_loaders or self.step):
            suspect(
                "job.step",
                "it counts optimizer steps, but the script also calls job.commit() before one, so "
                "a loop over microbatches that begins at job.step repeats data",
                "Put all microbatches of a step into one pass of the loop",
            )

    def extend_step(self, *, ends_epoch: bool) -> None:
        """Let the step go on with another batch, because no optimizer has stepped for the last one.

        The script has left this batch out, or accumulates its gradients by hand. It may also have
        caught the error of a collective. Its next collective would then meet another one of the
        other survivors, and gloo ends a process for this. So the rank waits for the abort.
        """
        if self.connections.has_new_break():
            self._context.client.wait_abort(self._generation_context.generation, ABORT_WAIT_S)
            self.check()
        if self.rounds is None:
            self._check_endless_step(ends_epoch=ends_epoch)
        self.pending.clear()
        self._has_left_out |= not self.gradients.has_run
        self._context.page.progress()
        if self.phase is StepPhase.LAST_STEP:
            self._move(StepPhase.STEPPING)
        if self.step < 2 and not (self.gradients.has_run and self._protected.live.has_gradients()):
            self.with_untrained_batch.add(self.step)

    def _check_endless_step(self, *, ends_epoch: bool) -> None:
        """Leave the generation if the script would leave out all further batches.

        Raises:
            Interrupted: the state is poisoned, so each loss is NaN.
            ConfigError: the script waits for the end of a skipped step, but never makes it.
        """
        self._num_extensions += 1
        is_long = self._num_extensions % MAX_BATCHES_IN_STEP == 0
        if (is_long or ends_epoch) and self.has_asked_for_skip and self.is_skipped:
            raise ConfigError(
                f"step {self.step} is skipped, and never ends: call optimizer.step() as usual, or "
                "write `if job.is_skipped: job.skip(); continue`"
            )
        if is_long:
            self.leave_with(self._protected.poison.in_objects(self.step))

    def run_between_steps(self) -> None:
        """Do what all ranks do together between two steps, or after the batches of an epoch."""
        if self.phase is StepPhase.AMENDING:
            return
        for call in self.after_batches if self.phase is StepPhase.HELD else self.between_steps:
            call()

    def go_on(self) -> None:
        """Do the work between two steps, because the script turns to its next batch."""
        self.run_between_steps()
        if self.is_protected and not self.is_after_batches:
            self.reached("batch")

    @contextmanager
    def section(self, name: str, timeout_s: float | None, site: CallSite) -> Iterator[None]:
        """Run the body of `with job.section(...)`."""
        if self.rounds is not None:
            self.rounds.refuse_within("job.section()")
        follows_step = self._follows_step(site)
        if follows_step:
            self.body.go_on(self.step + self.is_made)
        self._end_step()
        if self.phase is StepPhase.STEPPING:  # else the end of the batches has done this
            self.check_finite()  # the section may save the model
        for call in self.before_section:
            call()
        if not follows_step:
            with self.sections.within_step(name, timeout_s):
                yield
            return
        # A section after all loops runs again if the job continues from a copy of this step.
        is_copied = self.body.has_committed(self.step) and self.body.is_in_loop(site)
        with self.sections.amending(name, timeout_s, is_copied=is_copied):
            yield

    def _follows_step(self, site: CallSite) -> bool:
        """Return whether a section stands after the step that is made or committed. Otherwise it is
        a part of code that runs again if the job continues from the committed step."""
        if self.phase is not StepPhase.STEPPING or self.sections.is_running:
            return False
        if self.is_made or self.pending:
            return self.is_made
        return self.has_loaders or (self.has_committed and self.body.follows(self.step, site))

    def compare_ranks(self) -> None:
        """Find out which small values and which tensors differ between the ranks. Collective."""
        self.check_finite(votes=False)  # or replicas that differ by poison would become shards
        if not self._context.step:
            self._protected.poison.share()
        self._protected.replicas.compare_tensors(has_ddp=self.gradients.has_ddp)
        self._protected.replicas.compare_ranks()

    def _close_step(self) -> None:
        """End the work on the batch."""
        self._notice_local_step()  # a gradient scaler may have skipped the step on this rank alone
        self._num_local_steps += self.gradients.are_local
        self.gradients.settle()
        self.vote_for_step(None)
        if self.is_skipped and not self._has_prepared:
            self._protected.skipped.rewind_buffers()
        for call in self.before_commit:
            call()
        if self.rounds is not None:
            self.rounds.is_over = self.rounds.has_stepped = False
        self.pending.clear()
        self.clock.commit(self._context.step + 1)

    def _commit(self) -> None:
        context, step = self._context, self._context.step + 1
        is_held = self.phase is StepPhase.HELD
        is_initial = self._generation_context.resume_point.kind is ResumeKind.INITIAL
        is_first = step == 1 or (is_initial and not self.has_committed)
        if (is_first or self._protected.replicas.must_compare) and not is_held:
            self.settle()
            self.compare_ranks()
        is_gated = self.votes.verdict is not None
        self._settle_if_known()
        with self.votes.committing(is_gated=is_gated), side_streams.reading():
            self._protected.commit(step)
            context.step, self._is_provisional = step, True
        if is_held:
            self._move(StepPhase.STEPPING)
        context.page.commit_provisionally()
        self._num_uncommitted, self._num_extensions, self._has_prepared = 0, 0, False
        self.connections.update()
        self._settle_if_known()
        if not self.has_committed:
            self.has_committed = True
            if self._generation_context.local_rank == 0:
                context.client.send(wire.Imported(*imports.report()))
        for call in self.after_commit:
            call()
        if self._is_asked_to_pause and (not self.optimizers or self.rounds is not None):
            self._pause()  # `_prepare_step` never runs

    # ------------------------------------------------------------ the verdict of a step

    def settle(self) -> None:
        """Wait until nothing is provisional. This waits for no work after the newest vote.

        Raises:
            Interrupted: the verdict is bad. Each later call raises it again.
        """
        is_good = self.try_settle()
        self.votes.settle()
        if not is_good:
            self.votes.leave()

    def try_settle(self) -> bool:
        """Do the work of `settle`, and return whether the verdict is good."""
        context, is_good = self._context, self._protected.settle()
        if nccl.coverage.has_missed_abort():
            self.body.doubt(context.step + (not self._is_provisional))
        was_provisional, self._is_provisional = self._is_provisional, False
        if was_provisional and is_good:
            self._confirm(context.step)
        elif was_provisional:
            context.step -= 1
            context.page.set_step(context.step)
        self.lines.write()
        return is_good

    def _settle_if_known(self) -> None:
        if (verdict := self._protected.context.verdict) is None or verdict.poll() is not None:
            self.settle()

    def _confirm(self, step: int) -> None:
        """Tell the agent that this rank has the step."""
        context, point = self._context, self._generation_context.resume_point
        context.page.commit(step)
        awaited = point.report_step, self._protected.context.probation_end
        if not self.has_committed or step in awaited:
            generation, num_bytes = self._generation_context.generation, self._protected.num_bytes
            context.client.send(ev.WorkerStepped(wire.SELF, generation, step, num_bytes))

    def wait_before_abort(self) -> None:
        """Let the device reach the newest vote, because the script has raised an error after it.

        An abort would spoil this vote, and the error would seem to belong to the step before. If
        the verdict is bad, wrong values may have caused the error, and the job's abort is near.
        """
        client, generation = self._context.client, self._generation_context.generation
        verdict, deadline_s = self._protected.context.verdict, time.monotonic() + _VERDICT_WAIT_S
        with suppress(RuntimeError):  # the device is lost
            while verdict is not None and not verdict.poll() and time.monotonic() < deadline_s:
                if client.wait_abort(generation, _POLL_S):
                    return

    def settle_after_abort(self) -> None:
        """Find out which step this rank has, after its train function has ended with an error."""
        self.try_settle()
        self.lines.write(waits=True)
        if self._may_miss_meeting:
            say(
                f"rank {self._generation_context.rank} has left out batches, and the ranks meet "
                "when they get their last one. If they leave out different batches, hide the "
                "length of your loader: write job.loader(lambda: loader)"
            )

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
            self._is_late = bool(self.pending or self._num_extensions)
        self.end_batches()

    def _reopen(self) -> None:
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
            self._reopen()
        if self.is_after_batches:
            return
        self.end_round()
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
        if self._is_late and self._protected.live.has_gradients():
            suspect(
                "gradients",
                "an epoch ends with gradients that no optimizer has used",
                "Call optimizer.step() after the last batch, too",
            )
        self._is_late = self._has_left_out = False
        section, self._context.client.is_interruptible = self._after_batches, False
        assert section is not None
        self.check()
        is_held = self.phase is StepPhase.HELD
        has_flag = not self.votes.wait_for_all(flag=flag)
        self._may_miss_meeting = False
        self.compare_ranks()
        self.pending.clear()  # `zip` may have taken a further batch of a longer loader
        advance(has_flag)
        self._after_batches = None
        self.body.end()
        if is_held:
            section.leave()
            self._commit()
        else:
            section.end(keeps_random=True)
            self._move(StepPhase.STEPPING)


# If a script compiles `optimizer.step`, torch would compile the vote again in each step.
never_compile(Steps._prepare_step, with_callees=True)
