"""The training script of test_machines.py. With --plain, it runs under plain torchrun.

The model has dropout, so its bits also depend on the generators of each rank. The diaries are those
of train_script.py, but the loss of a line is followed by a checksum of the rank's whole state.

Each step reads two files of its host. The file `mount` stands for the data, and the file `device`
says what is wrong with the device. If the job has the file `bug`, rank 1 fails at that step on any
host, with the error of a bad mount. At the step in the file `log`, the ranks have a collective
between the optimizer and the commit.
"""

import argparse
import ctypes
import itertools
import os
import signal
import time
import zlib
from collections.abc import Iterable
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import resilient
from multinode_tests.history import Diary
from multinode_tests.hosts import SCRATCH
from tests.support.step_gate import wait_for_step
from tests.support.waiting import wait_at_gate

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--layout", choices=("ddp", "fsdp"), required=True)
parser.add_argument("--plain", action="store_true")
ARGS = parser.parse_args()
if ARGS.layout == "ddp":  # many scripts do this, and the worker of a standby node then waits here
    RANK = int(os.environ["RANK"])


BATCH_SIZE, WIDTH = 4, 128
INPUTS = torch.randn(2 * BATCH_SIZE * ARGS.steps, WIDTH, generator=torch.Generator().manual_seed(0))
SAMPLES = TensorDataset(INPUTS, torch.arange(len(INPUTS)))
OPEN_FILE = os.open(os.devnull, os.O_RDONLY)  # only the kernel knows its state


def build() -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(0.2), nn.Linear(WIDTH, WIDTH))
    model = fully_shard(net) if ARGS.layout == "fsdp" else nn.parallel.DistributedDataParallel(net)
    torch.manual_seed(100 + dist.get_rank())
    return model, torch.optim.AdamW(model.parameters())


def checksum(optimizer: torch.optim.Optimizer) -> int:
    value = 0
    for param in optimizer.param_groups[0]["params"]:
        for tensor in (param, *(its for _, its in sorted(optimizer.state.get(param, {}).items()))):
            local = tensor.to_local() if isinstance(tensor, DTensor) else tensor
            value = zlib.crc32(local.detach().numpy(), value)
    return value


def read_data(step: int) -> None:
    bug = ARGS.out / "bug"
    has_bug = dist.get_rank() == 1 and bug.exists() and step == int(bug.read_text())
    Path(SCRATCH, "no-such-file" if has_bug else "mount").read_bytes()


def use_device() -> None:
    device = Path(SCRATCH, "device")
    match device.read_text():
        case "long":  # so that the noise of a busy machine is small against the step
            time.sleep(0.1)
        case "crash":
            ctypes.string_at(0)
        case "hang":
            while True:
                time.sleep(1)
        case "kill-once":
            device.write_text("")
            os.kill(os.getpid(), signal.SIGKILL)
        case "kill-local-rank-1" if os.environ["LOCAL_RANK"] == "1":
            os.kill(os.getpid(), signal.SIGKILL)
        case "break-file":
            device.write_text("")
            os.dup2(os.open(os.devnull, os.O_WRONLY), OPEN_FILE)
    os.read(OPEN_FILE, 1)


def log(step: int, job: resilient.Job) -> None:
    """Wait with an uncommitted step until the generation is to end, and then use a collective."""
    order, client = ARGS.out / "log", job._call.context.client

    def is_ending() -> bool:
        client.page.progress()
        return client.paused_generation == job.generation or client.is_aborted(job.generation)

    try:
        ordered_step = order.read_text()
    except FileNotFoundError:  # the test may remove the order at any moment
        return
    if ordered_step == str(step):
        (ARGS.out / f"logs-{job.rank}").touch()
        wait_at_gate(is_ending)
        dist.barrier()


def train(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    batches: Iterable[list[torch.Tensor]],
    first_step: int = 0,
    job: resilient.Job | None = None,
) -> None:
    diary, who = Diary(ARGS.out), (job.generation if job else 0, dist.get_rank())
    diary.write("enter", *who, first_step, dist.get_world_size())
    for (inputs, indexes), step in zip(batches, itertools.count(first_step)):
        if job:
            if step > first_step:
                diary.write_commit(job, step - 1)
            wait_for_step(ARGS.out, step, job)
            read_data(step)
            use_device()
        state = checksum(optimizer)
        loss = (model(inputs) - inputs).square().mean()
        diary.write("used", *who, step, f"{loss.item().hex()}/{state}", *indexes.tolist())
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if job:
            log(step, job)


def main(job: resilient.Job) -> None:
    model, optimizer = build()
    loader = job.loader(SAMPLES, BATCH_SIZE)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    first_step = job.step
    for _ in job.epochs(1):
        train(model, optimizer, loader, first_step, job)


if ARGS.plain:
    dist.init_process_group("gloo")
    sampler = DistributedSampler(SAMPLES, shuffle=False)
    train(*build(), DataLoader(SAMPLES, BATCH_SIZE, sampler=sampler))
    dist.destroy_process_group()
else:
    resilient.train(main)()
