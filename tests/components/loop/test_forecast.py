"""The steps that get a checkpoint because long work will probably follow them."""

import math

import pytest

from resilient.core.loop.forecast import Forecast


def steps_with_checkpoint(forecast, steps):
    return [
        step for step in steps if forecast.has_section(step) or forecast.next_step(step) == step
    ]


def test_nothing_is_foreseen_without_a_length_or_a_section():
    (forecast := Forecast()).expect_end(1, math.inf)
    assert forecast.next_step(1) == math.inf
    assert not forecast.is_before_end(1000) and not forecast.has_section(1000)


def test_the_steps_from_the_last_but_one_precede_the_end_of_an_epoch():
    """The length is an estimate, so the epoch may go on."""
    (forecast := Forecast()).expect_end(3, 7)
    assert [step for step in range(3, 12) if forecast.is_before_end(step)] == [9, 10, 11]
    assert forecast.next_step(3) == 9
    forecast.forget_end()
    assert not forecast.is_before_end(11)


def test_the_shortest_loader_of_a_step_counts_and_a_later_step_knows_better():
    forecast = Forecast()
    for num_steps in 20, 7, 30:
        forecast.expect_end(3, num_steps)
    assert forecast.next_step(3) == 9
    forecast.expect_end(4, 16)
    assert forecast.next_step(4) == 19


@pytest.mark.parametrize(
    ("sections", "expected"),
    [
        ([(10, 10)], [10, 19, 29, 39]),
        ([(11, 10)], [11, 20, 30]),  # before the optimizer, `job.step` is one behind
        ([(1, 0)], [1]),
        ([(1, 0), (13, 12)], [13, 24, 36]),
        ([(10, 10), (20, 20), (25, 25)], [25, 29, 34, 39]),
        ([(10, 10), (10, 10)], [10, 19, 29, 39]),
    ],
)
def test_the_step_of_a_section_and_the_one_before_the_next_get_a_checkpoint(sections, expected):
    forecast = Forecast()
    for step, shown_step in sections:
        forecast.note_section("here", step, shown_step)
    assert steps_with_checkpoint(forecast, range(expected[0], 40)) == expected
    assert [forecast.next_step(step + 1) for step in expected[:-1]] == expected[1:]


def test_a_single_section_in_the_first_step_does_not_cost_a_checkpoint_in_each_step_for_ever():
    (forecast := Forecast()).note_section("here", 1, 1)
    assert steps_with_checkpoint(forecast, range(1, 1000)) == [1, 2, 3, 4]


def test_two_sections_keep_their_own_periods():
    forecast = Forecast()
    for place, step in ("a", 1), ("b", 75), ("a", 100), ("b", 150), ("a", 200):
        forecast.note_section(place, step, step)
    assert steps_with_checkpoint(forecast, range(200, 310)) == [200, 224, 299]
