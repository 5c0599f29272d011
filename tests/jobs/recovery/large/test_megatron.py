"""Megatron-Core and the loop of Megatron-LM recover, with the bits of plain torchrun."""

import shutil
from ast import literal_eval
from functools import partial
from pathlib import Path

import pytest

from resilient.core.protocol.model import DEVICE_LOST_EXIT_CODE, SIGKILL_STATUS
from resilient.core.state.disk.checkpoint_catalog import steps_in
from tests.jobs.recovery.documents.test_examples import blocks_of, run_command
from tests.jobs.recovery.large.runs import (
    FAULTS,
    LIMIT_S,
    MARKS,
    Case,
    first_steps,
    nightly,
    notes_in,
)
from tests.support.warm import ROOT

pytestmark = MARKS
pretrain = partial(Case, "megatron_lm_script.py")
# With torch 2.16, Megatron 0.21 cannot read the tensors that its own validation broadcasts.
SAVES = "--save=OUT/own --save-interval=3 --no-ckpt-load-validate-sharding-integrity"
DIVIDED = "--use-distributed-optimizer --overlap-grad-reduce --overlap-param-gather"
EXPERTS = (
    "--num-experts=4 --expert-model-parallel-size=2 --disable-bias-linear --ffn-hidden-size=256 "
    "--moe-router-enable-expert-bias --moe-router-score-function=sigmoid"
)
TENSOR = "--tensor-model-parallel-size=2"
INTERLEAVED = (
    "--pipeline-model-parallel-size=2 --num-layers=4 --num-layers-per-virtual-pipeline-stage=1 "
    "--global-batch-size=8"
)
OVERFLOWS = "--initial-loss-scale=4194304 --hysteresis=1 --loss-scale-window=3"


@pytest.fixture(autouse=True)
def large_gpus(monkeypatch):
    """Megatron creates dozens of groups, and the new back end of NCCL connects each of them."""
    monkeypatch.setenv("EMULATOR_MEMORY_MIB", str(80 << 10))


def saves_in(*outs: Path) -> list[int]:
    return [int(step) for out in outs for step in (out / "saves-0").read_text().split()]


def before(run, step: int) -> dict[str, float]:
    """Return the counters, the learning rate and the loss scale with which a step has begun."""
    (note,) = notes_in(run.out)[f"0:{step}"]
    return literal_eval(note[note.index("{") :])


def lines_of_ranks(run) -> list[str]:
    """Return the warnings, except for the true one about a list of the script."""
    lines = (line for line in run.stderr.splitlines() if line.startswith("resilient:"))
    return [line for line in lines if "changed __main__.of_microbatches without" not in line]


@pytest.mark.parametrize(
    ("arguments", "num_ranks"), [("--expert=2", 2), nightly("--tensor=2 --pipeline=2", 4)]
)
def test_faults_change_no_bit_of_an_own_loop(launcher, references, tmp_path, arguments, num_ranks):
    case, saved = Case("megatron_script.py", arguments, num_ranks), tmp_path / "disk"
    run = case.run(launcher, f"{FAULTS} --checkpoint-dir={saved}")
    case.assert_as_plain(references, run)
    assert run.generations == 4 and min(first_steps(run)[2:]) > 0, run.text()
    case.assert_exported(references, saved, allow_incomplete=True)  # without extra states


def assert_ends_at_abort(run, back_end: str) -> None:
    assert run.stderr.count(f"kernels of {back_end}") == 1, run.text()
    statuses = [event["status"] for event in run.events("WorkerExited") if event["status"]]
    assert statuses[:2] == [SIGKILL_STATUS, DEVICE_LOST_EXIT_CODE], run.text()
    assert run.generations == 2 and first_steps(run)[1] > 0, run.text()


def test_a_rank_that_waits_outside_of_nccl_ends_at_once(launcher, references):
    case = Case("megatron_script.py", "--expert=2")
    case.assert_as_plain(
        references, run := case.run(launcher, "--memory-checkpoint-every=2", "--deaf")
    )
    assert_ends_at_abort(run, "symmetric_ar_type")


@pytest.mark.nightly
def test_pretrain_runs_with_all_settings_of_nccl_on(launcher, references):
    case = pretrain(f"--bf16 {TENSOR}", env={"NCCL_NVLS_ENABLE": "1"})
    run = case.run(launcher, "--memory-checkpoint-every=2 --inject=kill:rank=1,step=5")
    case.assert_as_plain(references, run)
    assert_ends_at_abort(run, "NVLink SHARP")
    assert (run.out / "nccl").read_text() == "NCCL_NVLS_ENABLE"
    assert "Leave this variable unset" not in run.stderr, run.text()


def test_pretrain_completes_each_evaluation_and_each_checkpoint(launcher, references):
    case = pretrain(f"--bf16 --copying-adam {DIVIDED} {EXPERTS} {SAVES} --iterations-to-skip 7")
    faults = "--raise-in evaluation-4 save-10 test-10 --die-in save-6"
    run = case.run(launcher, "--memory-checkpoint-every=1 --inject=raise:rank=1,step=7", faults)
    case.assert_as_plain(references, run)
    assert saves_in(run.out) == saves_in(case.plain(references)) == [3, 6, 9, 10], run.text()
    _, evaluated, saved, *later = first_steps(run)
    assert (evaluated, later) == (4, [7, 10, 10]) and saved >= 4, run.text()
    assert not lines_of_ranks(run), run.text()


