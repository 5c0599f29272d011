"""`resilient check` accepts right scripts, and names the first difference of wrong ones."""

import os
import sys
from pathlib import Path

import pytest

from tests.jobs.recovery.commands.checking import check_fixture  # noqa: F401
from tests.support import commands
from tests.support.forms import nightly, slow
from tests.support.warm import ROOT

SCRIPT = Path(__file__).with_name("check_script.py")
SHORT = "--steps=12"  # the kills come at the steps 4 and 9, the stop at 7, and the loss at 6
TWO = "--nproc-per-node=2"
KILLS_OF_TWO, STOP = ("rank 0", "rank 1"), "stopped, and"
BOTH_FORMS = pytest.mark.parametrize("has_all_runs", [slow(False), nightly(True)])
"""A whole check has up to ten runs. The short form makes only those that a case is about."""


def test_only_the_run_on_fewer_ranks_refutes_a_rate_from_the_world_size(check):
    code, rows, text = check(TWO, "--steps=18", SCRIPT, "scales")
    assert code == 1, text
    others = "a second", "plain torch", *KILLS_OF_TWO, STOP
    assert {rows[run] for run in others} == {"bitwise identical"}, text
    assert rows["one rank"].startswith("DIFFERS at step 9: optimizer.param_groups.0.lr is 0.0079")
    assert "job.first_world_size" in text
    not_run = text.partition("not safe yet")[2].partition("not run:")[2]
    assert "after step 17 (--steps)" in not_run and "--fixed-size" not in not_run, text


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_real_command_leaves_nothing_behind(tmp_path):
    work, temporary = tmp_path / "work", tmp_path / "tmp"
    work.mkdir(), temporary.mkdir()
    environment = os.environ | {
        "PYTHONPATH": f"{ROOT}:{ROOT / 'launcher'}",
        "TMPDIR": str(temporary),
        "TORCHINDUCTOR_CACHE_DIR": str(tmp_path / "cache"),
        "PET_CHECKPOINT_DIR": str(work / "checkpoints"),
    }
    command = [sys.executable, "-m", "resilient_run.commands.tools", "check", TWO, SCRIPT]
    done = commands.run(command, env=environment, cwd=work, capture_output=True, text=True)
    assert done.returncode == 0 and "All runs match" in done.stdout, done.stdout + done.stderr
    assert done.stdout.count("bitwise identical") == 5 and "equal within rounding" in done.stdout
    assert not list(work.iterdir()) and not list(temporary.iterdir())


@BOTH_FORMS
@pytest.mark.parametrize(
    ("habits", "results"),
    [
        ("timer nested", {"a second": "bitwise", "one rank": "equal within rounding"}),
        ("bfloat16", {"one rank": "equal within rounding"}),
        ("fsdp timer", {"a second": "bitwise", "rank 0": "bitwise", "one rank": "equal within"}),
        ("shuffles dropout batch-norm", {"one rank": "equal within rounding"}),
        ("mean-of-all-ranks", {"one rank": "does not apply, because the job keeps its size"}),
        ("sampler", {"plain torch": ("bitwise identical", "equal within rounding")}),
        ("augments workers", {"plain torch": "bitwise identical", "one rank": "equal rates"}),
        ("own-noise", {"rank 0": "bitwise identical", "one rank": "equal rates"}),
        ("exact", {"plain torch": "does not apply to exact=True", "one rank": "bitwise identical"}),
        ("no-seed", {"a second": "does not repeat itself", "rank 0": "bitwise identical"}),
        ("entropy", {"twice with": "does not repeat", "rank 0": "equal within the noise"}),
    ],
)
def test_honest_differences_are_accepted(check, habits, results, has_all_runs):
    only = None if has_all_runs else (*results, "rank 0")
    code, rows, text = check(SHORT, SCRIPT, *habits.split(), only=only)
    assert code == 0, text
    assert all(rows[run].startswith(result) for run, result in results.items()), text


@BOTH_FORMS
@pytest.mark.parametrize(
    ("habits", "run", "result", "advice"),
    [
        ("unprotected-counter", "rank 0", "at step 4: optimizer.param_groups.0.lr", "State"),
        ("unprotected-counter entropy", "rank 2", "at step 9: optimizer.param", "State"),
        ("forgets", "rank 0", "at step 4: saver._count is 0 instead of 4", "load_state_dict()"),
        ("no-buffer", "rank 0", "at step 4: model.3.large", "register_buffer()"),
        ("average protected", "one rank", "stats.average", "job.first_world_size"),
        ("resumes", STOP, "at step 7: optimizer.param_groups.0.lr", "resuming"),
        ("launcher", "plain torch", "at step 3: the gradient of model.", "bug in resilient"),
        ("mean-of-all-ranks says-batch", "one rank", "at step 6: the gradient of", "be a mean"),
        ("mean-of-all-ranks says-batch dropout batch-norm", "one rank", "at step 6", "be a mean"),
        ("own-batches", "one rank", "at step 6: the samples, and", "Let job.loader()"),
        ("own-batches random-batches", "one rank", "10 samples instead of 15", "job.loader()"),
        ("negatives", "one rank", "FAILS", "--fixed-size"),
    ],
)
def test_wrong_scripts_are_found(check, habits, run, result, advice, has_all_runs):
    """What differs only on fewer ranks must have the right bits after a kill."""
    kills = ("rank 0", "rank 2")[: 1 + has_all_runs] if run == "one rank" else ()
    only = None if has_all_runs else (run, *kills, *["twice with"] * ("entropy" in habits))
    code, rows, text = check(SHORT, SCRIPT, *habits.split(), only=only)
    assert code == 1 and result in rows[run] and advice in text, text
    assert all(rows[kill] == "bitwise identical" for kill in kills), text


@pytest.mark.slow
def test_a_script_that_the_job_refuses_fails_the_check(check):
    code, _, text = check(TWO, "--steps=4", SCRIPT, "refused")
    assert code != 0 and '"count" at' in text, text


@pytest.mark.slow
def test_the_table_of_paths(check):
    code, _, text = check(TWO, "--steps=4", "--paths", SCRIPT, "no-buffer")
    assert "after 4 steps" in text, text
    assert code == 0 and "model.*.seen copied" in text, text
    assert "model.*.large copied" in text, text
    assert "model.parameters() by reference" in text and "saver copied" in text


@pytest.mark.slow
def test_a_job_of_fixed_size_may_use_the_world_size(check):
    only = "a second", "plain torch", *KILLS_OF_TWO, "one rank"  # all but the stop
    code, rows, text = check(TWO, "--fixed-size", SCRIPT, "scales", "ends", only=only)
    assert code == 0 and "one rank" not in rows, text
    not_run = text.partition("All runs match")[2].partition("not run:")[2]
    assert "fewer ranks (--fixed-size)" in not_run and "--steps" not in not_run, text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "message"),
    [("raise KeyError('no data')", "KeyError: 'no data'"), ("pass", "made 0")],
)
def test_a_script_that_does_not_train_is_a_mistake(check, tmp_path, source, message):
    (tmp_path / "script.py").write_text(source)
    code, _, text = check(TWO, tmp_path / "script.py")
    assert code == 2 and message in text, text
