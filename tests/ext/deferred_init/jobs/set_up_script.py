"""A script whose set-up does everything that a shortcut could get wrong. Its arguments are a
directory and some words that choose a variant.

Each call adds a line to `calls.jsonl`, and each rank writes a checksum of its final parameters.
"""

import copy
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import resilient
from resilient.core.state.fingerprint import checksums_of
from resilient.core.state.tensor_memory import pending_writes
from resilient.core.torch_private.tensors import local_tensor
from tests.jobs.recovery.setup.patches_page import replaced

WIDTH = 512  # a weight has 1 MiB


def make_net() -> nn.Module:
    last = nn.Linear(WIDTH, WIDTH + 1)  # FSDP pads its last shard
    nn.init.trunc_normal_(last.weight, std=0.02)
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(0.1), nn.Linear(WIDTH, WIDTH), last)


@resilient.train
def main(job: resilient.Job, out: Path, words: list[str]) -> None:
    torch.manual_seed(job.rank if "seeds" in words else 0)
    data = job.build(lambda: torch.randn(16, WIDTH)) if "build" in words else torch.randn(16, WIDTH)
    with torch.device(job.device if "on device" in words else "cpu"):
        net = job.build(make_net) if "build" in words else make_net().to(job.device)
    teacher = nn.Linear(WIDTH, WIDTH).to(job.device).requires_grad_(False)
    first = teacher if "build" in words else copy.deepcopy(net[2]).requires_grad_(False)
    if "thread" in words:
        with ThreadPoolExecutor() as pool:
            pool.submit(teacher.weight.data_ptr).result()
    if "slow" in words and job.generation:
        torch.distributed.barrier()  # the set-up of rank 0 includes the whole sleep
        if job.rank == 1:
            time.sleep(3)
    noise = torch.randn(WIDTH).to(job.device)
    model = fully_shard(net) if "fsdp" in words else DistributedDataParallel(net)
    if "late copy" in words and (job.rank == 1 or "on all ranks" in words):
        first = copy.deepcopy(net[2]).requires_grad_(False)  # it has the weights of rank 0
    if "late read" in words:  # a recovery broadcasts again, but not into the state of a survivor
        net[2].weight.sum().item()
    optimizer = torch.optim.AdamW(model.parameters())
    loader = job.loader(DataLoader(data, 2, sampler=DistributedSampler(data)))
    weights = [local_tensor(net[index].weight) for index in (0, 2, 3)]
    line = {"rank": job.rank, "pending": [bool(pending_writes(its)) for its in weights]}
    job.protect(model=model, optimizer=optimizer, loader=loader)
    with (out / "calls.jsonl").open("a") as file:
        file.write(json.dumps(line | {"address": weights[0].data_ptr()}) + "\n")
    for _ in job.epochs(2):
        for batch in loader:
            x = batch.to(job.device)
            (model(x)[:, :WIDTH] - teacher(x) - first(x) + noise).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            if (job.generation, job.rank, job.step) == (0, 1, 3) and "patches" in words:
                (out / "patches.json").write_text(json.dumps([job.device.type, replaced()]))
    (out / f"final-{job.rank}").write_text(str(checksums_of(dict(net.named_parameters()))))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
