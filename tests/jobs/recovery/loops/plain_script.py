"""A script without a loader, with frequent habits that a second call of its function must survive.

It reads its rank before the train function, divides options and a global number by the number of
ranks, makes random data in a factory that changes an option, sets a variable that it has read, and
carries numbers and weights from step to step.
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


class Calls:
    count = 0

    @classmethod
    def note(cls):
        cls.count += 1


progress = Progress()
parser = argparse.ArgumentParser()
parser.add_argument("--out")
parser.add_argument("--batch-size", type=int, default=16)
parser.add_argument("--scale", type=float, default=1.0)
args = parser.parse_args()
is_first = int(os.environ["RANK"]) == 0
num_microbatches = 4
offset = torch.zeros(1)
torch.manual_seed(int(os.environ["RANK"]))


def load_data():
    args.scale *= 2
    return torch.randn(64, 4)


@resilient.train
def main(job):
    global num_microbatches
    num_microbatches //= job.world_size
    args.batch_size = args.batch_size // job.world_size
    data = job.build(load_data) * args.scale + offset + len(os.environ.get("PLAIN_SEED", ""))
    os.environ["PLAIN_SEED"] = "3"
    if job.step == 7:  # only a new process can undo this
        offset.add_(1)
    model = DDP(torch.nn.Linear(4, 8))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    stats = resilient.State(best=9e9, total=0.0, weights=None)
    job.mark_handled("Calls.count")
    job.protect(model=model, optimizer=optimizer, stats=stats, progress=progress)
    for step in range(job.step, 12):
        for _ in range(num_microbatches):
            inputs = data[torch.randint(64, (args.batch_size,))]
            loss = (model(inputs) - 1).square().mean()
            loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        stats.total += loss.item()
        progress.total += 1
        Calls.note()
        if step % 4 == 2 and loss.item() < stats.best:
            stats.best, stats.weights = loss.item(), copy.deepcopy(model.module.state_dict())
        job.commit()
    norms = [
        sum(w.square().sum().item() for w in of.values())
        for of in (stats.weights, model.state_dict())
    ]
    line = (job.rank, is_first, num_microbatches, args.batch_size, stats.total, stats.best, *norms)
    assert progress.total == 12
    sys.stdout.write(f"{line}\n")  # in one piece


main()
