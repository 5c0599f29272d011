"""A training whose steps take minutes on the clock that decides about the checkpoints on disk."""

import argparse
import time
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient
from resilient.core.loop import checkpoints, disk_trigger
from resilient.core.protocol.node_memory.images import NodeMemory
from tests.support.waiting import wait_at_gate

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--steps", type=int, default=22)
parser.add_argument("--layout", choices=("ddp", "fsdp", "diloco"), default="ddp")
parser.add_argument("--slower-from", type=int, default=100, help="later steps take twice as long")
parser.add_argument("--write-s", type=int, default=0, help="what the writer seems to take")
ARGS = parser.parse_args()
NodeMemory.write_ns = property(lambda memory: ARGS.write_s * 10**9 * bool(memory.durable_step))
DILOCO = resilient.DiLoCo(inner_steps=1, group_size=1) if ARGS.layout == "diloco" else None


def set_clock(step: int) -> None:
    minutes = 1 + step + max(step - ARGS.slower_from, 0)
    disk_trigger.time = SimpleNamespace(monotonic_ns=lambda: minutes * 60 * 10**9, sleep=time.sleep)
    # A request travels in a vote, and this clock decides how often ranks vote.
    checkpoints.time = SimpleNamespace(monotonic=lambda: minutes * 60.0)


@resilient.train(diloco=DILOCO)
def main(job: resilient.Job) -> None:
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(4, 4), nn.Dropout(0.5), nn.Linear(4, 1))
    if ARGS.layout == "fsdp":
        model = fully_shard(net)
    else:
        model = DDP(net)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(torch.randn(400, 4), 2)
    set_clock(job.step)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    copies = job._call.context.protected.context.memory_checkpoints
    for _ in job.epochs(max_steps=ARGS.steps):
        for inputs in loader:
            set_clock(job.step + 1)
            model(inputs).square().mean().backward()
            # On this clock, the writer has had a minute.
            wait_at_gate(lambda: not copies.has_submitted_slot() and not copies.memory.submitted())
            dist.barrier()
            optimizer.step()
            optimizer.zero_grad()


main()
