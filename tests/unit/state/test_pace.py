"""The times of the steps show what a memory checkpoint costs."""

import random
from statistics import fmean

import pytest

from resilient.core.protocol.setbacks import FREE_SHARE, GPU_MTTF_S, steps_between_copies
from resilient.core.state.copies.pace import Pace

NUM_STEPS = 10_000


@pytest.mark.parametrize("transfer_s", [0.0, 1.5])
@pytest.mark.parametrize("every", [4, 20])
def test_a_host_that_runs_ahead_measures_the_idle_time_of_its_device(transfer_s, every) -> None:
    """The device needs 1 s up to the vote, and the host 1/8 s. Beginning a copy takes 1/4 s."""
    pace, host_s, device_s, voted_s, copied_s = Pace(), 0.0, 0.0, 0.0, 0.0
    for step in range(10 * every):
        pace.add(step, host_s)
        if step % every == every - 1:
            pace.copy_begins(is_measured=True)
            pace.copy_ends(step + 1)
            host_s = max(host_s, voted_s) + 1 / 4
            copied_s = host_s + transfer_s
        host_s, voted_s = max(host_s + 1 / 8, voted_s), max(device_s, host_s) + 1.0
        device_s = max(voted_s, copied_s)  # the optimizer waits for the copy
    assert pace.slowdown_s == (device_s - 10 * every) / 10 > 0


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


def test_the_commit_of_a_sparse_job_belongs_to_its_copy() -> None:
    """The host loses its lead of one step in the commit, and gains it again after the copy."""
    pace, now_s = Pace(), 0.0
    for step in range(80):
        pace.add(step, now_s)
        if step % 8 == 0:
            pace.copy_begins(is_measured=True, has_own_commit=True)
            pace.copy_ends(step + 1)
        now_s += {7: 2.0, 0: 0.5}.get(step % 8, 1.0)
    assert pace.slowdown_s == 0.5


def mean_interval(copy_s: float, seed: int) -> float:
    """Return the mean interval of a job whose steps take 1 s, with skewed noise of 5 %."""
    draw, pace, now_s, due, num_copies = random.Random(seed), Pace(), 0.0, 2, 0
    for step in range(NUM_STEPS):
        pace.add(step, now_s)
        if step == due:
            pace.copy_begins(is_measured=True)
            pace.copy_ends(step + 1)
            due = step + steps_between_copies(pace.slowdown_s, 1.0, GPU_MTTF_S)
            num_copies += 1
            now_s += copy_s
        now_s += 0.95 + draw.expovariate(20)
    return NUM_STEPS / num_copies


def test_noise_neither_makes_a_free_copy_rare_nor_hides_a_cost() -> None:
    # Noise of 50 ms in each step must not look like a cost of more than 6.5 ms.
    assert FREE_SHARE * fmean(mean_interval(0.0, seed) for seed in range(10)) < 0.0065
    for copy_s in (0.05, 0.3):
        assert 0.0008 < copy_s / fmean(mean_interval(copy_s, seed) for seed in range(10)) < 0.0015
