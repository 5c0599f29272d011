"""The training of replay.py, with `@resilient.train` or as a plain script with checkpoints.

A step takes a fixed amount of node time, for most of which the ranks sleep as if a GPU worked. So
the speed grows with the number of nodes, even if they share a few cores.
"""

import argparse
import os
import time
from pathlib import Path

import fsspec
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint import state_dict
from torch.distributed.fsdp import fully_shard

import resilient

GLOBAL_BATCH, NUM_SAMPLES, WIDTH = 60, 600_000, 256

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--layout", choices=["ddp", "fsdp"], required=True)
parser.add_argument("--work", type=float, required=True, help="the node seconds of a step")
parser.add_argument("--save-to", help="be a plain script with checkpoints at this URL")
parser.add_argument("--save-every", type=int)
ARGS = parser.parse_args()


def build() -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(1, WIDTH), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 1))
    model = fully_shard(net) if ARGS.layout == "fsdp" else nn.parallel.DistributedDataParallel(net)
    return model, torch.optim.AdamW(model.parameters())


def compute(model: nn.Module, step: int, attempt: str, indices: torch.Tensor) -> None:
    """Log the samples of this rank, and compute their gradients."""
    began_s = time.monotonic()
    with (ARGS.out / f"samples-{os.getpid()}.txt").open("a") as file:
        file.write(" ".join(map(str, [began_s, attempt, step, *indices.tolist()])) + "\n")
    model(indices.float().unsqueeze(1) / NUM_SAMPLES).square().mean().backward()
    time.sleep(max(began_s + ARGS.work / dist.get_world_size() - time.monotonic(), 0.0))


@resilient.train
def protected(job: resilient.Job) -> None:
    model, optimizer = build()
    loader = job.loader(torch.arange(NUM_SAMPLES), GLOBAL_BATCH // job.first_world_size)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(1):
        for indices in loader:
            compute(model, job.step, str(job.generation), indices)
            optimizer.step()
            optimizer.zero_grad()


def plain() -> None:
    dist.init_process_group("gloo")
    model, optimizer = build()
    storage, folder = fsspec.url_to_fs(ARGS.save_to)
    path, first = f"{folder}/last.pt", 0
    whole = state_dict.StateDictOptions(full_state_dict=True)
    if storage.exists(path):
        with storage.open(path) as file:
            first, weights, moments = torch.load(file)
        state_dict.set_state_dict(
            model, optimizer, model_state_dict=weights, optim_state_dict=moments, options=whole
        )
    for step in range(first, NUM_SAMPLES // GLOBAL_BATCH):
        batch = torch.arange(step * GLOBAL_BATCH, (step + 1) * GLOBAL_BATCH)
        own = batch[dist.get_rank() :: dist.get_world_size()]
        compute(model, step, os.environ["MASTER_PORT"], own)
        optimizer.step()
        optimizer.zero_grad()
        if (step + 1) % ARGS.save_every == 0:
            saved = step + 1, *state_dict.get_state_dict(model, optimizer, options=whole)
            if dist.get_rank() == 0:
                with storage.open(path, "wb") as file:
                    torch.save(saved, file)


if __name__ == "__main__":
    plain() if ARGS.save_to else protected()
