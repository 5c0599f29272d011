"""Which step is left after a stop, and after the death of the zygote.

Equal bits at the end would hide a loss, so these tests compare the steps.
"""

import os
from pathlib import Path

import pytest

from tests.jobs.recovery.harness import Launch, Run, assert_few_steps_repeated, assert_same_state

pytestmark = pytest.mark.cpu_only
SCRIPT = Path(__file__).with_name("zero_script.py")
FAILING_IMPORTS = """
import os, pathlib, sys
if "run_again" in str(sys.orig_argv):
    for path in pathlib.Path(__file__).parent.glob("failure-*"):
        path.unlink()
        os._exit(1)
"""


@pytest.fixture
def start(launch, tmp_path):
    """Return a function that starts the script with the checkpoint directory of this test."""

    def start(arguments: str, *options: str, env: dict[str, str] | None = None) -> Launch:
        disk = f"--checkpoint-dir={tmp_path / 'disk'}", "--checkpoint-every=1000"
        options = (*disk, "--memory-checkpoint-every=10", *options)
        job = launch(
            *options, script=SCRIPT, arguments=tuple(arguments.split()), num_ranks=2, env=env
        )
        (job.out / "agent").symlink_to(str(job.process.pid))
        return job

    return start


def step_on_disk(run: Run) -> int:
    return max(int(path.name.removeprefix("step-")) for path in run.out.parent.glob("disk/step-*"))


def assert_stops(start, place: str, step: int, expected: int) -> None:
    run = start(f"--stop={place} --step={step}", "--shutdown-timeout=3600", "--spares=0").wait()
    assert (run.code, step_on_disk(run)) == (75, expected), run.text()
    assert "lost, because" not in run.stderr and "will be repeated" not in run.stderr, run.text()


def test_no_shard_makes_a_step_before_which_another_one_pauses(start):
    assert_stops(start, "unheard", 4, expected=4)


def test_a_stop_by_the_script_waits_for_the_vote_of_each_shard(start):
    assert_stops(start, "script", 4, expected=5)


@pytest.mark.slow
def test_a_stop_at_each_place_of_a_step_loses_nothing(start, unbroken):
    assert_stops(start, "batch", 4, expected=4)
    assert_stops(start, "backward", 8, expected=8)
    assert_stops(start, "optimizer", 13, expected=14)
    assert_stops(start, "after-step", 18, expected=19)
    assert_stops(start, "section", 24, expected=24)
    assert_stops(start, "epoch", 30, expected=30)
    assert_same_state(start("").wait(), unbroken(script=SCRIPT, num_ranks=2))


@pytest.mark.slow
def test_a_stop_whose_time_runs_out_says_how_many_steps_it_loses(start):
    run = start("--stop=stuck --step=18", "--shutdown-timeout=12").wait()
    assert run.code == 74 and f"{18 - step_on_disk(run)} steps are lost" in run.stderr, run.text()


@pytest.mark.slow
def test_the_zygote_dies_in_a_step_and_in_the_last_write(start, unbroken, tmp_path):
    """The first three new zygotes meet an outage."""
    (site := tmp_path / "site").mkdir()
    (site / "sitecustomize.py").write_text(FAILING_IMPORTS)
    for number in range(3):
        (site / f"failure-{number}").touch()
    env = {"PYTHONPATH": os.pathsep.join(map(str, (site, SCRIPT.parents[4])))}
    job = start("--kill-parent=17 --stop=batch --step=25", "--shutdown-timeout=3600", env=env)
    run = job.wait()
    assert not list(site.glob("failure-*")), run.text()
    assert run.code == 75 and run.stderr.count("A new one") == 2, run.text()
    assert_few_steps_repeated(run, 17, at_most=10)
    assert step_on_disk(run) >= 25, run.text()
    job.assert_nothing_left()
    assert_same_state(start("").wait(), unbroken(script=SCRIPT, num_ranks=2))
