"""Chooses the number of steps between two memory checkpoints from their measured cost."""

from __future__ import annotations

from collections import deque
from math import ceil
from statistics import median

_SLACK = 1.1  # an interval that is too short becomes this much longer than needed
_MUCH = 2  # an interval becomes shorter only if it is more than this many times what is needed

_WINDOW = 2  # a GPU waits for a copy in its optimizer step, which the host notices one step later
_NUM_SAMPLES = 9


class Pace:
    """Measures by how much a copy slows the training down.

    It compares the steps after the beginning of a copy with those before it. So the result includes
    every cause, such as a busy processor, memory or bus, and is near zero if the copy is hidden.
    """

    def __init__(self) -> None:
        self._times_s: dict[int, float] = {}
        self._copied_step = -1
        self._samples_s: deque[float] = deque(maxlen=_NUM_SAMPLES)

    def add(self, step: int, now_s: float) -> None:
        """Note the time at which a step begins."""
        if step in self._times_s:
            return
        times_s, copied = self._times_s, self._copied_step
        times_s[step] = now_s
        if step == copied + _WINDOW and {copied - _WINDOW, copied} <= times_s.keys():
            self._samples_s.append(now_s - 2 * times_s[copied] + times_s[copied - _WINDOW])
        times_s.pop(step - 2 * _WINDOW, None)

    def copy_begins(self, step: int) -> None:
        self._copied_step = step

    def restart(self) -> None:
        """Forget the times of the last steps, because the training was interrupted."""
        self._times_s, self._copied_step = {}, -1

    @property
    def slowdown_s(self) -> float:
        """The median for the last copies, which noise can make negative. It is 0 at first."""
        return median(self._samples_s) if self._samples_s else 0.0


def interval(
    copy_s: float, step_s: float, share: float, *, last: int, bounds: tuple[int, int]
) -> int:
    """Return an interval in steps with which copies take at most this share of the time.

    Args:
        copy_s: the time that one set of copies adds to the steps, in seconds.
        step_s: the time of a step without copies.
        last: the current interval. It is kept if it is long enough, and at most twice as long as
            needed. If it is too short, it becomes a tenth longer than needed. So noise in the times
            does not change the interval all the time.
        bounds: the lowest and the highest result. The upper bound limits how many steps may have to
            be repeated after a fault, so it is more important than the share.
    """
    exact = copy_s / step_s / share
    # The division may round up. Without this correction, an exact 2 could become 3.
    needed = max(ceil(min(exact, 1e15) * (1 - 1e-12)), 1)
    if needed > last:
        needed = ceil(needed * _SLACK)
    elif last <= needed * _MUCH:
        needed = last
    return min(max(needed, bounds[0]), bounds[1])
