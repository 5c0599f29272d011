"""A training with very many samples, tensors or protected values, for memory_limit.py."""

import argparse
import json
import os
import zlib
from collections.abc import Iterable
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

from bench.harness import Event

parser = argparse.ArgumentParser()
parser.add_argument("--kind", choices=("samples", "tensors", "values"), required=True)
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--plain", action="store_true", help="for torchrun")
args = parser.parse_args()
data = range(10_000_000 if args.kind == "samples" else 10_000)


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        num_tensors = 10_000 if args.kind == "tensors" else 2
        self.weights = nn.ParameterList(torch.ones(8) for _ in range(num_tensors))

    def forward(self, indices: torch.Tensor) -> torch.Tensor:
        return (torch.stack(list(self.weights)) - indices.float().mean().cos()).square().mean()


def build() -> tuple[nn.Module, torch.optim.Optimizer, list[torch.Tensor]]:
    """Return the model, the optimizer, and 12 MB of values that each fit into a record."""
    model = DistributedDataParallel(Model())
    values = [torch.zeros(250_000) for _ in range(12 * (args.kind == "values"))]
    return model, torch.optim.AdamW(model.parameters(), fused=True), values


def train(
    model: nn.Module, optimizer: torch.optim.Optimizer, values: list[torch.Tensor], loader: Iterable
) -> None:
    for step, indices in enumerate(loader):
        if step == args.steps:
            break
        for value in values:
            value += indices[0]
        model(indices).backward()
        optimizer.step()
        optimizer.zero_grad()
    digest = zlib.crc32(torch.cat([*model.parameters(), *values]).detach().numpy())
    event = Event("ended", args.steps, dist.get_rank(), os.getpid(), 0.0, 0.0, digest=digest)
    with open(args.out / "events.jsonl", "a") as file:
        file.write(f"{json.dumps(event)}\n")


def run_plain() -> None:
    dist.init_process_group("gloo")
    train(*build(), DataLoader(data, 32, sampler=DistributedSampler(data)))
    dist.destroy_process_group()


def run_managed() -> None:
    import resilient

    @resilient.train
    def main(job: resilient.Job) -> None:
        model, optimizer, values = build()
        loader = job.loader(data, 32, sampler=DistributedSampler(data))
        stats = resilient.State(**{f"value_{index}": one for index, one in enumerate(values)})
        job.mark_handled("step")  # this job has no fault
        job.protect(model=model, optimizer=optimizer, loader=loader, stats=stats)
        for _ in job.epochs(1):
            train(model, optimizer, values, loader)

    main()


if __name__ == "__main__":
    run_plain() if args.plain else run_managed()
