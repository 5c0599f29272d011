"""A job with a framework is stopped or finished, and started again. The expected states come from
the framework alone under torchrun."""

import random
import shutil
from pathlib import Path

import pytest
import torch

from tests.jobs.recovery.frameworks.runs import (
    NEEDS_FRAMEWORKS,
    arguments_for,
    assert_close,
    finish,
    options,
    plain_under_torchrun,
    reference,
    script_of,
)
from tests.jobs.recovery.frameworks.test_random_kills import arguments_of
from tests.jobs.recovery.harness import final_state
from tests.jobs.recovery.stopping import stops
from tests.support.forms import nightly
from tests.support.seeds import SEED

pytestmark = NEEDS_FRAMEWORKS


def assert_same_as_torchrun(out: Path, name: str, *arguments: str) -> None:
    """Run the script without resilient, and compare the final states of both ranks."""
    (right := out.with_name("torchrun")).mkdir()
    plain_under_torchrun(name, right, *arguments)
    for rank in range(2):
        got, expected = (final_state(its, rank) for its in (out, right))
        assert expected["model"] and got["steps"] == expected["steps"]
        torch.testing.assert_close(got["model"], expected["model"], rtol=0, atol=0)
        got, expected = got["optimizer"], expected["optimizer"]
        torch.testing.assert_close(got["state"], expected["state"], rtol=0, atol=0)
        assert got["param_groups"] == expected["param_groups"]


@pytest.mark.parametrize("num_stops", [3, nightly(100, timeout_s=3600)])
@pytest.mark.parametrize("name", ["trainer", "lightning"])
def test_stops_at_random_moments_change_no_bit(launch, tmp_path, name, num_stops):
    arguments, out = arguments_of(name, num_stops * stops.STEPS_PER_STOP), tmp_path / "out"
    if name == "trainer":  # each step has a section, and the best model is loaded at the end
        num_epochs = 1 + num_stops * stops.STEPS_PER_STOP // 26
        arguments += (options(num_train_epochs=num_epochs, logging_steps=1),)

    def start(env: dict[str, str]):
        given = (f"--checkpoint-dir={tmp_path}/c", "--spares=0")
        its = (*arguments, f"--out={out}")
        return launch(*given, script=script_of(name), arguments=its, num_ranks=2, env=env)

    stops.stop_again_and_again(start, out, num_stops, random.Random(SEED))
    assert_same_as_torchrun(out, name, *arguments)


@pytest.mark.parametrize("limit", [{"max_steps": 20}, nightly({"num_train_epochs": 1})], ids=str)
def test_the_trainer_goes_on_with_more_epochs_as_from_its_own_checkpoint(launch, tmp_path, limit):
    """The first evaluation counts as the best, so the trainer ends with other weights."""
    given, out = [f"--checkpoint-dir={tmp_path}/c"], tmp_path / "out"
    out.mkdir()
    first = options(greater_is_better=True, **limit)
    finish(launch, "trainer", first, f"--out={out}", faults=given)
    step = final_state(out)["steps"]
    shutil.copytree(out / f"checkpoints/checkpoint-{step}", tmp_path / "saved")
    second = options(load_best_model_at_end=False, greater_is_better=False)
    run = finish(launch, "trainer", second, f"--out={out}", faults=given)
    assert f"max_steps is 52 and was {step}" in run.stderr, run.text()
    assert_same_as_torchrun(out, "trainer", second, f"--resume={tmp_path}/saved")


@pytest.mark.parametrize("limit", [{"max_steps": 17}, nightly({"max_epochs": 1})], ids=str)
def test_lightning_goes_on_with_more_epochs_as_if_it_had_not_ended(launch, tmp_path, limit):
    given, out = [f"--checkpoint-dir={tmp_path}/c"], tmp_path / "out"
    out.mkdir()
    arguments = ("--no-stop", "--test-best", f"--out={out}")
    finish(launch, "lightning", options(**limit), *arguments, faults=given)
    run = finish(launch, "lightning", options(max_epochs=2), *arguments, faults=given)
    assert "max_epochs is 2 and was" in run.stderr, run.text()
    assert_same_as_torchrun(out, "lightning", options(max_epochs=2), "--no-stop")


def test_lightning_goes_on_with_another_split_of_its_batch(launch, unbroken, tmp_path):
    """After an odd number of batches, the trainer would step in the middle of the global batch."""
    given = [f"--checkpoint-dir={tmp_path}/c"]
    finish(launch, "lightning", *arguments_for("lightning", 8, 1, max_steps=17), faults=given)
    run = finish(launch, "lightning", *arguments_for("lightning", 4, 2, max_steps=21), faults=given)
    whole = reference(unbroken, "lightning", *arguments_for("lightning", 8, 1, max_steps=21))
    assert_close(run, whole)


@pytest.mark.slow
def test_the_trainer_stays_ended_after_an_early_stop(launch, tmp_path):
    """The first evaluation counts as the best, so the callback stops ten evaluations later."""
    given, out = [f"--checkpoint-dir={tmp_path}/c"], tmp_path / "out"
    out.mkdir()
    arguments = options(greater_is_better=True, eval_steps=2, save_steps=2), f"--out={out}"
    states = []
    for _ in range(2):
        finish(launch, "trainer", *arguments, faults=given)
        states.append(final_state(out))
    assert states[0]["steps"] == states[1]["steps"] < 52
    torch.testing.assert_close(states[1]["model"], states[0]["model"], rtol=0, atol=0)


@pytest.mark.slow
def test_lightning_stays_ended_after_an_early_stop(launch, tmp_path):
    given, out = [f"--checkpoint-dir={tmp_path}/c"], tmp_path / "out"
    out.mkdir()
    arguments = options(val_check_interval=2), "--min-delta=1000", f"--out={out}"
    states = []
    for _ in range(2):
        finish(launch, "lightning", *arguments, faults=given)
        states.append(final_state(out))
    assert states[0]["steps"] == states[1]["steps"] < 13  # within the first epoch
    torch.testing.assert_close(states[1]["model"], states[0]["model"], rtol=0, atol=0)
