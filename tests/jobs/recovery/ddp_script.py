"""An ordinary DistributedDataParallel script, with what ordinary scripts do around the steps.

It writes what it would log to a file for each rank, and the final state. With `--die RANK@EPOCH`
that rank is killed once, after the last batch of the epoch. With `--validate`, there is also a
validation within each epoch, and with `--die RANK@validation` that rank is killed in the first one.
With `--enter-once`, no process can call the train function twice. With `--sandbox`, /proc does not
show what a thread waits for.
"""

import argparse
import copy
import multiprocessing
import os
import resource
import signal
import time
from collections import defaultdict
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import destroy_process_group, init_process_group
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import WeightedRandomSampler

import resilient
from resilient.core.torch_private import gloo
from tests.support.waiting import ENDLESS

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--accumulate", type=int, default=1)
parser.add_argument("--max-batch-size", type=int)
parser.add_argument("--num-workers", type=int, default=0)
parser.add_argument("--weighted", action="store_true", help="draw the samples with weights")
parser.add_argument("--scaler", action="store_true", help="scale the loss, as for float16")
parser.add_argument("--compile", action="store_true")
parser.add_argument("--steady", action="store_true", help="nothing that depends on the world size")
parser.add_argument("--validate", action="store_true")
parser.add_argument("--enter-once", action="store_true")
parser.add_argument("--sandbox", action="store_true")
parser.add_argument("--largest-file", type=int, help="bytes that a process can write to one file")
parser.add_argument("--die", action="append", default=[])
ARGS = parser.parse_args()
NUM_SAMPLES, EPOCHS = 203, 3

if ARGS.sandbox:
    read = gloo._read

    def read_in_sandbox(path: str) -> str:
        if path.endswith("/syscall"):
            raise FileNotFoundError(path)
        return read(path)

    gloo._read = read_in_sandbox


class Data(torch.utils.data.Dataset):
    def __init__(self) -> None:
        draw = torch.Generator().manual_seed(0)
        self.x = torch.randn(NUM_SAMPLES, 8, generator=draw)
        self.y = (self.x[:, 0] > 0).long()

    def __len__(self) -> int:
        return NUM_SAMPLES

    def __getitem__(self, index: int):
        noise = 0.0 if ARGS.steady else 0.01 * torch.randn(8)
        return self.x[index] + noise, self.y[index], index


class Meter:
    def __init__(self) -> None:
        self.total, self.count = 0.0, 0

    def update(self, value: float) -> None:
        self.total += value
        self.count += 1


def make_net() -> nn.Module:
    if ARGS.steady:
        return nn.Linear(8, 2)
    return nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(0.1), nn.Linear(16, 2))


def evaluate(model: nn.Module, device: torch.device) -> float:
    model.eval()
    with torch.no_grad():
        loss = functional.cross_entropy(model(DATA.x.to(device)), DATA.y.to(device))
    dist.all_reduce(loss)
    model.train()
    return loss.item()


def count(loader, device: torch.device) -> int:
    """A validation with a collective for each batch."""
    total = torch.tensor(0, device=device)
    for x, *_ in loader:
        size = torch.tensor(len(x), device=device)
        dist.all_reduce(size)
        total += size
    return total.item()


def die_once(rank: int, place: object) -> None:
    marker = ARGS.out / f"died-{rank}@{place}"
    if f"{rank}@{place}" in ARGS.die and not marker.exists():
        marker.open("a").close()  # a recovery hides other new files
        os.kill(os.getpid(), signal.SIGKILL)


LOSSES: list[float] = []


def counted(loader, stats):
    """A generator function between the loader and the loop, with a counter of its own."""
    for batch in loader:
        stats.num_samples += len(batch[0])
        yield stats.num_samples, batch


