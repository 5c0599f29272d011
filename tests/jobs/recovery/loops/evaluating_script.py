"""A script that evaluates after every fourth step, and writes down each evaluation."""

import argparse
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient

NUM_SAMPLES, NUM_STEPS = 52, 14  # two epochs on two ranks

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--broken", action="store_true", help="evaluate in a section, which raises")
ARGS = parser.parse_args()


class Data(torch.utils.data.Dataset):
    def __init__(self) -> None:
        draw = torch.Generator().manual_seed(0)
        self.x = torch.randn(NUM_SAMPLES, 6, generator=draw)
        self.y = torch.randint(0, 3, (NUM_SAMPLES,), generator=draw)

    def __len__(self) -> int:
        return NUM_SAMPLES

    def __getitem__(self, index: int):
        return self.x[index] + torch.rand(()), self.y[index]


def make_net() -> nn.Module:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(6, 16), nn.ReLU(), nn.Linear(16, 3))


@resilient.train
def main(job: resilient.Job) -> None:
    model, data = DDP(job.build(make_net)), Data()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    loader = job.loader(data, 4, shuffle=True)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    seen = job.loader(data, 13)
    for _ in job.epochs(max_steps=NUM_STEPS):
        for x, y in loader:
            functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
            if ARGS.broken and job.step % 4 == 3:
                with job.section("evaluate"):
                    raise AttributeError("no such metric")
            if not ARGS.broken and job.step % 4 == 0 < job.step:
                with open(ARGS.out / f"evaluated-{job.rank}", "a") as told:
                    num_samples = sum(len(inputs) for inputs, _ in seen)
                    told.write(f"{job.step} {num_samples}\n")
    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
    torch.save(state, ARGS.out / f"final-{job.rank}.pt")


main()
