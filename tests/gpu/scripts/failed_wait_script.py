"""Rank 0 starts a collective alone in a step without a checkpoint, and a wait of torch aborts it.

* "caught": the wait has a timeout, and the script handles its error before the optimizer.
* "failed": the watchdog has given up, and the wait comes while the vote is queued.
* "unseen": the same, but the watchdog has noticed nothing yet.

In the last two cases, a timeout below our patch stands for the error of a link.
"""

import argparse
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

import resilient.core.loop.votes
from resilient.core.devices import nccl, nccl_hooks
from tests.support.waiting import wait_until

parser = argparse.ArgumentParser()
parser.add_argument("wait", choices=["caught", "failed", "unseen"])
parser.add_argument("--out", type=Path)
args = parser.parse_args()
resilient.core.loop.votes.ABORT_WAIT_S = 0.0  # none comes
PLAIN_WAIT, SHORT = dist.Work.wait, timedelta(milliseconds=10)


def wait_after_failure(work: dist.Work) -> None:
    verdict = nccl.coverage.verdict
    assert verdict.poll() is None

    def abort_as_after_a_hang() -> bool:
        del verdict.wait
        nccl.aborts.begin()
        return verdict.wait()

    def then_let_the_device_vote(work: dist.Work) -> None:
        try:
            PLAIN_WAIT(work, SHORT)
        finally:
            torch.cuda.synchronize()

    if args.wait == "failed":
        wait_until(nccl.coverage.has_failure, "the watchdog")
        verdict.wait = abort_as_after_a_hang
    nccl_hooks._guarding_votes(then_let_the_device_vote)(work)


@resilient.train
def main(job: resilient.Job) -> None:
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2).to(job.device))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    group, ones = dist.new_group(timeout=timedelta(minutes=5)), torch.ones(2, device=job.device)
    dist.all_reduce(ones.clone(), group=group)  # all ranks must connect the group
    job.mark_handled("wait_after_failure", "tests.support.clock")
    job.protect(model=model, optimizer=optimizer)
    struck = args.out / "struck"
    while job.generation == 0:
        model(ones).sum().backward()
        is_struck = job.rank == 0 and job.step == 5
        if is_struck:
            struck.write_text(str(job.step))
            if args.wait == "failed":
                group.set_timeout(SHORT)
            work = dist.all_reduce(ones.clone(), group=group, async_op=True)
        if is_struck and args.wait == "caught":
            with suppress(dist.DistBackendError):
                work.wait(SHORT)
        optimizer.step()
        optimizer.zero_grad()
        job.commit()
        if is_struck and args.wait != "caught":
            wait_after_failure(work)


main()
