"""The training of lost_shards.py and many_ranks.py: a transformer with FSDP2 and AdamW, on CPUs.

Each rank appends a line to events.jsonl when it begins a step; see `harness.Event`.
"""

import argparse
import json
import os
import socket
import struct
import time
import zlib
from collections.abc import Iterable
from pathlib import Path

import psutil
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

import resilient
from bench.harness import Event
from bench.workloads.transformer_model import Transformer
from resilient.core.devices.heap import keep_freed_memory

parser = argparse.ArgumentParser()
parser.add_argument("--plain", action="store_true", help="the script for torchrun")
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--tokens", type=int, required=True)
parser.add_argument("--wait-s", type=float, required=True)
parser.add_argument("--waiting-steps", type=int, required=True, help="later steps do not wait")
parser.add_argument("--small", action="store_true", help="a model for many ranks")
parser.add_argument("--ranks", type=int, default=2)
parser.add_argument("--replicas", type=int, default=1, help="more than 1: HSDP on a mesh")
parser.add_argument("--count-requests", action="store_true")
args = parser.parse_args()

NUM_LAYERS, WIDTH, NUM_WORDS = (2, 192, 960) if args.small else (3, 768, 12564)  # 1M or 31M
DATA_SEGS_OUT = 156  # the offset of this counter in `tcp_info` of Linux
SHARD_RANKS = args.ranks // args.replicas
shape = args.ranks * (args.steps + 4), args.tokens
tokens = torch.randint(NUM_WORDS, shape, generator=torch.Generator().manual_seed(0))


def num_requests() -> int:
    """Return how many requests this process has sent to the store of its generation.

    torch sends each request at once, in a TCP segment of its own. So the counter of the kernel also
    has the requests that torch makes in C++. A `get` is two requests, because it first waits.
    """
    store = dist.distributed_c10d._get_default_store()
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    total = 0
    for connection in psutil.Process().net_connections("tcp"):
        if connection.raddr and connection.raddr.port == store.port:
            with socket.socket(fileno=os.dup(connection.fd)) as own:
                info = own.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, DATA_SEGS_OUT + 4)
            total += struct.unpack_from("I", info, DATA_SEGS_OUT)[0]
    return total


def log(point: str, step: int, digest: int = 0) -> None:
    times = time.monotonic(), time.process_time()
    event = Event(point, step, dist.get_rank(), os.getpid(), *times, digest=digest)
    if args.count_requests and point == "batch":
        event = event._replace(num_requests=num_requests())
    with open(args.out / "events.jsonl", "a") as file:
        file.write(json.dumps(event) + "\n")


def build(mesh: DeviceMesh | None) -> tuple[nn.Module, torch.optim.Optimizer]:
    log("entered", -1)
    torch.manual_seed(0)
    model = Transformer(NUM_LAYERS, WIDTH, NUM_WORDS)
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh)
    return model, torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)


def train(
    model: nn.Module, optimizer: torch.optim.Optimizer, batches: Iterable[tuple[int, torch.Tensor]]
) -> None:
    for step, words in batches:
        log("batch", step)
        if step == args.steps:
            break
        if step < args.waiting_steps:
            time.sleep(args.wait_s)
        model(words).backward()
        optimizer.step()
        optimizer.zero_grad()
    digest = 0
    for param in model.parameters():
        digest = zlib.crc32(param.to_local().detach().contiguous().numpy(), digest)
    log("ended", args.steps, digest)


def run_managed(job: resilient.Job) -> None:
    model, optimizer = build(job.data_mesh if args.replicas > 1 else None)
    loader = job.loader(tokens, batch_size=1)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(1):
        train(model, optimizer, enumerate(loader, loader.num_done))
        return


if args.plain:
    keep_freed_memory()  # as resilient-run does
    dist.init_process_group("gloo")
    sampler = DistributedSampler(tokens, shuffle=False)
    mesh = None
    if args.replicas > 1:
        mesh = init_device_mesh("cpu", (args.replicas, SHARD_RANKS), mesh_dim_names=("dp", "fsdp"))
    train(*build(mesh), enumerate(DataLoader(tokens, sampler=sampler)))
    dist.destroy_process_group()
else:
    parallel = resilient.Parallel(shard_data=SHARD_RANKS) if args.replicas > 1 else None
    resilient.train(run_managed, parallel=parallel)()
