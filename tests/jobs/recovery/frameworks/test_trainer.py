"""Hugging Face's Trainer goes on after a fault as if nothing had happened."""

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
    stopped_and_started_again,
)
from tests.jobs.recovery.harness import assert_same_state, final_state
from tests.support.forms import on_gpus

pytestmark = [*NEEDS_FRAMEWORKS, pytest.mark.any_device]

BY_EPOCH = {
    "train_sampling_strategy": "group_by_length",
    "eval_strategy": "epoch",
    "save_strategy": "epoch",
    "logging_strategy": "epoch",
    "lr_scheduler_type": "reduce_lr_on_plateau",
}


@pytest.mark.parametrize(
    "arguments",
    [
        [],
        [options(gradient_accumulation_steps=2, dataloader_num_workers=1, bf16=True)],
        ["--clip", options(**BY_EPOCH)],
        on_gpus([options(fp16=True)]),
    ],
    ids=["steps", "accumulated", "epochs", "fp16"],
)
def test_killed_ranks_change_neither_the_model_nor_the_log(launch, unbroken, arguments):
    faults = ["--inject=kill:rank=0,step=14"]
    run = finish(launch, "trainer", *arguments, *dies(*PLACES["trainer"]), faults=faults)
    assert run.generations == 6, run.text()
    assert "job.every" not in run.stderr and "job.protect" not in run.stderr, run.text()
    assert_same_state(run, reference(unbroken, "trainer", *arguments))


def test_a_fault_between_two_epochs_keeps_what_the_next_one_begins_with(launch, unbroken):
    arguments = "--clip", options(**BY_EPOCH)
    run = finish(launch, "trainer", *arguments, *dies("1@begin"))
    assert run.generations == 2, run.text()
    assert_same_state(run, reference(unbroken, "trainer", *arguments))


@pytest.mark.cpu_only
def test_a_step_that_one_rank_has_ended_is_repeated_with_its_log(launch):
    """Rank 0 ends the step alone, and waits for rank 1 in its log."""
    faults = ["--inject=kill:rank=1,step=3,at=after-step"]
    run = finish(launch, "trainer", options(logging_steps=1, max_steps=6), faults=faults)
    assert run.generations == 2 and final_state(run.out)["steps"] == 6, run.text()


@pytest.mark.parametrize("size, accumulate", [(4, 1), (1, 4)])
def test_fewer_ranks_train_on_the_same_batches(launch, unbroken, size, accumulate):
    """The losses are means over tokens, of which each rank has another number."""
    of_batch = {"per_device_train_batch_size": size, "gradient_accumulation_steps": accumulate}
    arguments = ("--no-dropout", options(optim="sgd", learning_rate=0.5, **of_batch))
    faults = ("--replace=no", "--inject=kill:rank=1,step=7")
    run = finish(launch, "trainer", *arguments, faults=faults, num_ranks=3)
    assert (run.generations, run.world_size) == (2, 2), run.text()
    got = final_state(run.out)
    expected = final_state(reference(unbroken, "trainer", *arguments, num_ranks=3).out)
    assert got["steps"] == expected["steps"] == 34 and expected["model"]
    torch.testing.assert_close(got["model"], expected["model"], rtol=1e-4, atol=1e-5)
    # The trainer's evaluation loss depends on the number of ranks, and that of a step does not. The
    # second loss is the mean of steps 6 to 10, and what the lost rank had in step 6 is missing.
    without_second = [[log[0], *log[2:]] for log in (losses(got), losses(expected))]
    assert without_second[0] == pytest.approx(without_second[1], rel=1e-4)


def test_a_flipped_bit_is_found_before_the_trainer_saves(launch, unbroken):
    faults = ["--verify-every=16", "--inject=flip-bit:rank=0,step=18"]
    run = finish(launch, "trainer", faults=faults)
    assert "repeated step 20," in run.stderr, run.text()
    assert "not verified" not in run.stderr, run.text()
    assert_same_state(run, reference(unbroken, "trainer"))


def losses(state: dict) -> list[float]:
    return [entry["loss"] for entry in state["log"] if "loss" in entry]


def test_a_checkpoint_of_the_trainer(launch, unbroken):
    """The job begins with it. After a fault, the state in memory counts, which is newer."""
    whole = reference(unbroken, "trainer")
    resume = f"--resume={whole.out}/checkpoints/checkpoint-40"
    resumed = finish(launch, "trainer", resume)
    assert_resumed(resumed, 40)
    got, expected = (final_state(run.out)["model"] for run in (resumed, whole))
    torch.testing.assert_close(got, expected, rtol=0, atol=0)
    for more in ([], ["--keep"]):
        run = finish(launch, "trainer", resume, *more, faults=["--inject=kill:rank=1,step=3"])
        assert run.generations == 2, run.text()
        assert_same_state(run, resumed)


def test_a_job_that_is_started_again_on_more_ranks(launch, unbroken, tmp_path):
    """The trainer plans its steps and its learning rates before the checkpoint is loaded."""
    no_evaluation = {"eval_steps": 1000, "load_best_model_at_end": False}
    arguments = ("--no-dropout", options(optim="sgd", learning_rate=0.1, **no_evaluation))
    run = stopped_and_started_again(launch, "trainer", *arguments, checkpoints=tmp_path / "c")
    got = final_state(run.out)
    expected = final_state(reference(unbroken, "trainer", *arguments).out)
    assert got["steps"] == expected["steps"] and got["scheduler"] == expected["scheduler"]
    torch.testing.assert_close(got["model"], expected["model"], rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("kind", ["sft", "dpo"])
def test_a_trainer_of_trl(launch, unbroken, kind):
    """Its own metrics, which it averages until the next log, are complete, too."""
    run = finish(launch, "trl", kind, faults=["--inject=kill:rank=0,step=8"])
    assert run.generations == 2, run.text()
    assert_same_state(run, reference(unbroken, "trl", kind))