@pytest.mark.parametrize(
    ("arguments", "num_ranks"),
    [
        (f"--fp16 {OVERFLOWS} {TENSOR} --swiglu --step-batch-size-schedule=0:4,256:8", 2),
        nightly(f"{DIVIDED} --num-workers=1 --dataloader-type=cyclic", 2),
        nightly(f"--bf16 {DIVIDED} {INTERLEAVED} {EXPERTS}", 4),
    ],
    ids=["fp16-growing", "fp32-cyclic", "interleaved"],
)
def test_faults_change_no_bit_of_pretrain(launcher, references, tmp_path, arguments, num_ranks):
    case, saved = pretrain(f"{arguments} --whole", num_ranks), tmp_path / "disk"
    run = case.run(launcher, f"{FAULTS} --checkpoint-dir={saved}")
    case.assert_as_plain(references, run)
    case.assert_exported(references, saved, allow_incomplete=True)  # without extra states
    assert run.generations == 4 and min(first_steps(run)[2:]) > 0, run.text()
    assert not lines_of_ranks(run), run.text()
    if "--fp16" in arguments:
        assert [before(run, step)["rate"] > 0 for step in (1, 9)] == [False, True]
        assert before(run, 9)["consumed_train_samples"] == 4 * 4 + 5 * 8


def test_its_checkpoint_serves_if_no_memory_has_the_state(launcher, etcd, references):
    """The script has no --load, so plain Megatron would begin again."""
    case = pretrain(f"--bf16 {TENSOR} {SAVES}")
    run = case.lose_node(launcher, etcd, "--inject=raise:step=8", 5, "--no-copies")
    case.assert_as_plain(references, run)
    assert "own checkpoint of step 3" in run.stderr and first_steps(run) == [0, 0, 8], run.text()


@pytest.mark.nightly
@pytest.mark.parametrize("end", ["--step-batch-size-schedule=0:4,256:8", "--exit-interval=4"])
def test_a_fault_does_not_undo_an_exit_of_megatron(launcher, references, tmp_path, end):
    """Megatron saves and exits after 4 iterations. The next start does not exit there again."""
    case = pretrain(f"--bf16 {TENSOR} {SAVES} --load=OUT/own --train-iters=7 {end}")
    options = f"--checkpoint-dir={tmp_path / 'disk'}"
    own = f"--save={tmp_path / 'own'} --load={tmp_path / 'own'}"
    first = case.run(launcher, options, f"{own} --raise-in save-4")
    case.assert_as_plain(references, first)
    assert (first_steps(first), saves_in(first.out)) == ([0, 4], [3, 4]), first.text()
    second = case.run(launcher, options, own)
    assert (second.code, saves_in(second.out)) == (0, [6, 7]), second.text()


@pytest.mark.nightly
def test_a_start_continues_a_stop_and_takes_the_newer_checkpoint(launcher, references, tmp_path):
    case, options = pretrain(f"--bf16 {TENSOR} {SAVES}"), f"--checkpoint-dir={tmp_path}/d"
    first = case.run(launcher, options, "--stop-after=2")
    assert first.code == 75, first.text()
    oldest = min(steps_in(tmp_path / "d"))
    shutil.copytree(tmp_path / "d", tmp_path / "copy")
    case.assert_as_plain(references, first, second := case.run(launcher, options))
    assert first_steps(second) == [oldest], second.text()
    options, own = f"--checkpoint-dir={tmp_path}/copy", f"{second.out}/own"
    run = case.run(launcher, options, f"--load={own} --ckpt-step=9")
    assert run.code == 0 and "own checkpoint of step 9" in run.stderr, run.text()
    assert notes_in(run.out)["1:tensors"] == notes_in(case.plain(references))["1:tensors"]
    refused = case.run(launcher, options, f"--load={own} --ckpt-step=6")
    assert refused.code == 2 and "a new --checkpoint-dir" in refused.stderr, refused.text()
    back = case.run(launcher, f"{options} --resume-from={oldest}", f"--save={own} --load={own}")
    assert back.code == 0 and saves_in(back.out)[0] == oldest, back.text()
    assert saves_in(back.out)[-3:] == [6, 9, 10], back.text()


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("options", "arguments", "words"),
    [
        ("", "--dataloader-type=external", "whose position"),
        ("", "--use-megatron-fsdp --ckpt-format=fsdp_dtensor", "in buffers"),
        ("--min-world-size=1", "", "--min-world-size"),
    ],
)
def test_a_setting_that_the_job_cannot_follow_is_refused(launcher, options, arguments, words):
    environment = {"CUDA_DEVICE_MAX_CONNECTIONS": "2"}
    run = pretrain(arguments, env=environment).run(launcher, options)
    assert run.code == 2 and words in run.stderr, run.text()


@pytest.mark.nightly
def test_the_first_command_of_the_page_loses_a_rank(tmp_path):
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    output = run_command(blocks_of("docs/frameworks/megatron.md")[0], tmp_path, LIMIT_S)
    assert "rank 1 died" in output and "done: 20 steps" in output, output


@pytest.mark.nightly
@pytest.mark.parametrize(
    "program",
    [
        f"{ROOT}/examples/megatron/train.py --pipeline=2",
        f"-m resilient.megatron {ROOT}/examples/megatron/pretrain.py --bf16 {DIVIDED}",
    ],
    ids=["own-loop", "pretrain"],
)
def test_a_check_passes_through_the_adapter(tmp_path, program):
    output = run_command(
        f"resilient check --nproc-per-node=2 --steps=4 {program}", tmp_path, LIMIT_S
    )
    assert output.count("bitwise identical") == 5 and "All runs match" in output, output