def train_one_epoch(model, loader, optimizer, scaler, log, stats, device) -> Meter:
    """The usual helper function."""
    stats.num_samples, stats.meter, stats.last = 0, Meter(), torch.zeros(2, device=device)
    stats.meters.clear()
    meter, meters, progress = stats.meter, stats.meters, stats.progress
    for i, (num_samples, (x, y, indexes)) in enumerate(counted(loader, stats), loader.num_done):
        log("batch", i, *indexes.tolist())
        loss = functional.cross_entropy(model(x.to(device)), y.to(device)) / ARGS.accumulate
        scaler.scale(loss).backward()
        stats.last[0] += loss.detach()
        stats.last[1] = i
        assert len(x) <= (ARGS.max_batch_size or len(x))
        if loader.step_due if ARGS.max_batch_size else (i + 1) % ARGS.accumulate == 0:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        if ARGS.validate and i == 5:
            die_once(dist.get_rank(), "validation")
            evaluate(model, device)
        meter.update(loss.item())
        meters["loss"].update(loss.item())
        progress["train.loss"].update(loss.item())
        LOSSES.append(loss.item())
        log("after", i, num_samples)
    assert meters["loss"].total == meter.total
    log("loop", meter.count, meter.total, *stats.last.tolist(), loss.item(), x.shape[1])
    log("samples", num_samples, len(LOSSES), f"{sum(LOSSES):.7g}")
    return meter


@resilient.train
def main(job: resilient.Job) -> int:
    if ARGS.enter_once:
        multiprocessing.set_start_method("fork")
    if ARGS.largest_file:
        resource.setrlimit(resource.RLIMIT_FSIZE, (ARGS.largest_file, ARGS.largest_file))
    init_process_group("gloo")
    rank = dist.get_rank()

    def log(*words: object) -> None:
        with open(ARGS.out / f"log-{rank}.txt", "a") as file:
            print(job.generation, epoch, *words, file=file)

    torch.manual_seed(rank)
    model = DDP(make_net().to(job.device))
    if ARGS.compile:
        model = torch.compile(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    warm_up = torch.optim.lr_scheduler.LinearLR(optimizer, 0.5, total_iters=2)
    decay = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    scaler = torch.amp.GradScaler(job.device.type, init_scale=2.0, enabled=ARGS.scaler)
    weights = torch.linspace(1, 2, NUM_SAMPLES)
    loader = job.loader(
        DATA,
        (25 if ARGS.steady else 24) // dist.get_world_size(),
        shuffle=not ARGS.weighted,
        sampler=WeightedRandomSampler(weights, NUM_SAMPLES) if ARGS.weighted else None,
        accumulate=ARGS.accumulate,
        max_batch_size=ARGS.max_batch_size,
        num_workers=ARGS.num_workers,
    )
    stats = resilient.State(best=9.0, best_weights=None, num_steps=0, meters=defaultdict(Meter))
    job.protect(
        model=model,
        optimizer=optimizer,
        unused=None,
        warm_up=warm_up,
        decay=decay,
        scaler=scaler,
        loader=loader,
        stats=stats,
        losses=LOSSES,
    )
    fixed_noise = torch.randn(3)  # equal in each call of this function
    validation = job.loader(torch.utils.data.Subset(DATA, range(7)), 2)  # uneven
    for epoch in job.epochs(EPOCHS):
        warm_up.step()  # before the batches, and the other scheduler after them
        progress = stats.progress = {"train.loss": Meter(), "epochs": [epoch]}
        meter = train_one_epoch(model, loader, optimizer, scaler, log, stats, job.device)
        assert progress["train.loss"].total == meter.total
        stats.num_steps += meter.count
        weights = copy.deepcopy(model.module.state_dict())
        with torch.no_grad():  # as if the average of the last steps was evaluated
            for param in model.parameters():
                param.mul_(0.9)
        loss = evaluate(model, job.device)
        assert count(validation, job.device) == 7 + -7 % job.world_size  # with padding
        if loss < stats.best:
            stats.best, stats.best_weights = loss, copy.deepcopy(model.module.state_dict())
        decay.step()
        die_once(rank, epoch)
        if ARGS.die and (job.generation, epoch) == (1, 0):
            time.sleep(ENDLESS)  # an evaluation, which the death of another rank must interrupt
        dist.barrier()
        model.module.load_state_dict(weights)
        log("epoch", stats.num_steps, job.step, stats.best, optimizer.param_groups[0]["lr"])
    log("end", meter.count, stats.num_steps, *fixed_noise.tolist())
    last = copy.deepcopy(model.module.state_dict())
    model.module.load_state_dict(stats.best_weights)
    state = {"net": model.module.state_dict(), "optimizer": optimizer.state_dict(), "rank": rank}
    torch.save(state | {"last": last}, ARGS.out / f"final-{rank}.pt")
    destroy_process_group()
    return rank


DATA = Data()
if __name__ == "__main__":
    assert main() == int(os.environ["RANK"])
