"""The training that beside_torchft.py measures: a transformer with DDP and AdamW.

    python torchft_workload.py {resilient,torchft,torchrun} DIRECTORY NUM_LAYERS NUM_RANKS

A batch and its dropout depend only on the step and the rank. So no system has to restore a loader
or a generator. The file `digest-N` asks for a checksum after N steps, and `end-N` for the end.
"""

from __future__ import annotations

import itertools
import json
import os
import sys
import time
import zlib
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import resilient
from bench.workloads.transformer_model import Transformer
from resilient.core.devices.heap import keep_freed_memory

SYSTEM, OUT = sys.argv[1], Path(sys.argv[2])
NUM_LAYERS, NUM_RANKS = map(int, sys.argv[3:])
WIDTH, NUM_TOKENS, NUM_WORDS = 768, 8, 50257 * min(NUM_LAYERS, 12) // 12  # as in transformer.py


def build() -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    net = Transformer(NUM_LAYERS, WIDTH, NUM_WORDS)
    return net, torch.optim.AdamW(net.parameters(), lr=1e-4, fused=True)


def backward(model: nn.Module, step: int, rank: int) -> None:
    torch.manual_seed(step * NUM_RANKS + rank)
    model.zero_grad()
    model(torch.randint(NUM_WORDS, (1, NUM_TOKENS))).backward()


def log(net: nn.Module, num_steps: int, rank: int, num_batches: int, began_s: float) -> None:
    """Append an `Update` of beside_torchft.py."""
    ended_s, digest = time.monotonic(), None
    if (OUT / f"digest-{num_steps}").exists():
        for param in net.parameters():
            digest = zlib.crc32(param.detach().numpy(), digest or 0)
    with open(OUT / "updates.jsonl", "a") as file:
        update = num_steps, rank, os.getpid(), num_batches, began_s, ended_s, digest
        file.write(json.dumps(update) + "\n")


def with_ddp(job=None) -> None:
    net, optimizer = build()
    # The option keeps the buckets, and so the order of the sums. Torchft always sets it.
    model, rank = DistributedDataParallel(net, find_unused_parameters=True), dist.get_rank()
    if job is not None:
        job.protect(model=model, optimizer=optimizer)
    for step in itertools.count(0 if job is None else job.step):
        if (OUT / f"end-{step}").exists():
            return
        began_s = time.monotonic()
        backward(model, step, rank)
        optimizer.step()
        log(net, step + 1, rank, dist.get_world_size(), began_s)
        if job is not None:
            job.commit()


def with_torchft() -> None:
    """Train as a replica group of one rank until this process is killed. It builds its model, and
    then reads its rank and the timeout of its collectives from stdin."""
    import torchft

    net, optimizer = build()
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    (OUT / f"ready-{os.getpid()}").touch()
    rank, timeout_s = json.loads(input())

    def load(state: dict) -> None:
        net.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    manager = torchft.Manager(
        pg=torchft.ProcessGroupGloo(timedelta(seconds=timeout_s)),
        load_state_dict=load,
        state_dict=lambda: {"model": net.state_dict(), "optimizer": optimizer.state_dict()},
        min_replica_size=NUM_RANKS - 1,
        replica_id=f"rank{rank}",
        rank=0,
        world_size=1,
        store_addr="127.0.0.1",
        store_port=store.port,
        init_sync=False,  # all ranks have the same seed
    )
    model = torchft.DistributedDataParallel(manager, net)
    (OUT / f"joined-{rank}").touch()
    while len(list(OUT.glob("joined-*"))) < NUM_RANKS:  # else the first step could lack a rank
        time.sleep(0.01)
    while True:
        began_s, step = time.monotonic(), manager.current_step()
        manager.start_quorum()
        backward(model, step, rank)
        if manager.should_commit():
            optimizer.step()
            log(net, manager.current_step(), rank, manager.num_participants(), began_s)


if SYSTEM == "resilient":
    resilient.train(with_ddp)()
else:
    keep_freed_memory()  # as resilient-run does
    if SYSTEM == "torchft":
        with_torchft()
    else:
        dist.init_process_group("gloo")
        with_ddp()
        dist.destroy_process_group()
