"""The rows of the table that need only torch. table.py explains what a row is."""

import contextlib
import copy
import functools
import random
import sys
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.func import functional_call
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.optim import lr_scheduler
from torch.utils.checkpoint import checkpoint
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    WeightedRandomSampler,
    default_collate,
)

from tests.jobs.equivalence.parts import (
    NUM_EPOCHS,
    Points,
    adam,
    fit,
    loss_of,
    loss_of_list,
    net,
    parallel,
    sharded,
    update,
)
from tests.jobs.equivalence.recording import note_samples
from tests.jobs.equivalence.table import row

RANDOM = "each rank draws its own random numbers"
LOCAL_STEPS = "each rank makes steps of its own"
LOCAL_STATISTICS = "the buffers depend on the local batch"

# ------------------------------------------------------------ the options of DDP


@row("rank=1,step=5", also_on=3)
def ddp(job):
    return fit(job, DDP(net()))


@row("rank=0,step=7,at=second-batch", also_on=3, is_quick=True)
def accumulation_with_no_sync(job):
    model = DDP(net())
    optimizer, loader = adam(model), job.loader(Points(), 4, shuffle=True, accumulate=2)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(NUM_EPOCHS):
        for index, batch in enumerate(loader):
            is_due = index % 2 == 1
            with contextlib.nullcontext() if is_due else model.no_sync():
                (loss_of(model, batch) / 2).backward()
            if is_due:
                update(optimizer)
    return {"model": model, "optimizer": optimizer}


def accumulate_three(job, loader):
    model = DDP(net())
    optimizer = adam(model)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(NUM_EPOCHS):
        for index, batch in enumerate(loader):
            (loss_of(model, batch) / 3).backward()
            if index % 3 == 2:
                update(optimizer)
    return {"model": model, "optimizer": optimizer}


@row("rank=1,step=5,at=second-batch")
def accumulation_without_no_sync(job):
    return accumulate_three(job, job.loader(Points(), 4, accumulate=3))


@row("rank=0,step=6,at=second-batch")
def accumulation_that_the_loader_does_not_know(job):
    return accumulate_three(job, job.loader(Points(), 4))


@row("rank=1,step=14", differs_on_fewer="each rank uses its local gradient")
def local_gradient_under_no_sync(job):
    """Each rank moves along its own gradient, and the ranks average the gradients from there."""
    model = DDP(net())
    optimizer, loader = adam(model), job.loader(Points(), 4)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(NUM_EPOCHS):
        for batch in loader:
            with model.no_sync():
                F.cross_entropy(model(batch[1]), batch[2]).backward()
            moved = {name: p + 0.5 * p.grad for name, p in model.named_parameters()}
            optimizer.zero_grad()
            loss_of(functools.partial(functional_call, model, moved), batch).backward()
            update(optimizer)
    return {"model": model, "optimizer": optimizer}


def fit_with_local_steps(job, first_epoch):
    """From this epoch on, the ranks step by themselves, and average after every fourth step."""
    model = DDP(net())
    optimizer, loader = torch.optim.SGD(model.parameters(), lr=0.1), job.loader(Points(), 4)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(NUM_EPOCHS):
        for index, batch in enumerate(loader, loader.num_done):
            with model.no_sync() if epoch >= first_epoch else contextlib.nullcontext():
                loss_of(model, batch).backward()
            update(optimizer)
            if index % 4 == 3:
                for parameter in model.parameters():
                    dist.all_reduce(parameter.detach().div_(job.world_size))
    return {"model": model, "optimizer": optimizer}


@row("rank=0,step=14", differs_on_fewer=LOCAL_STEPS)
def local_steps(job):
    return fit_with_local_steps(job, first_epoch=0)


@row("rank=1,step=14", differs_on_fewer=LOCAL_STEPS)
def local_steps_after_a_warm_up(job):
    return fit_with_local_steps(job, first_epoch=1)


OWN_PARAMETERS = "each rank has parameters of its own"


@row("rank=1,step=0", differs_on_fewer=OWN_PARAMETERS)
def frozen_module_outside_ddp(job):
    """Nothing makes this module equal on all ranks. The kill comes before the first step."""
    torch.manual_seed(100 + job.rank)
    model, teacher = DDP(net()), net().requires_grad_(False)

    def loss(model, batch):
        return loss_of(lambda inputs: model(inputs) + teacher(inputs), batch)

    return fit(job, model, loss=loss, teacher=teacher) | {"teacher": teacher}


@row("rank=0,step=14", differs_on_fewer=OWN_PARAMETERS)
def trained_module_outside_ddp(job):
    torch.manual_seed(100 + job.rank)
    both = nn.Sequential(DDP(net()), nn.Linear(3, 3).double())
    return fit(job, both)


@row("rank=1,step=14", differs_on_fewer=OWN_PARAMETERS)
def parameters_that_ddp_ignores(job):
    """A mixture of experts keeps its experts out of DDP in this way."""
    torch.manual_seed(100 + job.rank)
    model = net()
    DDP._set_params_and_buffers_to_ignore_for_model(model, ["2.weight", "2.bias"])
    return fit(job, DDP(model))


