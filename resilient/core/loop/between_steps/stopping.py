"""Stops the job between two steps, if the script or a signal asks for it."""

import os
import sys
import threading
import time
from functools import partial

import torch.distributed as dist

from resilient.core.devices.generation import GenerationContext
from resilient.core.devices.meeting import all_arrive
from resilient.core.loop.context import ProcessContext
from resilient.core.loop.epochs import AlreadyReturned, Epochs
from resilient.core.loop.extension import CallExtensions, StepHooks
from resilient.core.loop.steps import Steps
from resilient.core.state.gather import distinct_words, group_of, maxima, reduce_words

_SAME_STEP_S = 2.0
"""How long a rank that has called `job.stop` waits for the others to end the same step."""


class Stopping(StepHooks):
    """The work behind `job.stop` and `job.stop_requested` in one call of the train function.

    Attributes:
        must_stop: the script has called `job.stop`, and the job has not stopped yet.
    """

    def __init__(
        self,
        context: ProcessContext,
        generation_context: GenerationContext,
        steps: Steps,
        epochs: Epochs,
        extensions: CallExtensions,
    ) -> None:
        self.must_stop = self._has_asked_others = False
        self._context, self._generation_context = context, generation_context
        self._steps, self._epochs, self._extensions = steps, epochs, extensions
        self._stop_place: object = None  # the value of `_place_in_loop` at the newest `stop`
        self._stop_poll: _StopPoll | None = None

    def is_requested(self) -> bool:
        self._steps.check()
        self._stop_poll = self._stop_poll or _StopPoll(self._context, self._steps)
        if self._generation_context.world_size > 1 and dist.is_initialized():
            is_requested = self._stop_poll.ask_all()
        else:
            is_requested = self._context.client.has_stop_notice
        self._epochs.has_told_of_stop |= is_requested
        return is_requested

    def stop(self) -> None:
        self.must_stop |= not any(extension.ignores_stop() for extension in self._extensions)
        self._stop_place = self._place_in_loop
        if not self._steps.is_protected:  # no step will be committed
            self.stop_if_due()

    @property
    def _place_in_loop(self) -> object:
        return self._steps.step + self._steps.is_made, self._epochs.place

    def may_return_for_stop(self) -> bool:
        """Return whether a stop may be the reason why the train function has returned.

        A script that has gone on after its `job.stop` relies on the job to stop it. So it has
        another reason to return, such as an early stopping in the same step.
        """
        return self._epochs.may_follow_signal or self._stop_place == self._place_in_loop

    def return_if_left_for_stop(self) -> None:
        """End the train function before a further loop, if the script has left the last one for a
        stop. The checkpoint would otherwise belong to the further loop. Collective after a `break`.
        """
        if not self._epochs.is_in_loop:
            return
        own = (int(self._epochs.has_told_of_stop or self._stop_place == self._place_in_loop),)
        if (1,) in (distinct_words(own, None) if self._generation_context.has_peers else {own}):
            raise AlreadyReturned

    def is_wanted(self) -> bool:
        """Return whether this rank will stop at the next committed step."""
        return self.must_stop or self._context.client.deferred_exit is not None

    def needs_commit(self, step: int) -> bool:
        """Return whether all ranks have called `stop` in this step.

        A rank that stops alone cannot commit alone, and the others may be in their next step
        already. So it trains on, until the flag in its vote has reached them.
        """
        if not self.must_stop or self._has_asked_others:
            return False
        self._has_asked_others, place = True, self._generation_context
        if not place.has_peers:
            return True
        store, name = group_of(None).get_group_store(), f"stop/{place.generation}/{step}"
        wait = partial(self._context.wait, place.generation)
        return all_arrive(store, name, place.world_size, _SAME_STEP_S, wait)

    def after_body(self) -> None:
        self.stop_if_due()

    def between_steps(self) -> None:
        self.stop_if_due()

    def stop_if_due(self) -> None:
        """Carry out `stop`, or the exit of a signal handler. An exit without a code is a stop."""
        if self._steps.commits.is_behind:
            return
        if self._steps.body.goes_on and self._steps.keeps_step_until_optimizer:
            return  # the code after job.commit() runs first
        deferred = self._context.client.deferred_exit
        if deferred is not None and deferred.code:
            self._steps.votes.wait_for_cast()
            raise deferred
        if self.must_stop or deferred is not None:
            self.stop_now()

    def stop_now(self) -> None:
        self._steps.body.end()  # if the step were repeated, it would ask for the same stop again
        self._steps.commits.request_stop()
        self._context.client.wait_abort(self._generation_context.generation, threading.TIMEOUT_MAX)
        self._steps.check()
        sys.exit(os.EX_TEMPFAIL)  # there is no agent


class _StopPoll:
    """Gives all ranks the same answer to `job.stop_requested`.

    If the script asks once in each step, the ranks send a message only after one of them has raised
    the flag of its vote. All ranks know this two votes later. A stop has no time for two slow
    steps, so such a step raises the flag, too.
    """

    SLOW_SHARE = 0.1
    """A step is slow if it takes more than this part of the grace period."""

    def __init__(self, context: ProcessContext, steps: Steps) -> None:
        self._client, self._steps = context.client, steps
        self._step, self._asked_s, self._is_slow = steps.step, time.monotonic(), True
        self._slow_s = self.SLOW_SHARE * context.grace_s
        self._num_usual = 0  # questions in a row that came one step after a no
        self._client.ask_for_stop_notice(always=True)
        steps.votes.flags.append(lambda: self._is_slow or self._client.has_stop_notice)

    def ask_all(self) -> bool:
        """Return whether any rank has a notice. Collective."""
        step, now_s = self._steps.step, time.monotonic()
        self._num_usual = self._num_usual + 1 if step == self._step + 1 else 0
        self._is_slow = now_s - self._asked_s > self._slow_s
        self._step, self._asked_s = step, now_s
        if self._num_usual > 2 and not self._steps.votes.was_flagged:
            return False
        (has_notice,) = reduce_words([self._client.has_stop_notice], maxima, None)
        if has_notice:
            self._num_usual = 0
        return bool(has_notice)
