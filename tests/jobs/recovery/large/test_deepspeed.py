"""DeepSpeed recovers from memory, with the bits that it has under plain torchrun."""

from __future__ import annotations

from functools import partial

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


@pytest.mark.parametrize(
    ("arguments", "num_ranks", "env"),
    [
        ("--stage=3 --dtype=bf16", 3, ON_CPU),
        nightly("--stage=1 --own-scheduler", 2, ON_CPU),
        nightly("--stage=2 --dtype=fp16", 2, None),
        nightly("--stage=2 --dtype=bf16 --offload --cpu-adam", 2, None),
        nightly("--stage=3 --dtype=fp16 --offload", 2, None),
        nightly("--trainer --stage=2 --dtype=bf16 --own-scheduler", 2, None),
        nightly("--trainer --stage=3 --dtype=bf16", 2, None),
    ],
    ids=["zero3", "zero1", "zero2-fp16", "zero2-offload", "zero3-offload", "trainer2", "trainer3"],
)
def test_faults_change_no_bit(launcher, references, arguments, num_ranks, env):
    case = deepspeed(arguments, num_ranks, env)
    case.assert_as_plain(references, run := case.run(launcher, FAULTS))
    assert run.generations == 4 and min(first_steps(run)[2:]) > 0, run.text()
    assert (notes_in(run.out)["0:skipped"] != {0}) == ("fp16" in arguments)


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
    assert other.code == 2 and "divided in another way" in other.stderr, other.text()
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
        ("--replace=no", "", "remove --replace no, and add standby nodes"),
        ("--verify-every=2", "", "--verify-every does not support"),
        ("", "--offload --nvme", 'offload_optimizer to "cpu"'),
        ("", "--naive", "write job.protect(engine=engine"),
        ("", "--batches=9", "use a multiple of 2"),
        ("", "--batches=9 --keep", "use a multiple of 2"),
        ("", "--stream --loader-accumulate=1", "pass accumulate=2"),
        ("", "--own-scheduler --forget", "would reset the ExponentialLR"),
    ],
)
def test_what_could_not_recover_is_refused_at_the_start(launcher, options, arguments, advice):
    run = deepspeed(f"--stage=2 {arguments}", 1, ON_CPU).run(launcher, options)
    assert (run.code, run.generations) == (2, 1) and advice in run.stderr, run.text()
