"""Trains with parameters or optimizer state that differ between the ranks.

`expected` computes the same training in one process, with plain torch.
"""

import argparse
import copy
import os
import signal
import time
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import resilient

NUM_STEPS = 14
PERIOD = 5  # of the average in local SGD


class OwnerMomentum(torch.optim.Optimizer):
    """One rank keeps the momentum of a parameter, updates the parameter, and sends it to all."""

    def __init__(self, params, rank=0, world_size=1, before_broadcast=lambda: None):
        super().__init__(params, {"lr": 0.02})
        self.rank, self.world_size, self.before_broadcast = rank, world_size, before_broadcast

    @torch.no_grad()
    def step(self):
        for index, param in enumerate(self.param_groups[0]["params"]):
            owner, state = index % self.world_size, self.state[param]
            if owner == self.rank:
                momentum = state.setdefault("momentum", torch.zeros_like(param))
                momentum.lerp_(param.grad, 0.05)
                param -= self.param_groups[0]["lr"] * momentum / momentum.norm()
            if index == 2:
                self.before_broadcast()
            if self.world_size > 1:
                dist.broadcast(param.detach(), owner)


class SlicedMomentum(torch.optim.Optimizer):
    """Each rank keeps the momentum of some rows of each parameter."""

    def __init__(self, params, rank=0, world_size=1):
        super().__init__(params, {"lr": 0.02})
        self.rank, self.world_size = rank, world_size

    @torch.no_grad()
    def step(self):
        for param in self.param_groups[0]["params"]:
            rows, grad = (its.chunk(self.world_size)[self.rank] for its in (param, param.grad))
            momentum = self.state[param].setdefault("momentum", torch.zeros_like(rows))
            rows -= self.param_groups[0]["lr"] * momentum.lerp_(grad, 0.05)
            if self.world_size > 1:
                dist.all_gather(list(param.chunk(self.world_size)), rows.clone())


def make_model(device="cpu") -> nn.Module:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(8, 12), nn.Tanh(), nn.Linear(12, 6)).double().to(device)


def make_optimizer(kind: str, model: nn.Module, *place):
    """Return the optimizer and its scheduler. `place` is empty in a single process."""
    params = model.parameters()
    if place and kind in ("zero", "stateless"):  # this import is slow, and prints warnings
        from torch.distributed.optim import ZeroRedundancyOptimizer
    if kind == "owner":
        optimizer = OwnerMomentum(params, *place)
    elif kind == "sliced":
        optimizer = SlicedMomentum(params, *place[:2])
    elif kind == "stateless":
        optimizer = torch.optim.SGD(params, lr=0.1)
        if place:
            optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)
            optimizer.optim.register_step_post_hook(lambda *_: place[2]())
    elif kind == "zero" and place:
        optimizer = ZeroRedundancyOptimizer(params, torch.optim.AdamW, lr=0.01)
    else:
        optimizer = torch.optim.AdamW(params, lr=0.01)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)


def backward(model: nn.Module, step: int, rank: int, world_size: int) -> None:
    batch = torch.randn(12, 8, generator=torch.Generator().manual_seed(step), dtype=torch.float64)
    inputs = batch.chunk(world_size)[rank].to(next(model.parameters()).device)
    nn.functional.mse_loss(model(inputs), inputs[:, :6]).backward()


def expected(kind: str, local_from: int = NUM_STEPS, device="cpu") -> list[dict]:
    """Return the final parameters of each of two ranks."""
    models = [make_model(device), make_model(device)]
    optimizers = [make_optimizer(kind, model) for model in models]
    pairs = list(zip(*(model.parameters() for model in models), strict=True))
    for step in range(NUM_STEPS):
        if kind == "late" and step == 2:
            optimizers[1][0].param_groups[0]["lr"] *= 2
        for rank, model in enumerate(models):
            backward(model, step, rank, 2)
        for first, second in pairs if step < local_from else ():
            first.grad = (first.grad + second.grad) / 2
            second.grad = first.grad.clone()
        for optimizer, scheduler in optimizers:
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
        for first, second in pairs if step >= local_from and step % PERIOD == 0 else ():
            first.data = (first.data + second.data) / 2
            second.data = first.data.clone()
    return [copy.deepcopy(model).cpu().state_dict() for model in models]


@resilient.train
def main(job, args):
    def strike() -> None:
        """Cause a fault in the optimizer step, when some of the parameters are new."""
        if args.strike and (job.generation, job.rank, job.step) == (0, 1, 6):
            os.kill(os.getpid(), signal.SIGKILL)

    module = make_model(job.device)
    model = DistributedDataParallel(module)
    optimizer, scheduler = make_optimizer(args.kind, model, job.rank, job.world_size, strike)
    job.protect(model=model, optimizer=optimizer, scheduler=scheduler)
    for step in range(job.step, args.steps):
        if args.hold and job.generation == 0 and step == 12:
            (args.out / f"held-{job.rank}").touch()
            while True:
                time.sleep(0.01)
                job.log()  # this raises an exception after a fault
        if args.kind == "late" and (step, job.rank) == (2, 1):
            optimizer.param_groups[0]["lr"] *= 2
        is_local = step >= args.local_from
        with model.no_sync() if is_local else nullcontext():
            backward(model, step, job.rank, job.world_size)
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        for param in model.parameters() if is_local and step % PERIOD == 0 else ():
            dist.all_reduce(param.data)
            param.data /= job.world_size
        job.commit()
    state = getattr(optimizer, "optim", optimizer).state
    result = {"model": module.state_dict(), "num_states": sum(map(bool, state.values()))}
    torch.save(result, args.out / f"final-{job.rank}.pt")


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("kind", choices=["zero", "owner", "sliced", "stateless", "adam", "late"])
    parser.add_argument("--out", type=Path)
    parser.add_argument("--steps", type=int, default=NUM_STEPS)
    parser.add_argument("--local-from", type=int, default=NUM_STEPS)
    parser.add_argument("--hold", action="store_true", help="stop the ranks between two averages")
    parser.add_argument("--strike", action="store_true")
    main(parser.parse_args())
