"""The rows whose own loader the job keeps. Such a job cannot change its size."""

import functools
import itertools
import random

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    IterableDataset,
    Subset,
    default_collate,
)

from tests.jobs.equivalence.parts import (
    NUM_EPOCHS,
    Points,
    State,
    adam,
    fit,
    loss_of,
    loss_of_list,
    net,
    parallel,
    update,
)
from tests.jobs.equivalence.recording import device, reached
from tests.jobs.equivalence.table import row

kept = functools.partial(row, without=("fewer", "resize"))


class Reshuffling(DataLoader):
    """Counts its passes, draws noise, and moves each batch to the device one step early."""

    num_passes = 0

    def set_epoch(self, epoch):
        self.sampler.seed = epoch

    def __iter__(self):
        self.num_passes, ready = self.num_passes + 1, []
        for ids, inputs, labels in super().__iter__():
            noisy = inputs + torch.randn_like(inputs) / self.num_passes
            ready.append((ids, noisy.to(device(), non_blocking=True), labels))
            if len(ready) > 1:
                yield ready.pop(0)
        yield from ready


@kept(
    "rank=1,step=5 rank=0,step=12 rank=1,step=23,at=after-step rank=0,step=30",
    also_in=("fsdp", "gpu"),
    is_quick=True,
    is_stopped=True,
    is_silent=True,
)
def kept_subclass(job):
    model, data = parallel(net(nn.Dropout(0.3))), Points()
    torch.manual_seed(job.rank)
    loader = job.loader(Reshuffling(data, 4, sampler=DistributedSampler(data)))

    def before_epoch(epoch):
        loader.set_epoch(epoch)
        if job.rank == 0:
            next(iter(loader))

    return fit(job, model, loader, before_epoch=before_epoch)


@kept("rank=1,step=5 rank=0,step=10 rank=1,step=23,at=after-step", is_stopped=True)
def kept_lookahead(job):
    model, data = parallel(net(nn.Dropout(0.3))), Points()
    torch.manual_seed(job.rank)
    loader = job.loader(Reshuffling(data, 4, sampler=DistributedSampler(data)), lookahead=2)
    return fit(job, model, loader, before_epoch=loader.set_epoch, loss=loss_of_list)


class OwnShare(IterableDataset):
    """Divides itself, and has a barrier. Its order depends on all earlier epochs."""

    def __init__(self, rank):
        self.points, self.order = Points(600), list(range(rank, 600, 2))

    def __iter__(self):
        dist.barrier()
        random.shuffle(self.order)
        return (self.points[index] for index in self.order[:46])


@kept("rank=0,step=17 rank=1,at=evaluation", is_stopped=True)
def kept_stream(job):
    random.seed(job.rank)
    model, stats = parallel(net()), State(total=0.0)
    optimizer, loader = adam(model), job.loader(DataLoader(OwnShare(job.rank), 4))
    job.protect(model=model, optimizer=optimizer, loader=loader, stats=stats)
    for epoch in job.epochs(NUM_EPOCHS):
        for batch in loader:
            (loss := loss_of(model, batch)).backward()
            update(optimizer)
        if epoch == 1:
            reached("evaluation")
        stats.total += loss.item()
    return {"model": model, "optimizer": optimizer, "total": stats.total}


@kept(refusal="gives all ranks the same batches")
def kept_stream_without_its_rank(job):
    random.seed(0)
    return fit(job, parallel(net()), job.loader(DataLoader(OwnShare(0), 4)))


@kept(refusal="the same samples, because the job keeps it as it is. Pass rebuild=True")
def kept_without_a_division(job):
    model = parallel(net())
    torch.manual_seed(job.rank)
    return fit(job, model, job.loader(Reshuffling(Points(), 4, shuffle=True)))


@kept("rank=1,step=5")
def kept_whole_on_purpose(job):
    return fit(job, parallel(net()), job.loader(DataLoader(Points(48), 4), rebuild=False))


@kept("rank=1,step=12 rank=0,step=27,at=after-step")
def kept_generator(job):
    """It never ends, fills one buffer, follows the step, and counts in a protected object."""
    model, points, stats = parallel(net()), Points(), State(num_read=0)

    def batches():
        draw, buffer = random.Random(job.rank), torch.zeros(4, 6, dtype=torch.float64)
        while True:
            ids, inputs, labels = default_collate([draw.choice(points) for _ in range(4)])
            stats.num_read += 1
            yield ids, buffer.copy_(inputs / (1 + job.step)), labels

    optimizer, loader = adam(model), job.loader(batches())
    job.protect(model=model, optimizer=optimizer, loader=loader, stats=stats)
    for _ in job.epochs(NUM_EPOCHS):
        for batch in itertools.islice(loader, 12 - loader.num_done):
            loss_of(model, batch).backward()
            update(optimizer)
        next(iter(loader))
    return {"model": model, "optimizer": optimizer, "num_read": stats.num_read}


def fit_with_join(job, make_optimizer, wrap):
    """Rank 0 has 12 batches in each epoch, and rank 1 has 9."""
    model = parallel(net())
    data = Subset(Points(), range(job.rank, 96 - 24 * job.rank, 2))
    optimizer, loader = make_optimizer(model), job.loader(wrap(DataLoader(data, 4)))
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(NUM_EPOCHS):
        with model.join():
            for batch in loader:
                loss_of(model, batch).backward()
                update(optimizer)
        if epoch == 1:
            reached("joined")
    return {"model": model, "optimizer": optimizer}


JOINED = "rank=1,step=5 rank=0,step=9,at=after-step rank=0,step=13 rank=0,at=joined rank=1,step=22"


@kept(JOINED, is_stopped=True)
def kept_join(job):
    return fit_with_join(
        job, lambda model: torch.optim.SGD(model.parameters(), 0.1), lambda own: own
    )


@kept(JOINED, is_stopped=True)
def kept_join_without_a_length(job):
    """The moments of Adam stay behind on a rank that has joined, so the ranks then differ."""
    return fit_with_join(job, adam, lambda own: lambda: own)
