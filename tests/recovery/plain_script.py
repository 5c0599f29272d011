"""A script without a loader, with frequent habits that a second call of its function must survive.

It reads its rank before the train function, divides options and a global number by the number of
ranks, makes random data in the function, and carries numbers and weights in local variables.
"""

import argparse
import copy
import dataclasses
import os
import sys

import torch
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient


@dataclasses.dataclass
class Progress:
    total: float = 0.0


progress = Progress()
parser = argparse.ArgumentParser()
parser.add_argument("--out")
parser.add_argument("--batch-size", type=int, default=16)
args = parser.parse_args()
is_first = int(os.environ["RANK"]) == 0
num_microbatches = 4
torch.manual_seed(int(os.environ["RANK"]))


@resilient.train
def main(job):
    global num_microbatches
    num_microbatches //= job.world_size
    args.batch_size = args.batch_size // job.world_size
    data = torch.randn(64, 4)
    model = DDP(torch.nn.Linear(4, 8))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    job.protect(model=model, optimizer=optimizer)
    best, total, weights = 9e9, 0.0, None
    for step in range(job.step, 12):
        for _ in range(num_microbatches):
            inputs = data[torch.randint(64, (args.batch_size,))]
            loss = (model(inputs) - 1).square().mean()
            loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        total += loss.item()
        progress.total += 1
        if step % 4 == 2 and loss.item() < best:
            best, weights = loss.item(), copy.deepcopy(model.module.state_dict())
        job.commit()
    norms = [
        sum(w.square().sum().item() for w in of.values()) for of in (weights, model.state_dict())
    ]
    line = (job.rank, is_first, num_microbatches, args.batch_size, total, best, *norms)
    assert progress.total >= (5 if job.generation and job.rank else 12)
    sys.stdout.write(f"{line}\n")  # in one piece


main()