class Centred(nn.Module):
    """Subtracts the mean of all inputs so far, so its buffers change the gradients."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("total", torch.zeros(8))
        self.register_buffer("count", torch.tensor(0))

    def forward(self, x):
        self.total += x.detach().sum(0)
        self.count += len(x)
        return x - self.total / self.count


@row("rank=0,step=14", also_on=3, is_quick=True, differs_on_fewer=LOCAL_STATISTICS)
def buffers_that_are_broadcast(job):
    return fit(job, DDP(net(nn.BatchNorm1d(8), Centred())))


@row("rank=0,step=9,at=after-step", differs_on_fewer=LOCAL_STATISTICS)
def buffers_that_are_broadcast_and_a_late_kill(job):
    return fit(job, DDP(net(nn.BatchNorm1d(8), Centred())))


@row("rank=1,step=14,at=optimizer", also_in=("gpu",), differs_on_fewer=LOCAL_STATISTICS)
def buffers_of_each_rank(job):
    return fit(job, DDP(net(nn.BatchNorm1d(8), Centred()), broadcast_buffers=False))


@row("rank=1,step=4,at=after-step", also_on=3)
def static_graph(job):
    return fit(job, DDP(net(), static_graph=True))


@row("rank=0,step=13,at=optimizer")
def gradient_as_bucket_view(job):
    return fit(job, DDP(net(), gradient_as_bucket_view=True))


@row("rank=1,step=0 rank=0,step=7,at=optimizer", is_stopped=True, without=("fewer", "resize"))
def gradients_in_one_buffer(job):
    model, loader = DDP(net()), job.loader(Points(), 4)
    params, optimizer = list(model.parameters()), adam(model)
    flat = torch.zeros(sum(map(torch.numel, params)), dtype=torch.float64)
    for param, part in zip(params, flat.split(list(map(torch.numel, params))), strict=True):
        param.grad = part.view_as(param)
    job.protect(model=model, optimizer=optimizer, loader=loader, flat=flat)
    for _ in job.epochs(NUM_EPOCHS):
        for batch in loader:
            loss_of(model, batch).backward()
            flat.clamp_(-0.05, 0.05)
            optimizer.step()
            flat.zero_()
    return {"model": model, "optimizer": optimizer}


@row("rank=1,step=1 rank=0,step=7", also_on=4)
def small_buckets(job):
    layers = [nn.Linear(8, 8) for _ in range(3)]
    return fit(job, DDP(net(*layers), bucket_cap_mb=0.0005))


class Branches(nn.Module):
    """Sends each sample through one of several layers. The last layer is never used."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(8, 8) for _ in range(7))

    def forward(self, x):
        return torch.stack([self.layers[int(one[:6].argmax())](one) for one in x])


@row("rank=0,step=8,at=optimizer", also_on=3)
def unused_parameters(job):
    return fit(job, DDP(net(Branches()), find_unused_parameters=True))


@row("rank=1,step=8")
def unused_parameters_whose_gradients_are_kept(job):
    """AdamW also moves a parameter whose gradient is zero, but not one without a gradient."""
    model = DDP(net(Branches()), find_unused_parameters=True)
    optimizer = adam(model)
    optimizer.zero_grad = functools.partial(optimizer.zero_grad, set_to_none=False)
    return fit(job, model, job.loader(Points(48), 2), optimizer)


@row("rank=1,step=15")
def sparse_gradients(job):
    def loss(model, batch):
        note_samples(batch[0])
        return (model(batch[0] % 20) - batch[1]).square().mean()

    model = DDP(nn.Embedding(20, 6, sparse=True).double())
    return fit(job, model, optimizer=torch.optim.SparseAdam(model.parameters()), loss=loss)


@row("rank=0,step=5", without=("noise",), differs_on_fewer="each rank rounds its own gradients")
def hook_that_compresses(job):
    model = DDP(net())
    model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    return fit(job, model)


@row("rank=0,step=1 rank=1,step=7", is_stopped=True, without=("fewer", "resize"), is_silent=True)
def hook_with_a_state(job):
    model = DDP(net())
    state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2, min_compression_rate=0.5)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return fit(job, model)


@row("rank=1,step=11,at=after-step")
def hook_of_the_script(job):
    def clamped_mean(_, bucket):
        work = dist.all_reduce(bucket.buffer().div_(job.world_size), async_op=True)
        return work.get_future().then(lambda done: done.value()[0].clamp_(-0.05, 0.05))

    model = DDP(net())
    model.register_comm_hook(None, clamped_mean)
    return fit(job, model)


