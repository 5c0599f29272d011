"""`resilient adapt` gives a program the signals and the exit codes of `resilient-run`.

The program here is as rude as the real ones. It dies at SIGTERM, kills its child after Ctrl-C, and
turns each exit code into a traceback. Its script has a train function, so it needs no framework.
"""

import os
import signal
import sys

import pytest
from torch.distributed.run import get_args_parser

from resilient_run.commands.adapt.stand_in import arguments_for
from resilient_run.commands.tools import main
from tests.jobs.launcher.harness import Launcher, Run, descendants_of
from tests.support.step_gate import LINK
from tests.support.waiting import wait_until
from tests.support.warm import ROOT

PROGRAM = """
import os, subprocess, sys

for arguments in sys.argv[1:]:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc_per_node", "2"]
    env = os.environ | {"SETTING": "of the program"}
    subprocess.run([*torchrun, "train.py", *arguments.split()], check=True, env=env)
    print("merged", flush=True)
"""
SCRIPT = """
import os, sys
from pathlib import Path
import torch
import resilient
from tests.support.step_gate import wait_for_step

@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    job.protect(model=model, optimizer=optimizer)
    assert "startup" not in os.environ["PYTHONPATH"]
    for step in range(job.step, int(sys.argv[1])):
        print(f"{job.rank}: step {step} of {sys.argv[1]} {os.environ['SETTING']}\\n", end="")
        wait_for_step(Path(), step, job)
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        job.commit()

main()
sys.exit(int(sys.argv[2]) if sys.argv[2:] else 0)
"""


def start(launcher: Launcher, options: str, *jobs: str) -> Run:
    launcher.script(SCRIPT, "train.py")
    command = [sys.executable, launcher.script(PROGRAM, "program.py"), *jobs]
    return launcher.adapt(["--spares=0", *options.split()], command)


def at_step_3(launcher: Launcher, *jobs: str) -> Run:
    (launcher.base / LINK).symlink_to("3")
    run = start(launcher, "--checkpoint-dir=state", *jobs)
    run.wait_line(": step 3 of", 2)
    return run


def assert_stops(launcher: Launcher, run: Run) -> None:
    """Let the ranks end their step, and check that nothing follows it."""
    wait_until(lambda: run.events("DrainRequested"), "the stop begins", lambda: run.stderr)
    (launcher.base / "next").symlink_to("5")
    (launcher.base / "next").replace(launcher.base / LINK)
    assert run.wait() == 75, run.stderr
    assert list(launcher.base.glob("state/step-*")) and "twice" not in run.stderr, run.stderr
    assert "merged" not in run.stdout and "CalledProcessError" not in run.stderr


def test_a_stop_saves_the_step_and_ends_the_program(launcher):
    run = at_step_3(launcher, "9")
    assert "step 0 of 9 of the program" in run.stdout
    run.signal(signal.SIGTERM)
    assert_stops(launcher, run)


@pytest.mark.slow
@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGINT], ids=["scheduler", "terminal"])
def test_a_signal_to_all_processes_is_one_stop(launcher, signum):
    run = at_step_3(launcher, "9")
    if signum == signal.SIGINT:
        os.killpg(run.pid, signum)
    else:
        for pid in (run.pid, *descendants_of(run.pid)):
            os.kill(pid, signum)
    assert_stops(launcher, run)


@pytest.mark.slow
def test_a_program_that_kills_its_torchrun_stops_the_job(launcher):
    run = at_step_3(launcher, "9")
    program, stand_in, *_ = descendants_of(run.pid)
    for pid in (program, stand_in):
        os.kill(pid, signal.SIGKILL)
    assert_stops(launcher, run)


