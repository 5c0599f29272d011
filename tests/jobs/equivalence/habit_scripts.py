"""The rows whose code must run when and as torch runs it, although the job has hooks there. See
table.py."""

import functools
import itertools

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.optim.swa_utils import AveragedModel, update_bn
from torch.utils.data import DataLoader, DistributedSampler

from tests.jobs.equivalence.parts import Points, adam, fit, loss_of, net, parallel, update
from tests.jobs.equivalence.recording import device, note_samples, reached
from tests.jobs.equivalence.table import row

# ------------------------------------------------------------ the arguments of `optimizer.step`


class Sam(torch.optim.Optimizer):
    """Climbs along the gradient, calls its closure there, and descends from the old weights."""

    @torch.no_grad()
    def step(self, closure, scale=1.0):
        params = self.param_groups[0]["params"]
        before = [param.clone() for param in params]
        for param in params:
            param.add_(param.grad, alpha=0.5)
        self.zero_grad()
        with torch.enable_grad():
            closure()
        for param, old in zip(params, before, strict=True):
            param.copy_(old - scale * self.defaults["lr"] * param.grad)


class Descent(torch.optim.Optimizer):
    """Takes a factor as its first argument, and never calls its closure."""

    @torch.no_grad()
    def step(self, factor, closure=None):
        for param in self.param_groups[0]["params"]:
            param.sub_(param.grad, alpha=factor * self.defaults["lr"])


def fit_with(job, kind, step):
    """Run the usual loop. `step` gets the optimizer, and a function that computes the gradients."""
    model = parallel(net())
    optimizer, loader = kind(model.parameters(), {"lr": 0.1}), job.loader(Points(), 4)
    job.protect(model=model, optimizer=optimizer, loader=loader)

    def backward(batch):
        optimizer.zero_grad()
        (loss := loss_of(model, batch)).backward()
        return loss

    for _ in job.epochs(2):
        for batch in loader:
            step(optimizer, functools.partial(backward, batch))
    return {"model": model, "optimizer": optimizer}


@row("rank=1,step=5,at=second-batch rank=0,step=15,at=optimizer", also_in=("fsdp",), is_quick=True)
def closure_after_a_climb(job):
    def step(optimizer, backward):
        backward()
        optimizer.step(backward, scale=0.5)

    return fit_with(job, Sam, step)


@row("rank=1,step=5")
def number_and_unused_closure(job):
    def step(optimizer, backward):
        backward()
        optimizer.step(0.5, **{"closure": backward} if job.step % 2 else {})

    return fit_with(job, Descent, step)


@row("rank=1,step=5,at=optimizer", also_in=("gpu", "exact"), without=("fewer",))
def closure_as_in_lightning(job):
    def adam(params, defaults):
        return torch.optim.Adam(params, **defaults, fused=True)

    return fit_with(job, adam, lambda optimizer, backward: optimizer.step(closure=backward).item())


# ------------------------------------------------------------ loaders that change


class Noisy(Points):
    def input_of(self, index):
        return self.inputs[index] + torch.rand(())


def own_loader(data, batch_size, epoch=0, **options):
    sampler = DistributedSampler(data)
    sampler.set_epoch(epoch)
    return DataLoader(data, batch_size, sampler=sampler, **options)


@row("rank=1,step=30 rank=0,step=36 rank=1,step=38", without=("fewer",), is_stopped=True)
def batch_size_doubled_in_each_epoch(job):
    own = own_loader(Points(192), 2)

    def double(epoch):
        own.sampler.set_epoch(epoch)
        own.batch_sampler.batch_size *= 2

    return fit(job, DDP(net()), job.loader(own), before_epoch=double)


@row("rank=1,step=15", also_in=("fsdp", "exact"))
def batch_size_changed_once(job):
    loader = job.loader(Points(), 4, shuffle=True)

    def change(epoch):
        if epoch == 0:
            loader.batch_sampler.batch_size = 6

    return fit(job, parallel(net()), loader, before_epoch=change)


