"""Stops early, loads its best weights, and writes its result. With --plain, this is only torch.

The validation loss falls again after the early stop, so any further epoch changes the result.
"""

import argparse
import copy
import hashlib
import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import resilient
from tests.support.waiting import wait_at_gate

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--plain", action="store_true")
parser.add_argument("--sharded", action="store_true")
parser.add_argument("--loop", choices=["epochs", "batches", "commit"], default="epochs")
parser.add_argument("--epochs", type=int, default=8)
parser.add_argument("--event", default="", help="see `act`")
parser.add_argument("--step", type=int, default=-1, help="of the event; -1: after the loop")
ARGS = parser.parse_args()
DATA = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
CURVE = [0.9, 0.5, 0.6, 0.7, 0.4, 0.3, 0.2, 0.1, 0.0]
NUM_BATCHES, PATIENCE = 4, 2
signals = []


def act(job, step):
    """Cause the event if it is due, and return whether the script leaves because of it."""
    if step != ARGS.step or not ARGS.event:
        return False
    if ARGS.event.startswith("stop") and job.rank == 1:
        job.stop()
    if ARGS.event.startswith("SIG"):
        os.kill(os.getpid(), signal.Signals[ARGS.event.split()[0]])
        client = job._call.context.client
        wait_at_gate(lambda: signals or client.paused_generation == job.generation)
    return ARGS.event.endswith("leave")


def train(job):
    if "handler" in ARGS.event:
        signal.signal(signal.Signals[ARGS.event.split()[0]], lambda *_: signals.append(None))
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.2), nn.Linear(8, 2))
    model = fully_shard(net) if ARGS.sharded else nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    stats = resilient.State(best=1.0, weights=None, num_bad=0, num_steps=0)
    batches = DATA[dist.get_rank() :: 2].split(2)
    loader = torch.utils.data.DataLoader(batches, batch_size=None)
    has_epochs = job and ARGS.loop != "commit"
    if has_epochs:
        loader = job.loader(DATA, 2)
    if job:
        objects = {"loader": loader} if has_epochs else {}
        job.mark_handled("signals")  # only the test reads this
        job.protect(model=model, optimizer=optimizer, stats=stats, **objects)

    def validate(epoch):
        stats.num_bad = 0 if CURVE[epoch] < stats.best else stats.num_bad + 1
        if not stats.num_bad:
            stats.best = CURVE[epoch]
            stats.weights = copy.deepcopy(whole(net))

    def step(x):
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        stats.num_steps += 1

    if ARGS.loop == "commit":
        for number in range(stats.num_steps, ARGS.epochs * NUM_BATCHES):
            if stats.num_bad >= PATIENCE:
                break
            step(batches[number % NUM_BATCHES])
            if stats.num_steps % NUM_BATCHES == 0:
                validate(number // NUM_BATCHES)
            if job:
                job.commit()
    else:
        for epoch in job.epochs(ARGS.epochs) if job else range(ARGS.epochs):
            must_leave = False
            for x in loader:
                if must_leave := act(job, stats.num_steps):
                    break
                step(x)
                if ARGS.loop == "batches" and stats.num_steps % 2 == 1:
                    validate(stats.num_steps // 2)
                    if stats.num_bad >= PATIENCE:
                        break
            if ARGS.loop == "epochs" and not must_leave:
                validate(epoch)
            if must_leave or stats.num_bad >= PATIENCE:
                break
    act(job, -1)
    if not ARGS.sharded:
        net.load_state_dict(stats.weights)
    stats.best += torch.rand(()).item()  # this must not count twice
    weights = torch.cat([its.flatten() for its in whole(net).values()])
    bits = hashlib.sha256(weights.numpy()).hexdigest()[:12]
    result = f"steps={stats.num_steps} best={stats.best} bits={bits}"
    (ARGS.out / f"result-{dist.get_rank()}").write_text(result)


def whole(net):
    return {k: its.full_tensor() if ARGS.sharded else its for k, its in net.state_dict().items()}


if ARGS.plain:
    dist.init_process_group("gloo")
    train(None)
    dist.destroy_process_group()
else:
    resilient.train(train)()
