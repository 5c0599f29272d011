"""The last rank dies when the others are blocked in a launch that keeps the GIL.

The arguments are a directory, and a case for each generation. Each rank prints its process and its
final weights. With "torchrun" in place of the directory, the same steps run without faults.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient
from resilient.core.devices import nccl
from tests.gpu.scripts import launches

OUT, CASES = Path(sys.argv[1]), sys.argv[2:]
STEPS_PER_CASE = 3


def die_when_the_others_are_blocked(generation, world_size):
    """A file stops growing when its rank is blocked. A death before that must be survived, too."""
    paths = [OUT / f"launches-{generation}-{rank}" for rank in range(world_size - 1)]
    sizes = [0]
    while sizes != (sizes := [its.stat().st_size if its.exists() else 0 for its in paths]) or (
        min(sizes) < launches.QUEUE_LENGTH // 4
    ):
        time.sleep(0.2)
    os.kill(os.getpid(), signal.SIGKILL)


def graph_of(call):
    call()
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        call()
    return graph


def strike(job, case):
    """Start a collective that never ends, and then fill the queue."""
    x, is_last = torch.ones(4, device=job.device), job.rank == job.world_size - 1
    launch = (launches.of_inductor if case == "inductor" else launches.of_extension)(job.device)
    group = dist.new_group() if case in ("subgroup", "deadlock") else None
    dist.all_reduce(x, group=group)
    if case == "graph":
        graph = graph_of(lambda: x.mul_(2))
    elif case == "collective in a graph":
        graph = graph_of(lambda: dist.all_reduce(x))
    torch.cuda.synchronize()
    if is_last and case != "deadlock":
        die_when_the_others_are_blocked(job.generation, job.world_size)
    if case != "collective in a graph":
        dist.all_reduce(x, group=None if is_last else group)
    if "graph" in case:
        graph.replay()
    with open(OUT / f"launches-{job.generation}-{job.rank}", "wb", buffering=0) as counter:
        for _ in range(4 * launches.QUEUE_LENGTH):
            launch()
            counter.write(b".")


def build(device):
    torch.manual_seed(0)
    model = DDP(torch.nn.Linear(8, 8).to(device))
    return model, torch.optim.AdamW(model.parameters(), fused=True)


def train_step(model, optimizer, step):
    model(
        torch.full((2, 8), step + dist.get_rank() / 4, device=model.device)
    ).sin().sum().backward()
    optimizer.step()
    optimizer.zero_grad()


def print_weights(model):
    print(f"weights {model.module.weight.tolist()}\n", end="")


@resilient.train
def main(job):
    print(f"process {os.getpid()}\n", end="")
    model, optimizer = build(job.device)
    job.protect(model=model, optimizer=optimizer)
    for step in range(job.step, STEPS_PER_CASE * (len(CASES) + 1)):
        if job.generation < len(CASES) and step == STEPS_PER_CASE * (job.generation + 1):
            strike(job, CASES[job.generation])
        train_step(model, optimizer, step)
        job.commit()
    print_weights(model)


def with_torchrun():
    torch.cuda.set_device(index := int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
    nccl.allow_shared_gpu()
    dist.init_process_group("nccl")
    model, optimizer = build(torch.device("cuda", index))
    for step in range(STEPS_PER_CASE * (len(CASES) + 1)):
        train_step(model, optimizer, step)
    print_weights(model)
    dist.destroy_process_group()


with_torchrun() if OUT.name == "torchrun" else main()
