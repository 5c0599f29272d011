"""`resilient verify` over runs of the real command."""

from __future__ import annotations

import pytest

from resilient.cli import main
from resilient.report.verify import compare, read_run, split_of
from tests.recovery.harness import SCRIPT, assert_same_state

EXACT_SCRIPT = SCRIPT.with_name("exact_script.py")
EVERY = "--fingerprint-every=1"


def recorded(launch, *options, script=SCRIPT, arguments=(), num_ranks=3):
    job = launch(EVERY, *options, script=script, arguments=arguments, num_ranks=num_ranks)
    run = job.wait()
    assert run.code == 0, run.text()
    return read_run(str(run.out / "logs"))


@pytest.mark.slow
def test_a_run_that_was_broken_is_equal_and_a_flipped_bit_is_found(launch, capsys):
    whole = recorded(launch)
    assert set(whole.steps) == set(range(21)) and whole.world_sizes == [3]
    broken = recorded(launch, "--inject=kill:rank=1,step=7", "--inject=raise:rank=0,step=13")
    flipped = recorded(launch, arguments=("--flip-at", "16"))
    for name in ("model.4.bias", "model.1.running_mean", "optimizer (all but tensors)"):
        assert name in whole.steps[16].values, list(whole.steps[16].values)
    found = compare(whole, broken)
    assert found.parting is None and len(found.steps) == 21 and broken.changed == {}
    assert main(["verify", whole.path, broken.path]) == 0
    parting = compare(broken, flipped).parting
    assert (parting.step, parting.names) == (17, ["model.4.bias"])
    assert main(["verify", whole.path, flipped.path]) == 1
    assert "step 17: the runs part in model.4.bias\n" in capsys.readouterr().out


def test_a_rank_that_is_not_as_the_others_is_found_in_one_run(launch):
    run = recorded(launch, arguments=("--flip-at", "16", "--flip-rank", "1"))
    split = split_of(run)
    assert (split.step, split.names) == (17, ["model.4.bias"])


@pytest.mark.slow
def test_without_the_option_nothing_is_recorded_and_with_it_nothing_else_changes(launch, capsys):
    run, other = launch(num_ranks=2).wait(), launch(EVERY, num_ranks=2).wait()
    assert (run.code, other.code) == (0, 0), run.text() + other.text()
    assert_same_state(other, run)
    assert main(["verify", str(run.out / "logs")]) == 2
    assert "no fingerprints were recorded" in capsys.readouterr().err
    assert not list(run.out.glob("logs/*/fingerprints"))


@pytest.mark.slow
def test_with_exact_worlds_of_other_sizes_are_equal_at_each_step(launch, capsys):
    arguments = ("--steps", "24")
    injections = ("--inject=kill:rank=1,step=5", "--inject=kill:rank=0,step=15", "--replace=no")
    shrunk = recorded(launch, *injections, script=EXACT_SCRIPT, arguments=arguments, num_ranks=4)
    other = recorded(launch, script=EXACT_SCRIPT, arguments=arguments, num_ranks=1)
    assert (shrunk.world_sizes, other.world_sizes) == ([4, 3, 2], [1])
    assert main(["verify", shrunk.path, other.path]) == 0
    assert "compared: 25 steps" in capsys.readouterr().out
    assert shrunk.changed == {}
