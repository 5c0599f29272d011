"""Ranks die at random moments: in steps, evaluations, checkpoints and recoveries.

`RESILIENT_SEED=N` repeats the choices, but the moments depend on the machine.
"""

import random
import time

import pytest

from tests.jobs.recovery.faults.test_endurance import kill_one
from tests.jobs.recovery.frameworks.runs import (
    NEEDS_FRAMEWORKS,
    PACKAGES,
    options,
    reference,
    script_of,
    wait_all_reach,
)
from tests.jobs.recovery.harness import assert_same_state
from tests.support.forms import nightly
from tests.support.seeds import SEED

pytestmark = NEEDS_FRAMEWORKS

STEPS_PER_KILL = 7
"""The distance between two gates. Evaluations and epochs have other periods, so that they come at
different places between the gates."""


def arguments_of(name: str, num_steps: int) -> tuple[str, ...]:
    """Return the arguments of a job with more steps than this."""
    num_epochs = 1 + num_steps // (26 if name == "trainer" else 13)
    if name == "accelerate":
        # In a loop of the script, a killed rank can miss what it adds to its own sums in one step.
        return (f"--epochs={num_epochs}", "--no-metric")
    if name == "lightning":
        return (options(max_epochs=num_epochs), "--no-stop")
    return (options(num_train_epochs=num_epochs), "--no-stop", "--no-flos")


# Several short jobs, because one long job comes close to the time limit of a test.
@pytest.mark.parametrize("num_kills", [7, nightly(10), nightly(11), nightly(13)])
@pytest.mark.parametrize("name", PACKAGES)
def test_random_kills(launch, unbroken, name, num_kills):
    check_random_kills(launch, unbroken, name, num_kills)


@pytest.mark.slow
@pytest.mark.gpu
@pytest.mark.parametrize("name", PACKAGES)
def test_random_kills_with_fsdp(launch, unbroken, name):
    check_random_kills(launch, unbroken, name, 3, "--fsdp")


def check_random_kills(launch, unbroken, name: str, num_kills: int, *more: str) -> None:
    """Kill one rank before each gate, so that the job cannot end before the last kill.

    Each kill waits for a step of both ranks behind the last gate. Two ranks may not die at once,
    because each has the only copy of the other one's state.
    """
    arguments = (*arguments_of(name, num_kills * STEPS_PER_KILL), *more)
    gated = (*arguments, f"--gate-every={STEPS_PER_KILL}")
    job = launch(script=script_of(name), arguments=gated, num_ranks=2)
    draw = random.Random(SEED + num_kills)
    for gate in range(0, num_kills * STEPS_PER_KILL, STEPS_PER_KILL):
        wait_all_reach(job, gate + draw.randint(1, STEPS_PER_KILL - 3))
        time.sleep(draw.uniform(0, 0.03))
        kill_one(job, draw.choice)
        (job.out / f"go-{gate + STEPS_PER_KILL}").touch()
    (job.out / "go").touch()
    run = job.wait()
    assert run.code == 0 and run.generations > num_kills, run.text()
    assert_same_state(run, reference(unbroken, name, *arguments))
