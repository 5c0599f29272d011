"""A small model under FSDP2, with dropout from the random numbers of each rank, and a scheduler.

Each --fault says what goes wrong, where, on which rank and in which step.
"""

import argparse
import os
import resource
import signal
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import resilient
from tests.support.waiting import wait_at_gate

WIDTH, BATCH_SIZE, NUM_STEPS = 12, 4, 14


class Momentum(torch.optim.Optimizer):
    """SGD with momentum, which calls `in_the_middle` when it has changed some parameters."""

    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, {"lr": lr})
        self.in_the_middle = lambda: None

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            for index, param in enumerate(group["params"]):
                if index == 2:
                    self.in_the_middle()
                state = self.state[param]
                if not state:
                    state["momentum"] = torch.zeros_like(param)
                state["momentum"].mul_(0.9).add_(param.grad)
                param.add_(state["momentum"], alpha=-group["lr"])


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--hsdp", action="store_true", help="each shard has a replica")
    parser.add_argument("--fault", action="append", default=[], help="KIND:AT:RANK:STEP")
    parser.add_argument("--average", action="store_true")
    parser.add_argument("--skip", type=int, help="this step has no optimizer step")
    parser.add_argument("--hidden", type=int, default=24)
    return parser.parse_args()


ARGS = parse()
HIDDEN = ARGS.hidden
FAULTS = [fault.split(":") for fault in ARGS.fault]
PARALLEL = resilient.Parallel(shard_data=2 if ARGS.hsdp else True, copy_every=0)
ASIDE: Any = None


def note(name: str, text: str) -> None:
    with open(ARGS.out / name, "a") as file:
        file.write(text + "\n")


def fault(job: resilient.Job, at: str) -> None:
    """Carries out the faults that were asked for in this step, at this place: each of them once."""
    for number, (kind, where, rank, step) in enumerate(FAULTS):
        marker = ARGS.out / f"struck-{job.rank}-{number}"
        is_now = (where, int(step)) == (at, job.step) and rank in ("all", str(job.rank))
        if is_now and not marker.exists():
            marker.open("a").close()  # a recovery hides other new files
            strike(job, kind, at)


def strike(job: resilient.Job, kind: str, at: str) -> None:
    # Wait until each rank knows the result of the vote after the step before.
    begun = f"begun-{job.generation}-{job.step}-*"
    wait_at_gate(lambda: len(list(ARGS.out.glob(begun))) == job.world_size)
    if kind == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    elif kind == "collective":
        # A peer's collective is broken at its side: a rank that is interrupted goes the same way.
        job._call.context.client.abort_connections()
        # In a group of its own: what a peer has sent for another collective must not meet it.
        dist.all_reduce(torch.ones(1), group=ASIDE)
    raise OSError(f"struck {at}")


def build(job: resilient.Job) -> nn.Module:
    torch.manual_seed(0)
    layers = nn.Linear(WIDTH, HIDDEN), nn.Dropout(0.2), nn.Tanh(), nn.Linear(HIDDEN, WIDTH)
    model = nn.Sequential(*layers).to(job.device)
    return fully_shard(model, mesh=job.data_mesh)


@resilient.train(parallel=PARALLEL)
def main(job: resilient.Job) -> None:
    global ASIDE
    ASIDE = dist.new_group()
    modules = {"model": build(job)} | ({"average": build(job)} if ARGS.average else {})
    model = modules["model"]
    optimizer = Momentum(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=3, gamma=0.8)
    loader = job.loader(torch.randn(NUM_STEPS * BATCH_SIZE * job.world_size, WIDTH), BATCH_SIZE)
    if job.step == 0:
        torch.manual_seed(50 + job.rank)
    job.mark_handled("optimizer.in_the_middle")
    job.protect(**modules, optimizer=optimizer, scheduler=scheduler, loader=loader)
    optimizer.register_step_pre_hook(lambda *_: fault(job, "copied"))
    optimizer.in_the_middle = lambda: fault(job, "middle")
    for _ in job.epochs(1):
        for x in loader:
            (ARGS.out / f"begun-{job.generation}-{job.step}-{job.rank}").touch()
            fault(job, "batch")
            x = x.to(job.device)
            (model(x) - x.roll(1, 1)).square().mean().backward()
            fault(job, "before")
            if job.step == ARGS.skip:
                optimizer.zero_grad()
                job.skip()
                continue
            optimizer.step()
            fault(job, "after")
            scheduler.step()
            optimizer.zero_grad()
            if ARGS.average:
                with torch.no_grad():
                    pairs = zip(modules["average"].parameters(), model.parameters(), strict=True)
                    for average, param in pairs:
                        average.lerp_(param, 0.1)
            fault(job, "end")
    note("open-files", str(resource.getrlimit(resource.RLIMIT_NOFILE)[0]))
    tensors = nn.ModuleDict(modules).state_dict()
    tensors |= {f"momentum {i}": its["momentum"] for i, its in enumerate(optimizer.state.values())}
    state = {name: getattr(its, "to_local", its.detach)() for name, its in tensors.items()}
    torch.save({**state, "scheduler": scheduler.state_dict()}, ARGS.out / f"final-{job.rank}.pt")


main()
