"""A value beside the protected objects returns after a kill, or ends the job if it matters."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from tests.jobs.launcher.harness import Launcher
from tests.jobs.recovery.harness import Launch, Run, final_state
from tests.jobs.recovery.setup.unsaved_script import plain_result

SCRIPT = Path(__file__).with_name("unsaved_script.py")


def slow(*values: object) -> object:
    return pytest.param(*values, marks=pytest.mark.slow)


def run_killed(launcher: Launcher, place: str, num_ranks: int = 2) -> Run:
    options = "--memory-checkpoint-every=4", f"--inject=kill:rank={num_ranks - 1},step=14"
    arguments = (f"--place={place}",)
    return Launch(
        launcher, *options, script=SCRIPT, arguments=arguments, num_ranks=num_ranks
    ).wait()


@pytest.mark.parametrize(
    ("place", "steps"), [("attributes", [0, 14]), slow("harmless", [0, 14, 12])]
)
def test_the_result_is_that_of_plain_torch_without_a_warning(launcher, place, steps):
    run = run_killed(launcher, place)
    assert run.code == 0 and not run.missed and not run.warnings, run.text()
    assert [plan.resume_point.step for plan in run.plans()] == steps
    for rank in range(2):
        torch.testing.assert_close(final_state(run.out, rank), plain_result(place), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("place", "num_ranks", "name"),
    [
        ("closure", 2, "model.<hooks>.0.count"),
        slow("closure", 1, "model.<hooks>.0.count"),
        slow("state_dict", 2, "keeper.count"),
        slow("state_dict", 1, "keeper.count"),
        slow("global", 2, "TOTALS.calls"),
    ],
)
def test_a_lost_value_that_matters_ends_the_job(launcher, place, num_ranks, name):
    run = run_killed(launcher, place, num_ranks)
    assert run.code == 2 and name in run.stderr and not run.warnings, run.text()
