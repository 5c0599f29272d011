"""A job with NaN keeps its good checkpoints, finds the cause, and has the bits of plain torch."""

import re

import pytest

from tests.ext.nan.jobs.runs import (
    assert_as_plain_torch,
    run_job,
    run_on_nodes,
    steps_without_nan,
)
from tests.jobs.recovery.harness import final_state

pytestmark = pytest.mark.any_device
slow = pytest.mark.slow

LAYOUTS = ["ddp", "fsdp", "pipeline"]


@slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_nan_that_does_not_come_again_changes_no_bit(launcher, references, layout):
    """It comes in the first step, before a kill, and in the last step."""
    faults = [f"nan-gradient:rank=1,step={step}" for step in (0, 13, 23)]
    options = " ".join(f"--inject={its}" for its in (*faults, "kill:rank=0,step=14"))
    run = run_job(launcher, options, f"--layout={layout}")
    assert_as_plain_torch(run, references, f"--layout={layout}")
    assert run.effects("SkipSteps") == [], run.text()


@pytest.mark.parametrize("layout", ["ddp", pytest.param("fsdp", marks=slow)])
def test_a_bad_sample_stops_the_job_with_the_last_good_step(launcher, references, tmp_path, layout):
    disk = f"--checkpoint-dir={tmp_path / 'c'} --checkpoint-every=2"
    arguments = f"--layout={layout} --nan-input 85"
    run = run_job(launcher, disk, arguments)
    assert run.code == 1 and steps_without_nan(tmp_path / "c")[-1] == 5, run.text()
    origin = r"FAILED at step 5: .*input of model\.0 .*rank 1,.* 81, 83, 85, 87, 89, 91, 93, 95 "
    assert re.search(f"{origin}.*loader.*epoch 0", run.stderr), run.text()
    assert "--skip-steps 5" in run.stderr and "Traceback" not in run.stderr, run.text()
    run = run_job(launcher, f"{disk} --skip-steps=5", arguments)
    assert_as_plain_torch(run, references, f"{arguments} --leave-out 5")


@slow
@pytest.mark.parametrize("layout", ["ddp", "fsdp"])
def test_bad_batches_are_skipped_also_at_both_ends_of_an_epoch(launcher, references, layout):
    arguments = f"--layout={layout} --nan-input 0 85 --nan-target 100 191"
    run = run_job(launcher, "--on-nan=skip", arguments)
    assert_as_plain_torch(run, references, f"{arguments} --leave-out 0 5 6 11")
    assert [its["steps"] for its in run.effects("SkipSteps")] == [[[i, i]] for i in (0, 5, 6, 11)]
    line = r"skips step 6: .*gradient of model\.4\.mask .*rank 0"
    assert len(re.findall(line, run.stderr)) == 2, run.text()  # at that time, and in the report


@slow
def test_a_pipeline_names_the_stage_on_which_the_nan_began(launcher, references):
    arguments = "--layout=pipeline --nan-input 42 --nan-target 58"
    run = run_job(launcher, "--on-nan=skip", arguments)
    assert_as_plain_torch(run, references, f"{arguments} --leave-out 5 7")
    first, second = (its["reason"] for its in run.effects("SkipSteps"))
    assert re.search(r"input of model\.0 .*rank 0,.* samples 40", first)
    assert re.search(r"gradient of model\.4\.mask .*rank 1,", second)


@slow
def test_the_skips_have_a_limit_and_a_new_start_keeps_them(launcher, references, tmp_path):
    """Without memory checkpoints, the job returns to the disk. Step 20 comes after the stop."""
    disk = f"--checkpoint-dir={tmp_path / 'c'} --memory-checkpoint-every=0 --on-nan=skip"
    run = run_job(launcher, f"{disk} --max-skips=1 --skip-steps=20", "--nan-input 50 85")
    assert run.code == 1 and "reached --max-skips 1" in run.stderr, run.text()
    assert steps_without_nan(tmp_path / "c")[-1] == 5, run.text()
    run = run_job(launcher, disk, "--nan-input 50 85")
    assert "skips steps 3,20" in run.stderr, run.text()
    assert_as_plain_torch(run, references, "--nan-input 50 85 --leave-out 3 5 20")


@slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_standby_node_replaces_a_device_that_gives_nan(launcher, etcd, references, layout):
    options = "--on-nan=skip --inject=nan-device:rank=1,step=14"
    run = run_on_nodes(launcher, etcd, options, f"--layout={layout}", 3)
    assert_as_plain_torch(run, references, f"--layout={layout}")
    first = min(run.plans(), key=lambda plan: plan.generation)
    excluded = {its["node"] for its in run.effects("JudgeNode") if its["standing"] == "excluded"}
    assert excluded == {first.members[1].slot.node}, run.text()


@slow
@pytest.mark.parametrize(("layout", "num_nodes"), [("ddp", 2), ("fsdp", 3)])
def test_a_nan_that_follows_the_data_costs_no_node(launcher, etcd, references, layout, num_nodes):
    arguments = f"--layout={layout} --nan-input 85"
    run = run_on_nodes(launcher, etcd, "--on-nan=skip", arguments, num_nodes)
    assert_as_plain_torch(run, references, f"{arguments} --leave-out 5")
    assert len({plan.members[1].slot.node for plan in run.plans()}) == 2, run.text()
    assert "is excluded" not in run.stderr, run.text()


@slow
def test_an_overflow_that_a_scaler_skips_is_no_fault(launcher, references):
    """It skips the first steps, and the bad batch. The job skips a further step on request."""
    arguments = "--scaler --nan-target 170"
    run = run_job(launcher, "--skip-steps=15", arguments)
    assert run.generations == 1 and final_state(run.out)["scale"] < 2**25, run.text()
    assert_as_plain_torch(run, references, f"{arguments} --leave-out 15")


@pytest.mark.gpu
@slow
def test_with_mixed_precision_only_the_step_after_the_overflows_is_wrong(launcher, references):
    """The NaN comes after the scaler has looked, so the job repeats the overflows, too."""
    run = run_job(launcher, "--on-nan=skip --memory-checkpoint-every=0", "--scaler --nan-clip 14")
    assert [its["steps"] for its in run.effects("SkipSteps")] == [[[14, 14]]], run.text()
    assert_as_plain_torch(run, references, "--scaler --leave-out 14")


@pytest.mark.gpu
@slow
def test_an_exchange_on_one_node_finds_the_gpu_that_gives_nan(launcher):
    run = run_job(launcher, "--on-nan=skip --min-world-size=1 --inject=nan-device:rank=0,step=14")
    assert run.code == 0 and run.effects("SkipSteps") == [], run.text()
    assert [its["slot"][1] for its in run.effects("ExcludeSlot")] == [0], run.text()


LOOP = """
import sys, torch, resilient
from torch.distributed.fsdp import fully_shard

torch.manual_seed(0)
outside = torch.nn.Linear(2, 2)

@resilient.train
def main(job):
    torch.manual_seed(0)
    net = (outside if "outside" in sys.argv else torch.nn.Linear(2, 2)).to(job.device)
    is_sharded = "sharded" in sys.argv
    model = fully_shard(net) if is_sharded else torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if "saves" in sys.argv:
        job.every(1, lambda: print(f"{job.step}\\n", end="", flush=True))
    job.protect(model=model, optimizer=optimizer)
    while job.step < 15:
        loss = model(torch.randn(2, device=job.device)).square().sum()
        assert "asserts" not in sys.argv or loss.isfinite()
        loss.backward()
        if "rate" in sys.argv and job.step == 10:
            optimizer.param_groups[0]["lr"] = torch.inf
        optimizer.step()
        optimizer.zero_grad()
        if "saves" in sys.argv and (job.rank, job.step) == (1, 5):
            net.bias.data.to_local().fill_(torch.nan)
        if "stops" in sys.argv and job.step == 10:
            job.stop()
        job.commit()
        if "section" in sys.argv and job.step == 15:
            with job.section("spoil"):
                net.bias.data[0] = torch.nan
    print(f"{job.rank} ends with {loss.item()}\\n", end="", flush=True)

main()
"""

