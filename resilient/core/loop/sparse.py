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
of its own, such as a pause, raises the flag in its vote. The ranks commit each step as long as
there is a flag. On CPUs, the ranks vote only for this, a few times a second.

With NCCL, a rank can get wrong gradients from an abort of which it has not heard. So the devices
vote in each step, but the host reads the verdict only a step later. The script may meanwhile have
wrong weights, so `torch.save` and `Module.state_dict` wait for the verdict.
"""

from __future__ import annotations

import os
import threading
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
"""The distance between two votes on CPUs. The second limit holds if the steps become slower."""

_NEAR_FAULT = 2
"""The steps on each side of the newest fault that are committed. If the fault comes again, the job
then has the last good step, to look for a NaN in it or to write it to disk."""


class SparseCommits:
    """Decides for each step of one call of the train function whether it is only counted.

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
        self._is_on, self._vote_every = False, 1
        fault_steps = generation_context.resume_point.faults.steps
        newest = fault_steps[-1] if fault_steps else -_NEAR_FAULT
        self._near_fault = range(newest - _NEAR_FAULT, newest + _NEAR_FAULT + 1)
        self._thread = os.getpid(), threading.get_ident()
        self._save_guards = ExitStack()

    def has_vote(self) -> bool:
        """Return whether the ranks vote in the step in progress, even if they do not commit it."""
        return not self._commits.is_behind or (self._context.step + 1) % self._vote_every == 0

    def may_count(self, step: int, needs: Iterable[Callable[[int], bool]]) -> bool:
        """Return whether the step that is made needs no commit. It is the same on all ranks.

        Args:
            needs: see `StepHooks.needs_commit`.
        """
        if (choice := self._memory.choice) is not self._choice and choice is not None:
            self._follow(choice)
        if not self._is_on or step in self._near_fault or step <= self._protected.first_public_step:
            return False
        is_wished = self._votes.was_flagged if self._generation_context.has_peers else self._wants()
        return not (is_wished or any(is_needed(step) for is_needed in needs))

    def _follow(self, choice: CopyInterval) -> None:
        """Take the mode on which the ranks have agreed."""
        if self._generation_context.rank == 0 and choice.is_sparse != self._is_on:
            generation = self._generation_context.generation
            self._context.client.send(ev.CommitsChosen(wire.SELF, generation, **choice._asdict()))
        if choice.is_sparse and not self._is_on:
            self._votes.flags.append(self._wants)
        elif self._is_on and not choice.is_sparse:
            self._votes.flags.remove(self._wants)
        self._choice, self._is_on = choice, choice.is_sparse
        if self._is_on and self._is_on_cpu:
            num_steps = int(_VOTE_EVERY_S / choice.step_s)
            self._vote_every = min(max(num_steps, 1), _MAX_STEPS_WITHOUT_VOTE)

    def _wants(self) -> bool:
        return (
            self._commits.is_asked_to_pause
            or not self._memory.has_checkpoint
            or any(wish() for wish in self.wishes)
        )

    def count(self, step: int) -> None:
        """End this step without a commit."""
        if not self._commits.is_behind and self._votes.are_on_device:
            patch(torch, "save", around(self._save), until=self._save_guards)
            patch(torch.nn.Module, "state_dict", around(self._save), until=self._save_guards)
        self._commits.count(step)

    def _save(self, below: Any, *args: Any, **kwargs: Any) -> Any:
        if self._commits.is_behind and (os.getpid(), threading.get_ident()) == self._thread:
            self._commits.settle()
        return below(*args, **kwargs)

    def end_guards(self) -> None:
        """Remove the patches, because a commit follows, or the call is over."""
        self._save_guards.close()
