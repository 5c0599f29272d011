"""Three trainings, each of which depends on those before it. With --plain, this is only torch.

The job seeds nothing between them, so each model also depends on the random number generators.
Each rank appends its steps, its processes and its results to files in --out.
"""

import argparse
import copy
import hashlib
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import resilient

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--plain", action="store_true")
parser.add_argument("--sharded", action="store_true")
parser.add_argument("--hands-on", choices=["values", "model", "global"], default="values")
parser.add_argument("--gate", help="TRAINING:STEP, at which the ranks wait for the file `go`")
options = parser.parse_args()
options.out.mkdir(exist_ok=True)
NUM_STEPS = 8
torch.manual_seed(0)
teacher = nn.Linear(64, 64)


def note(name, text):
    with open(options.out / f"{name}-{os.environ['RANK']}.txt", "a") as file:
        file.write(f"{text}\n")


def wait_at(place):
    if place == options.gate:
        note("gate", place)
        while not (options.out / "go").exists():
            time.sleep(0.01)


def train(job, number, scale, earlier):
    device = (
        torch.device("cuda", torch.cuda.current_device()) if torch.cuda.is_available() else "cpu"
    )
    if number == 1:
        torch.backends.cudnn.benchmark = True
    note("pids", f"{number} {os.getpid()} {torch.backends.cudnn.benchmark}")
    net = nn.Sequential(nn.Linear(64, 128), nn.Dropout(0.2), nn.Linear(128, 64)).to(device)
    reference = copy.deepcopy(earlier or teacher).to(device).eval().requires_grad_(False)
    model = fully_shard(net) if options.sharded else DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    if job:
        job.protect(model=model, optimizer=optimizer)
    for step in range(job.step if job else 0, NUM_STEPS):
        wait_at(f"{number}:{step}")
        draw = torch.Generator().manual_seed(100 * step + dist.get_rank())
        inputs = torch.randn(4, 64, generator=draw).to(device) * scale.to(device)
        optimizer.zero_grad()
        (model(inputs) - reference(inputs)).square().mean().backward()
        optimizer.step()
        note("steps", f"{number} {step}")
        if job:
            job.commit()
    whole = [its.full_tensor() if options.sharded else its for its in net.parameters()]
    result = nn.Linear(64, 64).requires_grad_(False)
    result.weight.copy_((whole[2] @ whole[0]).detach())
    if options.hands_on == "global":
        teacher.load_state_dict(result.state_dict())
    values = {"bits": hashlib.sha256(result.weight.numpy()).hexdigest(), "rank": dist.get_rank()}
    values["scale"] = 1 + whole[1].detach().mean() + dist.get_rank()
    return (values, result) if options.hands_on == "model" else (values, None)


if options.plain:
    torch.cuda.is_available() and torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group()
main = (lambda *arguments: train(None, *arguments)) if options.plain else resilient.train(train)
results, scale, earlier = [], torch.tensor(1.0), None
for number in (1, 2, 3):
    values, earlier = main(number, scale, earlier)
    scale = values.pop("scale") + torch.rand(())
    results.append(values)
    wait_at(f"{number}:end")
note("results", results)
if options.plain:
    dist.destroy_process_group()
