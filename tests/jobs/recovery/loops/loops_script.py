"""Training loops in the forms that people write. Each function returns what it has computed.

Usage: loops_script.py --out DIR FUNCTION [RANK@PLACE ...]. Each RANK is killed once at its PLACE.
"""

from __future__ import annotations

import argparse
import copy
import json
import math
import os
import random
import signal
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

import numpy
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("function")
parser.add_argument("faults", nargs="*")
ARGS = parser.parse_args()
DATA = torch.randn(72, 4, generator=torch.Generator().manual_seed(0))


def reached(*place: object) -> None:
    """Kill this rank if the command line says so. All ranks get here first, so that no rank misses
    the end of a step."""
    dist.barrier()
    fault = f"{dist.get_rank()}@{'.'.join(map(str, place))}"
    if fault in ARGS.faults and not (ARGS.out / fault).exists():
        (ARGS.out / fault).touch()
        os.kill(os.getpid(), signal.SIGKILL)


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout(0.1))
        self.temperature = 1.0

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.layers(x) / self.temperature


def step(model: nn.Module, optimizer: torch.optim.Optimizer, x: torch.Tensor) -> torch.Tensor:
    loss = (model(x) - x).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    return loss


def code_before_the_batches(job, model, optimizer, loader):
    target = copy.deepcopy(model.module).requires_grad_(False).eval()
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    stats, history = resilient.State(temperature=2.0, num_steps=0), []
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
        noise = torch.randperm(24).view(6, 4)
        if epoch:
            scheduler.step()
            target.load_state_dict(model.module.state_dict())
            with torch.no_grad():
                model.module.layers[0].weight.mul_(0.5)
        rate = scheduler.get_last_lr()[0]
        with torch.no_grad():
            model.module(DATA)  # this changes the buffers
        losses = []
        history.append(losses)
        sums = stats.sums = torch.zeros(4)
        for i, x in enumerate(loader, loader.num_done):
            reached(epoch, i)
            losses.append(step(model, optimizer, (target(x) + noise)[:size]).item())
            stats.num_steps += 1
            sums += x.sum(0)
        reached(epoch, "after")
        history.append([stats.num_steps - first_step, temperature, is_warm, rate])
        history.append([example.sum().item(), *sums.tolist()])
    return history


def objects_of_the_last_batch(job, model, optimizer, loader):
    """No variable of the last batch is protected, and no such object could be."""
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
    return history, loss.item()


def breaks(job, model, optimizer, loader):
    """Epoch 0 ends before an optimizer step, and epoch 1 after one."""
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
        model.module.layers[0].weight.data.mul_(0.5)
        history.append([job.step, i, loss.item() if epoch else None])
        reached(epoch, "after")
        if epoch == 2:
            break
    return history


def changes_in_place(job, model, optimizer, loader):
    """Writes through `.data` do not change the version of a tensor."""
    target = nn.Linear(4, 4).requires_grad_(False)
    target.load_state_dict(model.module.layers[0].state_dict())  # each rank has its own seed
    stats, sums = resilient.State(total=None, average=torch.zeros(600, 600)), torch.zeros(4)
    job.protect(
        model=model, optimizer=optimizer, loader=loader, target=target, stats=stats, sums=sums
    )
    weight = model.module.layers[0].weight
    for epoch in job.epochs(3):
        if epoch:
            weight.data.mul_(0.5)
            target.weight.data.lerp_(weight.data, 0.5)
        for i, x in enumerate(loader, loader.num_done):
            reached(epoch, i)
            step(model, optimizer, target(x))
            sums.data.add_(x.sum(0))
            stats.average.data.add_(weight.data.sum())
        weight.data.add_(0.1)
        model.module.layers[1].running_mean.data.mul_(0.5)
        stats.total = torch.ones(20) if stats.total is None else stats.total.add_(1)
        reached(epoch, "after")
    return stats.total.tolist(), sums.tolist(), stats.average.sum().item()


def two_phases(job, model, optimizer, loader):
    """The first phase ends early. The second one reads two loaders of different lengths."""
    short, history = job.loader(DATA[:54], 6), []
    first, norm, _ = model.module.layers
    optimizer = torch.optim.AdamW(norm.parameters(), lr=0.1)
    job.protect(model=model, optimizer=optimizer, loader=loader, short=short, history=history)
    for epoch in job.epochs(10):
        for x in loader:
            history += [step(model, optimizer, x).item()]
        if epoch == 0:
            break
    nn.init.eye_(first.weight)
    model.zero_grad()
    optimizer.add_param_group({"params": first.parameters()})
    for epoch in job.epochs(3):
        for i, (x, y) in enumerate(zip(loader, short, strict=False), short.num_done):
            reached(epoch, i)
            history.append(step(model, optimizer, x + y).item())
        reached(epoch, "after")
        history.append([epoch, *x.shape])
    return history


def stages(job, model, optimizer, loader):
    losses = []
    job.protect(model=model, optimizer=optimizer, loader=loader, losses=losses)

    def fit(end: int) -> None:
        for epoch in job.epochs(end):
            for i, x in enumerate(loader, loader.num_done):
                reached(epoch, i)
                loss = step(model, optimizer, x)
            reached(epoch, "after")
            losses.append(loss.item())

    for end in (1, 3):
        fit(end)
    return losses


def skipped_warm_up(job, model, optimizer, loader):
    job.protect(model=model, optimizer=optimizer, loader=loader)
    if job.step < len(loader):
        for _ in job.epochs(1):
            for x in loader:
                step(model, optimizer, x / 2)
    for epoch in job.epochs(3):
        for i, x in enumerate(loader, loader.num_done):
            reached(epoch, i)
            step(model, optimizer, x)
        reached(epoch, "after")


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


def what_scripts_have(job, model, optimizer, loader):
    """Plain objects, settings of the model, and a parameter group that is added in epoch 1."""
    first, norm, dropout = model.module.layers
    first.requires_grad_(False)
    optimizer = torch.optim.AdamW(norm.parameters(), lr=0.1)
    meter, meters, noise = Meter(), defaultdict(Meter), Noise(job.rank, job.world_size)
    draws, stats = numpy.random.default_rng(job.rank), resilient.State(best=math.inf, is_new=False)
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
            loss = step(model, optimizer, x * noise.read() + draws.random()).item()
            meter.total += loss
            meters[i % 2].total += loss
            model.module.temperature *= 0.9
        dropout.p += 0.1
        stats.best, stats.is_new = min(stats.best, loss), loss < stats.best
        reached(epoch, "after")
    return meter.total, [its.total for its in meters.values()], vars(stats), noise.position


@resilient.train
def main(job: resilient.Job) -> None:
    torch.manual_seed(job.rank)
    random.seed(job.rank)
    model = DDP(Net(), find_unused_parameters=ARGS.function == "what_scripts_have")
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    result = globals()[ARGS.function](job, model, optimizer, job.loader(DATA, 6, shuffle=True))
    state = {"net": model.state_dict(), "result": json.loads(json.dumps(result))}
    torch.save(state, ARGS.out / f"final-{job.rank}.pt")


main()
