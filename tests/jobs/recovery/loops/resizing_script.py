"""A DDP script that writes the size of each local batch. One of its ranks can be slow."""

import argparse
import os
import time
from pathlib import Path

import torch

import resilient
from tests.support.step_gate import wait_for_step
from tests.support.waiting import is_last_step

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--steps", type=int, help="without it: until the test says so")
parser.add_argument("--slow-rank", type=int)
ARGS = parser.parse_args()


@resilient.train
def main(job):
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = job.loader(torch.randn(120_000, 4), 12 // job.world_size, shuffle=True)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(1, max_steps=ARGS.steps):
        for x in loader:
            step = job.step
            wait_for_step(ARGS.out, step, job)
            with open(ARGS.out / f"parts-{os.getpid()}.txt", "a") as file:
                file.write(f"{step} {job.generation} {len(x)}\n")
            if job.rank == ARGS.slow_rank:
                time.sleep(0.2)
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            if is_last_step(ARGS.out, step):
                break
    if job.rank == 0:
        torch.save(model.state_dict(), ARGS.out / "model.pt")


main()
