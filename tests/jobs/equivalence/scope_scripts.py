"""The rows whose loops change objects that they have not protected. See table.py."""

import argparse
import collections
import os
import random
import time
from contextlib import ExitStack

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP

from tests.jobs.equivalence.parts import Points, adam, fit, loss_of, net, parallel, update
from tests.jobs.equivalence.recording import device, note_samples
from tests.jobs.equivalence.table import row

ON_ITS_RANK = "each rank has its own values"
num_calls = 0
LABELS: dict[str, int] = {}


class Meter:
    def __init__(self) -> None:
        self.window, self.began_s = collections.deque(maxlen=5), time.monotonic()

    def add(self, loss: torch.Tensor) -> float:
        self.window.append(loss.item())
        self.began_s = time.monotonic()
        return sum(self.window) / len(self.window)


def warm_up():
    done = 0

    def factor() -> float:
        nonlocal done
        done += 1
        return min(1.0, done / 30)

    return factor


def weight_of(batch) -> float:
    global num_calls
    num_calls += 1
    return 1 + LABELS.setdefault(f"{batch[0][0] % 7}", len(LABELS)) / 10 + num_calls / 100


@row("rank=1,step=17", also_in=("fsdp", "gpu"), is_stopped=True, differs_on_fewer=ON_ITS_RANK)
def unprotected_objects(job):
    """The code after `job.protect` must find the options of the setup in each call."""
    global num_calls
    num_calls = 0  # the original runs all rows in one process
    LABELS.clear()
    model, loader = parallel(net()), job.loader(Points(), 4)
    optimizer, options = adam(model), argparse.Namespace(scale=1.0, noise=0.5)
    factor, draws, taps = warm_up(), random.Random(job.rank), {}
    teacher = net(nn.BatchNorm1d(8)).requires_grad_(False)
    teacher[1].register_forward_hook(lambda _, __, output: taps.update(hidden=output))
    job.protect(model=model, optimizer=optimizer, loader=loader)
    options.scale *= 2
    scale, shift, meter = options.scale, draws.random(), Meter()
    for _ in job.epochs(3):
        for batch in loader:
            teacher(batch[1].to(device()))
            loss = loss_of(model, batch)
            weight = factor() * weight_of(batch) * (shift + options.noise * draws.random())
            weight *= meter.add(loss) + teacher[2].running_var.mean() + taps["hidden"].mean()
            (loss * scale * weight).backward()
            update(optimizer)
            teacher[0].weight.data.mul_(0.99)
        options.noise /= 2
    return {"model": model, "optimizer": optimizer, "teacher": teacher}


@row("rank=1,step=17", is_stopped=True, without=("fewer", "resize"))
def new_objects_and_settings(job):
    """The first steps create the objects and change the settings, and the later ones use them."""
    model, loader = parallel(net()), job.loader(Points(), 4)
    optimizer, kept, weights = adam(model), argparse.Namespace(), {Meter(): 0.5}
    job.protect(model=model, optimizer=optimizer, loader=loader)
    with ExitStack() as at_end:  # the original runs all rows in one process
        at_end.callback(os.environ.pop, "PHASE", None)
        at_end.callback(torch.set_default_dtype, torch.get_default_dtype())
        at_end.callback(setattr, torch.backends.cudnn, "benchmark", False)
        for _ in job.epochs(3):
            for batch in loader:
                if job.step == 1:
                    torch.set_default_dtype(torch.float64)
                    torch.backends.cudnn.benchmark, os.environ["PHASE"] = True, "2"
                    kept.sums, kept.shift = torch.zeros(4), torch.ones(1, requires_grad=True)
                    kept.head, kept.prior = kept.sums[:2], torch.distributions.Normal(0.0, 2.0)
                loss = loss_of(model, batch)
                weight = sum(meter.add(loss) * share for meter, share in weights.items())
                weight += int(os.environ.get("PHASE", "1")) + torch.backends.cudnn.benchmark
                weight += torch.tensor(0.1).item()
                if job.step >= 1:
                    kept.head += 0.01
                    kept.shift.square().backward()
                    weight += (kept.sums.sum() + kept.shift.grad + kept.prior.scale).item()
                (loss * weight).backward()
                update(optimizer)
    return {"model": model, "optimizer": optimizer}


