"""A model with dropout. With --kill, rank 1 dies in step 3, when the file `go` exists.

Each call of the train function notes in calls.jsonl how many graphs it has compiled.
"""

import argparse
import json
import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient
from tests.support.waiting import wait_at_gate

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path)
parser.add_argument("--kill", action="store_true")
parser.add_argument("--compile", action="store_true")
parser.add_argument("--habit", default="")
args = parser.parse_args()
args.out.mkdir(exist_ok=True)
torch.manual_seed(0)
data = torch.randn(48, 8)
graphs, calls = [], []


def backend(graph, inputs):
    graphs.append(graph)
    return graph.forward


class Net(nn.Sequential):
    def forward(self, x):  # torch compiles nothing in DDP if it finds only its own code
        for layer in self:
            x = layer(x)
        return x


def train(job):
    calls.append(job)
    if job.is_rehearsal and args.habit == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    if args.habit == "once" and len(calls) > 1:
        raise RuntimeError("this process has called the function before")
    if args.habit == "gloo":
        dist.new_group(backend="gloo")
    offset = torch.randn(8)  # it shows whether a rehearsal has changed the random numbers
    net = Net(nn.Linear(8, 8), nn.Tanh(), nn.Dropout(), nn.Linear(8, 1))
    if args.habit == "fsdp":
        model = forward = fully_shard(net)
    elif args.habit == "outside":
        model = DDP(net)
        forward = torch.compile(model, backend=backend)
    else:
        model = forward = DDP(torch.compile(net, backend=backend) if args.compile else net)
    optimizer = torch.optim.AdamW(model.parameters())
    if args.habit == "stream":
        loader = job.loader(lambda shard, num_shards, epoch: iter(data[shard::num_shards]), 4)
    else:  # the ranks exchange the random numbers of this sampler
        loader = job.loader(data, 4, sampler=torch.utils.data.RandomSampler(data))
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(1):
        for x in loader:
            if args.kill and job.step == 3 and job.rank == 1 and job.generation == 0:
                wait_at_gate((args.out / "go").exists)
                os.kill(os.getpid(), signal.SIGKILL)
            job.log(**{"rehearsed" if job.is_rehearsal else "trained": 1})
            forward(x + offset).square().mean().backward()
            if loader.step_due:
                optimizer.step()
                optimizer.zero_grad()
    if args.habit != "fsdp":
        state = {"model": net.state_dict(), "optimizer": optimizer.state_dict()["state"]}
        torch.save(state, args.out / f"final-{job.rank}.pt")


@resilient.train(exact=args.habit == "exact")
def main(job):
    num_before = len(graphs)
    try:
        train(job)
    finally:
        call = {"is_rehearsal": job.is_rehearsal, "rank": job.rank, "pid": os.getpid()}
        with open(args.out / "calls.jsonl", "a") as file:
            file.write(json.dumps({**call, "num_graphs": len(graphs) - num_before}) + "\n")


main()
