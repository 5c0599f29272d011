"""A loop with Accelerate goes on after a fault as if nothing had happened."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from tests.jobs.recovery.harness import assert_same_state, final_state
from tests.jobs.recovery.test_endurance import steps_committed
from tests.support.forms import on_gpus

pytestmark = pytest.mark.any_device

pytest.importorskip("accelerate")

SCRIPT = Path(__file__).with_name("accelerate_script.py")


@pytest.mark.parametrize(("accumulate", "precision"), [(1, "no"), (2, "bf16"), on_gpus(1, "fp16")])
def test_killed_ranks_change_neither_the_model_nor_the_accuracies(launch, accumulate, precision):
    arguments = (f"--accumulate={accumulate}", f"--precision={precision}")
    unbroken = launch(script=SCRIPT, arguments=arguments, num_ranks=2).wait()
    assert unbroken.code == 0 and unbroken.generations == 1, unbroken.text()
    faults = ("--inject=kill:rank=0,step=8", "--inject=kill:rank=1,step=24")
    dies = ("--die=1@1", "--die=0@3")
    run = launch(*faults, script=SCRIPT, arguments=(*arguments, *dies), num_ranks=2).wait()
    assert run.code == 0 and run.generations == 5, run.text()
    assert_same_state(run, unbroken)


def test_the_learning_rate_does_not_depend_on_lost_ranks(launch):
    """Accelerate's schedulers make a step for each rank."""
    arguments = ("--no-dropout", "--no-metric")  # a lost rank takes its counts along
    unbroken = launch(script=SCRIPT, arguments=arguments, num_ranks=3).wait()
    faults = ("--replace=no", "--inject=kill:rank=1,step=8")
    run = launch(*faults, script=SCRIPT, arguments=arguments, num_ranks=3).wait()
    assert run.code == 0 and run.generations == 2, run.text()
    assert_same_state(run, unbroken, tolerance=1e-3)


def test_a_job_that_is_started_again_on_more_ranks(launch, tmp_path):
    """The learning rates still depend on the number of ranks with which the job began."""
    arguments = ("--no-dropout", "--no-metric", "--epochs=30")
    checkpoints = f"--checkpoint-dir={tmp_path / 'checkpoints'}"
    unbroken = launch(script=SCRIPT, arguments=arguments, num_ranks=2).wait()
    first = launch(checkpoints, script=SCRIPT, arguments=arguments, num_ranks=2)
    first.wait_until(lambda: (first.out / "logs").exists() and first.journal(), "a journal")
    first.wait_until(lambda: steps_committed(first) >= 10, "ten steps")
    first.signal(signal.SIGTERM)
    assert first.wait().code == 75
    run = launch(checkpoints, script=SCRIPT, arguments=arguments, num_ranks=3).wait()
    assert run.code == 0, run.text()
    got, expected = final_state(run.out), final_state(unbroken.out)
    assert got["steps"] == expected["steps"] and got["rates"] == expected["rates"]
