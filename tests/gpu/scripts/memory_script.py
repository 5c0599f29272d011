"""Trains with DDP or FSDP2, with or without `resilient`, and prints what each rank has used.

The loop has everything that could call for a copy of the state: epochs, a section, and a collective
after the optimizer step. As in many frameworks, most of the process groups are never used.
"""

import contextlib
import json
import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import resilient
from tests.gpu import IS_EMULATED, emulator

WIDTH, NUM_LAYERS, NUM_EPOCHS, NUM_STEPS = 512, 8, 2, 4


def bytes_through_host() -> int:
    if not IS_EMULATED:
        return 0
    usage = dict(emulator.usages(os.environ["EMULATOR_DIR"]))[os.getpid()]
    return usage.to_host_bytes + usage.to_device_bytes


def bytes_outside_of_torch() -> int:
    free_bytes, total_bytes = torch.cuda.mem_get_info()
    return total_bytes - free_bytes - torch.cuda.memory_reserved()


def train(job: resilient.Job | None) -> None:
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    torch.manual_seed(0)
    torch.ones(1, device=device)  # now the emulator has counters for this process
    counts = [bytes_through_host()]
    group, *_ = (dist.new_group() for _ in range(3))
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(NUM_LAYERS)))
    if "fsdp" in sys.argv:
        for layer in [*model, model]:
            fully_shard(layer)
    else:
        model = nn.parallel.DistributedDataParallel(model.to(device))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    data = torch.ones(2 * NUM_STEPS, WIDTH)
    loader = job.loader(data) if job else data[:NUM_STEPS].split(1)
    if job:
        job.mark_handled("counts")
        job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(NUM_EPOCHS) if job else range(NUM_EPOCHS):
        for x in loader:
            loss = model(x.to(device)).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            counts.append(bytes_through_host())
            dist.all_reduce(loss.detach(), group=group)
            with job.section("log") if job else contextlib.nullcontext():
                loss.item()
    state_bytes = 3 * 4 * NUM_LAYERS * WIDTH * (WIDTH + 1)
    used = {"peak": torch.cuda.max_memory_allocated(), "loss": loss.item()}
    used["states_through_host"] = (counts[1] - counts[0]) / state_bytes  # up to the first step
    used["outside"] = bytes_outside_of_torch()
    print(f"{json.dumps(used)}\n", end="", flush=True)


if "plain" in sys.argv:
    dist.init_process_group("nccl")
    train(None)
    dist.destroy_process_group()
else:
    resilient.train(train)()
