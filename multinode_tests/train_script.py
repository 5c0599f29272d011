"""The training script of these tests: a small net, and a diary for the checkers.

Each process appends to a file of its own what it has done, at once and with the time on the clock
that all hosts share (CLOCK_REALTIME; the monotonic one may be shifted):

    enter   NS GENERATION RANK STEP WORLD_SIZE     the function begins, and resumes from that step
    used    NS GENERATION RANK STEP LOSS INDEX     one sample was computed; LOSS in hexadecimal
    commit  NS GENERATION RANK STEP NUM_KEPT       the step counts; a fault may return to NUM_KEPT
    left    NS GENERATION RANK STEP                the function has returned

A step may count without its "commit" line: a process can be killed or interrupted in between. The
last step has no such line, because it is committed when the function has returned.
"""

import argparse
import os
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient
from multinode_tests.history import Diary
from tests.support.step_gate import wait_for_step

NUM_SAMPLES, NUM_FEATURES, NUM_CLASSES = 480, 20, 5
BATCH_SIZE, NUM_REPLICAS = 4, 12


class Samples(torch.utils.data.Dataset):
    """Ten steps are one epoch, without a rest."""

    def __init__(self) -> None:
        draw = torch.Generator().manual_seed(7)
        self.inputs = torch.randn(NUM_SAMPLES, NUM_FEATURES, generator=draw)
        self.targets = self.inputs[:, :NUM_CLASSES].argmax(dim=1)

    def __len__(self) -> int:
        return NUM_SAMPLES

    def __getitem__(self, index: int):
        return self.inputs[index], self.targets[index], index


def build_net() -> nn.Module:
    torch.manual_seed(1)
    layers: list[nn.Module] = [nn.Linear(NUM_FEATURES, 48)]
    if ARGS.per_rank_state:
        layers.append(nn.BatchNorm1d(48))
    layers.append(nn.ReLU())
    if ARGS.per_rank_state:
        layers.append(nn.Dropout(0.2))
    return nn.Sequential(*layers, nn.Linear(48, NUM_CLASSES))


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--raise-at", type=int, default=-1, help="the user's own bug")
    parser.add_argument(
        "--per-rank-state",
        action="store_true",
        help="dropout and BatchNorm: another number of ranks gives other numbers",
    )
    parser.add_argument("--early", action="store_true", help="use the rank in the preamble")
    return parser.parse_args()


def early_place() -> tuple[int, int]:
    rank = int(os.environ["RANK"])
    torch.distributed.init_process_group("gloo")
    torch.distributed.barrier()
    return rank, torch.distributed.get_world_size()


ARGS = parse()
EARLY = early_place() if ARGS.early else None
SAMPLES = Samples()
DIARY = Diary(ARGS.out)


@resilient.train
def main(job: resilient.Job) -> None:
    torch.set_num_threads(1)
    assert EARLY in (None, (job.rank, job.world_size)), EARLY
    model = DDP(job.build(build_net))
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=7, gamma=0.97)
    loader = job.loader(SAMPLES, BATCH_SIZE, shuffle=True, num_replicas=NUM_REPLICAS)
    torch.manual_seed(100 + job.rank)
    job.protect(model=model, optimizer=optimizer, scheduler=scheduler, loader=loader)
    first_step = job.step
    DIARY.write("enter", job.generation, job.rank, first_step, job.world_size)
    for _ in job.epochs(max_steps=ARGS.steps):
        for inputs, targets, indexes in loader:
            step = job.step
            if step > first_step:
                DIARY.write_commit(job, step - 1)
            wait_for_step(ARGS.out, step, job)
            if step == ARGS.raise_at:
                raise ValueError("a bug in the user's code")
            losses = functional.cross_entropy(model(inputs), targets, reduction="none")
            for loss, index in zip(losses.tolist(), indexes.tolist(), strict=True):
                DIARY.write("used", job.generation, job.rank, step, loss.hex(), index)
            losses.mean().backward()
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    state = {"net": model.state_dict(), "optimizer": optimizer.state_dict(), "rank": job.rank}
    torch.save(state, ARGS.out / f"final-{job.rank}.new")
    os.replace(ARGS.out / f"final-{job.rank}.new", ARGS.out / f"final-{job.rank}.pt")
    DIARY.write("left", job.generation, job.rank, job.step)


main()
