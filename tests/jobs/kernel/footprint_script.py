"""Trains with DDP and the default options. The argument is the kind of its loader."""

import sys

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import resilient

DATA = torch.arange(512.0).reshape(64, 8).sin()


def make_loader(job, kind):
    if kind == "stream":
        return job.loader(lambda shard, num_shards, epoch: DATA[shard::num_shards], 4)
    if kind == "kept":
        return job.loader(DataLoader(DATA[job.rank :: job.world_size], 4))
    return job.loader(DATA, 4, shuffle=True)


@resilient.train
def main(job):
    torch.manual_seed(0)
    model = DistributedDataParallel(torch.nn.Linear(8, 1))
    optimizer = torch.optim.AdamW(model.parameters())
    loader = make_loader(job, sys.argv[1])
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(2):
        for x in loader:
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()


main()
