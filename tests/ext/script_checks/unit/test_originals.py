"""When a repeated step differs from its original, and when a rate has followed the world size."""

import math

import pytest

from resilient.ext.script_checks.first_step.originals import differing_loss
from resilient.ext.script_checks.first_step.sizes import scaled_rates


@pytest.mark.parametrize(
    ("original", "repeated", "found"),
    [
        ([1.0, 2.0], [1.0, 2.000001], None),
        ([1.0, 2.0], [1.0, 2.1], (2.0, 2.1)),
        ([1.0], [1.0, 2.0], None),
        ([1.0], [3.0, 2.0], (1.0, 3.0)),
        ([1.0, 2.0], [7.0, 1.0, 2.0], None),
        ([7.0, 1.0, 2.0], [1.0, 2.0], None),
        ([math.nan], [1.0], None),
        ([1e-12], [-1e-12], None),
        ([], [1.0], None),
    ],
)
def test_losses(original, repeated, found):
    assert differing_loss(original, repeated, 1e-5) == found


def cosine(step: int) -> float:
    """Warm up in 10 steps, and decay until step 200."""
    return step / 10 if step < 10 else (1 + math.cos(math.pi * (step - 10) / 190)) / 2


def is_scaled(step: int, factor: float, ratio: float) -> bool:
    earlier = [{"lr": cosine(step - 2)}, {"lr": cosine(step - 1)}]
    return bool(scaled_rates(earlier, {"lr": cosine(step) * factor}, [ratio]))


@pytest.mark.parametrize("ratio", [1 / 2, 7 / 8, 2])
def test_a_schedule_or_its_decay_is_not_taken_for_the_size(ratio):
    assert not [step for step in range(2, 200) if is_scaled(step, 1, ratio)]
    assert not [step for step in range(2, 200) if is_scaled(step, 0.1, ratio)]


@pytest.mark.parametrize("ratio", [1 / 2, 7 / 8, 2])
@pytest.mark.parametrize("power", [1, 0.5])
def test_the_scaling_rules_are_found(ratio, power):
    assert all(is_scaled(step, ratio**power, ratio) for step in range(12, 150))
