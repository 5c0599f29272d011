"""A training with long epochs, so that most of its steps only count.

It has dropout, buffers, a sum for each rank, a task and a section. Without `--plain`, it runs under
`resilient-run`. With it, it is the original for torchrun.
"""

import argparse
import contextlib
import os
import signal
import sys
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, DistributedSampler

import resilient
from tests.support.waiting import wait_at_gate

NUM_EPOCHS, NUM_STEPS_IN_EPOCH, BATCH_SIZE = 2, 50, 4

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--plain", action="store_true")
parser.add_argument("--fsdp", action="store_true")
parser.add_argument("--fused", action="store_true")
parser.add_argument("--gate", type=int, help="in this step, wait for the file 'go'")
parser.add_argument("--leave-at", type=int, help="leave the batches at the top of this step")
parser.add_argument("--die-after-batches", action="store_true", help="once, on rank 1")
parser.add_argument("--stop-at", type=int, help="call job.stop() in this step")
parser.add_argument("--stop-rank", type=int, help="only there")
parser.add_argument("--bug-at", type=int)
parser.add_argument("--skips", action="store_true", help="the ranks leave out different batches")
parser.add_argument("--rotates", action="store_true", help="keep only the newest of its own files")
parser.add_argument("--evaluates", action="store_true", help="in a section before the optimizer")
ARGS = parser.parse_args()


def is_aborted(job):
    return job._call.context.client.is_aborted(job.generation)


def train(job, device, rank, wrap_loader, kept):
    torch.manual_seed(0)
    data = torch.randn(2 * BATCH_SIZE * NUM_STEPS_IN_EPOCH, 6)
    net = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 1))
    model = fully_shard(net.to(device)) if ARGS.fsdp else DDP(net.to(device))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, fused=ARGS.fused or None)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    loader = wrap_loader(DataLoader(data, BATCH_SIZE, sampler=DistributedSampler(data)))
    torch.manual_seed(1 + rank)

    def note(what):
        kept.seen.append([what, kept.step])

    if job:
        job.every(45, lambda: note("task"))
        job.protect(model=model, optimizer=optimizer, scheduler=scheduler, loader=loader, kept=kept)
    for _ in job.epochs(NUM_EPOCHS) if job else range(NUM_EPOCHS):
        for x in loader:
            if kept.step == ARGS.leave_at and ["left", kept.step] not in kept.seen:
                note("left")
                break
            kept.num_batches += 1
            if ARGS.skips and kept.num_batches % NUM_STEPS_IN_EPOCH == (10, 47)[rank]:
                continue
            is_section = job and ARGS.evaluates and kept.step % 14 == 0
            with job.section("evaluation") if is_section else contextlib.nullcontext():
                if kept.step == ARGS.gate:
                    (ARGS.out / f"at-gate-{rank}").touch()
                    wait_at_gate(lambda: (ARGS.out / "go").exists() or is_aborted(job))
            if kept.step == ARGS.bug_at:
                raise KeyError("a bug")
            loss = model(x.to(device)).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            kept.step, kept.total = kept.step + 1, kept.total + loss.detach()
            with (ARGS.out / f"steps-{rank}.txt").open("a") as file:
                print(kept.step, file=file)
            if ARGS.rotates and rank == 0 and kept.step % 20 == 0:
                torch.save(kept.step, ARGS.out / f"own-{kept.step}.pt")
                if kept.step > 20:
                    os.remove(ARGS.out / f"own-{kept.step - 20}.pt")
            if kept.step == 27:
                with job.section("look") if job else contextlib.nullcontext():
                    note("section")
            if kept.step == ARGS.stop_at and ARGS.stop_rank in (None, rank):
                job.stop()
            if not job and kept.step % 45 == 0:
                note("task")
        note("evaluation")
        if ARGS.die_after_batches and rank == 1 and not job.generation:
            os.kill(os.getpid(), signal.SIGKILL)
    state = {
        name: value.to_local() if isinstance(value, DTensor) else value
        for name, value in net.state_dict().items()
    }
    torch.save([state, kept.total, kept.seen], ARGS.out / f"final-{rank}.pt")


def first_values(device):
    return {"step": 0, "num_batches": 0, "total": torch.zeros((), device=device), "seen": []}


@resilient.train
def main(job):
    kept = resilient.State(**first_values(job.device))
    train(job, job.device, job.rank, lambda loader: job.loader(loader, rebuild=False), kept)


if ARGS.plain:
    rank, has_gpu = int(os.environ["RANK"]), torch.cuda.is_available()
    device = torch.device("cuda", rank) if has_gpu else torch.device("cpu")
    if has_gpu:
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if has_gpu else "gloo")
    kept = SimpleNamespace(**first_values(device))
    train(None, device, rank, lambda loader: loader, kept)
    dist.destroy_process_group()
    sys.exit()
main()
