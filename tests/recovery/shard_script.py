"""A toy in tensor-parallel: each rank owns a slice of two layers, with an optimizer of its own.

Collectives in forward and backward, dropout and an optimizer that draw from each rank's own random
numbers, a scheduler. Each --fault says what goes wrong, where, on which rank and in which step.
"""

from __future__ import annotations

import argparse
import os
import signal
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

import resilient
from tests.waiting import wait_at_most

WIDTH, HIDDEN = 12, 24


class SumForward(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        total = x.clone()
        dist.all_reduce(total, group=GROUP)
        return total

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Tensor:
        return grad


class SumBackward(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        return x.view_as(x)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Tensor:
        total = grad.clone()
        dist.all_reduce(total, group=GROUP)
        return total


class Slice(nn.Module):
    """Two layers of which this rank has HIDDEN / num_shards units."""

    def __init__(self, index: int, num_shards: int) -> None:
        super().__init__()
        draw = torch.Generator().manual_seed(100 + index)
        units = HIDDEN // num_shards
        for number in range(2):
            up, down = (
                torch.randn(units, WIDTH, generator=draw),
                torch.randn(WIDTH, units, generator=draw),
            )
            self.register_parameter(f"up{number}", nn.Parameter(up / 4))
            self.register_parameter(f"down{number}", nn.Parameter(down / 4))
        self.register_buffer("seen", torch.zeros(()))

    def forward(self, x: Tensor) -> Tensor:
        self.seen += 1
        for up, down in ((self.up0, self.down0), (self.up1, self.down1)):
            hidden = nn.functional.dropout(torch.relu(SumBackward.apply(x) @ up.T), 0.2)
            x = x + SumForward.apply(hidden @ down.T)
        return x


class Noisy(torch.optim.Optimizer):
    """Momentum and a little noise; can be cut in its middle."""

    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, {"lr": lr})
        self.resume_point = lambda: None

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            for index, param in enumerate(group["params"]):
                if index == 2:
                    self.resume_point()
                state = self.state[param]
                if not state:
                    state["momentum"] = torch.zeros_like(param)
                state["momentum"].mul_(0.9).add_(param.grad)
                param.add_(state["momentum"] + 1e-3 * torch.randn_like(param), alpha=-group["lr"])


class Average:
    """Of this rank's shard: nothing that another rank has, or that an optimizer makes."""

    def __init__(self, module: nn.Module) -> None:
        self.module, self.values = module, [p.detach().clone() for p in module.parameters()]

    def update(self) -> None:
        for value, param in zip(self.values, self.module.parameters(), strict=True):
            value.lerp_(param.detach(), 0.1)

    def state_dict(self) -> dict[str, Any]:
        return {"values": self.values}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.values = [
            new.to(old, copy=True) for old, new in zip(self.values, state["values"], strict=True)
        ]


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--steps", type=int, default=14)
    parser.add_argument("--shards", type=int, default=2)
    parser.add_argument("--fault", action="append", default=[], help="KIND:AT:RANK:STEP")
    parser.add_argument("--average", action="store_true")
    parser.add_argument("--skip", type=int, help="this step has no optimizer step")
    return parser.parse_args()


ARGS = parse()
FAULTS = [fault.split(":") for fault in ARGS.fault]
DATA = torch.randn(512, WIDTH, generator=torch.Generator().manual_seed(3))
GROUP: Any = None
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
            marker.touch()
            strike(job, kind, at)


def strike(job: resilient.Job, kind: str, at: str) -> None:
    if kind == "late-kill":  # once the others have committed this step
        others = [ARGS.out / f"begun-{rank}" for rank in (1, 2)]
        wait_at_most(60, lambda: all(f"{job.step + 1}\n" in o.read_text() for o in others))
    if kind in ("raise", "collective"):  # once every rank has committed the step before
        begun = [ARGS.out / f"begun-{rank}" for rank in range(job.world_size)]
        line = f"{job.step}\n"
        wait_at_most(60, lambda: all(path.exists() and line in path.read_text() for path in begun))
    if kind == "saved-kill":  # once there is a checkpoint
        wait_at_most(60, lambda: list(ARGS.out.parent.glob("checkpoints/step-*")))
    if kind.endswith("kill"):
        os.kill(os.getpid(), signal.SIGKILL)
    elif kind == "stall":  # until the generation has ended; what comes next finds that out
        wait_at_most(60, lambda: job._call.context.client.is_aborted(job.generation))
        return
    elif kind == "collective":
        # A peer's collective is broken at its side: a rank that is interrupted goes the same way.
        job._call.context.client.abort_connections()
        # In a group of its own: what a peer has sent for another collective must not meet it.
        dist.all_reduce(torch.ones(1), group=ASIDE)
    raise OSError(f"struck {at}")


def skip(job: resilient.Job) -> None:
    """Skip the step. A fault can strike between the vote and the commit."""
    vote = job._call.steps.votes.wait_for_all
    job._call.steps.votes.wait_for_all = lambda *place: (vote(*place), fault(job, "voted"))
    job.skip()
    del job._call.steps.votes.wait_for_all


@resilient.train
def main(job: resilient.Job) -> None:
    global GROUP, ASIDE
    torch.set_num_threads(1)
    index = job.rank % ARGS.shards
    groups = [
        dist.new_group(list(range(first, first + ARGS.shards)))
        for first in range(0, job.world_size, ARGS.shards)
    ]
    GROUP = groups[job.rank // ARGS.shards]
    ASIDE = dist.new_group()
    job.shard(index, ARGS.shards)
    net = job.build(lambda: Slice(index, ARGS.shards))
    optimizer = Noisy(net.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=3, gamma=0.8)
    batches = job.batches(DATA, 16, num_microbatches=1, epochs=None, max_steps=ARGS.steps)
    more = {"average": Average(net)} if ARGS.average else {}
    if job.generation == 0:
        torch.manual_seed(50 + index)
    job.protect(model=net, optimizer=optimizer, scheduler=scheduler, batches=batches, **more)
    optimizer.register_step_pre_hook(lambda *_: fault(job, "voted"))
    optimizer.resume_point = lambda: fault(job, "middle")
    note(f"entries-{job.rank}", f"{job.generation} {job.step}")
    before = dist.group.WORLD._get_sequence_number_for_group()
    for batch in batches:
        note(f"begun-{job.rank}", f"{job.step}")
        fault(job, "batch")
        microbatches = list(batch)
        x = microbatches[0] if microbatches else torch.empty(0, WIDTH)
        whole = torch.zeros(16, WIDTH, device=job.device)
        whole[: len(x)] = x
        dist.broadcast(whole, 0)
        loss = (net(whole) - whole.roll(1, 1)).square().mean()
        loss.backward()
        note(f"steps-{job.rank}", f"{job.generation} {job.step} {loss.item().hex()}")
        fault(job, "before")
        if job.step == ARGS.skip:
            optimizer.zero_grad()
            skip(job)
            continue
        optimizer.step()
        fault(job, "after")
        scheduler.step()
        optimizer.zero_grad()
        if ARGS.average:
            more["average"].update()
        fault(job, "end")
    made = dist.group.WORLD._get_sequence_number_for_group() - before
    note(f"collectives-{job.rank}", str(made))
    state = {"net": net.state_dict(), "optimizer": optimizer.state_dict()}
    state["scheduler"] = scheduler.state_dict()
    torch.save(state, ARGS.out / f"final-{job.rank}.pt")


main()
