"""The rows that change their data, their model or their steps as they go. See table.py."""

import copy
import functools
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.nn.utils import prune
from torch.utils.data import DataLoader, WeightedRandomSampler

from tests.jobs.equivalence.parts import (
    NUM_EPOCHS,
    Points,
    State,
    adam,
    fit,
    loss_of,
    net,
    parallel,
    update,
)
from tests.jobs.equivalence.recording import device, layout, reached
from tests.jobs.equivalence.table import row

stopped = functools.partial(row, is_stopped=True, is_silent=True)
kept = functools.partial(stopped, without=("fewer", "resize"))


@stopped("rank=1,at=epoch.1 rank=0,step=7,at=second-batch rank=1,step=15", also_in=("fsdp",))
def accumulation_across_epochs(job):
    """An epoch has 11 batches. The gradients stay on their rank, and in FSDP, until every third."""
    model = parallel(net())
    optimizer, loader = adam(model), job.loader(Points(88), 4)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(6):
        reached("epoch", epoch)
        for index, batch in enumerate(loader, 11 * epoch + loader.num_done):
            is_due = index % 3 == 2
            if layout() == "fsdp":
                model.set_requires_gradient_sync(is_due)
            with nullcontext() if is_due or layout() == "fsdp" else model.no_sync():
                loss_of(model, batch).backward()
            if is_due:
                update(optimizer)
    return {"model": model, "optimizer": optimizer}


class Mixture:
    """Draws each batch from three parts of the data, with the weights that hold at this moment."""

    def __init__(self, rank, stats):
        self.rank, self.epoch, self.weights, self.stats = rank, 0, [1.0, 1.0, 1.0], stats

    def __len__(self):
        return 12

    def __iter__(self):
        draw = torch.Generator().manual_seed(100 * self.epoch + self.rank)
        for _ in range(len(self)):
            weights = torch.tensor(self.weights) ** self.stats.power
            parts = torch.multinomial(weights, 4, True, generator=draw)
            yield (32 * parts + torch.randint(32, (4,), generator=draw)).tolist()


@kept("rank=1,step=8 rank=0,step=12 rank=1,step=22")
def weights_that_change_within_an_epoch(job):
    model, stats = parallel(net()), State(power=1.0)
    mixture = Mixture(job.rank, stats)
    optimizer, loader = adam(model), job.loader(DataLoader(Points(), batch_sampler=mixture))
    job.protect(model=model, optimizer=optimizer, loader=loader, mixture=mixture, stats=stats)
    for mixture.epoch in job.epochs(NUM_EPOCHS):
        for batch in loader:
            (loss := loss_of(model, batch)).backward()
            update(optimizer)
            if job.step % 5 < 3:
                mixture.weights[job.step % 5] = 4 * loss.item() ** 3
            stats.power = 1 + job.step // 7 / 2
    return {"model": model, "optimizer": optimizer}


@kept("rank=1,step=8 rank=0,step=12 rank=1,step=22")
def sampler_that_each_rank_seeds(job):
    """The weights follow the model before each epoch, and the steps change them for the next."""
    model, data = parallel(net()), Points(600)
    draws = WeightedRandomSampler(torch.ones(600), 48, generator=torch.Generator())
    optimizer, loader = adam(model), job.loader(DataLoader(data, 4, sampler=draws))
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(NUM_EPOCHS):
        draws.generator.manual_seed(100 * epoch + job.rank)
        with torch.no_grad():
            draws.weights = draws.weights * model.module(data.inputs.to(device())).std(1).cpu()
        for batch in loader:
            (loss := loss_of(model, batch)).backward()
            update(optimizer)
            draws.weights[batch[0]] = loss.item()
    return {"model": model, "optimizer": optimizer}


@row(refusal="gives all ranks the same samples")
def sampler_with_one_seed(job):
    model = parallel(net())
    draws = WeightedRandomSampler(torch.ones(96), 48, generator=torch.Generator())
    return fit(job, model, job.loader(DataLoader(Points(), 4, sampler=draws)))


@stopped(
    "rank=0,step=18 rank=0,at=epoch.2 rank=1,step=40",
    without=("fewer",),
)
def pruning_in_later_epochs(job):
    """It prunes after and before the batches, and removes two masks before the training ends. The
    loss depends on the order of the parameters, which pruning changes."""
    model = net()
    layers, wrapped = [(model[0], "weight"), (model[2], "weight")], DDP(model)
    optimizer, loader = adam(model), job.loader(Points(), 4)
    job.protect(model=wrapped, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(4):
        reached("epoch", epoch)
        if epoch == 1:
            prune.l1_unstructured(model[0], "bias", 2)
        if epoch == 2:
            prune.global_unstructured(layers, prune.L1Unstructured, amount=0.2)
        if epoch == 3:
            prune.remove(model[0], "bias")
            prune.remove(*layers[1])
        for batch in loader:
            place = sum(index * param.dim() for index, param in enumerate(model.parameters()))
            (loss_of(wrapped, batch) * place).backward()
            update(optimizer)
        if epoch == 0:
            prune.global_unstructured(layers, prune.L1Unstructured, amount=0.2)
    prune.remove(*layers[0])
    return {"model": model, "optimizer": optimizer}


@stopped("rank=1,step=5 rank=0,step=20", without=("fewer", "resize"))
def search_for_the_rate_in_the_setup(job):
    model = DDP(net(nn.Dropout(0.2)))
    optimizer, loader = adam(model), job.loader(Points(), 4, shuffle=True)
    saved, losses = copy.deepcopy(model.state_dict()), {}
    for exponent, (_, inputs, labels) in zip(range(-9, -3), loader, strict=False):
        (loss := nn.functional.cross_entropy(model(inputs), labels)).backward()
        with torch.no_grad():
            for param in model.parameters():
                param -= 2.0**exponent * param.grad
        model.zero_grad()
        dist.all_reduce(loss := loss.detach())
        losses[2.0**exponent] = loss.item()
    model.load_state_dict(saved)
    optimizer.param_groups[0]["lr"] = min(losses, key=losses.get) / 4
    return fit(job, model, loader, optimizer)
