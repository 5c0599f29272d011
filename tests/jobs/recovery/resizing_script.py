"""A DDP script whose last rank is slow until the job has `--size` ranks."""

import argparse
import time
from pathlib import Path

import torch

import resilient

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--size", type=int, required=True)
ARGS = parser.parse_args()


@resilient.train
def main(job):
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    loader = job.loader(torch.randn(2400, 4), 12 // job.world_size, shuffle=True)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(1):
        for x in loader:
            if job.world_size != ARGS.size and job.rank == job.world_size - 1:
                time.sleep(0.2)
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            (ARGS.out / f"samples-{job.rank}").write_text(str(len(x)))
    if job.rank == 0:
        torch.save(model.state_dict(), ARGS.out / "model.pt")


main()
