"""Trains on a kept loader without a length, whose state is incomplete on rank 1."""

import argparse
import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader

import resilient

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--fsdp", action="store_true")
parser.add_argument("--stop", type=int, help="the step after which the job stops")
parser.add_argument("--die", action="store_true", help="once, after the batches of epoch 0")
parser.add_argument("--leave-out", choices=["sized", "hidden"], help="another batch on each rank")
parser.add_argument("--workers", action="store_true", help="persistent ones, which draw")
ARGS = parser.parse_args()


class Batches:
    def __init__(self, rank: int) -> None:
        self.rank, self.start, self.position = rank, 0, 0

    def __iter__(self):
        start, self.start = self.start, 0
        for number, self.position in enumerate(range(start + 1, 18)):
            yield torch.full((2, 3), (number if self.rank else self.position) / 10)

    def state_dict(self) -> dict[str, int]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.start = state["position"]


def noisy(samples: list[int]) -> torch.Tensor:
    return torch.rand(len(samples), 3) + samples[0]


def batches_of(rank: int):
    if ARGS.workers:
        samples = range(rank, 16, 2)
        return DataLoader(samples, 2, num_workers=1, persistent_workers=True, collate_fn=noisy)
    if not ARGS.leave_out:
        return Batches(rank)
    batches = list(Batches(rank))
    batches.insert(6 if rank else 17, None)
    return batches if ARGS.leave_out == "sized" else lambda: batches


@resilient.train
def main(job: resilient.Job) -> None:
    torch.manual_seed(0)
    if ARGS.fsdp:
        from torch.distributed.fsdp import fully_shard

        model = fully_shard(nn.Linear(3, 2), mesh=job.mesh)
    else:
        model = DDP(nn.Linear(3, 2))
    optimizer = torch.optim.Adam(model.parameters())
    loader, stats = job.loader(batches_of(job.rank), state_every=2), resilient.State(total=0.0)
    job.protect(model=model, optimizer=optimizer, loader=loader, stats=stats)
    for _ in job.epochs(5 if ARGS.workers else 2):
        for batch in loader:
            if batch is None:
                continue
            (loss := model(batch).square().mean()).backward()
            optimizer.step()
            optimizer.zero_grad()
            if job.step + 1 == ARGS.stop:
                job.stop()
        dist.barrier()
        if ARGS.die and job.rank == 1 and not (ARGS.out / "died").exists():
            (ARGS.out / "died").open("a").close()  # a recovery hides other new files
            os.kill(os.getpid(), signal.SIGKILL)
        stats.total += loss.item()
    params = [param.to_local() if ARGS.fsdp else param for param in model.parameters()]
    torch.save({"params": params, "total": stats.total}, ARGS.out / f"final-{job.rank}.pt")


if __name__ == "__main__":
    main()
