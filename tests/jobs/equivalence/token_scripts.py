"""The rows that read all batches of a step ahead, and divide the loss by the tokens of all ranks.

Each epoch has 12 steps. The last group is short, so the loader ends before its optimizer step.
"""

import itertools

import torch.distributed as dist
from torch.nn import functional as F
from torch.utils.data import DataLoader, IterableDataset

from tests.jobs.equivalence.parts import NUM_EPOCHS, Points, State, adam, net, parallel
from tests.jobs.equivalence.recording import note_samples, reached
from tests.jobs.equivalence.table import row

AROUND_THE_END = "rank=1,step=11,at=second-batch rank=0,step=23,at=after-step rank=1,at=end.2"


def fit_tokens(job, loader):
    model, stats = parallel(net()), State(total=0)
    optimizer = adam(model)
    job.protect(model=model, optimizer=optimizer, loader=loader, stats=stats)
    for epoch in job.epochs(NUM_EPOCHS):
        batches = iter(loader)
        while group := list(itertools.islice(batches, 3)):
            dist.all_reduce(num_tokens := sum((1 + ids % 7).sum() for ids, _, _ in group))
            optimizer.zero_grad()
            for ids, inputs, labels in group:
                note_samples(ids)
                losses = F.cross_entropy(model(inputs), labels, reduction="none") * (1 + ids % 7)
                (losses.sum() * job.world_size / num_tokens).backward()
            optimizer.step()
        stats.total += job.step
        reached("end", epoch)
    return {"model": model, "optimizer": optimizer, "total": stats.total}


class Uneven(IterableDataset):
    """Each shard has 35 batches, but the last ones differ in size."""

    def __init__(self, shard, num_shards, epoch=0):
        self.points, self.order = Points(315), range(shard, 315, num_shards)[: 105 - shard]

    def __iter__(self):
        return (self.points[index] for index in self.order)


@row(AROUND_THE_END, also_in=("fsdp",), is_stopped=True, is_silent=True)
def tokens_of_a_stream(job):
    return fit_tokens(
        job, job.loader(lambda *place: Uneven(*place), 3, accumulate=3, normalization="step")
    )


@row(AROUND_THE_END, also_on=3, is_stopped=True, is_silent=True)
def tokens_in_groups_that_the_loader_does_not_know(job):
    return fit_tokens(job, job.loader(Points(103 * job.first_world_size), 3, normalization="step"))


@row(AROUND_THE_END, without=("fewer", "resize"), is_stopped=True, is_silent=True)
def tokens_of_a_kept_loader(job):
    return fit_tokens(job, job.loader(DataLoader(Uneven(job.rank, 2), 3), accumulate=3))
