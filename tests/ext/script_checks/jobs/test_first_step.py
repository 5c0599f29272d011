"""Each recovery compares its first step with the original, and goes on only if nothing is lost."""

import shutil
import signal
from pathlib import Path

import pytest

from resilient.core.protocol.storage import next_step_name
from resilient.core.state.disk.checkpoint_catalog import steps_in
from tests.jobs.launcher.harness import Launcher
from tests.jobs.recovery.harness import Launch, Run
from tests.support.forms import slow

SCRIPT = Path(__file__).with_name("first_step_script.py")
KILL = "--memory-checkpoint-every=4 --inject=kill:rank=1,step=14"
LOST = "a recovery does not restore"


def start(launcher: Launcher, options: str, arguments: str, size: int = 2, **env: str) -> Launch:
    words = tuple(arguments.split())
    return Launch(
        launcher, *options.split(), script=SCRIPT, arguments=words, num_ranks=size, env=env
    )


def resumed_steps(run: Run) -> list[int]:
    return [plan.resume_point.step for plan in run.plans()]


def assert_refused(run: Run, *words: str) -> None:
    assert run.code == 2 and not run.warnings and "Traceback" not in run.stderr, run.text()
    assert all(word in run.stderr for word in (*words, "job.mark_handled")), run.text()


def files_of(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.glob("step-*/**/*") if path.is_file()}


@pytest.mark.any_device
@pytest.mark.parametrize("layout", ["", slow("--fsdp"), slow("--compile")])
def test_a_lost_value_ends_each_start_until_it_is_handled(launcher, tmp_path, layout):
    options, arguments = f"--checkpoint-dir={tmp_path / 'saved'}", f"--lost {layout}"
    run = start(launcher, f"{options} {KILL}", arguments).wait()
    assert_refused(run, LOST, "the loss of rank")
    _, step, *others = resumed_steps(run)
    assert others == [step, step], "the survivor has kept its generator in the first repetition"
    assert steps_in(tmp_path / "saved") == [step]
    good = files_of(tmp_path / "saved")

    assert_refused(again := start(launcher, options, arguments).wait(), LOST)
    assert resumed_steps(again) == [step, step] and files_of(tmp_path / "saved") == good

    options += " --inject=kill:rank=0,step=22"
    run = start(launcher, options, arguments, HANDLED="repeated steps").wait()
    assert run.code == 0 and len(run.warnings) == 1 and LOST in run.warnings[0], run.text()


@pytest.mark.any_device
def test_noise_in_the_backward_pass_costs_nothing(launcher):
    run = start(launcher, KILL, "").wait()
    assert run.code == 0 and len(run.plans()) == 2 and not run.warnings, run.text()


@pytest.mark.slow
def test_a_noisy_forward_pass_proves_nothing_and_is_tried_only_once(launcher):
    run = start(launcher, f"{KILL} --inject=kill:rank=0,step=22", "--noisy").wait()
    assert run.code == 0 and not run.missed and not run.warnings, run.text()
    _, step, *others, last = resumed_steps(run)
    assert others == [step, step] and last > step


@pytest.mark.slow
def test_the_original_reaches_a_node_that_has_only_the_copies(launcher, tmp_path):
    saved, copies = tmp_path / "saved", tmp_path / "copies"
    options = f"--checkpoint-dir={saved} --checkpoint-every=8 --checkpoint-copy-to=file://{copies}"
    job = start(launcher, f"{options} --inject=hang-in-python:rank=0,step=10", "--lost")
    job.wait_until((copies / next_step_name(8)).exists, "the original is copied")
    job.signal(signal.SIGKILL)
    job.wait()
    job.assert_nothing_left()
    shutil.rmtree(saved)
    assert_refused(start(launcher, options, "--lost").wait(), LOST)

    other = start(launcher, options, "--lost --stop=99").wait()
    assert other.code == 0 and len(other.plans()) == 1, "other arguments prove nothing"


@pytest.mark.parametrize(
    ("rate", "last"), [("array", 0.0208), slow("lambda", 0.02), slow("epoch", 0.02)]
)
def test_a_rate_from_the_world_size_keeps_the_size(launcher, rate, last):
    run = start(launcher, f"{KILL} --replace=no", f"--rate={rate}").wait()
    assert run.code == 0 and f"rate {last:.4f}" in run.stdout, run.text()
    assert run.world_size == 2 and "job.first_world_size" in run.stderr, run.text()


@pytest.mark.slow
@pytest.mark.parametrize("rate", ["array", "lambda", "cured"])
def test_a_stop_leaves_no_original_but_the_rate_is_compared(launcher, tmp_path, rate):
    options, arguments = f"--checkpoint-dir={tmp_path / 'saved'}", f"--rate={rate} --stop=11"
    assert start(launcher, options, arguments).wait().code == 75
    good = files_of(tmp_path / "saved")
    run = start(launcher, options, arguments, size=1).wait()
    if rate != "cured":
        assert_refused(run, "job.first_world_size", "from 2 to 1")
        assert files_of(tmp_path / "saved") == good
        run = start(launcher, options, arguments, size=1, HANDLED="optimizer").wait()
    assert run.code == 0 and len(run.plans()) == 1, run.text()
