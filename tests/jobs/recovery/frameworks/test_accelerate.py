"""A loop with Accelerate goes on after a fault as if nothing had happened."""

import pytest

from tests.jobs.recovery.frameworks.runs import (
    NEEDS_FRAMEWORKS,
    PLACES,
    dies,
    finish,
    reference,
    stopped_and_started_again,
)
from tests.jobs.recovery.harness import assert_same_state, final_state
from tests.support.forms import on_gpus

pytestmark = [*NEEDS_FRAMEWORKS, pytest.mark.any_device]

ON_ANY_RANKS = ("--no-dropout", "--no-metric")  # a lost rank takes its counts along


@pytest.mark.parametrize(("accumulate", "precision"), [(1, "no"), (2, "bf16"), on_gpus(1, "fp16")])
def test_killed_ranks_change_neither_the_model_nor_the_accuracies(
    launch, unbroken, accumulate, precision
):
    arguments = (f"--accumulate={accumulate}", f"--precision={precision}")
    faults = ("--inject=kill:rank=0,step=8", "--inject=kill:rank=1,step=24")
    run = finish(launch, "accelerate", *arguments, *dies(*PLACES["accelerate"]), faults=faults)
    assert run.generations == 5 and "job.protect" not in run.stderr, run.text()
    assert_same_state(run, reference(unbroken, "accelerate", *arguments))


def test_the_learning_rate_does_not_depend_on_lost_ranks(launch, unbroken):
    """Accelerate's schedulers make a step for each rank."""
    faults = ("--replace=no", "--inject=kill:rank=1,step=8")
    run = finish(launch, "accelerate", *ON_ANY_RANKS, faults=faults, num_ranks=3)
    assert (run.generations, run.world_size) == (2, 2), run.text()
    expected = reference(unbroken, "accelerate", *ON_ANY_RANKS, num_ranks=3)
    assert_same_state(run, expected, tolerance=1e-3)


def test_a_job_that_is_started_again_on_more_ranks(launch, unbroken, tmp_path):
    """The learning rates still depend on the number of ranks with which the job began."""
    run = stopped_and_started_again(launch, "accelerate", *ON_ANY_RANKS, checkpoints=tmp_path / "c")
    got = final_state(run.out)
    expected = final_state(reference(unbroken, "accelerate", *ON_ANY_RANKS).out)
    assert got["steps"] == expected["steps"] and got["rates"] == expected["rates"]
