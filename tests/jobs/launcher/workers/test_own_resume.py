"""An unmodified script continues from its own checkpoints after a kill or a hang."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

from tests.jobs.launcher.harness import Launcher, Run
from tests.support.forms import slow

SCRIPT = Path(__file__).with_name("own_resume_script.py")
RESUME = "--restart-args", "--resume={newest:*.pt}"


def train(launch: Launcher, *arguments: object, code: int = 0) -> Run:
    run = launch("--nproc-per-node", 2, *arguments)
    assert run.wait(timeout_s=110) == code, run.stderr
    return run


def beginnings(run: Run) -> list[int]:
    found = [re.findall(rf"rank {rank} begins at (\d+)", run.stdout) for rank in range(2)]
    assert found[0] == found[1]
    return list(map(int, found[0]))


def weights(run: Run) -> str:
    (line,) = re.findall("^weights .*", run.stdout, re.M)
    return line


@pytest.mark.parametrize(
    "how", [(), slow(("--start-method=spawn",)), slow(("--no-python", sys.executable))]
)
def test_each_restart_takes_the_newest_complete_file(launch: Launcher, how) -> None:
    expected = weights(train(launch, SCRIPT, "--file=unbroken"))
    run = train(launch, *RESUME, *how, SCRIPT, "--faults", "kill:2", "cut:10", "kill:17")
    assert beginnings(run) == [0, 0, 5, 15]
    assert weights(run) == expected
    assert "the script continues from step-5.pt; step-10.pt is incomplete" in run.stderr


@pytest.mark.slow
def test_a_new_start_continues_unless_the_only_file_is_incomplete(launch: Launcher) -> None:
    command = *RESUME, "--max-restarts=0", SCRIPT, "--file=last.pt", "--faults"
    assert beginnings(train(launch, *command, "kill:7", code=128 + 9)) == [0]
    assert beginnings(train(launch, *command, "cut:10", code=128 + 9)) == [5]
    run = train(launch, *command, code=1)
    assert "last.pt is incomplete" in run.stderr and beginnings(run) == []


@pytest.mark.slow
def test_arguments_without_a_pattern_are_only_for_restarts(launch: Launcher) -> None:
    run = train(launch, "--restart-args", "--resume step-5.pt", SCRIPT, "--faults", "kill:12")
    assert beginnings(run) == [0, 5]


@pytest.mark.slow
def test_a_frozen_rank_is_found_without_an_option(launch: Launcher) -> None:
    run = train(launch, *RESUME, SCRIPT, "--faults", "stop:12")
    assert beginnings(run) == [0, 10]
    assert "killing rank 1: stopped" in run.stderr and "warning" not in run.stderr, run.stderr


@pytest.mark.slow
def test_long_work_of_one_rank_is_no_hang(launch: Launcher) -> None:
    assert beginnings(train(launch, *RESUME, SCRIPT, "--faults", "work:12")) == [0]


@pytest.mark.slow
def test_a_train_function_refuses_the_option(launch: Launcher) -> None:
    launch.script("import resilient\nresilient.train(lambda job: None)()\n")
    run = train(launch, *RESUME, "script.py", code=2)
    assert run.stderr.count("--restart-args is only for scripts without") == 1