@row("rank=1,step=13,at=optimizer", also_on=3)
def two_modules_with_two_optimizers(job):
    body, head = DDP(nn.Linear(6, 6).double()), DDP(net())
    first, second = adam(body), torch.optim.SGD(head.parameters(), lr=0.1, momentum=0.9)
    objects = {"body": body, "head": head, "first": first, "second": second}
    loader = job.loader(Points(), 4)
    job.protect(loader=loader, **objects)
    for _ in job.epochs(NUM_EPOCHS):
        for batch in loader:
            loss_of(lambda x: head(body(x)), batch).backward()
            update(first)
            update(second)
    return objects


# ------------------------------------------------------------ the habits of a loop


@row("rank=0,step=12", also_in=("fsdp", "gpu"), differs_on_fewer=RANDOM)
def dropout(job):
    return fit(job, parallel(net(nn.Dropout(0.3))))


@row("rank=1,step=17,at=optimizer", also_on=3, is_quick=True, differs_on_fewer=RANDOM)
def seed_of_each_rank(job):
    torch.manual_seed(100 + job.rank)
    return fit(job, DDP(net(nn.Dropout(0.3))), job.loader(Points(), 4, shuffle=True))


@row("rank=0,step=1", also_on=4, also_in=("fsdp",))
def clipping(job):
    model = parallel(net())
    optimizer, loader = adam(model), job.loader(Points(), 4)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(NUM_EPOCHS):
        for batch in loader:
            loss_of(model, batch).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.3)
            update(optimizer)
    return {"model": model, "optimizer": optimizer}


@row("rank=1,step=16")
def gradient_scaler(job):
    """One sample of each epoch overflows, so the scaler skips its step."""
    model, scaler = DDP(net()), torch.amp.GradScaler("cpu", growth_interval=5)
    optimizer, loader = adam(model), job.loader(Points(), 4)
    job.protect(model=model, optimizer=optimizer, loader=loader, scaler=scaler)
    for _ in job.epochs(NUM_EPOCHS):
        for batch in loader:
            factor = torch.inf if 21 in batch[0] else 1.0
            scaler.scale(loss_of(model, batch) * factor).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
    return {"model": model, "optimizer": optimizer, "scale": scaler.get_scale()}


@row("rank=0,step=17")
def continue_after_nan(job):
    """All ranks leave out two batches of each epoch. One of them is the last batch."""
    data, model = Points(), DDP(net())
    data.inputs[[10, 95], 5] = torch.nan
    optimizer, loader = adam(model), job.loader(data, 4)
    scheduler = lr_scheduler.ExponentialLR(optimizer, 0.95)
    job.protect(model=model, optimizer=optimizer, loader=loader, scheduler=scheduler)
    for _ in job.epochs(NUM_EPOCHS):
        for batch in loader:
            loss = loss_of(model, batch)
            num_bad = loss.isnan().long()
            dist.all_reduce(num_bad)
            if num_bad:
                continue
            loss.backward()
            update(optimizer)
            scheduler.step()
    return {"model": model, "optimizer": optimizer}


@row("rank=1,step=8,at=after-step", also_in=("fsdp",))
def warm_up_and_cosine(job):
    model = parallel(net())
    optimizer = adam(model)
    phases = [
        lr_scheduler.LinearLR(optimizer, 0.2, total_iters=6),
        lr_scheduler.CosineAnnealingLR(optimizer, 30),
    ]
    scheduler = lr_scheduler.SequentialLR(optimizer, phases, [6])
    return fit(job, model, optimizer=optimizer, scheduler=scheduler)


class Delayed(lr_scheduler.LRScheduler):
    """Keeps the learning rate for six steps, and then lets an inner scheduler set it."""

    def __init__(self, inner) -> None:
        self.inner = inner
        super().__init__(inner.optimizer)

    def get_lr(self):
        if self.last_epoch > 6:
            self.inner.step()
        return self.inner.get_last_lr()


@row(refusal="scheduler.inner")
def scheduler_in_a_scheduler(job):
    model = DDP(net())
    optimizer = adam(model)
    scheduler = Delayed(lr_scheduler.CosineAnnealingLR(optimizer, 30))
    return fit(job, model, optimizer=optimizer, scheduler=scheduler)


@row("rank=1,step=15")
def rate_from_the_world_size(job):
    model, peak = DDP(net()), 0.02 * job.first_world_size
    groups = [{"params": layer.parameters()} for layer in model.module[::2]]
    optimizer = torch.optim.SGD(groups, lr=peak)

    def set_rates(epoch):
        for group in optimizer.param_groups:
            group["lr"] = peak / (1 + epoch)

    return fit(job, model, optimizer=optimizer, before_epoch=set_rates)


@row("rank=1,step=27")
def backbone_that_thaws(job):
    model = DDP(net(), find_unused_parameters=True)
    backbone, head = model.module[0].requires_grad_(False), model.module[-1]
    optimizer = adam(head)

    def thaw(epoch):
        if epoch == 1:
            backbone.requires_grad_(True)
            optimizer.add_param_group({"params": backbone.parameters(), "lr": 0.002})

    return fit(job, model, optimizer=optimizer, before_epoch=thaw)