NAN_IN_STEP_9 = "--inject=nan-gradient:rank=0,step=9", "--memory-checkpoint-every=6"


@pytest.fixture
def loop(launch, shared_script):
    def run(arguments: str, *options: str):
        keywords = {"script": shared_script(LOOP), "arguments": tuple(arguments.split())}
        return launch(*options, **keywords, num_ranks=2).wait()

    return run


@slow
@pytest.mark.parametrize("layout", ["", "sharded"])
def test_a_stop_writes_no_poison_that_nobody_has_noticed(loop, tmp_path, layout):
    disk = f"--checkpoint-dir={tmp_path / 'c'}"
    run = loop(f"stops {layout}", disk, *NAN_IN_STEP_9)
    assert run.code == 75 and steps_without_nan(tmp_path / "c") == [6], run.text()
    assert re.search(r"step 11 is given up.* model\.", run.stderr), run.text()
    run, expected = loop(layout, disk), loop(layout)
    assert sorted(run.stdout.splitlines()) == sorted(expected.stdout.splitlines()) != []


@slow
def test_no_rank_saves_its_shard_if_another_one_is_poisoned(loop):
    run = loop("sharded saves")
    assert run.code == 1 and max(map(int, run.stdout.split())) == 5, run.text()


@slow
def test_a_model_outside_of_the_train_function_loses_its_poison_at_step_0(loop):
    run, expected = loop("outside", "--inject=nan-gradient:rank=0,step=1"), loop("outside")
    assert sorted(run.stdout.splitlines()) == sorted(expected.stdout.splitlines()) != [], run.text()


@slow
def test_a_start_refuses_a_checkpoint_with_nan(loop, tmp_path):
    disk = f"--checkpoint-dir={tmp_path / 'c'}"
    assert loop("stops", disk, "--on-nan=ignore", *NAN_IN_STEP_9).code == 75
    run = loop("", disk)
    assert run.code == 2 and re.search("NaN .*checkpoint of step 11", run.stderr), run.text()


@slow
def test_an_error_that_poison_has_caused_is_not_blamed_on_the_script(loop):
    run = loop("asserts", *NAN_IN_STEP_9)
    assert run.code == 0 and "AssertionError" not in run.stderr, run.text()


@slow
@pytest.mark.parametrize(
    ("argument", "line"),
    [
        ("rate", "FAILED at step 10: model.weight .*ranks 0 and 1"),
        ("section", "between the steps"),
    ],
)
def test_poison_from_outside_of_the_gradients_ends_the_job_unless_it_is_ignored(
    loop, argument, line
):
    run = loop(argument)
    assert run.code == 1 and re.search(line, run.stderr), run.text()
    run = loop(argument, "--on-nan=ignore")
    assert run.code == 0 and run.generations == 1, run.text()


SAVES_AFTER_BREAK = """
import torch, resilient
@resilient.train
def main(job):
    model = torch.nn.Linear(1, 1).to(job.device)
    optimizer, loader = torch.optim.SGD(model.parameters()), job.loader(torch.ones(8, 1), 1)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(1):
        for x in loader:
            model(x.to(job.device)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            if job.step == 5:
                break
        print("saves", bool(model.state_dict()["bias"].isfinite()))
main()
"""


@slow
def test_a_script_saves_no_nan_after_a_break(launcher, launch):
    option, script = "--inject=nan-gradient:step=5", launcher.script(SAVES_AFTER_BREAK)
    run = launch(option, script=script, num_ranks=1).wait()
    assert (run.code, run.stdout) == (0, "saves True\n"), run.text()
