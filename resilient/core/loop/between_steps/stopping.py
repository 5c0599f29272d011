"""Stops the job between two steps, if the script or a signal asks for it."""

from functools import partial

import torch.distributed as dist

from resilient.core.devices.generation import GenerationContext
from resilient.core.devices.meeting import all_arrive
from resilient.core.loop.between_steps.call_sites import CallSite
from resilient.core.loop.context import ProcessContext
from resilient.core.loop.epochs import AlreadyReturned, Epochs
from resilient.core.loop.extension import CallExtensions, StepHooks
from resilient.core.loop.steps import Steps
from resilient.core.state.gather import distinct_words, group_of, maxima, reduce_words

_SAME_STEP_S = 2.0
"""How long a rank that has called `job.stop` waits for the others to end the same step."""


class Stopping(StepHooks):
    """The work behind `job.stop` and `job.stop_requested` in one call of the train function."""

    def __init__(
        self,
        context: ProcessContext,
        generation_context: GenerationContext,
        steps: Steps,
        epochs: Epochs,
        extensions: CallExtensions,
    ) -> None:
        self._has_asked_others = False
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
        is_requested = self._stop_poll.may_answer() and is_requested
        self._epochs.has_told_of_stop |= is_requested
        return is_requested

    def stop(self, site: CallSite = ()) -> None:
        steps, checkpoints = self._steps, self._steps.checkpoints
        checkpoints.must_stop = True
        self._stop_place = self._place_in_loop
        if not steps.is_protected:  # no checkpoint will be taken
            checkpoints.stop_if_due()
        elif steps.follows_commit(site) and checkpoints.step != steps.step and self._all_stop():
            checkpoints.take(is_open=True)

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

    def needs_checkpoint(self, step: int) -> bool:
        return self._all_stop()

    def _all_stop(self) -> bool:
        """Return whether all ranks have called `stop` in this step.

        A rank that stops alone cannot take a checkpoint alone, and the others may be in their next
        step already. So it trains on, until the flag in its vote has reached them.
        """
        if not self._steps.checkpoints.must_stop or self._has_asked_others:
            return False
        self._has_asked_others, place = True, self._generation_context
        if not place.has_peers:
            return True
        store = group_of(None).get_group_store()
        name = f"stop/{place.generation}/{self._steps.step}"
        wait = partial(self._context.wait, place.generation)
        return all_arrive(store, name, place.world_size, _SAME_STEP_S, wait)


class _StopPoll:
    """Gives all ranks the same answer to `job.stop_requested`.

    If the script asks once in each step, the ranks send a message only after one of them has raised
    the flag of its vote. A stop has no time for that if the steps are slow.
    """

    def __init__(self, context: ProcessContext, steps: Steps) -> None:
        self._client, self._steps = context.client, steps
        self._step = self._answered_step = steps.step
        self._num_usual = 0  # questions in a row that came one step after a no
        self._client.ask_for_stop_notice(always=True)

    def ask_all(self) -> bool:
        """Return whether any rank has a notice. Collective."""
        steps = self._steps
        self._num_usual = self._num_usual + 1 if steps.step == self._step + 1 else 0
        self._step = steps.step
        if self._num_usual > 2 and not (steps.votes.is_flagged or steps.checkpoints.is_slow):
            return False
        (has_notice,) = reduce_words([self._client.has_stop_notice], maxima, None)
        if has_notice:
            self._num_usual = 0
        return bool(has_notice)

    def may_answer(self) -> bool:
        """Return False if the script must make further steps, until one has a checkpoint.

        A loop without a protected loader may have drawn its next batch before it asks.
        """
        steps = self._steps
        has_moved, self._answered_step = steps.step != self._answered_step, steps.step
        is_behind = steps.is_protected and steps.checkpoints.step != steps.step
        return not (has_moved and is_behind) or steps.has_loaders or steps.is_made
