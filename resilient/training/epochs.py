"""The epochs of `job.epochs`, with the code that a script runs after the last batch of an epoch.

This code can be an evaluation or `scheduler.step()`, for example. An epoch ends when every rank has
completed this code. After an earlier fault, all ranks return to the state after the last step, and
run the code again. So its changes to protected objects, such as a new learning rate, take effect
exactly once.

The last epoch ends when the train function returns. So an evaluation after the loop over the epochs
can also run again after a fault, with the variables that the last epoch has set.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from resilient.errors import ConfigError

if TYPE_CHECKING:
    from resilient.training.sections import Section

NAME = "job.epochs"
"""Name of the `Epochs` object among the protected objects."""

AFTER_EPOCH = "after epoch"
"""The name of the section for the code after an epoch begins with these words."""

TIMEOUT_S = 1800.0
"""Seconds after which a rank counts as hanging in the code after an epoch. This is a long time,
because the progress of an evaluation cannot be measured."""


class EpochNumbers:
    """The numbers of the remaining epochs. It has a length, so a progress bar can show a total."""

    def __init__(self, numbers: Iterator[int], length: int) -> None:
        self._numbers, self._length = numbers, length

    def __iter__(self) -> Iterator[int]:
        return self._numbers

    def __next__(self) -> int:
        return next(self._numbers)

    def __len__(self) -> int:
        return self._length


class Epochs:
    """Counts the epochs, and opens a section for the code after each of them.

    Attributes:
        num_ended: number of epochs that have ended on every rank.
        num_loops: the number of the current loop over `job.epochs`, counted from 1.
        first: the number of the first epoch of the current loop over `job.epochs`.
        was_in_loop: the restored step was made in the current loop over `job.epochs`, or in a later
            one. So the restored state already has the changes of the code before this loop.
    """

    def __init__(self, begin_section: Callable[[str, float], Section]) -> None:
        self.num_ended = self.first = 0
        self._lines: list[int] = []  # the line of each loop in the script
        self._begin_section = begin_section
        self._section: Section | None = None
        self._is_running = False
        self.num_loops = 0
        self._total: int | None = None
        self.was_in_loop = False
        # The loop in which the restored step was made, counted from 1, and its number of epochs.
        self._restored: tuple[int, int | None] = (0, None)

    @property
    def are_restored(self) -> bool:
        """Whether the restored step was made in a loop over `job.epochs`."""
        return self._restored[0] > 0

    @property
    def has_left_loop(self) -> bool:
        """Whether the restored step was made in a later loop than the current one."""
        return self._restored[0] > self.num_loops

    def enter_loop(self, num_epochs: int | None, line: int, *, is_after_fault: bool) -> None:
        """Handle the beginning of a loop over `job.epochs`.

        Args:
            num_epochs: the argument of `job.epochs`.
            line: the line of the loop in the script.
            is_after_fault: the train function was called before, so its loops must not have
                changed.

        Raises:
            ConfigError: the same loop had another number of epochs before the fault.
        """
        self.num_loops += 1
        self._total = num_epochs
        number, before = self._restored
        later = self._lines[self.num_loops - 1 :]
        if line in later:  # this call may have skipped loops, such as a warm-up
            self.num_loops += later.index(line)
        elif not later:
            self._lines.append(line)
        self.was_in_loop = number >= self.num_loops
        if not self.was_in_loop:
            self.first = self.num_ended + self.is_in_code_after
        if is_after_fault and number == self.num_loops and before != num_epochs:
            raise ConfigError(
                f"job.epochs({num_epochs}) was job.epochs({before}) before the fault: give it the "
                "number of epochs of the whole training, which must not depend on files that the "
                "script writes"
            )

    def begin(self) -> None:
        """Mark the beginning of an epoch."""
        self._is_running = True

    def check_running(self) -> None:
        """Check that the script may read the protected loader now.

        Raises:
            ConfigError: the script is not in a loop over `job.epochs`, or it reads the loader a
                second time in the same epoch.
        """
        if not self._is_running:
            raise ConfigError(
                "the loop over the protected loader must be in a loop over job.epochs(), so that "
                "training continues with the right epoch after a fault: write `for epoch in "
                "job.epochs(10):` instead of `for epoch in range(10):`. To train for a number of "
                "steps, use job.epochs() without an argument, and leave both loops at that job.step"
            )
        if self._section is not None:
            raise ConfigError(
                "the script reads the protected loader a second time in the same epoch. Read it "
                "once in each epoch of job.epochs(). To train on two data sets, use "
                "torch.utils.data.ConcatDataset or zip(loader_a, loader_b)"
            )

    def end_of_data(self) -> None:
        """Begin the section for the code after the epoch."""
        if self._section is None:
            self._section = self._begin_section(f"{AFTER_EPOCH} {self.num_ended}", TIMEOUT_S)

    def end(self) -> None:
        """End the epoch. Call this when every rank has run the code after the epoch."""
        self.end_of_data()  # the script may not have read the loader in this epoch
        section, self._section = self._section, None
        self.num_ended += 1
        self._is_running = False
        assert section is not None
        section.end()

    @property
    def is_in_code_after(self) -> bool:
        """Whether the script runs the code after an epoch."""
        return self._section is not None

    def close(self) -> None:
        """Leave the section for the code after the epoch, if it is open."""
        section, self._section = self._section, None
        self._is_running = False
        if section is not None:
            section.leave()

    def state_dict(self) -> dict[str, Any]:
        number, total = self._restored if self.has_left_loop else (self.num_loops, self._total)
        state = {"num_ended": self.num_ended, "loop": number, "total": total}
        return state if number < 2 else {**state, "first": self.first, "lines": self._lines}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.num_ended = int(state["num_ended"])
        self._restored = state["loop"], state["total"]
        self.first, self._lines = state.get("first", 0), state.get("lines", self._lines)
