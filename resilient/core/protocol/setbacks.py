"""Says how often a job will return to a memory checkpoint, and how often a copy is worth its cost.

A *setback* is a fault after which the job repeats steps from a memory checkpoint. A fault that a
replica covers is none. The leader counts the setbacks in each plan, so a new leader
knows them. The ranks choose their interval from them, and `resilient plan` uses the same functions.

A job with *sparse commits* commits only the steps that something needs, such as a copy. Then each
fault is a setback, so the copies come more often. `sparse_commits_pay` chooses between the modes.
"""

import math
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

GPU_MTTF_S = 1024 * 7.9 * 3600
"""The mean time between two faults, for one GPU. Kokolis et al. have measured 7.9 hours for jobs of
1,024 GPUs (arXiv 2410.21680). An interval depends only on the square root of this time."""

SHARE_WITH_REPLICAS = 0.1
"""The share of the faults that are setbacks although each shard has a replica, such as a NaN or a
fault in an evaluation. This is an assumption."""

FREE_SHARE = 0.001
"""The share of the time that the copies may always take."""

SPARSE_SHARE = 0.005
"""The same for a job with sparse commits."""

FREE_COMMIT_SHARE = 0.01
"""A job commits each step if this takes less than this share of the time."""

MAX_SPARSE_STEP_SHARE = 1 / 15
"""A job also commits each step if it takes more than this share of the time for a stop. With sparse
commits, a pause takes up to three steps, and must end within a third of this time."""

MIN_INTERVAL = 4
"""A copy disturbs three steps, and its cost shows only in a comparison with a fourth one."""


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
        commit_s: the time that a commit adds to a step, or 0 if it is not known.
        is_sparse: the job has sparse commits.
    """

    num_steps: int
    copy_s: float
    step_s: float
    between_s: float
    commit_s: float = 0.0
    is_sparse: bool = False


def expected_between_s(mttf_s: float, *, has_replicas: bool) -> float:
    """Return the mean time between two setbacks of a job with this time between two faults."""
    return mttf_s / SHARE_WITH_REPLICAS if has_replicas else mttf_s


def best_interval(mttf_s: float, save_s: float) -> float:
    """Return the work between two saves with which the saves and the repeated work cost least.

    This is sqrt(2 * save_s * mttf_s) (Young 1974), with the further terms of Daly 2006, "A higher
    order estimate of the optimum checkpoint interval for restart dumps".
    """
    ratio = save_s / (2 * mttf_s)
    if ratio >= 1:
        return mttf_s
    return math.sqrt(2 * save_s * mttf_s) * (1 + math.sqrt(ratio) / 3 + ratio / 9) - save_s


def steps_between_copies(
    copy_s: float, step_s: float, between_s: float, share: float = SPARSE_SHARE
) -> int:
    """Return the best interval in steps, or a shorter one if that costs only this share.

    Args:
        copy_s: the time that one memory checkpoint adds to the steps.
        step_s: the time of a step.
        between_s: the mean time between two faults.
    """
    return max(math.ceil(worthwhile_s(copy_s, between_s, share) / step_s), 1)


def worthwhile_s(cost_s: float, between_s: float, share: float = FREE_SHARE) -> float:
    """Return the best time between two copies, or a shorter one if that costs only this share."""
    return min(cost_s / share, best_interval(between_s, cost_s))


def sparse_commits_pay(interval: CopyInterval, between_faults_s: float) -> bool:
    """Return whether a commit in each step would cost more than FREE_COMMIT_SHARE, and also more
    than the copies at this interval together with the steps that the faults then repeat."""
    interval_s = interval.num_steps * interval.step_s
    share = interval.copy_s / interval_s + interval_s / 2 / between_faults_s
    return interval.commit_s / interval.step_s > max(share, FREE_COMMIT_SHARE)
