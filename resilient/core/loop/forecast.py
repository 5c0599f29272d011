"""Foresees the long work between two steps, so that a checkpoint can precede it.

A checkpoint is possible only at the end of a loop body. When a section or the code after the
batches of an epoch begins, the state of the step before is gone. A step has the number that
`job.step` has after it.
"""

import math
from collections.abc import Hashable

_MAX_MISSES = 4
"""A section that has not run for this many of its periods is assumed not to run again."""


class Forecast:
    """Knows where the epoch will end, and how often the script has entered a section."""

    def __init__(self) -> None:
        self._end = 0, math.inf  # a step, and the last one of its epoch as far as it is known
        self._sections: dict[Hashable, tuple[int, int]] = {}  # the newest step, and the period

    def expect_end(self, step: int, num_steps: float) -> None:
        """Note how many steps will probably follow this one in its epoch."""
        noted_at, last = self._end
        self._end = step, min(step + num_steps, last if noted_at == step else math.inf)

    def forget_end(self) -> None:
        """Note that the last step of the epoch has begun."""
        self._end = 0, math.inf

    def note_section(self, place: Hashable, step: int, shown_step: int) -> None:
        """Note a section in the body of a step. It will probably come again at the same distance.

        Args:
            place: of the section in the script.
            shown_step: the value of `job.step` there. Scripts test it for a multiple of a number,
                so it is the guess for the first period.
        """
        last, period = self._sections.get(place, (step, shown_step))
        self._sections[place] = step, step - last or period

    def has_section(self, step: int) -> bool:
        """Return whether this step has had a section."""
        return any(last == step for last, _ in self._sections.values())

    def is_before_end(self, step: int) -> bool:
        """Return whether the next step may be the last one of its epoch."""
        return self._end[1] - 1 <= step

    def next_step(self, step: int) -> float:
        """Return the first step from this one on that precedes such work. It may have passed."""
        return min(self._end[1] - 1, self._before_section(step))

    def _before_section(self, step: int) -> float:
        steps = (
            step + (last - 1 - step) % period
            for last, period in self._sections.values()
            if period and step < last + _MAX_MISSES * period
        )
        return min(steps, default=math.inf)
