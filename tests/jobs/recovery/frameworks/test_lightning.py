"""Lightning's Trainer goes on after a fault as if nothing had happened."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch

from tests.jobs.recovery.harness import Run, assert_same_state, final_state
from tests.support.forms import on_gpus

pytestmark = pytest.mark.any_device

pytest.importorskip("lightning")

SCRIPT = Path(__file__).with_name("lightning_script.py")


def logged(run: Run) -> dict[tuple[int, str], float]:
    lines = map(json.loads, (run.out / "log.txt").read_text().splitlines())
    return {(step, name): value for step, metrics in lines for name, value in metrics.items()}


@pytest.mark.parametrize(
    "arguments",
    [
        (),
        ("--manual", "--options", '{"val_check_interval": 1.0}'),
        ("--options", '{"accumulate_grad_batches": 2, "gradient_clip_val": 1.0}'),
        ("--options", '{"precision": "bf16-mixed"}'),
        on_gpus(("--options", '{"precision": "16-mixed"}')),
    ],
    ids=["automatic", "manual", "accumulated", "bf16", "fp16"],
)
def test_killed_ranks_change_neither_the_model_nor_the_log(launch, arguments):
    unbroken = launch(script=SCRIPT, arguments=arguments, num_ranks=2).wait()
    assert unbroken.code == 0 and unbroken.generations == 1, unbroken.text()
    places = ("1@validation", "0@end", "0@finished")
    dies = [word for place in places for word in ("--die", place)]
    fault = "--inject=kill:rank=1,step=9"
    run = launch(fault, script=SCRIPT, arguments=(*arguments, *dies), num_ranks=2).wait()
    assert run.code == 0 and run.generations == 5, run.text()
    assert_same_state(run, unbroken)
    assert logged(run) == logged(unbroken)


def test_a_rank_that_has_lost_its_sums_takes_part_in_the_logging(launch):
    unbroken = launch(script=SCRIPT, arguments=("--no-dropout",), num_ranks=2).wait()
    arguments = ("--no-dropout", "--lose-node", "--die=1@end")
    run = launch(script=SCRIPT, arguments=arguments, num_ranks=2).wait()
    assert run.code == 0 and "the state of rank 1 is gone" in run.stderr, run.text()
    assert logged(run).keys() == logged(unbroken).keys()
    assert_same_state(run, unbroken)


def test_a_flipped_bit_is_found_before_the_validation(launch):
    unbroken = launch(script=SCRIPT, num_ranks=2).wait()
    flip = "--inject=flip-bit:rank=0,step=17"
    run = launch("--verify-every=16", flip, script=SCRIPT, num_ranks=2).wait()
    assert run.code == 0 and "have repeated step 19," in run.stderr, run.text()
    assert "not verified" not in run.stderr, run.text()
    assert_same_state(run, unbroken)


def test_fewer_ranks_train_on_the_same_batches(launch):
    unbroken = launch(script=SCRIPT, arguments=("--no-dropout",), num_ranks=3).wait()
    faults = ("--replace=no", "--inject=kill:rank=0,step=7")
    run = launch(*faults, script=SCRIPT, arguments=("--no-dropout",), num_ranks=3).wait()
    assert run.code == 0 and run.generations == 2, run.text()
    got, expected = final_state(run.out), final_state(unbroken.out)
    assert got["steps"] == expected["steps"]
    for name, value in expected["model"].items():
        torch.testing.assert_close(got["model"][name], value, rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize("step, interval", [(19, 0.5), (26, 1.0)], ids=["within", "at the end"])
def test_a_checkpoint_of_the_trainer(launch, step, interval):
    """The job begins with it. After a fault, the state in memory counts, which is newer."""
    options = json.dumps({"val_check_interval": interval})
    arguments = ("--no-dropout", "--no-stop", "--options", options)
    unbroken = launch(script=SCRIPT, arguments=arguments, num_ranks=2).wait()
    (checkpoint,) = unbroken.out.glob(f"checkpoints/*step={step}.ckpt")
    arguments += ("--resume", str(checkpoint))
    for faults in ((), ("--inject=kill:rank=1,step=4",)):
        run = launch(*faults, script=SCRIPT, arguments=arguments, num_ranks=2).wait()
        assert run.code == 0 and run.generations == 1 + len(faults), run.text()
        got, expected = final_state(run.out), final_state(unbroken.out)
        assert got["steps"] == expected["steps"]
        assert all(torch.equal(got["model"][name], its) for name, its in expected["model"].items())
