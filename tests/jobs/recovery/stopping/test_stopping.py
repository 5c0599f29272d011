"""A script takes part in a stop, and the next start continues where it has stopped."""

import os
import signal
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.jobs.recovery.harness import Launch, assert_same_state, open_gate
from tests.support.forms import slow

SCRIPT = Path(__file__).with_name("stopping_script.py")
NOTICE = "15 s to return"
STEPS_TO_VOTE = 16
"""A wish for a stop takes at most so many further steps to reach all ranks."""


@pytest.fixture
def start(launch, tmp_path):
    """Return a function that starts the script with the checkpoint directory of this test."""

    def start(*arguments: str) -> Launch:
        option = f"--checkpoint-dir={tmp_path / 'checkpoints'}"
        return launch(option, script=SCRIPT, arguments=arguments, num_ranks=2)

    return start


def at_gate(job: Launch) -> Launch:
    job.wait_until(lambda: len(list(job.out.glob("waits-*"))) == 2, "both ranks wait")
    return job


def signal_descendants(job: Launch, signum: int) -> None:
    for process in psutil.Process(job.process.pid).children(recursive=True):
        with suppress(psutil.NoSuchProcess):  # the helper of a health check ends by itself
            process.send_signal(signum)


def assert_continues(start, unbroken, first_step: int, num_further: int = 0) -> None:
    second = start().wait()
    assert second.code == 0, second.text()
    assert 0 <= second.plans()[0].resume_point.step - first_step <= num_further, second.text()
    assert_same_state(second, unbroken(script=SCRIPT, num_ranks=2))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "to_all"),
    [("asks", True), ("asks", False), ("handles", False), ("handles", True)],
)
def test_the_script_saves_its_files_after_sigterm(start, unbroken, how, to_all):
    """Slurm may send the signal to every process."""
    job = at_gate(start(f"--how={how}", "--gate"))
    if to_all:
        signal_descendants(job, signal.SIGTERM)
    job.signal(signal.SIGTERM)
    job.wait_until(lambda: NOTICE in job.output(), "the agent has told the script")
    run = open_gate(job)
    assert run.code == 75 and (run.out / "saved").exists(), run.text()
    assert_continues(start, unbroken, 6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "code"),
    [
        ("handles and exits", 99),
        ("exits in the handler with 0", 75),
        ("exits in the handler with 9", 9),
        ("exits in the handler after a clean-up with 0", 75),
    ],
)
def test_the_script_calls_exit_after_sigterm(start, unbroken, how, code):
    """All exits come between the optimizer step and the next batch."""
    job = at_gate(start(f"--how={how}", "--gate"))
    job.signal(signal.SIGTERM)
    job.wait_until(lambda: NOTICE in job.output(), "the agent has told the script")
    run = open_gate(job)
    assert run.code == code, run.text()
    if "in the handler" in how:
        assert_continues(start, unbroken, 6, STEPS_TO_VOTE)


@pytest.mark.parametrize("how", ["", slow("exits in the handler")])
def test_sigterm_to_one_process_is_its_death(start, unbroken, how):
    """The spare gets it, and then a rank. The handler of the script would end the job with 9."""
    job = at_gate(start(f"--how={how and how + ' with 9'}", "--hold"))
    job.wait_until(lambda: len(job.process.events("WorkerReady")) == 3, "the spare is ready")
    ranks = job.process.pids()
    siblings = psutil.Process(ranks[0]).parent().children()
    (spare,) = (one.pid for one in siblings if "spare" in " ".join(one.cmdline()))
    for count, pid in enumerate((spare, ranks[1]), 1):
        os.kill(pid, signal.SIGTERM)
        job.wait_until(lambda: len(job.process.events("WorkerExited")) == count, "it has ended")  # noqa: B023
    run = open_gate(job)
    assert (run.code, run.generations) == (0, 2), run.text()
    assert [event["status"] for event in run.events("WorkerExited")[:2]] == [-signal.SIGTERM] * 2
    assert_same_state(run, unbroken(script=SCRIPT, num_ranks=2))


@pytest.mark.parametrize(
    ("how", "mark", "step"),
    [
        ("keeps its loader", "went-on", 12),
        slow("keeps its loader with a fork server", "went-on", 12),
        slow("has a plain loader", "went-on", 12),
        slow("has a child", "raised", 5),
    ],
)
def test_sigterm_to_all_processes_is_a_stop_without_an_error(start, how, mark, step):
    """The ranks hear of the stop late. Their data workers serve them until their checkpoint,
    whereas another child dies."""
    job = at_gate(start(f"--how={how}", "--hold"))
    job.signal(signal.SIGSTOP)
    signal_descendants(job, signal.SIGTERM)
    job.signal(signal.SIGTERM)
    (job.out / "go").touch()
    job.wait_until(lambda: len(list(job.out.glob(f"{mark}-*"))) == 2, f"the ranks: {mark}")
    job.signal(signal.SIGCONT)
    run = job.wait()
    assert run.code == 75 and "Traceback" not in run.text(), run.text()
    assert not [one for one in run.events("WorkerFailed") if not one["in_collective"]], run.text()
    (saved,) = job.out.parent.glob("checkpoints/step-*")
    assert step <= int(saved.name.removeprefix("step-")) <= step + STEPS_TO_VOTE, run.text()


@pytest.mark.slow
def test_one_rank_stops_the_job(start, unbroken):
    run = start("--how=stops").wait()
    assert run.code == 75 and "called job.stop()" in run.stderr, run.text()
    assert_continues(start, unbroken, 6, STEPS_TO_VOTE)


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["stops", "returns"])
@pytest.mark.parametrize("place", ["in the last batch", "after the batches"])
def test_the_code_after_the_batches_runs_once(start, unbroken, verb, place):
    run = start(f"--how={verb} {place}").wait()
    assert run.code == 75, run.text()
    assert_continues(start, unbroken, 20)


def test_a_stop_without_a_checkpoint_directory_says_that_it_has_saved_nothing(launch):
    run = launch(script=SCRIPT, arguments=("--how=stops",), num_ranks=2).wait()
    assert run.code == 75, run.text()
    assert run.stderr.splitlines()[-2].startswith("no step was saved"), run.text()


@pytest.mark.slow
def test_spares_survive_a_signal_that_only_the_train_function_handles(start, unbroken):
    job = at_gate(start("--how=handles", "--gate"))

    def num_ready() -> int:
        return sum(line.get("event", {}).get("type") == "WorkerReady" for line in job.journal())

    job.wait_until(lambda: num_ready() == 3, "the spare is ready")
    signal_descendants(job, signal.SIGUSR1)
    run = open_gate(job)
    assert run.code == 0 and (run.out / "saved").exists(), run.text()
    assert -signal.SIGUSR1 not in [event["status"] for event in run.events("WorkerExited")]
    assert_continues(start, unbroken, 6)
