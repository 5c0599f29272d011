"""Measures the cost of a memory checkpoint.

The cost of a copy is the time by which it delays the training. Work on an idle core or on an idle
link costs nothing. protocol/setbacks.py weighs this cost against that of a fault.
"""

import math
from collections import deque
from statistics import fmean

LATE_STEPS = 2
"""The host notices a delay of its device this many steps late. An optimizer that waits for a copy
delays the vote of the next step, and the host reads this vote in the step after that."""

_MAX_QUIET_STEPS = 1000
_MIN_SAMPLES, _MAX_SAMPLES = 3, 128


class Pace:
    """Measures by how much a copy slows the training down.

    It compares all steps from the beginning of a copy to its arrival on the next node with the
    quiet steps before. So the result includes every cause, such as a busy processor, bus or link.
    """

    def __init__(self) -> None:
        self._samples_s: deque[float] = deque(maxlen=_MAX_SAMPLES)
        self.restart()

    def restart(self) -> None:
        """Forget the times of the last steps, because the training was interrupted."""
        self._last: tuple[int, float] | None = None  # the newest step, and when it began
        self._quiet_s: deque[float] = deque(maxlen=_MAX_QUIET_STEPS)
        self._disturbed_s: list[float] = []
        self._last_disturbed: float = -1

    def add(self, step: int, now_s: float) -> None:
        """Note the time at which a step begins, before the host waits for its device.

        A host that runs ahead loses its lead before a copy, and gains it again afterwards. Both
        must fall into the disturbed steps, or the cost would be wrong by a whole step.
        """
        last = self._last
        if last is not None and last[0] == step:
            return
        self._last = step, now_s
        if last is None:
            return
        times_s = self._disturbed_s if last[0] <= self._last_disturbed else self._quiet_s
        times_s.append((now_s - last[1]) / (step - last[0]))
        if self._disturbed_s and step > self._last_disturbed:
            # If both sides have equally many steps, rare long steps favour neither of them.
            num_steps = len(self._disturbed_s)
            if quiet_s := list(self._quiet_s)[-num_steps:]:
                self._samples_s.append(sum(self._disturbed_s) - num_steps * fmean(quiet_s))
            self._quiet_s.clear()
            self._disturbed_s.clear()

    def copy_begins(self, *, is_measured: bool, has_own_commit: bool = False) -> None:
        """Note that a copy begins with the newest step.

        Args:
            has_own_commit: the step before was committed only for this copy, so it is not quiet.
        """
        if self._disturbed_s or not is_measured:
            self._quiet_s.clear()
        self._disturbed_s = [self._quiet_s.pop()] if has_own_commit and self._quiet_s else []
        self._last_disturbed = math.inf

    def copy_ends(self, step: int) -> None:
        """Note that the copy is over when this step begins."""
        self._last_disturbed = min(self._last_disturbed, step - 1 + LATE_STEPS)

    @property
    def num_samples(self) -> int:
        return len(self._samples_s)

    @property
    def slowdown_s(self) -> float:
        """The part of the cost of a copy that noise does not explain. It is 0 at first.

        Steps often vary by more than a copy may cost. A result that is too high would last, because
        a long interval gives few samples. One that is too low soon corrects itself. So this is a
        lower confidence bound of the median, which approaches the median with more samples. Among
        n samples, the number below the true median has a standard deviation of sqrt(n) / 2.
        """
        if (num := self.num_samples) < _MIN_SAMPLES:
            return 0.0
        return max(sorted(self._samples_s)[int((num - 1 - math.sqrt(num)) / 2)], 0.0)


def steps_to_measure(num_copy_steps: int) -> int:
    """Return the shortest interval with a quiet step, for a copy that takes this many steps."""
    return num_copy_steps + LATE_STEPS + 1