def fit_on_new_loaders(job, make, data):
    """The other loaders of an epoch, and a look at its own one, must stay evaluations."""
    model = parallel(net(nn.Dropout(0.1) if data is Noisy else nn.Identity()))
    optimizer, first = adam(model), job.loader(Points(), 4, shuffle=True)
    job.protect(model=model, optimizer=optimizer, loader=first)
    for epoch in job.epochs(4):
        scale = job.world_size * sum(len(ids) for ids, _, _ in job.loader(Points(12), 2)) / 24
        loader = make(data(48 + 24 * epoch), 12 - 3 * epoch, epoch) if epoch else first
        next(iter(loader))
        for batch in loader:
            (scale * loss_of(model, batch)).backward()
            if loader.step_due:
                update(optimizer)
    return {"model": model, "optimizer": optimizer}


NEW_EPOCHS = "rank=1,step=14 rank=0,step=16 rank=1,step=17 rank=0,step=23,at=after-step"


@row(NEW_EPOCHS, also_in=("fsdp", "exact"), is_stopped=True)
def new_loader_in_each_epoch(job):
    return fit_on_new_loaders(job, lambda data, size, _: job.loader(data, size, True), Points)


class Share(torch.utils.data.IterableDataset):
    def __init__(self, data, shard, num_shards):
        self.data, self.indices = data, range(shard, len(data), num_shards)

    def __iter__(self):
        return map(self.data.__getitem__, self.indices)


@row(NEW_EPOCHS, is_stopped=True)
def new_stream_in_each_epoch(job):
    def make(data, size, _):
        return job.loader(lambda shard, num_shards, epoch: Share(data, shard, num_shards), size)

    return fit_on_new_loaders(job, make, Points)


@row(NEW_EPOCHS, without=("fewer", "resize"), is_stopped=True)
def new_kept_loader_in_each_epoch(job):
    def make(*arguments):
        return job.loader(own_loader(*arguments), rebuild=False)

    return fit_on_new_loaders(job, make, Noisy)


@row("rank=1,step=2 rank=0,step=7 rank=1,step=20", without=("fewer",))
def short_loader_repeated_in_a_kept_one(job):
    long, short = own_loader(Points(), 4), own_loader(Points(32), 4)
    loader = job.loader(lambda: zip(long, itertools.cycle(short)))
    return fit(job, DDP(net()), loader, loss=lambda m, two: loss_of(m, two[0]) + loss_of(m, two[1]))


def fit_beside(job, pairs_of, short):
    """Train on 12 batches in each epoch, and on those of a short loader beside them."""
    model = DDP(net())
    optimizer, long = adam(model), job.loader(Points(), 4, shuffle=True)
    job.protect(model=model, optimizer=optimizer, long=long, short=short)
    for _ in job.epochs(3):
        for first, second in pairs_of(long, short):
            loss_of(model, [torch.cat(two) for two in zip(first, second, strict=True)]).backward()
            update(optimizer)
    return {"model": model, "optimizer": optimizer}


def forever(loader):
    while True:
        yield from loader


BESIDE = "rank=1,step=3 rank=0,step=7 rank=1,step=12 rank=0,step=23,at=after-step rank=1,step=29"


@row(BESIDE, without=("fewer", "resize"), is_stopped=True, is_quick=True)
def short_loader_in_a_cycle(job):
    short = job.loader(Points(40), 4, shuffle=True)
    return fit_beside(job, lambda long, short: zip(long, itertools.cycle(short)), short)


@row(BESIDE, also_in=("exact",), without=("fewer", "resize"), is_stopped=True)
def short_loader_in_a_generator(job):
    short = job.loader(Points(40), 4, shuffle=True, num_workers=1)
    return fit_beside(job, lambda long, short: zip(forever(short), long, strict=False), short)


@row(BESIDE, without=("fewer", "resize"), is_stopped=True)
def short_kept_loader_across_epochs(job):
    model = DDP(net(nn.Dropout(0.1)))
    optimizer, long = adam(model), job.loader(Points(), 4, shuffle=True)
    short = job.loader(own_loader(Noisy(40), 4), rebuild=False)
    job.protect(model=model, optimizer=optimizer, long=long, short=short)
    others = iter(short)
    for epoch in job.epochs(3):
        short.sampler.set_epoch(epoch)
        for batch in long:
            try:
                other = next(others)
            except StopIteration:
                others = iter(short)
                other = next(others)
            (loss_of(model, batch) + loss_of(model, other)).backward()
            update(optimizer)
    return {"model": model, "optimizer": optimizer}


