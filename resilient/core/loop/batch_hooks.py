"""The calls from a loader to the steps, for example when the script requests the next batch.

Each loader has its own `BatchHooks`. If the script has passed the loader to `job.protect`, each
request for a batch ends the last step. Otherwise the batches are for an evaluation, and end no
step, unless new_loaders.py adopts them. `data.interfaces.Hooks` describes the calls.
"""

import sys
import traceback
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch.utils.data import DataLoader

from resilient.core.data.base import READ_TWICE, BaseLoader
from resilient.core.data.beside.consumers import IteratorCall, Place, is_in_body
from resilient.core.data.beside.passes import Passes
from resilient.core.data.interfaces import Way
from resilient.core.data.processes import FirstPasses
from resilient.core.data.variables import REMAKE, Writes
from resilient.core.devices.device import chain
from resilient.core.devices.generation import GenerationContext
from resilient.core.gradients.batches import GlobalBatch
from resilient.core.imports import is_script_module
from resilient.core.loop.context import NoAgent, ProcessContext
from resilient.core.loop.epochs import Epochs, is_left_by_script
from resilient.core.loop.steps import StepPhase, Steps
from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.model import BadBatch, Rereading
from resilient.core.state.gather import maxima, reduce_words
from resilient.core.state.objects.paths import is_within
from resilient.core.torch_private import ddp
from resilient.errors import ConfigError, Interrupted

_PACKAGES = ("resilient.core.data", "resilient.core.data.beside", "resilient.core.loop")
_BLAMED = "_resilient_batch"  # the attribute of an error that `BatchHooks.blame` sets

NUM_STEPS = 3
"""A pass that gives batches in so many steps is a part of the training."""

MAX_BATCHES_IN_SETUP = 2000
"""A search for the learning rate needs fewer batches. With more, `job.protect` is missing."""

NOTHING_PROTECTED = (
    "job.protect(model=model, optimizer=optimizer, loader=loader) comes before the loop. Otherwise "
    "a fault loses the training state"
)


class StepInputs(Protocol):
    """Sees what the protected loaders give the loop in a step, and may replace it."""

    def deliver(self, loader: str, numbers: tuple[float, ...], *batch: Any) -> tuple[Any, ...]:
        """Return the numbers and the batch with which the loop goes on."""

    def take_back(self, loader: str) -> None:
        """Forget the batches of this loader, because the script has only peeked at them."""


@dataclass
class LoaderLinks:
    """What the hooks of all loaders of one call share.

    Attributes:
        at_first_request: is called when the script requests its first protected batch.
        handled: the arguments of `job.mark_handled`.
        inputs: an extension may set it for the step in progress.
        num_early_batches: the requests with which the script may have trained before `job.protect`.
    """

    at_first_request: Callable[[], None]
    first_passes: FirstPasses
    handled: Collection[str]
    inputs: StepInputs | None = None
    num_early_batches: int = 0


