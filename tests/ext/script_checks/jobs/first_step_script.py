"""A training that may depend on the generator of the C library, which no recovery can see.

--lost lets the loss depend on it, --noisy makes the forward pass random, and --rate names the
way in which the learning rate follows from the number of ranks. The backward pass is always noisy.
"""

import argparse
import ctypes
import os

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import resilient

NUM_STEPS = 24
INPUTS = torch.randn(NUM_STEPS * 8, 4, generator=torch.Generator().manual_seed(0))
libc = ctypes.CDLL(None)


def noise() -> float:
    return int.from_bytes(os.urandom(4)) / 2**32


@resilient.train
def main(job, args: argparse.Namespace) -> None:
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1).to(job.device)
    if args.fsdp:
        from torch.distributed.fsdp import fully_shard

        fully_shard(model)
    else:
        model = DistributedDataParallel(model)
    optimizer, loader = torch.optim.SGD(model.parameters(), 0.01), job.loader(INPUTS, 4)
    size = job.first_world_size if args.rate == "cured" else dist.get_world_size()
    rates = torch.linspace(0.02, 0.01, NUM_STEPS + 1).mul(size).tolist()
    is_lambda = args.rate == "lambda"
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: size) if is_lambda else None
    model = torch.compile(model, backend="aot_eager") if args.compile else model
    job.mark_handled("total", *os.environ.get("HANDLED", "").splitlines())
    total = 0.0  # each fault resets it, which must not excuse the loss of another value
    job.protect(model=model, optimizer=optimizer, loader=loader, scheduler=scheduler)
    for _ in job.epochs(1):
        if args.rate == "epoch":
            optimizer.param_groups[0]["lr"] = 0.01 * size
        for x in loader:
            if args.rate in ("array", "cured"):
                optimizer.param_groups[0]["lr"] = rates[job.step]
            factor = (1 + libc.rand() / 2**31 * args.lost) * (1 + noise() * args.noisy)
            loss = model(x.to(job.device)).square().mean() * factor
            torch.autograd.backward(loss, torch.full_like(loss, 1 + 1e-4 * noise()))
            optimizer.step()
            optimizer.zero_grad()
            total += loss.item()
            if scheduler:
                scheduler.step()
            if job.step + 1 == args.stop:
                job.stop()
    if job.rank == 0:
        print(f"rate {optimizer.param_groups[0]['lr']:.4f}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--out")
    parser.add_argument("--lost", action="store_true")
    parser.add_argument("--noisy", action="store_true")
    parser.add_argument("--fsdp", action="store_true")
    parser.add_argument("--compile", action="store_true")
    parser.add_argument("--rate", choices=("array", "lambda", "epoch", "cured"))
    parser.add_argument("--stop", type=int)
    main(parser.parse_args())
