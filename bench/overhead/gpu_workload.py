"""The training that gpu_idle.py measures. Its tensors have their real sizes, but are hollow.

No step of the script waits for the GPU. Each rank reads the emulator's clock before each step, and
writes all readings to a file at the end.
"""

import argparse
import json
import math
import os
import time
from collections.abc import Iterable
from pathlib import Path
from types import SimpleNamespace

import gpu_emulator
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from bench.workloads.resnet_model import resnet

parser = argparse.ArgumentParser()
parser.add_argument("model", choices=("resnet", "1b", "llama"))
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--shards", type=int, required=True)
parser.add_argument("--optimizer", required=True)
parser.add_argument("--step-s", type=float, help="for torchrun, which finds --product-s from it")
parser.add_argument("--product-s", type=float, default=0.0)
parser.add_argument("--copies", type=int, nargs="+", help="the steps of the memory checkpoints")
parser.add_argument("--loop", choices=("loader", "commit"))
args = parser.parse_args()

SAMPLES = range(1_000_000)
clock = gpu_emulator.Clock()
facts = {"product_s": args.product_s, "readings": [], "copies": [], "interval": 0}


# ---------------------------------------------------------------- the models


# The emulator has no cuDNN, and torch cannot tell the shapes of its own convolution.
@torch.library.impl("aten::_slow_conv2d_forward", "Meta")
def _(x, weight, size, bias, stride, padding):
    return x.new_empty(len(x), len(weight), *[x.shape[2] // stride[0]] * 2)


class DecoderLayer(nn.Module):
    """Has the tensors of a layer of Llama. A few kernels stand in for its fused attention."""

    def __init__(self, width: int, hidden: int) -> None:
        super().__init__()
        self.query, self.key, self.value, self.out, self.gate, self.up = (
            nn.Linear(width, size, bias=False)
            for size in (width, width // 4, width // 4, width, hidden, hidden)
        )
        self.down, self.activation = nn.Linear(hidden, width, bias=False), nn.SiLU()
        self.norms = nn.ModuleList(nn.LayerNorm(width, bias=False) for _ in range(2))

    def forward(self, x: Tensor) -> Tensor:
        y = self.norms[0](x)
        x = x + self.out(self.query(y) * torch.cat([self.key(y), self.value(y)] * 2, 1))
        y = self.norms[1](x)
        return x + self.down(self.activation(self.gate(y)) * self.up(y))


def llama(num_layers: int, width: int, hidden: int, num_words: int) -> nn.Sequential:
    layers = [DecoderLayer(width, hidden) for _ in range(num_layers)]
    head = nn.LayerNorm(width, bias=False), nn.Linear(width, num_words, bias=False)
    return nn.Sequential(nn.Embedding(num_words, width), *layers, *head)


def build(device: torch.device) -> dict:
    clock.start(args.product_s, is_hollow=True)
    # Each of the two ranks gets as many bytes as one of `--shards` ranks would have.
    sizes = (size // math.isqrt(args.shards // 2) for size in (4096, 14336, 128256))
    with device:
        if args.model == "resnet":
            model = resnet()
        else:
            model = llama(32, *sizes) if args.model == "llama" else llama(16, 2048, 7168, 32000)
    for tensor in model.state_dict().values():
        tensor.zero_()  # as after a broadcast through hollow memory
    if args.model == "llama":
        for module in (*model[1:-2], model):
            fully_shard(module, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    else:
        model = DistributedDataParallel(model)
    if args.model == "resnet":
        optimizer = torch.optim.SGD(model.parameters(), momentum=0.9, **{args.optimizer: True})
        for param in model.parameters():  # a skipped kernel would leave them uninitialised
            optimizer.state[param]["momentum_buffer"] = torch.zeros_like(param)
    else:
        optimizer = torch.optim.AdamW(model.parameters(), **{args.optimizer: True})
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
    return {"model": model, "optimizer": optimizer, "scheduler": scheduler}


# ---------------------------------------------------------------- the training


def train(device: torch.device, model, optimizer, scheduler, loader: Iterable, commit=bool) -> None:
    shape, dtype = ((32, 3, 224, 224), None) if args.model == "resnet" else (4096, torch.int64)
    inputs, readings = torch.zeros(shape, dtype=dtype, device=device), facts["readings"]
    for step, _ in enumerate(loader):
        readings.append(clock.read())
        if step == 3 and args.step_s:  # the products get the time that the other kernels leave
            last = {name: value - readings[-2][name] for name, value in readings[-1].items()}
            facts["product_s"] = (args.step_s - last["kernels_ns"] / 1e9) / last["num_products"]
            assert facts["product_s"] > 0
            clock.start(facts["product_s"], is_hollow=True)
        if step == args.steps:
            break
        model(inputs).square().sum().backward()  # the gradient of a mean would not be hollow
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        commit()
    (args.out / f"rank-{dist.get_rank()}.json").write_text(json.dumps(facts))


def adapt_checkpoints() -> None:
    """Let the memory checkpoints use hollow slots and the emulator's clock, and come more often."""
    from resilient.core.devices import step_clock
    from resilient.core.loop import checkpoints
    from resilient.core.protocol.node_memory import ledger
    from resilient.core.state.copies import copier, memory_checkpoint, slots
    from resilient.core.state.copies.schedule import MemorySchedule

    def agree(self, step, *more, below=MemorySchedule.agree, **options):
        before, begins = self.choice, below(self, step, *more, **options)
        if begins and self.choice is not before:  # it has chosen the next checkpoint
            facts["copies"].append(step)
            facts["interval"] = self._interval
            if args.copies:
                self._next = next((later for later in args.copies if later > step), 2 * args.steps)
                self._due = self._next if self._has_checkpoint else self._due
        return begins

    def finish(self, *more, below=copier.Copy._finish) -> None:
        below(self, *more)
        if self._device is not None:
            clock.spend(time.thread_time())  # as if this thread had always held the GIL

    times = {"monotonic": lambda: clock.read()["host_ns"] / 1e9}
    memory_checkpoint.time = checkpoints.time = SimpleNamespace(**vars(time) | times)
    step_clock.time = checkpoints.time  # it leaves out steps if they follow each other quickly
    MemorySchedule.agree, copier.Copy._finish = agree, finish
    copier.ReadBack.torn = lambda *_, **__: set()  # another core would read the copy
    slots._SMALL_BYTES, ledger.retain = math.inf, lambda wishes, room: frozenset(wishes)
    allocate = os.posix_fallocate
    os.posix_fallocate = lambda fd, start, num_bytes: allocate(fd, start + num_bytes - 1, 1)


def run_managed(job) -> None:
    objects = build(job.device)
    job.mark_handled("step", "readings", "facts")
    if args.loop == "commit":
        job.protect(**objects)
        train(job.device, **objects, loader=SAMPLES[job.step :], commit=job.commit)
        return
    job.protect(**objects, loader=(loader := job.loader(SAMPLES, batch_size=1)))
    for _ in job.epochs(1):
        train(job.device, **objects, loader=loader)
        return


if args.step_s:
    torch.cuda.set_device(gpu := torch.device("cuda", int(os.environ["LOCAL_RANK"])))
    dist.init_process_group("nccl")
    train(gpu, **build(gpu), loader=DataLoader(SAMPLES))
    dist.destroy_process_group()
else:
    import resilient

    adapt_checkpoints()
    resilient.train(run_managed)()
