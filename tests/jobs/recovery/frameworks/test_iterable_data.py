"""The frameworks train on iterable data, which the job divides unless it has `--keep`.

The data has 203 samples. With global batches of 16, the last step of an epoch has 11 samples, so a
rank gets padding there.
"""

import pytest

from tests.jobs.recovery.frameworks.runs import (
    NEEDS_FRAMEWORKS,
    PLACES,
    arguments_for,
    assert_close,
    assert_resumed,
    dies,
    finish,
    options,
    reference,
)
from tests.jobs.recovery.frameworks.test_lightning import logged
from tests.jobs.recovery.harness import assert_same_state, final_state
from tests.support.forms import on_gpus, slow

pytestmark = [*NEEDS_FRAMEWORKS, pytest.mark.any_device, pytest.mark.slow]

NO_DISPATCH = {"dispatch_batches": False}  # with it, Accelerate would divide the data set itself
BY_EPOCH = {
    "eval_strategy": "epoch",
    "save_strategy": "epoch",
    "dataloader_num_workers": 1,
    "average_tokens_across_devices": False,
}


@pytest.mark.parametrize(
    "name, arguments",
    [
        ("trainer", ["--files=2", options(max_steps=35)]),
        ("trainer", ["--stream", options(max_steps=35, gradient_accumulation_steps=2)]),
        on_gpus("trainer", ["--files=2", "--fsdp", options(max_steps=35)]),
        ("trainer", ["--files=3", options(max_steps=45, **BY_EPOCH)]),
        ("accelerate", ["--stream"]),
        ("lightning", ["--stream"]),
        ("lightning", ["--stream", options(accumulate_grad_batches=2, val_check_interval=4)]),
        ("lightning", ["--stream", "--keep", options(accumulate_grad_batches=3, max_epochs=3)]),
    ],
    ids=[
        "datasets",
        "trainer",
        "sharded",
        "uneven",
        "accelerate",
        "lightning",
        "accumulated",
        "kept",
    ],
)
def test_killed_ranks_change_no_bit(launch, unbroken, name, arguments):
    expected = reference(unbroken, name, *arguments)
    faults = ["--inject=kill:rank=0,step=18"]
    run = finish(launch, name, *arguments, *dies(*PLACES[name]), faults=faults)
    assert run.generations == 2 + len(PLACES[name]), run.text()
    assert_same_state(run, expected)
    if name == "lightning":
        assert logged(run) == logged(expected)


@pytest.mark.parametrize(
    "name, data",
    [
        ("trainer", ["--files=2"]),
        ("trainer", ["--stream"]),
        on_gpus("trainer", ["--files=2", "--fsdp"]),
        slow("accelerate", ["--stream"]),
        ("lightning", ["--stream"]),
    ],
    ids=["datasets", "trainer", "sharded", "accelerate", "lightning"],
)
def test_each_sample_counts_once_also_on_fewer_ranks(launch, unbroken, name, data):
    """The model is that of the framework alone, which reads all samples in one process.

    Only the Trainer has a short last step here. The others take the mean of each batch, so such a
    step depends on the batch size, as under torchrun.
    """
    more = {"max_steps": 30, "accelerator_config": NO_DISPATCH} if name == "trainer" else {}
    alone = ("--plain", "--stream", "--in-order", *arguments_for(name, 16, 1, **more))
    expected = reference(unbroken, name, *alone, num_ranks=1)
    arguments = (*data, "--in-order", *arguments_for(name, 4, 2, **more))
    assert_close(finish(launch, name, *arguments), expected)
    faults = ["--replace=no", "--inject=kill:rank=0,step=7"]
    run = finish(launch, name, *arguments, faults=faults)
    assert (run.generations, run.world_size) == (2, 1), run.text()
    assert_close(run, expected)


@pytest.mark.parametrize("name", ["accelerate", "lightning"])
def test_a_short_last_step_keeps_its_weights_on_fewer_ranks(launch, unbroken, name):
    arguments = "--stream", *arguments_for(name, 4, 2)
    run = finish(launch, name, *arguments, faults=["--replace=no", "--inject=kill:rank=0,step=7"])
    assert (run.generations, run.world_size) == (2, 1), run.text()
    assert_close(run, reference(unbroken, name, *arguments))


@pytest.mark.parametrize("num_steps", [10, 26, 30], ids=["first epoch", "its end", "second epoch"])
def test_the_trainer_continues_from_its_checkpoint_with_more_steps(launch, unbroken, num_steps):
    def arguments(max_steps: int) -> tuple[str, ...]:
        same = {"lr_scheduler_type": "constant", "load_best_model_at_end": False}
        # An evaluation draws random numbers, and the trainer adds one after its last step.
        return "--files=2", options(max_steps=max_steps, eval_steps=num_steps, **same)

    expected = reference(unbroken, "trainer", *arguments(36))
    first = finish(launch, "trainer", *arguments(num_steps))
    resume = f"--resume={first.out}/checkpoints/checkpoint-{num_steps}"
    run = finish(launch, "trainer", *arguments(36), resume, faults=["--inject=kill:rank=1,step=3"])
    assert run.generations == 2 and final_state(run.out)["steps"] == 36, run.text()
    assert_resumed(run, num_steps)
    assert_close(run, expected)


@pytest.mark.parametrize("step, interval", [(17, 4), (26, 1.0)], ids=["within", "at the end"])
def test_lightning_continues_from_its_checkpoint(launch, unbroken, step, interval):
    arguments = ("--stream", *arguments_for("lightning", 8, 1, val_check_interval=interval))
    expected = reference(unbroken, "lightning", *arguments)
    (path,) = expected.out.glob(f"checkpoints/*step={step}.ckpt")
    faults = ["--inject=kill:rank=1,step=3"]
    run = finish(launch, "lightning", *arguments, f"--resume={path}", faults=faults)
    assert run.generations == 2, run.text()
    assert_resumed(run, step)
    assert_close(run, expected)


def test_lightning_continues_from_its_checkpoint_with_more_steps(launch, unbroken):
    """Lightning saves at the end of the epoch that `max_steps` has cut short."""
    first = finish(launch, "lightning", "--stream", *arguments_for("lightning", 8, 1, max_steps=19))
    (path,) = first.out.glob("checkpoints/*step=19.ckpt")
    arguments = ("--stream", *arguments_for("lightning", 8, 1, max_steps=35))
    run = finish(launch, "lightning", *arguments, f"--resume={path}")
    assert_resumed(run, 19)
    assert_close(run, reference(unbroken, "lightning", *arguments))
