"""The interval between memory checkpoints is the shortest one that costs little enough."""

from __future__ import annotations

import itertools
import random
from fractions import Fraction

import pytest
from hypothesis import strategies as st

from resilient.core.copy_interval import interval
from tests.forms import examples


@examples(
    60,
    300,
    st.fractions(0, 100, max_denominator=997),
    st.fractions(Fraction(1, 997), 10, max_denominator=997),
    st.sampled_from([1, 2, 5, 10, 100]),
)
def test_the_smallest_interval_that_costs_no_more(
    copy_s: Fraction, step_s: Fraction, percent: int
) -> None:
    n = interval(float(copy_s), float(step_s), percent / 100, bounds=(1, 1 << 60))
    assert copy_s <= Fraction(percent, 100) * n * step_s
    assert n == 1 or copy_s > Fraction(percent, 100) * (n - 1) * step_s


def test_interval_by_hand() -> None:
    assert interval(0.5, 1.0) == 50
    assert interval(0.0, 1.0) == 1
    assert interval(1e-9, 1.0) == 1
    assert interval(0.3, 0.1, 0.03) == 100
    assert interval(0.9, 0.03, 0.01, bounds=(1, 5000)) == 3000  # 3000.0000000000005, as is divided
    assert interval(500.0, 1.0) == 1000 and interval(0.5, 1.0, bounds=(60, 90)) == 60
    assert interval(500.0, 1.0, last=1000) == 1000
    assert interval(0.5, 1.0, last=50) == 50
    assert interval(0.51, 1.0, last=50) == 57  # a tenth more than the 51 that are needed
    assert interval(0.25, 1.0, last=50) == 50
    assert interval(0.24, 1.0, last=50) == 24
    assert interval(0.5, 1.0, last=70, bounds=(1, 60)) == 60


@pytest.mark.parametrize(
    "args",
    [
        (-1.0, 1.0),
        (1.0, 0.0),
        (float("nan"), 1.0),
        (1.0, float("inf")),
        (1.0, 1.0, 0.0),
        (1.0, 1.0, 2.0),
    ],
)
def test_times_that_are_none(args: tuple[float, ...]) -> None:
    with pytest.raises(ValueError):
        interval(*args)
    with pytest.raises(ValueError):
        interval(1.0, 1.0, bounds=(5, 4))


def test_noise_does_not_make_it_jump() -> None:
    """A fifth more or less, a thousand times: it settles, and costs no more than it may."""
    for seed in range(50):
        draw = random.Random(seed)
        last, seen = None, []
        for _ in range(1000):
            copy_s = 0.5 * draw.uniform(0.8, 1.2)
            last = interval(copy_s, 1.0, last=last)
            assert copy_s <= 0.01 * last * (1 + 1e-9)
            seen.append(last)
        changes = sum(a != b for a, b in itertools.pairwise(seen))
        assert changes <= 5 and len(set(seen[100:])) <= 2, seen
        # What is really another cost, is followed, both ways.
        assert interval(5.0, 1.0, last=last) >= 500
        assert interval(0.1, 1.0, last=last) == 10
