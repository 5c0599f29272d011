"""A recovery that may have lost a value repeats steps, and goes on only if they are equal."""

import re
import shutil
import signal
from pathlib import Path

import pytest
import torch

from resilient.core.state.disk.checkpoint_catalog import steps_in
from tests.ext.script_checks.jobs import late_effects_script
from tests.ext.script_checks.jobs.evidence_script import ADVICE, plain_result
from tests.jobs.launcher.harness import Launcher
from tests.jobs.recovery.harness import Launch, Run, final_state, read_journal
from tests.jobs.recovery.nodes import Nodes
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).with_name("evidence_script.py")
KILL = "--memory-checkpoint-every=4 --inject=kill:rank=1,step=14"


def run_job(launcher: Launcher, options: str, arguments: str = "", **env: str) -> Run:
    words = tuple(arguments.split())
    job = Launch(launcher, *options.split(), script=SCRIPT, arguments=words, num_ranks=2, env=env)
    return job.wait()


def resumed_steps(run: Run) -> list[int]:
    return [plan.resume_point.step for plan in run.plans()]


def assert_right(run: Run, effect: str = "none") -> None:
    """Check that a job has the result of plain torch, and has not named the suspected value."""
    assert run.code == 0 and not run.missed and "helper.count" not in run.stderr, run.text()
    for rank in range(run.world_size):
        torch.testing.assert_close(final_state(run.out, rank), plain_result(effect), rtol=0, atol=0)


def assert_refused(run: Run, *words: str) -> None:
    assert run.code == 2 and not run.warnings and "Traceback" not in run.stderr, run.text()
    for word in "helper.count", "an iterator", ADVICE, "job.mark_handled", *words:
        assert word in run.stderr, run.text()


def files_of(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.glob("step-*/**/*") if path.is_file()}


def test_a_harmless_value_costs_only_repeated_steps_even_with_a_further_fault(launcher):
    run = run_job(launcher, f"{KILL} --inject=kill:rank=0,step=10,generation=2 --max-restarts=0")
    assert_right(run)
    assert resumed_steps(run) == [0, 12, 8, 8], run.text()
    assert "to find out" in run.stderr


def test_a_harmful_value_ends_each_start_until_it_is_handled(launcher, tmp_path):
    options = f"--checkpoint-dir={tmp_path / 'saved'}"
    run = run_job(launcher, f"{options} {KILL}", "--effect=weights")
    assert_refused(run, "the parameters", "checkpoint of step 12")
    assert resumed_steps(run) == [0, 12, 8, 8] and steps_in(tmp_path / "saved") == [12]
    good = files_of(tmp_path / "saved")

    again = run_job(launcher, options, "--effect=weights")
    assert_refused(again, "checkpoint of step 12")
    assert resumed_steps(again) == [12] and files_of(tmp_path / "saved") == good

    copied = shutil.copytree(tmp_path / "saved", tmp_path / "copied")
    corrected = run_job(launcher, f"--checkpoint-dir={copied}", "--effect=none")
    assert corrected.code == 0 and resumed_steps(corrected) == [12], corrected.text()
    assert re.search("arguments .*changed", corrected.warnings[0])

    handled = run_job(launcher, options, "--effect=weights", HANDLED="helper")
    assert handled.code == 0 and resumed_steps(handled) == [12], handled.text()
    assert not handled.warnings and not list((tmp_path / "saved").glob(".suspicions-*"))


@pytest.mark.slow
@pytest.mark.parametrize("arguments", ["--moment=restore --rank=1", "--fsdp --moment=restore"])
def test_a_clock_is_no_difference_and_does_not_hide_that_of_a_metric(launcher, arguments):
    run = run_job(launcher, f"{KILL} --inject=kill:rank=0,step=22", f"--clock {arguments}")
    assert_right(run)
    runs = [plan.resume_point.precautions.replayed_step for plan in run.plans()]
    *first, second = (step for step in runs if step is not None)
    assert first == [12, 12, 12] and second > 12, "the job remembers the clock"
    run = run_job(launcher, KILL, f"--clock --effect=metric {arguments}")
    assert_refused(run, "result for stats.total.")
    assert torch.load(run.out / "total.pt") == sum(range(11)), "a repeated step has replaced it"


@pytest.mark.slow
def test_equal_steps_do_not_clear_a_value_that_the_end_of_the_epoch_reads(launcher):
    script = Path(late_effects_script.__file__)
    run = Launch(launcher, *KILL.split(), script=script, num_ranks=2).wait()
    assert run.code == 2 and "collect LOSSES" in run.stderr, run.text()


@pytest.mark.slow
def test_a_verified_recovery_runs_the_code_after_the_commit_of_its_step(launcher):
    script = Path(late_effects_script.__file__)
    options = "--memory-checkpoint-every=4", "--inject=kill:rank=1,step=14,at=optimizer"
    run = Launch(launcher, *options, script=script, arguments=("--tail",), num_ranks=2).wait()
    assert run.code == 0 and not run.missed and not run.warnings, run.text()
    # The job usually restores step 12, but a busy machine may have left out this checkpoint.
    model, optimizer = late_effects_script.build("cpu")
    for step in range(1, 25):
        late_effects_script.make_step(model, optimizer)
        late_effects_script.shrink(model, step)
    for rank in range(2):
        torch.testing.assert_close(final_state(run.out, rank), model.state_dict(), rtol=0, atol=0)


@pytest.mark.slow
def test_steps_that_read_their_own_file_are_never_refused(launcher):
    run = run_job(launcher, KILL, "--effect=weights --reloads")
    assert run.code == 0 and "also write" in run.warnings[0], run.text()


