"""The writer process completes checkpoints without the ranks, and no kill damages a checkpoint."""

import os
import random
import signal
import time
from contextlib import suppress
from pathlib import Path

import pytest

from resilient.core.state.disk.checkpoint_catalog import steps_in
from resilient_run.core.helpers.writer_process import TITLE
from resilient_run.core.workers.writer import MAX_ATTEMPTS, SUBMITTED_SILENCE_S
from tests.components.state.writing import scan
from tests.jobs.launcher.harness import descendants_of, is_alive
from tests.jobs.recovery.harness import Launch, assert_same_state, at_gate, kill_at_once
from tests.support.forms import NUM_KILLS
from tests.support.seeds import SEED
from tests.support.waiting import WAIT_S, wait_until


def writer_of(job: Launch) -> int:
    """Wait for the writer process of the job, and return its pid."""

    def find() -> int:
        for pid in descendants_of(job.process.pid):
            with suppress(OSError):
                if Path(f"/proc/{pid}/cmdline").read_text().startswith(TITLE):
                    return pid
        return 0

    return wait_until(find, "a writer process", job.output)


def kill(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: not is_alive(pid), "its end")


def with_unwritten_checkpoint(launch, directory: Path, *options: str) -> tuple[Launch, int]:
    """Return a job whose ranks wait in step 14, and its writer, which is stopped before step 12."""
    options = (f"--checkpoint-dir={directory}", "--checkpoint-every=12", *options)
    job = at_gate(launch, *options, arguments=("--stay-at=14",), num_ranks=2)
    writer = writer_of(job)
    os.kill(writer, signal.SIGSTOP)
    (job.out / "go").touch()
    job.wait_until(lambda: set(job.process.ask_status()["steps"].values()) == {14}, "step 14")
    job.wait_until(lambda: len(list(directory.glob(".rank-step-00000012-?????"))) == 2, "two files")
    return job, writer


@pytest.mark.slow
@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGCONT])
def test_a_checkpoint_is_completed_after_all_ranks_have_died(launch, unbroken, tmp_path, signum):
    """No rank is replaced, so the job ends. With SIGKILL, the first writer process dies, too.

    The job has no time to start a worker that would write the checkpoint instead.
    """
    directory = tmp_path / "checkpoints"
    job, writer = with_unwritten_checkpoint(
        launch, directory, "--replace=no", "--shutdown-timeout=0"
    )
    os.kill(writer, signal.SIGTERM)  # as a scheduler does. The writer ignores it.
    kill_at_once(job, 0, 1)
    job.wait_until(lambda: job.process.effects("Finish"), "the decision to end the job")
    assert not list(scan(directory))
    os.kill(writer, signum)
    run = job.wait()
    names = {*os.listdir(directory)} - {".after-step-00000012"}
    assert run.code == 70 and names == {"step-00000012"}, run.text()
    assert "start continues from step 12" in run.stderr, run.text()
    assert ("writer has died" in run.stderr) == (signum == signal.SIGKILL)
    run = launch(f"--checkpoint-dir={directory}", num_ranks=2).wait()
    assert run.code == 0, run.text()
    assert run.effects("PublishPlan")[0]["plan"]["resume_point"]["step"] == 12
    assert_same_state(run, unbroken(num_ranks=2))


@pytest.mark.slow
def test_a_writer_process_that_is_spawned_writes_a_checkpoint(launch, tmp_path):
    """Each spawned process imports torch, so this job has only one rank and no spare."""
    directory = tmp_path / "checkpoints"
    options = (f"--checkpoint-dir={directory}", "--checkpoint-every=8", "--spares=0")
    job = at_gate(launch, *options, "--start-method=spawn", num_ranks=1)
    job.wait_until(lambda: steps_in(directory) == [8], "the checkpoint")


@pytest.mark.slow
def test_a_job_continues_from_a_checkpoint_that_is_not_on_disk_yet(launch, unbroken, tmp_path):
    directory = tmp_path / "checkpoints"
    options = ("--memory-checkpoint-every=0",)
    job, writer = with_unwritten_checkpoint(launch, directory, *options)
    kill_at_once(job, 0, 1)
    job.wait_until((job.out / "final-0.pt").exists, "the end of the training")
    os.kill(writer, signal.SIGCONT)
    run = job.wait()
    assert run.code == 0, run.text()
    assert run.effects("PublishPlan")[1]["plan"]["resume_point"]["step"] == 12
    assert_same_state(run, unbroken(num_ranks=2))
    assert sorted(os.listdir(directory)) == ["results", "step-00000012", "step-00000020"]


