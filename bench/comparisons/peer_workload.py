"""The training that beside_peers.py measures: a transformer with DDP and AdamW.

    python peer_workload.py SYSTEM DIRECTORY NUM_LAYERS NUM_RANKS

A batch and its dropout depend only on the step and the rank. So no system has to restore a loader
or a generator. The file `digest-N` asks for a checksum after N steps, and `end-N` for the end.
"""

import copy
import itertools
import json
import os
import sys
import time
import zlib
from collections.abc import Callable, Iterable
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from bench.workloads.transformer_model import Transformer

SYSTEM, OUT = sys.argv[1], Path(sys.argv[2])
NUM_LAYERS, NUM_RANKS = map(int, sys.argv[3:])
WIDTH, NUM_TOKENS, NUM_WORDS = 768, 8, 50257 * min(NUM_LAYERS, 12) // 12  # as in transformer.py
BATCH_SIZE, SAVE_EVERY, CHECKPOINT = 16, 5, Path("/dev/shm/state.pt")


def build() -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    net = Transformer(NUM_LAYERS, WIDTH, NUM_WORDS)
    return net, torch.optim.AdamW(net.parameters(), lr=1e-4, fused=True)


def backward(model: nn.Module, step: int, rank: int) -> None:
    torch.manual_seed(step * NUM_RANKS + rank)
    model.zero_grad()
    model(torch.randint(NUM_WORDS, (BATCH_SIZE, NUM_TOKENS))).backward()


def log(net: nn.Module, num_steps: int, rank: int, num_batches: int, began_s: float) -> None:
    """Append an `Update` of beside_peers.py."""
    ended_s, digest = time.monotonic(), None
    if (OUT / f"digest-{num_steps}").exists():
        for param in net.parameters():
            digest = zlib.crc32(param.detach().numpy(), digest or 0)
    with open(OUT / "updates.jsonl", "a") as file:
        update = num_steps, rank, os.getpid(), num_batches, began_s, ended_s, digest
        file.write(json.dumps(update) + "\n")


def wrap(net: nn.Module) -> nn.Module:
    # The option keeps the buckets, and so the order of the sums. Torchft always sets it.
    return DistributedDataParallel(net, find_unused_parameters=True)


def train(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    steps: Iterable[int],
    save: Callable[[int], None] = lambda num_steps: None,
) -> None:
    for step in steps:
        if (OUT / f"end-{step}").exists():
            return
        began_s = time.monotonic()
        backward(model, step, dist.get_rank())
        optimizer.step()
        log(model, step + 1, dist.get_rank(), dist.get_world_size(), began_s)
        save(step + 1)


def with_resilient(job) -> None:
    net, optimizer = build()
    model, loader = wrap(net), job.loader(range(100_000 * job.world_size), 1)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(1):
        train(model, optimizer, (job.step for _ in loader))
        return


def with_restarts() -> None:
    """Train with plain DDP, and continue from the checkpoints of the system."""
    dist.init_process_group("gloo")
    net, optimizer = build()
    if SYSTEM == "dlrover":
        from dlrover.trainer.torch.flash_checkpoint.ddp import DdpCheckpointer, StorageType

        saver = DdpCheckpointer(str(OUT / "checkpoints"))
        # The tensors lie in its shared memory, and the optimizer would keep them there.
        state = copy.deepcopy(saver.load_checkpoint())
    else:
        state = torch.load(CHECKPOINT) if CHECKPOINT.exists() else {}
    if first_step := state.get("step", 0):
        net.load_state_dict(state.pop("net"))
        optimizer.load_state_dict(state.pop("optimizer"))

    def save(step: int) -> None:
        state = {"net": net.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
        if SYSTEM == "dlrover":
            saver.save_checkpoint(step, state, storage_type=StorageType.MEMORY)
        elif step % SAVE_EVERY == 0 and dist.get_rank() == 0:
            torch.save(state, new := CHECKPOINT.with_suffix(".new"))
            new.replace(CHECKPOINT)

    steps = itertools.count(first_step)
    train(wrap(net), optimizer, steps, *[save] * (SYSTEM != "torchrun"))
    dist.destroy_process_group()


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
    import resilient  # the peers may have another Python

    resilient.train(with_resilient)()
elif SYSTEM == "torchft":
    with_torchft()
else:
    with_restarts()
