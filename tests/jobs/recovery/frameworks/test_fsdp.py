"""The frameworks train with FSDP2, and go on after a fault as if nothing had happened.

Accelerate, and therefore the Trainer, shards a model only on GPUs.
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
from tests.jobs.recovery.harness import assert_same_state
from tests.support.forms import on_gpus

pytestmark = [*NEEDS_FRAMEWORKS, pytest.mark.any_device, pytest.mark.slow]

NAMES = [on_gpus("trainer"), on_gpus("accelerate"), "lightning"]
MIXED = {
    "bf16": True,
    "gradient_accumulation_steps": 2,
    "optim": "sgd",
    "fsdp_config": {"activation_checkpointing": True},
}


@pytest.mark.parametrize(
    "name, arguments",
    [
        on_gpus("trainer", []),
        on_gpus("trainer", [options(**MIXED)]),
        on_gpus("accelerate", ["--accumulate=2", "--precision=bf16"]),
        ("lightning", []),
        on_gpus("trainer", [options(fsdp_config={"version": 1})]),
        on_gpus("accelerate", ["--fsdp-version=1", "--accumulate=2", "--precision=bf16"]),
    ],
    ids=["trainer", "trainer with bf16", "accelerate", "lightning", "trainer 1", "accelerate 1"],
)
def test_killed_ranks_change_no_bit(launch, unbroken, name, arguments):
    expected = reference(unbroken, name, "--fsdp", *arguments)
    held = [label for copies in expected.reported_copies("WorkerFinished") for label in copies]
    assert sorted((label.shard, label.num_shards) for label in held) == [(0, 2), (1, 2)], held
    faults = ["--inject=kill:rank=0,step=18"]
    run = finish(launch, name, "--fsdp", *arguments, *dies(*PLACES[name]), faults=faults)
    assert run.generations == 2 + len(PLACES[name]), run.text()
    assert_same_state(run, expected)


@pytest.mark.parametrize("name", NAMES)
def test_the_model_is_that_of_the_framework_alone_also_on_fewer_ranks(launch, unbroken, name):
    alone = ("--plain", "--in-order", *arguments_for(name, 16, 1))
    expected = reference(unbroken, name, *alone, num_ranks=1)
    arguments = ("--fsdp", "--in-order", *arguments_for(name, 4, 2))
    assert_close(finish(launch, name, *arguments), expected)
    faults = ["--replace=no", "--inject=kill:rank=0,step=7"]
    run = finish(launch, name, *arguments, faults=faults)
    assert (run.generations, run.world_size) == (2, 1), run.text()
    assert_close(run, expected)


@pytest.mark.parametrize(
    "name, step, checkpoint",
    [
        on_gpus("trainer", 40, "checkpoint-40"),
        # Lightning loads a part of a sharded checkpoint to the first GPU on every rank.
        pytest.param("lightning", 19, "*step=19.ckpt", marks=pytest.mark.cpu_only),
    ],
)
def test_a_checkpoint_of_the_framework(launch, unbroken, name, step, checkpoint):
    arguments = ["--fsdp", "--no-dropout", *(["--no-stop"] if name == "lightning" else [])]
    expected = reference(unbroken, name, *arguments)
    (path,) = expected.out.glob(f"checkpoints/{checkpoint}")
    faults = ["--inject=kill:rank=1,step=3"]
    run = finish(launch, name, *arguments, f"--resume={path}", faults=faults)
    assert run.generations == 2, run.text()
    assert_resumed(run, step)
    assert_close(run, expected)


def test_tensor_parallelism_is_refused(launch):
    run = finish(launch, "lightning", "--fsdp", "--default-mesh", code=2)
    line = "support tensor parallelism"
    assert line in run.stderr and "Traceback" not in run.stderr, run.text()
