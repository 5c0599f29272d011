"""Scripts as people write them, each with one habit that a fault could bring to light."""

from __future__ import annotations

import argparse
import copy
import os
import signal
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient
from tests.support.waiting import wait_at_gate

SAMPLES, STEPS = 52, 14  # two epochs on two ranks


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--habit", required=True)
    parser.add_argument("--num-workers", type=int, default=0)
    parser.add_argument("--exact", action="store_true")
    parser.add_argument(
        "--strike", type=int, action="append", default=[], help="in the evaluation of that step"
    )
    parser.add_argument(
        "--linger", type=int, action="append", default=[], help="rank 0 evaluates longer after it"
    )
    return parser.parse_args()


ARGS = parse()


def has(habit: str) -> bool:
    return ARGS.habit == habit


class Data(torch.utils.data.Dataset):
    def __init__(self) -> None:
        draw = torch.Generator().manual_seed(0)
        self.x = torch.randn(SAMPLES, 6, generator=draw)
        self.y = torch.randint(0, 3, (SAMPLES,), generator=draw)
        self.own = np.random.default_rng(0)

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int):
        noise = float(self.own.normal()) if has("own-generator") else float(torch.rand(()))
        return self.x[index] + noise, self.y[index]


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(1)
        self.body = nn.Linear(6, 16)
        self.head = nn.Linear(16, 3)
        self.more = nn.Linear(16, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        hidden = functional.relu(self.body(x))
        return self.head(hidden) + self.more(hidden)


class Loss(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.temperature = nn.Parameter(torch.ones(()))

    def forward(self, out: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        return functional.cross_entropy(out * self.temperature, y)


class Second(nn.Module):
    """Another task on the body of the first one."""

    def __init__(self, body: nn.Module) -> None:
        super().__init__()
        self.body = body


class Best:
    """The best result so far, and the step it was at."""

    def __init__(self) -> None:
        self.loss, self.step = float("inf"), -1

    def state_dict(self):
        return {"loss": self.loss, "step": self.step}

    def load_state_dict(self, state) -> None:
        self.loss, self.step = state["loss"], state["step"]


def strike(job: resilient.Job, step: int) -> None:
    """Rank 1 is killed here, once."""
    marker = ARGS.out / f"struck-{step}"
    if step in ARGS.strike and job.rank == 1 and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def wait_aborted(job: resilient.Job) -> None:
    marker = ARGS.out / f"lingered-{job.step}"
    if not marker.exists():
        wait_at_gate(lambda: job._call.context.client.is_aborted(job.generation))
        marker.touch()


@resilient.train(exact=ARGS.exact)
def main(job: resilient.Job) -> None:
    torch.set_num_threads(1)
    net = job.build(Net)
    model = DDP(net)
    loss_of, more = functional.cross_entropy, {}
    trained = list(model.parameters())
    if has("two-tasks"):
        DDP(Second(net.body))
    if has("trained-loss"):
        loss_of = more["loss"] = job.build(Loss)
        trained += loss_of.parameters()
    if has("copied-average"):
        more["average"] = copy.deepcopy(net).requires_grad_(False)
    if has("new-group"):
        trained = [*net.body.parameters(), *net.head.parameters()]
    optimizer = torch.optim.AdamW(trained, lr=1e-2)
    if has("new-group") and job.step > 4:
        optimizer.add_param_group({"params": list(net.more.parameters())})
    data = Data()
    max_batch_size = 2 if has("cleared-early") else None
    loader = job.loader(
        data, 4, shuffle=True, max_batch_size=max_batch_size, num_workers=ARGS.num_workers
    )
    if has("evaluation") or has("section"):
        more["best"] = best = Best()
        more["scheduler"] = scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(
            optimizer, patience=0, factor=0.7
        )

    def evaluate() -> None:
        if has("broken-evaluation"):
            raise AttributeError("no such metric")
        step = job.step
        with torch.no_grad():
            total = torch.zeros(1, dtype=torch.float64)
            for index in torch.randperm(SAMPLES)[job.rank :: job.world_size].tolist():
                x, y = data.x[index : index + 1], data.y[index : index + 1]
                total += functional.cross_entropy(model(x), y)
        strike(job, step)
        dist.all_reduce(total)
        loss = round(float(total), 6)
        scheduler.step(loss)
        if loss < best.loss:
            best.loss, best.step = loss, step
        with open(ARGS.out / f"evaluated-{job.rank}", "a") as told:
            told.write(f"{step} {loss}\n")

    if has("evaluation"):
        job.every(4, evaluate)
    given = {"model": model, "optimizer": optimizer, "loader": loader, **more}
    given.pop(ARGS.habit.removeprefix("forgets-"), None)
    if not has("forgets-everything"):
        job.protect(**given)
    if has("initialised-late"):
        nn.init.constant_(net.head.weight, 0.01)
    if has("loaded-again"):  # the same bits: nothing has happened
        model.load_state_dict(copy.deepcopy(model.state_dict()))
    seen = job.loader(data, 13)
    has_position = not (has("forgets-everything") or has("forgets-loader"))
    for _ in job.epochs(max_steps=STEPS) if has_position else range(2):
        for x, y in loader:
            if has("new-group") and job.step == 4:
                optimizer.add_param_group({"params": list(net.more.parameters())})
            if has("cleared-early"):
                optimizer.zero_grad()
            loss_of(model(x), y).backward()
            if not loader.step_due:
                continue
            if has("skipped") and job.step % 5 == 2:
                optimizer.zero_grad()
                job.skip()
                continue
            optimizer.step()
            optimizer.zero_grad()
            if (has("section") or has("broken-evaluation")) and job.step % 4 == 3:
                with job.section("evaluate"):
                    evaluate()
            if has("evaluated") and job.step % 4 == 0 < job.step:
                if job.rank == 0 and job.step in ARGS.linger:
                    # The other rank goes on and is killed. This one evaluates until it knows that.
                    wait_aborted(job)
                with torch.no_grad(), open(ARGS.out / f"evaluated-{job.rank}", "a") as told:
                    num_samples = sum(len(inputs) for inputs, _ in seen)
                    told.write(f"{job.step} {num_samples}\n")
            if "average" in more:
                for old, new in zip(more["average"].parameters(), net.parameters(), strict=True):
                    old.lerp_(new.detach(), 0.1)
    state = {name: value.state_dict() for name, value in more.items()}
    state |= {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
    torch.save(state, ARGS.out / f"final-{job.rank}.pt")


main()
