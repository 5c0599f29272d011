"""Lightning's Trainer goes on after a fault as if nothing had happened."""

import json

import pytest
import torch

from tests.jobs.recovery.frameworks.runs import (
    NEEDS_FRAMEWORKS,
    PLACES,
    assert_resumed,
    dies,
    finish,
    options,
    reference,
)
from tests.jobs.recovery.harness import Run, assert_same_state, final_state
from tests.support.forms import on_gpus

pytestmark = [*NEEDS_FRAMEWORKS, pytest.mark.any_device]


def logged(run: Run) -> dict[tuple[int, str], float]:
    lines = map(json.loads, (run.out / "log.txt").read_text().splitlines())
    found = {(step, name): value for step, metrics in lines for name, value in metrics.items()}
    assert found, "nothing was logged"
    return found


@pytest.mark.parametrize(
    "arguments",
    [
        [],
        ["--manual", options(val_check_interval=1.0)],
        [options(accumulate_grad_batches=2, gradient_clip_val=1.0)],
        [options(precision="bf16-mixed")],
        on_gpus([options(precision="16-mixed")]),
    ],
    ids=["automatic", "manual", "accumulated", "bf16", "fp16"],
)
def test_killed_ranks_change_neither_the_model_nor_the_log(launch, unbroken, arguments):
    expected = reference(unbroken, "lightning", *arguments)
    faults = ["--inject=kill:rank=1,step=9"]
    run = finish(launch, "lightning", *arguments, *dies(*PLACES["lightning"]), faults=faults)
    assert run.generations == 5 and "job.protect" not in run.stderr, run.text()
    assert_same_state(run, expected)
    assert logged(run) == logged(expected)


def test_the_job_goes_back_for_the_lost_sums_of_a_rank(launch, unbroken):
    expected = reference(unbroken, "lightning", "--no-dropout")
    run = finish(launch, "lightning", "--no-dropout", "--lose-node", "--die=1@end")
    assert "state of rank 1" in run.stderr, run.text()
    assert logged(run) == logged(expected)
    assert_same_state(run, expected)


def test_a_flipped_bit_is_found_before_the_validation(launch, unbroken):
    faults = ["--verify-every=16", "--inject=flip-bit:rank=0,step=17"]
    run = finish(launch, "lightning", faults=faults)
    assert "repeated step 19," in run.stderr, run.text()
    assert "not verified" not in run.stderr, run.text()
    assert_same_state(run, reference(unbroken, "lightning"))


def test_fewer_ranks_train_on_the_same_batches(launch, unbroken):
    faults = ("--replace=no", "--inject=kill:rank=0,step=7")
    run = finish(launch, "lightning", "--no-dropout", faults=faults, num_ranks=3)
    assert (run.generations, run.world_size) == (2, 2), run.text()
    got = final_state(run.out)
    expected = final_state(reference(unbroken, "lightning", "--no-dropout", num_ranks=3).out)
    assert got["steps"] == expected["steps"] and expected["model"]
    torch.testing.assert_close(got["model"], expected["model"], rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize(
    "step, interval, more",
    [(19, 0.5, []), (26, 1.0, []), (19, 0.5, ["--keep"])],
    ids=["within", "at the end", "with the state of a kept loader"],
)
def test_a_checkpoint_of_the_trainer(launch, unbroken, step, interval, more):
    """The job begins with it. After a fault, the state in memory counts, which is newer."""
    arguments = ("--no-dropout", "--no-stop", options(val_check_interval=interval), *more)
    whole = reference(unbroken, "lightning", *arguments)
    (checkpoint,) = whole.out.glob(f"checkpoints/*step={step}.ckpt")
    for faults in ((), ("--inject=kill:rank=1,step=4",)):
        run = finish(launch, "lightning", *arguments, f"--resume={checkpoint}", faults=faults)
        assert run.generations == 1 + len(faults), run.text()
        assert_resumed(run, step)
        got, expected = final_state(run.out), final_state(whole.out)
        assert got["steps"] == expected["steps"] and expected["model"]
        torch.testing.assert_close(got["model"], expected["model"], rtol=0, atol=0)
