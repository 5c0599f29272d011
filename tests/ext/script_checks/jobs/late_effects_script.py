"""Trainings with an effect that a step does not show: a late read, or a call after the commit."""

import argparse
from pathlib import Path

import torch
from torch import nn

import resilient

LOSSES = []


def collect(_module, _inputs, output) -> None:
    LOSSES.append(output.mean().item())


def end_epoch(optimizer) -> None:
    optimizer.param_groups[0]["lr"] /= 1 + len(LOSSES)
    LOSSES.clear()


def shrink(model, step: int) -> None:
    if step == 12:
        with torch.no_grad():
            model.weight.mul_(0.5)


def make_step(model, optimizer) -> None:
    optimizer.zero_grad()
    model(torch.ones(4, device=model.weight.device)).square().mean().backward()
    optimizer.step()


def build(device) -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = nn.Linear(4, 2).to(device)
    return model, torch.optim.SGD(model.parameters(), 0.01)


@resilient.train
def late_read(job) -> None:
    model, optimizer = build(job.device)
    model.register_forward_hook(collect)
    loader = job.loader(torch.zeros(24 * job.world_size))
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(2):
        for _ in loader:
            make_step(model, optimizer)
        end_epoch(optimizer)


@resilient.train
def tail(job, out: Path) -> None:
    model, optimizer = build(job.device)
    job.protect(model=model, optimizer=optimizer)
    while job.step < 24:
        make_step(model, optimizer)
        job.commit()
        shrink(model, job.step)
    torch.save(model.state_dict(), out / f"final-{job.rank}.pt")


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path)
    parser.add_argument("--tail", action="store_true")
    args = parser.parse_args()
    tail(args.out) if args.tail else late_read()
