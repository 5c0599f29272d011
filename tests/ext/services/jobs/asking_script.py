"""Trains on numbers that a server gives out, with `job.wait` or with plain torch."""

import argparse
import socket
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient

parser = argparse.ArgumentParser()
parser.add_argument("--out")
parser.add_argument("--port", type=int)
parser.add_argument("--plain", action="store_true")
parser.add_argument("--sharded", action="store_true")
parser.add_argument("--global-pool", action="store_true")
parser.add_argument("--group-timeout-s", type=float)
ARGS = parser.parse_args()
NUM_STEPS = 8
POOL = ThreadPoolExecutor() if ARGS.global_pool else None


def request(question):
    with socket.create_connection(("127.0.0.1", ARGS.port)) as server:
        server.sendall(f"{question}\n".encode())
        return float(server.makefile().readline())


def build(ask):
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 2)
    if ARGS.sharded:
        from torch.distributed.fsdp import fully_shard  # this import is slow

        fully_shard(model)
    else:
        model = DDP(model)
    return model, torch.optim.SGD(model.parameters(), lr=ask("set-up") / 10, momentum=0.9)


def train_on(number, model, optimizer):
    optimizer.zero_grad()
    model(torch.rand(2, 4) * number).square().sum().backward()
    optimizer.step()


def show(model):
    values = [(p.full_tensor() if ARGS.sharded else p).tolist() for p in model.parameters()]
    print(f"weights {values}\n", end="", flush=True)


def plain():
    dist.init_process_group("gloo")
    model, optimizer = build(request)
    for step in range(NUM_STEPS):
        train_on(request(f"step {step} rank {dist.get_rank()}"), model, optimizer)
    show(model)
    dist.barrier()


@resilient.train
def main(job):
    group = ARGS.group_timeout_s and dist.new_group(timeout=timedelta(seconds=ARGS.group_timeout_s))
    with ThreadPoolExecutor() as pool:

        def ask(question, name="reward"):
            return job.wait((POOL or pool).submit(request, question), name=name)

        model, optimizer = build(ask)
        job.every(6, lambda: ask(f"section rank {job.rank}", "judge"))
        job.protect(model=model, optimizer=optimizer)
        while job.step < NUM_STEPS:
            number = ask(f"step {job.step} rank {job.rank}")
            if group:
                dist.barrier(group)
            train_on(number, model, optimizer)
            job.commit()
    show(model)


plain() if ARGS.plain else main()