@row("rank=0,step=17", is_stopped=True)
def parameters_that_join_and_leave_a_group(job):
    model = DDP(net())
    optimizer = adam(model.module[-1])

    def thaw(epoch):
        if epoch == 1:
            model.zero_grad()
            optimizer.param_groups[0]["params"].extend(model.module[0].parameters())
            del optimizer.param_groups[0]["params"][0]

    return fit(job, model, optimizer=optimizer, before_epoch=thaw)


class Learner:
    """A plain object with the model, its optimizer, and an average of its weights."""

    def __init__(self, *, is_sharded: bool) -> None:
        model = net()
        average = copy.deepcopy(model).requires_grad_(False)
        self.model = sharded(model) if is_sharded else DDP(model)
        self.averages = [sharded(average) if is_sharded else average]
        self.optimizer, self.count = adam(model), 0

    def update(self, rate: float) -> None:
        self.optimizer.param_groups[0]["lr"] = rate
        update(self.optimizer)
        self.count += 1
        for own, its in zip(self.averages[0].parameters(), self.model.parameters(), strict=True):
            own.lerp_(its.detach(), 1 / self.count)


def fit_learner(job, *, is_sharded):
    """The rate follows a counter that begins at `job.step` in each epoch."""
    torch.manual_seed(0)
    learner, loader = Learner(is_sharded=is_sharded), job.loader(Points(), 4)
    job.protect(learner=learner, loader=loader)
    for _ in job.epochs(NUM_EPOCHS):
        num_updates = job.step or learner.count  # the original has no `job.step`
        for batch in loader:
            loss_of(learner.model, batch).backward()
            num_updates += 1
            learner.update(0.02 / num_updates)
    return {"model": learner.model, "optimizer": learner.optimizer, "mean": learner.averages[0]}


@row("rank=0,step=17", is_quick=True)
def modules_in_a_plain_object(job):
    return fit_learner(job, is_sharded=False)


@row("rank=1,step=17", is_stopped=True)
def sharded_modules_in_a_plain_object(job):
    return fit_learner(job, is_sharded=True)


class Best:
    """Keeps the weights of some epoch. They have more than 1 MiB, unless `size` is small."""

    def __init__(self, size: int) -> None:
        self.size, self.weights = size, None

    def state_dict(self):
        return {"weights": self.weights}

    def load_state_dict(self, state):
        self.weights = state["weights"]


def fit_with_assigned_weights(job, wrap):
    """The teacher gets new parameters before each epoch, and the average after each step."""

    def approach(module):
        pairs = zip(module.state_dict().items(), model.state_dict().values(), strict=True)
        module.load_state_dict({key: own.lerp(its, 0.5) for (key, own), its in pairs}, assign=True)

    model, teacher, average = (wrap(net()) for _ in range(3))
    optimizer, loader = adam(model), job.loader(Points(), 4)
    job.protect(model=model, optimizer=optimizer, loader=loader, teacher=teacher, average=average)
    for _ in job.epochs(NUM_EPOCHS):
        approach(teacher)
        for batch in loader:
            loss_of(model, batch).backward()
            update(optimizer)
            approach(average)
    return {"model": model, "teacher": teacher, "average": average}


@row("rank=0,step=14", is_stopped=True)
def assigned_weights(job):
    return fit_with_assigned_weights(job, DDP)


@row("rank=1,step=14", is_stopped=True)
def assigned_shards(job):
    return fit_with_assigned_weights(job, sharded)


@row("rank=0,step=14", is_stopped=True)
def average_with_aliases(job):
    model, average = DDP(net()), SimpleNamespace(pairs={})
    optimizer, loader = adam(model), job.loader(Points(), 4)
    job.protect(model=model, optimizer=optimizer, loader=loader, average=average)
    for _ in job.epochs(NUM_EPOCHS):
        for batch in loader:
            loss_of(model, batch).backward()
            update(optimizer)
            for param in model.parameters():
                mean, live = average.pairs.setdefault(param, (param.data.clone(), param.data))
                mean.lerp_(live, 0.1)
    means = [mean.flatten() for mean, _ in average.pairs.values()]
    return {"model": model, "average": torch.cat(means)}


class DeclaredAverage(getattr(sys.modules.get("resilient"), "Protectable", object)):
    """The original runs without the package."""

    def __init__(self, model):
        self.weights = {name: its.detach().clone() for name, its in model.named_parameters()}
        self.count = 1

    def tensors(self):
        return self.weights

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]


@row("rank=0,step=14", is_stopped=True)
def declared_average_of_partly_frozen_shards(job):
    model = net()
    model[0].requires_grad_(False)
    model = sharded(model)
    optimizer, loader, average = adam(model), job.loader(Points(), 4), DeclaredAverage(model)
    job.protect(model=model, optimizer=optimizer, loader=loader, more=SimpleNamespace(ema=average))
    for _ in job.epochs(NUM_EPOCHS):
        for batch in loader:
            loss_of(model, batch).backward()
            update(optimizer)
            average.count += 1
            for name, param in model.named_parameters():
                average.weights[name].data.lerp_(param.data, 1 / average.count)
    return {"model": model, "average": [whole(its) for its in average.weights.values()]}


