"""Says how often a checkpoint on disk is worth its cost.

The interval follows from the same rule as that of the memory checkpoints, within bounds.
"""

from resilient.core.protocol.setbacks import GPU_MTTF_S, CopyInterval, Setbacks, worthwhile_s

MIN_DISK_INTERVAL_S, MAX_DISK_INTERVAL_S = 300.0, 1800.0
"""The bounds of the time between two checkpoints on disk. A short job writes only its last step."""

FREE_DISK_SHARE = 0.001
"""The share of the time that they may always take."""

MAX_DISK_SHARE = 0.005
"""The share of the time that they may take. They come up to twice as often if steps are long."""


def disk_interval_s(cost_s: float, world_size: int, between_s: float = 0.0) -> float:
    """Return the time between two checkpoints on disk, as if each fault needed one.

    Args:
        cost_s: the time that the last one took, or 0 before the first one.
        between_s: a result of `time_between_faults_s`, or 0.
    """
    wanted_s = worthwhile_s(cost_s, between_s or GPU_MTTF_S / world_size, FREE_DISK_SHARE)
    return min(max(wanted_s, cost_s / MAX_DISK_SHARE, MIN_DISK_INTERVAL_S), MAX_DISK_INTERVAL_S)


def time_between_faults_s(
    faults: Setbacks, world_size: int, step: int, choice: CopyInterval | None
) -> float:
    """Return the expected time between the faults of this job, or 0 if it is not known.

    Args:
        step: that of the newest checkpoint on disk, on which all ranks agree.
        choice: has the time of a step, unless the job makes no memory checkpoints.
    """
    if choice is None or not choice.step_s:
        return faults.given_s
    return faults.time_between_s(GPU_MTTF_S / world_size, step, choice.step_s)


def is_time_for_disk(age_s: float, ahead_s: float, interval_s: float) -> bool:
    """Return whether this is the last chance to begin a checkpoint within the interval.

    Args:
        age_s: the time since the newest checkpoint began.
        ahead_s: the expected time until a checkpoint could begin if this chance passes.
    """
    return age_s + ahead_s > interval_s