@pytest.mark.slow
def test_a_kept_step_is_written_although_a_fault_cancels_its_write(launch, unbroken, tmp_path):
    directory = tmp_path / "checkpoints"
    options = "--checkpoint-keep-every=12", "--memory-checkpoint-every=1"
    job, _ = with_unwritten_checkpoint(launch, directory, *options)
    (directory / ".rank-step-00000012-00001").unlink()  # each writer waits for this file
    for _ in range(MAX_ATTEMPTS):  # the write is lost, as it would be with its node
        kill(writer_of(job))
    job.wait_until(lambda: f"has died {MAX_ATTEMPTS} times" in job.output(), "a warning")
    kill_at_once(job, 1)
    run = job.wait()
    assert run.code == 0 and sorted(steps_in(directory)) == [12, 20], run.text()
    assert_same_state(run, unbroken(num_ranks=2))


@pytest.mark.slow
def test_a_frozen_writer_is_replaced_and_its_checkpoint_is_written(launch, tmp_path):
    directory = tmp_path / "checkpoints"
    job, writer = with_unwritten_checkpoint(launch, directory, "--hang-timeout=off")
    wait_until(lambda: not is_alive(writer), "its end", job.output, SUBMITTED_SILENCE_S + WAIT_S)
    job.wait_until(lambda: steps_in(directory) == [12], "the checkpoint")


@pytest.mark.slow
def test_a_checkpoint_is_given_up_if_each_writer_dies_with_it(launch, tmp_path):
    directory = tmp_path / "checkpoints"
    job, _ = with_unwritten_checkpoint(launch, directory)
    (directory / ".rank-step-00000012-00001").unlink()  # each writer waits for this file
    for _ in range(MAX_ATTEMPTS):
        kill(writer_of(job))
    job.wait_until(lambda: f"has died {MAX_ATTEMPTS} times" in job.output(), "a warning")
    assert not job.ended()


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["writer", "agent"])
def test_kills_at_random_moments_damage_no_checkpoint(launch, unbroken, tmp_path, victim):
    """The job keeps only one checkpoint, and writes one as often as it can."""
    directory, dice = tmp_path / "checkpoints", random.Random(SEED)
    options = (f"--checkpoint-dir={directory}", "--checkpoint-every=1", "--checkpoint-keep=1")
    job, newest, num_kills, num_unfinished = None, 0, 0, 0

    def has_newer_one() -> bool:
        return max(steps_in(directory), default=0) > newest

    while num_kills < NUM_KILLS or not num_unfinished:  # some kill must interrupt a checkpoint
        num_kills += 1
        assert num_kills < 10 * NUM_KILLS, "no kill has interrupted a checkpoint"
        job = job or launch(*options, arguments=("--steps=0", "--pause-s=0.02"), num_ranks=1)
        job.wait_until(has_newer_one, "a new checkpoint")
        writer, pid = writer_of(job), job.process.pid
        job.wait_until(lambda: any(directory.glob(".pending-*")), "the next one begins")
        time.sleep(dice.uniform(0, 0.2) ** 2)  # the random moment
        if victim == "agent":
            if num_kills % 2:  # else it usually completes its checkpoint while the agent dies
                os.kill(writer, signal.SIGSTOP)
            kill(pid)
            job.assert_nothing_left()
            job = None
        else:
            os.kill(pid, signal.SIGSTOP)  # so that no new writer changes the directory
            kill(writer)
        found = list(scan(directory))  # reads every byte
        assert found and found[0].step > newest and not any(its.problem for its in found), found
        newest = found[0].step
        num_unfinished += any(directory.glob(".pending-*"))
        if job is not None:
            os.kill(pid, signal.SIGCONT)
    if job is not None:
        assert len(job.process.effects("PublishPlan")) == 1, "the training has noticed nothing"
        job.signal(signal.SIGKILL)
        job.assert_nothing_left()
    steps = f"--steps={steps_in(directory)[0] + 3}"
    run = launch(*options, arguments=(steps,), num_ranks=1).wait()
    assert run.code == 0, run.text()
    assert run.effects("PublishPlan")[0]["plan"]["resume_point"]["step"] >= newest
    assert_same_state(run, unbroken(steps, num_ranks=1))
