"""A training that runs until the test ends it, and whose weights plain torch can compute alone.

All ranks have the same batch. If the file `kill-RANK` exists, this rank dies in the next write of a
checkpoint.
"""

import argparse
import os
import signal
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient
from resilient.core.state.training.disk import DiskSaver
from tests.support.waiting import is_last_step


def build() -> nn.Module:
    torch.manual_seed(0)
    return nn.Linear(4, 4, bias=False)


def make_step(model: nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
    model(torch.full((1, 4), step % 7 - 2.0)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()


def weight_after(num_steps: int) -> torch.Tensor:
    model = build()
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    for step in range(num_steps):
        make_step(model, optimizer, step)
    return model.weight.detach()


def complete_or_die(saver: DiskSaver, complete=DiskSaver.complete) -> None:
    if (order := ARGS.out / f"kill-{torch.distributed.get_rank()}").is_symlink():
        order.unlink()
        os.kill(os.getpid(), signal.SIGKILL)
    complete(saver)


@resilient.train
def main(job: resilient.Job) -> None:
    model = fully_shard(build()) if ARGS.fsdp else DDP(build())
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    job.protect(model=model, optimizer=optimizer)
    while not is_last_step(ARGS.out, job.step):
        make_step(model, optimizer, job.step)
        job.commit()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--fsdp", action="store_true")
    ARGS = parser.parse_args()
    DiskSaver.complete = complete_or_die
    main()
