"""--verify-every computes a step again, and finds a wrong gradient that all ranks would apply."""

import re

import pytest

from tests.ext.nan.jobs.runs import assert_as_plain_torch, run_job, run_on_nodes

pytestmark = [pytest.mark.any_device, pytest.mark.slow]


@pytest.mark.parametrize(
    ("layout", "num_ranks"), [("ddp", 1), ("ddp", 2), ("fsdp", 2), ("pipeline", 2)]
)
def test_a_wrong_bit_in_a_repeated_step_is_undone(launcher, references, layout, num_ranks):
    options = f"--verify-every=6 --inject=wrong-gradient:rank={num_ranks - 1},step=17"
    run = run_job(launcher, options, f"--layout={layout}", num_ranks)
    assert_as_plain_torch(run, references, f"--layout={layout}")
    checks = [5, 11, 17, 12, 17, 23]
    if has_partners := num_ranks > 1 and layout != "pipeline":
        checks = [5, 5, 11, 11, 17, 17, 12, 17, 17, 23, 23]
    assert [plan.resume_point.step for plan in run.plans()] == [0, *checks]
    line = f"step 17: .*model.4.mask differed on rank {num_ranks - 1} when"
    assert re.search(line, run.stderr) and "verify them: 4" in run.stderr, run.text()
    assert ("only one replica" not in run.stderr) == has_partners, run.text()


def test_a_single_wrong_bit_in_another_step_stays_unseen(launcher, references):
    run = run_job(launcher, "--verify-every=12 --inject=wrong-gradient:rank=1,step=16")
    with pytest.raises(AssertionError, match="not equal"):
        assert_as_plain_torch(run, references, "--layout=ddp")


@pytest.mark.parametrize(
    ("kind", "size", "arguments"),
    [
        ("wrong-device", 2, "--layout=ddp"),
        ("wrong-device", 2, "--layout=fsdp"),
        ("biased-device", 3, "--layout=ddp --zip"),
        ("biased-device", 3, "--layout=fsdp"),
    ],
)
def test_a_device_that_computes_wrongly_is_excluded_and_its_steps_are_undone(
    launcher, etcd, references, kind, size, arguments
):
    options = f"--verify-every=12 --inject={kind}:rank=1,step=14"
    run = run_on_nodes(launcher, etcd, options, arguments, size + 1, size)
    assert_as_plain_torch(run, references, arguments)
    node = min(run.plans(), key=lambda plan: plan.generation).members[1].slot.node
    excluded = {its["node"] for its in run.effects("JudgeNode") if its["standing"] == "excluded"}
    assert excluded == {node} and "only on the same device" not in run.stderr, run.text()
    first_check = rf"step 23: .*differed on rank 1 .*node {node}\)"
    assert re.search(first_check, run.stderr), run.text()


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ("--own-factor 0 1 2", "no majority"),
        ("--own-factor 1", "protected batches"),
        ("--own-samples", "raised KeyError with"),
        ("--own-draws", "further random numbers"),
    ],
    ids=["all ranks", "one rank", "error", "draws"],
)
def test_a_script_that_depends_on_its_rank_goes_on_without_partners(
    launcher, etcd, references, arguments, reason
):
    run = run_on_nodes(launcher, etcd, "--verify-every=12", arguments, 3, 3)
    assert_as_plain_torch(run, references, arguments)
    assert reason in run.stderr and not run.effects("JudgeNode"), run.text()
    assert run.stderr.count("only on the same device") == 1, run.text()


def test_a_loan_outlives_its_process_and_a_start_names_its_unverified_steps(launcher, tmp_path):
    options = f"--verify-every=6 --checkpoint-dir={tmp_path / 'checkpoints'} --new-processes"
    assert run_job(launcher, options, "--stop-after=2", 3).code == 75
    run = run_job(launcher, f"{options} --inject=biased-device:rank=1", "", 3)
    unverified = "from 0 to this checkpoint of step 3"
    num_reads = 1 + run.stderr.count("(from disk)")  # the line comes with each of them
    assert run.stderr.count(unverified) == num_reads, run.text()
    assert re.search("step 5: .* on rank 1 from .*another", run.stderr), run.text()
    assert run.code != 0 and "only on the same device" not in run.stderr, run.text()


@pytest.mark.gpu
def test_a_gpu_repeats_no_step_without_deterministic_kernels(launcher):
    run = run_job(launcher, "--verify-every=6", "--any-kernels")
    assert (run.code, run.generations) == (0, 1) and "only compares" in run.stderr, run.text()
    run = run_job(launcher, "--verify-every=6", "--any-kernels --layout=fsdp")
    assert run.code == 2 and "needs deterministic kernels" in run.stderr, run.text()


def test_a_job_without_other_hardware_does_not_go_on_with_wrong_gradients(launcher):
    run = run_job(launcher, "--verify-every=6 --inject=wrong-device", num_ranks=1)
    assert run.code == 1 and "dcgmi diag" in run.stderr, run.text()