@row(refusal='call job.mark_handled("model.queue")', also_in=("fsdp",))
def large_attribute_on_a_mesh(job):
    def loss(model, batch):
        model.queue.add_(1)
        return loss_of(model, batch)

    model = parallel(net())
    model.queue = torch.zeros(1 << 19)
    return fit(job, model, loss=loss)


class Packer:
    """Its state lacks the samples that are left over."""

    def __init__(self, job) -> None:
        self.job, self.position, self.leftover = job, 0, []

    def next_ids(self) -> list[int]:
        while len(self.leftover) < 4:
            first = (self.position * self.job.world_size + self.job.rank) * 3 % 90
            self.leftover += range(first, first + 3)
            self.position += 1
        ids, self.leftover = self.leftover[:4], self.leftover[4:]
        return ids

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def train_in_steps(job, model, optimizer, packer, draws):
    data, order = Points(), torch.randperm(96, generator=draws)
    offsets = [torch.rand(6, generator=draws) for _ in range(2)]
    for step in range(job.step, 24):
        note_samples(ids := order[packer.next_ids()])
        inputs = data.inputs[ids] + offsets[step % 2] * torch.rand(6, generator=draws)
        model(inputs.to(device())).square().mean().backward()
        update(optimizer)
        job.commit()


@row("rank=1,step=14", without=("fewer", "resize"), is_stopped=True, is_quick=True)
def unprotected_objects_without_a_loader(job):
    """The generator serves both the code before the loop, and the steps."""
    model, packer, draws = DDP(net()), Packer(job), torch.Generator().manual_seed(1)
    job.protect(model=model, optimizer=(optimizer := adam(model)), packer=packer)
    train_in_steps(job, model, optimizer, packer, draws)
    return {"model": model, "optimizer": optimizer}


@row("rank=1,step=8 rank=0,step=12 rank=1,step=19", without=("fewer", "resize"), is_stopped=True)
def unprotected_objects_in_two_loops(job):
    """The first two kills come with a task, and `best` does not change after the first one."""

    def evaluate():
        best["step"], best["number"] = best["step"] or job.step, 2

    def make_step(step):
        note_samples(ids := torch.arange(4) + 4 * step)
        weight = options.weight * (1 + best["step"] + best["number"])
        (model(data.inputs[ids].to(device())).square().mean() * weight).backward()
        update(optimizer)
        job.commit()

    model, data, options = DDP(net()), Points(), argparse.Namespace(weight=1.0)
    best = {"step": 0, "number": 0}
    job.every(4, evaluate)
    job.protect(model=model, optimizer=(optimizer := adam(model)))
    options.weight *= 3
    for step in range(job.step, 16):
        make_step(step)
    options.weight /= 10
    for step in range(job.step, 24):
        make_step(step)
    return {"model": model, "optimizer": optimizer}


@row("rank=1,step=15", also_in=("fsdp",), is_stopped=True, without=("fewer", "resize"))
def gradients_across_steps(job):
    """One optimizer never clears its gradients, and the other one steps only now and then."""
    model, loader = parallel(net()), job.loader(Points(), 4)
    body = adam(getattr(model, "module", model)[0])
    others = set(model.parameters()) - set(body.param_groups[0]["params"])
    head = torch.optim.SGD([param for param in model.parameters() if param in others], lr=0.01)
    job.protect(model=model, body=body, head=head, loader=loader)
    for _ in job.epochs(3):
        for batch in loader:
            is_due = job.step % 4 == 3
            loss_of(model, batch).backward()
            body.step()
            if is_due:
                update(head)
    return {"model": model, "body": body}


@row(refusal='the loop has changed "model.1.<hooks>"')
def hook_from_the_second_step_on(job):
    def loss(model, batch):
        if job.step == 1:
            model.module[1].register_forward_hook(lambda _, __, output: output / 2)
        return loss_of(model, batch)

    return fit(job, DDP(net()), loss=loss)


@row("rank=1,step=17", is_stopped=True)
def hook_of_each_epoch(job):
    def before_epoch(epoch):
        while handles:
            handles.pop().remove()
        handles.append(model.module[1].register_forward_hook(lambda *args: args[2] / (1 + epoch)))

    handles = []
    return fit(job, model := DDP(net()), before_epoch=before_epoch)
