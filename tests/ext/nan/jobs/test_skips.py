"""A skipped step and a batch that the script leaves out work with the habits of other scripts."""

import re

import pytest

from tests.ext.nan.jobs.runs import assert_as_plain_torch, run_job

pytestmark = pytest.mark.slow

SCRIPT = """
import sys, torch, resilient
from torch.optim.swa_utils import AveragedModel

class Shrinks(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self, closure=None):
        for param in self.param_groups[0]["params"]:
            param.mul_(0.99).sub_(0.1 * param.grad)

class Wrapper(torch.optim.Optimizer):  # it runs no hooks
    def __init__(self, base):
        self.base, self.param_groups = base, base.param_groups

    def step(self):
        self.base.step()
        self.param_groups[0]["params"][0].data.mul_(0.9)

@resilient.train
def main(job):
    torch.manual_seed(0)
    habit, model = sys.argv[1], torch.nn.Linear(2, 1)
    optimizer, average = Shrinks(model.parameters(), {}), AveragedModel(model)
    if habit == "lbfgs":
        optimizer = torch.optim.LBFGS(model.parameters(), max_iter=2)
    update, loader = optimizer.step, job.loader(torch.randn(2000, 2), 2)
    other = Shrinks([torch.nn.Parameter(torch.ones(1))], {})
    if "wrapped" in sys.argv:
        optimizer, update = Wrapper(optimizer), lambda: optimizer.step()
        optimizer.zero_grad = optimizer.base.zero_grad
    job.protect(model=model, optimizer=optimizer, other=other, average=average, loader=loader)

    def backward():
        optimizer.zero_grad()
        (loss := model(x).square().mean()).backward()
        return loss

    for _ in job.epochs(max_steps=14):
        for x in loader:
            if habit == "waits" and job.is_skipped:
                continue
            if habit == "lbfgs":
                update(backward)
            elif not backward().isfinite():
                print("left out")
                continue
            elif habit == "by hand" and job.step == 7:
                job.skip()
            else:
                update()
            average.update_parameters(model)
    print([its.tolist() for its in average.state_dict().values()])

main()
"""


@pytest.fixture
def run(launch, shared_script):
    def run(habit: str, *options: str, code: int = 0):
        done = launch(
            *options, script=shared_script(SCRIPT), arguments=habit.split("+"), num_ranks=1
        ).wait()
        assert done.code == code, done.text()
        return done

    return run


def test_no_optimizer_runs_in_a_skipped_step_and_an_average_counts_it(run):
    """After the NaN, the script leaves out each batch, so no further copy would find it."""
    nan = "--inject=nan-gradient:step=10", "--memory-checkpoint-every=9"
    *left_out, result = run("usual", "--skip-steps=7", *nan).stdout.splitlines()
    assert len(left_out) == 300 and [result] == run("by hand").stdout.splitlines()


def test_a_wrapper_without_hooks_does_nothing_in_a_skipped_step(run):
    assert run("usual+wrapped", "--skip-steps=7").stdout == run("by hand+wrapped").stdout != ""


BATCH_NORM = """
import torch, resilient

@resilient.train
def main(job):
    torch.manual_seed(0)
    model, loader = torch.nn.BatchNorm1d(2), job.loader(torch.randn(80, 2), 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(1):
        for x in loader:
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    print(model.num_batches_tracked.item())

main()
"""


def test_a_skipped_step_between_two_checkpoints_takes_back_only_its_own_statistics(
    launch, shared_script
):
    options = "--memory-checkpoint-every=10", "--skip-steps=27", "--spares=0"
    run = launch(*options, script=shared_script(BATCH_NORM), num_ranks=1).wait()
    assert (run.code, run.stdout) == (0, "39\n"), run.text()


def test_a_script_that_never_makes_its_skipped_step_is_not_done(run):
    assert re.search("step 7 .*never ends", run("waits", "--skip-steps=7", code=2).stderr)


def test_the_old_gradients_of_lbfgs_are_not_taken_for_wrong_ones(run):
    """Each of the two checks repeats its step once, from the first call of the closure."""
    assert run("lbfgs", "--verify-every=5", "--skip-steps=7").generations == 3


@pytest.mark.parametrize("layout", ["ddp", "fsdp"])
def test_the_last_lines_lead_past_bad_batches(launcher, references, tmp_path, layout):
    """Both ends of each epoch cannot be loaded, and step 5 of each epoch cannot be computed."""
    disk = f"--checkpoint-dir={tmp_path / 'c'}"
    arguments = f"--layout={layout} --zip --damaged 0 191 --too-long 85"
    for skipped, samples, advice in (
        ("0", "batch 5 of inputs .*epoch 0 .* 81, 83, 85, ", "0,5"),
        ("0,5", "189, 191 .*batch 11 of inputs .*epoch 0", "0,5,11"),
    ):
        run = run_job(launcher, f"{disk} --skip-steps={skipped}", arguments)
        last_lines = run.stderr.partition("FAILED at step")[2]
        assert re.search(samples, last_lines), run.text()
        assert f"--skip-steps {advice}. " in last_lines, run.text()
    kills = "--inject=kill:rank=0,step=13 --inject=kill:rank=1,step=17"
    run = run_job(launcher, f"{disk} --skip-steps=11,12,17,23 {kills}", arguments)
    assert_as_plain_torch(run, references, f"--layout={layout} --leave-out 0 5 11 12 17 23")
