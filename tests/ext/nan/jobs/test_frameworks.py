"""A framework saves no poisoned model, and skips a step as it would without the runtime."""

import re

import pytest
import torch

from tests.jobs.recovery.frameworks.runs import (
    NEEDS_FRAMEWORKS,
    finish,
    options,
    plain_under_torchrun,
    reference,
)
from tests.jobs.recovery.harness import assert_same_state, final_state

pytestmark = [*NEEDS_FRAMEWORKS, pytest.mark.any_device]

BAD_BATCH = "--inject=nan-gradient:rank=1,step=18,times=inf"


def test_the_trainer_skips_a_bad_batch_and_repeats_a_single_nan(launch, tmp_path):
    arguments = "--in-order", options(gradient_accumulation_steps=2, load_best_model_at_end=False)
    faults = "--on-nan=skip", BAD_BATCH, "--inject=nan-gradient:rank=0,step=6"
    run = finish(launch, "trainer", *arguments, faults=faults)
    assert [its["steps"] for its in run.effects("SkipSteps")] == [[[18, 18]]], run.text()
    assert re.search("on rank 1.* 100, 101, 102, 103, 108, ", run.stderr), run.text()
    plain_under_torchrun("trainer", tmp_path, *arguments, "--leave-out=18")
    got, expected = (final_state(its)["model"] for its in (run.out, tmp_path))
    torch.testing.assert_close(got, expected, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("name", "argument", "files"),
    [
        ("trainer", options(save_steps=2, eval_steps=2), "checkpoints/checkpoint-*"),
        ("lightning", "--save-every=1", "often/*"),
    ],
    ids=["trainer", "lightning"],
)
def test_the_files_of_a_framework_end_with_the_last_good_step(launch, name, argument, files):
    run = finish(launch, name, argument, faults=[BAD_BATCH], code=1)
    assert re.search(r"FAILED at step 18: .*gradient of model\.", run.stderr), run.text()
    names = (path.stem.replace("=", "-") for path in run.out.glob(files))
    assert max(int(its.rpartition("-")[2]) for its in names) == 18, run.text()


@pytest.mark.cpu_only  # these scripts do not ask for deterministic kernels
@pytest.mark.parametrize("name", ["accelerate", "lightning"])
def test_a_single_nan_and_a_wrong_gradient_change_no_bit(launch, unbroken, name):
    faults = ["--inject=nan-gradient:rank=1,step=5", "--inject=wrong-gradient:rank=0,step=15"]
    run = finish(launch, name, faults=["--verify-every=16", *faults])
    assert "is not finite" in run.stderr and "differed on rank 0" in run.stderr, run.text()
    assert "only on the same device" not in run.stderr, run.text()
    assert_same_state(run, reference(unbroken, name))


@pytest.mark.cpu_only
def test_the_trainer_lends_the_batches_that_it_reads_ahead(launch):
    faults = ["--verify-every=3", "--inject=biased-device:rank=1,step=4"]
    arguments = options(gradient_accumulation_steps=2)
    run = finish(launch, "trainer", arguments, faults=faults, num_ranks=3, code=1)
    blame = "step 5: .*differed on rank 1 .*another device"
    assert re.search(blame, run.stderr), run.text()
    assert "only on the same device" not in run.stderr, run.text()


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("trainer", {"gradient_accumulation_steps": 2, "load_best_model_at_end": False}),
        ("lightning", {"use_distributed_sampler": True}),
    ],
    ids=["trainer", "lightning"],
)
def test_a_skipped_step_does_not_load_its_damaged_sample(launch, tmp_path, name, values):
    arguments = "--in-order", options(max_steps=12, **values)
    faults = "--skip-steps=6", "--inject=kill:rank=0,step=7"
    shuffled = list(torch.utils.data.DistributedSampler(range(192), 1, 0))
    sample = shuffled[101] if name == "lightning" else 101
    run = finish(launch, name, *arguments, f"--damaged={sample}", faults=faults)
    plain_under_torchrun(name, tmp_path, *arguments, "--leave-out=6")
    got, expected = (final_state(out)["model"] for out in (run.out, tmp_path))
    torch.testing.assert_close(got, expected, rtol=0, atol=0)
