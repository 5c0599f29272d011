"""Trains with ZeRO, whose optimizer has a collective, and stops its job at a place of a step.

`--stop PLACE` sends SIGTERM to all processes of the job, as Slurm does. Both ranks then wait
there until they have heard of it. With "unheard", rank 0 waits before its optimizer, and rank 1 at
its vote. With "script", rank 0 calls `job.stop()`, and rank 1 ends this step late.
"""

import argparse
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import psutil
import torch
import torch.distributed as dist
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, DistributedSampler

import resilient
from resilient.core.state.training.disk import DiskSaver
from tests.support.waiting import must_leave, wait_at_gate

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--stop", default="")
parser.add_argument("--step", type=int, default=-1)
parser.add_argument("--kill-parent", type=int, help="in this step, and in the last write")
ARGS = parser.parse_args()
DATA = torch.randn(120, 8, generator=torch.Generator().manual_seed(0))


def wait_for_both(name: str) -> None:
    (ARGS.out / f"{name}-{dist.get_rank()}").touch()
    wait_at_gate(lambda: len(list(ARGS.out.glob(f"{name}-*"))) == 2)


def reach(job: resilient.Job, *places: str) -> None:
    if ARGS.stop not in places or job.step != ARGS.step:
        return
    wait_for_both("there")
    if job.rank == 0:
        wait_at_gate((ARGS.out / "agent").is_symlink)
        agent = psutil.Process(int(os.readlink(ARGS.out / "agent")))
        for process in (*agent.children(recursive=True), agent):
            with suppress(psutil.NoSuchProcess):
                process.send_signal(signal.SIGTERM)
    wait_at_gate(lambda: must_leave(job))
    if ARGS.stop == "stuck":
        wait_at_gate(lambda: job._call.context.client.is_aborted(job.generation))
    wait_for_both("heard")


def call_before(job: resilient.Job, method: str, call: Callable[[], None]) -> None:
    """Put a call before this method of `Votes`."""
    below = getattr(votes := job._call.steps.votes, method)
    setattr(votes, method, lambda *arguments: call() or below(*arguments))


def stop_before_other_vote(job: resilient.Job) -> None:
    if job.rank == 0:
        call_before(job, "exchange_flags", (ARGS.out / "waits").touch)
        job.stop()
    else:
        wait_at_gate(lambda: must_leave(job) or (ARGS.out / "waits").exists())
        job.log(loss=0.0)  # it notices an abort


def kill_parent(*_: object, **__: object) -> None:
    """Kill the zygote, with which all workers die."""
    if os.environ["RANK"] == "0":
        os.kill(os.getppid(), signal.SIGKILL)
    wait_at_gate(lambda: False)


@resilient.train
def main(job: resilient.Job) -> None:
    if ARGS.kill_parent:
        DiskSaver.persist_last = kill_parent
    torch.manual_seed(0)
    model = DDP(torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(4))))
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW)
    if job.rank == 1:
        call_before(job, "before_optimizer", lambda: reach(job, "unheard"))
    optimizer.optim.register_step_post_hook(lambda *_: reach(job, "optimizer", "stuck"))
    loader = job.loader(DataLoader(DATA, 2, sampler=DistributedSampler(DATA), num_workers=1))
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(2):
        for x in loader:
            if (job.generation, job.step) == (0, ARGS.kill_parent):
                wait_for_both("kill")
                kill_parent()
            if job.step > ARGS.step:
                (ARGS.out / "waits").touch()  # in the backward pass, if there was no vote
            reach(job, "batch")
            model(x).square().mean().backward()
            reach(job, "backward", *["unheard"] * (1 - job.rank))
            optimizer.step()
            (ARGS.out / f"made-{job.step + 1}").touch()
            reach(job, "after-step")
            dist.barrier()
            if (ARGS.stop, ARGS.step) == ("script", job.step):
                stop_before_other_vote(job)
            optimizer.zero_grad()
            if ARGS.stop == "section":
                with job.section("evaluation"):
                    reach(job, "section")
        reach(job, "epoch")
    torch.save(model.state_dict(), ARGS.out / f"final-{job.rank}.pt")


if __name__ == "__main__":
    main()
