"""Says how often a job will have a fault, and how often a checkpoint is worth its cost.

Each fault sets the job back to a memory checkpoint. The leader counts the faults in each plan, so a
new leader knows them. The ranks choose their interval from them, and `resilient plan` uses the same
functions.
"""

import math
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

GPU_MTTF_S = 1024 * 7.9 * 3600
"""The mean time between two faults, for one GPU. Kokolis et al. have measured 7.9 hours for jobs of
1,024 GPUs (arXiv 2410.21680). An interval depends only on the square root of this time."""

COPY_SHARE = 0.005
"""The share of the time that the memory checkpoints may always take."""

MAX_REMEMBERED = 8
"""Older setbacks are forgotten, so that a long calm time does not hide a new cause of faults."""


class Setbacks(Struct, frozen=True):
    """The recent setbacks of this start of a job. Steps are its clock, because the clocks of two
    leaders cannot be compared, and because a job that waits has no setbacks.

    Attributes:
        steps: the highest step of the job at each of them, ascending.
        first_step: the step at which this history begins.
        given_s: the value of `--time-between-faults`, or 0.
    """

    steps: tuple[int, ...] = ()
    first_step: int = 0
    given_s: float = 0.0

    def with_one_at(self, step: int) -> Setbacks:
        """Return the history with a further setback."""
        first_step, *steps = (self.first_step, *self.steps, step)[-1 - MAX_REMEMBERED :]
        return replace(self, steps=tuple(steps), first_step=first_step)

    def time_between_s(self, expected_s: float, step: int, step_s: float) -> float:
        """Return the mean training time between two setbacks, for a job that is at this step.

        The expected time counts as one observation. It is months for a small job, and would
        outweigh a setback in each hour. So the job's own rate applies if it is higher. One setback
        may be chance: the unbiased estimate from the time until the n-th one is (n - 1) / time.
        """
        if self.given_s:
            return self.given_s
        trained_s = max(max((step, *self.steps)) - self.first_step, 1) * step_s
        number = len(self.steps)
        return 1 / max((number + 1) / (expected_s + trained_s), (number - 1) / trained_s)


class CopyInterval(NamedTuple):
    """An interval that the ranks have chosen, with its reasons; see `steps_between_copies`.

    Attributes:
        between_s: 0 if the user has chosen the interval.
    """

    num_steps: int
    copy_s: float
    step_s: float
    between_s: float


def best_interval(mttf_s: float, save_s: float) -> float:
    """Return the work between two saves with which the saves and the repeated work cost least.

    This is sqrt(2 * save_s * mttf_s) (Young 1974), with the further terms of Daly 2006, "A higher
    order estimate of the optimum checkpoint interval for restart dumps".
    """
    ratio = save_s / (2 * mttf_s)
    if ratio >= 1:
        return mttf_s
    return math.sqrt(2 * save_s * mttf_s) * (1 + math.sqrt(ratio) / 3 + ratio / 9) - save_s


def steps_between_copies(copy_s: float, step_s: float, between_s: float) -> int:
    """Return the best interval in steps, or a shorter one if that costs only COPY_SHARE.

    Args:
        copy_s: the time that one memory checkpoint adds to the steps.
        step_s: the time of a step.
        between_s: the mean time between two faults.
    """
    return max(math.ceil(worthwhile_s(copy_s, between_s, COPY_SHARE) / step_s), 1)


def worthwhile_s(cost_s: float, between_s: float, share: float) -> float:
    """Return the best time between two saves, or a shorter one if that costs only this share."""
    return min(cost_s / share, best_interval(between_s, cost_s))
