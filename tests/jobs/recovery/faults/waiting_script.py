"""Two ranks train for six steps. In the fourth one, they run the functions that are named."""

import argparse
import os
import pdb
import signal
import threading
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed._functional_collectives import all_reduce
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient
from resilient.core.process import watcher
from resilient_run.core.decisions.cluster.hang_detector import FLOOR_S

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path)
parser.add_argument("--timeout-s", type=float, default=1800.0)
parser.add_argument("--sharded", action="store_true")
parser.add_argument("--debug-preamble", action="store_true")
parser.add_argument("functions", nargs="+")
ARGS = parser.parse_args()


def wait_until(condition):
    while not condition():
        time.sleep(0.02)


def show_waits(job, model):
    """Rank 0 enters each collective only when the watcher of rank 1 has seen the wait."""
    watcher.ASK_AFTER_S = 0.5
    sight, one = job._call.context.page.sight, torch.ones(1, device=job.device)
    kinds = {
        "backward": lambda: (model(one.repeat(4)).sum().backward(), one.item()),
        "barrier": dist.barrier,
        "result": lambda: (dist.all_reduce(one), one.item()),
        "future": lambda: dist.all_reduce(one, async_op=True).get_future().wait()[0].item(),
        "functional": lambda: all_reduce(one, "sum", dist.group.WORLD).sum().item(),
        "message": lambda: (dist.recv(one, 0) if job.rank else dist.send(one, 1), one.item()),
    }

    def watch(name):
        wait_until(lambda: sight().waited_s > 0.5)
        print(f"{name}: {sight().place}, {sight().timeout_s:g} s", flush=True)
        (ARGS.out / name).touch()

    for name, call in kinds.items():
        if job.rank:
            wait_until(lambda: not sight().waited_s)
            threading.Thread(target=watch, args=(name,), daemon=True).start()
        else:
            wait_until((ARGS.out / name).exists)
        call()


def evaluate_together(job, model):
    """Rank 1 is in a collective at almost each look, but always in another one."""
    sight, one, seen = job._call.context.page.sight, torch.ones(1, device=job.device), []
    wait_until(lambda: not sight().waited_s)
    for _ in range(30):
        time.sleep(0.1 * (job.rank == 0))
        dist.all_reduce(one)
        seen.append((one.item(), sight())[1])
    num_new = len({its.sampled_s for its in seen if not its.waited_s})
    time.sleep(1.5)  # this is one call, but no wait
    print(f"rank {job.rank} moves: {num_new > 3 and not sight().waited_s}\n", end="", flush=True)


def stay_in_debugger():
    read, write = os.pipe()
    threading.Timer(8.0, os.write, (write, b"continue\n")).start()
    pdb.Pdb(stdin=os.fdopen(read), stdout=open(os.devnull, "w"), nosigint=True).set_trace()
    return read


def debug(job, model):
    if job.rank == 0:
        stay_in_debugger()


def stop_data_worker(job, model):
    def stop(_):
        os.kill(os.getpid(), signal.SIGSTOP)

    if job.rank == 0:
        options = {"worker_init_fn": stop, "multiprocessing_context": "fork"}
        list(torch.utils.data.DataLoader([0], num_workers=1, **options))


def validate(job, model):
    if job.rank == 0:
        time.sleep(FLOOR_S + 8)
        (ARGS.out / "validated").touch()


def deadlock(job, model):
    dist.recv(torch.ones(1), 1 - job.rank)


def block(job, model):
    while job.rank == 0:
        time.sleep(1)


def shard(model):
    from torch.distributed.fsdp import fully_shard  # this import is slow

    return fully_shard(model)


@resilient.train
def main(job):
    dist.init_process_group(timeout=timedelta(seconds=ARGS.timeout_s))
    model = torch.nn.Linear(4, 1).to(job.device)
    model = shard(model) if ARGS.sharded else DDP(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    job.protect(model=model, optimizer=optimizer)
    while job.step < 6:
        time.sleep(0.25)  # the agent must see two commits to learn the step time
        for name in ARGS.functions if (job.generation, job.step) == (0, 3) else ():
            globals()[name](job, model)
        model(torch.ones(4, device=job.device)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        job.commit()


if ARGS.debug_preamble and os.environ["RANK"] == "0":
    stay_in_debugger()
main()