def fit_with_owners(job, model, *, size, average=None):
    """Only rank 0 has most objects, and only the last of three ranks has the counter."""
    optimizer, loader = adam(model), job.loader(Points(), 4)
    own, common = {}, {"sum": torch.zeros((), dtype=torch.float64)}
    if job.rank == 0:
        saver = SimpleNamespace(model=model, optimizer=optimizer, net=average, num_steps=0)
        own = {"saver": saver, "best": Best(size), "history": []}
    if job.rank == job.world_size - 1 and job.first_world_size == 3:
        own["counter"] = torch.zeros(1)
    job.protect(model=model, optimizer=optimizer, loader=loader, common=common, **own)
    for epoch in job.epochs(NUM_EPOCHS):
        for batch in loader:
            loss_of(model, batch).backward()
            update(optimizer)
            weights = [whole(param.detach()) for param in model.parameters()]
            own.get("counter", torch.zeros(1)).add_(1)
            if job.rank == 0:
                saver.num_steps += 1
                common["sum"] += weights[0].sum()  # all ranks have it, but only rank 0 changes it
                for mean, its in zip(
                    average.parameters() if average else (), weights, strict=False
                ):
                    mean.lerp_(its, 1 / saver.num_steps)
        if job.rank == 0:
            own["history"].append(weights[0].sum())
            if epoch == 0:
                own["best"].weights = weights[-1].repeat(size)
    assert own.get("counter", 24) == 24
    if job.rank:
        return {"model": model}
    values = {"history": own["history"], "best": own["best"].weights, "steps": saver.num_steps}
    return {"model": model, "average": average or 0, **values, **common}


def whole(tensor):
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor


@row("rank=0,step=17", also_on=3, is_quick=True, is_stopped=True)
def small_objects_of_some_ranks(job):
    return fit_with_owners(job, DDP(net()), size=1)


@row("rank=0,step=17", is_stopped=True)
def large_values_of_rank_0(job):
    return fit_with_owners(job, DDP(net()), size=1 << 16)


@row("rank=0,step=17", is_stopped=True)
def average_of_rank_0(job):
    model = DDP(net())
    average = copy.deepcopy(model.module).requires_grad_(False)
    return fit_with_owners(job, model, size=1, average=average)


@row("rank=0,step=17", is_stopped=True)
def fsdp_with_objects_of_rank_0(job):
    model = net()
    average = copy.deepcopy(model).requires_grad_(False)
    return fit_with_owners(job, sharded(model), size=1 << 16, average=average)


class Router(nn.Module):
    """Gives each sample to one of four experts, and counts the samples of each expert."""

    def __init__(self) -> None:
        super().__init__()
        self.experts = nn.Parameter(torch.randn(4, 8))
        self.register_buffer("penalty", torch.zeros(4))
        self.register_buffer("counts", torch.zeros(4), persistent=False)

    def forward(self, x):
        chosen = (x[:, :4] - self.penalty).argmax(1)
        self.counts += chosen.bincount(minlength=4)
        return x * self.experts[chosen]


@row("rank=0,step=10", also_on=3)
def buffer_that_the_script_adds_up(job):
    router = Router()
    model = DDP(net(router), broadcast_buffers=False)
    optimizer, loader = adam(model), job.loader(Points(), 4)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(NUM_EPOCHS):
        for batch in loader:
            loss_of(model, batch).backward()
            dist.all_reduce(router.counts)
            router.penalty += 0.02 * (router.counts - router.counts.mean())
            router.counts.zero_()
            update(optimizer)
    return {"model": model, "optimizer": optimizer}


@row("rank=1,step=7", needs=("torch.distributed.nn",))
def negatives_of_all_ranks(job):
    """The `all_gather` needs local batches of equal size, also at the end of an odd data set."""
    from torch.distributed.nn.functional import all_gather

    def loss(model, batch):
        ids, inputs, _ = batch
        note_samples(ids)
        queries, keys = model(torch.stack([inputs, inputs.flip(1)]))
        own = job.rank * len(ids) + torch.arange(len(ids))
        return F.cross_entropy(queries @ torch.cat(all_gather(keys)).T, own)

    return fit(job, DDP(net()), job.loader(Points(93), 4), loss=loss)


@row("rank=0,step=6", also_on=3, keeps_size="adds up a count of all ranks")
def loss_over_the_tokens_of_all_ranks(job):
    def loss(model, batch):
        ids, inputs, labels = batch
        note_samples(ids)
        counts = ids % 5 > 0
        num_tokens = counts.sum()
        dist.all_reduce(num_tokens)
        losses = F.cross_entropy(model(inputs), labels, reduction="none")
        return (losses * counts).sum() * job.world_size / num_tokens

    return fit(job, DDP(net()), loss=loss)


