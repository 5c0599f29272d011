"""Foresees the long work between two steps, so that a checkpoint can precede it.

A checkpoint is possible only at the end of a loop body. When a section or the code after the
batches of an epoch begins, the state of the step before is gone. A step has the number that
`job.step` has after it.
"""

import math

_MAX_MISSES = 1024
"""A section that has stayed away for so many periods is taken not to come again."""


class Forecast:
    """Knows where the epoch will end, and how often the script has entered a section."""

    def __init__(self) -> None:
        self._end = 0, math.inf  # a step, and the last one of its epoch as far as it is known
        self._section_step: int | None = None  # the step of the newest section
        self._period = 0  # the steps between two sections, or 0 if there was only one
        self._guess = 0  # the period that the first section suggests

    def expect_end(self, step: int, num_steps: float) -> None:
        """Note how many steps will probably follow this one in its epoch."""
        noted_at, last = self._end
        self._end = step, min(step + num_steps, last if noted_at == step else math.inf)

    def forget_end(self) -> None:
        """Note that the last step of the epoch has begun."""
        self._end = 0, math.inf

    def note_section(self, step: int, shown_step: int) -> None:
        """Note a section in the body of a step.

        Args:
            shown_step: the value of `job.step` there. Scripts test it for a multiple of a number.
        """
        if self._section_step is None:
            self._guess = shown_step
        else:
            self._period = math.gcd(self._period, step - self._section_step)
        self._section_step = step

    def has_section(self, step: int) -> bool:
        """Return whether this step has had a section, or the next one will probably have one."""
        return step == self._section_step or step == self._before_section(step)

    def is_before_end(self, step: int) -> bool:
        """Return whether the next step may be the last one of its epoch."""
        return self._end[1] - 1 <= step

    def next_step(self, step: int) -> float:
        """Return the first step from this one on that precedes such work. It may have passed."""
        return min(self._end[1] - 1, self._before_section(step))

    def _before_section(self, step: int) -> float:
        period = self._period or self._guess
        if self._section_step is None or not period:
            return math.inf
        if step > self._section_step + _MAX_MISSES * period:
            return math.inf
        return step + (self._section_step - 1 - step) % period
