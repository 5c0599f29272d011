"""After a roll-back, a job has the bits of plain torch without the batches that it has skipped."""

import re
import shutil
from dataclasses import replace

import pytest

from resilient.core.state.disk.checkpoint_catalog import steps_in
from tests.components.state.writing import step_dir
from tests.ext.nan.jobs.runs import SCRIPT, assert_as_plain_torch, run_job, run_on_nodes
from tests.jobs.recovery.harness import Launch

pytestmark = [pytest.mark.any_device, pytest.mark.slow]

LEFT_OUT = "--leave-out 13 14 15 16 17 18"
SPIKE = "--spike 1,18,5"
REFUSAL = "without the rollback of step"


def starts_of(run) -> list[tuple[str, int]]:
    """Return where the generations after the first one have begun."""
    points = {plan.generation: plan.resume_point for plan in run.plans() if plan.generation}
    return [(its.kind.value, its.step) for _, its in sorted(points.items())]


def stop_at(launcher, directory, arguments: str, *steps: int, options: str = "") -> str:
    """Make checkpoints of exactly these steps, and return the options for them. A regular one is
    left out if the disk is slow."""
    disk = f"--checkpoint-dir={directory} --checkpoint-keep=9 {options}"
    for step in steps:
        run = run_job(launcher, disk, f"{arguments} --stop-after={step - 1}")
        assert run.code == 75, run.text()
    return disk


@pytest.mark.parametrize("layout", ["ddp", "fsdp", "pipeline"])
def test_a_roll_back_in_memory_survives_the_death_of_its_rank(launcher, references, layout):
    """The rank dies before it has reported its request. The first call comes too early."""
    options = "--memory-checkpoint-every=10 --inject=kill:rank=1,at=stopping"
    run = run_job(launcher, options, f"--layout={layout} {SPIKE} 0,17,17")
    assert_as_plain_torch(run, references, f"--layout={layout} {LEFT_OUT}")
    assert starts_of(run)[-1][0] == "memory", run.text()
    assert run.stderr.count(f"{REFUSAL} 17: there is no") == 1, run.text()
    line = "skips steps 13-18: .*rolled back from step 18"
    assert len(re.findall(line, run.stderr)) == 2, run.text()  # at that time, and in the report


@pytest.mark.parametrize("layout", ["ddp", "fsdp", "pipeline"])
def test_newer_checkpoints_are_set_aside_and_never_used(launcher, references, tmp_path, layout):
    """A rank dies in the return. Then the job stops before the step that it has given up."""
    arguments = f"--layout={layout}"
    disk = stop_at(launcher, tmp_path / "c", arguments, 7, 17)
    kill = "--inject=kill:rank=0,at=restoring,generation=1 --memory-checkpoint-every=1"
    run = run_job(
        launcher, f"{disk} {kill}", f"{arguments} --spike 1,20,2,13,19 --stop-after-skipped=14"
    )
    assert run.code == 75 and starts_of(run) == [("disk", 7)] * 2, run.text()
    assert steps_in(tmp_path / "c") == [15, 7] and "step-00000017" not in run.stderr, run.text()
    assert steps_in(tmp_path / "c" / "set-aside-after-step-00000007") == [17]
    run = run_job(launcher, f"{disk} --inject=kill:rank=1,step=17", arguments)
    assert_as_plain_torch(run, references, f"{arguments} {LEFT_OUT}")
    assert "13-18: an earlier start" in run.stderr, run.text()


def test_two_nodes_roll_back_and_none_is_blamed(launcher, etcd, references):
    arguments = "--layout=fsdp --spike 0,15,2 1,15,2 1,18,2"
    run = run_on_nodes(launcher, etcd, "--memory-checkpoint-every=10", arguments, 2)
    assert_as_plain_torch(run, references, f"--layout=fsdp {LEFT_OUT}")
    assert run.effects("JudgeNode") == run.effects("RunNodeTest") == [], run.text()


def test_a_new_start_goes_back_once_also_in_the_bucket(launcher, references, tmp_path):
    directory, bucket = tmp_path / "c", tmp_path / "bucket"
    disk = stop_at(launcher, directory, "", 7, 19, options=f"--checkpoint-copy-to=file://{bucket}")
    for option, line in (
        ("--roll-back=13", "step 6 or before.* 7 to 19"),
        ("--skip-steps=13-20", "steps 13-18.* --roll-back 6"),
    ):
        run = run_job(launcher, f"{disk} {option}")
        assert run.code == 2 and re.search(line, run.stderr), run.text()
        assert "Traceback" not in run.stderr, run.text()
    script = shutil.copy(SCRIPT, tmp_path)  # the original gets another --out in each start

    def requeue():
        options = *disk.split(), "--roll-back=6", "--max-skips=0"
        arguments = f"--out={tmp_path}", "--stop-after-skipped=14"
        return Launch(launcher, *options, script=script, arguments=arguments, num_ranks=2).wait()

    for _ in range(2):
        # The second start finds what a power cut before the next checkpoint would have left.
        for path in step_dir(directory, 15), step_dir(bucket, 15):
            shutil.rmtree(path, ignore_errors=True)
        run = requeue()
        assert run.code == 75 and steps_in(directory) == [15, 7], run.text()
        assert 19 not in steps_in(bucket), run.text()
    run = requeue()
    assert_as_plain_torch(replace(run, out=tmp_path), references, LEFT_OUT)
    assert "6 steps before" in run.stderr and not starts_of(run), run.text()


def test_a_damaged_checkpoint_and_the_limit_lose_no_work(launcher, references, tmp_path):
    disk = stop_at(launcher, tmp_path / "c", "", 7, options="--memory-checkpoint-every=1")
    run = run_job(launcher, f"{disk} --max-skips=0", "--spike 1,17,5")
    assert run.code == 1 and "reached --max-skips 0" in run.stderr, run.text()
    assert steps_in(tmp_path / "c")[0] >= 16, run.text()
    (step_dir(tmp_path / "c", 7) / "index.json").write_text("damaged")
    run = run_job(launcher, disk, "--spike 1,21,9 1,22,9")
    assert_as_plain_torch(run, references)
    assert [kind for kind, _ in starts_of(run)] == ["disk", "memory"], run.text()
    assert f"{REFUSAL} 21" in run.stderr and "the job skips" not in run.stderr, run.text()