@row("rank=0,step=6")
def count_of_all_ranks_for_a_log(job):
    def loss(model, batch):
        mean = loss_of(model, batch)
        dist.all_reduce(torch.tensor(len(batch[0])))
        return mean

    return fit(job, DDP(net()), job.loader(Points(), 4), loss=loss)


class ScaledByRanks(torch.optim.SGD):
    """Computes its rate once, in its first step."""

    def step(self, closure=None):
        (group,) = self.param_groups
        group["lr"] = group.setdefault("scaled", group["lr"] * dist.get_world_size())
        return super().step(closure)


@row("rank=0,step=6", keeps_size="computes with the number of ranks")
def optimizer_that_reads_the_world_size(job):
    model = DDP(net())
    return fit(job, model, optimizer=ScaledByRanks(model.parameters(), lr=0.01))


# ------------------------------------------------------------ state that is sharded


class MomentumOfOneRank(torch.optim.Optimizer):
    """The ranks take turns with the parameters. Only the rank of a parameter has its momentum."""

    def __init__(self, parameters) -> None:
        super().__init__(parameters, {"lr": 0.05})

    @torch.no_grad()
    def step(self):
        (group,) = self.param_groups
        for index, parameter in enumerate(group["params"]):
            rank = index % dist.get_world_size()
            if rank == dist.get_rank():
                state = self.state[parameter]
                state["momentum"] = 0.9 * state.get("momentum", 0) + parameter.grad
                parameter.sub_(state["momentum"], alpha=group["lr"])
            dist.broadcast(parameter, rank)


def result_of_sharded_optimizer(job, model, local_optimizer):
    """Return the model, and the state that any rank has for each parameter. Collective."""
    states = local_optimizer.state
    own = {name: states[p] for name, p in model.named_parameters() if states.get(p)}
    parts = [None] * job.world_size
    dist.all_gather_object(parts, own)
    return {"model": model, "optimizer": {name: its[name] for its in parts for name in its}}


@row("rank=1,step=15", also_on=3)
def momentum_on_one_rank(job):
    model = DDP(net())
    optimizer = MomentumOfOneRank(model.parameters())
    fit(job, model, optimizer=optimizer)
    return result_of_sharded_optimizer(job, model, optimizer)


@row("rank=0,step=15", also_on=3, needs=("torch.distributed.optim",))
def zero_redundancy(job):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = DDP(net())
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=0.01)
    fit(job, model, optimizer=optimizer)
    return result_of_sharded_optimizer(job, model, optimizer.optim)


@row("rank=0,step=14", also_on=3, also_in=("gpu",), is_quick=True)
def fsdp(job):
    return fit(job, sharded(net()), job.loader(Points(), 4, shuffle=True))


@row("rank=1,step=14,at=optimizer", differs_on_fewer=LOCAL_STATISTICS)
def fsdp_with_buffers(job):
    return fit(job, sharded(net(nn.BatchNorm1d(8), nn.Dropout(0.3))))


class Counting(nn.Module):
    """Counts its calls in a buffer that its first call creates."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("num_calls", None)

    def forward(self, x):
        self.num_calls = x.new_ones(()) if self.num_calls is None else self.num_calls + 1
        return x


@row("rank=1,step=14", is_stopped=True)
def fsdp_with_a_late_buffer_and_two_optimizers_of_one_layer(job):
    model, loader = sharded(net(Counting())), job.loader(Points(), 4)
    first, second = adam(model), torch.optim.Adam(model[0].parameters(), betas=(0.5, 0.9))
    job.protect(model=model, loader=loader, first=first, second=second)
    for _ in job.epochs(3):
        for batch in loader:
            loss_of(model, batch).backward()
            second.step()
            update(first)
    return {"model": model, "first": first, "second": second}


class Tied(nn.Module):
    """Has two layers with one weight, a recomputed layer, and a parameter without a gradient."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second, self.gate = nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 2)
        self.second.weight = self.first.weight

    def forward(self, x):
        x = checkpoint(self.first, x, use_reentrant=False)
        return self.second(x * (self.gate(x).argmax(1, keepdim=True) + 1))


@row("rank=1,step=9,at=after-step", also_on=3)
def fsdp_with_tied_and_idle_parameters(job):
    return fit(job, sharded(net(Tied())))


# ------------------------------------------------------------ the order of the samples


@row("rank=0,step=11,at=after-step", also_on=4)
def shuffle_with_a_seed(job):
    return fit(job, DDP(net()), job.loader(Points(), 4, shuffle=True, seed=7))


@row("rank=1,step=11", also_on=3, also_in=("fsdp",))
def length_that_needs_padding(job):
    return fit(job, parallel(net()), job.loader(Points(91), 4, shuffle=True))


@row("rank=0,step=10,at=optimizer")
def drop_last_of_the_loader(job):
    """The padding of the sampler completes the last batch, so this batch is not dropped."""
    return fit(job, DDP(net()), job.loader(Points(95), 4, shuffle=True, drop_last=True))


