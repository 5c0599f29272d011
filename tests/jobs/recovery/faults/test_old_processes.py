"""What earlier steps and earlier calls have left in a process ends no job."""

import pytest

from tests.support.forms import slow

SCRIPT = """
import os, sys, torch, resilient
from torch.distributed.fsdp import fully_shard

torch._dynamo.config.recompile_limit = 1

@resilient.train
def main(job):
    class Loss(torch.nn.Module):
        def forward(self, y):
            return (y + self.training).square().sum()

    torch.manual_seed(0)
    wrap = fully_shard if "fsdp" in sys.argv else torch.nn.parallel.DistributedDataParallel
    model = wrap(torch.nn.Linear(4, 4))
    loss = torch.compile(Loss(), backend="eager", fullgraph=True) if "tools" in sys.argv else Loss()
    optimizer = torch.optim.AdamW(model.parameters())
    profiler = torch.profiler.profile()
    job.protect(model=model, optimizer=optimizer)
    assert not torch.autograd._profiler_enabled()
    for step in range(job.step, 8):
        if "wear" in sys.argv:
            torch.distributed.barrier()  # all shards have committed the last step
            open(f"{os.getpid()}-{step}", "w").close()
            assert not os.path.exists(f"{os.getpid()}-{step - 5}"), "this process is too old"
        if "tools" in sys.argv and step in (4, 7):
            profiler.start() if step == 4 else (profiler.stop(), profiler.key_averages())
        value = loss(model(torch.full((2, 4), step + job.rank + 1.0)))
        value.backward()
        optimizer.step()
        optimizer.zero_grad()
        job.commit()
    if job.rank == 0:
        print(value.item(), flush=True)

main()
"""


@pytest.mark.parametrize("layout", ["fsdp", slow("ddp")])
def test_new_processes_cure_an_error_of_all_old_ones(launch, shared_script, unbroken, layout):
    job = {"script": shared_script(SCRIPT), "num_ranks": 2}
    options = "--memory-checkpoint-every=100", "--checkpoint-dir=saved"
    run = launch(*options, arguments=(layout, "wear"), **job).wait()
    # The line comes at that time, and in the report.
    assert run.code == 0 and run.stderr.count("starting ranks 0 and 1 again") == 2, run.text()
    assert run.effects("Persist")[0]["step"] == 5, run.text()
    assert run.plans()[-1].resume_point.step == 5, run.text()
    assert run.stdout == unbroken(layout, **job).stdout != "", run.text()


@pytest.mark.slow
def test_the_compiler_and_the_profiler_work_after_faults(launch, shared_script, unbroken):
    """Rank 0 compiles its class again after the first fault. The second one comes in the trace."""
    job = {"script": shared_script(SCRIPT), "num_ranks": 2}
    kills = "--inject=kill:rank=1,step=2", "--inject=kill:rank=1,step=6"
    run = launch(*kills, arguments=("ddp", "tools"), **job).wait()
    assert (run.code, run.generations) == (0, 3), run.text()
    assert "profiler is empty" in run.stderr, run.text()
    assert run.stdout == unbroken("ddp", **job).stdout != "", run.text()
