"""What a kept loader asks of the leader: a fixed size, a longer way, and an older checkpoint."""

from pathlib import Path

import pytest

from tests.jobs.recovery.harness import Run, assert_same_state

JOB = {"script": Path(__file__).with_name("kept_script.py"), "num_ranks": 2}


def ways(run: Run) -> list[tuple[int, int]]:
    return [(plan.resume_point.step, plan.resume_point.precautions.way) for plan in run.plans()]


def test_the_job_keeps_its_size_reads_again_and_repeats_the_end_of_an_epoch(launch, unbroken):
    """Only with `--commits=all` does the job try the last step of the epoch, whose `loss` the code
    after the batches lacks."""
    options = "--replace=no", "--commits=all", "--memory-checkpoint-every=5"
    run = launch(*options, arguments=("--die",), **JOB).wait()
    assert run.code == 0 and {plan.world_size for plan in run.plans()} == {2}, run.text()
    *first, (older_step, _) = ways(run)
    assert first == [(0, 0), (17, 0), (17, 2)] and 0 < older_step < 17, run.text()
    lines = [line for line in run.stderr.splitlines() if not line.startswith(" ")]
    for words in ("keeps its size", "reads from further", "resilient.State"):
        assert sum(words in line for line in lines) == 1, run.text()
    assert "Traceback" not in run.stderr and not run.effects("SkipSteps"), run.text()
    assert_same_state(run, fixed := unbroken(**JOB))
    assert "size" not in fixed.stderr, fixed.text()


@pytest.mark.slow
def test_a_start_from_disk_reads_again_without_a_fault(launch, unbroken, tmp_path):
    options = f"--checkpoint-dir={tmp_path / 'saved'}", "--new-processes", "--spares=0"
    stopped = launch(*options, arguments=("--fsdp", "--stop=13"), **JOB).wait()
    assert stopped.code == 75, stopped.text()
    fewer = launch(*options, arguments=("--fsdp",), **JOB | {"num_ranks": 1}).wait()
    assert fewer.code == 2 and "divides the data" in fewer.stderr, fewer.text()
    run = launch(*options, arguments=("--fsdp",), **JOB).wait()
    assert run.code == 0 and ways(run) == [(13, 0), (13, 2)], run.text()
    assert "recovered in" not in run.stderr and "Traceback" not in run.stderr, run.text()
    assert_same_state(run, unbroken("--fsdp", **JOB))


@pytest.mark.slow
def test_neither_a_check_nor_a_kill_reads_the_old_epochs_of_persistent_workers(launch, unbroken):
    options = "--verify-every=10", "--inject=kill:rank=1,step=14"
    run = launch(*options, arguments=("--workers",), **JOB).wait()
    assert run.code == 0 and {9, 14, 19} <= dict(ways(run)).keys(), run.text()
    assert not any(way for _, way in ways(run)), run.text()
    assert_same_state(run, unbroken("--workers", **JOB))


@pytest.mark.slow
def test_ranks_that_leave_out_different_batches_get_advice_that_works(launch, unbroken):
    run = launch("--hang-timeout=3", arguments=("--leave-out=sized",), **JOB).wait()
    assert run.code and "job.loader(lambda: loader)" in run.stderr, run.text()
    run = launch("--inject=kill:rank=1,step=9", arguments=("--leave-out=hidden",), **JOB).wait()
    assert run.code == 0, run.text()
    assert_same_state(run, unbroken(**JOB))
