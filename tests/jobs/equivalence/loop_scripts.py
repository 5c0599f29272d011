"""The rows with loops of other forms, and with mistakes that the job refuses. See table.py."""

import copy
import math
import random
from collections import defaultdict
from dataclasses import dataclass

import numpy
import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel as DDP

from tests.jobs.equivalence.parts import Points, State, adam, fit, loss_of, net, parallel, update
from tests.jobs.equivalence.recording import note_samples, reached
from tests.jobs.equivalence.table import row

RANDOM = "each rank draws its own random numbers"

# ------------------------------------------------------------ what a loop does besides its steps


class Shaken(Points):
    def input_of(self, index):
        return self.inputs[index] + torch.rand(())


def loader_of(job, kind=Points, **options):
    """Return a loader with seven steps in an epoch. The last one has fewer samples."""
    return job.loader(kind(52), 4, shuffle=True, **options)


@row("rank=1,step=8", also_in=("fsdp",), differs_on_fewer=RANDOM)
def own_weights_loaded_after_protect(job):
    """The bits are the same, so the job must not take this for a late initialisation."""
    model = parallel(job.build(net))
    optimizer, loader = adam(model), loader_of(job, Shaken)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    model.load_state_dict(copy.deepcopy(model.state_dict()))
    for _ in job.epochs(2):
        for batch in loader:
            loss_of(model, batch).backward()
            update(optimizer)
    return {"model": model, "optimizer": optimizer}


@row("rank=1,step=8", also_in=("exact",))
def group_that_the_script_adds_again(job):
    model = DDP(job.build(net))
    optimizer, loader = adam(model.module[0]), loader_of(job)
    late = list(model.module[-1].parameters())
    if job.step > 4:
        optimizer.add_param_group({"params": late})
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(2):
        for batch in loader:
            if job.step == 4 and len(optimizer.param_groups) == 1:
                optimizer.add_param_group({"params": late})
            loss_of(model, batch).backward()
            if loader.step_due:
                update(optimizer)
    return {"model": model, "optimizer": optimizer}


@row("rank=1,step=8", also_in=("exact",))
def copied_average(job):
    model = DDP(job.build(net))
    average = copy.deepcopy(model.module).requires_grad_(False)
    optimizer, loader = adam(model), loader_of(job)
    job.protect(model=model, optimizer=optimizer, loader=loader, average=average)
    for _ in job.epochs(2):
        for batch in loader:
            loss_of(model, batch).backward()
            if loader.step_due:
                update(optimizer)
                for old, new in zip(average.parameters(), model.parameters(), strict=True):
                    old.lerp_(new.detach(), 0.1)
    return {"model": model, "optimizer": optimizer, "average": average}


@row("rank=1,step=8", also_in=("exact",), differs_on_fewer=RANDOM)
def skipped_steps(job):
    model = DDP(job.build(net))
    optimizer, loader = adam(model), loader_of(job, Shaken)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(2):
        for batch in loader:
            loss_of(model, batch).backward()
            if loader.step_due and job.step % 5 == 2:
                optimizer.zero_grad()
                job.skip()
            elif loader.step_due:
                update(optimizer)
    return {"model": model, "optimizer": optimizer}


class Results:
    """The step and the loss of each evaluation."""

    def __init__(self) -> None:
        self.losses = []

    def state_dict(self):
        return {"losses": list(self.losses)}

    def load_state_dict(self, state) -> None:
        self.losses = list(state["losses"])


def fit_with_evaluations(job, *, is_section):
    """Evaluate after every fourth step, in a random order. The result sets the learning rate."""
    model, data, results = DDP(job.build(net)), Points(52), Results()
    optimizer, loader = adam(model), loader_of(job)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, "min", 0.7, 0, threshold=0.5)

    def evaluate():
        ids = torch.randperm(len(data))[job.rank :: job.world_size]
        labels = data.inputs[ids, :3].argmax(1)
        with torch.no_grad():
            total = F.cross_entropy(model(data.inputs[ids]), labels, reduction="sum")
        reached("evaluation", job.step)
        dist.all_reduce(total)
        results.losses.append([job.step, round(total.item(), 6)])
        plateau.step(results.losses[-1][1])

    if not is_section:
        job.every(4, evaluate)
    job.protect(model=model, optimizer=optimizer, loader=loader, results=results, plateau=plateau)
    for _ in job.epochs(2):
        for batch in loader:
            loss_of(model, batch).backward()
            if loader.step_due:
                update(optimizer)
                if is_section and job.step % 4 == 3:
                    with job.section("evaluate"):
                        evaluate()
    assert [step for step, _ in results.losses] == [4, 8, 12]
    return {"model": model, "optimizer": optimizer, "losses": results.losses}


