"""DeepSpeed recovers from memory, with the bits that it has under plain torchrun."""

from functools import partial
from importlib.util import find_spec

import pytest

from tests.jobs.recovery.large.runs import (
    FAULTS,
    MARKS,
    ON_CPU,
    Case,
    first_steps,
    nightly,
    notes_in,
)

pytestmark = MARKS
deepspeed = partial(Case, "deepspeed_script.py")


ROWS = {
    "zero3": ("--stage=3 --dtype=bf16", 3, ON_CPU),
    "zero1": nightly("--stage=1 --own-scheduler", 2, ON_CPU),
    "zero2-fp16": nightly("--stage=2 --dtype=fp16", 2, None),
    "zero2-offload": nightly("--stage=2 --dtype=bf16 --offload --cpu-adam", 2, None),
    "zero3-offload": nightly("--stage=3 --dtype=fp16 --offload", 2, None),
    "zero3-params": nightly("--stage=3 --dtype=bf16 --offload --offload-param", 2, None),
    "trainer2": nightly("--trainer --stage=2 --dtype=bf16 --own-scheduler", 2, None),
    "trainer3": nightly("--trainer --stage=3 --dtype=bf16", 2, None),
    "lora2": nightly("--trainer --stage=2 --dtype=bf16 --own-scheduler --lora", 2, None),
    "lora3": nightly("--trainer --stage=3 --dtype=bf16 --own-scheduler --lora", 2, None),
    "accelerate2": nightly("--accelerate --stage=2 --own-scheduler --batches=9 --keep", 2, None),
    "accelerate3": nightly("--accelerate --stage=3 --dtype=bf16 --batches=9", 2, None),
    "lightning2": nightly("--lightning --stage=2", 2, None),
    "lightning3": nightly("--lightning --stage=3 --dtype=bf16 --offload --offload-param", 2, None),
}


@pytest.mark.parametrize(("arguments", "num_ranks", "env"), ROWS.values(), ids=list(ROWS))
def test_faults_change_no_bit(launcher, references, arguments, num_ranks, env):
    if "--lora" in arguments and not find_spec("peft"):
        pytest.skip("peft is not installed")
    case = deepspeed(arguments, num_ranks, env)
    case.assert_as_plain(references, run := case.run(launcher, FAULTS))
    assert run.generations == 4 and min(first_steps(run)[2:]) > 0, run.text()
    assert (notes_in(run.out)["0:skipped"] != {0}) == ("fp16" in arguments)
    assert "_external_params" not in run.stderr, run.text()
    assert "--lora" not in arguments or "scheduler.optimizer" not in run.stderr, run.text()


@pytest.mark.nightly
def test_experts_run_with_one_line_and_are_exported(launcher, references, tmp_path):
    case, saved = deepspeed("--stage=2 --experts"), tmp_path / "disk"
    case.assert_as_plain(
        references, run := case.run(launcher, f"{FAULTS} --checkpoint-dir={saved}")
    )
    assert run.stderr.count("experts is not tested") == 1, run.text()
    assert "7.deepspeed_moe.experts.deepspeed_experts.3.bias" in case.assert_exported(
        references, saved
    )


@pytest.mark.nightly
def test_lightning_must_end_each_epoch_with_an_update(launcher):
    run = deepspeed("--lightning --stage=2 --batches=9", 1).run(launcher)
    assert (
        run.code == 2 and "limit_train_batches" in run.stderr and "multiple of 2" in run.stderr
    ), run.text()


@pytest.mark.nightly
def test_a_lost_node_changes_no_bit(launcher, etcd, references):
    case = deepspeed("--stage=2 --dtype=fp16")
    run = case.lose_node(launcher, etcd, "--memory-checkpoint-every=2", 7)
    case.assert_as_plain(references, run)


@pytest.mark.nightly
def test_a_stopped_job_continues_only_with_the_same_shards(launcher, references, tmp_path):
    case = deepspeed("--stage=2 --dtype=bf16 --leave-out=2", env=ON_CPU)
    options = f"--checkpoint-dir={tmp_path / 'disk'} --skip-steps=2"
    first = case.run(launcher, options, "--stop-after=6")
    assert first.code == 75, first.text()
    other = case.run(launcher, options, "--stage=3")
    assert other.code == 2 and "old settings" in other.stderr, other.text()
    case.assert_as_plain(references, first, second := case.run(launcher, options))
    assert first_steps(second) == [7]


@pytest.mark.nightly
def test_a_start_may_split_the_global_batch_in_another_way(launcher, tmp_path):
    case, options = deepspeed("--stage=2", env=ON_CPU), f"--checkpoint-dir={tmp_path / 'disk'}"
    assert case.run(launcher, options, "--stop-after=2").code == 75
    run = case.run(launcher, options, "--accumulate=4")
    assert run.code == 0 and first_steps(run) == [3] and "0:9" in notes_in(run.out), run.text()


@pytest.mark.nightly
@pytest.mark.parametrize("stage", [2, 3])
def test_the_gradients_of_padding_do_not_count(launcher, stage):
    """The script makes them NaN."""
    run = deepspeed(f"--stage={stage} --stream", env=ON_CPU).run(launcher)
    assert (run.code, run.generations) == (0, 1) and notes_in(run.out)["0:skipped"] == {0}, (
        run.text()
    )


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("options", "arguments", "advice"),
    [
        ("--replace=no", "--experts", "remove --replace no"),
        ("--verify-every=2", "", "--verify-every does not support"),
        ("", "--offload --nvme", 'offload_optimizer to "cpu"'),
        ("", '--zero={"zero_quantized_nontrainable_weights":true}', "their scales"),
        ("", "--naive", "write job.protect(engine=engine"),
        ("", "--batches=9", "multiple of 2"),
        ("", "--batches=9 --keep", "multiple of 2"),
        ("", "--stream --loader-accumulate=1", "pass accumulate=2"),
        ("", "--own-scheduler --forget", "reset the ExponentialLR"),
    ],
)
def test_what_could_not_recover_is_refused_at_the_start(launcher, options, arguments, advice):
    run = deepspeed(f"--stage=2 {arguments}", 1 + ("--experts" in arguments), ON_CPU).run(
        launcher, options
    )
    assert (run.code, run.generations) == (2, 1) and advice in run.stderr, run.text()
