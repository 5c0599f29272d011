"""The interval between memory checkpoints follows from what they cost, and from what they save."""

import random
from functools import reduce
from statistics import fmean

import pytest

from resilient.core.protocol.setbacks import GPU_MTTF_S, Setbacks, steps_between_copies

HOUR = 3600
OF_EIGHT_S = GPU_MTTF_S / 8


@pytest.mark.parametrize(("copy_s", "expected"), [(0.0, 1), (0.05, 10), (4.0, 800)])
def test_copies_may_always_take_half_a_percent(copy_s: float, expected: int) -> None:
    assert steps_between_copies(copy_s, 1.0, OF_EIGHT_S) == expected


@pytest.mark.parametrize("between_s", [HOUR / 4, 2 * HOUR])
def test_no_other_interval_has_a_smaller_sum_of_copies_and_repeated_steps(between_s: float) -> None:
    best = min(range(1, 1000), key=lambda steps: 0.5 / steps + steps / 2 / between_s)
    assert steps_between_copies(0.5, 1.0, between_s) == pytest.approx(best, abs=1)


@pytest.mark.parametrize(
    ("setbacks", "step", "expected_s"),
    [
        (Setbacks((), 10**9), 10**9, OF_EIGHT_S),  # an earlier start says nothing
        (Setbacks(), round(3 * OF_EIGHT_S), 4 * OF_EIGHT_S),
        (Setbacks((10,)), 10, OF_EIGHT_S / 2),  # one setback may be chance
        (Setbacks((100, 200, 300)), 250, 150),
        (Setbacks((100, 200, 300)), 9000, 4500),
        (Setbacks((100, 200, 300), given_s=77), 300, 77),
    ],
)
def test_the_rate_begins_with_the_published_one(setbacks, step, expected_s) -> None:
    assert setbacks.time_between_s(OF_EIGHT_S, step, 1.0) == pytest.approx(expected_s, rel=1e-4)


def test_the_rate_follows_frequent_faults_after_a_long_calm() -> None:
    draw, rates = random.Random(0), []
    for _ in range(1000):
        step = 10**8
        steps = [step := step + round(draw.expovariate(2 / HOUR)) for _ in range(9)]
        setbacks = reduce(Setbacks.with_one_at, steps, Setbacks())
        rates.append(HOUR / setbacks.time_between_s(OF_EIGHT_S, step, 2.0))
    assert fmean(rates) == pytest.approx(1, rel=0.05)
