"""The training that ray_train.py measures. This program is the driver on the head node of Ray.

    python ray_workload.py {resilient,ray-train} NUM_LAYERS

Both systems train the same model with DDP and AdamW on one or two nodes. They keep their other
defaults. After each step, a rank appends a line to the file `steps` in the directory OUT.
"""

import os
import socket
import sys
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path

import ray
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import resilient
from resilient.core.devices.heap import keep_freed_memory

SYSTEM, NUM_LAYERS = sys.argv[1], int(sys.argv[2])
OUT = Path(os.environ["OUT"])
WIDTH, BATCH_SIZE, NUM_SAMPLES = 1024, 4, 256
PAUSE_S = 0.05  # a small model would otherwise keep the cores from all other processes


class Residual(nn.Linear):
    """A layer with about one million parameters."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + super().forward(x).tanh()


def build() -> tuple[nn.Module, torch.optim.Optimizer, torch.Tensor]:
    torch.manual_seed(0)
    samples = torch.randn(NUM_SAMPLES, WIDTH)
    layers = [Residual(WIDTH, WIDTH) for _ in range(NUM_LAYERS)]
    model = DistributedDataParallel(nn.Sequential(*layers))
    return model, torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True), samples


def train_epoch(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    batches: Iterable[torch.Tensor],
    entered_s: float,
) -> None:
    for x in batches:
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        times = f"{time.monotonic()} {entered_s}"
        where = f"{dist.get_rank()} {dist.get_world_size()} {socket.gethostname()} {os.getpid()}"
        with open(OUT / "steps", "a") as file:
            file.write(f"{times} {where}\n")
        time.sleep(PAUSE_S)


@resilient.train
def with_resilient(job: resilient.Job) -> None:
    entered_s = time.monotonic()
    model, optimizer, samples = build()
    loader = job.loader(samples, BATCH_SIZE)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(1_000_000):
        train_epoch(model, optimizer, loader, entered_s)


def with_ray_train() -> None:
    """Save one checkpoint after the first step, and continue from it after each fault."""
    entered_s = time.monotonic()
    keep_freed_memory()  # as resilient-run does
    model, optimizer, samples = build()
    batches = samples[dist.get_rank() :: dist.get_world_size()].split(BATCH_SIZE)
    if checkpoint := ray.train.get_checkpoint():
        with checkpoint.as_directory() as directory:
            state = torch.load(f"{directory}/state.pt", mmap=True, weights_only=True)
        model.load_state_dict(state[0])
        optimizer.load_state_dict(state[1])
    else:
        train_epoch(model, optimizer, batches[:1], entered_s)
        with tempfile.TemporaryDirectory() as directory:
            if dist.get_rank() == 0:
                torch.save((model.state_dict(), optimizer.state_dict()), f"{directory}/state.pt")
                checkpoint = ray.train.Checkpoint.from_directory(directory)
            ray.train.report({}, checkpoint)
    while True:
        train_epoch(model, optimizer, batches, entered_s)


ray.init(address="auto")
if SYSTEM == "resilient":
    resilient.launch_on_ray(with_resilient, nnodes="1:2")
else:
    import ray.train.torch

    failures = ray.train.FailureConfig(max_failures=-1)
    ray.train.torch.TorchTrainer(
        with_ray_train,
        scaling_config=ray.train.ScalingConfig(num_workers=(1, 2)),
        run_config=ray.train.RunConfig(storage_path=str(OUT), failure_config=failures),
    ).fit()
