"""A model with dropout, BatchNorm and a running loss, so that each rank has its own small state.

With --hold, generation i waits before the i-th of these steps until it is aborted. Each rank then
writes its node and its pid to the file `held-GENERATION-RANK`, and crashes if the test creates
`crash-GENERATION-RANK`. On the mesh, each of two stages trains a model of its own, and has two
replicas.
"""

import argparse
import os
import random
import signal
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import resilient
from tests.support.waiting import must_leave, wait_at_gate

WIDTH, BATCH_SIZE = 8, 4

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--layout", choices=["ddp", "fsdp", "mesh"], required=True)
parser.add_argument("--hold", type=int, nargs="*", default=[])
parser.add_argument("--steps", type=int, default=16)
parser.add_argument("--too-small", type=int, help="on so many ranks, each is killed in its setup")
parser.add_argument("--other-data", type=int, help="on so many ranks, job.protect refuses the data")
ARGS = parser.parse_args()
PARALLEL = {
    "fsdp": resilient.Parallel(shard_data=True, copy_every=4),
    "mesh": resilient.Parallel(pipeline=(2,), copy_every=4),
}


def hold(job: resilient.Job) -> None:
    if ARGS.hold[job.generation : job.generation + 1] == [job.step]:
        path = ARGS.out / f"new-{job.rank}"
        path.write_text(f"{os.environ['NODE']} {os.getpid()}")
        path.rename(ARGS.out / f"held-{job.generation}-{job.rank}")
        crash = ARGS.out / f"crash-{job.generation}-{job.rank}"
        wait_at_gate(lambda: crash.exists() or must_leave(job))
        if crash.exists():
            os.abort()


def build(job: resilient.Job) -> nn.Module:
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH), nn.Dropout(0.2))
    if ARGS.layout == "mesh":
        return nn.Sequential(nn.ModuleDict({f"stage{job.rank // 2}": net}))
    return fully_shard(net) if ARGS.layout == "fsdp" else DistributedDataParallel(net)


@resilient.train(parallel=PARALLEL.get(ARGS.layout))
def main(job: resilient.Job) -> None:
    model = build(job)
    if job.world_size == ARGS.too_small:
        signal.raise_signal(signal.SIGKILL)
    forward = model[0][f"stage{job.rank // 2}"] if ARGS.layout == "mesh" else model
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    num_samples = 2 * ARGS.steps * BATCH_SIZE + (job.world_size == ARGS.other_data)
    loader = job.loader(torch.randn(num_samples, WIDTH), BATCH_SIZE)
    stats = resilient.State(total=0.0)
    torch.manual_seed(50 + job.rank)
    random.seed(job.rank)
    job.protect(model=model, optimizer=optimizer, loader=loader, stats=stats)
    for _ in job.epochs(1):
        for x in loader:
            hold(job)
            loss = (forward(x) - random.random()).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            stats.total += loss.item()
    state = {key: getattr(its, "to_local", its.detach)() for key, its in model.state_dict().items()}
    torch.save({**state, "total": stats.total}, ARGS.out / f"final-{job.rank}.pt")


main()
