"""Chooses the number of steps between two memory checkpoints from their measured cost."""

from __future__ import annotations

from math import ceil, isfinite

_SLACK = 1.1  # an interval that is too short becomes this much longer than needed
_MUCH = 2  # an interval becomes shorter only if it is more than this many times what is needed


def interval(
    copy_s: float,
    step_s: float,
    share: float = 0.01,
    *,
    last: int | None = None,
    bounds: tuple[int, int] = (1, 1000),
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

    Returns:
        Without `last`, the smallest n with copy_s <= share * n * step_s.

    Raises:
        ValueError: a time is not a positive number, the share is not in (0, 1], or the bounds are
            not in order.
    """
    if not (isfinite(copy_s) and isfinite(step_s) and copy_s >= 0 and step_s > 0):
        raise ValueError(f"a copy of {copy_s} s and steps of {step_s} s")
    if not 0 < share <= 1:
        raise ValueError(f"share must be greater than 0 and at most 1, not {share}")
    if not 1 <= bounds[0] <= bounds[1]:
        raise ValueError(f"bounds must be ordered, from 1 on: {bounds}")
    exact = copy_s / step_s / share
    # The division may round up. Without this correction, an exact 2 could become 3.
    needed = max(ceil(min(exact, 1e15) * (1 - 1e-12)), 1)
    if last is not None and needed > last:
        needed = ceil(needed * _SLACK)
    elif last is not None and last <= needed * _MUCH:
        needed = last
    return min(max(needed, bounds[0]), bounds[1])
