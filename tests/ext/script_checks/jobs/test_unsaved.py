"""A value beside the protected objects returns after a kill, or ends the job if it matters."""

from pathlib import Path

import pytest
import torch

from tests.ext.script_checks.jobs.unsaved_script import plain_result
from tests.jobs.launcher.harness import Launcher
from tests.jobs.recovery.harness import Launch, Run, final_state

SCRIPT = Path(__file__).with_name("unsaved_script.py")


def slow(*values: object) -> object:
    return pytest.param(*values, marks=pytest.mark.slow)


def run_killed(launcher: Launcher, place: str, num_ranks: int = 2) -> Run:
    options = "--memory-checkpoint-every=4", f"--inject=kill:rank={num_ranks - 1},step=14"
    arguments = (f"--place={place}",)
    return Launch(
        launcher, *options, script=SCRIPT, arguments=arguments, num_ranks=num_ranks
    ).wait()


@pytest.mark.parametrize(
    ("place", "steps"), [("attributes", [0, 12]), slow("harmless", [0, 12, 8])]
)
def test_the_result_is_that_of_plain_torch_without_a_warning(launcher, place, steps):
    run = run_killed(launcher, place)
    assert run.code == 0 and not run.missed and not run.warnings, run.text()
    assert [plan.resume_point.step for plan in run.plans()] == steps
    for rank in range(2):
        torch.testing.assert_close(final_state(run.out, rank), plain_result(place), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("place", "num_ranks", "name"),
    [
        ("closure", 2, "model.<hooks>.0.count"),
        slow("closure", 1, "model.<hooks>.0.count"),
        slow("state_dict", 2, "keeper.count"),
        slow("state_dict", 1, "keeper.count"),
        slow("global", 2, "TOTALS.calls"),
    ],
)
def test_a_lost_value_that_matters_ends_the_job(launcher, place, num_ranks, name):
    run = run_killed(launcher, place, num_ranks)
    assert run.code == 2 and name in run.stderr and not run.warnings, run.text()


COMPILED = """
import torch, resilient
from torch import nn

class Net(nn.Linear):
    def forward(self, x):
        y = super().forward(x)
        torch._dynamo.graph_break()
        return nn.functional.dropout(y).tanh()

    @torch.compile(backend="aot_eager")
    def penalty(self):
        return self.weight.square().sum()

@torch.compile(backend="aot_eager")
def loss_of(y):
    return y.square().mean()

@resilient.train
def main(job):
    torch.manual_seed(0)
    inner, net = Net(4, 4), Net(4, 4)
    inner.compile(backend="aot_eager")
    model = nn.parallel.DistributedDataParallel(nn.Sequential(net, inner))
    model = torch.compile(model, backend="aot_eager")
    optimizer = torch.optim.AdamW(model.parameters(), lr=torch.tensor(0.01))
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))
    update = torch.compile(lambda: optimizer.step(), backend="eager")
    loader = job.loader(torch.randn(42, 4), 4)
    job.protect(model=model, optimizer=optimizer, scheduler=scheduler, loader=loader)
    for _ in job.epochs(2):
        for x in loader:
            (loss_of(model(x)) + net.penalty()).backward()
            update()
            scheduler.step()
            optimizer.zero_grad()
    assert torch._dynamo.utils.counters["stats"]["unique_graphs"]

main()
"""


@pytest.mark.slow
def test_the_compiler_causes_no_suspicion(launch, launcher):
    """It adds variables to the script, and attributes to its modules and parameters."""
    kills = "--inject=kill:rank=1,step=3", "--inject=kill:rank=1,step=8"
    run = launch(*kills, script=launcher.script(COMPILED), num_ranks=2).wait()
    assert run.code == 0 and not run.warnings, run.text()
    assert [plan.resume_point.step for plan in run.plans()] == [0, 3, 8], run.text()
