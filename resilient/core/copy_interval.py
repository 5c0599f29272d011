"""Chooses the number of steps between two memory checkpoints from their measured cost."""

from __future__ import annotations

from math import ceil

_SLACK = 1.1  # an interval that is too short becomes this much longer than needed
_MUCH = 2  # an interval becomes shorter only if it is more than this many times what is needed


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
