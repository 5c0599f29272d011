"""torchtitan recovers from memory, with the bits that it has under plain torchrun."""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path

import pytest
import torch
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from resilient.state.copies.checkpoint_files import steps_in
from tests.gpu import IS_EMULATED
from tests.jobs.recovery.large.runs import FAULTS, MARKS, Case, first_steps, nightly, notes_in

pytestmark = MARKS
titan = partial(Case, "titan_script.py")
SAVES = "--checkpoint.enable --checkpoint.interval=3"
FSDP = f"{SAVES} --validator.enable --validator.freq=3"
LAYOUTS = {
    "hsdp": ("--parallelism.data_parallel_replicate_degree=2", 4),
    "tensor-pipeline": (
        "--parallelism.tensor_parallel_degree=2 --parallelism.pipeline_parallel_degree=2",
        4,
    ),
    "experts": ("--experts --parallelism.expert_parallel_degree=2", 2),
}


def logged_losses(out: Path) -> dict[int, float]:
    (folder,) = (out / "tb").iterdir()
    events = EventAccumulator(str(folder), purge_orphaned_data=False).Reload()
    return {its.step: its.value for its in events.Scalars("loss_metrics/global_avg_loss")}


def assert_same_log(run, expected: dict[int, float], tolerance: float) -> None:
    """torchtitan logs a step after its commit. So a fault in between costs this one entry."""
    at_faults = {step: expected[step] for step in first_steps(run) if step}
    assert at_faults | logged_losses(run.out) == pytest.approx(expected, rel=tolerance, abs=0)


@pytest.mark.parametrize(
    "arguments",
    [
        FSDP,
        nightly(
            f"{SAVES} --checkpoint.async_mode=async --graphs --recompute --dataloader.num_workers=1"
        ),
    ],
    ids=["fsdp", "graphs"],
)
def test_faults_change_no_bit_and_the_log_continues(launcher, references, arguments):
    case = titan(arguments)
    case.assert_as_plain(references, run := case.run(launcher, FAULTS))
    assert run.generations == 4 and min(first_steps(run)[2:]) > 0, run.text()
    assert_same_log(run, logged_losses(case.plain(references)), 0)
    assert {its.parent.name for its in run.out.glob("checkpoint/*/.metadata")} >= {"step-9"}


@pytest.mark.parametrize("num_ranks", [nightly(1), nightly(2)] if IS_EMULATED else [1, 2])
def test_the_debug_model_survives_a_kill_as_it_is_shipped(launcher, references, num_ranks):
    """Its kernels are not deterministic, so only the losses are compared."""
    if torch.cuda.device_count() < num_ranks:
        pytest.skip(f"needs {num_ranks} GPUs")
    case = titan("--as-shipped", num_ranks)
    run = case.run(launcher, "--memory-checkpoint-every=2 --inject=kill:rank=0,step=7")
    assert (run.code, run.generations) == (0, 2) and first_steps(run)[1] > 0, run.text()
    assert_same_log(run, logged_losses(case.plain(references)), 0 if IS_EMULATED else 0.01)


@pytest.mark.nightly
@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_layout_survives_a_kill_a_stop_and_a_lost_node(
    launcher, etcd, references, tmp_path, layout
):
    case = titan(*LAYOUTS[layout])
    options = f"--checkpoint-dir={tmp_path / 'disk'} --memory-checkpoint-every=1"
    # With HSDP, a replica has the shard of the dead rank, so the job needs no copy.
    kill = "--inject=kill:rank=1,step=3" + " --memory-checkpoint-every=0" * (layout == "hsdp")
    first = case.run(launcher, f"{options} {kill}", "--stop-after=3")
    assert (first.code, first.generations) == (75, 2) and first_steps(first)[1] > 0, first.text()
    case.assert_as_plain(references, first, second := case.lose_node(launcher, etcd, options, 8))
    assert first_steps(second)[0] >= 4 and second.generations > 1


@pytest.mark.nightly
def test_its_checkpoint_serves_if_no_memory_has_the_state(launcher, etcd, references):
    case = titan(FSDP)
    run = case.lose_node(launcher, etcd, "--inject=raise:step=7", 5, "--no-copies")
    case.assert_as_plain(references, run)
    assert "own checkpoint of step 3" in run.stderr and first_steps(run) == [0, 0, 7], run.text()