@row("rank=1,at=evaluation.4 rank=1,step=8", also_in=("exact",))
def evaluation_in_a_section(job):
    return fit_with_evaluations(job, is_section=True)


@row("rank=1,at=evaluation.4 rank=1,at=evaluation.8", also_in=("exact",))
def evaluation_that_is_cut_short(job):
    return fit_with_evaluations(job, is_section=False)


@row("rank=1,step=7", also_in=("gpu",), without=("fewer",))
def batch_that_is_drawn_one_step_early(job):
    """The script has no loader, so fewer ranks would draw fewer samples."""
    torch.manual_seed(job.rank)
    model, data = DDP(net()), Points()
    optimizer, ahead = adam(model), State(ids=torch.randint(96, (8,)))
    job.protect(model=model, optimizer=optimizer, ahead=ahead)
    for _ in range(job.step, 12):
        for _ in range(2):
            note_samples(ahead.ids)
            outputs = model(data.inputs[ahead.ids].to(job.device))
            ahead.ids = torch.randint(96, (8,))
            outputs.square().mean().backward()
        update(optimizer)
        job.commit()
    return {"model": model, "optimizer": optimizer}


# ------------------------------------------------------------ faults all over an epoch

DATA = torch.randn(72, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
DATA[:, 0] = torch.arange(72) / 64  # the number of the sample


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.norm, self.dropout = nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout(0.1)
        self.temperature = 1.0

    def forward(self, x):
        return self.dropout(self.norm(self.first(x).tanh())) / self.temperature


def set_up(job, **options):
    torch.manual_seed(job.rank)
    random.seed(job.rank)
    model = DDP(Net().double(), **options)
    return model, torch.optim.AdamW(model.parameters(), lr=0.1), job.loader(DATA, 6, shuffle=True)


def step(model, optimizer, batch, inputs=None):
    """Train on a batch, or on inputs that the script has made of it."""
    note_samples((batch[:, 0] * 64).long())
    inputs = batch if inputs is None else inputs
    loss = (model(inputs) - inputs).square().mean()
    loss.backward()
    update(optimizer)
    return loss


def loop_row(more_places=""):
    """Ranks die before each of the first batches of epoch 1, and twice after its last one."""
    places = "rank=0,at=1.1 rank=1,at=1.0 rank=1,at=1.2"
    places += f" rank=0,at=1.after rank=1,at=1.after {more_places}"
    return row(places, also_on=3, differs_on_fewer=RANDOM, is_silent=True)


@loop_row()
def code_before_the_batches(job):
    model, optimizer, loader = set_up(job)
    target = copy.deepcopy(model.module).requires_grad_(False).eval()
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    stats, history = State(temperature=2.0, num_steps=0), []
    job.protect(
        model=model, optimizer=optimizer, loader=loader, target=target, decay=scheduler,
        stats=stats, history=history,
    )  # fmt: skip
    for epoch in job.epochs(3):
        stats.temperature *= 0.9
        temperature = model.module.temperature = stats.temperature
        example = next(iter(loader))
        if job.rank == 0:
            for x in loader:
                assert torch.equal(x, example)
                break
        first_step, size, is_warm = stats.num_steps, random.randrange(2, 7), stats.num_steps > 4
        noise = torch.randperm(4) / 4
        if epoch:
            scheduler.step()
            target.load_state_dict(model.module.state_dict())
            with torch.no_grad():
                model.module.first.weight.mul_(0.5)
        rate = scheduler.get_last_lr()[0]
        with torch.no_grad():
            model.module(DATA)  # this changes the buffers
        losses = []
        history.append(losses)
        sums = stats.sums = torch.zeros(4, dtype=torch.float64)
        for i, x in enumerate(loader, loader.num_done):
            reached(epoch, i)
            losses.append(step(model, optimizer, x, (target(x) + noise)[:size]).item())
            stats.num_steps += 1
            sums += x.sum(0)
        reached(epoch, "after")
        history.append([stats.num_steps - first_step, temperature, is_warm, rate])
        history.append([example.sum().item(), *sums.tolist()])
    return {"model": model, "history": history}


@loop_row("rank=-1,at=2.after rank=0,at=end")
def objects_of_the_last_batch(job):
    """No variable of the last batch is protected, and no such object could be."""
    model, optimizer, loader = set_up(job)
    history = []
    job.protect(model=model, optimizer=optimizer, loader=loader, history=history)
    for epoch in job.epochs(3):
        for i, x in enumerate(loader, loader.num_done):
            reached(epoch, i)
            loss = step(model, optimizer, x)
            normal, node = torch.distributions.Normal(loss, 2.0), loss.grad_fn
        with job.section("log"):
            history.append([job.step, normal.mean.item(), node.name(), x.sum().item()])
        reached(epoch, "after")
        history.append(torch.rand(()).item())
    reached("end")
    return {"model": model, "history": history, "loss": loss.item()}


@loop_row("rank=-1,at=0.after rank=-1,at=2.after")
def breaks(job):
    """Epoch 0 ends before an optimizer step, and epoch 1 after one."""
    model, optimizer, loader = set_up(job)
    history = []
    job.protect(model=model, optimizer=optimizer, loader=loader, history=history)
    for epoch in job.epochs():
        for i, x in enumerate(loader, loader.num_done):
            reached(epoch, i)
            if (epoch, i) == (0, 3):
                break
            loss = step(model, optimizer, x)
            if (epoch, i) == (1, 2):
                break
        model.module.first.weight.data.mul_(0.5)
        history.append([job.step, i, loss.item() if epoch else None])
        reached(epoch, "after")
        if epoch == 2:
            break
    return {"model": model, "history": history}


@loop_row()
def changes_in_place(job):
    """Writes through `.data` do not change the version of a tensor."""
    model, optimizer, loader = set_up(job)
    target = nn.Linear(4, 4).double().requires_grad_(False)
    target.load_state_dict(model.module.first.state_dict())  # each rank has its own seed
    stats, sums = State(total=None, average=DATA.new_zeros(420, 420)), DATA.new_zeros(4)
    job.protect(
        model=model, optimizer=optimizer, loader=loader, target=target, stats=stats, sums=sums
    )
    weight = model.module.first.weight
    for epoch in job.epochs(3):
        if epoch:
            weight.data.mul_(0.5)
            target.weight.data.lerp_(weight.data, 0.5)
        for i, x in enumerate(loader, loader.num_done):
            reached(epoch, i)
            step(model, optimizer, x, target(x))
            sums.data.add_(x.sum(0))
            stats.average.data.add_(weight.data.sum())
        weight.data.add_(0.1)
        model.module.norm.running_mean.data.mul_(0.5)
        stats.total = torch.ones(20) if stats.total is None else stats.total.add_(1)
        reached(epoch, "after")
    return {"model": model, "total": stats.total, "sums": sums, "average": stats.average}


@loop_row("rank=0,at=2.0")
def two_phases(job):
    """The first phase ends early. The second one reads two loaders of different lengths."""
    model, _, loader = set_up(job)
    short, history = job.loader(DATA[:54], 6), []
    optimizer = torch.optim.AdamW(model.module.norm.parameters(), lr=0.1)
    job.protect(model=model, optimizer=optimizer, loader=loader, short=short, history=history)
    for epoch in job.epochs(10):
        for x in loader:
            history += [step(model, optimizer, x).item()]
        if epoch == 0:
            break
    nn.init.eye_(model.module.first.weight)
    model.zero_grad()
    optimizer.add_param_group({"params": model.module.first.parameters()})
    for epoch in job.epochs(3):
        for i, (x, y) in enumerate(zip(loader, short, strict=False), short.num_done):
            reached(epoch, i)
            history.append(step(model, optimizer, x, x + y.mean(0)).item())
        reached(epoch, "after")
        history.append([epoch, *x.shape])
    return {"model": model, "history": history}


@loop_row()
def stages(job):
    model, optimizer, loader = set_up(job)
    losses = []
    job.protect(model=model, optimizer=optimizer, loader=loader, losses=losses)

    def train_until(end):
        for epoch in job.epochs(end):
            for i, x in enumerate(loader, loader.num_done):
                reached(epoch, i)
                loss = step(model, optimizer, x)
            reached(epoch, "after")
            losses.append(loss.item())

    for end in (1, 3):
        train_until(end)
    return {"model": model, "losses": losses}


@loop_row()
def skipped_warm_up(job):
    model, optimizer, loader = set_up(job)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    if job.step < len(loader):
        for _ in job.epochs(1):
            for x in loader:
                step(model, optimizer, x, x / 2)
    for epoch in job.epochs(3):
        for i, x in enumerate(loader, loader.num_done):
            reached(epoch, i)
            step(model, optimizer, x)
        reached(epoch, "after")
    return {"model": model}


@dataclass(slots=True)
class Meter:
    total: float = 0.0


class Noise:
    """A hand-written loader, which reads its own part of the data on each rank."""

    def __init__(self, rank: int, world_size: int) -> None:
        self.position, self.stride = rank, world_size
        self.values = numpy.arange(1 << 20) % 97 / 97

    def read(self) -> float:
        self.position += self.stride
        return float(self.values[self.position])


@loop_row()
def what_scripts_have(job):
    """Plain objects, settings of the model, and a parameter group that is added in epoch 1."""
    model, _, loader = set_up(job, find_unused_parameters=True)
    first = model.module.first.requires_grad_(False)
    optimizer = torch.optim.AdamW(model.module.norm.parameters(), lr=0.1)
    meter, meters, noise = Meter(), defaultdict(Meter), Noise(job.rank, job.world_size)
    draws, stats = numpy.random.default_rng(job.rank), State(best=math.inf, is_new=False)
    job.protect(
        model=model, optimizer=optimizer, loader=loader, meter=meter, meters=meters, noise=noise,
        draws=draws, stats=stats,
    )  # fmt: skip
    for epoch in job.epochs(3):
        if epoch == 1:
            first.requires_grad_(True)
            optimizer.add_param_group({"params": first.parameters(), "lr": 0.01})
        for i, x in enumerate(loader, loader.num_done):
            reached(epoch, i)
            loss = step(model, optimizer, x, x * noise.read() + draws.random()).item()
            meter.total += loss
            meters[i % 2].total += loss
            model.module.temperature *= 0.9
        model.module.dropout.p += 0.1
        stats.best, stats.is_new = min(stats.best, loss), loss < stats.best
        reached(epoch, "after")
    totals = [each.total for each in (meter, *meters.values())]
    return {"model": model, "totals": totals, "stats": vars(stats), "position": noise.position}


# ------------------------------------------------------------ mistakes that the job refuses


def fit_and_forget(job, *forgotten):
    model = DDP(net())
    optimizer, loader = adam(model), loader_of(job)
    objects = {"model": model, "optimizer": optimizer, "loader": loader}
    if kept := {name: value for name, value in objects.items() if name not in forgotten}:
        job.protect(**kept)
    for _ in range(2) if "loader" in forgotten else job.epochs(2):
        for batch in loader:
            loss_of(model, batch).backward()
            update(optimizer)
    return {"model": model}


@row(refusal="comes before the loop")
def nothing_is_protected(job):
    return fit_and_forget(job, "model", "optimizer", "loader")


@row(refusal="the batches of the training loop are not protected")
def forgotten_loader(job):
    return fit_and_forget(job, "loader")


@row(refusal="AdamW trains protected parameters", is_quick=True)
def forgotten_optimizer(job):
    return fit_and_forget(job, "optimizer")


def forever(items):
    while True:
        yield from items


@row(refusal='\n  "held_out" at ')
def endless_validation_stream(job):
    def validate(batches):
        return model(next(batches))

    model, held_out = DDP(net()), forever(Points())
    optimizer, loader = adam(model), loader_of(job)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(2):
        for batch in loader:
            loss_of(model, batch).backward()
            update(optimizer)
            if job.step == 99:
                validate(held_out)
    return {"model": model}


@row(refusal="body.weight is already in a module that DistributedDataParallel has wrapped")
def two_tasks_on_one_body(job):
    model = DDP(net())
    DDP(nn.ModuleDict({"body": model.module[0]}))
    return fit(job, model)


@row(refusal="gradients were cleared between the batches of one step")
def gradients_cleared_too_early(job):
    model = DDP(net())
    optimizer, loader = adam(model), loader_of(job, max_batch_size=2)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(2):
        for batch in loader:
            optimizer.zero_grad()
            loss_of(model, batch).backward()
            if loader.step_due:
                update(optimizer)
    return {"model": model}


@row(refusal="parameters were changed between job.protect() and the first batch", is_quick=True)
def weights_initialised_after_protect(job):
    model = DDP(net())
    optimizer, loader = adam(model), loader_of(job)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    nn.init.constant_(model.module[-1].weight, 0.01)
    for _ in job.epochs(2):
        for batch in loader:
            loss_of(model, batch).backward()
            update(optimizer)
    return {"model": model}


@row(
    refusal="optimizer trains criterion.temperature, which is in no DistributedDataParallel",
    also_in=("exact",),
)
def trained_loss_outside_ddp(job):
    model, criterion = DDP(net()), nn.Module()
    criterion.temperature = nn.Parameter(torch.ones((), dtype=torch.float64))
    optimizer = torch.optim.AdamW([*model.parameters(), criterion.temperature])

    def loss(model, batch):
        return loss_of(lambda inputs: model(inputs) * criterion.temperature, batch)

    return fit(job, model, optimizer=optimizer, loss=loss, criterion=criterion)


class OwnNoise(Points):
    def __init__(self, length: int) -> None:
        super().__init__(length)
        self.draws = numpy.random.default_rng(0)

    def input_of(self, index):
        return self.inputs[index] + self.draws.normal()


OTHER_VALUES = "the dataset OwnNoise returns other values for the same index"


@row(refusal=OTHER_VALUES, also_in=("exact",))
def generator_of_the_data_set(job):
    return fit(job, DDP(net()), loader_of(job, OwnNoise))


@row(refusal=OTHER_VALUES, also_in=("exact",))
def generator_of_the_data_set_in_workers(job):
    return fit(job, DDP(net()), loader_of(job, OwnNoise, num_workers=2))
