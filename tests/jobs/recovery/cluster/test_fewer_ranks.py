"""A job trains on fewer ranks only with permission, and the script can know how it began."""

import pytest

SCRIPT = """
import torch, resilient

@resilient.train
def main(job):
    print(f"{job.first_world_size}\\n", end="")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01 * job.world_size)
    warm_up = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: step / 10)
    job.protect(model=model, optimizer=optimizer, warm_up=warm_up)
    while job.step < 10:
        model(torch.ones(1)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        warm_up.step()
        job.commit()

main()
"""
CHANGED = "first call: optimizer.lr is 0.02 and was 0.03."


@pytest.mark.slow
def test_a_job_ends_without_a_slot_and_continues_on_fewer_ranks_when_asked(
    launch, launcher, tmp_path
):
    """In the second job, no process has seen the first call, and rank 0 is replaced."""
    script, directory = launcher.script(SCRIPT), f"--checkpoint-dir={tmp_path / 'checkpoints'}"
    places = ("step=4", "generation=1,at=restoring", "generation=2,at=restoring")
    faults = [f"--inject=kill:rank=0,{place}" for place in places]
    first = launch(directory, *faults, script=script, num_ranks=3).wait()
    assert (first.code, first.generations) == (70, 3), first.text()
    for words in "2 ranks", "minimum is 3", "--min-world-size", "--nnodes", "--replace no":
        assert words in first.stderr, first.text()
    assert "next start continues" in first.stderr, first.text()
    assert "hyperparameters" not in first.stderr, first.text()

    second = launch(directory, "--inject=kill:rank=0,step=7", script=script, num_ranks=2).wait()
    assert (second.code, second.stdout.split()) == (0, ["3"] * 4), second.text()
    assert second.stderr.count(CHANGED) == second.generations == 2, second.text()


@pytest.mark.slow
def test_one_line_names_a_learning_rate_that_changes_with_the_loss_of_rank_0(launch, launcher):
    options = ("--replace=no", "--inject=kill:rank=0,step=4")
    run = launch(*options, script=launcher.script(SCRIPT), num_ranks=3).wait()
    assert (run.code, run.stdout.split()) == (0, ["3"] * 5), run.text()
    assert run.stderr.count(CHANGED) == 1, run.text()


@pytest.mark.slow
def test_a_size_on_which_the_set_up_fails_costs_no_step(launch, launcher):
    script = SCRIPT.replace("    model = torch", "    assert job.world_size > 1\n    model = torch")
    options = ("--replace=no", "--inject=kill:rank=1,step=4")
    run = launch(*options, script=launcher.script(script), num_ranks=2).wait()
    assert run.code == 0 and "avoids a world size of 1" in run.stderr, run.text()
    last = run.plans()[-1]
    assert (last.world_size, last.resume_point.step) == (2, 4), run.text()


CONDITIONAL = """
import torch, resilient
from torch.utils.data import DataLoader, DistributedSampler

class Prefetcher:
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        return (batch.float() for batch in self.loader)

@resilient.train
def main(job):
    data, model, sampler = torch.arange(24), torch.nn.Linear(1, 1), None
    if job.world_size > 1:
        model, sampler = torch.nn.parallel.DistributedDataParallel(model), DistributedSampler(data)
    own = DataLoader(data, 4, shuffle=sampler is None, sampler=sampler)
    loader = job.loader(Prefetcher(own), rebuild=True)
    optimizer = torch.optim.SGD(model.parameters())
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(3):
        if sampler is not None:
            sampler.set_epoch(epoch)
        for batch in loader:
            model(batch[:, None]).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            print("".join(f"{job.step}:{sample:.0f}\\n" for sample in batch), end="")
            if job.step == 1:
                job.stop()

main()
"""


@pytest.mark.slow
def test_a_sampler_only_on_several_ranks_goes_from_one_to_two_to_one(launch, launcher, tmp_path):
    script, directory = launcher.script(CONDITIONAL), f"--checkpoint-dir={tmp_path / 'saved'}"
    first = launch(directory, script=script, num_ranks=1).wait()
    assert first.code == 75, first.text()
    options = directory, "--replace=no", "--inject=kill:rank=0,step=9"
    second = launch(*options, script=script, num_ranks=2).wait()
    assert second.code == 0 and [its.world_size for its in second.plans()] == [2, 1], second.text()
    trained = {tuple(map(int, its.split(":"))) for its in (first.stdout + second.stdout).split()}
    by_epoch = sorted((step // 6, sample) for step, sample in trained)
    assert by_epoch == [(epoch, sample) for epoch in range(3) for sample in range(24)]
