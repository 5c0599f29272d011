"""Commits a step on this rank, and confirms it or takes it back when its verdict is known.

**On a GPU, a commit can be provisional.** If the verdict of the vote gates the optimizers, the host
commits the step before the device has made it, and keeps the commit before. `settle` waits for the
verdict. It confirms the step, or returns to the step before. A usual step calls it before its own
vote, when the device has a whole step queued. So only one step is ever provisional, and the
confirmed steps of the ranks differ by one at most. But a rank may have read two batches beyond the
step to which it returns.

**Nothing provisional leaves the process as a fact.** The agent hears of a step only in `_confirm`.
All other ways out begin with `settle`: a copy (`RankContext.settle`), a section, a finding, a scan
or a comparison (`Steps.check_state`), and an end of the loop. The script itself may save weights
whose update the gate has withheld. But its rank has not finished this step then, so the job repeats
it.

A step that is only counted (sparse.py) is provisional in the same way, but cannot be taken back.
"""

import time
from contextlib import suppress

import torch

from resilient.core import imports
from resilient.core.devices import nccl
from resilient.core.devices.commit_clock import CommitClock
from resilient.core.devices.generation import GenerationContext
from resilient.core.devices.streams import side_streams
from resilient.core.loop.between_steps.body import LoopBody
from resilient.core.loop.context import ProcessContext
from resilient.core.loop.metrics import LineQueue
from resilient.core.loop.votes import Votes
from resilient.core.protocol import events as ev
from resilient.core.protocol import wire

_VERDICT_WAIT_S, _POLL_S = 10.0, 0.001
"""How long an error of the script waits for the verdict of the step before."""


class Commits:
    """The commits of one call of the train function.

    Attributes:
        has_committed: a step was committed in this call.
    """

    def __init__(
        self,
        context: ProcessContext,
        generation_context: GenerationContext,
        device: torch.device,
        body: LoopBody,
        lines: LineQueue,
    ) -> None:
        self.has_committed = False
        self.votes = Votes(context, generation_context, device, self.settle)
        self._context, self._generation_context = context, generation_context
        self._protected, self._body, self._lines = context.protected, body, lines
        self._is_provisional = False  # `_confirm` has not followed the newest commit
        self._live, self._clock = context.protected.live, CommitClock(device)

    @property
    def is_behind(self) -> bool:
        """Whether the newest step was only counted."""
        return self._live.is_behind

    def commit_provisionally(self, step: int) -> None:
        """Record the current state as that of this step. `end_commit` must follow."""
        if was_behind := self.is_behind:
            self.settle()  # no gate has protected the step
        is_gated = self.votes.verdict is not None
        self._settle_if_known()
        with self.votes.committing(is_gated=is_gated), side_streams.reading():
            is_timed = not was_behind and self._clock.begin()
            self._protected.commit(step)
            self._context.step, self._is_provisional = step, True
        if is_timed:
            self._clock.end()
            self._protected.memory.note_commit_time(self._clock.commit_s)
        self._context.page.commit_provisionally()

    def count(self, step: int) -> None:
        """End this step without recording its state. `end_commit` must follow."""
        self.votes.pass_step()
        self._protected.pass_step()
        self._context.step, self._is_provisional = step, True
        self._context.page.commit_provisionally()

    def end_commit(self) -> None:
        """Confirm the newest commit, unless this would wait for the device."""
        self._settle_if_known()
        if not self.has_committed:
            self.has_committed = True
            if self._generation_context.local_rank == 0:
                self._context.client.send(wire.Imported(*imports.report()))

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
            self._body.doubt(context.step + (not self._is_provisional))
        was_provisional, self._is_provisional = self._is_provisional, False
        if was_provisional and is_good:
            self._confirm(context.step)
        elif was_provisional:
            context.step -= 1
            context.page.set_step(context.step)
        self._lines.write()
        return is_good

    def _settle_if_known(self) -> None:
        if (verdict := self._protected.verdict) is None or verdict.poll() is not None:
            self.settle()

    def _confirm(self, step: int) -> None:
        """Tell the agent that this rank has the step."""
        context, point = self._context, self._generation_context.resume_point
        context.page.commit(step)
        awaited = point.report_step, self._protected.first_public_step
        if not self.has_committed or step in awaited:
            generation, num_bytes = self._generation_context.generation, self._protected.num_bytes
            context.client.send(ev.WorkerStepped(wire.SELF, generation, step, num_bytes))

    def wait_before_abort(self) -> None:
        """Let the device reach the newest vote, because the script has raised an error after it.

        An abort would spoil this vote, and the error would seem to belong to the step before. If
        the verdict is bad, wrong values may have caused the error, and the job's abort is near.
        """
        client, generation = self._context.client, self._generation_context.generation
        verdict, deadline_s = self._protected.verdict, time.monotonic() + _VERDICT_WAIT_S
        with suppress(RuntimeError):  # the device is lost
            while verdict is not None and not verdict.poll() and time.monotonic() < deadline_s:
                if client.wait_abort(generation, _POLL_S):
                    return

    # ------------------------------------------------------------ leaving between two steps

    @property
    def is_asked_to_pause(self) -> bool:
        return self._context.client.paused_generation == self._generation_context.generation

    def pause(self) -> None:
        """Abort the generation, as soon as no other rank needs this one for its commit."""
        self.settle()
        self.votes.wait_for_cast()
        self._context.client.abort(self._generation_context.generation)

    def request_stop(self) -> None:
        """Ask for the end of the job between two steps, as soon as all ranks have committed."""
        self.settle()
        self.votes.wait_for_cast()
        self._context.client.send(ev.DrainRequested(0))