@row("rank=1,step=15 rank=0,step=30", without=("fewer", "resize"), is_stopped=True)
def more_data_workers_in_each_epoch(job):
    own = own_loader(Noisy(), 4, num_workers=1)

    def change(epoch):
        own.num_workers = (own.num_workers + 1) % 3

    return fit(job, DDP(net()), job.loader(own), before_epoch=change)


@row("rank=1,step=5 rank=0,step=15", without=("fewer",))
def forward_pass_without_gradients(job):
    """DDP does not broadcast the buffers after such a pass, so each rank keeps its statistics."""
    model = DDP(net(nn.BatchNorm1d(8)))
    optimizer, loader, means = adam(model), job.loader(Points(), 4), []
    job.protect(model=model, optimizer=optimizer, loader=loader, means=means)
    for _ in job.epochs(2):
        for batch in loader:
            loss_of(model, batch).backward()
            update(optimizer)
            means.append(model.module[2].running_mean.sum().item())
            with torch.no_grad():
                model(batch[1].to(device()))
    return {"model": model, "optimizer": optimizer, "means": means}


def fit_and_update_statistics(job, loader):
    """Read the training loader again within an epoch, after its batches, and after the loop."""
    model = DDP(net(nn.BatchNorm1d(8)))
    optimizer, average = adam(model), AveragedModel(model.module)
    job.protect(model=model, optimizer=optimizer, loader=loader, average=average)

    def update_statistics():
        update_bn((inputs for _, inputs, _ in loader), average)

    for _ in job.epochs(2):
        for batch in loader:
            if job.step == 5:
                update_statistics()
            loss_of(model, batch).backward()
            update(optimizer)
        average.update_parameters(model.module)
        update_statistics()
    reached("end")
    update_statistics()
    return {"model": model, "optimizer": optimizer, "average": average}


@row("rank=1,step=8 rank=0,step=15 rank=1,at=end", without=("fewer",))
def statistics_from_the_training_loader(job):
    return fit_and_update_statistics(job, job.loader(Noisy(), 4, shuffle=True, num_workers=1))


@row("rank=1,step=8 rank=0,step=12 rank=1,at=end", without=("fewer",))
def statistics_from_a_kept_loader(job):
    return fit_and_update_statistics(job, job.loader(own_loader(Noisy(), 4), rebuild=False))


# ------------------------------------------------------------ the model and its optimizer


@row("rank=1,step=15 rank=0,step=30", also_on=3, also_in=("gpu",), is_stopped=True)
def wrapped_again_after_unfreezing(job):
    module = net()
    module[0].requires_grad_(False)
    model = DDP(module)
    optimizer, loader = adam(module), job.loader(Points(48 * job.first_world_size), 4)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(3):
        if epoch == 1:
            model = DDP(module.requires_grad_(True))
        for batch in loader:
            loss_of(model, batch).backward()
            update(optimizer)
    return {"model": module, "optimizer": optimizer}


@row("rank=1,step=5 rank=0,step=20,at=after-step", without=("resize",), is_stopped=True)
def sparse_momentum(job):
    model = DDP(nn.Embedding(40, 3, sparse=True, dtype=torch.float64))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)

    def loss(model, batch):
        note_samples(batch[0])
        return nn.functional.cross_entropy(model(batch[0] % 40), batch[2])

    fit(job, model, optimizer=optimizer, loss=loss)
    (state,) = optimizer.state.values()
    return {"model": model, "momentum": state["momentum_buffer"].to_dense()}


@row("rank=1,step=5")
def hook_for_all_modules(job):
    nn.modules.module.register_module_forward_hook(
        lambda module, _, output: output / 2 if type(module) is nn.Linear else None
    )
    return fit(job, DDP(net()))
