"""The training that test_speed.py measures, under resilient-run or as a plain script.

No step of the script waits for the GPU, because this would hide the cost of a vote. So the batches
are drawn on the GPU, and files say when the training ends: before step N if "last-N" exists, and
soon if "enough" exists. Rank 0 appends a line to steps.jsonl before each step.
"""

import argparse
import json
import os
import time
from collections.abc import Iterable
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import resilient
from bench.workloads.transformer_model import Transformer
from resilient.core.loop.checkpoints import Checkpoints
from resilient.core.loop.votes import Votes
from resilient.core.state.fingerprint import checksum
from resilient.core.torch_private.process_groups import backend_of

parser = argparse.ArgumentParser()
parser.add_argument("kind", choices=("DDP", "FSDP2"))
parser.add_argument("out", type=Path)
for name in ("layers", "width", "words", "sequences", "tokens", "warm_steps"):
    parser.add_argument(name, type=int)
parser.add_argument("--plain", action="store_true", help="the script for torchrun")
parser.add_argument("--without-votes", action="store_true", help="a fault could then do damage")
parser.add_argument("--without-checkpoints", action="store_true")
ARGS = parser.parse_args()
SAMPLES = range(1_000_000)
counts: dict[str, int] = {}


def count_calls(name: str, owner: object, attribute: str) -> None:
    function, counts[name] = getattr(owner, attribute), 0

    def counted(*args, **kwargs):
        counts[name] += 1
        return function(*args, **kwargs)

    setattr(owner, attribute, counted)


def build(device: torch.device) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    with device:
        model = Transformer(ARGS.layers, ARGS.width, ARGS.words)
    if ARGS.kind == "FSDP2":
        for module in (*model.blocks, model):
            fully_shard(module, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    else:
        model = DistributedDataParallel(model)
    torch.manual_seed(1 + dist.get_rank())
    return model, torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)


def train(model, optimizer, batches: Iterable, device: torch.device, generation: int) -> None:
    is_rank_0 = dist.get_rank() == 0
    for step, _ in batches:
        is_last = (ARGS.out / f"last-{step}").exists()
        if is_last or step == ARGS.warm_steps:  # the host is ahead of the GPU
            torch.cuda.synchronize()
        if is_rank_0:
            line = {"step": step, "generation": generation, "time_s": time.monotonic(), **counts}
            with open(ARGS.out / "steps.jsonl", "a") as file:
                file.write(json.dumps(line) + "\n")
            if (ARGS.out / "enough").exists():  # the votes keep each rank from being that far
                (ARGS.out / f"last-{step + 3}").touch()
        if is_last:
            break
        with torch.autocast("cuda", torch.bfloat16):
            loss = model(torch.randint(ARGS.words, (ARGS.sequences, ARGS.tokens), device=device))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    if is_rank_0:
        facts = {name: value for name, value in os.environ.items() if name.startswith("NCCL_")}
        facts["back end"] = type(backend_of(dist.group.WORLD, "cuda")).__name__
        facts["num_params"] = sum(param.numel() for param in model.parameters())
        facts["checksums"] = [checksum(param) for param in model.parameters()]
        (ARGS.out / "facts.json").write_text(json.dumps(facts))


def run_managed(job: resilient.Job) -> None:
    model, optimizer = build(job.device)
    loader = job.loader(SAMPLES, batch_size=1)
    job.mark_handled("counts")
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(1):
        train(model, optimizer, enumerate(loader, loader.num_done), job.device, job.generation)
        return


def run_plain() -> None:
    torch.cuda.set_device(device := torch.device("cuda", int(os.environ["LOCAL_RANK"])))
    dist.init_process_group("nccl")
    train(*build(device), enumerate(DataLoader(SAMPLES)), device, 0)
    dist.destroy_process_group()


count_calls("num_votes", Votes, "_next_word")
count_calls("num_gpu_waits", torch.accelerator, "synchronize")
count_calls("num_checkpoints", Checkpoints, "take")
if ARGS.without_votes:
    Votes._has_voters = lambda _: False
if ARGS.without_checkpoints:  # no option turns off all of them
    Checkpoints.is_due = Checkpoints.is_wanted = lambda _, step: step <= 2
(run_plain if ARGS.plain else resilient.train(run_managed))()
