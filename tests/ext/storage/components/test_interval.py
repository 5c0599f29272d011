"""The interval between checkpoints on disk follows from what they cost, within bounds."""

import pytest

from resilient.core.protocol.disk_interval import (
    disk_interval_s,
    is_time_for_disk,
    time_between_faults_s,
)
from resilient.core.protocol.setbacks import CopyInterval, Setbacks

HOUR = 3600


@pytest.mark.parametrize("world_size", [1, 1024, 100_000])
@pytest.mark.parametrize("cost_s", [0.0, 0.01, 1.0, 8.0, 60.0, 5000.0])
@pytest.mark.parametrize("step_s", [0.5, 100.0, 170.0, 950.0])
def test_the_disk_gets_a_step_in_each_half_hour_for_less_than_a_percent(
    world_size: int, cost_s: float, step_s: float
) -> None:
    interval_s, age_s = disk_interval_s(cost_s, world_size), step_s
    while not is_time_for_disk(age_s, step_s, interval_s):
        age_s += step_s
    assert 150 < age_s <= HOUR / 2
    assert cost_s / age_s < 0.01 or age_s + step_s > HOUR / 2


def test_frequent_faults_shorten_the_interval_of_the_disk() -> None:
    assert disk_interval_s(1.5, 8) == 1500
    # Young's formula gives 569 s.
    assert disk_interval_s(1.5, 8, between_s=30 * HOUR) == pytest.approx(569, abs=2)


@pytest.mark.parametrize(
    ("faults", "interval_s"),
    [(Setbacks(), 1500), (Setbacks((600,)), 1500), (Setbacks((300, 600, 900)), 300)],
)
def test_the_interval_of_the_disk_follows_the_faults_of_the_job(faults, interval_s) -> None:
    between_s = time_between_faults_s(faults, 8, 1000, CopyInterval(4, 0.1, 1.0, HOUR))
    assert disk_interval_s(1.5, 8, between_s) == interval_s


@pytest.mark.parametrize("choice", [None, CopyInterval(0, 0.0, 0.0, 0.0)])
def test_a_job_without_memory_checkpoints_has_the_usual_interval(choice) -> None:
    assert disk_interval_s(1.5, 8, time_between_faults_s(Setbacks(), 8, 1000, choice)) == 1500