@pytest.mark.slow
def test_a_suspicion_at_the_first_batch_still_counts_for_its_recovery(launcher):
    job = Launch(
        launcher,
        *KILL.split(),
        script=SCRIPT,
        arguments=("--effect=weights", "--moment=first batch", "--rank=1"),
        num_ranks=2,
    )
    assert_refused(run := job.wait())
    assert resumed_steps(run) == [0, 12, 12, 8, 8]


@pytest.mark.slow
def test_a_suspicion_outlasts_its_process(launcher):
    assert_refused(run_job(launcher, f"{KILL} --new-processes", "--effect=weights"))


@pytest.mark.slow
def test_a_value_that_the_survivors_keep_does_not_look_like_noise(launcher):
    assert_refused(run := run_job(launcher, KILL, "--effect=weights --outside"))
    assert resumed_steps(run) == [0, 12, 8, 8, 8]


@pytest.mark.slow
def test_the_next_start_knows_the_suspicions_of_a_job_that_was_killed(launcher, tmp_path):
    options = f"--checkpoint-dir={tmp_path / 'saved'} --checkpoint-every=8"
    words = "--effect=weights", "--moment=step", "--rank=1"
    stuck = "--inject=hang-in-python:rank=0,step=10"
    job = Launch(launcher, *options.split(), stuck, script=SCRIPT, arguments=words, num_ranks=2)

    def is_written() -> bool:
        saved = tmp_path / "saved"
        return steps_in(saved) == [8] and any(saved.glob(".suspicions-*.json"))

    job.wait_until(is_written, "the checkpoint and the suspicion are on disk")
    job.signal(signal.SIGKILL)
    job.wait()
    job.assert_nothing_left()
    assert_right(run := run_job(launcher, options, " ".join(words)), "weights")
    assert resumed_steps(run) == [8, 0]


@pytest.mark.slow
def test_a_young_job_begins_again_and_so_rebuilds_the_value(launcher):
    run = run_job(launcher, "--inject=kill:rank=1,step=1", "--effect=weights")
    assert_right(run, "weights")
    assert resumed_steps(run) == [0, 1, 0]


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["", "--fsdp"])
def test_the_next_start_settles_the_suspicions_of_a_stop(launcher, tmp_path, layout):
    for effect in "none", "weights":
        options = f"--checkpoint-dir={tmp_path / effect} --checkpoint-every=8"
        arguments = f"--effect={effect} --stop=11 --rank=1 {layout}"
        assert run_job(launcher, options, arguments).code == 75
        good = files_of(tmp_path / effect)
        run = run_job(launcher, options, arguments)
        if effect == "none":
            assert_right(run)
            assert resumed_steps(run) == [11, 8]
        else:
            assert_refused(run, "checkpoint of step 11")
            assert files_of(tmp_path / effect) == good


@pytest.mark.slow
def test_a_start_with_only_one_checkpoint_of_a_young_job_begins_again(launcher, tmp_path):
    options, arguments = f"--checkpoint-dir={tmp_path / 'saved'}", "--effect=weights --stop=11"
    assert run_job(launcher, options, arguments).code == 75
    assert_right(run := run_job(launcher, options, arguments), "weights")
    assert resumed_steps(run) == [11, 0]


@pytest.mark.slow
@pytest.mark.parametrize("has_disk", [False, True])
def test_steps_that_are_not_deterministic_get_one_warning(launcher, tmp_path, has_disk):
    options = f"--checkpoint-dir={tmp_path / 'saved'}" * has_disk
    run = run_job(launcher, f"{options} {KILL} --inject=kill:rank=1,step=22", "--effect=noise")
    assert run.code == 0 and not run.missed, run.text()
    (warning,) = run.warnings
    assert "not deterministic" in warning and "helper.count" in warning
    *first, second = resumed_steps(run)
    assert first == [0, 12, 8, 8, 8, *[12] * has_disk] and second > 12


@pytest.mark.slow
def test_another_number_of_ranks_allows_no_comparison(launcher):
    run = run_job(launcher, f"{KILL} --replace=no")
    assert run.code == 0 and resumed_steps(run) == [0, 12], run.text()
    (warning,) = run.warnings
    assert "number of ranks" in warning


@pytest.mark.slow
def test_each_check_of_verify_every_is_a_recovery_that_may_lose_values(launcher):
    run = run_job(launcher, "--verify-every=8")
    assert_right(run)
    assert any(plan.resume_point.precautions.replayed_step is not None for plan in run.plans())


@pytest.mark.slow
def test_the_repeated_steps_outlast_the_node_of_the_leader(launcher, etcd, tmp_path):
    """The next leader must know that the newest step is hidden, and what it is compared with."""
    out, saved = launcher.base / "out", tmp_path / "saved"
    options = "--nnodes=2", f"--checkpoint-dir={saved}", *KILL.split()
    arguments = "--effect=weights", "--moment=restore", "--wait-in=2"
    nodes = Nodes(launcher, etcd.endpoint, out, *arguments, script=SCRIPT, options=options)
    leader = nodes.start()
    wait_until(lambda: read_journal(leader.directory), "the first node leads", nodes.seen)
    nodes.start()
    wait_until((out / "waits").exists, "the ranks repeat steps", nodes.seen)
    nodes.kill(leader)
    others = nodes.agents[1], nodes.start()
    assert_refused(Run.of_agents(others, out), "checkpoint of step 12")
    assert steps_in(saved) == [12]
