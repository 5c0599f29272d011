"""A small training script for the worker tests; what it does wrong, if anything, is in $TOY.

It writes to $OUT: a line for each entry of the train function, and the final parameters.
"""

import hashlib
import os
import signal
import sys
import weakref
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient
from tests.support.waiting import wait_at_most

os.environ["NCCL_IB_HCA"] = "mlx5"  # the node test must learn of it
OUT = Path(os.environ["OUT"])
TOY = os.environ.get("TOY", "").split()
STEPS = int(os.environ.get("STEPS", "12"))


class Samples(torch.utils.data.Dataset):
    def __init__(self) -> None:
        draw = torch.Generator().manual_seed(3)
        self.inputs = torch.randn(288, 10, generator=draw)  # an epoch has 12 steps

    def __len__(self) -> int:
        return len(self.inputs)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        return self.inputs[index], self.inputs[index].argmax()


SAMPLES = Samples()


def build_net() -> nn.Module:
    return nn.Sequential(
        nn.Linear(10, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Dropout(0.3), nn.Linear(32, 10)
    )


def tell(name: str, text: str) -> None:
    with open(OUT / name, "a") as file:
        file.write(text + "\n")


def digest(module: nn.Module) -> str:
    data = b"".join(param.detach().numpy().tobytes() for param in module.parameters())
    return hashlib.sha256(data).hexdigest()


def patch_like_a_library(owner: object, name: str, label: str) -> None:
    below = getattr(owner, name)

    def note_and_call(*args: object, **kwargs: object) -> object:
        CALLS.append(label)
        return below(*args, **kwargs)

    setattr(owner, name, note_and_call)


CALLS: list[str] = []
if "libraries" in TOY:
    patch_like_a_library(DDP, "__init__", "early")
    patch_like_a_library(dist, "init_process_group", "group")
    patch_like_a_library(dist.Work, "wait", "wait")
if "other-torch" in TOY:
    del torch._C._set_throw_on_mutable_data_ptr, torch._C._len_torch_function_stack


@resilient.train
def main(job: resilient.Job) -> None:
    tell("entries", f"{os.getpid()} {job.generation} {job.rank} {job.world_size}")
    assert os.environ["RANK"] == str(job.rank) and dist.get_world_size() == job.world_size
    if "gather-in-main" in TOY:
        dist.barrier()
    net = job.build(build_net)
    if "own-init" in TOY:
        nn.init.normal_(net[0].weight, std=0.1)
    if "libraries" in TOY:
        dist.init_process_group("gloo")
        dist.barrier()
        if "late" not in CALLS:
            patch_like_a_library(DDP, "__init__", "late")
    model = DDP(net)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    loader = job.loader(SAMPLES, 6, shuffle=True, num_replicas=4)
    data = {} if "own-batches" in TOY else {"loader": loader}
    job.mark_handled("CALLS", "tests.support.clock")
    job.protect(model=model, optimizer=optimizer, **data)
    tell("restored", f"{job.generation} {job.rank} {job.step}")
    if "stop-after-restore" in TOY and job.generation == 0 and job.rank == 2:
        os.kill(os.getpid(), signal.SIGSTOP)
    if "own-batches" in TOY:  # no step is held, so the last one is not repeated
        while job.step < STEPS:
            inputs = SAMPLES.inputs[job.step + job.rank :: 24]
            train(job, model, optimizer, (inputs, inputs.argmax(1)))
            job.commit()
    else:
        train_epochs(job, model, optimizer, loader)
    if "wait-at-end" in TOY and job.generation == 0 and job.rank == 1:
        while True:  # until the abort
            dist.all_reduce(torch.ones(1), group=dist.group.WORLD)
    tell("final", f"{job.rank} {job.step} {digest(net)}")


def train_epochs(
    job: resilient.Job, model: nn.Module, optimizer: torch.optim.Optimizer, loader
) -> None:
    for _ in job.epochs(max_steps=STEPS):
        for batch in loader:
            if "swallow" in TOY:
                try:
                    train(job, model, optimizer, batch)
                except Exception:
                    tell("swallowed", str(job.rank))
            else:
                train(job, model, optimizer, batch)
            if "evaluate" in TOY and job.step % 4 == 3:
                with job.section("evaluate"):
                    dist.all_reduce(torch.ones(1))
            if "finalizer" in TOY:
                with job.section("evaluate"):
                    weakref.finalize(set(), wait_for_interrupt)
                    weakref.finalize(set(), int, "the toy's own")
                    wait_for_interrupt()


def wait_for_interrupt() -> None:
    tell("waits", "now")
    wait_at_most(60, lambda: False)


def train(job: resilient.Job, model: nn.Module, optimizer: torch.optim.Optimizer, batch) -> None:
    inputs, targets = batch
    functional.cross_entropy(model(inputs), targets).backward()
    if "raise" in TOY and job.step == 5 and job.rank == 1 and job.generation == 0:
        raise ValueError("the toy's own")
    if "raise-always" in TOY and job.step == 5 and job.rank == 1:
        raise ValueError("the toy's own")
    if f"wait:{job.generation}:{job.rank}:{job.step}" in TOY:  # for the test to kill or abort it
        tell("waits", "now")
        wait_at_most(60, lambda: job._call.context.client.is_aborted(job.generation))
    optimizer.step()
    optimizer.zero_grad()


torch.manual_seed(1)
main()
assert not dist.is_initialized()
tell("calls", " ".join(its for its in CALLS if its != "wait") + " wait" * ("wait" in CALLS))
tell("after", f"{os.getpid()}")
sys.stdout.flush()