@pytest.mark.slow
def test_each_job_of_a_program_has_its_own_checkpoints_and_is_trained_once(launcher):
    (launcher.base / LINK).symlink_to("3")
    first = start(launcher, "--checkpoint-dir=state --inject=kill:rank=1,step=1", "2", "6", "1 7")
    first.wait_line(": step 3 of 6", 2)
    first.signal(signal.SIGTERM)
    wait_until(lambda: "ranks to pause" in first.stderr, "the stop begins", lambda: first.stderr)
    (launcher.base / LINK).unlink()
    assert first.wait() == 75 and first.stdout.count("merged") == 1, first.stderr
    second = start(launcher, "--checkpoint-dir=state", "2", "6", "1 7")
    assert second.wait() == 7 and second.stdout.count("merged") == 2, second.stderr
    steps = {line.split(" of the")[0] for line in second.stdout.splitlines() if line[:2] == "0:"}
    assert steps <= {"0: step 3 of 6", "0: step 4 of 6", "0: step 5 of 6", "0: step 0 of 1"}
    assert {its.name for its in launcher.base.glob("state/job-*")} == {"job-2", "job-3"}
    assert "CalledProcessError" not in second.stderr
    for options, jobs, line in (
        ("", ["6"], "it was job 2"),
        ("--roll-back=1", ["2"], "has finished"),
    ):
        wrong = start(launcher, f"--checkpoint-dir=state {options}", *jobs)
        assert wrong.wait() == 2 and line in wrong.stderr and not wrong.stdout, wrong.stderr


def in_shell(launcher: Launcher, commands: str) -> Run:
    """Run a shell script in which $TRAIN starts a job."""
    launcher.script(SCRIPT, "train.py")
    train = f"{sys.executable} -m torch.distributed.run --nproc-per-node=1 train.py"
    return launcher.adapt(["--spares=0"], ["bash", "-c", commands], {"TRAIN": train, "SETTING": ""})


@pytest.mark.slow
def test_a_shell_that_outlives_sigterm_does_not_go_on_after_a_failed_job(launcher):
    run = in_shell(launcher, "trap 'echo cleaned' TERM; $TRAIN 1 79; echo merged; $TRAIN 2")
    assert run.wait() == 79 and "merged" not in run.stdout, run.stdout + run.stderr


@pytest.mark.slow
def test_a_job_in_the_background_is_awaited(launcher):
    run = in_shell(launcher, "$TRAIN 2 &")
    assert run.wait() == 0 and "step 1 of 2" in run.stdout and run.journal, run.stderr


@pytest.mark.slow
def test_a_program_that_replaces_the_path_of_python_is_told_while_it_trains(launcher):
    (launcher.base / LINK).symlink_to("1")
    run = in_shell(launcher, f"PYTHONPATH={ROOT} $TRAIN 2")
    wait_until(lambda: "runs plain torchrun" in run.stderr, "the line", lambda: run.stderr)
    (launcher.base / LINK).unlink()
    assert run.wait() == 0, run.stderr


@pytest.mark.slow
def test_a_wrong_option_gets_one_line(launcher):
    run = start(launcher, "--sparse=1", "2")
    assert run.wait() == 2 and len(run.stderr.splitlines()) == 1, run.stderr


@pytest.mark.slow
def test_a_program_that_trains_without_torchrun_says_so_and_keeps_its_startup_file(launcher):
    launcher.script("print('customized')", "sitecustomize.py")
    code = "import torch; o = torch.optim.SGD([torch.ones(1)]); o.step(); o.step(); print('done')"
    run = launcher.adapt([], [sys.executable, "-c", code], {"PYTHONPATH": str(launcher.base)})
    assert run.wait() == 0 and run.stdout.split() == ["customized", "done"], run.stderr
    assert run.stderr.count("trains without torchrun") == run.stderr.count("had no effect") == 1


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("adapt trl sft", "put -- before the command"),
        ("adapt --", "put -- before the command"),
        ("adapt -- no-such-program", "no-such-program cannot be run"),
    ],
)
def test_a_wrong_command_gets_one_line(capsys, words, message):
    assert main(words.split()) == 2
    (line,) = filter(None, capsys.readouterr().err.splitlines())
    assert message in line


@pytest.mark.parametrize(
    ("given", "options", "expected"),
    [
        ("--nnodes 1 --node_rank 0 --master_port 5 a.py -m", "", "--master-port=5 --adapt a.py -m"),
        ("--nnodes 2 --node_rank 1 -m a", "-t 3", "--nnodes=2 --node-rank=1 -t 3 --adapt -m a"),
        ("--standalone --tee 1 a", "--rdzv_endpoint=n", "--tee=1 --rdzv_endpoint=n --adapt a"),
        ("--duplicate-stdout-filters a,b a.py", "", "--duplicate-stdout-filters=a,b --adapt a.py"),
    ],
)  # fmt: skip
def test_the_options_of_the_user_follow_those_of_the_program(given, options, expected):
    args = get_args_parser().parse_args(given.split())
    assert arguments_for(args, options.split()) == ["resilient_run", *expected.split()]
