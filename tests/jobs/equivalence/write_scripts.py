"""The rows that write to protected tensors at odd moments, and by odd means. See table.py.

Each of them begins with its writes late, in a step in which the job looks for nothing.
tests/generated tries many more combinations, but without the launcher and its loop.
"""

import copy

import torch
from torch.nn.parallel import DistributedDataParallel as DDP

from tests.jobs.equivalence.parts import Points, adam, loss_of, net, parallel, update
from tests.jobs.equivalence.recording import reached
from tests.jobs.equivalence.table import row


def train(job, model, before=lambda: None, after=lambda: None, **protected):
    """Run the usual loop, with a call at the top and one at the end of each step."""
    optimizer, loader = adam(model), job.loader(Points(), 4)
    job.protect(model=model, optimizer=optimizer, loader=loader, **protected)
    for _ in job.epochs(2):
        for batch in loader:
            before()
            loss_of(model, batch).backward()
            update(optimizer)
            after()
    return {"model": model, "optimizer": optimizer, **protected}


@row("rank=1,at=swapped.20", also_in=("fsdp", "gpu"), without=("fewer",))
def average_swapped_in_through_data(job):
    """The checkpoints of steps 10 and 20 are copied while the model has the average."""
    model, average = parallel(net()), parallel(net())
    pairs = list(zip(model.parameters(), average.parameters(), strict=True))

    def swap():
        for one, other in pairs:
            kept = one.data.clone()
            one.data.copy_(other.data)
            other.data.copy_(kept)

    def evaluate():
        if job.step in (10, 20):
            swap()
            reached("swapped", job.step)
            reached("evaluated")
            swap()

    def follow():
        for new, old in pairs:
            old.data.lerp_(new.data, 0.1)

    return train(job, model, evaluate, follow, average=average)


@row("rank=1,step=15", also_in=("fsdp", "gpu"))
def large_mask_pruned_through_data(job):
    model = net()
    model.register_buffer("mask", torch.ones(256, 256, device=job.device))

    def prune():
        if job.step == 13:
            model.mask.data[-1, 1::2] = 0

    return train(job, parallel(model), after=prune)


@row("rank=0,step=19", also_in=("gpu",), without=("fewer",))
def average_that_only_rank_0_begins_to_update(job):
    """All ranks protect it, so they are replicas until step 17."""
    model = DDP(net())
    average = copy.deepcopy(model.module).requires_grad_(False)

    def follow():
        if job.rank == 0 and job.step >= 17:
            average[0].weight.lerp_(model.module[0].weight.detach(), 0.1)

    return train(job, model, after=follow, average=average)


@row("rank=1,at=decayed.14", also_in=("fsdp",), without=("fewer",))
def section_at_the_top_of_a_step(job):
    model = parallel(net())

    def decay():
        if job.step == 14:
            with job.section("decay"), torch.no_grad():
                next(model.parameters()).mul_(0.5)
            reached("decayed", job.step)

    return train(job, model, decay)
