"""A training with a counter that no recovery restores, and that the script itself calls suspect.

All ranks train on the same batches, so plain torch in one process gives the right result.
"""

import argparse
import itertools
import os
import time
from pathlib import Path

import torch
from torch import nn

import resilient
from resilient.core.checks.suspicions import suspect

NUM_STEPS = 24
ADVICE = "Keep it in a resilient.State"


def make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))


def make_step(model, optimizer, stats, step: int, count: int, effect: str) -> None:
    """Make a step. `count` is the number of earlier steps, unless a recovery has lost it."""
    inputs = torch.randn(6, 4, generator=torch.Generator().manual_seed(step))
    loss = model(inputs).square().mean() * (1 + count / 8 if effect == "weights" else 1)
    if effect == "noise":
        loss = loss * (1 + int.from_bytes(os.urandom(2), "big") / 2**20)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    stats.total += count if effect == "metric" else step


def result_of(model: nn.Module, stats: resilient.State) -> dict:
    state = {key.removeprefix("module."): its for key, its in model.state_dict().items()}
    whole = {
        k: its.full_tensor() if hasattr(its, "full_tensor") else its for k, its in state.items()
    }
    return whole | {"total": torch.tensor(stats.total)}


def plain_result(effect: str) -> dict:
    model, stats = make_model(), resilient.State(total=0)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for step in range(NUM_STEPS):
        make_step(model, optimizer, stats, step, step, effect)
    return result_of(model, stats)


@resilient.train
def main(job, args: argparse.Namespace) -> None:
    model = make_model().to(job.device)
    if args.fsdp:
        from torch.distributed.fsdp import fully_shard

        fully_shard(model)
    else:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    stats = resilient.State(total=0, clock=0.0)
    job.mark_handled("counter", *os.environ.get("HANDLED", "").split())

    def report(moment: str) -> None:
        if moment == args.moment and job.rank == args.rank:
            suspect("helper.count", "it is an iterator", ADVICE)

    if job.step:
        report("restore")
    job.protect(model=model, optimizer=optimizer, stats=stats)
    if job.step:
        report("first batch")
    # The job sets back the variables of a script, but not those of a library.
    counter = (
        vars(os).setdefault("counter", itertools.count()) if args.outside else itertools.count()
    )
    try:
        for step in range(job.step, NUM_STEPS):
            make_step(model, optimizer, stats, step, next(counter), args.effect)
            stats.clock = time.time() if args.clock else 0.0
            if step == 10 and job.rank == 0:
                torch.save(stats.total, args.out / "total.pt")
                stats.total = torch.load(args.out / "total.pt") if args.reloads else stats.total
            if (job.generation, step) == (args.wait_in, 11):
                (args.out / "waits").touch()
                while True:  # until the abort
                    job.stop_requested()
                    time.sleep(0.01)
            if step == 1:
                report("step")
            if step + 1 == args.stop:
                job.stop()
            job.commit()
    except BaseException:
        report("interruption")
        raise
    result = result_of(model, stats)
    torch.save(result, args.out / f"final-{job.rank}.pt")


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path)
    parser.add_argument("--effect", choices=("none", "weights", "metric", "noise"), default="none")
    parser.add_argument("--moment", default="interruption")
    parser.add_argument("--rank", type=int, default=0)
    parser.add_argument("--stop", type=int)
    parser.add_argument("--fsdp", action="store_true")
    parser.add_argument("--clock", action="store_true")
    parser.add_argument("--outside", action="store_true")
    parser.add_argument("--reloads", action="store_true")
    parser.add_argument("--wait-in", type=int, help="this generation stands still in step 11")
    main(parser.parse_args())