@pytest.mark.nightly
def test_a_start_takes_the_newer_one_of_both_checkpoints(launcher, references, tmp_path):
    case, options = titan(FSDP), f"--checkpoint-dir={tmp_path / 'disk'}"
    assert case.run(launcher, options, "--stop-after=0").code == 75
    shutil.copytree(case.plain(references) / "checkpoint/step-6", tmp_path / "own/step-6")
    run = case.run(launcher, options, f"--checkpoint.folder={tmp_path / 'own'}")
    assert run.code == 0 and "own checkpoint of step 6" in run.stderr, run.text()
    assert notes_in(run.out)["1:tensors"] == notes_in(case.plain(references))["1:tensors"]
    back = f"{options} --resume-from={min(steps_in(tmp_path / 'disk'))}"
    run = case.run(launcher, back, f"--checkpoint.folder={tmp_path / 'own'} --stop-after=2")
    assert run.code == 75 and len(list(tmp_path.glob("own/given-up/step-[69]-*"))) == 2, run.text()


@pytest.mark.nightly
def test_fsdp_continues_on_fewer_ranks_and_plain_torchtitan_from_its_checkpoint(
    launcher, references
):
    case = titan(SAVES, 3)
    run = case.run(launcher, "--replace=no --memory-checkpoint-every=1 --inject=kill:rank=1,step=5")
    assert (run.code, run.world_size) == (0, 2) and first_steps(run)[1] > 0, run.text()
    expected = logged_losses(case.plain(references))
    assert_same_log(run, expected, 1e-5)
    again = titan(f"{SAVES} --checkpoint.folder={run.out}/checkpoint --checkpoint.load_step=6", 3)
    last = {step: expected[step] for step in (7, 8, 9)}
    assert logged_losses(again.plain(references)) == pytest.approx(last, rel=1e-5)


@pytest.mark.nightly
def test_fsdp_continues_on_fewer_ranks_after_a_stop(launcher, references, tmp_path):
    case, options = titan(SAVES, 3), f"--checkpoint-dir={tmp_path / 'disk'} --min-world-size=2"
    assert case.run(launcher, options, "--stop-after=4").code == 75
    run = titan(SAVES, 2).run(launcher, options)
    step = first_steps(run)[0]
    assert run.code == 0 and 4 < step < 8, run.text()
    last = {its: logged_losses(case.plain(references))[its] for its in range(step + 1, 10)}
    assert logged_losses(run.out) == pytest.approx(last, rel=1e-5)


@pytest.mark.nightly
def test_a_start_with_other_batches_continues_as_plain_torchtitan(launcher, references, tmp_path):
    case, options = titan("--dataloader.num_workers=1"), f"--checkpoint-dir={tmp_path / 'disk'}"
    saves = f"--checkpoint.enable --checkpoint.interval=1 --checkpoint.folder={tmp_path / 'own'}"
    assert case.run(launcher, options, "--stop-after=4").code == 75
    step = max(steps_in(tmp_path / "disk"))
    titan(f"--dataloader.num_workers=1 {saves}").plain(references)
    refused = case.run(launcher, options, f"{saves} --checkpoint.load_step=2")
    assert refused.code == 2 and "a new --checkpoint-dir" in refused.stderr, refused.text()
    other = "--training.local_batch_size=1 --training.global_batch_size=6"
    run = case.run(launcher, f"{options} --inject=raise:step={step + 1}", other)
    plain = titan(f"--dataloader.num_workers=1 {saves} {other} --checkpoint.load_step={step}")
    plain.assert_as_plain(references, run)


@pytest.mark.nightly
def test_a_kill_costs_no_shuffled_sample_and_no_step_that_torchtitan_has_saved(
    launcher, references
):
    case = titan(f"{SAVES} --shuffle")
    run = case.run(launcher, "--memory-checkpoint-every=100 --inject=kill:rank=1,step=8")
    case.assert_as_plain(references, run)
    assert first_steps(run) == [0, 6], run.text()


@pytest.mark.nightly
def test_a_nan_is_undone_and_data_workers_keep_their_position(launcher, references):
    """The mark of step 8 comes from a worker that has loaded the mark of step 4."""
    faults = "--inject=kill:rank=0,step=5 --inject=nan-gradient:rank=1,step=6 --inject=raise:step=9"
    case = titan("--dataloader.num_workers=1 --training.steps=11")
    run = case.run(launcher, f"--arena=yes --memory-checkpoint-every=1 {faults}")
    case.assert_as_plain(references, run)


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["tensor", "context"])
def test_another_layout_is_refused_on_fewer_ranks(launcher, kind):
    run = titan(f"--parallelism.{kind}_parallel_degree=2").run(launcher, "--min-world-size=1")
    assert run.code == 2 and "remove --min-world-size" in run.stderr, run.text()
