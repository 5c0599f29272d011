"""Sparse commits: the job commits only the steps that something needs, and counts the others.

A commit reads the whole state, which can take half as long as a short step. It saves a few seconds
once in weeks. So the ranks may agree to leave it out (state/copies/schedule.py). A *counted* step
makes no record and no checksum, and a fault returns to the newest memory checkpoint. Each
checkpoint is still a committed step, so the result is the same in both modes.

**Only the end of the loop body can leave a step uncommitted.** Code of the script runs after that,
so no later moment has the state of this step. All that needs a step therefore says so in advance,
with `StepHooks.needs_commit`. `job.commit` always commits, and so does a `job.section` after the
optimizer. If an epoch ends without notice, the commit at its end also has the counted steps.

**All ranks commit the same steps,** because a commit has votes. A rank that needs one for a reason
of its own raises the flag in its vote, and each flagged step is committed. On CPUs, the ranks vote
only for this, and each vote says in which step the next one comes. These are the reasons:

* It has heard of a pause, its node has no checkpoint, or one of the `wishes` applies.
* Its epoch is about to end, and a copy precedes the code after the batches.
* A section before the optimizer is about to come again. A stop there needs the step before.
* The script has saved a file since the newest copy. Repeated steps could fail to replace or to
  remove the older files a second time.

With NCCL, a rank can get wrong gradients from an abort of which it has not heard. So the devices
vote in each step, but the host reads the verdict only a step later. The script may meanwhile have
wrong weights, so `torch.save` and `Module.state_dict` wait for the verdict.
"""

import math
import os
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import Any

import torch

from resilient.core.devices.generation import GenerationContext
from resilient.core.loop.commits import Commits
from resilient.core.loop.context import ProcessContext
from resilient.core.patches import around, patch
from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.setbacks import CopyInterval

_VOTE_EVERY_S, _MAX_STEPS_WITHOUT_VOTE = 0.1, 16
"""The distance between two votes on CPUs. The second limit holds if the steps become slow."""

_NEAR_FAULT = 2
"""The steps on each side of the newest fault that are committed. If the fault comes again, the job
then has the last good step, to look for a NaN in it or to write it to disk."""

_LONGEST_PERIOD = 1024
"""For so many steps after a single early section, the job expects a second one at any time."""


