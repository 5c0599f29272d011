"""The script of the data tests: it trains on map-style data or on a stream, and writes down what it
was given, item by item, with what was drawn at random for it.

A line for each local batch that is not padding: step, generation, rank, world size, items. An item
of a map-style data set is its index; one of a stream is shard:epoch:number.
"""

import argparse
import os
import random
import sys
import warnings
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient

sys.path.insert(0, str(Path(__file__).parents[4]))
from tests.components.data.sources import Items, make_source
from tests.support.step_gate import wait_for_step
from tests.support.waiting import is_last_step

BATCH_SIZE = 2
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
    if ARGS.source == "samples":
        return Items(shard, epoch)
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
    parser.add_argument("--replicas", type=int, default=12)
    parser.add_argument("--max-batch-size", type=int)
    parser.add_argument("--epochs", type=int, default=0, help="0: until --steps")
    parser.add_argument("--steps", type=int, default=0, help="0: until the test says so")
    parser.add_argument("--keep-last", action="store_true", help="drop_last=False")
    parser.add_argument("--num-workers", type=int, default=0)
    parser.add_argument("--state-every", type=int, default=5)
    parser.add_argument("--augment", action="store_true")
    parser.add_argument("--exact", action="store_true")
    parser.add_argument("--harm", default="", help="HOW,TIMES of sources.do_harm, on shard 1")
    return parser.parse_args()


ARGS = parse()
SAMPLES = Samples(ARGS.samples)


def build_net() -> nn.Module:
    torch.manual_seed(1)
    return nn.Linear(6 if ARGS.augment and ARGS.source else 4 if ARGS.augment else WIDTH, 1)


WIDTH = 3 if ARGS.source else 1


def text_of(item: torch.Tensor) -> str:
    """Drawn numbers by all of their bits."""
    names = ":".join(str(int(value)) for value in item[:WIDTH].tolist())
    return "/".join([names, *(value.hex() for value in item[WIDTH:].double().tolist())])


def make_loader(job: resilient.Job) -> torch.utils.data.DataLoader:
    if ARGS.source:
        batch_size = BATCH_SIZE if ARGS.source == "samples" else None
        return job.loader(
            make, batch_size, num_replicas=ARGS.replicas, state_every=ARGS.state_every
        )
    return job.loader(
        SAMPLES, BATCH_SIZE, shuffle=True, num_replicas=ARGS.replicas, drop_last=not ARGS.keep_last,
        max_batch_size=ARGS.max_batch_size, num_workers=ARGS.num_workers,
    )  # fmt: skip


@resilient.train(exact=ARGS.exact)
def main(job: resilient.Job) -> None:
    torch.set_num_threads(1)
    model = DDP(job.build(build_net))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-9)
    loader = make_loader(job)
    keeps_size = ARGS.exact or ARGS.max_batch_size or loader.batch_size is None
    random.seed(job.rank)
    np.random.seed(job.rank)
    torch.manual_seed(job.rank)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    used = open(ARGS.out / f"parts-{os.getpid()}.txt", "a", buffering=1)
    is_endless = not ARGS.epochs and not ARGS.steps
    for _ in job.epochs(ARGS.epochs or None, max_steps=ARGS.steps or None):
        for batch in loader:
            step = job.step
            wait_for_step(ARGS.out, step, job)
            if loader.batch_weight:
                assert loader.batch_weight == (len(batch) if loader.batch_size else 1)
                items = " ".join(map(text_of, batch))
                used.write(f"{job.step} {job.generation} {job.rank} {job.world_size} {items}\n")
            model(batch.float() / 256).square().mean().backward()
            if keeps_size and not loader.step_due:
                continue
            optimizer.step()
            optimizer.zero_grad()
            if is_endless and is_last_step(ARGS.out, step):
                break
        if is_endless and is_last_step(ARGS.out, job.step - 1):
            break
    used.close()
    torch.save({"net": model.state_dict()}, ARGS.out / f"final-{job.rank}.pt")


if __name__ == "__main__":
    main()
