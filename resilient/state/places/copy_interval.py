"""Chooses the number of steps between two memory checkpoints from their measured cost.

The cost of a copy is the time by which it delays the training. Work on an idle core or on an idle
link costs nothing. `Pace` measures the cost, and `interval` weighs it against the cost of a fault.
"""

from __future__ import annotations

import math
from collections import deque
from statistics import fmean

SHARE_OF_TIME = 0.005
"""All work of `resilient` should take less than 1 % of the time. The checkpoints get half of it."""

NODE_MTTF_S = 1000 / 6.5 * 86400
"""The mean time between two failures of a node. Kokolis et al. have counted 6.5 failures in 1,000
node-days (arXiv 2410.21680). An interval depends only on the square root of this time."""

QUIET_STEPS = 2
"""This many steps stay free of copies before each copy, so that `Pace` can compare with them."""

MIN_INTERVAL, MAX_INTERVAL = 2 + QUIET_STEPS, 1000
"""The bounds of an interval that the user has not set. A copy disturbs at least two steps."""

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
        self._quiet_s: deque[float] = deque(maxlen=MAX_INTERVAL)
        self._disturbed_s: list[float] = []
        self._last_disturbed: float = -1

    def add(self, step: int, now_s: float) -> None:
        """Note the time at which a step begins."""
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

    def copy_begins(self, *, is_measured: bool) -> None:
        """Note that a copy begins with the newest step."""
        if self._disturbed_s or not is_measured:
            self._quiet_s.clear()
        self._disturbed_s.clear()
        self._last_disturbed = math.inf

    def copy_ends(self, step: int) -> None:
        """Note that the copy is over when this step begins.

        This step still counts as disturbed. The ranks tell each other of the end in it, and the
        host notices the delay of a GPU one step late.
        """
        self._last_disturbed = min(self._last_disturbed, step)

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


def interval(copy_s: float, step_s: float, num_nodes: int) -> int:
    """Return the number of steps from one copy to the next.

    Copies may always take SHARE_OF_TIME. They take more only if this saves more time in repeated
    steps than it costs. The sum of both is least at sqrt(2 * cost * time between failures); see
    Young 1974, "A first order approximation to the optimum checkpoint interval". The further terms
    of Daly 2006 do not matter, because a copy costs far less than the time between failures.

    Args:
        copy_s: the time that one set of copies adds to the steps, in seconds.
        step_s: the time of a step.
        num_nodes: the number of nodes whose failure would return the job to the copy.
    """
    interval_s = copy_s / SHARE_OF_TIME
    if num_nodes:
        interval_s = min(interval_s, math.sqrt(2 * copy_s * NODE_MTTF_S / num_nodes))
    return min(max(math.ceil(interval_s / step_s), MIN_INTERVAL), MAX_INTERVAL)
