"""Keeps the states of this rank's random number generators, so that they outlive its process.

No other rank has these states. So each commit writes them to the shared memory page that the agent
holds. If the process is killed, its replacement reads them there. They are also written when the
rank sends the last gradients of a step, because another rank may commit the step from then on.

The local variables of the training loop are kept with the generators, since they also belong to one
rank alone.

*Derived* generators need not be kept, because their state is a function of the seed, the step and
the microbatch.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection
from typing import Any

from resilient.page import Page
from resilient.state.rng import RandomState, drawn_on, has_section_of, seed_all

MAX_BEFORE = 4


class Generators:
    """The states of the random number generators at the last two steps.

    Attributes:
        by_step: the state for each number of committed steps; b"" if the generators are derived.
        variables: the encoded variables that `keep` adds.
    """

    def __init__(
        self, page: Page | None, note: Callable[[str], None], *, are_derived: bool = False
    ) -> None:
        self._are_derived = are_derived
        self.by_step: dict[int, bytes] = {}
        self.variables = b""
        self._before: dict[int, list[bytes]] = {}  # earlier states within each step, oldest first
        self._inherited: dict[int, list[bytes]] = {}  # see `inherit`
        self._dropped: dict[int, int] = {}  # see `drop_sections`
        self._page = page
        self._note = note
        self._random = RandomState()
        self._newest: tuple[int, bytes] = (-1, b"")  # the last state written to the page

    def keep(self, step: int) -> None:
        """Record the current state as the state after `step` committed steps."""
        if self._are_derived:
            self.by_step[step] = b""
            return
        rng = self._random.read(self.variables)
        before = self.by_step.get(step)
        if before is not None and before is not rng:
            self._before[step] = [*self._before.get(step, ())[1 - MAX_BEFORE :], before]
        self.by_step[step] = rng
        if self._page is not None and (self._newest[0] != step or self._newest[1] is not rng):
            self._page.keep(step, rng)
            self._newest = (step, rng)

    def pin(self, step: int, others: Collection[int]) -> None:
        """Keep the states of `step` and `others` for longer, for their memory checkpoints."""
        if self._page is not None and self.by_step.get(step):
            self._page.pin(step, self.by_step[step], others)

    def forget(self, before_step: int, after_step: int) -> None:
        for step in [s for s in self.by_step if not before_step <= s <= after_step]:
            del self.by_step[step]
        for step in [s for s in self._before if s not in self.by_step]:
            del self._before[step]
        for step in [s for s in self._inherited if not before_step <= s <= after_step]:
            del self._inherited[step]

    def course(self, step: int) -> list[bytes]:
        """Return the states from the last backward pass of the step to its end.

        A replica that did not finish the step passes them to `follow`. The list is empty if no
        random number was drawn in this time.
        """
        if step in self._inherited:
            return self._inherited[step]
        before = self._before.get(step)
        return [*before, self.by_step[step]] if before else []

    def inherit(self, step: int, course: list[bytes]) -> None:
        """Let `course` return these states of another process, which has completed the step.

        This process has only received the result of the step. But it may have to send the result to
        a rank that is still behind. Without the course, the counters of that rank would lack a step
        for ever. An empty list lets `course` return the states of this process again.
        """
        self._inherited = {step: course} if course else {}

    def follow(self, step: int, course: list[bytes]) -> None:
        """Catch up with the random numbers that a replica has drawn, for example in its optimizer.

        This applies only if both ranks had drawn the same numbers before.
        """
        if not course:
            return
        self.inherit(step, course)
        if mine := self.by_step.get(step):
            self.adopt(step, 0, drawn_on(step, mine, course))

    def drop_sections(self, step: int, generation: int) -> None:
        """Let `restore` ignore the sections that the predecessor has completed after this step, in
        this generation. Otherwise their changes of the local variables could count twice."""
        self._dropped = {step: generation}

    def rewind(self, step: int) -> None:
        """Restore the state of this step, if it is known."""
        if self.by_step.get(step):
            self._random.write(self.by_step[step])

    def restore(
        self,
        step: int,
        rank: int,
        predecessor: Page | None,
        on_disk: Callable[[int], bytes | None] = lambda step: None,
    ) -> None:
        """Restore the state of this step. A new process finds it in the page of its predecessor."""
        rng = self.by_step.get(step)
        if rng is None and self._page is not None:
            rng = self._page.kept(step)
        if rng is None and predecessor is not None:
            generation = self._dropped.pop(step, -1)
            rng = predecessor.kept(step, skip=lambda data: has_section_of(data, generation))
            rng = rng or predecessor.kept(step)
        if rng is None:
            rng = on_disk(step)
        self.adopt(step, rank, rng)

    def adopt(self, step: int, rank: int, rng: bytes | None) -> None:
        """Use `rng` as the state of this step. If it is missing, seed from the rank and the
        step."""
        if self._are_derived:
            self.by_step[step] = b""
            return
        if rng:
            self.by_step[step] = rng
            self._random.write(rng)
            return
        if step == 0:  # keep what the train function has set, as in a run without faults
            return
        seed_all(rank, step)
        self._note(
            f"rank {rank}: nobody holds its random number generators at step {step}; "
            "they are seeded from rank and step"
        )

    def leave(self, disk: Any, directory: str, rank: int) -> None:
        """Write the states to disk, because another rank may need them to write a checkpoint."""
        self._leave(disk, directory, rank, self.by_step)

    def leave_in_background(self, disk: Any, directory: str, rank: int, step: int) -> None:
        """Write the state of one step to disk. The training does not wait for the storage."""
        arguments = (disk, directory, rank, {step: self.by_step[step]})
        threading.Thread(target=self._leave, args=arguments, daemon=True).start()

    def _leave(self, disk: Any, directory: str, rank: int, by_step: dict[int, bytes]) -> None:
        for step, rng in by_step.items():
            try:
                disk.write_rng(directory, step, rank, rng)
            except OSError as error:
                if not disk.is_superseded(directory, step):
                    self._note(f"rank {rank} cannot write to the checkpoint directory: {error}")
                return
