"""Training loops in the forms that people write. Each function returns what it has computed.

Usage: loops_script.py --out DIR FUNCTION [RANK@PLACE ...]. Each RANK is killed once at its PLACE.
"""

from __future__ import annotations

import argparse
import copy
import itertools
import json
import os
import random
import signal
from collections import OrderedDict
from dataclasses import dataclass
from pathlib import Path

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
    num_calls = 0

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
    job.protect(model=model, optimizer=optimizer, loader=loader, target=target, decay=scheduler)
    temperature, num_steps, history = 2.0, 0, []
    for epoch in job.epochs(3):
        temperature *= 0.9
        model.module.temperature = temperature
        example = next(iter(loader))
        text = str(example.sum())  # a string keeps the value that the repeated code computes
        if job.rank == 0:
            for x in loader:
                assert torch.equal(x, example)
                break
        first_step, size, is_warm = num_steps, random.randrange(2, 7), job.step > 4
        noise = torch.randperm(24).view(6, 4)
        if epoch:
            scheduler.step()
            target.load_state_dict(model.module.state_dict())
            with torch.no_grad():
                model.module.layers[0].weight.mul_(0.5)
        with torch.no_grad():
            before = model.module(DATA).sum().item()  # this also changes the buffers
        losses = []
        history.append(losses)
        for i, x in enumerate(loader):
            reached(epoch, i)
            losses.append(step(model, optimizer, (target(x) + noise)[:size]).item())
            num_steps += 1
        reached(epoch, "after")
        history.append([num_steps - first_step, before, temperature, is_warm, text])
    return history


@dataclass
class Result:
    loss: torch.Tensor
    inputs: torch.Tensor

    def text(self) -> str:
        return f"{self.loss.item()} {tuple(self.inputs.shape)}"


@dataclass
class Output(OrderedDict):
    """Has the same form as the outputs of models from transformers."""

    loss: torch.Tensor
    cache: object

    def __post_init__(self) -> None:
        self.update(vars(self))


def objects_of_the_last_batch(job, model, optimizer, loader):
    job.protect(model=model, optimizer=optimizer, loader=loader)
    history = []
    for epoch in job.epochs(3):
        stop = False
        for i, x in enumerate(loader):
            reached(epoch, i)
            result = Result(step(model, optimizer, x), x)
            output = Output(result.loss, object())
            normal = torch.distributions.Normal(result.loss, 2.0)
            top, parts = x.max(1), {"loss": result.loss, "inputs": x}
            if (epoch, i) == (1, 2):
                stop = True
                break
        reached(epoch, "after")
        history.append([result.text(), output.loss.item(), output["loss"].item()])
        history.append([normal.mean.item(), top.indices.tolist(), parts["loss"].item()])
        if stop:
            break
    return history


def changes_in_place(job, model, optimizer, loader):
    """Writes through `.data` do not change the version of a tensor."""
    target = nn.Linear(4, 4).requires_grad_(False)
    job.protect(model=model, optimizer=optimizer, loader=loader, target=target)
    weight, total, sums = model.module.layers[0].weight, None, torch.zeros(4)
    for epoch in job.epochs(3):
        if epoch:
            weight.data.mul_(0.5)
            target.weight.data.lerp_(weight.data, 0.5)
        for i, x in enumerate(loader):
            reached(epoch, i)
            step(model, optimizer, target(x))
            sums = sums + x.sum(0)
        weight.data.add_(0.1)
        model.module.layers[1].running_mean.data.mul_(0.5)
        total = torch.ones(20) if total is None else total.add_(1)
        reached(epoch, "after")
    return total.tolist(), sums.tolist()


def two_phases(job, model, optimizer, loader):
    """The first phase ends early. The second one reads two loaders of different lengths."""
    short = job.loader(DATA[:54], 6)
    job.protect(model=model, optimizer=optimizer, loader=loader, short=short)
    history = []
    for epoch in job.epochs(10):
        for x in loader:
            history += [step(model, optimizer, x).item()]
        if epoch == 0:
            break
    nn.init.eye_(model.module.layers[0].weight)
    for number, epoch in enumerate(job.epochs(3)):
        for i, (x, y) in enumerate(zip(loader, short, strict=False)):
            reached(epoch, i)
            history.append(step(model, optimizer, x + y).item())
        reached(epoch, "after")
        history.append([number, *x.shape])
    return history


def stages(job, model, optimizer, loader):
    job.protect(model=model, optimizer=optimizer, loader=loader)

    def fit(end: int) -> list[float]:
        losses = []
        for epoch in job.epochs(end):
            for i, x in enumerate(loader):
                reached(epoch, i)
                loss = step(model, optimizer, x)
            reached(epoch, "after")
            losses.append(loss.item())
        return losses

    return [fit(end) for end in (1, 3)]


def skipped_warm_up(job, model, optimizer, loader):
    job.protect(model=model, optimizer=optimizer, loader=loader)
    if job.step < len(loader):
        for _ in job.epochs(1):
            for x in loader:
                step(model, optimizer, x / 2)
    for epoch in job.epochs(3):
        for i, x in enumerate(loader):
            reached(epoch, i)
            step(model, optimizer, x)
        reached(epoch, "after")


@dataclass(slots=True)
class Meter:
    total: float = 0.0


def make_counter():
    count = 0

    def advance() -> None:
        nonlocal count
        count += 1

    return advance


def values_that_are_not_restored(job, model, optimizer, loader):
    job.protect(model=model, optimizer=optimizer, loader=loader)
    meter, advance, images = Meter(), make_counter(), []
    average, decay = [torch.zeros(20)], torch.ones(5, 5).t()
    for epoch in job.epochs(2):
        model.module.layers[2].p = 0.2 * epoch  # this value is right after a fault
        score, has_stepped = int(1000 * model.module(DATA).relu().sum()), False
        teacher, draws = copy.deepcopy(model.module.layers[0]), random.Random(epoch)
        for x in itertools.islice(loader, 4):
            reached(job.step)
            loss = step(model, optimizer, teacher(x) + draws.random())
            meter.total += loss.item() * has_stepped + score
            has_stepped = True
            model.module.temperature *= 0.9
            Net.num_calls += 1
            advance()
            average[0].data.add_(1)
        decay.data.mul_(0.5)
        images.append(torch.rand(8, 8))


@resilient.train
def main(job: resilient.Job) -> None:
    torch.manual_seed(job.rank)
    random.seed(job.rank)
    model = DDP(Net())
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    result = globals()[ARGS.function](job, model, optimizer, job.loader(DATA, 6, shuffle=True))
    state = {"net": model.state_dict(), "result": json.loads(json.dumps(result))}
    torch.save(state, ARGS.out / f"final-{job.rank}.pt")


main()
