"""The script of the data tests: it trains on map-style data or on a stream, and writes down what it
was given, item by item, with what was drawn at random for it.

A line for each part: step, generation, rank, world size, part, items. An item of a map-style data
set is its index; one of a stream is shard:epoch:number.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import sys
import warnings
from pathlib import Path

import numpy as np
import torch
from torch import nn

import resilient
from resilient.core.batches import run_of

sys.path.insert(0, str(Path(__file__).parents[2]))
from tests.waiting import pause
from tests.worker.sources import make_source

GLOBAL_BATCH = 24
warnings.filterwarnings("ignore", ".*set_vital.*")


class Samples(torch.utils.data.Dataset):
    def __init__(self, count: int) -> None:
        self.count = count

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: int) -> torch.Tensor:
        return torch.tensor([index, *(drawn() if ARGS.augment else ())], dtype=torch.float64)


def drawn() -> tuple[float, ...]:
    """From every generator that there is."""
    return torch.rand(()).item(), float(np.random.rand()), random.random()


def augmented(shard: int, num_shards: int, epoch: int):
    """A stream that draws in this process."""
    for microbatch in make_source("generator", shard, epoch):
        numbers = torch.tensor([drawn() for _ in microbatch], dtype=torch.float64)
        yield torch.cat([microbatch.double(), numbers], dim=1)


def make(shard: int, num_shards: int, epoch: int):
    if ARGS.augment:
        return augmented(shard, num_shards, epoch)
    harm = None
    if ARGS.harm and shard == 1:
        how, times = ARGS.harm.split(",")
        harm = how, str(ARGS.out / "harm"), int(times)
    return make_source(ARGS.source, shard, epoch, harm)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--source", default="", help="of a stream; else map-style")
    parser.add_argument("--samples", type=int, default=203)
    parser.add_argument("--microbatches", type=int, default=12)
    parser.add_argument("--epochs", type=int, default=0, help="0: until --steps")
    parser.add_argument("--steps", type=int, default=0)
    parser.add_argument("--keep-last", action="store_true", help="drop_last=False")
    parser.add_argument("--num-workers", type=int, default=0)
    parser.add_argument("--state-every", type=int, default=5)
    parser.add_argument("--augment", action="store_true")
    parser.add_argument("--exact", action="store_true")
    parser.add_argument("--harm", default="", help="HOW,TIMES of sources.do_harm, on shard 1")
    parser.add_argument("--pause-s", type=float, default=0.0, help="made longer by this a step")
    return parser.parse_args()


ARGS = parse()
SAMPLES = Samples(ARGS.samples)
told_to_raise: list[int] = []
signal.signal(signal.SIGUSR1, lambda signum, frame: told_to_raise.append(signum))


def build_net() -> nn.Module:
    torch.manual_seed(1)
    return nn.Linear(6 if ARGS.augment and ARGS.source else 4 if ARGS.augment else WIDTH, 1)


WIDTH = 3 if ARGS.source else 1


def text_of(item: torch.Tensor) -> str:
    """Drawn numbers by all of their bits."""
    names = ":".join(str(int(value)) for value in item[:WIDTH].tolist())
    return "/".join([names, *(value.hex() for value in item[WIDTH:].double().tolist())])


def microbatch_numbers(job: resilient.Job, batch, num_here: int) -> list[int]:
    """Of the map-style parts here; said anew, and not taken from where it is decided."""
    num_microbatches = -(-batch.num_samples // (GLOBAL_BATCH // ARGS.microbatches))
    start, stop = run_of(job.rank, job.world_size, num_microbatches)
    assert stop - start == num_here
    return list(range(start, stop))


@resilient.train(exact=ARGS.exact)
def main(job: resilient.Job) -> None:
    torch.set_num_threads(1)
    model = job.data_parallel(job.build(build_net))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-9)
    limits = {"epochs": ARGS.epochs or None, "max_steps": ARGS.steps or None}
    if ARGS.source:
        batches = job.stream(
            make, num_microbatches=ARGS.microbatches, state_every=ARGS.state_every, **limits
        )
    else:
        batches = job.batches(
            SAMPLES, GLOBAL_BATCH, num_microbatches=ARGS.microbatches, drop_last=not ARGS.keep_last,
            num_workers=ARGS.num_workers, **limits,
        )  # fmt: skip
    random.seed(job.rank)
    np.random.seed(job.rank)
    torch.manual_seed(job.rank)
    job.protect(model=model, optimizer=optimizer, batches=batches)
    used = open(ARGS.out / f"parts-{os.getpid()}.txt", "a", buffering=1)
    for batch in batches:
        assert batch.step == job.step
        numbers = [] if ARGS.source else microbatch_numbers(job, batch, len(batch))
        for place, microbatch in enumerate(batch):
            if told_to_raise:
                raise RuntimeError(f"told to raise {told_to_raise.pop()}")
            number = int(microbatch[0, 0]) if ARGS.source else numbers[place]
            items = " ".join(map(text_of, microbatch))
            where = f"{job.step} {job.generation} {job.rank} {job.world_size} {number}"
            used.write(f"{where} {items}\n")
            model(microbatch.float() / 256).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if ARGS.pause_s:
            pause(ARGS.out, ARGS.pause_s, (ARGS.steps or 1000) - 1 - job.step)
    used.close()
    torch.save({"net": model.state_dict()}, ARGS.out / f"final-{job.rank}.pt")


main()
