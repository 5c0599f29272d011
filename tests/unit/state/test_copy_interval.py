"""The interval between memory checkpoints is the shortest one that costs little enough."""

from __future__ import annotations

import itertools
import random
from fractions import Fraction

import pytest
from hypothesis import strategies as st

from resilient.state.places.copy_interval import Pace, interval
from tests.support.forms import examples

BOUNDS = (1, 1000)


@examples(
    60,
    300,
    st.fractions(0, 100, max_denominator=997),
    st.fractions(Fraction(1, 997), 10, max_denominator=997),
    st.sampled_from([1, 2, 5, 10, 100]),
)
def test_the_interval_shrinks_to_the_smallest_one_within_the_budget(
    copy_s: Fraction, step_s: Fraction, percent: int
) -> None:
    n = interval(float(copy_s), float(step_s), percent / 100, last=1 << 60, bounds=(1, 1 << 60))
    assert copy_s <= Fraction(percent, 100) * n * step_s
    assert n == 1 or copy_s > Fraction(percent, 100) * (n - 1) * step_s


@pytest.mark.parametrize(
    ("copy_s", "last", "bounds", "expected"),
    [
        (0.0, 1000, BOUNDS, 1),
        (500.0, 1000, BOUNDS, 1000),
        (0.5, 1000, (60, 90), 60),
        (0.5, 70, (1, 60), 60),
        (0.5, 50, BOUNDS, 50),
        (0.51, 50, BOUNDS, 57),  # a tenth more than the 51 that are needed
        (0.25, 50, BOUNDS, 50),
        (0.24, 50, BOUNDS, 24),
    ],
)
def test_interval_by_hand(copy_s: float, last: int, bounds: tuple[int, int], expected: int) -> None:
    assert interval(copy_s, 1.0, 0.01, last=last, bounds=bounds) == expected


def test_noise_does_not_make_it_jump() -> None:
    """A fifth more or less, a thousand times: it settles, and costs no more than it may."""
    for seed in range(50):
        draw = random.Random(seed)
        last, seen = 1000, []
        for _ in range(1000):
            copy_s = 0.5 * draw.uniform(0.8, 1.2)
            last = interval(copy_s, 1.0, 0.01, last=last, bounds=BOUNDS)
            assert copy_s <= 0.01 * last * (1 + 1e-9)
            seen.append(last)
        changes = sum(a != b for a, b in itertools.pairwise(seen))
        assert changes <= 5 and len(set(seen[100:])) <= 2, seen
        # What is really another cost, is followed, both ways.
        assert interval(5.0, 1.0, 0.01, last=last, bounds=BOUNDS) >= 500
        assert interval(0.1, 1.0, 0.01, last=last, bounds=BOUNDS) == 10


@pytest.mark.parametrize(("delay_s", "lag"), [(0.0, 0), (3.0, 0), (3.0, 1)])
def test_the_pace_shows_what_a_copy_adds_to_the_steps(delay_s: float, lag: int) -> None:
    """A GPU shows the delay one step later. One evaluation after a copy does not count."""
    pace, now_s = Pace(), 0.0
    for step in range(50):
        pace.add(step, now_s)
        pace.add(step, now_s + 0.5)  # an epoch begins
        if step % 8 == 0:
            pace.copy_begins(step)
        now_s += 1.0 + delay_s * (step % 8 == lag) + 100.0 * (step == 16)
    assert pace.slowdown_s == delay_s