class SparseCommits:
    """Decides for each step of one call of the train function whether it is only counted.

    A step has the number that `job.step` has after it.

    Attributes:
        wishes: each returns whether this rank needs a commit soon.
    """

    def __init__(
        self,
        context: ProcessContext,
        generation_context: GenerationContext,
        device: torch.device,
        commits: Commits,
    ) -> None:
        self._context, self._generation_context = context, generation_context
        self._protected, self._memory = context.protected, context.protected.memory
        self._commits, self._votes = commits, commits.votes
        self._is_on_cpu = device.type == "cpu"
        self.wishes: list[Callable[[], bool]] = []
        self._choice: CopyInterval | None = None
        self._is_on, self._undo = False, ExitStack()
        self._first_flagged = 0  # the first step for which the ranks have voted with `_flag`
        fault_steps = generation_context.resume_point.faults.steps
        newest = fault_steps[-1] if fault_steps else -_NEAR_FAULT
        self._near_fault = range(newest - _NEAR_FAULT, newest + _NEAR_FAULT + 1)
        self._thread = os.getpid(), threading.get_ident()
        self._voted = 0, 0.0  # the step and the time of the newest vote
        self._end = 0, math.inf  # a step, and the last one of its epoch as far as it is known
        self._section_step: int | None = None  # the step before the newest early section
        self._section_period = 0  # 0: it is not known yet
        self._saved_step = -math.inf  # the newest step in which the script has saved

    # ------------------------------------------------------------ for all ranks

    def has_vote(self) -> bool:
        """Return whether the ranks vote in the step in progress, even if they do not commit it."""
        if not (self._commits.is_behind and self._is_on_cpu):
            return True
        return self._context.step + 1 >= self._votes.next_step

    def may_count(self, step: int, needs: Iterable[Callable[[int], bool]]) -> bool:
        """Return whether the step that is made needs no commit. It is the same on all ranks.

        Args:
            needs: see `StepHooks.needs_commit`.
        """
        if (choice := self._memory.choice) is not self._choice and choice is not None:
            self._follow(choice, step)
        if not self._is_on or step in self._near_fault or step <= self._protected.first_public_step:
            return False
        if step < self._first_flagged:
            return False
        is_wished = self._votes.is_flagged if self._generation_context.has_peers else self._flag()
        return not (is_wished or any(is_needed(step) for is_needed in needs))

    def _follow(self, choice: CopyInterval, step: int) -> None:
        """Take the mode on which the ranks have agreed."""
        self._choice = choice
        if choice.is_sparse == self._is_on:
            return
        self._is_on, place = choice.is_sparse, self._generation_context
        if place.rank == 0:
            chosen = ev.CommitsChosen(wire.SELF, place.generation, **choice._asdict())
            self._context.client.send(chosen)
        if not self._is_on:
            self._votes.flags.remove(self._flag)
            self.close()
            return
        self._votes.flags.append(self._flag)
        self._first_flagged = step + 1 + self._votes.are_on_device
        self._votes.propose_next_step = self._propose_vote
        patch(torch, "save", around(self._save), until=self._undo)
        if self._votes.are_on_device:
            patch(torch.nn.Module, "state_dict", around(self._when_confirmed), until=self._undo)

    def close(self) -> None:
        """Remove the patches."""
        self._undo.close()

    # ------------------------------------------------------------ for this rank alone

    def expect_end(self, num_steps: float) -> None:
        """Note how many steps will probably follow the one in progress in its epoch."""
        step, (noted_at, last) = self._context.step + 1, self._end
        self._end = step, min(step + num_steps, last if noted_at == step else math.inf)

    def note_early_section(self) -> None:
        """Note that a section begins before the optimizer step."""
        step = self._context.step
        if self._section_step is not None:
            self._section_period = math.gcd(self._section_period, step - self._section_step)
        self._section_step = step

    def expects_commit(self) -> bool:
        """Return False if the step in progress will probably be only counted."""
        step = self._context.step + 1
        return not self._commits.is_behind or self._memory.is_due(step) or self._foreseen() <= step

    def _foreseen(self) -> float:
        """Return the next step of which this rank will need a commit. It may have passed."""
        step, (_, last) = self._context.step + 1, self._end
        if self._section_step is None:
            return last - 1
        if not self._section_period and step > self._section_step + _LONGEST_PERIOD:
            return last - 1
        return min(last - 1, step + (self._section_step - step) % (self._section_period or 1))

    def _flag(self) -> bool:
        step = self._context.step + 1 + self._votes.are_on_device  # their flags are read late
        return (
            self._foreseen() <= step
            or self._commits.is_asked_to_pause
            or not self._memory.has_checkpoint
            or self._saved_step > self._memory.newest_step
            or any(wish() for wish in self.wishes)
        )

    def _propose_vote(self) -> int:
        """Return the step in which this rank wants to vote next."""
        step, now_s = self._context.step + 1, time.monotonic()
        (last_step, last_s), self._voted = self._voted, (step, now_s)
        num_steps = (step - last_step) * _VOTE_EVERY_S / max(now_s - last_s, 1e-6)
        return int(min(step + min(num_steps, _MAX_STEPS_WITHOUT_VOTE), self._foreseen()))

    def _save(self, below: Any, *args: Any, **kwargs: Any) -> Any:
        self._saved_step = self._context.step + 1
        return self._when_confirmed(below, *args, **kwargs)

    def _when_confirmed(self, below: Any, *args: Any, **kwargs: Any) -> Any:
        if self._commits.is_behind and (os.getpid(), threading.get_ident()) == self._thread:
            self._commits.settle()
        return below(*args, **kwargs)