class BatchHooks:
    """Connects one loader with the steps.

    Attributes:
        name: the name of the loader in `job.protect`; "" if it is not protected.
        is_tentative: the loader counts as protected, but the steps do not know it yet.
        has_extra_batches: some ranks train on further batches after those of this epoch.
    """

    loader: BaseLoader

    def __init__(
        self,
        steps: Steps,
        epochs: Epochs,
        context: ProcessContext,
        generation_context: GenerationContext,
        links: LoaderLinks,
    ) -> None:
        self.name, self.trains, self.is_tentative = "", True, False
        self.passes, self.has_extra_batches = Passes(), False
        self._num_tentative = 0  # the global batches that a tentative pass has given
        self._updates: list[Callable[[], None]] = []  # see `call_before_records`
        self._steps, self._epochs, self._page = steps, epochs, context.page
        self._context, self._generation_context = context, generation_context
        self._keeps_size = generation_context.resume_point.precautions.keeps_size
        self._rank_state = context.protected.rank_state
        self.writes, self._links = Writes(), links
        self.writes.is_restored = context.protected.fields.is_restored
        self._place = ""  # the lines of the script that have begun the current pass
        self._reader: Place | None = None  # the instruction that has made its first request
        self._steps_of_pass: set[int] = set()  # those in which this pass has given a batch
        self._num_updates = 0  # that of the steps, when this pass began

    @property
    def protected(self) -> bool:
        return bool(self.name)

    @property
    def epoch(self) -> int:
        return self.current_epoch if self.passes.epoch is None else self.passes.epoch

    @property
    def current_epoch(self) -> int:
        return self._epochs.num_ended if self.protected else 0

    @property
    def newest_epoch(self) -> int:
        return self._epochs.newest

    @property
    def own_state(self) -> bytes:
        return self._rank_state.of_loaders.get(self.name, b"")

    @own_state.setter
    def own_state(self, data: bytes) -> None:
        self._rank_state.of_loaders = self._rank_state.of_loaders | {self.name: data}

    @property
    def own_passes(self) -> bytes:
        return self._rank_state.of_loaders.get(f"{self.name} passes", b"")

    @own_passes.setter
    def own_passes(self, data: bytes) -> None:
        self._rank_state.of_loaders = self._rank_state.of_loaders | {f"{self.name} passes": data}

    def call_before_records(self, update: Callable[[], None]) -> None:
        self._rank_state.before_record.append(update)
        self._updates.append(update)

    @property
    def step(self) -> int:
        return self._steps.step

    @property
    def expects_checkpoint(self) -> bool:
        return self._steps.checkpoints.is_expected()

    @property
    def has_peers(self) -> bool:
        return self._generation_context.has_peers

    # ------------------------------------------------------------ the size of the job

    @property
    def may_resize(self) -> bool:
        return self.protected and self._context.may_resize and not self._keeps_size

    @property
    def is_resized(self) -> bool:
        """Whether the job has another number of replicas than the training had at first."""
        return self._generation_context.replica[1] != self._epochs.loaders[0].first_world_size

    def ends_within(self, num_steps: int) -> bool:
        return 0 < self._context.page.read().total_steps <= self.step + num_steps

    def keep_size(self, why: str) -> None:
        # A job of a fixed size reports this, too, because a standby node may have more slots.
        if self.protected and not self.is_tentative and not self._keeps_size:
            generation, line = self._generation_context.generation, why * self.may_resize
            self._context.client.send(ev.SizeFixed(wire.SELF, generation, line))
            self._keeps_size = True

    # ------------------------------------------------------------ the way to a position

    @property
    def way(self) -> int:
        return self._generation_context.resume_point.precautions.way

    def read_again(self, way: int, why: str) -> None:
        # Each request asks for a longer way, so the attempts cannot go on for ever.
        if way > self.way and not isinstance(self._context.client, NoAgent):
            then = "leaves the old epochs out" if way == Way.NONE else "reads from further back"
            line = f"on rank {self._generation_context.rank}, {why}. The job now {then}"
            self._steps.leave_with(Rereading(self.step, int(way), line))

    def refuse(self, line: str) -> None:
        self._steps.check()  # a fault may have caused the error
        self._steps.leave_with(ConfigError(line))

    def is_handled(self, name: str = "") -> bool:
        return is_within(name or self.name, self._links.handled)

    def refuse_unless_handled(self, line: str) -> None:
        if self.protected and not self.is_tentative and not self.is_handled():
            self.refuse(f'{line}. To accept this, call job.mark_handled("{self.name}")')

    def show_step(self, step: int | None) -> None:
        self._epochs.shown_step = step

    # ------------------------------------------------------------ a tentative pass

    def _stays_tentative(self) -> bool:
        if self.is_tentative and self._steps.is_made:  # a gradient scaler has skipped the optimizer
            self._epochs.new_loaders.adopt()
        return self.is_tentative

    def confirm_pass(self) -> None:
        """Let the batches of the epoch begin, because the script trains on this pass."""
        self._steps.strategy.count_batches(self._num_tentative - 1)  # those that it has left out
        self.is_tentative, self._num_tentative = False, 0
        self._epochs.first_positions[self.name] = 0
        self._epochs.may_train(self._place)

    def end_protection(self) -> None:
        """Let the further passes over a new loader be for an evaluation."""
        for update in self._updates:
            self._rank_state.before_record.remove(update)
        self.loader.end_epoch()
        self.name, self._updates = "", []
        self.trains, self.is_tentative, self._num_tentative = False, False, 0
        self.writes.begin("", None, {})

    # ------------------------------------------------------------ a pass over a loader

    @property
    def is_after_batches(self) -> bool:
        return self._steps.is_after_batches

    def withdraw_end(self) -> None:
        steps = self._steps
        if self._epochs.has_made(steps.step + steps.is_made) or self.passes.is_beside:
            return
        if steps.is_after_batches:
            raise ConfigError(
                f"{self.name} has more batches than len({self.name}) says, but its epoch has "
                "already ended: correct or remove its __len__"
            )
        steps.withdraw_end()

    @property
    def has_unused_batch(self) -> bool:
        return self._num_tentative > 0 or (
            self in self._steps.pending and not self._steps.has_trained
        )

    def open_pass(self) -> None:
        self._steps_of_pass, self._num_updates = set(), self._steps.num_updates
        self._epochs.new_loaders.begin_pass(self)

    def begin_pass(self) -> bool:
        if not self.protected:
            return True
        may_train = not self.passes.is_peek and (self.passes.has_leader or self._begin_batches())
        if may_train:
            self.passes.take_over()
        return may_train

    def _begin_batches(self) -> bool:
        """Let the batches of the epoch begin or go on, unless this pass may only show batches."""
        self.end_peek()
        frames = [frame for frame, _ in traceback.walk_stack(sys._getframe(1))]
        lines = [
            frame.f_lineno
            for frame in frames
            if is_script_module(frame.f_globals.get("__name__", ""))
        ]
        self._place = " ".join(map(str, lines))
        outside = (frame for frame in frames if frame.f_globals.get("__package__") not in _PACKAGES)
        self._reader = IteratorCall.of(next(outside)).place
        if self.is_tentative:
            return True
        if not self._epochs.may_train(self._place):
            return False
        if self._has_dropped_pass():
            self._epochs.forbid_training(self.name)
            return False
        if self.loader in self._epochs.new_loaders.loaders:
            self._epochs.new_loaders.restore_writes(self)
        return True

    def _has_dropped_pass(self) -> bool:
        """Return whether the script has used batches of this epoch that torch would give again."""
        if self.passes.is_beside:
            return False
        first = self._epochs.first_positions.setdefault(self.name, self.loader.num_done)
        return self.loader.num_done > first and self.loader.starts_over()

    def is_in_loop(self) -> bool:
        frames = (frame for frame, _ in traceback.walk_stack(sys._getframe(1)))
        return self._reader is not None and is_in_body(self._reader, frames)

    def end_peek(self) -> None:
        """Take back a batch at which the script has only peeked, because another pass begins."""
        if self._take_back() and not (self.loader.num_done and self._steps.has_stepped):
            self._epochs.has_only_peeked(self._place)

    def ask_to_peek(self) -> None:
        self._steps.check()
        self._epochs.check_untrained()
        if self._steps.num_updates != self._num_updates:
            raise ConfigError(READ_TWICE)

    def is_first_pass(self) -> bool:
        loader = self.loader
        if not isinstance(loader, DataLoader):
            return False
        if not self.protected:
            self._links.first_passes.check_late(loader)
        return self._links.first_passes.is_first(loader)

    def must_not_draw(self, dataset: Any) -> bool:
        return self._links.first_passes.must_not_draw(dataset)

    def end_pass(self) -> None:
        if self.passes.is_beside:
            self.passes.end(is_dropped=False)
        elif self._stays_tentative():
            self._epochs.new_loaders.withdraw(self)
        elif self.protected:
            self._epochs.has_ended_pass = True
            self._steps.end_pass()
            self._prepare_save()

    def ask_after_end(self) -> None:
        if self.protected and not self.is_tentative and not self.passes.is_beside:
            self._steps.end_late_step()

    def abandon_pass(self) -> None:
        steps = self._steps
        if self.passes.is_beside:
            self.passes.end(is_dropped=True)
            return
        if not self.protected or steps.phase is StepPhase.ENDED or steps.is_after_batches:
            return
        if self._stays_tentative():
            self._epochs.new_loaders.withdraw(self)
            return
        # The error of a read drops the iterators in the same instruction as the end of a `zip`.
        if steps.has_failed_read or not is_left_by_script(sys._getframe(1)):
            return
        if self.loader.num_done > 1:
            with suppress(Interrupted, RuntimeError):  # see below
                steps.strategy.leave_loop()
        self._take_back()
        if not self.loader.num_done:
            self._epochs.has_only_peeked(self._place)
            return
        # Python ignores exceptions while it closes a generator. The next call of a method of the
        # job raises the error again.
        with suppress(Interrupted, ConfigError, RuntimeError):
            if self.may_join:
                self.meet_joining(has_ended=True)
            steps.end_batches()
            self._prepare_save()
            # A vote could wait for a rank that has left, so each rank looks only at its own state.
            steps.check_own_state()
        steps.forbid_saves()

    def leave_step(self) -> None:
        """Let the newest batch neither own nor end a step, because another loader leads."""
        self._steps.pending.discard(self)
        self._steps.withdraw_end()

    def _take_back(self) -> bool:
        """Give the last batch back if no optimizer step has used it. Return whether this was so."""
        if not self.has_unused_batch or self._steps.is_after_batches or self.is_tentative:
            return False
        self._steps.take_back(self)
        self.loader.take_back()
        if (inputs := self._links.inputs) is not None:
            inputs.take_back(self.name)
        return True

    def _prepare_save(self) -> None:
        """Verify the state after the last batch, because scripts often save the model there."""
        self._steps.check()
        self._steps.prepare_save()

    # ------------------------------------------------------------ uneven inputs

    @property
    def may_join(self) -> bool:
        steps, loader = self._steps, self.loader
        if not (loader.is_kept and self.has_peers and ddp.may_join()):
            return False
        is_last = loader.is_at_end or self._epochs.has_made(steps.step + 1)
        return (
            steps.is_made
            and steps.strategy.ends_with_update
            and not (is_last or self.passes.is_beside)
        )

    def meet_joining(self, *, has_ended: bool) -> bool:
        # A rank in `join()` casts no vote. So the later optimizer steps of the others cannot be
        # counted one by one, and belong to the code after the batches, which a recovery repeats.
        self._steps.check()
        with self._steps.clock.waiting():
            self.has_extra_batches = bool(reduce_words([has_ended], maxima, None)[0])
        if self.has_extra_batches:
            self._steps.end_batches()
        return self.has_extra_batches

    def ask_for_extra_batch(self) -> None:
        self._steps.check()
        self._steps.strategy.allow_more_updates()
        self.progress()

    # ------------------------------------------------------------ batches

    def ask(self) -> bool:
        steps = self._steps
        if not self.protected or self._stays_tentative():
            steps.begin_call()
            steps.check()
            self._check_unprotected()
            return True
        if self.passes.is_beside:
            self._ask_beside()
            return True
        self.has_extra_batches &= steps.is_after_batches
        if not steps.strategy.ends_with_update:
            steps.strategy.before_request(is_at_end=self.loader.is_at_end)
        steps.end_step()
        if self in steps.pending and steps.is_after_batches:
            raise ConfigError(
                "the script reads a protected loader after another one has ended. An epoch ends "
                "with the shortest loader that the `for` statement reads. To repeat a loader, "
                "write zip(long_loader, itertools.cycle(short_loader)), or read it with next()"
            )
        if self in steps.pending:
            steps.extend_step(ends_epoch=self.loader.is_at_end)
            return True
        self._epochs.passes.check_read()
        self._links.at_first_request()
        steps.go_on()
        return not self._epochs.has_made(steps.step)

    def _ask_beside(self) -> None:
        """End the last step only if the `for` statement asks this loader before its leader."""
        steps = self._steps
        if self.passes.has_leader and not self.passes.is_at_head:
            steps.check()
        elif not steps.pending or steps.is_made:
            steps.end_step()
            self._links.at_first_request()
            steps.go_on()

    def _check_unprotected(self) -> None:
        """Check that these batches are for an evaluation.

        Raises:
            ConfigError: the script trains on them.
        """
        steps = self._steps
        if not steps.is_protected:  # a recovery repeats the whole setup
            self._links.num_early_batches += steps.gradients.are_watched and torch.is_grad_enabled()
            if self._links.num_early_batches > MAX_BATCHES_IN_SETUP:
                raise ConfigError(NOTHING_PROTECTED)
            return
        if torch.is_grad_enabled():
            self._steps_of_pass.add(steps.step)
        # Within a step and after the batches, a recovery repeats the whole pass.
        may_be_loop = self.trains or steps.phase is StepPhase.BEFORE_BATCHES
        if (may_be_loop and steps.has_trained) or len(self._steps_of_pass) >= NUM_STEPS:
            raise ConfigError(
                "the batches of the training loop are not protected, so a fault would repeat them. "
                "Pass each loader of the training to job.protect(), and evaluate in "
                "torch.no_grad(). For another loader in each epoch, protect job.loader(make), "
                "where make(epoch) returns it"
            )

    def begin_step(self, batch: GlobalBatch) -> None:
        if self.is_tentative:
            self._num_tentative += 1
        elif self.protected:
            self._epochs.new_loaders.check_continued()
            self._check_writes()
            together = [
                self,
                *(source for source in self._steps.pending if isinstance(source, BatchHooks)),
            ]
            if len(together) > 1 and any(hooks.loader.is_padded_stream for hooks in together):
                raise ConfigError(
                    "a step cannot use iterable data together with another protected loader, "
                    "because their padding differs: combine the data in one dataset"
                )
            if not self.passes.is_beside:
                self.announce_step(is_last=batch.is_last, num_left=batch.num_left)

    def _check_writes(self) -> None:
        """Refuse to train on data that a recovery has not brought back, or would not.

        Repeated steps would show this only if they used the changed entries. In the loop of a
        framework, a change may be its own bookkeeping.
        """
        writes = self.writes
        is_of_script = self.loader in self._epochs.all_loaders
        for name in [*writes.lost(), *writes.unrepeated(self.is_handled)] if is_of_script else ():
            if not self.is_handled(name):
                self.refuse(
                    f"the training has changed {name}, and a recovery cannot restore it. {REMAKE} "
                    f'To go on without the change, call job.mark_handled("{name}")'
                )
        writes.forget_missing()
        if writes.was_read_directly and writes.is_kept:
            self.refuse_unless_handled(
                f"the script also reads the data of {self.name} directly, which a recovery would "
                "not repeat: create a second loader for these reads"
            )

    def announce_step(self, *, is_last: bool, num_left: int | None = None) -> None:
        """Let the step in progress own the newest batch. The arguments are those of the batch."""
        max_steps = self._epochs.steps_left(self._steps.step + 1)
        ends_epoch = (is_last or max_steps <= 0) and self.loader in self._epochs.all_loaders
        self._steps.begin_step(self, ends_epoch=ends_epoch, num_left=num_left, max_steps=max_steps)

    def begin_microbatch(self, batch: GlobalBatch, index: int) -> None:
        if self.passes.is_beside:
            self._steps.has_failed_read = False
            return
        if index and self.protected and self._steps.optimizers and self._steps.has_trained:
            raise ConfigError(
                "optimizer.step() was called too early, because more batches belong to this step: "
                "write `if loader.step_due:` before optimizer.step() and optimizer.zero_grad()"
            )
        if self.protected and not self.is_tentative:
            self._steps.gradients.check_weight(batch, index, self.keep_size)
        self._steps.has_failed_read = False
        if self.trains:
            self._steps.gradients.begin_microbatch(batch, index)
        if (inputs := self._inputs) is not None:
            own = batch.microbatches[index].num_samples, batch.num_samples
            self._steps.gradients.weights.weigh(*inputs.deliver(self.name, own)[0])

    @property
    def _inputs(self) -> StepInputs | None:
        is_training = self.protected and not self.is_tentative
        return self._links.inputs if is_training else None

    def deliver(self, data: Any, weight: float = 1.0) -> tuple[Any, float]:
        if (inputs := self._inputs) is None:
            return data, weight
        (weight,), data = inputs.deliver(self.name, (weight,), data)
        return data, weight

    def loaded(self, began_ns: int, num_samples: int) -> None:
        if self.protected:
            self._steps.clock.add_data(began_ns, num_samples)

    def check_interrupted(self) -> None:
        self._steps.check()

    def progress(self) -> None:
        self._page.progress()

    # ------------------------------------------------------------ bad batches

    @property
    def next_skips(self) -> range:
        if self.protected and not self.passes.is_cycled:  # a cycle would keep the substitute
            return self._steps.substituted_steps(self.step)
        return range(0)

    @property
    def has_substitute(self) -> bool:
        """Whether the step in progress has got the batch of another one."""
        return 0 in self._steps.substituted_steps(self.step) and not self._steps.is_in_section

    def blame(self, error: Exception, samples: str, num_ahead: int | None = 0) -> None:
        if not self.protected:
            batch = BadBatch(f"{samples} of an unprotected loader")
        else:
            self._steps.has_failed_read = True
            step = None if num_ahead is None else self.step_to_skip(num_ahead)
            batch = BadBatch(
                f"{samples} of {self.name} in epoch {self.epoch}", step, num_ahead is None
            )
        vars(error)[_BLAMED] = batch

    def step_to_skip(self, num_ahead: int = 0) -> int | None:
        """Return the step that owns the current batch or a later one, unless it has worked."""
        if 0 not in self.next_skips:
            return self.step + num_ahead
        return None if self.loader.num_done else self.step + self.next_skips.stop


def _pending(steps: Steps) -> list[BatchHooks]:
    return [source for source in steps.pending if isinstance(source, BatchHooks)]


def describe_batches(steps: Steps) -> str:
    """Return in words the samples that this rank has got for the step in progress."""
    return " and ".join(
        sorted(hooks.loader.describe_batch(hooks.name) for hooks in _pending(steps))
    )


def bad_batch_of(error: BaseException, steps: Steps) -> BadBatch | None:
    """Return the batch whose loading has raised the error, or else that of the step in progress."""
    for cause in chain(error):
        if isinstance(batch := vars(cause).get(_BLAMED), BadBatch):
            return batch
    if not isinstance(error, Exception) or steps.is_after_batches or not _pending(steps):
        return None
    hooks = _pending(steps)[0]
    step = None if steps.is_made else hooks.step_to_skip()
    return BadBatch("a substitute" if hooks.has_substitute else describe_batches(steps), step)
