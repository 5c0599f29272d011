"""The script of test_signals.py. With --torchrun, it trains every variant in plain torch.

Each rank appends "STEP RANK LOSS SAMPLES" to the file `steps` in each step. At the end, it saves
its own part of the state.
"""

import argparse
import itertools
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils._pytree import tree_map_only
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--torchrun", action="store_true")
parser.add_argument("variants", nargs="+", help="ddp or fsdp")
ARGS = parser.parse_args()

BATCH_SIZE = 8
INPUTS = torch.randn(390, 12, generator=torch.Generator().manual_seed(0))
SAMPLES = TensorDataset(INPUTS, INPUTS[:, :4].argmax(dim=1), torch.arange(len(INPUTS)))


class Training:
    """All that the two forms of the script have in common."""

    def __init__(self, variant: str, out: Path) -> None:
        torch.manual_seed(0)
        self.out, self.rank = out, dist.get_rank()
        self.net = nn.Sequential(
            nn.Linear(12, 16),
            nn.BatchNorm1d(16) if variant == "ddp" else nn.Identity(),
            nn.ReLU(),
            nn.Dropout(0.2),
            nn.Linear(16, 4),
        )
        if variant == "fsdp":
            fully_shard(self.net[0])
            self.model = fully_shard(self.net)
        else:
            self.model = nn.parallel.DistributedDataParallel(self.net)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=3e-3)
        self.scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(self.optimizer, ARGS.steps)
        torch.manual_seed(100 + self.rank)

    def learn(self, step: int, batch: list[torch.Tensor]) -> None:
        inputs, targets, indexes = batch
        loss = nn.functional.cross_entropy(self.model(inputs), targets)
        samples = ",".join(map(str, indexes.tolist()))
        with (self.out / "steps").open("a") as file:
            file.write(f"{step} {self.rank} {loss.item().hex()} {samples}\n")
        loss.backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.scheduler.step()

    def save(self) -> None:
        state = {"net": self.net.state_dict(), "optimizer": self.optimizer.state_dict()}
        own = tree_map_only(DTensor, DTensor.to_local, state)
        torch.save(own, self.out / f"final-{self.rank}.pt")


def train_in_plain_torch(variant: str) -> None:
    (ARGS.out / variant).mkdir(exist_ok=True)
    training = Training(variant, ARGS.out / variant)
    sampler = DistributedSampler(SAMPLES, shuffle=True, seed=0)
    loader = DataLoader(SAMPLES, BATCH_SIZE, sampler=sampler)

    def batches():
        for epoch in itertools.count():
            sampler.set_epoch(epoch)
            yield from loader

    for step, batch in enumerate(itertools.islice(batches(), ARGS.steps)):
        training.learn(step, batch)
    training.save()


def train_in_resilient(variant: str) -> None:
    import resilient
    from tests.support.step_gate import wait_for_step

    @resilient.train
    def main(job: resilient.Job) -> None:
        training = Training(variant, ARGS.out)
        loader = job.loader(SAMPLES, BATCH_SIZE, shuffle=True, num_workers=1)
        job.protect(
            model=training.model,
            optimizer=training.optimizer,
            scheduler=training.scheduler,
            loader=loader,
        )
        for _ in job.epochs(max_steps=ARGS.steps):
            for batch in loader:
                wait_for_step(ARGS.out, job.step, job)
                training.learn(job.step, batch)
        wait_for_step(ARGS.out, ARGS.steps, job)
        training.save()

    main()


if __name__ == "__main__":
    if ARGS.torchrun:
        dist.init_process_group("gloo")
        for name in ARGS.variants:
            train_in_plain_torch(name)
        dist.barrier()
    else:
        train_in_resilient(*ARGS.variants)
