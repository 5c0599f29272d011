"""The training of diloco.py: the GPT of examples/char_gpt.py, with DDP or with DiLoCo.

Each rank appends JSON lines to OUT/log-HOST-PID.txt: one with the size of the data, one for each
batch, one for each evaluation of rank 0, and one with the bytes that its host has sent.
"""

import argparse
import json
import math
import os
import socket
import sys
import time
from pathlib import Path

import psutil
import torch
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient
from bench.harness import ROOT

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--steps", type=int, required=True, help="of the inner optimizer")
parser.add_argument("--inner-steps", type=int, required=True)
parser.add_argument("--diloco", action="store_true")
parser.add_argument("--momentum", type=float, required=True, help="of the outer optimizer")
parser.add_argument("--seed", type=int, default=0)
ARGS = parser.parse_args()
DILOCO = resilient.DiLoCo(ARGS.inner_steps, momentum=ARGS.momentum)
BATCH_SIZE, NUM_HELD_OUT, EVALUATE_EVERY = 8, 256, 40

sys.argv[1:] = ["--chars=4000000"]  # the example reads its options when it is imported
sys.path.insert(0, str(ROOT / "examples"))
from char_gpt import GPT, loss_of, read_text  # noqa: E402

ROWS = read_text().long()
ROWS = ROWS[torch.randperm(len(ROWS), generator=torch.Generator().manual_seed(0))]
HELD_OUT, TRAIN = ROWS[:NUM_HELD_OUT], ROWS[NUM_HELD_OUT:]


def rate(step: int) -> float:
    return min(1, (step + 1) / 50) * (1 + math.cos(math.pi * step / ARGS.steps)) / 2


@resilient.train(diloco=DILOCO if ARGS.diloco else None)
def main(job: resilient.Job) -> None:
    def note(**values: object) -> None:
        place = {"generation": job.generation, "step": job.step, "ranks": job.world_size}
        with (ARGS.out / f"log-{socket.gethostname()}-{os.getpid()}.txt").open("a") as file:
            print(json.dumps({"time_s": time.monotonic(), **place, **values}), file=file)

    @torch.no_grad()
    def evaluate() -> None:
        if job.rank == 0:
            note(loss=loss_of(net(HELD_OUT[:, :-1]), HELD_OUT[:, 1:]).item())

    net = GPT(0, 4, 4)
    model = DDP(net)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, rate)
    loader = job.loader(range(len(TRAIN)), BATCH_SIZE, shuffle=True, seed=ARGS.seed)
    per_step = ARGS.inner_steps if ARGS.diloco else 1
    job.every(EVALUATE_EVERY // per_step or 1, evaluate)
    job.protect(model=model, optimizer=optimizer, scheduler=scheduler, loader=loader)
    note(num_samples=len(TRAIN))
    sent_before = psutil.net_io_counters(pernic=True)["eth0"].bytes_sent
    for _ in job.epochs(1, max_steps=ARGS.steps // per_step):
        for numbers in loader:
            note(samples=numbers.tolist())
            rows = TRAIN[numbers]
            loss_of(model(rows[:, :-1]), rows[:, 1:]).backward()
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    note(sent_bytes=psutil.net_io_counters(pernic=True)["eth0"].bytes_sent - sent_before)


main()
