"""The newest features of Python are restored like the others."""

from pathlib import Path

from tests.jobs.recovery.harness import assert_same_state

SCRIPT = Path(__file__).with_name("new_python_script.py")


def test_a_kill_changes_nothing(launch, unbroken):
    run = launch("--inject=kill:rank=1,step=5", script=SCRIPT, num_ranks=2).wait()
    assert run.code == 0 and run.generations == 2 and not run.warnings, run.text()
    assert_same_state(run, unbroken(script=SCRIPT, num_ranks=2))