def fit_with(job, data, sampler, **options):
    loader = job.loader(data, 4, sampler=sampler, **options)
    return fit(job, DDP(net()), loader, before_epoch=sampler.set_epoch)


@row("rank=1,step=16", also_on=3)
def own_sampler(job):
    data = Points(91)
    return fit_with(job, data, DistributedSampler(data, seed=3))


@row("rank=0,step=16")
def own_sampler_without_set_epoch(job):
    data = Points()
    return fit(job, DDP(net()), job.loader(data, 4, sampler=DistributedSampler(data)))


@row("rank=1,step=16", is_stopped=True)
def sampler_only_on_several_ranks(job):
    data, is_distributed = Points(91), job.world_size > 1
    sampler = DistributedSampler(data, seed=3) if is_distributed else None
    loader = job.loader(DataLoader(data, 4, shuffle=not is_distributed, sampler=sampler))

    def before_epoch(epoch):
        if is_distributed:
            sampler.set_epoch(epoch)

    model = net()
    found = fit(job, DDP(model) if is_distributed else model, loader, before_epoch=before_epoch)
    return found | {"model": model}


@row("rank=1,step=12")
def drop_last_of_the_sampler(job):
    data = Points(91)
    return fit_with(job, data, DistributedSampler(data, drop_last=True))


@row("rank=0,step=13,at=after-step", also_on=3)
def drop_last_of_both(job):
    data = Points(95)
    return fit_with(job, data, DistributedSampler(data, drop_last=True), drop_last=True)


class SortedShare(DistributedSampler):
    def __iter__(self):
        return iter(sorted(super().__iter__(), key=lambda index: index % 7))


@row("rank=1,step=18")
def subclass_of_distributed_sampler(job):
    data = Points()
    return fit_with(job, data, SortedShare(data))


class EvenFirst(RandomSampler):
    def __iter__(self):
        return iter(sorted(super().__iter__(), key=lambda index: index % 2))


@row("rank=0,step=18")
def subclass_of_random_sampler(job):
    data = Points()
    sampler = EvenFirst(data, generator=torch.Generator().manual_seed(1))
    return fit(job, DDP(net()), job.loader(data, 4, sampler=sampler))


@row("rank=1,step=26,at=optimizer")
def weighted_sampler(job):
    sampler = WeightedRandomSampler(range(1, 97), 96, generator=torch.Generator().manual_seed(1))
    return fit(job, DDP(net()), job.loader(Points(), 4, sampler=sampler))


def batches_with_a_budget():
    """Return 24 batches of two to six samples."""
    return [part.tolist() for part in torch.arange(96).split([2, 6, 3, 5, 4, 4] * 4)]


@row("rank=0,step=15", keeps_size="the batches differ in size")
def batch_sampler(job):
    return fit(job, DDP(net()), job.loader(Points(), batch_sampler=batches_with_a_budget()))


@row("rank=1,step=15")
def batch_sampler_of_torch(job):
    batches = BatchSampler(range(95, -1, -1), 4, drop_last=False)
    return fit(job, DDP(net()), job.loader(Points(), batch_sampler=batches))


@row("rank=1,step=10")
def items_that_are_batches(job):
    points, model = Points(), DDP(net())
    items = [default_collate([points[i] for i in ids]) for ids in batches_with_a_budget()]
    optimizer = adam(model)
    loader = job.loader(items, 1, max_batch_size=1, collate_fn=lambda one: one[0])
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(NUM_EPOCHS):
        for batch in loader:
            loss_of(model, batch).backward()
            if loader.step_due:
                update(optimizer)
    return {"model": model, "optimizer": optimizer}


# ------------------------------------------------------------ the loading of the samples


class Scaled(Points):
    factor = 1.0

    def input_of(self, index):
        return self.inputs[index] * self.factor


def fit_with_growing_factor(job, **options):
    data = Scaled(93)
    loader = job.loader(data, 4, shuffle=True, **options)
    return fit(job, DDP(net()), loader, before_epoch=lambda n: setattr(data, "factor", 1.0 + n))


@row("rank=1,step=17", is_quick=True)
def workers_see_a_change_of_the_data(job):
    return fit_with_growing_factor(job, num_workers=1)


@row("rank=1,step=17,at=after-step", is_stopped=True)
def steps_write_into_the_data(job):
    """The killed rank lacks the write of its last step. The seed of the evaluation counts once."""
    data, model = Scaled(), DDP(net())
    held_out = DataLoader(Points(4), 4, num_workers=1, persistent_workers=True)
    optimizer, loader = adam(model), job.loader(data, 4)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(NUM_EPOCHS):
        for batch in loader:
            loss_of(model, batch).backward()
            update(optimizer)
            data.factor *= 1.01
        list(held_out)
        dist.broadcast(drawn := torch.rand(()), 0)
        data.factor += drawn.item()
    return {"model": model, "factor": data.factor}


