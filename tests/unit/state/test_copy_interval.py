"""The interval between memory checkpoints follows from what they cost, and from what they save."""

from __future__ import annotations

import random
from statistics import fmean

import pytest

from resilient.state.places.copy_interval import NODE_MTTF_S, QUIET_STEPS, Pace, interval
from resilient_run.report.cost_model import goodput


@pytest.mark.parametrize(
    ("copy_s", "num_nodes", "expected"), [(0.0, 2, 4), (0.5, 2, 100), (4.0, 0, 800), (9.0, 2, 1000)]
)
def test_copies_take_their_share_of_the_time(copy_s: float, num_nodes: int, expected: int) -> None:
    assert interval(copy_s, 1.0, num_nodes) == expected


def test_a_large_job_copies_as_often_as_gives_the_most_progress() -> None:
    best = max(range(4, 1000), key=lambda steps: goodput(NODE_MTTF_S / 1000, 10.0, steps, 4.0))
    assert interval(4.0, 1.0, 1000) == pytest.approx(best, rel=0.02)


@pytest.mark.parametrize(("delay_s", "lag"), [(0.0, 0), (3.0, 0), (3.0, 5)])
def test_the_pace_shows_what_a_copy_adds_to_the_steps(delay_s: float, lag: int) -> None:
    """The delay may come at any time of the transfer. Single evaluations do not count."""
    pace, now_s = Pace(), 0.0
    for step in range(80):
        pace.add(step, now_s)
        pace.add(step, now_s + 0.5)  # an epoch begins
        if step % 8 == 0:
            pace.copy_begins(is_measured=True)
        if step % 8 == 5:
            pace.copy_ends(step)
        now_s += 1.0 + delay_s * (step % 8 == lag) + 100.0 * (step in (16, 31))
    assert pace.slowdown_s == delay_s


def mean_interval(copy_s: float, seed: int) -> float:
    """Return the mean interval of a job whose steps take 1 s, with skewed noise of 5 %."""
    draw, pace, now_s, due, num_copies = random.Random(seed), Pace(), 0.0, QUIET_STEPS, 0
    for step in range(2000):
        pace.add(step, now_s)
        if step == due:
            pace.copy_begins(is_measured=True)
            pace.copy_ends(step + 1)
            due, num_copies = step + interval(pace.slowdown_s, 1.0, 2), num_copies + 1
            now_s += copy_s
        now_s += 0.95 + draw.expovariate(20)
    return 2000 / num_copies


def test_noise_neither_makes_a_free_copy_rare_nor_hides_a_cost() -> None:
    assert fmean(mean_interval(0.0, seed) for seed in range(10)) < 4.2
    for copy_s in (0.05, 0.3):
        assert 0.004 < copy_s / fmean(mean_interval(copy_s, seed) for seed in range(10)) < 0.007
