"""A training script for the device tests. What it is made of is in $TOY, words:

amp       autocast and a GradScaler
compile   torch.compile of the module, anew at each entry
graph     forward and backward from CUDA graphs
exact     exact=True
kernel    rank 1 stays in a kernel at step 5 of generation 0, and says so

It writes a JSON line to $OUT/entries for each entry, behind its first step, and the final state.
"""

from __future__ import annotations

import gc
import json
import os
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.nn import functional

import resilient
from resilient.worker import groups

OUT = Path(os.environ["OUT"])
TOY = os.environ.get("TOY", "").split()
STEPS = int(os.environ.get("STEPS", "12"))
WIDTH = int(os.environ.get("WIDTH", "64"))
NUM_INPUTS, NUM_CLASSES, BATCH, NUM_MICROBATCHES = 20, 5, 48, 4
DRAW = torch.Generator().manual_seed(7)
INPUTS = torch.randn(48 * 1000, NUM_INPUTS, generator=DRAW)
SAMPLES = torch.utils.data.TensorDataset(INPUTS, INPUTS[:, :NUM_CLASSES].argmax(dim=1))

device_taken_ms: list[float] = []


def time_the_device() -> None:
    """Taking a device makes its context, which is what an entry in the same process saves."""
    pick = groups.pick_device

    def timed(local_rank: int) -> torch.device:
        began_s = time.monotonic()
        device = pick(local_rank)
        torch.zeros(1, device=device).item()
        device_taken_ms.append(1000 * (time.monotonic() - began_s))
        return device

    groups.pick_device = timed


def build_net() -> nn.Module:
    torch.manual_seed(1)
    return nn.Sequential(
        nn.Linear(NUM_INPUTS, WIDTH),
        nn.BatchNorm1d(WIDTH),
        nn.ReLU(),
        nn.Dropout(0.0 if "graph" in TOY else 0.2),
        nn.Linear(WIDTH, WIDTH),
        nn.ReLU(),
        nn.Linear(WIDTH, NUM_CLASSES),
    )


class Around(nn.Module):
    """What is made into graphs: the net inside stays as it was built."""

    def __init__(self, net: nn.Module) -> None:
        super().__init__()
        self.net = net

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.net(inputs)


def num_compiled() -> int:
    from torch._dynamo.utils import counters

    return int(counters["stats"]["unique_graphs"])


def bytes_in_use(device: torch.device) -> dict[str, int]:
    if device.type == "cpu":
        tensors = (one for one in gc.get_objects() if type(one) in (torch.Tensor, nn.Parameter))
        storages = {t.untyped_storage().data_ptr(): t.untyped_storage().nbytes() for t in tensors}
        return {"allocated": sum(storages.values()), "reserved": 0, "used": 0}
    torch.accelerator.synchronize(device)
    free, total = torch.accelerator.get_memory_info(device)
    return {
        "allocated": torch.accelerator.memory_allocated(device),
        "reserved": torch.accelerator.memory_reserved(device),
        "used": total - free,
    }


def tell(job: resilient.Job, compiled: int) -> None:
    if "graph" in TOY:
        gc.collect()  # what make_graphed_callables returns is part of a cycle
    line = {
        "pid": os.getpid(),
        "generation": job.generation,
        "rank": job.rank,
        "device": str(job.device),
        "backend": torch.distributed.get_backend_config() or "",
        "device_taken_ms": device_taken_ms,
        "compiled": compiled,
        **bytes_in_use(job.device),
    }
    with open(OUT / "entries", "a") as file:
        file.write(json.dumps(line) + "\n")


def stay_in_a_kernel(device: torch.device) -> None:
    if device.type == "cuda":
        torch.cuda._sleep(1 << 40)  # cycles: minutes
        (OUT / "in-kernel").touch()
        torch.accelerator.synchronize()
    (OUT / "in-kernel").touch()
    large = torch.randn(4000, 4000)
    while True:
        large = large @ large


def stay_behind(job: resilient.Job) -> None:
    """The last rank makes one step an entry while the test says so; the others block in the next
    one's exchange."""
    while job.rank == job.world_size - 1 and (OUT / "pace").exists():
        if job._context.client.is_aborted(job.generation):
            return
        time.sleep(0.001)


@resilient.train(exact="exact" in TOY)
def main(job: resilient.Job) -> None:
    torch.set_num_threads(1)
    device = job.device
    net = job.build(build_net)
    model: nn.Module = job.data_parallel(net)
    call: Any = model
    if "graph" in TOY:
        sample = torch.randn(BATCH // NUM_MICROBATCHES, NUM_INPUTS, device=device)
        call = torch.cuda.make_graphed_callables(Around(net), (sample,))
    if "compile" in TOY:
        call = torch.compile(net, backend=os.environ.get("COMPILER", "eager"))
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    scaler = torch.amp.GradScaler(device.type, enabled="amp" in TOY)
    batches = job.batches(
        SAMPLES, BATCH, num_microbatches=NUM_MICROBATCHES, epochs=None, max_steps=STEPS
    )
    objects = {"scaler": scaler} if "amp" in TOY else {}
    job.protect(model=model, optimizer=optimizer, batches=batches, **objects)
    is_first = True
    for batch in batches:
        if not is_first:
            stay_behind(job)
        if "kernel" in TOY and (job.generation, job.rank, job.step) == (0, 1, 5):
            stay_in_a_kernel(device)
        for inputs, targets in batch:
            inputs, targets = inputs.to(device), targets.to(device)
            with torch.autocast(device.type, torch.bfloat16, enabled="amp" in TOY):
                loss = functional.cross_entropy(call(inputs), targets)
            scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        if is_first:
            is_first = False
            del loss, inputs, targets
            tell(job, num_compiled() if "compile" in TOY else 0)
    state = {"net": net.state_dict(), "optimizer": optimizer.state_dict()}
    torch.save(state, OUT / f"final-{job.rank}.pt")


time_the_device()
torch.manual_seed(1)
main()
