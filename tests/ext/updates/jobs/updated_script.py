"""A training that tests copy and edit. It makes the steps that they allow, until the file `last`
names its end. With --plain, it makes the same training without `resilient`."""

import argparse
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

import resilient
from tests.support.step_gate import wait_for_step
from tests.support.waiting import ENDLESS

SCALE, MISTAKE = 1, ""

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path)
parser.add_argument("--layout", default="ddp")
parser.add_argument("--plain", nargs="*", type=int, help="the first step of each further SCALE")
args = parser.parse_args()

while MISTAKE == "hangs early":
    time.sleep(1)
if MISTAKE == "fails in ranks" and "RANK" in os.environ.copy():
    sys.exit(7)


def build():
    torch.manual_seed(0)
    width = 6 if MISTAKE == "other shape" else 8
    model = nn.Sequential(nn.Linear(4, width), nn.Dropout(0.3), nn.Linear(width, 2))
    wrap = fully_shard if args.layout == "fsdp" else nn.parallel.DistributedDataParallel
    model = wrap(model)
    torch.manual_seed(1 + dist.get_rank())
    # The restored state overwrites a new rate.
    return model, torch.optim.AdamW(model.parameters(), lr=SCALE / 100, fused=args.layout == "ddp")


def make_loader():
    """Return a loader whose epochs are shorter than a probation."""
    data = torch.arange(160.0).reshape(40, 4).cos()
    return DataLoader(data, 4, sampler=DistributedSampler(data))


def train(model, optimizer, batch, target):
    optimizer.zero_grad()
    loss = (model(batch) - target).square().mean()
    if MISTAKE == "overflows":
        scaler = torch.amp.GradScaler("cpu")
        scaler.scale(loss * torch.nan).backward()
        scaler.step(optimizer)
    else:
        loss.backward()
        optimizer.step()


def is_last(step):
    return (args.out / "last").exists() and step >= int((args.out / "last").read_text())


def save(model, name):
    tensors = [getattr(param, "to_local", param.clone)().detach() for param in model.parameters()]
    torch.save(tensors, args.out / f"{name}-{dist.get_rank()}.pt")


def make_mistake(rank):
    """Return a term for the target."""
    if MISTAKE == "raises" and rank == 1:
        raise ZeroDivisionError("a mistake")
    if MISTAKE == "exits":
        sys.exit(3)
    if MISTAKE in ("SIGSEGV", "SIGKILL") and rank == 1:
        os.kill(os.getpid(), signal.Signals[MISTAKE])
    while MISTAKE == "hangs" and rank == 1:
        time.sleep(1000)
    return float("nan") if MISTAKE == "nan" else 0.0


@resilient.train(parallel=resilient.Parallel(max_replicas=2) if MISTAKE == "other mesh" else None)
def main(job):
    model, optimizer = build()
    # Each version protects another object, which counts its steps.
    own = resilient.State(num_steps=0)
    loader = job.loader(make_loader())
    job.protect(model=model, optimizer=optimizer, loader=loader, **{f"own{SCALE}": own})
    for epoch in job.epochs(ENDLESS):
        loader.sampler.set_epoch(epoch)
        for batch in loader:
            if MISTAKE == "skips":
                job.skip()
                continue
            wait_for_step(args.out, job.step, job)
            if is_last(step := job.step):
                return save(model, "final")
            mistake = make_mistake(job.rank) if own.num_steps == 3 else 0.0
            train(model, optimizer, batch, SCALE + own.num_steps / 8 + mistake)
            own.num_steps += 1
            with (args.out / f"parts-{os.getpid()}.txt").open("a") as file:
                file.write(f"{step} {job.generation} {job.rank} {SCALE}\n")


def plain():
    dist.init_process_group("gloo")
    (model, optimizer), loader = build(), make_loader()
    for epoch in range(ENDLESS):
        loader.sampler.set_epoch(epoch)
        for step, batch in enumerate(loader, epoch * len(loader)):
            if is_last(step):
                save(model, "plain")
                return dist.destroy_process_group()
            begun = [first for first in (0, *args.plain) if first <= step]
            train(model, optimizer, batch, len(begun) + (step - begun[-1]) / 8)


if __name__ == "__main__":
    main() if args.plain is None else plain()
