"""Trains on a loader of pipelines.py, under `resilient-run` or with `--plain` under torchrun.

Each data worker of Grain runs this file again. So torch is imported only at its end.
"""

import argparse
import os
import signal
import sys
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[4]))

from tests.jobs.recovery.libraries.pipelines import BATCH_SIZE, Pipelines, load

NUM_SAMPLES, NUM_EPOCHS, NUM_WORKERS = 96, 3, 2


def pipelines_of(args: argparse.Namespace, rank: int) -> Pipelines:
    node = rank if args.own_nodes else 0
    return Pipelines(args.data, NUM_SAMPLES, args.out / f"cache{node}", Path(os.devnull), rank, 2)


def make_loader(args: argparse.Namespace, job: Any) -> Any:
    pipelines = pipelines_of(args, dist.get_rank())
    if args.as_set and job is not None:
        data = args.early or getattr(pipelines, f"{args.pipeline}_set")()
        return job.loader(data, BATCH_SIZE, num_workers=args.workers, state_every=4)
    loader = getattr(pipelines, args.pipeline)(num_workers=args.workers)
    return loader if job is None else job.loader(loader, state_every=4)


def train(job: Any, args: argparse.Namespace) -> None:
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Dropout(0.2), nn.Linear(8, 1)))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    loader, seen = make_loader(args, job), []
    if job is not None:
        job.protect(model=model, optimizer=optimizer, loader=loader, seen=seen)
    for epoch in range(NUM_EPOCHS) if job is None else job.epochs(NUM_EPOCHS):
        if args.pipeline == "torchdata":
            loader.sampler.set_epoch(epoch)
        if epoch == args.die and not (args.out / "died").exists():
            die_before_the_batches(job, loader.dataset, args.out)
        for batch in loader:
            if job is not None:
                pause(job, args)
            numbers = batch["id"].tolist()
            inputs = torch.tensor(numbers).outer(torch.arange(8)).sin()
            (model(inputs) - 1).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            seen += numbers
    state = {"model": model.state_dict(), "seen": seen}
    torch.save(state, args.out / f"final-{dist.get_rank()}.pt")


def die_before_the_batches(job: Any, data: Any, out: Path) -> None:
    """Kill rank 1 when rank 0 waits in the barrier of mosaicml-streaming."""
    if job.rank:
        wait_at_gate(lambda: data._shared_barrier.num_enter)
        (out / "died").open("a").close()  # a recovery hides other new files
        os.kill(os.getpid(), signal.SIGKILL)


def pause(job: Any, args: argparse.Namespace) -> None:
    if job.step == args.stop:
        job.stop()
    if job.step == args.gate:
        (args.out / f"at-gate-{job.rank}").touch()
        wait_at_gate((args.out / "go").exists)


if __name__ == "__main__":
    import torch
    import torch.distributed as dist
    from torch import nn

    import resilient
    from tests.support.waiting import wait_at_gate

    parser = argparse.ArgumentParser()
    parser.add_argument("pipeline")
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--workers", type=int, default=NUM_WORKERS)
    parser.add_argument("--stop", type=int)
    parser.add_argument("--die", type=int, help="the epoch before whose batches a rank dies")
    parser.add_argument("--gate", type=int)
    parser.add_argument("--own-nodes", action="store_true", help="each rank has its own node")
    parser.add_argument("--as-set", action="store_true", help="job.loader() makes the loader")
    parser.add_argument("--early", action="store_true", help="create the set in the preamble")
    parser.add_argument("--plain", action="store_true")
    arguments = parser.parse_args()
    load(arguments.pipeline.partition("_")[0].replace("mosaic", "streaming"))
    if arguments.early:
        arguments.early = getattr(pipelines_of(arguments, 0), f"{arguments.pipeline}_set")()
    if arguments.plain:
        os.environ["LOCAL_WORLD_SIZE"] = "1" if arguments.own_nodes else "2"
        dist.init_process_group("gloo")
        train(None, arguments)
        dist.barrier()
    else:
        resilient.train(train)(arguments)