@row("rank=0,step=17", differs_on_fewer=RANDOM)
def persistent_workers(job):
    """The loader draws a seed only in the first epoch, which the dropout shows. The workers go on
    with their random numbers in each epoch."""
    loader = job.loader(Noisy(), 4, shuffle=True, num_workers=2, persistent_workers=True)
    return fit(job, DDP(net(nn.Dropout(0.3))), loader)


@row("rank=1,step=15,at=after-step", differs_on_fewer="other workers load the samples")
def worker_init_fn(job):
    """The result shows which worker has loaded each batch."""

    def set_factor(worker_id):
        torch.utils.data.get_worker_info().dataset.factor = 2.0 + worker_id

    return fit(job, DDP(net()), job.loader(Scaled(), 4, num_workers=2, worker_init_fn=set_factor))


@row("rank=0,step=20", differs_on_fewer=RANDOM)
def generator(job):
    """The loader leaves the global generator alone, which the dropout shows. The data worker gets
    its seed of each epoch from this one."""
    loader = job.loader(Noisy(), 4, num_workers=1, generator=torch.Generator().manual_seed(5))
    return fit(job, DDP(net(nn.Dropout(0.3))), loader)


@row("rank=1,step=17", differs_on_fewer=RANDOM)
def workers_of_a_fork_server(job):
    """This is the default since Python 3.14. Each data worker gets a pickled copy of the data."""
    options = {"num_workers": 2, "multiprocessing_context": "forkserver"}
    return fit(job, DDP(net(nn.Dropout(0.3))), job.loader(Noisy(), 4, shuffle=True, **options))


class Noisy(Points):
    def input_of(self, index):
        return self.inputs[index] + 0.1 * torch.randn(6) + 0.1 * random.random()


@row("rank=1,step=19", differs_on_fewer=RANDOM)
def augmentation_in_the_rank(job):
    random.seed(job.rank)
    return fit(job, DDP(net()), job.loader(Noisy(), 4))


class Drifting(Noisy):
    """Also has a generator of its own, and a value that each step changes."""

    def __init__(self):
        super().__init__()
        self.draw, self.shift = random.Random(0), 0.0

    def input_of(self, index):
        return super().input_of(index) + self.shift * self.draw.random()


@row(
    "rank=1,step=5 rank=0,step=10 rank=1,step=23,at=after-step rank=0,step=25",
    also_in=("fsdp",),
    is_stopped=True,
    without=("resize",),
    differs_on_fewer=RANDOM,
    is_silent=True,
)
def lookahead(job):
    random.seed(job.rank)
    data = Drifting()

    def loss(model, batches):
        data.shift += 0.01
        return loss_of_list(model, batches)

    loader = job.loader(data, 4, shuffle=True, lookahead=2)
    return fit(job, parallel(net(nn.Dropout(0.3))), loader, loss=loss)


class Jitter:
    """Prepares each batch one step early, and draws random numbers for it."""

    strength = 0.0

    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        ready = []
        for ids, inputs, labels in self.loader:
            ready.append((ids, inputs + self.strength * torch.randn_like(inputs), labels))
            if len(ready) > 1:
                yield ready.pop(0)
        yield from ready


@row("rank=0,step=19,at=after-step", differs_on_fewer=RANDOM)
def augmentation_in_workers_and_in_a_prefetcher(job):
    torch.manual_seed(job.rank)
    data = Noisy()
    loader = job.loader(
        Jitter(DataLoader(data, 4, sampler=DistributedSampler(data), num_workers=2)), rebuild=True
    )

    def before_epoch(epoch):
        loader.strength = 0.1 * epoch

    return fit(job, DDP(net(nn.Dropout(0.3))), loader, before_epoch=before_epoch)


def fit_and_evaluate(job, held_out):
    """Halve the learning rate whenever the loss of an evaluation has hardly improved."""
    model, losses = DDP(net()), []
    optimizer, loader = adam(model), job.loader(Points(), 4, shuffle=True)
    plateau = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.5)
    job.protect(model=model, optimizer=optimizer, loader=loader, plateau=plateau, losses=losses)
    for _ in job.epochs(NUM_EPOCHS):
        for batch in loader:
            loss_of(model, batch).backward()
            update(optimizer)
        with torch.no_grad():
            total = sum(F.cross_entropy(model(x), y, reduction="sum") for _, x, y in held_out)
        dist.all_reduce(total)
        losses.append(total.item())
        plateau.step(total.item())
    return {"model": model, "optimizer": optimizer, "losses": losses}


@row("rank=0,step=23,at=after-step")
def evaluation_with_a_loader_of_the_job(job):
    return fit_and_evaluate(job, job.loader(Points(22), 4))


@row("rank=1,step=23,at=after-step")
def evaluation_with_a_loader_of_torch(job):
    data = Points(22)
    return fit_and_evaluate(job, DataLoader(data, 4, sampler=DistributedSampler(data)))
