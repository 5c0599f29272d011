"""FSDP1 recovers on a fixed number of ranks, with the bits that it has under plain torchrun."""

from functools import partial
from pathlib import Path

import pytest

from tests.jobs.recovery.large.runs import FAULTS, Case, first_steps

pytestmark = [pytest.mark.slow, pytest.mark.any_device]
fsdp1 = partial(Case, Path(__file__).with_name("fsdp1_script.py"))


@pytest.mark.parametrize(
    ("arguments", "num_ranks"),
    [
        ("", 2),
        ("--orig-params", 3),
        ("--orig-params --bf16 --strategy=SHARD_GRAD_OP", 2),
        ("--orig-params --bf16 --upcast", 2),
        ("--orig-params --tensor", 4),
        pytest.param("--offload", 2, marks=pytest.mark.gpu),
    ],
    ids=["flat", "orig", "bf16", "upcast", "tensor", "offload"],
)
def test_faults_and_a_stop_change_no_bit(launcher, references, tmp_path, arguments, num_ranks):
    case, saved = fsdp1(arguments, num_ranks), f"--checkpoint-dir={tmp_path / 'disk'}"
    first = case.run(launcher, f"{saved} {FAULTS}", "--stop-after=8")
    assert (first.code, first.generations) == (75, 4), first.text()
    assert min(first_steps(first)[2:]) > 0, first.text()
    case.assert_as_plain(references, first, second := case.run(launcher, saved))
    assert first_steps(second) == [9] and "a new process cannot" not in first.stderr, first.text()
    assert "would now end the job" not in first.stderr
    case.assert_exported(references, tmp_path / "disk")


@pytest.mark.parametrize(
    ("options", "arguments", "advice"),
    [
        ("--replace=no", "", "remove --replace no"),
        ("", "--nested", "module itself"),
        ("", "--orig-params --assign", "in place"),
    ],
)
def test_what_could_not_recover_is_refused_at_the_start(launcher, options, arguments, advice):
    run = fsdp1(arguments).run(launcher, options)
    assert (run.code, run.generations) == (2, 1) and advice in run.stderr, run.text()
