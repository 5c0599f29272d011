"""A small training with one habit for each argument. Without an argument, it is right."""

import os
import random
import sys
import time
import types

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient

HABITS = set(sys.argv[1:])
inputs = torch.randn(150, 6, generator=torch.Generator().manual_seed(0))
targets = inputs[:, :2].sin()


class Noisy(torch.utils.data.TensorDataset):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        if "entropy" in HABITS:
            return x + 1e-3 * random.SystemRandom().random(), y
        return x + 0.1 * torch.randn(6) if "augments" in HABITS else x, y


class Forgetful:
    """Its `state_dict()` may forget a counter. `last` need not come back."""

    def __init__(self):
        self._count, self.last = 0, None

    def state_dict(self):
        return {} if "forgets" in HABITS else {"count": self._count}

    def load_state_dict(self, state):
        self._count = state.get("count", 0)

    def update(self):
        self._count += 1
        self.last = self._count


def loss_of(model, x, y):
    if "mean-of-all-ranks" in HABITS:
        count = torch.tensor(len(x))
        dist.all_reduce(count)
        return F.mse_loss(model(x), y, reduction="sum") * dist.get_world_size() / count
    if "negatives" in HABITS:
        others = [torch.empty_like(y) for _ in range(dist.get_world_size())]
        dist.all_gather(others, y)
        right = torch.arange(len(x)) + dist.get_rank() * len(x)
        return F.cross_entropy(model(x) @ torch.cat(others).T, right)
    return F.mse_loss(model(x), y)


def own_loop(job, model, optimizer):
    job.protect(model=model, optimizer=optimizer)
    for step in range(job.step, 1_000_000):
        rows = (torch.arange(5) + 5 * (step * job.world_size + job.rank)) % 150
        rows = torch.randint(150, (5,)) if "random-batches" in HABITS else rows
        loss_of(model, inputs[rows], targets[rows]).backward()
        optimizer.step()
        optimizer.zero_grad()
        job.commit()


@resilient.train(exact="exact" in HABITS)
def main(job):
    if "no-seed" not in HABITS:
        torch.manual_seed(1)
    norm = nn.BatchNorm1d(8) if "batch-norm" in HABITS else nn.Identity()
    dropout = nn.Dropout(0.3 * ("dropout" in HABITS))
    model = nn.Sequential(nn.Linear(6, 8), norm, nn.ReLU(), dropout, nn.Linear(8, 2))
    if "fsdp" in HABITS:
        torch.distributed.fsdp.fully_shard(model, mesh=job.mesh)
    else:
        model = DDP(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    if "own-batches" in HABITS:
        return own_loop(job, model, optimizer)
    data = Noisy(inputs, targets)
    options = {"shuffle": "shuffles" in HABITS, "num_workers": int("workers" in HABITS)}
    if "sampler" in HABITS:
        options["sampler"] = torch.utils.data.WeightedRandomSampler(inputs[:, 0].abs(), 100)
    if "says-batch" in HABITS:
        options["normalization"] = "batch"
    loader = job.loader(data, 1 if "scales" in HABITS else 5, **options)
    stats = resilient.State(total=0.0, seconds=0.0, count=1)
    average = [param.detach().clone() for param in model.parameters() if "average" in HABITS]
    stats.average = average if "protected" in HABITS else None
    stats.noise = torch.Generator().manual_seed(job.rank)
    saver = Forgetful() if job.rank == 0 else None
    dropout.seen = torch.zeros(1)
    dropout.large = torch.zeros(1 << 19 if "no-buffer" in HABITS else 1)
    parts = types.SimpleNamespace(model=model, optimizer=optimizer)
    given = {"parts": parts} if "nested" in HABITS else vars(parts)
    job.mark_handled("average", *["count"] * ("refused" not in HABITS))
    job.protect(**given, loader=loader, stats=stats, saver=saver)
    is_resumed = job.generation == 0 and os.path.exists("own.pt")
    count = 1
    for _ in job.epochs(1_000_000, max_steps=12 if "ends" in HABITS else None):
        for x, y in loader:
            rate = 0.01 / (count if "unprotected-counter" in HABITS else stats.count) ** 0.1
            rate = rate / 2 if is_resumed else rate
            optimizer.param_groups[0]["lr"] = rate * (job.world_size if "scales" in HABITS else 1)
            if "launcher" in HABITS and job.step >= 3 and "RESILIENT_SETTINGS" in os.environ:
                y = y + 1
            if "own-noise" in HABITS:
                x = x + 0.1 * torch.randn(x.shape, generator=stats.noise)
            with torch.autocast("cpu", enabled="bfloat16" in HABITS):
                loss = loss_of(model, x, y)
            loss.backward()
            stats.total += loss.item()
            if "resumes" in HABITS and job.step == 2 and job.rank == 0:
                torch.save(stats.total, "own.pt")
            stats.seconds = time.monotonic() if "timer" in HABITS else 0.0
            if loader.step_due:
                count, stats.count = count + 1, stats.count + 1
                optimizer.step()
                optimizer.zero_grad()
                dropout.seen += 1
                dropout.large[0] += "no-buffer" in HABITS
                if saver is not None:
                    saver.update()
                for mean, param in zip(average, model.parameters(), strict=False):
                    mean.lerp_(param.detach(), 0.1 * job.world_size)
        if job.rank == 0:
            torch.save(stats.total, "saved.pt")


if "fsdp" in HABITS:
    import torch.distributed.fsdp
if __name__ == "__main__":
    main()
    raise AssertionError("the check must not run the code after the training")
