"""A job with a directory writes checkpoints by time. A step of the script takes one minute."""

import os
import re
import signal
from pathlib import Path

import pytest

from resilient.core.state.disk.checkpoint_catalog import steps_in
from resilient_run.commands.tools import main
from tests.ext.storage.jobs.test_writer import writer_of
from tests.jobs.recovery.harness import assert_same_state, at_gate, open_gate

SCRIPT = Path(__file__).with_name("timed_script.py")
KILLS = " ".join(f"--inject=kill:rank={step % 2},step={step}" for step in (2, 3, 7, 12))
IN_EACH_STEP = " ".join(f"--inject=raise:rank=0,step={step}" for step in range(1, 7))
EVERY_FIVE = [5, 10, 15, 20, 22]


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("options", "arguments", "num_ranks", "expected"),
    [
        (f"--new-processes {KILLS}", "", 2, EVERY_FIVE),
        slow("", "", 1, EVERY_FIVE),
        slow("--memory-checkpoint-every=0", "", 4, [5, 10, 15, 20, 21, 22]),  # before the last step
        slow("--inject=kill:rank=0,step=20", "--write-s=60 --steps=70", 2, [5, 35, 65, 70]),
        slow("--inject=kill:rank=0,step=7", "--layout=fsdp", 2, EVERY_FIVE),
        slow("", "--layout=diloco", 2, EVERY_FIVE),
        slow("", "--slower-from=10", 2, [5, 10, 12, 14, 16, 18, 20, 22]),
        # No generation is long enough for a request, so a recovery finds that the time is over.
        slow(IN_EACH_STEP, "", 2, [6, 11, 16, 21, 22]),
        slow("--verify-every=4", "", 2, [4, 8, 12, 16, 20, 22]),
        slow("--verify-every=2 --checkpoint-every=10m", "", 2, [6, 12, 18, 22]),
        slow("--checkpoint-every=8min", "", 2, [8, 16, 22]),
        slow("--checkpoint-keep-every=7", "", 2, [5, 7, 12, 14, 19, 21, 22]),
        slow("--checkpoint-every=0", "", 2, [22]),
    ],
)
def test_the_steps_that_are_written(launch, tmp_path, options, arguments, num_ranks, expected):
    directory = tmp_path / "checkpoints"
    options = f"--checkpoint-dir={directory}", "--checkpoint-keep=100", *options.split()
    run = launch(*options, script=SCRIPT, arguments=arguments.split(), num_ranks=num_ranks).wait()
    assert run.code == 0 and not run.missed, run.text()
    assert sorted(steps_in(directory)) == expected, run.text()
    assert "progress is lost" not in (run.out / "err.txt").read_text()


@pytest.mark.parametrize("every", ["1", slow("1ms")])
def test_a_slow_write_displaces_no_step_that_is_kept(launch, unbroken, tmp_path, every):
    """The writer is stopped with an earlier checkpoint when the ranks come to step 15."""
    directory = tmp_path / "checkpoints"
    options = (
        f"--checkpoint-dir={directory}",
        f"--checkpoint-every={every}",
        "--checkpoint-keep-every=15",
    )
    job = at_gate(launch, *options, num_ranks=2)
    os.kill(writer := writer_of(job), signal.SIGSTOP)
    (job.out / "go").touch()
    job.wait_until(lambda: set(job.process.ask_status()["steps"].values()) == {15}, "step 15")
    os.kill(writer, signal.SIGCONT)
    run = job.wait()
    assert run.code == 0 and {15, 20} <= set(steps_in(directory)), run.text()
    assert_same_state(run, unbroken(num_ranks=2))


@pytest.mark.slow
def test_a_short_job_writes_only_its_last_step(launch, tmp_path):
    directory = tmp_path / "checkpoints"
    run = launch(f"--checkpoint-dir={directory}", "--checkpoint-keep=100", num_ranks=2).wait()
    assert run.code == 0 and steps_in(directory) == [20], run.text()


@pytest.mark.slow
def test_the_status_has_the_interval_and_the_time_of_the_writer(launch, tmp_path, capsys):
    options = f"--checkpoint-dir={tmp_path / 'checkpoints'}", "--checkpoint-keep-every=8"
    job = at_gate(launch, *options, num_ranks=2)

    def is_told() -> bool:
        main(["status", str(job.out / "logs")])
        return bool(re.search(r"on disk every \S+m: .*took", capsys.readouterr().out))

    job.wait_until(is_told, "the interval")
    assert open_gate(job).code == 0


@pytest.mark.slow
def test_a_job_without_a_directory_says_once_that_a_stop_saves_nothing(launch):
    job = at_gate(launch, "--inject=kill:rank=0,step=3", num_ranks=2)
    said = job.out / "err.txt"
    job.wait_until(lambda: "progress is lost" in said.read_text(), "the warning")
    assert open_gate(job).code == 0 and said.read_text().count("progress is lost") == 1
