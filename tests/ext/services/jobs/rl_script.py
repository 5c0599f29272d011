"""Trains on answers that an engine has given two steps earlier.

With --plain, it uses neither the job nor an engine, and computes the right answers by itself.
"""

import argparse
import os

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, DistributedSampler

import resilient
from resilient.ext.services import publishing
from tests.ext.services.jobs import engine

parser = argparse.ArgumentParser()
parser.add_argument("--out")
parser.add_argument("--steps", type=int, default=12)
parser.add_argument("--plain", action="store_true")
parser.add_argument("--sharded", action="store_true")
parser.add_argument("--listed", action="store_true")
parser.add_argument("--careless", action="store_true", help="load and generate without an order")
parser.add_argument("--directory")
parser.add_argument("--roll-back-at", type=int, default=-9)
parser.add_argument("--prompts", type=int, default=20, help="in an epoch")
ARGS = parser.parse_args()
LAG, BATCH, BACK = 2, 2, 3
publishing.FILE_BYTES = 100  # so that a version has several files


def build(device):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3)).to(device)
    model.register_buffer("mask", torch.tensor([0.0, -torch.inf], device=device))
    if ARGS.sharded:
        from torch.distributed.fsdp import fully_shard  # this import is slow

        fully_shard(model)
    wrapped = model if ARGS.sharded else DDP(model)
    return model, wrapped, torch.optim.Adam(model.parameters(), 0.01, fused=device.type == "cuda")


def train_on(answers, model, optimizer):
    optimizer.zero_grad()
    inputs = torch.tensor(answers, device=next(model.parameters()).device) / 256
    (model(inputs) - inputs[:, :3]).square().mean().backward()
    optimizer.step()


def digest_of(model, dtype):
    def bytes_of(name, tensor):
        whole = tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor
        return (
            (whole if name == "mask" else whole.to(dtype)).cpu().view(torch.uint8).numpy().tobytes()
        )

    return engine.digest_of({key: bytes_of(key, one) for key, one in model.state_dict().items()})


def show(model):
    digest = digest_of(model, torch.float32)
    if dist.get_rank() == 0:
        print(f"checksum of the weights: {digest}\n", end="", flush=True)


def plain():
    device = torch.device("cpu")
    if torch.cuda.is_available():
        torch.cuda.set_device(device := torch.device("cuda", int(os.environ["LOCAL_RANK"])))
    dist.init_process_group("gloo" if device.type == "cpu" else "cpu:gloo,cuda:nccl")
    (model, wrapped, optimizer), versions = build(device), []
    prompts = range(ARGS.prompts)
    loader = DataLoader(prompts, BATCH, sampler=DistributedSampler(prompts, shuffle=False))
    batches = (batch for _ in range(ARGS.steps) for batch in loader)
    for step, batch in zip(range(ARGS.steps), batches, strict=False):
        versions.append(digest_of(model, torch.bfloat16))
        if not ARGS.roll_back_at - BACK <= step <= ARGS.roll_back_at:
            version = versions[max(0, step - LAG)]
            train_on([engine.answer_of(version, one) for one in batch.tolist()], wrapped, optimizer)
    show(model)
    dist.barrier()


@resilient.train
def main(job):
    model, wrapped, optimizer = build(job.device)
    engines = job.service("gen", load=engine.load, loaded=engine.loaded if ARGS.listed else None)
    versions = job.versions(wrapped, keep=LAG + 1, dtype=torch.bfloat16, directory=ARGS.directory)
    loader = job.loader(range(ARGS.prompts), BATCH, lookahead=LAG)
    job.protect(model=wrapped, optimizer=optimizer, loader=loader)
    if ARGS.careless:
        engine.generate(engines.addresses[0], [])
        engine.ask(engines.addresses[0], "load", directory="/nowhere", name="")
    for _ in job.epochs(max_steps=ARGS.steps):
        for batches in loader:
            if job.step == ARGS.roll_back_at:
                job.roll_back(BACK)
            if ARGS.careless:
                answers = engine.generate(engines.addresses[0], batches[0].tolist())
            else:
                orders = [
                    engines.order(engine.generate, versions[job.step + n - LAG], batch.tolist())
                    for n, batch in enumerate(batches)
                ]
                answers = job.wait(orders[0], name="gen")
            train_on(answers, wrapped, optimizer)
            answers.clear()  # this must not change the kept answer
    show(model)


plain() if ARGS.plain else main()
